//! What is wrong, and where something is: the first questions of an operator.

use admin::{MAX_FINDS, Visible};
use serde_json::Value;

use crate::access::{is_administrator, is_monitor, is_policymaker};
use crate::call::{Answer, Call, Outcome};
use crate::failure::Failure;

/// How many finds there are, unless somebody says.
const FINDS: usize = 20;

/// Problems that the user may know of: monitors all, others those of their virtual hosts.
pub(crate) async fn list(call: &mut Call) -> Outcome {
    let user = call.user()?.clone();
    let mut problems = match call.query.get("queue") {
        Some(queue) => call.admin.queue_problems(call.query.get("vhost").unwrap_or("/"), queue).await,
        None => call.admin.problems().await,
    };
    if !is_monitor(&user) {
        let vhosts = call.visible_vhosts()?;
        if call.query.get("queue").is_none() {
            problems.splice(0..0, call.admin.problems_of_unavailable_queues(&vhosts));
        }
        problems.retain(|problem| {
            let vhost = problem["object"]["vhost"].as_str();
            vhost.is_some_and(|vhost| vhosts.iter().any(|visible| visible == vhost))
        });
    }
    Ok(Answer::Value(problems.into()))
}

/// Finds things by a part of their names.
pub(crate) async fn search(call: &mut Call) -> Outcome {
    let user = call.user()?.clone();
    let visible = Visible {
        vhosts: call.vhosts()?,
        is_monitor: is_monitor(&user),
        is_administrator: is_administrator(&user),
        is_policymaker: is_policymaker(&user),
        user: Some(user.name().to_owned()),
    };
    let limit = match call.query.get("limit") {
        None | Some("") => FINDS,
        Some(text) => text
            .parse()
            .map_err(|_| Failure::bad_request(format!("limit: expected a number up to {MAX_FINDS}, got {text}")))?,
    };
    let text = call.query.get("q").unwrap_or_default().to_owned();
    let finds: Vec<Value> = call.admin.search(&text, limit, &visible).await;
    Ok(Answer::Value(finds.into()))
}
