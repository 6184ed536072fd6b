//! `warrenmq recover`: makes a stopped node the only member of its cluster. [`broker::recovery`] has the mechanism.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{BufRead as _, Read as _, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use broker::recovery::{self, GroupCopy, LocalCopy, Member};
use broker::{RunningNode, Settings, StartError};
use clap::Args;
use time::OffsetDateTime;

use crate::cli::ServerArgs;
use crate::config::{self, Environment};
use crate::{erlang_cookie, node_settings, supervisor};

/// The most input that is read as the answer to the confirmation prompt.
const MAX_ANSWER_BYTES: u64 = 64;

const CONSEQUENCES: &str = "\
Recovery continues with the data of this node and removes all other members.
 * Messages and definitions that only the other nodes stored are missing, even if they were confirmed.
   This affects the last moments before the failure, and any time during which this node was down or lagging.
 * A queue that was declared in that time is missing, and a superseded limit or TTL applies again. The node saves
   the affected messages in files, which `problems` lists. Review the policies right after the start.
 * Messages that were acknowledged or deleted in that time are delivered again.
 * Non-durable queues are deleted.
 * The other members cannot rejoin with their current data.";
const LINKS_RUN: &str = " * Shovels and federation links run on this node, and take messages from other brokers. \
    For a drill, pass --stop-links.";
const LINKS_STOP: &str =
    " * Shovels and federation links stay stopped until you run restart_shovel or restart_federation_link.";

/// The node to recover.
#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// The node's configuration file
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The node's data directory
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The cluster's secret, if it is not in the configuration; used to check whether other members are running
    #[arg(long, value_name = "FILE")]
    cluster_secret_file: Option<PathBuf>,
    /// The cluster's members, if they are not in the configuration; used to check whether they are running
    #[arg(long, value_name = "NAME=ADDR:PORT,...", value_delimiter = ',', value_parser = config::parse_peer)]
    peers: Vec<(String, String)>,
    /// Print the report and change nothing
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Recover although this node does not store some shards; their queues lose all messages
    #[arg(long)]
    accept_loss: bool,
    /// Recover although this node's clock was ahead of the cluster's time; if it still is, messages expire early
    #[arg(long)]
    accept_clock: bool,
    /// Keep shovels and federation links stopped, so that they take no messages from other brokers; use it for a drill
    #[arg(long)]
    stop_links: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

/// Prints the report, asks for confirmation, and marks the data directory.
///
/// # Errors
/// The node is running or has no data, the cluster needs no recovery, or the operator did not confirm.
pub(crate) fn run(args: &RecoverArgs) -> anyhow::Result<()> {
    let (settings, addresses) = load_settings(args)?;
    check_static_shovels(&settings, || args.stop_links)?;
    let mut out = std::io::stdout();
    writeln!(out, "Data directory: {}\n", settings.data_dir.display())?;
    if broker::is_repairing(&settings.data_dir) {
        writeln!(
            out,
            "This node has not completed a repair. Its quarantine-N directory and its segments can have messages that the recovery does not \
             use. Copy the data directory first, and read the copy with `warrenmq salvage`.\n"
        )?;
    }
    if let Some(reason) = broker::dismissal(&settings.data_dir) {
        writeln!(
            out,
            "Warning: this node refuses to start, and a recovery would override that. The reason is: {reason}\n"
        )?;
    }
    examine(args, &settings, addresses.clone(), &mut out)?;
    if let Some(lead) = recovery::clock_lead(&settings) {
        let finding = format!(
            "the clock of this node was {} seconds ahead of the cluster's time. As the only node, it would expire messages early",
            lead.as_secs()
        );
        ensure!(
            args.accept_clock || args.dry_run,
            "{finding}, so nothing was changed. Correct the clock. If it is correct now, pass --accept-clock"
        );
        writeln!(out, "Warning: {finding}.\n")?;
    }
    writeln!(out, "{CONSEQUENCES}\n{}\n", if args.stop_links { LINKS_STOP } else { LINKS_RUN })?;
    if args.dry_run {
        return Ok(writeln!(out, "Dry run: nothing was changed.")?);
    }
    if !args.yes {
        write!(out, "Make this node the only cluster member? Type 'yes' to continue: ")?;
        out.flush()?;
        let mut answer = Vec::new();
        let read = std::io::stdin().lock().take(MAX_ANSWER_BYTES).read_until(b'\n', &mut answer);
        read.context("cannot read the answer")?;
        let answer = text_input::decode_lossy(&answer);
        writeln!(out)?;
        ensure!(answer.trim() == "yes", "recovery was not confirmed, and nothing was changed. In a script, pass --yes");
        // The other members may have returned while the prompt was open.
        examine(args, &settings, addresses, &mut std::io::sink())?;
    }
    recovery::begin(&settings, args.stop_links).context("cannot mark the node for recovery")?;
    supervisor::remove_marker(&settings.data_dir);
    Ok(writeln!(
        out,
        "Start this node to complete the recovery, and verify its data with `warrenmq ctl scrub`. Then start the replacement nodes with empty data directories."
    )?)
}

/// Refuses a recovery with `--stop-links` if the configuration has shovels. The start repeats this check, because the command may not have
/// read the node's configuration.
///
/// # Errors
/// Those shovels would run.
pub(crate) fn check_static_shovels(settings: &Settings, stops_links: impl FnOnce() -> bool) -> anyhow::Result<()> {
    ensure!(
        !settings.runs_shovels || settings.shovels.is_empty() || !stops_links(),
        "`recover --stop-links` cannot stop the shovels of the configuration file. Remove them from that file first"
    );
    Ok(())
}

/// Writes the report on this copy and its peers.
///
/// # Errors
/// Why the node must not be recovered.
fn examine(
    args: &RecoverArgs,
    settings: &Settings,
    mut addresses: Vec<String>,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let lacks_shards = match recovery::inspect(settings).map_err(StartError::of_replica) {
        Ok(copy) => {
            let others = copy.members.iter().filter(|member| member.id != copy.me);
            let listed = addresses.iter().collect::<BTreeSet<_>>().len();
            addresses.extend(others.map(|member| member.address.clone()));
            let peers = probe(settings, Some(copy.cluster), addresses, &copy.members)?;
            writeln!(out, "{}", report(&copy, peers.running()))?;
            peers.check_identified()?;
            let running = peers.running().unwrap_or_default();
            check(&copy, running)?;
            check_addresses(&copy, running, listed)?;
            copy.missing_queues.is_some()
        }
        Err(StartError::Replica(corruption)) => {
            writeln!(
                out,
                "The data is corrupt, so its age is unknown: {corruption}\n\
                 After the recovery, start the node once with --accept-damage. It then logs what is lost.\n"
            )?;
            let lacks_shards = recovery::lacks_shards(settings);
            match lacks_shards {
                Some(true) => writeln!(out, "This node does not store some shards. Their queues will be empty.\n")?,
                Some(false) => {}
                None => writeln!(
                    out,
                    "Warning: cannot check whether this node stores every shard. The queues of a shard that it lacks will be empty.\n"
                )?,
            }
            let (cluster, stored) = recovery::known_peers(settings);
            addresses.extend(stored);
            ensure!(
                addresses.iter().any(|address| !address.is_empty()),
                "cannot check whether the cluster still has a majority, because the corrupt data has no address of another member. Pass \
                 the addresses of all members with --peers"
            );
            let peers = probe(settings, cluster, addresses, &[])?;
            peers.check_identified()?;
            ensure!(
                peers.running().is_none_or(<[_]>::is_empty),
                "other members of the cluster are running. If they are a majority, start this node, and it repairs itself from them. \
                 Otherwise recover one of them, or stop them first"
            );
            lacks_shards == Some(true)
        }
        Err(error) => {
            return Err(error).context("cannot open the data directory; if the node is running, stop it first");
        }
    };
    ensure!(
        !lacks_shards || args.accept_loss || args.dry_run,
        "this node does not store every shard, and nothing was changed. Recover a complete standby if there is one. Otherwise pass \
         --accept-loss to continue without the messages of the missing shards"
    );
    Ok(())
}

/// The node's settings, and the configured addresses of its peers.
fn load_settings(args: &RecoverArgs) -> anyhow::Result<(Settings, Vec<String>)> {
    let mut environment = Environment::of_process()?;
    let server_args = ServerArgs {
        config: args.config.clone(),
        data_dir: args.data_dir.clone(),
        cluster_secret_file: args.cluster_secret_file.clone(),
        ..ServerArgs::default()
    };
    let mut config = config::load_for_tools(&server_args, &environment)?;
    let dir = &config.data_dir;
    ensure!(
        !broker::is_unused(dir),
        "{} contains no node's data. Pass the node's --data-dir or --config",
        dir.display()
    );
    check_user(dir)?;
    erlang_cookie::keep_member_secret(&mut environment, dir);
    let own_secret = || broker::has_grown(dir).then(|| dir.join("cookie"));
    let secret = config.cluster.secret_file.take();
    config.cluster.secret_file =
        secret.or_else(|| erlang_cookie::good_secret_file(&environment, dir)).or_else(own_secret);
    // The list may name this node differently, because the server's --node-name is not known here.
    let peers = std::mem::take(&mut config.cluster.peers).into_iter().chain(args.peers.iter().cloned());
    // Accepting corruption changes the log, which must not happen before the confirmation.
    config.accept_damage = false;
    Ok((node_settings::settings(&config)?, peers.map(|(_, address)| address).collect()))
}

/// The node could not read files that root creates in its data directory.
fn check_user(dir: &Path) -> anyhow::Result<()> {
    let owner = std::fs::metadata(dir.join("identity")).map_or(0, |file| file.uid());
    ensure!(
        owner == 0 || !rustix::process::geteuid().is_root(),
        "run this command as the user that owns the node's data, for example with sudo -u '#{owner}'"
    );
    Ok(())
}

/// What answers at the addresses of the other nodes.
enum Peers {
    /// These members of the cluster are running.
    Identified(Vec<RunningNode>),
    /// These addresses accept connections. They cannot be identified without the cluster's secret and ID.
    Unidentified(Vec<String>),
}

impl Peers {
    fn running(&self) -> Option<&[RunningNode]> {
        if let Self::Identified(members) = self { Some(members) } else { None }
    }

    /// Refuses the recovery if a node runs that could be part of a healthy majority.
    fn check_identified(&self) -> anyhow::Result<()> {
        match self {
            Self::Unidentified(addresses) if !addresses.is_empty() => bail!(
                "cannot check whether the cluster still has a majority, and nodes are running at {}. Pass the cluster's secret with \
                 --cluster-secret-file and its TLS settings with --config, or stop those nodes first",
                addresses.join(", ").escape_debug()
            ),
            _ => Ok(()),
        }
    }
}

fn probe(
    settings: &Settings,
    cluster: Option<[u8; 16]>,
    mut addresses: Vec<String>,
    members: &[Member],
) -> anyhow::Result<Peers> {
    let members: Vec<_> = members.iter().map(|member| member.id).collect();
    addresses.sort_unstable();
    addresses.dedup();
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start the runtime")?;
    let peers = runtime.block_on(async {
        if let Some((own, cluster)) = settings.cluster.as_ref().zip(cluster)
            && let Ok(running) = broker::running_nodes(own, cluster, addresses.clone(), &members).await
        {
            return Peers::Identified(running);
        }
        Peers::Unidentified(recovery::open_addresses(addresses).await)
    });
    // A name lookup may still be blocked.
    runtime.shutdown_background();
    Ok(peers)
}

const OUTDATED_ADVICE: &str = "If the running nodes serve clients, move this data directory away, keep it, and start this node empty. \
    Otherwise recover one of them, or stop them first";

/// Refuses a recovery that is impossible or unnecessary.
fn check(copy: &LocalCopy, running: &[RunningNode]) -> anyhow::Result<()> {
    if copy.groups.first().is_none_or(|metadata| metadata.configuration.is_empty()) {
        bail!("this node has never received the cluster's data. Recover another node, or restore a backup");
    }
    let witnesses = recovery::newer_nodes(running, &copy.metadata_terms, &copy.removed);
    if let Some(newer) = witnesses.iter().find(|node| copy.members.iter().all(|member| member.id != node.id)) {
        bail!(
            "this copy is outdated: node {} has joined the cluster since, and is running. {OUTDATED_ADVICE}",
            newer.name.escape_debug()
        );
    }
    // The majority check below is valid only if the member list of this copy is current.
    for node in &witnesses {
        if let Some(removed) =
            copy.members.iter().find(|it| node.unlisted.contains(&it.id) && !copy.removed.contains(&it.id))
        {
            bail!(
                "this copy is outdated: the running node {} does not list {} as a member. {OUTDATED_ADVICE}",
                node.name.escape_debug(),
                removed.name.escape_debug()
            );
        }
    }
    let has_majority =
        |group: &GroupCopy| group.configuration.quorum(|id| id == copy.me || running.iter().any(|node| node.id == id));
    ensure!(
        !copy.groups.iter().all(has_majority),
        "no recovery is needed: this node and the running members are a majority. Start this node, and remove lost members with \
         `warrenmq ctl forget_cluster_node`"
    );
    // The running nodes serve the shards that this node lacks, or that it only follows as a standby. The recovery would remove those nodes.
    let is_voter = copy.groups.iter().any(|group| group.configuration.voters.contains(&copy.me));
    // Replacements serve the shards that they have received.
    let is_replacing = copy.groups.iter().any(|group| copy.removed.iter().any(|id| group.configuration.contains(*id)));
    ensure!(
        copy.missing_queues.is_none() && is_voter && !is_replacing || !copy.groups.first().is_some_and(has_majority),
        "this node and the running members are a majority of the metadata voters, so only some shards need a recovery. Start this \
         node, and run `rabbitmq-queues recover_shard` for each shard that `problems` lists. If corruption prevents the start, see \
         \"A last replica on a corrupt node\" in docs/scaling.md"
    );
    ensure!(
        witnesses.len() < recovery::MIN_MAJORITY,
        "this copy is outdated: several running nodes have newer metadata, and the votes may have moved to them. {OUTDATED_ADVICE}"
    );
    Ok(())
}

/// Refuses a recovery if a member could be running at an address that this node has not stored. `listed` is the number of
/// addresses that the operator has given. Their names need not equal the members' names, so only a list of all members counts.
fn check_addresses(copy: &LocalCopy, running: &[RunningNode], listed: usize) -> anyhow::Result<()> {
    let is_accounted_for = |id| {
        let has_address = copy.members.iter().any(|member| member.id == id && !member.address.is_empty());
        id == copy.me || has_address || running.iter().any(|node| node.id == id)
    };
    let mut members: BTreeSet<_> = copy.groups.iter().flat_map(|group| group.configuration.members()).collect();
    // A replaced node has two IDs and one address.
    members.retain(|id| !copy.removed.contains(id));
    ensure!(
        listed >= members.len() || members.into_iter().all(is_accounted_for),
        "cannot check whether the cluster still has a majority, because this node has not stored the addresses of all members. Pass \
         all of them, including its own, with --peers"
    );
    Ok(())
}

fn report(copy: &LocalCopy, running: Option<&[RunningNode]>) -> String {
    let width = copy.members.iter().map(|member| member.name.len()).fold("Member".len(), usize::max);
    let mut text = format!("{:width$}  State\n", "Member");
    for member in &copy.members {
        let state = match running {
            _ if member.id == copy.me => "this node",
            Some(running) if running.iter().any(|node| node.id == member.id) => "running; it may have newer data",
            Some(running) if running.iter().any(|node| node.name == member.name) => "replaced by a running node",
            Some(_) => "not reachable",
            None => "not checked, because the cluster's secret is missing or was rejected",
        };
        let _ = writeln!(text, "{:width$}  {state}", member.name.escape_debug().to_string());
    }
    let _ = writeln!(text, "\n{:10}  {:9}  {:>10}  Last write", "Raft group", "Role", "Last index");
    for (number, group) in copy.groups.iter().enumerate() {
        let name = if number == 0 { "metadata".to_owned() } else { format!("shard {}", number - 1) };
        let role = match &group.configuration {
            members if members.is_empty() => "no data",
            members if members.voters.contains(&copy.me) => "voter",
            _ => "non-voter",
        };
        let last_write = group.last_write_ms.and_then(format_time).unwrap_or_else(|| "-".to_owned());
        let _ = writeln!(text, "{name:10}  {role:9}  {:>10}  {last_write}", group.last_index);
    }
    let newest = copy.groups.iter().filter_map(|group| group.last_write_ms).max().and_then(format_time);
    let _ = writeln!(text, "\nNewest queue operation in this copy: {}", newest.as_deref().unwrap_or("none in the log"));
    let missing = copy.groups.iter().filter(|group| group.configuration.is_empty()).count();
    if missing > 0 {
        let _ = writeln!(text, "This node does not store {missing} of the Raft groups. Their queues will be empty.");
    }
    for (vhost, queue) in copy.missing_queues.iter().flatten() {
        let _ = writeln!(text, "Missing: queue '{}' in vhost '{}'", queue.escape_debug(), vhost.escape_debug());
    }
    text
}

fn format_time(unix_ms: u64) -> Option<String> {
    let time = OffsetDateTime::from_unix_timestamp(i64::try_from(unix_ms / 1000).ok()?).ok()?;
    let (hour, minute, second) = time.to_hms();
    Some(format!("{} {hour:02}:{minute:02}:{second:02} UTC", time.date()))
}

#[cfg(test)]
mod tests {
    use cluster::{Configuration, MemberId};

    use super::*;

    #[test]
    fn a_lost_shard_does_not_justify_the_removal_of_a_working_majority() {
        let ids = [1, 2, 3, 4, 5].map(|raw| MemberId::from_raw(raw).expect("it is not zero"));
        let group = |voters: &[MemberId]| GroupCopy {
            configuration: Configuration::of_voters(voters.iter().copied()),
            last_index: 1,
            last_write_ms: None,
        };
        let copy = LocalCopy {
            cluster: [0; 16],
            me: ids[0],
            members: ids.iter().map(|&id| Member { id, name: id.to_string(), address: String::new() }).collect(),
            removed: Vec::new(),
            metadata_terms: recovery::TermEnds(vec![(1, 1)]),
            groups: vec![group(&ids), group(&ids[..3]), group(&[])],
            missing_queues: Some(Vec::new()),
        };
        let running = [ids[3], ids[4]].map(|id| RunningNode {
            id,
            name: id.to_string(),
            has_data: true,
            unlisted: Vec::new(),
            metadata_end: None,
        });
        let refusal = check(&copy, &running).expect_err("the metadata has a majority").to_string();
        assert!(refusal.contains("recover_shard"), "{refusal}");
        assert!(check(&copy, &running[..1]).is_ok());
    }

    #[test]
    fn the_member_list_of_a_replaced_node_does_not_make_a_copy_outdated() {
        let [a, b, c, new_b, new_c] = [1, 2, 3, 4, 5].map(|raw| MemberId::from_raw(raw).expect("it is not zero"));
        let group =
            |voters| GroupCopy { configuration: Configuration::of_voters(voters), last_index: 1, last_write_ms: None };
        let members = [(a, "a"), (b, "b"), (c, "c"), (new_b, "b"), (new_c, "c")];
        let mut copy = LocalCopy {
            cluster: [0; 16],
            me: a,
            members: members.map(|(id, name)| Member { id, name: name.into(), address: String::new() }).into(),
            removed: vec![b, c],
            metadata_terms: recovery::TermEnds(vec![(1, 1)]),
            groups: vec![group([a, new_b, new_c]), group([a, b, c])],
            missing_queues: None,
        };
        let running =
            [RunningNode { id: c, name: "c".into(), has_data: true, unlisted: vec![b, new_c], metadata_end: None }];
        assert!(check(&copy, &running).is_ok() && check_addresses(&copy, &[], 3).is_ok());
        let serving = [new_b, new_c].map(|id| RunningNode {
            id,
            name: id.to_string(),
            has_data: true,
            unlisted: vec![b, c],
            metadata_end: None,
        });
        assert!(check(&copy, &serving).expect_err("the replacements serve").to_string().contains("recover_shard"));
        copy.removed.clear();
        assert!(check(&copy, &running).expect_err("c knows of a later change").to_string().contains("outdated"));
    }

    #[test]
    fn only_a_node_with_a_newer_log_or_a_lease_makes_a_copy_outdated() {
        let ids = [1, 2, 3, 4, 5, 6].map(|raw| MemberId::from_raw(raw).expect("it is not zero"));
        let configuration = Configuration::of_voters(ids[..5].iter().copied());
        let copy = LocalCopy {
            cluster: [0; 16],
            me: ids[0],
            members: ids[..5].iter().map(|&id| Member { id, name: id.to_string(), address: String::new() }).collect(),
            removed: Vec::new(),
            metadata_terms: recovery::TermEnds(vec![(1, 10), (2, 20)]),
            groups: vec![GroupCopy { configuration, last_index: 20, last_write_ms: None }],
            missing_queues: None,
        };
        // A member that does not list another one, and a node that the copy does not know.
        for (id, unlisted) in [(ids[1], vec![ids[2]]), (ids[5], Vec::new())] {
            let is_refused = |metadata_end: Option<(u64, u64)>| {
                let node =
                    RunningNode { id, name: "t".into(), has_data: true, unlisted: unlisted.clone(), metadata_end };
                check(&copy, &[node]).is_err()
            };
            assert_eq!([Some((2, 19)), Some((2, 20)), Some((1, 10))].map(is_refused), [false; 3]);
            // The copy can have its later term from a restore drill.
            assert_eq!([Some((2, 21)), Some((3, 10)), Some((1, 11)), Some((1, 30)), None].map(is_refused), [true; 5]);
        }
    }

    #[test]
    fn the_votes_can_have_moved_to_running_nodes_with_newer_metadata() {
        let ids = [1, 2, 3, 4, 5, 6, 7].map(|raw| MemberId::from_raw(raw).expect("it is not zero"));
        let configuration = Configuration::of_voters(ids[..5].iter().copied());
        let copy = LocalCopy {
            cluster: [0; 16],
            me: ids[0],
            members: ids.iter().map(|&id| Member { id, name: id.to_string(), address: String::new() }).collect(),
            removed: Vec::new(),
            metadata_terms: recovery::TermEnds(vec![(1, 10), (2, 20)]),
            groups: vec![GroupCopy { configuration, last_index: 20, last_write_ms: None }],
            missing_queues: None,
        };
        let is_refused = |running: &[MemberId], metadata_end| {
            let node = |&id| RunningNode { id, name: "t".into(), has_data: true, unlisted: Vec::new(), metadata_end };
            check(&copy, &running.iter().map(node).collect::<Vec<_>>()).is_err()
        };
        assert!(is_refused(&ids[4..], None) && is_refused(&ids[4..6], Some((3, 30))));
        assert!(!is_refused(&ids[4..], Some((2, 20))) && !is_refused(&ids[5..6], Some((3, 30))));
    }

    #[test]
    fn a_partial_node_list_does_not_account_for_members_without_an_address() {
        let ids = [1, 2, 3].map(|raw| MemberId::from_raw(raw).expect("it is not zero"));
        let group = GroupCopy { configuration: Configuration::of_voters(ids), last_index: 1, last_write_ms: None };
        let copy = LocalCopy {
            cluster: [0; 16],
            me: ids[0],
            members: Vec::new(),
            removed: Vec::new(),
            metadata_terms: recovery::TermEnds(vec![(1, 1)]),
            groups: vec![group],
            missing_queues: None,
        };
        assert_eq!([0, 2, 3].map(|listed| check_addresses(&copy, &[], listed).is_ok()), [false, false, true]);
    }
}
