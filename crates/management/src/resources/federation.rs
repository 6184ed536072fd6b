//! Links of federation: how they are, and starting them again.

use admin::Row;
use serde_json::Value;

use crate::call::{Answer, Call, Outcome};
use crate::failure::Failure;
use crate::listing::Listing;

/// The links of the virtual hosts that the user may see; with the state `down` those that do not run.
pub(crate) async fn list(call: &mut Call) -> Outcome {
    let vhosts = call.vhosts()?;
    let only_down = call.part("state") == "down";
    let mut all = call.admin.federation_links().await;
    all.retain(|row| {
        let is_down = !matches!(row["status"].as_str(), Some("running" | "starting"));
        vhosts.iter().any(|vhost| row["vhost"] == vhost.as_str()) && (is_down || !only_down)
    });
    Ok(Answer::List(Listing::new(all.into_iter().map(Value::Object).collect())))
}

/// Stops a link and starts it again.
pub(crate) async fn restart(call: &mut Call) -> Outcome {
    let (vhost, id) = (call.vhost()?, call.part("id").to_owned());
    // The permission was checked for the virtual host in the path, so the link has to be in it.
    let is_meant = |link: &Row| link["id"] == id.as_str() && link["vhost"] == vhost.as_str();
    match call.admin.federation_links().await.iter().any(is_meant) && call.admin.restart_federation_link(&id).await? {
        true => Ok(Answer::Done),
        false => Err(Failure::not_found()),
    }
}
