//! What a user may do to a queue or an exchange, for what is done in the user's name but not over AMQP.

use amqp::MethodId;
use metadata::Directory;
use node::logins::Authority;
use topology::auth::{Permission, Resource, User, refused};

use crate::direct::Refusal;
use crate::permissions::about;

/// Whether a user may do this, as a client of the user would be told.
///
/// # Errors
/// 403: the user has no such permission.
pub async fn authorize(
    directory: &Directory,
    user: &User,
    vhost: &str,
    resource: Resource<'_>,
    permission: Permission,
) -> Result<(), Refusal> {
    let allowed = match Authority::of(user) {
        Some(authority) => match authority.ask(&about(vhost, resource, permission)).await {
            Ok(true) => Ok(()),
            answer => {
                if let Err(refusal) = answer {
                    tracing::error!(user = user.name(), "{refusal}: refused");
                }
                Err(refused(user.name(), vhost, resource, MethodId::NONE))
            }
        },
        None => directory.access().authorize(user.name(), vhost, resource, permission, MethodId::NONE),
    };
    allowed.map_err(|exception| Refusal { code: 403, text: format!("ACCESS_REFUSED - {}", exception.text) })
}
