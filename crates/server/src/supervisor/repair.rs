//! Restarts a broker that corruption has stopped, after [`broker::startup_repair`] has prepared its data directory.

use std::convert::Infallible;

use anyhow::Context as _;

use super::{Done, End, State, Supervisor, spawn_with_runtime};
use crate::node_settings;
use crate::phase::Phase;
use crate::start_errors::data_loss;

impl Supervisor {
    /// Watches the serving broker, and returns when it has to stop for good.
    pub(super) async fn supervise(&self) -> anyhow::Result<Infallible> {
        loop {
            let error = self.dismissed().await;
            if data_loss(&error).is_none() {
                return Err(error);
            }
            // An operator may have stopped the broker meanwhile. Its next start finds the corruption again.
            if self.stop().await? == Done::Now {
                self.repair(error).await?;
                self.start().await?;
            }
        }
    }

    /// Repairs the cause of `error`, with which the broker has stopped.
    ///
    /// # Errors
    /// `error`, if it is not about corruption or if the repair is impossible.
    pub(super) async fn repair(&self, error: anyhow::Error) -> anyhow::Result<()> {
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
        let repaired = spawn_with_runtime(move |runtime| {
            match runtime.block_on(broker::startup_repair::repair(&settings, &loss, timeout)) {
                Ok(true) => Ok(()),
                Ok(false) => Err(error),
                Err(reason) => Err(error.context(format!("cannot repair this node from its peers ({reason})"))),
            }
        });
        repaired.await.context("the repair panicked")?
    }
}
