//! Shovels of the whole cluster, for operators.

use std::net::IpAddr;
use std::time::Duration;

use serde_json::Value;
use shovel::{SHOVEL, STOPPED, UPSTREAM, UPSTREAM_SET};
use topology::auth::{Access, Tag, User};

use crate::request::Request;
use crate::{Admin, AdminError, Row};

/// Marks the status rows that a node with outdated metadata sends to another node. The cluster may have deleted the temporary queues of
/// those shovels.
pub(crate) const OUTDATED: &str = "outdated";
/// How long a node waits for current metadata before it sends its rows. The requester must still be waiting afterwards.
const METADATA_TIMEOUT: Duration = crate::elsewhere::SHORT_TIMEOUT.checked_div(2).expect("the divisor is not zero");

impl Admin {
    /// How all shovels are, in the words of RabbitMQ's API.
    pub async fn shovels(&mut self) -> Vec<Row> {
        let mut all = self.with_others(self.own_shovels(), &Request::Shovels).await;
        all.iter_mut().for_each(|row| _ = row.remove(OUTDATED));
        all.sort_by_key(|row| ["vhost", "name"].map(|key| row.get(key).map(Value::to_string)));
        all
    }

    /// Deletes a shovel. One with `"internal": true` is deleted only with `force`.
    ///
    /// # Errors
    /// The shovel does not exist, or is protected.
    pub async fn delete_shovel(&mut self, vhost: &str, name: &str, force: bool) -> Result<(), AdminError> {
        let is_internal =
            self.node.directory().parameters().get(vhost, SHOVEL, name).is_some_and(|it| it["internal"] == true);
        if is_internal && !force {
            return Err(AdminError::Refused(format!(
                "Cannot delete protected shovel '{name}' in virtual host '{vhost}'. Use delete_shovel --force."
            )));
        }
        self.clear_parameter(vhost, SHOVEL, name).await
    }

    /// How the links of federation are, of all nodes, in the words of RabbitMQ's API.
    pub async fn federation_links(&mut self) -> Vec<Row> {
        let mut all = self.with_others(self.own_federation_links(), &Request::FederationLinks).await;
        all.sort_by_key(|row| ["vhost", "type", "upstream", "id"].map(|key| row.get(key).map(Value::to_string)));
        all
    }

    /// Those that run on this node.
    #[must_use]
    pub fn own_federation_links(&self) -> Vec<Row> {
        let node = self.node.settings().node_name.as_str();
        let mut own = self.shared.shovels.get().map(|shovels| shovels.links()).unwrap_or_default();
        for row in &mut own {
            row.insert("node".to_owned(), node.into());
        }
        own
    }

    /// Stops a link and starts it again, on whatever node it runs. Returns whether there is one.
    pub async fn restart_federation_link(&mut self, id: &str) -> Result<bool, AdminError> {
        let links = self.federation_links().await;
        if let Some(link) = links.iter().find(|link| link["id"] == id)
            && let Some((vhost, upstream)) = link["vhost"].as_str().zip(link["upstream"].as_str())
            && self.start_if_stopped(vhost, UPSTREAM, upstream).await?
        {
            return Ok(true);
        }
        Ok(self.restart_own_link(id) || self.any_other(&Request::RestartFederationLink { id: id.into() }).await)
    }

    pub(crate) fn restart_own_link(&self, id: &str) -> bool {
        self.shared.shovels.get().is_some_and(|shovels| shovels.restart_link(id))
    }

    /// Those that run on this node.
    #[must_use]
    pub fn own_shovels(&self) -> Vec<Row> {
        let node = self.node.settings().node_name.as_str();
        let mut own = self.shared.shovels.get().map(|shovels| shovels.status()).unwrap_or_default();
        for row in &mut own {
            row.insert("node".to_owned(), node.into());
        }
        own
    }

    /// The response to [`Request::Shovels`].
    pub(crate) async fn answer_shovels(&self) -> Vec<Row> {
        let is_current = self.own_shovels().is_empty() || self.node.catch_up(METADATA_TIMEOUT).await;
        let mut own = self.own_shovels();
        if !is_current {
            own.iter_mut().for_each(|row| _ = row.insert(OUTDATED.to_owned(), true.into()));
        }
        own
    }

    /// Stops a shovel and starts it again, on whatever node it runs. Returns whether there is one.
    pub async fn restart_shovel(&mut self, vhost: &str, name: &str) -> Result<bool, AdminError> {
        Ok(self.start_if_stopped(vhost, SHOVEL, name).await?
            || self.restart_own_shovel(vhost, name)
            || self.any_other(&Request::RestartShovel { vhost: vhost.into(), name: name.into() }).await)
    }

    /// Removes [`STOPPED`] from a shovel or an upstream. Returns whether it was stopped.
    async fn start_if_stopped(&mut self, vhost: &str, component: &str, name: &str) -> Result<bool, AdminError> {
        // An outdated definition would replace the current one, or undo its deletion.
        if self.node.directory().parameters().get(vhost, component, name).is_some_and(|it| it[STOPPED] == true) {
            self.node.wait_for_metadata().await?;
        }
        let mut value = self.node.directory().parameters().get(vhost, component, name).cloned().unwrap_or_default();
        let was_stopped = value.as_object_mut().and_then(|fields| fields.remove(STOPPED)) == Some(Value::Bool(true));
        if was_stopped {
            self.set_parameter(vhost, component, name, &value).await?;
        }
        Ok(was_stopped)
    }

    pub(crate) fn restart_own_shovel(&self, vhost: &str, name: &str) -> bool {
        self.shared.shovels.get().is_some_and(|shovels| shovels.restart(vhost, name))
    }

    /// Checks that a user at `peer` may define a shovel or an upstream. The user needs access to the virtual host of each local URI. A local
    /// URI with a user name and no password is accepted from an administrator, and from the internal user of that name.
    ///
    /// # Errors
    /// The first URI that the user may not use.
    pub async fn check_local_ends(
        &self,
        user: &User,
        peer: IpAddr,
        vhost: &str,
        component: &str,
        value: &Value,
    ) -> Result<(), AdminError> {
        if ![SHOVEL, UPSTREAM, UPSTREAM_SET].contains(&component) {
            return Ok(());
        }
        let name = user.name();
        for (vhost, named) in shovel::local_ends(vhost, value) {
            if self.authorize(user, &vhost, Access::Vhost(peer)).await.is_err() {
                return Err(AdminError::Invalid(format!("user \"{name}\" may not connect to vhost \"{vhost}\"")));
            }
            let is_self = |named: &str| named == name && user.authority().is_none();
            if let Some(named) = named.filter(|named| !is_self(named) && !user.has_tag(&Tag::Administrator)) {
                let text = format!("user \"{name}\" may not connect as \"{named}\" without a password");
                return Err(AdminError::Invalid(text));
            }
        }
        Ok(())
    }
}
