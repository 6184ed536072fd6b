//! Logins to the page with an account of an issuer: who offers one, the way there, and the token for what a browser comes back with.
//!
//! No user has to be logged in for that. The page brings the token along with each request, as others do a password.

use auth_backends::{Grant, Refusal, SignIn, Tokens};
use axum::http::StatusCode;
use serde_json::{Map, Value, json};

use crate::call::{Answer, Call, Outcome, text};
use crate::failure::Failure;

/// Where issuers send browsers back to, from the beginning of the site: the address that is registered with them for RabbitMQ's page.
pub(crate) const CALLBACK: &str = "js/oidc-oauth/login-callback.html";

/// Longest address, code or token that a browser may bring, in bytes.
const MAX_TEXT_BYTES: usize = 16 * 1024;

/// How people can log in.
pub(crate) async fn get(call: &mut Call) -> Outcome {
    let settings = &call.site.settings;
    if settings.sign_ins.is_empty() {
        return Ok(Answer::Value(json!({"oauth_enabled": false})));
    }
    let offered = |one: &std::sync::Arc<SignIn>| {
        let known = one.settings();
        let offer = json!({"label": known.label, "oauth_provider_url": known.issuer.issuer, "oauth_client_id": known.client_id});
        (known.id.clone(), offer)
    };
    let servers: Map<String, Value> = settings.sign_ins.iter().map(offered).collect();
    Ok(Answer::Value(json!({
        "oauth_enabled": true,
        "oauth_disable_basic_auth": !settings.allows_passwords,
        "oauth_resource_servers": servers,
    })))
}

fn find<'a>(call: &'a Call, fields: &Map<String, Value>) -> Result<&'a SignIn, Failure> {
    let name = text(fields, "resource_server")?;
    let found = call.site.settings.sign_ins.iter().find(|one| one.settings().id == name);
    found.map(AsRef::as_ref).ok_or_else(Failure::not_found)
}

/// A text that has to be there.
fn needed<'a>(fields: &'a Map<String, Value>, name: &str) -> Result<&'a str, Failure> {
    match text(fields, name)? {
        "" => Err(Failure::bad_request(format!("{name}: expected a non-empty string"))),
        text if text.len() > MAX_TEXT_BYTES => Err(Failure::bad_request(format!("{name}: the value is too long"))),
        text => Ok(text),
    }
}

fn refused(refusal: Refusal) -> Failure {
    tracing::warn!("OAuth 2 login to the management UI failed: {refusal}");
    Failure::new(StatusCode::BAD_GATEWAY, "issuer", refusal.to_string())
}

/// Where a browser goes to log in, and what it keeps until it is back. `home`: the beginning of the site, as the browser sees it.
pub(crate) async fn begin(call: &mut Call) -> Outcome {
    let fields = call.fields_with(&["resource_server", "home"])?;
    let redirect = format!("{}{CALLBACK}", needed(&fields, "home")?);
    let begun = find(call, &fields)?.begin(&redirect).await.map_err(refused)?;
    Ok(Answer::Value(json!({"address": begun.address, "state": begun.state, "verifier": begun.verifier})))
}

/// The token for the code with which a browser has come back, or the next one.
pub(crate) async fn redeem(call: &mut Call) -> Outcome {
    let fields = call.fields_with(&["resource_server", "home"])?;
    let home = needed(&fields, "home")?;
    let grant = match fields.get("refresh_token") {
        Some(_) => Grant::Renewal(needed(&fields, "refresh_token")?),
        None => Grant::Code { code: needed(&fields, "code")?, verifier: needed(&fields, "verifier")? },
    };
    let redeemed = find(call, &fields)?.redeem(grant, &format!("{home}{CALLBACK}"), home).await;
    let Tokens { access, expires_in, renewal, end } = redeemed.map_err(refused)?;
    Ok(Answer::Value(
        json!({"access_token": access, "expires_in": expires_in, "refresh_token": renewal, "logout": end}),
    ))
}
