//! Requests that create, inspect and delete queues, exchanges and bindings. They keep no state of their own.
//!
//! Each request is authorized once. The functions that carry it out run again if another client changed the object in the meantime.

pub(crate) mod bindings;
pub(crate) mod exchanges;
pub(crate) mod queues;

use amqp::{AMQPValue, FieldTable, MethodId};
use topology::auth::{Permission, Resource};

use crate::context::Context;
use crate::error::Result;
use crate::permissions::Permissions;

/// Authorizes the creation of a resource. If `argument` names an exchange, messages can flow from the resource to that exchange.
fn authorize_creation(
    cx: &Context,
    permissions: &Permissions,
    resource: Resource<'_>,
    (arguments, argument): (&FieldTable, &str),
    operation: MethodId,
) -> Result {
    permissions.check(cx, resource, Permission::Configure, operation)?;
    // The topology refuses an argument of another type.
    if let Some(AMQPValue::LongString(value)) = arguments.inner().get(argument)
        && let Ok(exchange) = str::from_utf8(value.as_bytes())
    {
        permissions.check(cx, resource, Permission::Read, operation)?;
        permissions.check(cx, Resource::Exchange(exchange), Permission::Write, operation)?;
    }
    Ok(())
}
