//! A node that is alone hears of others that want to be in a cluster with it: a node that connects to it and knows its secret does.

use std::net::SocketAddr;
use std::time::Duration;

use cluster::link::{Local, Role};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::joining::stranger;
use crate::link::{Credentials, HANDSHAKE_PATIENCE};
use crate::settings::ClusterSettings;
use crate::start_error::StartError;

/// Those who have not proved yet that they know the secret: each holds a socket and half a kilobyte.
const MAX_STRANGERS: usize = 16;
/// A node that is refused is refused again: no hurry.
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);

/// Waits for another node that knows the secret. Returns its name. It is hung up on: it comes again, when this node is a cluster.
///
/// # Errors
/// The secret or the certificates cannot be used, or the address not be listened on.
pub async fn asked_to_join(settings: &ClusterSettings) -> Result<String, StartError> {
    let credentials = Credentials::load(settings)?;
    let Some(address) = settings.listen else { return std::future::pending().await };
    let cannot_listen = |source| StartError::Listen { address, source };
    let listener = TcpListener::bind(address).await.map_err(cannot_listen)?;
    let local = stranger(settings)?;
    let mut strangers = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if strangers.len() < MAX_STRANGERS => match accepted {
                Ok((socket, peer)) => _ = strangers.spawn(name_of(socket, peer, credentials.clone(), local.clone())),
                Err(_) => tokio::time::sleep(REFUSAL_PAUSE).await,
            },
            Some(name) = strangers.join_next() => if let Ok(Some(name)) = name {
                return Ok(name);
            },
        }
    }
}

/// The name of the node at the other end. `None`: it is none, or of another cluster.
async fn name_of(socket: TcpStream, peer: SocketAddr, credentials: Credentials, local: Local) -> Option<String> {
    match timeout(HANDSHAKE_PATIENCE, credentials.open(socket, Role::Listener, local)).await {
        Ok(Ok((.., established))) => Some(established.name),
        Ok(Err(error)) => {
            tracing::debug!(%peer, %error, "no link");
            tokio::time::sleep(REFUSAL_PAUSE).await;
            None
        }
        Err(_) => None,
    }
}
