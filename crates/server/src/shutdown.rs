//! Signal handling.
//!
//! The first SIGTERM or SIGINT starts a graceful shutdown, and the second exits immediately. SIGHUP reopens the log
//! file; the supervisor also reloads the configuration. SIGUSR1 and SIGUSR2 are ignored instead of killing the process.

use std::io;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// Receives the request to shut down. All clones receive it.
#[derive(Clone, Debug)]
pub(crate) struct Shutdown {
    signals: watch::Receiver<bool>,
    order: watch::Receiver<bool>,
}

impl Shutdown {
    /// Waits until a shutdown is requested. Returns immediately if it already was.
    pub(crate) async fn requested(&mut self) {
        // After a sender is dropped, no request could stop the node, so that also counts as a request.
        tokio::select! {
            _ = self.signals.wait_for(|stop| *stop) => {}
            _ = self.order.wait_for(|stop| *stop) => {}
        }
    }

    /// Returns a receiver that is triggered by the signals and by the returned sender.
    pub(crate) fn with_order(&self) -> (watch::Sender<bool>, Self) {
        let (sender, order) = watch::channel(false);
        (sender, Self { signals: self.signals.clone(), order })
    }
}

/// Installs the signal handlers.
///
/// # Errors
/// A handler cannot be installed.
pub(crate) fn on_signals() -> io::Result<Shutdown> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut users = [signal(SignalKind::user_defined1())?, signal(SignalKind::user_defined2())?];
    let (sender, receiver) = watch::channel(false);
    tokio::spawn(async move {
        let [one, two] = &mut users;
        loop {
            tokio::select! {
                _ = hangup.recv() => {
                    crate::logging::reopen();
                    tracing::info!("SIGHUP received; reopened the log file");
                }
                _ = one.recv() => tracing::info!("SIGUSR1 received and ignored"),
                _ = two.recv() => tracing::info!("SIGUSR2 received and ignored"),
            }
        }
    });
    tokio::spawn(async move {
        loop {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            if *sender.borrow() {
                tracing::error!("second shutdown signal received; exiting immediately");
                crate::logging::flush();
                std::process::exit(1);
            }
            tracing::info!("stopping; shutdown signal received, and a second one exits immediately");
            sender.send_replace(true);
        }
    });
    Ok(Shutdown { signals: receiver.clone(), order: receiver })
}
