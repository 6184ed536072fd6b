//! Policies and other runtime parameters.

use admin::AdminError;
use axum::http::StatusCode;
use serde_json::{Map, Value, json};
use topology::policy::{Author, OPERATOR_POLICY};

use crate::access::is_administrator;
use crate::call::{Answer, Call, Outcome};
use crate::failure::Failure;
use crate::listing::Listing;

/// What is wrong with a value, in the words in which RabbitMQ says it.
fn validation(error: AdminError) -> Failure {
    match error {
        AdminError::Invalid(text) => Failure::bad_request(format!("Validation failed\n\n{text}\n")),
        other => other.into(),
    }
}

// ---- policies -----------------------------------------------------------------------------------------------------------

fn select_policies(call: &Call, author: Author) -> Result<Vec<Value>, Failure> {
    let of_vhost = |vhost: String| call.admin.select_policies(author, Some(&vhost), call.optional_part("name"));
    Ok(call.vhosts()?.into_iter().flat_map(of_vhost).map(Value::Object).collect())
}

/// The policies of a virtual host, or of all.
pub(crate) async fn policies(call: &mut Call) -> Outcome {
    Ok(Answer::List(Listing::new(select_policies(call, Author::User)?).ordered_by(&["priority"])))
}

/// The same of operators.
pub(crate) async fn operator_policies(call: &mut Call) -> Outcome {
    Ok(Answer::List(Listing::new(select_policies(call, Author::Operator)?).ordered_by(&["priority"])))
}

fn find_policy(call: &Call, author: Author) -> Result<Value, Failure> {
    call.vhost()?;
    select_policies(call, author)?.pop().ok_or_else(Failure::not_found)
}

/// One policy.
pub(crate) async fn policy(call: &mut Call) -> Outcome {
    find_policy(call, Author::User).map(Answer::Object)
}

/// One policy of an operator.
pub(crate) async fn operator_policy(call: &mut Call) -> Outcome {
    find_policy(call, Author::Operator).map(Answer::Object)
}

/// Enforces `management.restrictions.operator_policy_changes.disabled`, on the policy routes and on the parameter routes.
fn check_restriction(call: &Call, is_operator_policy: bool) -> Result<(), Failure> {
    if is_operator_policy && !call.site.settings.allows_operator_policy_changes {
        let reason = "Broker settings disallow editing of operator policies.";
        return Err(Failure::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", reason));
    }
    Ok(())
}

async fn set_policy(call: &mut Call, author: Author) -> Outcome {
    check_restriction(call, author == Author::Operator)?;
    let vhost = call.vhost()?;
    let fields = call.fields_with(&["pattern", "definition"])?;
    let name = call.part("name").to_owned();
    let was_there = !call.admin.select_policies(author, Some(&vhost), Some(&name)).is_empty();
    // Others are no part of a policy, and clients send the virtual host and the name along.
    let known = ["pattern", "definition", "priority", "apply-to"];
    let mut policy: Map<String, Value> = fields.into_iter().filter(|(key, _)| known.contains(&key.as_str())).collect();
    // RabbitMQ stores the defaults, and lists them with the parameter.
    policy.entry("priority").or_insert(0.into());
    policy.entry("apply-to").or_insert("all".into());
    call.admin.set_policy(&vhost, author, &name, &policy.into()).await.map_err(validation)?;
    Ok(Answer::put(was_there))
}

/// Sets a policy in the place of the one of this name.
pub(crate) async fn put_policy(call: &mut Call) -> Outcome {
    set_policy(call, Author::User).await
}

/// The same of an operator.
pub(crate) async fn put_operator_policy(call: &mut Call) -> Outcome {
    set_policy(call, Author::Operator).await
}

async fn clear_policy(call: &mut Call, author: Author) -> Outcome {
    check_restriction(call, author == Author::Operator)?;
    let (vhost, name) = (call.vhost()?, call.part("name").to_owned());
    call.admin.clear_policy(&vhost, author, &name).await?;
    Ok(Answer::Done)
}

/// Deletes a policy.
pub(crate) async fn delete_policy(call: &mut Call) -> Outcome {
    clear_policy(call, Author::User).await
}

/// Deletes a policy of an operator.
pub(crate) async fn delete_operator_policy(call: &mut Call) -> Outcome {
    clear_policy(call, Author::Operator).await
}

// ---- parameters ---------------------------------------------------------------------------------------------------------

fn select(call: &Call) -> Result<Vec<Value>, Failure> {
    let (component, name) = (call.optional_part("component"), call.optional_part("name"));
    let of_vhost = |vhost: String| call.admin.select_parameters(Some(&vhost), component, name);
    let rows = call.vhosts()?.into_iter().flat_map(of_vhost).map(|mut row| {
        if row["value"] == json!({}) {
            // As RabbitMQ shows limits that were all taken away.
            row.insert("value".to_owned(), json!([]));
        }
        Value::Object(row)
    });
    Ok(rows.collect())
}

/// The parameters of a component, of a virtual host, or all.
pub(crate) async fn list(call: &mut Call) -> Outcome {
    Ok(Answer::List(Listing::new(select(call)?)))
}

/// One parameter.
pub(crate) async fn get(call: &mut Call) -> Outcome {
    select(call)?.pop().map(Answer::Object).ok_or_else(Failure::not_found)
}

/// Keeps a tenant from lifting its storage limit. A `vhost-limits` parameter of any name can hold that limit.
fn protect_storage_limit(call: &Call, vhost: &str, component: &str) -> Result<(), Failure> {
    let limit = || call.site.administration.node().vhost(vhost)?.limits().max_storage_bytes;
    if component == metadata::VHOST_LIMITS && limit().is_some() && !is_administrator(call.user()?) {
        return Err(Failure::not_authorised("Not administrator user"));
    }
    Ok(())
}

/// Sets a parameter.
pub(crate) async fn put(call: &mut Call) -> Outcome {
    let vhost = call.vhost()?;
    let fields = call.fields_with(&["value"])?;
    let (component, name) = (call.part("component").to_owned(), call.part("name").to_owned());
    check_restriction(call, component == OPERATOR_POLICY)?;
    protect_storage_limit(call, &vhost, &component)?;
    let was_there = !select(call)?.is_empty();
    call.admin
        .check_local_ends(call.user()?, call.peer, &vhost, &component, &fields["value"])
        .await
        .map_err(validation)?;
    call.admin.set_parameter(&vhost, &component, &name, &fields["value"]).await.map_err(validation)?;
    Ok(Answer::put(was_there))
}

/// Deletes a parameter.
pub(crate) async fn delete(call: &mut Call) -> Outcome {
    let vhost = call.vhost()?;
    let (component, name) = (call.part("component").to_owned(), call.part("name").to_owned());
    check_restriction(call, component == OPERATOR_POLICY)?;
    protect_storage_limit(call, &vhost, &component)?;
    call.admin.clear_parameter(&vhost, &component, &name).await?;
    Ok(Answer::Done)
}

// ---- of no virtual host -------------------------------------------------------------------------------------------------

fn global(call: &Call) -> Vec<Value> {
    let mut all = call.admin.select_global_parameters(call.optional_part("name"));
    if !all.iter().any(|parameter| parameter["name"] == "cluster_name") {
        let name = call.site.administration.node().cluster_name();
        all.extend(json!({"name": "cluster_name", "value": name}).as_object().cloned());
    }
    // RabbitMQ keeps these two beside what operators set.
    for (name, value) in [("cluster_tags", json!([])), ("internal_cluster_id", call.admin.cluster_id().into())] {
        if !all.iter().any(|parameter| parameter["name"] == name) {
            all.extend(json!({"name": name, "value": value}).as_object().cloned());
        }
    }
    all.into_iter().map(Value::Object).collect()
}

/// All parameters that belong to no virtual host.
pub(crate) async fn list_global(call: &mut Call) -> Outcome {
    Ok(Answer::List(Listing::new(global(call))))
}

/// One of them.
pub(crate) async fn get_global(call: &mut Call) -> Outcome {
    let name = call.part("name");
    let found = global(call).into_iter().find(|parameter| parameter["name"] == name);
    found.map(Answer::Object).ok_or_else(Failure::not_found)
}

/// Sets one.
pub(crate) async fn put_global(call: &mut Call) -> Outcome {
    let fields = call.fields_with(&["value"])?;
    let name = call.part("name").to_owned();
    let was_there = global(call).iter().any(|parameter| parameter["name"] == name.as_str());
    call.admin.set_global_parameter(&name, &fields["value"]).await?;
    Ok(Answer::put(was_there))
}

/// Deletes one.
pub(crate) async fn delete_global(call: &mut Call) -> Outcome {
    let name = call.part("name").to_owned();
    call.admin.clear_global_parameter(&name).await?;
    Ok(Answer::Done)
}
