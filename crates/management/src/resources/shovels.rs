//! Shovels: how they are, and starting them again.

use admin::Row;
use serde_json::Value;
use shovel::{SHOVEL, without_passwords};

use crate::access::is_administrator;
use crate::call::{Answer, Call, Outcome};
use crate::failure::Failure;
use crate::listing::Listing;

/// The shovels that the user may see. As on RabbitMQ, an administrator also needs access to a shovel's virtual host. Static shovels have
/// none and are shown to administrators.
async fn visible(call: &mut Call) -> Result<Vec<Row>, Failure> {
    let vhosts = call.admin.accessible_vhosts(call.user()?, call.vhosts()?, call.peer).await;
    let sees_static = !call.has_part("vhost") && is_administrator(call.user()?);
    let mut all = call.admin.shovels().await;
    all.retain(|row| match row.get("vhost") {
        Some(vhost) => vhosts.iter().any(|name| vhost == name.as_str()),
        None => sees_static,
    });
    Ok(all)
}

/// The shovels of a virtual host, or all.
pub(crate) async fn list(call: &mut Call) -> Outcome {
    Ok(Answer::List(Listing::new(visible(call).await?.into_iter().map(Value::Object).collect())))
}

/// What a shovel is to do.
pub(crate) async fn get(call: &mut Call) -> Outcome {
    let vhost = call.vhost()?;
    let found = call.admin.select_parameters(Some(&vhost), Some(SHOVEL), Some(call.part("name"))).pop();
    let mut found = found.ok_or_else(Failure::not_found)?;
    if let Some(value) = found.get_mut("value") {
        *value = without_passwords(value);
    }
    Ok(Answer::Object(found.into()))
}

/// Deletes a shovel. As with RabbitMQ it is no error if there is none.
pub(crate) async fn delete(call: &mut Call) -> Outcome {
    let (vhost, name) = (call.vhost()?, call.part("name").to_owned());
    match call.admin.delete_shovel(&vhost, &name, false).await {
        Err(error) if !matches!(error, admin::AdminError::NotFound(_)) => Err(error.into()),
        _ => Ok(Answer::Done),
    }
}

/// Stops a shovel and starts it again.
pub(crate) async fn restart(call: &mut Call) -> Outcome {
    let (vhost, name) = (call.vhost()?, call.part("name").to_owned());
    match call.admin.restart_shovel(&vhost, &name).await? {
        true => Ok(Answer::Done),
        false => Err(Failure::not_found()),
    }
}
