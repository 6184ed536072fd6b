//! Users and their limits.

use admin::Row;
use metadata::UserLimits;
use serde_json::{Map, Value, json};
use topology::auth::{HashAlgorithm, Password, Pattern, Tag};

use crate::access::is_monitor;
use crate::call::{Answer, Call, Outcome, boolean, text};
use crate::failure::Failure;
use crate::listing::Listing;

/// Most users that are deleted by one request: each is a change on disk.
const MAX_DELETED: usize = 10_000;

fn users(call: &Call) -> Vec<Value> {
    call.admin.user_records().into_iter().map(Value::Object).collect()
}

/// All users.
pub(crate) async fn list(call: &mut Call) -> Outcome {
    Ok(Answer::List(Listing::new(users(call)).in_pages()))
}

/// Those who can use no virtual host.
pub(crate) async fn without_permissions(call: &mut Call) -> Outcome {
    let mut users = users(call);
    users.retain(|user| call.admin.select_permissions(user["name"].as_str(), None).is_empty());
    Ok(Answer::List(Listing::new(users).in_pages()))
}

/// One user.
pub(crate) async fn get(call: &mut Call) -> Outcome {
    let name = call.part("user");
    let found = call.admin.select_user_records(Some(name)).pop().map(Value::Object);
    found.map(Answer::Object).ok_or_else(Failure::not_found)
}

/// Makes a user, or puts another in its place: without a password it has none from then on.
pub(crate) async fn put(call: &mut Call) -> Outcome {
    let name = call.part("user").to_owned();
    check_unprotected(call, &name)?;
    let fields = call.fields()?;
    let tags = tags(&fields)?;
    let limits = fields.get("limits").filter(|limits| limits.as_object().is_some_and(|limits| !limits.is_empty()));
    limits.map(UserLimits::from_value).transpose().map_err(Failure::bad_request)?;
    let permissions = permissions(call, &fields)?;
    let has = |name: &str| fields.contains_key(name);
    let password = match (has("password"), has("password_hash")) {
        (true, true) => return Err(Failure::bad_request("both_password_and_password_hash_are_provided")),
        (true, false) => match text(&fields, "password")? {
            "" => Password::None,
            password => Password::Plain(password),
        },
        (false, true) => match text(&fields, "password_hash")? {
            "" => Password::None,
            base64 => Password::Hash { base64, algorithm: algorithm(&fields, base64) },
        },
        (false, false) => Password::None,
    };
    let was_there = call.admin.has_user(&name);
    call.admin.put_user(&name, password, tags).await?;
    if let Some(limits) = limits {
        call.admin.set_user_limits(&name, limits).await?;
    }
    // As on RabbitMQ, the permissions in the request apply only to a new user.
    for (vhost, patterns) in permissions.into_iter().filter(|_| !was_there) {
        call.admin.set_permissions(vhost, &name, patterns).await?;
    }
    Ok(Answer::put(was_there))
}

/// The initial permissions of a user: the configure, write and read patterns for each virtual host.
fn permissions<'a>(call: &Call, fields: &'a Map<String, Value>) -> Result<Vec<(&'a str, [&'a str; 3])>, Failure> {
    let mut all = Vec::new();
    for (vhost, patterns) in fields.get("permissions").and_then(Value::as_object).into_iter().flatten() {
        let pattern = |name: &str| {
            let invalid = || Failure::bad_request(format!("permissions: invalid '{name}' pattern for vhost '{vhost}'"));
            patterns[name].as_str().filter(|pattern| Pattern::new(pattern).is_ok()).ok_or_else(invalid)
        };
        if !call.admin.has_vhost(vhost) {
            return Err(Failure::bad_request(format!("permissions: virtual host '{vhost}' does not exist")));
        }
        all.push((vhost.as_str(), [pattern("configure")?, pattern("write")?, pattern("read")?]));
    }
    Ok(all)
}

/// Refuses to change or delete a user with the tag `protected`. The CLI can still do both.
fn check_unprotected(call: &Call, name: &str) -> Result<(), Failure> {
    match call.admin.user_has_tag(name, &Tag::from("protected")) {
        true => Err(Failure::bad_request("Protected users cannot be modified via the HTTP API")),
        false => Ok(()),
    }
}

/// The named algorithm. If the name is missing or unknown, such as `SHA256`, the length of the hash decides.
fn algorithm(fields: &Map<String, Value>, base64: &str) -> HashAlgorithm {
    let named = fields.get("hashing_algorithm").and_then(Value::as_str).and_then(HashAlgorithm::from_module_name);
    named.unwrap_or_else(|| HashAlgorithm::of_hash(base64))
}

/// A list, or words with commas.
fn tags(fields: &Map<String, Value>) -> Result<Vec<Tag>, Failure> {
    let words: Vec<&str> = match fields.get("tags") {
        // The field that preceded tags.
        None if fields.contains_key("administrator") => {
            boolean(fields, "administrator", false)?.then_some("administrator").into_iter().collect()
        }
        None => return Err(Failure::bad_request("tags_not_present")),
        Some(Value::String(words)) => words.split(',').map(str::trim).collect(),
        Some(Value::Array(words)) if words.iter().all(|word| word.is_string() || word.is_number()) => {
            let words = words.iter().map(|word| word.as_str().map_or_else(|| word.to_string(), str::to_owned));
            return Ok(words.filter(|word| !word.is_empty()).map(|word| Tag::from(word.as_str())).collect());
        }
        Some(other) => return Err(Failure::bad_request(format!("tags: expected a list or a string, got {other}"))),
    };
    Ok(words.into_iter().filter(|word| !word.is_empty()).map(Tag::from).collect())
}

/// Deletes a user.
pub(crate) async fn delete(call: &mut Call) -> Outcome {
    let name = call.part("user").to_owned();
    check_unprotected(call, &name)?;
    call.admin.delete_user(&name).await?;
    Ok(Answer::Done)
}

/// Deletes many.
pub(crate) async fn bulk_delete(call: &mut Call) -> Outcome {
    let fields = call.fields_with(&["users"])?;
    let names: Option<Vec<&str>> =
        fields["users"].as_array().and_then(|names| names.iter().map(Value::as_str).collect());
    let names = names.filter(|names| names.len() <= MAX_DELETED);
    for name in names.ok_or_else(|| Failure::bad_request("users: expected a list of names"))? {
        if call.admin.has_user(name) && check_unprotected(call, name).is_ok() {
            call.admin.delete_user(name).await?;
        }
    }
    Ok(Answer::Done)
}

// ---- limits -------------------------------------------------------------------------------------------------------------

/// The limits of a user, or of all that have some.
pub(crate) async fn limits(call: &mut Call) -> Outcome {
    let wanted = call.has_part("user").then(|| call.part("user"));
    let user = call.user()?;
    if !is_monitor(user) && wanted != Some(user.name()) {
        return Err(Failure::not_authorised("User not authorised to access object"));
    }
    if wanted.is_some_and(|name| !call.admin.has_user(name)) {
        return Err(Failure::not_found());
    }
    let records = call.admin.select_user_records(wanted).into_iter();
    let is_meant = |user: &Row| user["limits"].as_object().is_some_and(|limits| !limits.is_empty());
    let limits = records.filter(is_meant).map(|user| json!({"user": user["name"], "value": user["limits"]}));
    Ok(Answer::List(Listing::new(limits.collect()).ordered_by(&["user"])))
}

/// Sets one.
pub(crate) async fn put_limit(call: &mut Call) -> Outcome {
    let (user, name) = (call.part("user").to_owned(), call.part("name").to_owned());
    if !call.admin.has_user(&user) {
        return Err(Failure::bad_request("user_not_found"));
    }
    let fields = call.fields_with(&["value"])?;
    call.admin.set_user_limits(&user, &json!({name: fields["value"]})).await?;
    Ok(Answer::Done)
}

/// Takes one away.
pub(crate) async fn delete_limit(call: &mut Call) -> Outcome {
    let (user, name) = (call.part("user").to_owned(), call.part("name").to_owned());
    call.admin.clear_user_limits(&user, Some(&*name).filter(|name| *name != "all")).await?;
    Ok(Answer::Done)
}
