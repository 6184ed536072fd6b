//! Operations on behalf of an authenticated user, with that user's permissions.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use session::Refusal;
use topology::auth::{Access, User};

use crate::{Admin, AdminError, Client};

impl Admin {
    /// A connection on behalf of a user at `peer`. The caller has authorized the access to the virtual host.
    ///
    /// # Errors
    /// The virtual host does not exist.
    pub fn client(&self, user: &Arc<User>, vhost: &str, peer: IpAddr) -> Result<Client, AdminError> {
        let session = session::Client::open(&self.node, user, vhost, peer);
        let session = session.ok_or_else(|| AdminError::NoSuchVhost(vhost.to_owned()))?;
        Ok(Client { session, actor: self.link.actor().clone(), vhost: vhost.to_owned() })
    }

    /// See [`session::authorize`].
    ///
    /// # Errors
    /// Access is refused.
    pub async fn authorize(&self, user: &User, vhost: &str, access: Access<'_>) -> Result<(), Refusal> {
        session::authorize(&self.node, user, vhost, access).await
    }

    /// Those of `vhosts` that a user at `peer` may access.
    pub async fn accessible_vhosts(&self, user: &Arc<User>, vhosts: Vec<String>, peer: IpAddr) -> BTreeSet<String> {
        session::accessible_vhosts(&self.node, user, vhosts, peer).await
    }
}
