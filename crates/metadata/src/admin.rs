//! What a change of virtual hosts, users, permissions or parameters does to the directory.
//!
//! As with topologies: what comes of a change follows from the changes before it alone. What else is to be done because of it (connections to close,
//! queues to delete on their shards) is answered as [`SideEffects`], and carried out by the task on a live node only.

use std::sync::Arc;

use amqp::{Exception, MethodId, ReplyCode};
use queue::QueueId;
use topology::auth::AuthError;
use topology::policy::{Author, OPERATOR_POLICY, POLICY, Policy};
use topology::{PolicyChange, QueueLocation};

use crate::admin_op::AdminOp;
use crate::apply::Applied;
use crate::directory::{Directory, SKIP_UNSUPPORTED_POLICIES, USER_LIMITS, VHOST_LIMITS, VHOST_MAKER};
use crate::limits::{UserLimits, VhostLimits};
use crate::vhost::Vhost;
use crate::vhost_defaults::LIMITS;

/// The code of the error for an [`AdminOp::Conditional`] whose condition does not hold.
pub const CONFLICT: ReplyCode = ReplyCode::ResourceLocked;

/// The change that would create this user as it is now, or the virtual host if `user` is `None`. Returns `None` if it does not exist.
#[must_use]
pub fn record(directory: &Directory, vhost: &str, user: Option<&str>) -> Option<AdminOp> {
    let Some(name) = user else {
        return Some(AdminOp::PutVhost(directory.vhost(vhost)?.info().as_deref().cloned().unwrap_or_default()));
    };
    let access = directory.access();
    let user = access.user(name)?;
    Some(AdminOp::PutUser { name: name.into(), password: user.password().cloned(), tags: user.tags().to_vec() })
}

/// What is to be done because of a change.
#[derive(Debug, Default)]
pub struct SideEffects {
    /// Queues without a name any more, by shard.
    pub orphans: Vec<(QueueLocation, QueueId)>,
    /// Connections of this virtual host or user are to be closed.
    pub gone: Option<Gone>,
    /// The effect of a policy on existing queues.
    pub policy: PolicyChange,
}

/// What went, and its connections with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Gone {
    /// A virtual host.
    Vhost(Box<str>),
    /// A user.
    User(Box<str>),
}

impl std::fmt::Display for Gone {
    /// As RabbitMQ tells the connections.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Vhost(name) => write!(f, "vhost '{name}' is deleted"),
            Self::User(name) => write!(f, "user '{name}' is deleted"),
        }
    }
}

/// Applies a change.
///
/// # Errors
/// Something that it refers to is not there, or a value that is not valid. Nothing changed then.
pub fn apply(directory: &Directory, vhost: &str, op: &AdminOp) -> Result<(Applied, SideEffects), Exception> {
    let mut side_effects = SideEffects::default();
    let changed = match op {
        AdminOp::Conditional { expected, op } => {
            let user = if let AdminOp::PutUser { name, .. } = &**op { Some(&**name) } else { None };
            if record(directory, vhost, user).as_ref() != expected.as_deref() {
                return Err(Exception::new(CONFLICT, "another change has modified the same record", MethodId::NONE));
            }
            return apply(directory, vhost, op);
        }
        AdminOp::PutVhost(info) => directory.put_vhost(vhost, Some(info.clone())),
        AdminOp::DeleteVhost => match directory.remove_vhost(vhost) {
            Some(found) => {
                directory.change_access(|access| access.delete_vhost(vhost));
                directory.change_parameters(|parameters| parameters.forget_vhost(vhost));
                side_effects.orphans = found.end();
                side_effects.gone = Some(Gone::Vhost(vhost.into()));
                true
            }
            None => false,
        },
        AdminOp::PutUser { name, password, tags } => {
            let put = directory.change_access(|access| access.put_user_hash(name, password.clone(), tags.clone()));
            put.map_err(|error| refused(&error))?;
            true
        }
        AdminOp::DeleteUser { name } => {
            let deleted = directory.change_access(|access| access.delete_user(name)).is_ok();
            if deleted {
                directory.change_parameters(|parameters| parameters.clear("", USER_LIMITS, name));
                directory.set_user_limits(name, UserLimits::default());
                side_effects.gone = Some(Gone::User(name.clone()));
            }
            deleted
        }
        AdminOp::SetPermissions { user, configure, write, read } => {
            find_vhost(directory, vhost)?;
            let set = |access: &mut topology::auth::AccessControl| {
                access.set_permissions(vhost, user, configure, write, read)
            };
            directory.change_access(set).map_err(|error| refused(&error))?;
            true
        }
        AdminOp::ClearPermissions { user } => {
            let cleared = directory.change_access(|access| access.clear_permissions(vhost, user));
            cleared.map_err(|error| refused(&error))?;
            true
        }
        AdminOp::SetTopicPermissions { user, exchange, write, read } => {
            find_vhost(directory, vhost)?;
            let set = |access: &mut topology::auth::AccessControl| {
                access.set_topic_permissions(vhost, user, exchange, write, read)
            };
            directory.change_access(set).map_err(|error| refused(&error))?;
            true
        }
        AdminOp::ClearTopicPermissions { user, exchange } => {
            let clear = |access: &mut topology::auth::AccessControl| {
                access.clear_topic_permissions(vhost, user, exchange.as_deref())
            };
            directory.change_access(clear).map_err(|error| refused(&error))?;
            true
        }
        AdminOp::SetParameter { component, name, value } => {
            set_parameter(directory, vhost, component, name, value, &mut side_effects)?
        }
        AdminOp::ClearParameter { component, name } => {
            clear_parameter(directory, vhost, component, name, &mut side_effects)
        }
        AdminOp::SetQueuePaused { name, is_paused } => {
            side_effects.policy = find_vhost(directory, vhost)?.replay(|it| it.set_queue_paused(name, *is_paused))?;
            !side_effects.policy.queues.is_empty()
        }
        AdminOp::UpdateQueue { name, arguments, previous } => {
            side_effects.policy =
                find_vhost(directory, vhost)?.replay(|it| it.update_queue(name, arguments, previous))?;
            !side_effects.policy.queues.is_empty()
        }
        AdminOp::FormerRoute { name, route } => {
            find_vhost(directory, vhost)?.replay(|it| it.restore_former_route(name, route));
            true
        }
    };
    Ok((if changed { Applied::Changed } else { Applied::Unchanged }, side_effects))
}

fn set_parameter(
    directory: &Directory,
    vhost: &str,
    component: &str,
    name: &str,
    value: &str,
    side_effects: &mut SideEffects,
) -> Result<bool, Exception> {
    let value = serde_json::from_str(value).map_err(|error| invalid(error.to_string()))?;
    if !vhost.is_empty() {
        let found = find_vhost(directory, vhost)?;
        if let Some(author) = author(component) {
            let policy = Policy::from_value(name, &value, author).map_err(invalid)?;
            side_effects.policy = found.replay(|topology| topology.set_policy(author, policy));
        } else if component == VHOST_LIMITS {
            VhostLimits::from_value(&value).map_err(invalid)?;
        } else if (component, name) == (VHOST_MAKER, SKIP_UNSUPPORTED_POLICIES) {
            side_effects.policy = found.replay(|topology| topology.set_skips_unsupported_policies(true));
        }
    } else if component == USER_LIMITS {
        if directory.access().user(name).is_none() {
            return Err(refused(&AuthError::NoSuchUser(name.to_owned())));
        }
        directory.set_user_limits(name, UserLimits::from_value(&value).map_err(invalid)?);
    }
    let is_changed = directory.change_parameters(|parameters| parameters.set(vhost, component, name, value));
    if component == VHOST_LIMITS
        && let Some(vhost) = directory.vhost(vhost)
    {
        vhost.set_limits(effective_limits(directory, vhost.name()));
    }
    Ok(is_changed)
}

/// Merges the `vhost-limits` parameters of a virtual host. For each key, the parameter named `limits` has precedence.
///
/// The result must not depend on the order of the changes, because a snapshot applies the parameters in name order.
fn effective_limits(directory: &Directory, vhost: &str) -> VhostLimits {
    let parameters = directory.parameters();
    let all = parameters.select(Some(vhost), Some(VHOST_LIMITS), None).map(|(.., value)| value);
    let objects = all.chain(parameters.get(vhost, VHOST_LIMITS, LIMITS)).filter_map(serde_json::Value::as_object);
    let merged = objects.flatten().map(|(key, limit)| (key.clone(), limit.clone())).collect();
    // Each parameter was validated before it was stored.
    VhostLimits::from_value(&serde_json::Value::Object(merged)).unwrap_or_default()
}

fn clear_parameter(
    directory: &Directory,
    vhost: &str,
    component: &str,
    name: &str,
    side_effects: &mut SideEffects,
) -> bool {
    let found = directory.change_parameters(|parameters| parameters.clear(vhost, component, name));
    if found && let Some(vhost) = directory.vhost(vhost) {
        if let Some(author) = author(component) {
            side_effects.policy = vhost.replay(|topology| topology.clear_policy(author, name));
        } else if component == VHOST_LIMITS {
            vhost.set_limits(effective_limits(directory, vhost.name()));
        } else if (component, name) == (VHOST_MAKER, SKIP_UNSUPPORTED_POLICIES) {
            side_effects.policy = vhost.replay(|topology| topology.set_skips_unsupported_policies(false));
        }
    } else if found && vhost.is_empty() && component == USER_LIMITS {
        directory.set_user_limits(name, UserLimits::default());
    }
    found
}

/// Whose policies a component holds.
pub fn author(component: &str) -> Option<Author> {
    match component {
        POLICY => Some(Author::User),
        OPERATOR_POLICY => Some(Author::Operator),
        _ => None,
    }
}

fn find_vhost(directory: &Directory, name: &str) -> Result<Arc<Vhost>, Exception> {
    directory.vhost(name).ok_or_else(|| {
        Exception::new(ReplyCode::NotFound, format!("Virtual host '{name}' does not exist"), MethodId::NONE)
    })
}

fn refused(error: &AuthError) -> Exception {
    let code = match error {
        AuthError::NoSuchUser(_) => ReplyCode::NotFound,
        _ => ReplyCode::PreconditionFailed,
    };
    Exception::new(code, error.to_string(), MethodId::NONE)
}

fn invalid(text: String) -> Exception {
    Exception::new(ReplyCode::PreconditionFailed, text, MethodId::NONE)
}
