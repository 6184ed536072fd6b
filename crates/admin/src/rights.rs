//! What is done in a user's name, with that user's permissions.

use std::net::IpAddr;
use std::sync::Arc;

use connection::{Client, Refusal, authorize};
use topology::auth::{Permission, Resource, User};

use crate::{Admin, AdminError};

impl Admin {
    /// A connection in the name of a user that has logged in from `peer`.
    ///
    /// # Errors
    /// The virtual host is not there.
    pub fn client(&self, user: &Arc<User>, vhost: &str, peer: IpAddr) -> Result<Client, AdminError> {
        Client::open(&self.node, user, vhost, peer).ok_or_else(|| AdminError::NoSuchVhost(vhost.to_owned()))
    }

    /// Whether a user may do this, as a client of the user would be told.
    ///
    /// # Errors
    /// 403: the user has no such permission.
    pub async fn authorize(
        &self,
        user: &User,
        vhost: &str,
        resource: Resource<'_>,
        permission: Permission,
    ) -> Result<(), Refusal> {
        authorize(self.node.directory(), user, vhost, resource, permission).await
    }
}
