//! Virtual hosts.

use metadata::{AdminOp, Applied, Change, Op, VHOST_MAKER, VhostInfo};
use serde_json::Value;
use topology::QueueKind;
use topology::policy::{Author, Policy};

use crate::parameters::{check_relaxed, check_storage_limit};
use crate::request::Request;
use crate::{Admin, AdminError, Row, row};

/// Longest name in bytes: `connection.open` has it as a short string.
const MAX_NAME_BYTES: usize = 255;
/// Longest description, and longest list of tags, in bytes.
const MAX_INFO_BYTES: usize = 64 * 1024;

/// The fields of [`Admin::vhosts`].
pub const VHOST_FIELDS: &[&str] =
    &["name", "tracing", "cluster_state", "description", "tags", "default_queue_type", "protected_from_deletion"];

impl Admin {
    /// Creates a virtual host. Returns `false` if it exists.
    ///
    /// # Errors
    /// A name, queue type or description that cannot be. One that is there is no error, and is not changed, as with RabbitMQ.
    pub async fn add_vhost(&mut self, name: &str, info: VhostInfo) -> Result<bool, AdminError> {
        check(name, &info)?;
        if self.node.vhost(name).is_some() {
            return Ok(false);
        }
        if let Some(limit) = self.node.settings().limits.vhosts
            && self.node.directory().vhosts().len() as u64 >= limit
        {
            return Err(AdminError::Refused(format!(
                "cannot create vhost '{name}': vhost limit of {limit} is reached"
            )));
        }
        // A virtual host must not be created without its default limits.
        self.vhost_defaults(name)?;
        let create = |admin: &Self| Ok((!admin.has_vhost(name)).then(|| AdminOp::PutVhost(info.clone())));
        if self.modify(name, None, create).await? == Applied::Unchanged {
            return Ok(false);
        }
        let (component, value) = (VHOST_MAKER.into(), Value::from(self.link.user()).to_string().into());
        self.change(name, AdminOp::SetParameter { component, name: "user".into(), value }).await?;
        if !self.node.settings().vhost_defaults.policies.is_empty() {
            self.update_policy_selection(name).await?;
        }
        for change in self.vhost_defaults(name)? {
            self.link.change(change).await?;
        }
        Ok(true)
    }

    /// What a new virtual host begins with.
    ///
    /// # Errors
    /// A default user has an invalid password, or a member of the cluster does not support a default policy.
    pub(crate) fn vhost_defaults(&self, name: &str) -> Result<Vec<Change>, AdminError> {
        let settings = self.node.settings();
        let definitions =
            settings.vhost_defaults.policies.iter().filter_map(|it| it.value.get("definition")?.as_object());
        for key in definitions.filter_map(topology::long_duration_key) {
            let checked = self.node.peers().check_long_duration(key);
            checked.map_err(|reason| AdminError::Invalid(format!("default_policies: {reason}")))?;
        }
        let changes = settings.vhost_defaults.changes(name, &settings.logins, self.node.directory());
        let changes = changes.map_err(|error| AdminError::Invalid(format!("default_users: {error}")))?;
        for change in &changes {
            let Op::Admin(op) = &change.op else { continue };
            match &**op {
                AdminOp::SetPermissions { configure, write, read, .. } => {
                    self.check_permission_syntax(&[configure, write, read])?;
                }
                AdminOp::SetParameter { name, value, .. } => {
                    let value = serde_json::from_str(value).unwrap_or_default();
                    check_storage_limit(&self.node, &value)?;
                    let policy = Policy::from_value(name, &value, Author::Operator).ok();
                    check_relaxed(&self.node, policy.as_ref().and_then(Policy::relaxed_setting))?;
                }
                _ => {}
            }
        }
        Ok(changes)
    }

    /// Replaces the information of a virtual host by the result of `update`, which receives the current one.
    ///
    /// # Errors
    /// It is not there; information that cannot be.
    pub async fn update_vhost(
        &mut self,
        name: &str,
        update: impl Fn(VhostInfo) -> VhostInfo,
    ) -> Result<(), AdminError> {
        let change = |admin: &Self| {
            let info = update(admin.vhost_info(name)?);
            check(name, &info)?;
            Ok(Some(AdminOp::PutVhost(info)))
        };
        self.modify(name, None, change).await.map(drop)
    }

    /// What is known of a virtual host.
    ///
    /// # Errors
    /// It is not there.
    pub fn vhost_info(&self, name: &str) -> Result<VhostInfo, AdminError> {
        let vhost = self.node.vhost(name).ok_or_else(|| AdminError::NoSuchVhost(name.to_owned()))?;
        Ok(vhost.info().map(|info| VhostInfo::clone(&info)).unwrap_or_default())
    }

    /// Removes a virtual host with all that is in it, and closes its connections.
    ///
    /// # Errors
    /// It is not there, or protected.
    pub async fn delete_vhost(&mut self, name: &str) -> Result<(), AdminError> {
        let delete = |admin: &Self| match admin.vhost_info(name)?.protected {
            true => {
                Err(AdminError::Refused(format!("Cannot delete virtual host '{name}': it is protected from deletion")))
            }
            false => Ok(Some(AdminOp::DeleteVhost)),
        };
        match self.modify(name, None, delete).await? {
            Applied::Changed => Ok(()),
            Applied::Unchanged => Err(AdminError::NoSuchVhost(name.to_owned())),
        }
    }

    /// The names of all virtual hosts, in order.
    #[must_use]
    pub fn vhost_names(&self) -> Vec<String> {
        let mut names: Vec<String> =
            self.node.directory().vhosts().iter().map(|vhost| vhost.name().to_owned()).collect();
        names.sort_unstable();
        names
    }

    /// Whether there is a virtual host of this name.
    #[must_use]
    pub fn has_vhost(&self, name: &str) -> bool {
        self.node.vhost(name).is_some()
    }

    /// The type of queues that name none, in virtual hosts without one of their own.
    #[must_use]
    pub fn default_queue_type(&self) -> &'static str {
        self.node.settings().default_queue_type.unwrap_or(QueueKind::Classic).name()
    }

    /// Has all nodes tell `amq.rabbitmq.trace` what is published and delivered in a virtual host, or no more. A node that is started later does not.
    ///
    /// # Errors
    /// The virtual host is not there.
    pub async fn trace(&mut self, vhost: &str, is_wanted: bool) -> Result<(), AdminError> {
        self.check_vhost(vhost)?;
        if is_wanted || self.node.vhost(vhost).is_some_and(|it| it.is_traced()) {
            self.audit("vhost.trace", vhost, vhost).with("enabled", is_wanted).succeeded();
        }
        self.trace_own(vhost, is_wanted);
        self.ask_others(&Request::Trace { vhost: vhost.into(), on: is_wanted }).await;
        Ok(())
    }

    pub(crate) fn trace_own(&self, vhost: &str, is_wanted: bool) {
        if let Some(vhost) = self.node.vhost(vhost) {
            vhost.trace(is_wanted);
        }
    }

    /// All virtual hosts, by name.
    #[must_use]
    pub fn vhosts(&self) -> Vec<Row> {
        self.select_vhosts(None)
    }

    /// The virtual host with this name, or all of them.
    #[must_use]
    pub fn select_vhosts(&self, name: Option<&str>) -> Vec<Row> {
        let mut vhosts =
            name.map_or_else(|| self.node.directory().vhosts(), |name| Vec::from_iter(self.node.vhost(name)));
        vhosts.sort_unstable_by(|a, b| a.name().cmp(b.name()));
        let running = self.nodes().into_iter().filter(|node| node["running"] == true);
        let names = running.filter_map(|node| Some((node["name"].as_str()?.to_owned(), "running".into())));
        let cluster_state: Row = names.collect();
        let each = vhosts.iter().map(|vhost| {
            let info = vhost.info();
            let info = info.as_deref().cloned().unwrap_or_default();
            row([
                ("name", vhost.name().into()),
                ("tracing", vhost.is_traced().into()),
                ("cluster_state", cluster_state.clone().into()),
                ("description", info.description.as_ref().into()),
                ("tags", info.tags.iter().map(|tag| Value::from(tag.as_ref())).collect()),
                ("default_queue_type", info.default_queue_type.as_deref().map_or(Value::Null, Value::from)),
                ("protected_from_deletion", info.protected.into()),
            ])
        });
        each.collect()
    }
}

pub(crate) fn check(name: &str, info: &VhostInfo) -> Result<(), AdminError> {
    if name.is_empty() || name.len() > MAX_NAME_BYTES {
        return Err(AdminError::Invalid(format!("a virtual host name must be 1 to {MAX_NAME_BYTES} bytes long")));
    }
    let info_bytes = info.description.len() + info.tags.iter().map(|tag| tag.len() + 4).sum::<usize>();
    if info_bytes > MAX_INFO_BYTES {
        return Err(AdminError::Invalid(format!("the description and tags exceed {MAX_INFO_BYTES} bytes")));
    }
    match &info.default_queue_type {
        Some(kind) if QueueKind::from_name(kind.as_bytes()).is_none() => {
            Err(AdminError::Invalid(format!("{kind} is not a valid queue type")))
        }
        _ => Ok(()),
    }
}
