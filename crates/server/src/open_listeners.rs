//! The tasks of the client listeners, which follow the enabled plugins while the node runs.

use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

use crate::accept;
use crate::config::Config;
use crate::ctl::{Listener, NodeFacts};
use crate::listener_table::{self, Kind, Row};

pub(crate) struct OpenListeners {
    shared: Arc<accept::Shared>,
    /// The runtime that accepts connections.
    runtime: Handle,
    is_open: watch::Receiver<bool>,
    tasks: JoinSet<()>,
    /// The kind, the name in listings and the task of each listener.
    running: Vec<(&'static Kind, &'static str, AbortHandle)>,
}

impl OpenListeners {
    pub(crate) fn new(shared: accept::Shared, runtime: Handle, is_open: watch::Receiver<bool>) -> Self {
        Self { shared: Arc::new(shared), runtime, is_open, tasks: JoinSet::new(), running: Vec::new() }
    }

    /// Starts to accept connections, and adds the listeners to the node's listings.
    pub(crate) fn start(&mut self, open: Vec<(TcpListener, Row)>, facts: &NodeFacts) {
        for (listener, row) in open {
            let (kind, (protocol, purpose)) = (row.kind, row.name_and_purpose());
            if let Ok(address) = listener.local_addr() {
                let (address, tls) = (address.to_string(), row.tls.clone());
                facts.also_listens(Listener { protocol, purpose, address, is_for_clients: true, tls });
            }
            let run = accept::run(Arc::clone(&self.shared), listener, row, self.is_open.clone());
            self.running.push((kind, protocol, self.tasks.spawn_on(run, &self.runtime)));
        }
    }

    /// Closes the listeners of the plugins that `config` disables, and opens those of the plugins that it enables. Established
    /// connections stay open.
    ///
    /// # Errors
    /// A new listener cannot be opened. Then none is.
    pub(crate) async fn follow_plugins(&mut self, config: &Config, facts: &NodeFacts) -> anyhow::Result<()> {
        let mut rows = listener_table::of(config)?;
        let is_unwanted = |kind: &Kind| kind.is_plugin() && rows.iter().all(|row| row.kind != kind);
        for (_, protocol, task) in self.running.extract_if(.., |(kind, ..)| is_unwanted(kind)) {
            task.abort();
            facts.listeners.lock().retain(|listener| listener.protocol != protocol);
            tracing::info!(protocol, "listener stopped: its plugin is disabled");
        }
        // A port is free only when its task has ended.
        while self.tasks.len() > self.running.len() {
            self.tasks.join_next().await;
        }
        rows.retain(|row| row.kind.is_plugin() && self.running.iter().all(|(kind, ..)| *kind != row.kind));
        let open = {
            let _runtime = self.runtime.enter();
            listener_table::listen(listener_table::bind(rows)?)?
        };
        self.start(open, facts);
        Ok(())
    }

    /// Closes all listeners.
    pub(crate) async fn close(mut self) {
        self.tasks.shutdown().await;
    }
}
