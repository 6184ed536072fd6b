//! `join_cluster`.

use anyhow::Context as _;
use broker::{ClusterSettings, JoinError};

use super::{DataId, Done, Refused, State, Stored, Supervisor};
use crate::config::node_address;
use crate::node_settings;

impl Supervisor {
    /// Makes the node a member of the cluster of `target`. A running broker is restarted, and a stopped one joins at its next start.
    ///
    /// # Errors
    /// The node has durable queues or messages or is in another cluster, or the other node is unreachable.
    pub(crate) async fn join(&self, target: &str, disconnected: impl Future<Output = ()>) -> Result<Done, Refused> {
        let mut disconnected = std::pin::pin!(disconnected);
        let _joining = tokio::select! {
            biased;
            () = &mut disconnected => return Err(Refused::disconnected()),
            joining = self.joining.lock() => joining,
        };
        let mut config = self.config.clone();
        config.cluster.use_own_secret();
        let settings = node_settings::settings(&config)?;
        let Some(own) = &settings.cluster else {
            let text = "this node has no cluster secret. Set cluster.secret_file to the same secret on all nodes, and restart this node";
            return Err(Refused::Because(text.to_owned()));
        };
        let address = node_address(target, &own.peers);
        if target == self.config.node_name || target == own.name || address == own.address {
            return Err(Refused::Itself(target.to_owned()));
        }
        let explain = |error| self.explain_join_error(error, target, own);
        let running = self.phase().broker().cloned();
        let was_running = running.is_some();
        if let Some(broker) = running {
            // A join that is refused or unnecessary must not disconnect the clients.
            let stored = Stored::by(&broker).await;
            if stored.is_in_cluster_of(target)? {
                return Ok(Done::Before);
            }
            stored.check_disposable()?;
            tokio::select! {
                biased;
                () = &mut disconnected => return Err(Refused::disconnected()),
                checked = broker::check_join(own, &address) => checked.map_err(explain)?,
            };
        }
        let has_stopped = was_running && self.stop().await? == Done::Now;
        // A command that has stopped the broker continues without its client.
        let disconnected = async { if has_stopped { std::future::pending().await } else { disconnected.await } };
        let join_stopped = async {
            let mut state = self.lock_unless_starting(disconnected).await?;
            let State::Stopped(stored) = &mut *state else { return Err(Refused::Running) };
            self.complete_summary(stored).await?;
            if stored.is_in_cluster_of(target)? {
                // A stopped node does not learn of `forget_cluster_node`.
                if broker::is_removed_according_to(own, &address).await {
                    return Err(Refused::Because(format!(
                        "{target} does not list this node as a member any more. Run reset first"
                    )));
                }
                return Ok(Done::Before);
            }
            stored.check_disposable()?;
            if !was_running {
                broker::check_join(own, &address).await.map_err(explain)?;
            }
            // As in RabbitMQ, the cluster's definitions replace the node's own.
            broker::join_cluster(&settings, &address).await.map_err(explain)?;
            stored.data = DataId::of(&config.data_dir);
            if self.config.cluster.secret_file.is_none() {
                broker::mark_grown(&config.data_dir, true).with_context(|| config.data_dir.display().to_string())?;
            }
            Ok(Done::Now)
        };
        let joined = join_stopped.await;
        if has_stopped {
            self.start().await?;
        }
        joined
    }

    fn explain_join_error(&self, error: JoinError, target: &str, own: &ClusterSettings) -> Refused {
        match error {
            JoinError::Unreachable { address, reason } => {
                Refused::Unreachable(target.to_owned(), format!("{address}: {reason}"))
            }
            JoinError::Secret { .. } if self.config.cluster.secret_file.is_none() => {
                Refused::Because(match &self.config.cluster.cookie_rejection {
                    Some(reason) => reason.clone(),
                    None => format!("{error}. Copy the other node's secret to {}", own.secret_file.display()),
                })
            }
            other => Refused::Because(other.to_string()),
        }
    }
}

impl Stored {
    /// `target` is a node name with an optional port.
    ///
    /// # Errors
    /// The node was removed, and has not left yet.
    fn is_in_cluster_of(&self, target: &str) -> anyhow::Result<bool> {
        anyhow::ensure!(
            !self.is_removed,
            "this node was removed from its cluster, which can still need its data. Keep it running until it exits. Then start it \
             with an empty data directory, and repeat this command"
        );
        let name = target.rsplit_once(':').map_or(target, |(name, _)| name);
        Ok(self.others.iter().any(|other| other == target || other == name))
    }

    /// Checks that a join or a forced reset can discard the node's data.
    pub(super) fn check_disposable(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.others.is_empty(),
            "this node is already in a cluster with {}. Run reset to remove it from that cluster",
            self.others.join(", ")
        );
        anyhow::ensure!(
            self.durable_queues == 0,
            "this node has {} durable queues, which joining would delete. Export its definitions, move its messages and reset it first, \
             or join the other nodes to this node instead",
            self.durable_queues
        );
        anyhow::ensure!(
            !self.has_messages,
            "this node has delayed messages or retained MQTT messages, which joining would delete. Back it up and reset it first, \
             or join the other nodes to this node instead"
        );
        Ok(())
    }
}
