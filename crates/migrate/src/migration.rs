//! The course of a migration, from the first look to the table at the end.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use serde_json::json;
use shovel::Inspector;
use tokio::signal::unix::{SignalKind, signal};

use crate::api::{ApiError, part};
use crate::definitions::{COPIED, Definitions, Refusal, label};
use crate::plan::{Listed, Plan, list_queues};
use crate::progress::{Progress, Standing};
use crate::report::Report;
use crate::side::{CONNECTION_NAME, Side, Sockets};
use crate::text::count;
use crate::vhost::Vhost;
use crate::way::GRACE;
use crate::{MigrateArgs, TlsLoader, Verdict};

/// Between two looks at all queues there is so many times the time that a look takes: brokers with many queues have better things to do.
const ROUND_SHARE: u32 = 5;
/// The same at least, and at most.
const ROUND: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(5)];
/// How often it is looked for new queues and for clients.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// How long nothing must have been left, until it is believed: a client may just be publishing.
const QUIET: Duration = Duration::from_secs(2);
/// An exclusive queue at the WarrenMQ, so that two migrations do not run at once.
const LOCK: &str = "warrenmq-migrate";

/// A migration that has begun.
struct Migration<'a> {
    args: &'a MigrateArgs,
    network: Sockets,
    /// The old and the new broker.
    sides: [Side; 2],
    lock: Option<Inspector>,
    vhosts: BTreeMap<String, Vhost>,
    /// What was declared at the old broker at the last look.
    known: Definitions,
    shovels: Definitions,
    refused: Vec<Refusal>,
    clients: Vec<String>,
    /// Until then clients may just be connecting again, as a broker was started.
    settles_at: Instant,
}

/// Runs the command.
///
/// # Errors
/// It cannot begin or go on, with what to do about it.
pub(crate) async fn run(args: &MigrateArgs, tls: TlsLoader) -> anyhow::Result<Verdict> {
    let rabbit = Side::reach("RabbitMQ", &args.old, args.api.as_deref(), tls).await?;
    let warren = Side::reach("WarrenMQ", &args.to, args.to_api.as_deref(), tls).await?;
    if !warren.facts.is_warren {
        let (product, address) = (&warren.facts.product, warren.api.address());
        bail!("expected WarrenMQ at {address}, but found {product}. Specify the WarrenMQ node with --to and --to-api");
    }
    if rabbit.api.address() == warren.api.address() {
        bail!(
            "both URIs refer to the same broker, {}. Specify the WarrenMQ node with --to and --to-api",
            warren.api.address()
        );
    }
    let sides = if args.back { [warren, rabbit] } else { [rabbit, warren] };
    let [old, new] = &sides;
    let definitions = Definitions::of(&old.api, &args.vhosts).await.with_context(|| denied(old))?;
    let there = Definitions::of(&new.api, &args.vhosts).await.with_context(|| denied(new))?;
    let missing = definitions.without(&there);
    let queues = list_queues(old, &args.vhosts).await?;
    let clients = old.clients(&args.vhosts, &definitions.clone().take_shovels()).await?;
    let plan = Plan { sides: &sides, definitions: &definitions, missing: &missing, queues: &queues, clients: &clients };
    println!("{}", plan.text());
    if args.dry_run {
        println!("This was a dry run. Nothing was changed.");
        return Ok(Verdict::Done);
    }
    let settles_at = Instant::now() + GRACE.saturating_sub(old.facts.uptime);
    let mut migration = Migration {
        args,
        network: Sockets(tls),
        sides,
        lock: None,
        vhosts: BTreeMap::new(),
        known: Definitions::default(),
        shovels: Definitions::default(),
        refused: Vec::new(),
        clients,
        settles_at,
    };
    migration.lock().await?;
    let outcome = migration.go(definitions, missing, &queues).await;
    migration.clean_up().await;
    outcome
}

fn denied(side: &Side) -> String {
    format!("{}: cannot export the definitions; the user needs the administrator tag", side.name)
}

/// What is said of a broker that does not answer.
fn tried_again(error: &anyhow::Error) -> String {
    format!("retrying: {error:#}")
}

/// Returns when somebody wants the process to end.
async fn stopped() -> std::io::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hang_up.recv() => {}
    }
    Ok(())
}

impl Migration<'_> {
    fn warren(&self) -> &Side {
        &self.sides[usize::from(!self.args.back)]
    }

    /// Sees to it that nobody else does the same.
    async fn lock(&mut self) -> anyhow::Result<()> {
        let warren = self.warren();
        let vhosts = warren.vhosts().await?;
        let Some(vhost) = vhosts.first() else { return Ok(()) };
        let connected = Inspector::connect(&self.network, &warren.quiet_uris(vhost), CONNECTION_NAME).await;
        let mut lock = connected.with_context(|| {
            format!("{}: AMQP login failed. Specify the broker with --to amqp://USER:PASSWORD@HOST:PORT", warren.name)
        })?;
        if !lock.lock(LOCK).await? {
            bail!("another migration to this broker is running. Stop that `warrenmq migrate` process first");
        }
        self.lock = Some(lock);
        Ok(())
    }

    async fn go(
        &mut self,
        definitions: Definitions,
        missing: Definitions,
        queues: &[Listed],
    ) -> anyhow::Result<Verdict> {
        let stop = stopped();
        tokio::pin!(stop);
        let mut progress = Progress::new();
        let is_stopped = tokio::select! {
            copied = self.keep_preparing(&definitions, &missing, queues) => {
                copied?;
                tokio::select! {
                    moved = self.keep_moving(&mut progress) => { moved?; false }
                    _ = &mut stop => true,
                }
            }
            _ = &mut stop => true,
        };
        progress.end();
        self.finish(is_stopped).await
    }

    /// Copies what is declared, however often a broker is started again meanwhile: what was copied already is the same a second time.
    async fn keep_preparing(
        &mut self,
        all: &Definitions,
        missing: &Definitions,
        queues: &[Listed],
    ) -> anyhow::Result<()> {
        while let Err(error) = self.prepare(all.clone(), missing.clone(), queues).await {
            if !error.downcast_ref::<ApiError>().is_some_and(ApiError::may_pass) {
                return Err(error);
            }
            eprintln!("{}", tried_again(&error));
            self.settles_at = Instant::now() + GRACE;
            tokio::time::sleep(ROUND[1]).await;
        }
        Ok(())
    }

    /// Copies what is declared.
    async fn prepare(&mut self, mut all: Definitions, missing: Definitions, queues: &[Listed]) -> anyhow::Result<()> {
        for side in &mut self.sides {
            let vhosts = side.vhosts().await?;
            side.make_user(&vhosts).await?;
        }
        let marker = format!("global-parameters/{COPIED}");
        let is_first = !self.args.back && self.warren().api.get(&marker).await.is_err_and(|error| error.is_not_found());
        self.shovels = all.take_shovels();
        // The first time passwords and policies of the old broker count. Later on somebody may have changed them at the new one.
        let mut to_bring = if is_first { all.clone() } else { missing };
        to_bring.take_shovels();
        eprintln!("Copying {} definitions", count(to_bring.iter().count() as u64));
        self.refused = to_bring.bring_to(&self.sides[1].api).await?;
        for Refusal { what, why } in &self.refused {
            eprintln!("Cannot migrate {what}: {why}");
        }
        if is_first {
            let value = json!({"name": COPIED, "value": {"from": self.sides[0].facts.cluster_name}});
            self.warren().api.put(&marker, &value).await?;
        }
        self.let_in().await?;
        self.known = all;
        self.add_queues(queues);
        self.hand_over_shovels().await?;
        Ok(())
    }

    /// Virtual hosts that are new are open to the migration, too.
    async fn let_in(&self) -> anyhow::Result<()> {
        for side in &self.sides {
            side.let_in(&side.vhosts().await?).await?;
        }
        Ok(())
    }

    /// Takes up queues whose messages are to move.
    fn add_queues(&mut self, queues: &[Listed]) {
        for queue in queues.iter().filter(|queue| queue.stays().is_none()) {
            let what = label("queues", &json!({"name": queue.name, "vhost": queue.vhost}));
            if !self.refused.iter().any(|refusal| refusal.what == what) {
                let vhost = self.vhosts.entry(queue.vhost.clone()).or_insert_with(|| Vhost::new(&queue.vhost));
                vhost.queues.entry(queue.name.clone()).or_default().kind.clone_from(&queue.kind);
            }
        }
    }

    /// Moves messages until the old broker has none, and nobody is there any more.
    async fn keep_moving(&mut self, progress: &mut Progress) -> anyhow::Result<()> {
        let (mut looked_at, mut busy_at) = (Instant::now(), Instant::now());
        loop {
            let (began, mut trouble) = (Instant::now(), None);
            let is_settled = self.is_settled();
            for vhost in self.vhosts.values_mut() {
                if let Err(error) = vhost.round(&self.network, &self.sides, is_settled, self.args.finish).await {
                    trouble = Some(tried_again(&error));
                }
            }
            if looked_at.elapsed() >= LOOK_INTERVAL {
                if let Err(error) = self.look_again().await {
                    trouble.get_or_insert(tried_again(&error));
                }
                looked_at = Instant::now();
            }
            if trouble.is_some() {
                self.settles_at = Instant::now() + GRACE;
            }
            progress.show(Instant::now(), &self.standing(trouble.clone()));
            let is_over = trouble.is_none() && self.vhosts.values().all(|vhost| vhost.is_over(self.args.finish));
            if !is_over {
                busy_at = Instant::now();
            }
            if busy_at.elapsed() >= QUIET {
                // No client must have come meanwhile, or brought anything.
                if self.look_again().await.is_ok_and(|is_news| !is_news) && self.is_left() {
                    return Ok(());
                }
                busy_at = Instant::now();
            }
            tokio::time::sleep((began.elapsed() * ROUND_SHARE).clamp(ROUND[0], ROUND[1])).await;
        }
    }

    fn standing(&self, trouble: Option<String>) -> Standing {
        let queues = || self.vhosts.values().flat_map(|vhost| vhost.queues.values());
        let number =
            |is_meant: fn(&crate::vhost::Queue) -> bool| queues().filter(|queue| is_meant(queue)).count() as u64;
        let failed = || queues().find_map(|queue| queue.trouble.clone());
        Standing {
            moved: queues().map(|queue| queue.moved()[0]).sum(),
            left: queues().map(crate::vhost::Queue::left).sum(),
            empty: number(|queue| queue.left() == 0),
            queues: queues().count() as u64,
            consumed: number(crate::vhost::Queue::has_old_consumers),
            clients: if self.args.finish { 0 } else { self.clients.len() as u64 },
            trouble: trouble.or_else(failed),
        }
    }

    /// No client uses the old broker any more, or nobody is waited for.
    fn is_left(&self) -> bool {
        self.args.finish || (self.clients.is_empty() && self.is_settled())
    }

    fn is_settled(&self) -> bool {
        Instant::now() >= self.settles_at
    }

    /// Takes over what was declared at the old broker since the last look, and looks who is there. Returns whether there was anything new.
    async fn look_again(&mut self) -> anyhow::Result<bool> {
        if let Some(lock) = &mut self.lock
            && lock.counts(&[LOCK]).await.is_err()
        {
            // Its broker was restarted, and with that the lock is free.
            self.lock = None;
        }
        if self.lock.is_none() {
            self.lock().await?;
        }
        let [old, new] = &self.sides;
        let vhosts = &self.args.vhosts;
        let mut now = Definitions::of(&old.api, vhosts).await?;
        self.shovels = now.take_shovels();
        let is_lost = |vhost: &Vhost| vhost.queues.values().any(|queue| queue.left() > 0 && queue.counts[1].is_none());
        let is_changed = now.without(&self.known) != Definitions::default();
        if is_changed || self.vhosts.values().any(is_lost) {
            let missing = now.without(&Definitions::of(&new.api, vhosts).await?);
            self.refused.extend(missing.bring_to(&new.api).await?);
            self.refused.sort_by(|a, b| a.what.cmp(&b.what));
            self.refused.dedup_by(|a, b| a.what == b.what);
            self.let_in().await?;
            let queues = list_queues(&self.sides[0], vhosts).await?;
            self.add_queues(&queues);
        }
        self.known = now;
        self.clients = self.sides[0].clients(vhosts, &self.shovels).await?;
        Ok(self.hand_over_shovels().await? || is_changed)
    }

    /// When the last client has left, dynamic shovels begin at the new broker, and then leave the old one: in between both may bring a message, but none is lost. What the new one cannot
    /// do the old one goes on with. Returns whether there were any.
    async fn hand_over_shovels(&mut self) -> Result<bool, ApiError> {
        if !self.is_left() || self.shovels.iter().all(|(_, shovel)| self.is_refused(shovel)) {
            return Ok(false);
        }
        let refused = self.shovels.bring_to(&self.sides[1].api).await?;
        self.refused.extend(refused);
        for (_, shovel) in self.shovels.iter().filter(|(_, shovel)| !self.is_refused(shovel)) {
            let text = |field: &str| part(shovel[field].as_str().unwrap_or_default());
            let path = format!("parameters/shovel/{}/{}", text("vhost"), text("name"));
            match self.sides[0].api.delete(&path).await {
                Err(error) if !error.is_not_found() => return Err(error),
                _ => {}
            }
        }
        Ok(true)
    }

    /// Whether the new broker did not want a shovel.
    fn is_refused(&self, shovel: &serde_json::Value) -> bool {
        let what = label("parameters", shovel);
        self.refused.iter().any(|refusal| refusal.what == what)
    }

    /// Ends all lanes in order and says what came of it.
    async fn finish(&mut self, is_stopped: bool) -> anyhow::Result<Verdict> {
        let mut trouble = None;
        for vhost in self.vhosts.values_mut() {
            if let Err(error) = vhost.end(&self.network, &self.sides).await {
                trouble = Some(error);
            }
        }
        if let Some(error) = trouble {
            eprintln!(
                "A broker did not respond during shutdown, so the last messages may be duplicated, with the \
                 x-redelivered header: {error:#}"
            );
        }
        let [old, new] = &self.sides;
        let vhosts = &self.args.vhosts;
        let missing = async {
            let mut all = Definitions::of(&old.api, vhosts).await?;
            all.take_shovels();
            Ok::<_, ApiError>(all.without(&Definitions::of(&new.api, vhosts).await?))
        };
        let missing = missing.await.unwrap_or_default();
        let names = [old.name, new.name];
        let report =
            Report { names, vhosts: self.vhosts.values().collect(), refused: &self.refused, missing: &missing };
        println!("{}", report.text());
        if is_stopped {
            println!("Stopped. No messages were lost. Run the same command to resume, or add --back to roll back.");
            return Ok(Verdict::Incomplete);
        }
        let is_complete = report.left() == 0 && self.refused.is_empty();
        if is_complete && self.args.back {
            // What the RabbitMQ has counts again, should it be left once more.
            let _ = self.warren().api.delete(&format!("global-parameters/{COPIED}")).await;
        }
        Ok(if is_complete { Verdict::Done } else { Verdict::Incomplete })
    }

    /// Takes away what was made for the migration.
    async fn clean_up(&self) {
        for side in &self.sides {
            match side.delete_user().await {
                Err(error) if !error.is_not_found() => {
                    eprintln!(
                        "{}: cannot delete the temporary user warrenmq-migrate; delete it manually: {error}",
                        side.name
                    );
                }
                _ => {}
            }
        }
    }
}
