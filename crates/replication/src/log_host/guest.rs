//! Moves a connection between the workers and the log thread.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::LogHost;
use super::traffic::Traffic;

/// A client connection, or the receiving side of an inter-node connection.
pub trait Guest: Send + 'static {
    /// Serves the connection. It is ready, also in every later call, when the connection has ended.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()>;

    /// Registers the socket and the timers with the current runtime. After a failure, the next poll ends the connection.
    fn move_here(&mut self);

    /// Whether [`Self::move_here`] can move the socket.
    fn is_movable(&self) -> bool;

    /// The summary that [`Self::poll`] keeps up to date.
    fn traffic(&mut self) -> &mut Traffic;
}

impl LogHost {
    /// Whether a connection should move to the log thread.
    pub fn admits(&self, guest: &mut impl Guest) -> bool {
        guest.traffic().has_become_light() && self.is_open() && guest.is_movable()
    }

    /// Serves a connection until it ends: on the current runtime, and on the log thread while it has light durable traffic.
    pub async fn serve<G: Guest>(&self, shared: &Arc<impl AsRef<Mutex<G>> + Send + Sync + 'static>) {
        let guest: &Mutex<G> = (**shared).as_ref();
        loop {
            guest.lock().move_here();
            let poll = |context: &mut Context<'_>| {
                let mut guest = guest.lock();
                match guest.poll(context) {
                    Poll::Pending if !self.admits(&mut *guest) => Poll::Pending,
                    polled => Poll::Ready(polled.is_ready()),
                }
            };
            if poll_fn(poll).await {
                return;
            }
            // Most connections never get here, so the future is not part of their task.
            Box::pin(self.host(shared)).await;
            guest.lock().traffic().end_hosting();
        }
    }

    /// Lets the log thread serve a connection until it ends, its traffic changes, or it is evicted.
    async fn host<G: Guest>(&self, shared: &Arc<impl AsRef<Mutex<G>> + Send + Sync + 'static>) {
        let stay = (**shared).as_ref().lock().traffic().stay();
        let (shared, workers) = (Arc::downgrade(shared), Handle::current());
        let hosted = poll_fn(move |context| {
            let Some(shared) = shared.upgrade() else { return Poll::Ready(()) };
            let mut guest = (*shared).as_ref().lock();
            if guest.traffic().stay() != stay {
                return Poll::Ready(());
            }
            if guest.traffic().begin_hosting() {
                guest.move_here();
            }
            // The tasks that the connection spawns must not depend on the log thread.
            let _workers = workers.enter();
            if guest.poll(context).is_pending() && guest.traffic().is_still_light() {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        });
        self.run(hosted).await;
    }
}
