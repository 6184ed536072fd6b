//! Restarts a broker that corruption or a [`Claim`] has stopped, after its data directory has been prepared. Also restarts one whose
//! cluster time has to step back, or whose cluster was dissolved before it was admitted.

use std::convert::Infallible;

use anyhow::Context as _;

use super::{Claim, ClusterDissolved, Done, End, State, Supervisor, spawn_with_runtime};
use crate::node_settings;
use crate::phase::Phase;
use crate::start_errors::data_loss;

/// The reason why a broker restarts: other nodes use an earlier cluster time.
#[derive(Debug)]
pub(crate) struct TimeSuperseded;

impl std::fmt::Display for TimeSuperseded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the cluster time of this node is ahead of the other nodes")
    }
}

impl std::error::Error for TimeSuperseded {}

/// Whether the supervisor tries to start another broker after this error.
pub(crate) fn is_restartable(error: &anyhow::Error) -> bool {
    data_loss(error).is_some() || error.is::<Claim>() || error.is::<ClusterDissolved>() || error.is::<TimeSuperseded>()
}

impl Supervisor {
    /// Watches the serving broker, and returns when it has to stop for good.
    pub(super) async fn supervise(&self) -> anyhow::Result<Infallible> {
        loop {
            let error = self.dismissed().await;
            if !is_restartable(&error) {
                return Err(error);
            }
            self.restart_after(error).await?;
        }
    }

    /// Stops the broker, repairs the cause of `error`, and starts the broker again.
    pub(super) async fn restart_after(&self, error: anyhow::Error) -> anyhow::Result<()> {
        let _restarting = self.restarting.read().await;
        // An operator may have stopped the broker meanwhile. Its next start finds the same fault.
        if self.stop().await? == Done::Now {
            self.repair(error).await?;
            self.start().await?;
        }
        Ok(())
    }

    /// Repairs the cause of `error`, with which the broker has stopped.
    ///
    /// # Errors
    /// `error`, if it has no repair, or if the repair is impossible.
    pub(super) async fn repair(&self, error: anyhow::Error) -> anyhow::Result<()> {
        if let Some(Claim(former)) = error.downcast_ref() {
            return self.give_way_to(former).await;
        }
        if error.is::<ClusterDissolved>() {
            return self.start_over().await;
        }
        if error.is::<TimeSuperseded>() {
            tracing::warn!("{error}; restarting to adopt their time, which closes all client connections");
            return Ok(());
        }
        let Some(loss) = data_loss(&error) else { return Err(error) };
        let state = self.state.lock().await;
        if matches!(*state, State::Running { .. }) {
            return Ok(());
        }
        let config = self.effective_config();
        let (settings, timeout) = (node_settings::settings(&config)?, config.cluster.peer_timeout);
        // Commands report that the node is starting.
        self.phase.send_replace(Phase::Beginning);
        let _end = End(self.phase.clone());
        // The control socket opens in this phase. The failed start may not have reached it, or only for an instant.
        let phase = self.phase.clone();
        let on_locked = move || _ = phase.send_replace(Phase::Reading);
        let repaired = spawn_with_runtime(move |runtime| {
            match runtime.block_on(broker::startup_repair::repair(&settings, &loss, timeout, on_locked)) {
                Ok(true) => Ok(()),
                Ok(false) => Err(error),
                // The error itself advises an empty start, which is wrong in these two cases.
                Err(reason @ broker::QuorumError::Copy) => Err(anyhow::anyhow!(
                    "cannot repair this node from its peers ({reason}): {loss}. Give copies another cluster secret, or stop the original first"
                )),
                Err(reason) if reason.may_have_only_copy() => Err(anyhow::anyhow!(
                    "cannot repair this node from its peers ({reason}): {loss}. Keep this data directory, because it can have the only \
                     copy of confirmed messages. See \"Repair at startup\" in the data integrity guide"
                )),
                Err(reason) => Err(error.context(format!("cannot repair this node from its peers ({reason})"))),
            }
        });
        repaired.await.context("the repair panicked")?
    }
}
