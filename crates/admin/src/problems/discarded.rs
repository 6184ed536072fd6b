//! Files in which this node has kept messages or definitions that the cluster can lack.

use std::path::Path;

use queue::QueueId;
use shards::discarded::{self, OMITTED_EXTENSION};

use super::{Problem, Severity};
use crate::Admin;

const IMPORT: &str = "`warrenmq restore --from FILE --vhost VHOST --queue QUEUE`";
const USE_BACKUP: &str = "Restore the queue from a backup if it lacks messages. Then delete the file";

/// The title without the node, the cause and the next step of a problem.
type Texts = (String, String, String);

impl Admin {
    pub(super) fn problems_of_discarded_data(&self) -> Vec<Problem> {
        let (own, dir) = (&self.node.settings().node_name, &self.node.settings().data_dir);
        let quarantines = durable::rejoin::quarantines(dir).into_iter().map(|(name, _)| dir.join(name));
        let quarantines = quarantines.filter(|it| durable::rejoin::has_replaced_shard(it)).map(|it| of_quarantine(&it));
        let files = discarded::files(dir).into_iter().map(|(queue, file)| match queue {
            Some(queue) => of_queue_file(&file, queue, &self.origin_of(queue)),
            None => of_definitions(&file),
        });
        let problem = |(title, cause, next_step): Texts| Problem {
            kind: "discarded_messages",
            severity: Severity::Warning,
            object: ("node", None, own.clone()),
            title: format!("Node {own} {title}"),
            cause,
            next_step,
            since_ms: None,
            weight: 0,
        };
        quarantines.chain(files).map(problem).collect()
    }

    fn origin_of(&self, queue: QueueId) -> String {
        let current = || {
            let vhost = self.node.directory().vhost_of(queue)?;
            let name = vhost.read().find_queue_by_id(queue)?.name.to_string();
            Some((vhost.name().to_owned(), name))
        };
        match discarded::read_name(&self.node.settings().data_dir, queue).or_else(current) {
            Some((vhost, name)) => format!("queue '{name}' in virtual host '{vhost}'"),
            None => "a queue that the cluster does not have".to_owned(),
        }
    }
}

fn of_quarantine(quarantine: &Path) -> Texts {
    (
        "has quarantined a replica from before `recover_shard`".into(),
        format!("{} can have confirmed messages that the cluster lacks", quarantine.display()),
        "If you need them, read its log files and segments with `warrenmq salvage --streams`. Then delete the directory".into(),
    )
}

fn of_definitions(file: &Path) -> Texts {
    (
        "has discarded definitions or retained MQTT messages that the cluster lacks".into(),
        format!(
            "{} has them. They can have been acknowledged if another node has lost its last writes, or was restored",
            file.display()
        ),
        "If in doubt, import the file with `warrenmq restore --from FILE`. Then delete it".into(),
    )
}

fn of_queue_file(file: &Path, queue: QueueId, origin: &str) -> Texts {
    const DISCARDED: &str = "has discarded messages that the cluster lacks";
    let has_kind = |kind| file.file_name().is_some_and(|name| name.to_string_lossy().contains(kind));
    let (path, is_omitted) = (file.display(), file.extension().is_some_and(|it| it == OMITTED_EXTENSION));
    let record = if is_omitted { "stands for" } else { "has" };
    let unless_omitted = |next_step: String| if is_omitted { USE_BACKUP.to_owned() } else { next_step };
    if let Some(shared) = discarded::shared_file_of(file) {
        (
            DISCARDED.into(),
            format!(
                "{} has messages of {origin}, among those of other queues. They can be confirmed messages if another node has lost its \
                 last writes or was restored from an older copy",
                shared.display()
            ),
            format!(
                "If in doubt, import them with `warrenmq restore --from FILE --source-queue {} --vhost VHOST --queue QUEUE`. Then delete \
                 {path}. Delete the shared file after its last queue",
                queue.0
            ),
        )
    } else if has_kind("-recovery") {
        let verb = if is_omitted { "could not save" } else { "has saved" };
        (
            format!("{verb} messages that its definitions remove after a recovery"),
            format!(
                "{path} {record} messages of {origin}. At the recovery, they lacked a queue, or were about to expire, exceed a limit or \
                 be dead-lettered. The recovered node can have missed a declaration or a policy change"
            ),
            unless_omitted(format!(
                "Review the queues, policies and bindings. If none was outdated, delete the file. Otherwise correct them, and first \
                 import it with {IMPORT}"
            )),
        )
    } else if has_kind("-partial") {
        let verb = if is_omitted { "could not save all" } else { "has saved" };
        (
            format!("{verb} messages of an incomplete replica"),
            format!(
                "{path} {record} messages of {origin}. The node was catching up when their shard was recovered, and the recovered shard \
                 can lack them"
            ),
            unless_omitted(format!(
                "If the queue lacks messages, import the file with {IMPORT}. It can include messages that were consumed. Then delete \
                 the file"
            )),
        )
    } else if is_omitted {
        (
            "had no disk space to save discarded messages".into(),
            format!(
                "{path} records that the node deleted its copy of {origin} after `recover_shard` or a restore. The copy can have had confirmed \
                 messages that the cluster lacks"
            ),
            "Import the files of another former replica or a backup, if you have one. Then delete the record".into(),
        )
    } else {
        let next_step = match has_kind("-replica") {
            true => format!(
                "Start any former replicas that are down. Of the nodes' files queue-ID-TERM-INDEX-replica.json for this queue, import the one with the \
                 highest term, and then index: {IMPORT}. Then check the queue, and delete the files"
            ),
            false => format!("If in doubt, import the file with {IMPORT}. Then delete it"),
        };
        let cause = format!(
            "{path} has messages of {origin}. They can be confirmed messages after `recover_shard`, or if another node has lost its \
             last writes or was restored from an older copy"
        );
        (DISCARDED.into(), cause, next_step)
    }
}
