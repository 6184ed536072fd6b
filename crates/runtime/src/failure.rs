//! Why a node cannot go on: its log has stopped, or it cannot do its part in the cluster. Its clients would wait for ever, so it has to end.
//! Its next start, or another node, goes on with what is on disk.

use tokio::sync::SetOnce;

/// The reason, once there is one.
#[derive(Debug, Default)]
pub struct Failure(SetOnce<String>);

impl Failure {
    /// Has the node end. The first reason stays: it is the cause of the others.
    pub fn give_up(&self, why: &dyn std::fmt::Display) {
        let _ = self.0.set(why.to_string());
    }

    /// Whether the node has failed. Its tasks keep running until the shutdown is complete.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.0.initialized()
    }

    /// Waits for a reason.
    pub async fn wait(&self) -> &str {
        self.0.wait().await
    }
}
