//! What a route requires of a user: a tag, and a permission on the virtual host.

use std::collections::BTreeSet;
use std::sync::Arc;

use topology::auth::{Access, Permission, Resource, Tag, User};

use crate::call::Call;
use crate::failure::Failure;

/// The user tag that a route requires. `administrator` includes all others, and `monitoring` and `policymaker` include `management`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// No authentication.
    Public,
    Management,
    Monitoring,
    Policymaker,
    Administrator,
}

impl Role {
    /// The tag, as the API reference shows it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Public => "none",
            Self::Management => "management",
            Self::Monitoring => "monitoring",
            Self::Policymaker => "policymaker",
            Self::Administrator => "administrator",
        }
    }

    /// Checks the tags of an authenticated user.
    ///
    /// # Errors
    /// 401, with RabbitMQ's reason.
    pub(crate) fn check(self, user: &User) -> Result<(), Failure> {
        let (is_allowed, reason) = match self {
            Self::Public => return Ok(()),
            Self::Management => {
                (is_monitor(user) || is_policymaker(user) || user.has_tag(&Tag::Management), "Not management user")
            }
            Self::Monitoring => (is_monitor(user), "Not monitor user"),
            Self::Policymaker => (is_policymaker(user), "User not authorised to access object"),
            Self::Administrator => (is_administrator(user), "Not administrator user"),
        };
        if is_allowed { Ok(()) } else { Err(Failure::not_authorised(reason)) }
    }
}

pub(crate) fn is_administrator(user: &User) -> bool {
    user.has_tag(&Tag::Administrator)
}

/// Whether the user sees the nodes and the connections of other users.
pub(crate) fn is_monitor(user: &User) -> bool {
    is_administrator(user) || user.has_tag(&Tag::Monitoring)
}

pub(crate) fn is_policymaker(user: &User) -> bool {
    is_administrator(user) || user.has_tag(&Tag::Policymaker)
}

/// The virtual host permission that a route requires. A user has access to a virtual host if it has any permissions there, even empty ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The route does not depend on virtual host permissions.
    Global,
    /// The path names no virtual host. The handler filters its listing with [`Call::vhosts`] or [`Call::visible_vhosts`].
    Filtered,
    /// Access, or the monitoring tag.
    Visible,
    /// Access, or the administrator tag.
    Managed,
    /// Access, whatever the tag.
    Permitted,
    /// Access and the permissions of the equivalent AMQP operation. [`Call::client`] refuses an administrator without access. It is called
    /// after the lookup of the object, so that a missing object is a 404 as on RabbitMQ.
    Client,
    /// Access and the configure permission on the queue in the path.
    Configure,
    /// Access and the read permission on the queue in the path.
    Read,
    /// Access and the read permission on the exchange in the path.
    ReadExchange,
}

impl Scope {
    /// The requirement, as the API reference shows it.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Global => "none",
            Self::Filtered => "results are filtered",
            Self::Visible => "access, or the monitoring tag",
            Self::Managed => "access, or the administrator tag",
            Self::Permitted => "access",
            Self::Client => "as for the AMQP operation",
            Self::Configure => "configure on the queue",
            Self::Read => "read on the queue",
            Self::ReadExchange => "read on the exchange",
        }
    }

    /// Enforces the requirement. Returns the virtual hosts, of those that the request concerns, to which the user has access.
    ///
    /// # Errors
    /// 404 for a virtual host that is hidden from the user, and 401 for a missing permission.
    pub(crate) async fn check(self, call: &Call, user: &Arc<User>) -> Result<BTreeSet<String>, Failure> {
        let (admin, vhost) = (&call.admin, call.part("vhost"));
        let is_exempt = match self {
            Self::Global => return Ok(BTreeSet::new()),
            // Administrators see all virtual hosts, so their backend is not asked about each one.
            Self::Filtered if is_administrator(user) => return Ok(BTreeSet::new()),
            Self::Filtered => return Ok(admin.accessible_vhosts(user, admin.vhost_names(), call.peer).await),
            Self::Visible => is_monitor(user),
            Self::Managed | Self::Client => is_administrator(user),
            Self::Permitted | Self::Configure | Self::Read | Self::ReadExchange => false,
        };
        let required = match self {
            Self::Configure => Some(Access::Resource(Resource::Queue(call.part("queue")), Permission::Configure)),
            Self::Read => Some(Access::Resource(Resource::Queue(call.part("queue")), Permission::Read)),
            Self::ReadExchange => {
                Some(Access::Resource(Resource::Exchange(call.exchange("exchange")), Permission::Read))
            }
            _ => None,
        };
        // A missing virtual host is refused here, because it could be created while the request body arrives.
        if let Err(missing) = call.vhost() {
            return if is_exempt { Ok(BTreeSet::new()) } else { Err(missing) };
        }
        let accessible = admin.accessible_vhosts(user, vec![vhost.to_owned()], call.peer).await;
        if accessible.is_empty() && !is_exempt {
            let is_known = required.is_some() && is_administrator(user);
            return Err(if is_known {
                Failure::not_authorised("Access refused.")
            } else {
                Failure::missing("Not Found")
            });
        }
        if let Some(access) = required {
            admin
                .authorize(user, vhost, access)
                .await
                .map_err(|refusal| Failure::not_authorised(refusal.exception().reply_text()))?;
        }
        Ok(accessible)
    }
}
