//! The route table. Each method of a path declares the user tag and the virtual host permission that it requires, and its handler.

use std::future::{Future, ready};
use std::pin::Pin;
use std::sync::Arc;

use axum::Router;
use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{RawPathParams, Request};
use axum::http::{HeaderValue, Method};
use axum::middleware::map_response;
use axum::routing::any;

use crate::access::{Role, Scope};
use crate::call::{Call, Outcome, Site};
use crate::resources::*;
use crate::{page, pages, rest};

type Handler = for<'a> fn(&'a mut Call) -> Pin<Box<dyn Future<Output = Outcome> + Send + 'a>>;

/// A path.
#[derive(Debug)]
pub(crate) struct Resource {
    /// With names in braces for parts that vary.
    pub(crate) path: &'static str,
    pub(crate) methods: &'static [Verb],
}

/// What can be done under a path.
#[derive(Debug)]
pub(crate) struct Verb {
    pub(crate) method: Method,
    pub(crate) role: Role,
    pub(crate) scope: Scope,
    pub(crate) run: Handler,
}

impl Resource {
    pub(crate) fn verb(&self, method: &Method) -> Option<&Verb> {
        self.methods.iter().find(|verb| verb.method == method)
    }

    /// The header `Allow`.
    pub(crate) fn allow(&self) -> HeaderValue {
        let mut names: Vec<&str> = Vec::new();
        for Verb { method, .. } in self.methods {
            names.extend((*method == Method::GET).then_some("HEAD"));
            names.push(method.as_str());
        }
        names.push("OPTIONS");
        HeaderValue::from_str(&names.join(", ")).expect("names of methods")
    }
}

macro_rules! resources {
    ($($path:literal { $($method:ident $role:ident $scope:ident $run:path),+ $(,)? })*) => {
        &[$(Resource {
            path: $path,
            methods: &[$(Verb {
                method: Method::$method,
                role: Role::$role,
                scope: Scope::$scope,
                run: |call| Box::pin($run(call)),
            }),+],
        }),*]
    };
}

pub(crate) const RESOURCES: &[Resource] = resources! {
    "/overview" { GET Management Filtered overview::get }
    "/problems" { GET Management Filtered problems::list }
    "/search" { GET Management Filtered problems::search }
    "/version" { GET Public Global overview::version }
    "/whoami" { GET Management Global overview::whoami }
    "/login" { POST Public Global overview::log_in, DELETE Public Global overview::log_out }
    "/auth" { GET Public Global auth::get }
    "/auth/authorization" { POST Public Global auth::begin }
    "/auth/token" { POST Public Global auth::redeem }
    "/cluster-name" {
        GET Management Global overview::cluster_name,
        PUT Administrator Global overview::put_cluster_name,
    }
    "/config/effective" { GET Administrator Global overview::config }
    "/auth/hash_password/{password}" { GET Administrator Global overview::hash_password }
    "/auth/attempts/{node}" { GET Monitoring Global nodes::logins, DELETE Administrator Global nodes::forget_logins }
    "/auth/attempts/{node}/source" {
        GET Monitoring Global nodes::logins_by_source,
        DELETE Administrator Global nodes::forget_logins,
    }
    "/reset" { DELETE Administrator Global overview::reset }
    "/reset/{node}" { DELETE Administrator Global overview::reset }
    "/extensions" { GET Management Global features::extensions }
    "/feature-flags" { GET Management Global features::flags }
    "/feature-flags/{name}/enable" { PUT Administrator Global features::enable_flag }
    "/deprecated-features" { GET Management Global features::deprecated }
    "/deprecated-features/used" { GET Management Global features::deprecated_in_use }

    "/nodes" { GET Monitoring Global nodes::list }
    "/nodes/{node}" { GET Monitoring Global nodes::get }
    "/nodes/{node}/memory" { GET Monitoring Global nodes::memory }
    "/nodes/{node}/memory/relative" { GET Monitoring Global nodes::relative_memory }
    "/nodes/{node}/memory/ets" { GET Monitoring Global nodes::ets_memory }
    "/nodes/{node}/memory/ets/{filter}" { GET Monitoring Global nodes::ets_memory }
    "/nodes/{node}/memory/ets/{filter}/relative" { GET Monitoring Global nodes::ets_memory }

    "/definitions" { GET Administrator Global definitions::get, POST Administrator Global definitions::post }
    "/definitions/{vhost}" { GET Administrator Managed definitions::get, POST Administrator Managed definitions::post }
    "/all-configuration" { GET Administrator Global definitions::get, POST Administrator Global definitions::post }

    "/vhosts" { GET Management Filtered vhosts::list }
    "/vhosts/{vhost}" {
        GET Administrator Managed vhosts::get,
        PUT Administrator Managed vhosts::put,
        DELETE Administrator Managed vhosts::delete,
    }
    "/vhosts/{vhost}/deletion/protection" {
        GET Administrator Managed vhosts::protection,
        POST Administrator Managed vhosts::protect_from_deletion,
        DELETE Administrator Managed vhosts::allow_deletion,
    }
    "/vhosts/{vhost}/start/{node}" { POST Administrator Managed vhosts::start }
    "/vhosts/{vhost}/permissions" { GET Administrator Managed permissions::list }
    "/vhosts/{vhost}/topic-permissions" { GET Administrator Managed permissions::list_topics }
    "/vhosts/{vhost}/connections" { GET Management Managed connections::list }
    "/vhosts/{vhost}/channels" { GET Management Managed connections::channels }
    "/vhost-limits" { GET Management Filtered vhosts::limits }
    "/vhost-limits/{vhost}" { GET Management Visible vhosts::limits }
    "/vhost-limits/{vhost}/{name}" {
        PUT Administrator Managed vhosts::put_limit,
        DELETE Administrator Managed vhosts::delete_limit,
    }

    "/users" { GET Administrator Global users::list }
    "/users/bulk-delete" { POST Administrator Global users::bulk_delete }
    "/users/without-permissions" { GET Administrator Global users::without_permissions }
    "/users/{user}" {
        GET Administrator Global users::get,
        PUT Administrator Global users::put,
        DELETE Administrator Global users::delete,
    }
    "/users/{user}/permissions" { GET Administrator Global permissions::list }
    "/users/{user}/topic-permissions" { GET Administrator Global permissions::list_topics }
    "/users/{user}/queues" { GET Management Filtered queues::of_user }
    "/user-limits" { GET Administrator Global users::limits }
    "/user-limits/{user}" { GET Management Global users::limits }
    "/user-limits/{user}/{name}" {
        PUT Administrator Global users::put_limit,
        DELETE Administrator Global users::delete_limit,
    }

    "/permissions" { GET Administrator Global permissions::list }
    "/permissions/{vhost}/{user}" {
        GET Administrator Managed permissions::get,
        PUT Administrator Managed permissions::put,
        DELETE Administrator Managed permissions::delete,
    }
    "/topic-permissions" { GET Administrator Global permissions::list_topics }
    "/topic-permissions/{vhost}/{user}" {
        GET Administrator Managed permissions::get_topics,
        PUT Administrator Managed permissions::put_topic,
        DELETE Administrator Managed permissions::delete_topics,
    }
    "/topic-permissions/{vhost}/{user}/{exchange}" {
        GET Administrator Managed permissions::get_topics,
        PUT Administrator Managed permissions::put_topic,
        DELETE Administrator Managed permissions::delete_topics,
    }

    "/policies" { GET Management Filtered parameters::policies }
    "/policies/{vhost}" { GET Management Managed parameters::policies }
    "/policies/{vhost}/{name}" {
        GET Policymaker Managed parameters::policy,
        PUT Policymaker Managed parameters::put_policy,
        DELETE Policymaker Managed parameters::delete_policy,
    }
    "/operator-policies" { GET Management Filtered parameters::operator_policies }
    "/operator-policies/{vhost}" { GET Management Managed parameters::operator_policies }
    "/operator-policies/{vhost}/{name}" {
        GET Administrator Managed parameters::operator_policy,
        PUT Administrator Managed parameters::put_operator_policy,
        DELETE Administrator Managed parameters::delete_operator_policy,
    }
    "/parameters" { GET Policymaker Filtered parameters::list }
    "/parameters/{component}" { GET Policymaker Filtered parameters::list }
    "/parameters/{component}/{vhost}" { GET Policymaker Managed parameters::list }
    "/parameters/{component}/{vhost}/{name}" {
        GET Policymaker Managed parameters::get,
        PUT Policymaker Managed parameters::put,
        DELETE Policymaker Managed parameters::delete,
    }
    "/global-parameters" { GET Policymaker Global parameters::list_global }
    "/global-parameters/{name}" {
        GET Policymaker Global parameters::get_global,
        PUT Policymaker Global parameters::put_global,
        DELETE Policymaker Global parameters::delete_global,
    }

    "/connections" { GET Management Global connections::list }
    "/connections/{connection}" { GET Management Global connections::get, DELETE Management Global connections::delete }
    "/connections/{connection}/channels" { GET Management Global connections::channels_of_connection }
    "/connections/{connection}/sessions" { GET Management Global connections::sessions_of_connection }
    "/connections/username/{username}" {
        GET Management Global connections::of_user,
        DELETE Management Global connections::delete_of_user,
    }
    "/channels" { GET Management Global connections::channels }
    "/channels/{channel}" { GET Management Global connections::get_channel }
    "/consumers" { GET Management Global connections::consumers }
    "/consumers/{vhost}" { GET Management Visible connections::consumers }

    "/exchanges" { GET Management Filtered exchanges::list }
    "/exchanges/{vhost}" { GET Management Managed exchanges::list }
    "/exchanges/{vhost}/{exchange}" {
        GET Management Managed exchanges::get,
        PUT Management Client exchanges::put,
        DELETE Management Client exchanges::delete,
    }
    "/exchanges/{vhost}/{exchange}/publish" { POST Management Client messages::publish }
    "/exchanges/{vhost}/{exchange}/messages" { GET Management ReadExchange delayed_messages::list }
    "/exchanges/{vhost}/{exchange}/messages/actions" { POST Management ReadExchange delayed_messages::act }
    "/exchanges/{vhost}/{exchange}/bindings/source" { GET Management Managed bindings::from_exchange }
    "/exchanges/{vhost}/{exchange}/bindings/destination" { GET Management Managed bindings::to_exchange }

    "/queues" { GET Management Filtered queues::list }
    "/queues/detailed" { GET Management Filtered queues::list_detailed }
    "/queues/{vhost}" { GET Management Managed queues::list }
    "/queues/{vhost}/{queue}" {
        GET Management Managed queues::get,
        PUT Management Client queues::put,
        PATCH Management Configure work_queues::update,
        DELETE Management Client queues::delete,
    }
    "/queues/{vhost}/{queue}/pause" { PUT Management Configure work_queues::pause }
    "/queues/{vhost}/{queue}/resume" { PUT Management Configure work_queues::resume }
    "/queues/{vhost}/{queue}/groups" { GET Management Read work_queues::groups }
    "/queues/{vhost}/{queue}/bindings" { GET Management Managed bindings::to_queue }
    "/queues/{vhost}/{queue}/contents" { DELETE Management Client messages::purge }
    "/queues/{vhost}/{queue}/messages" { GET Management Read browse::list }
    "/queues/{vhost}/{queue}/messages/actions" { POST Management Read message_actions::post }
    "/message-actions" { GET Management Global message_actions::list }
    "/message-actions/{id}" {
        GET Management Global message_actions::get,
        DELETE Management Global message_actions::delete,
    }
    "/queues/{vhost}/{queue}/get" { POST Management Client messages::get }
    "/queues/{vhost}/{queue}/actions" { POST Administrator Managed replicas::act }
    "/queues/quorum/{vhost}/{queue}/status" { GET Management Managed replicas::status }
    "/queues/quorum/{vhost}/{queue}/replicas/add" { POST Administrator Managed replicas::add }
    "/queues/quorum/{vhost}/{queue}/replicas/delete" { DELETE Administrator Managed replicas::delete }
    "/queues/quorum/replicas/on/{node}/grow" { POST Administrator Global replicas::grow }
    "/queues/quorum/replicas/on/{node}/shrink" { DELETE Administrator Global replicas::shrink }
    "/shards" { GET Monitoring Global replicas::shards }
    "/rebalance/queues" { POST Administrator Global replicas::rebalance }

    "/bindings" { GET Management Filtered bindings::list }
    "/bindings/{vhost}" { GET Management Managed bindings::list }
    "/bindings/{vhost}/e/{source}/{type}/{destination}" {
        GET Management Managed bindings::between,
        POST Management Client bindings::post,
    }
    "/bindings/{vhost}/e/{source}/{type}/{destination}/{properties}" {
        GET Management Managed bindings::get,
        DELETE Management Client bindings::delete,
    }

    "/aliveness-test/{vhost}" { GET Management Client health::aliveness }
    "/healthchecks/node" { GET Management Global health::node }
    "/healthchecks/node/{node}" { GET Management Global health::node }
    "/health/checks/alarms" { GET Management Global health::alarms }
    "/health/checks/local-alarms" { GET Management Global health::local_alarms }
    "/health/checks/virtual-hosts" { GET Management Global health::virtual_hosts }
    "/health/checks/port-listener/{port}" { GET Management Global health::port }
    "/health/checks/protocol-listener/{protocols}" { GET Management Global health::protocols }
    "/health/checks/node-is-quorum-critical" { GET Management Global health::quorum_critical }
    "/health/checks/certificate-expiration/{within}/{unit}" { GET Management Global health::certificates }
    "/health/checks/metadata-store/initialized" { GET Management Global health::metadata }
    "/health/checks/metadata-store/initialized/with-data" { GET Management Global health::metadata }
    "/health/checks/quorum-queues-without-elected-leaders/all-vhosts" { GET Management Global health::leaders }
    "/health/checks/quorum-queues-without-elected-leaders/all-vhosts/pattern/{pattern}" { GET Management Global health::leaders }
    "/health/checks/quorum-queues-without-elected-leaders/vhost/{vhost}" { GET Management Visible health::leaders }
    "/health/checks/quorum-queues-without-elected-leaders/vhost/{vhost}/pattern/{pattern}" { GET Management Visible health::leaders }
    "/health/checks/is-in-service" { GET Public Global health::in_service }
    "/health/checks/ready-to-serve-clients" { GET Public Global health::ready }
    "/health/checks/below-node-connection-limit" { GET Public Global health::below_connection_limit }
    "/health/checks/reached-target-cluster-size" { GET Public Global health::cluster_size }

    "/shovels" { GET Monitoring Filtered shovels::list }
    "/shovels/{vhost}" { GET Monitoring Visible shovels::list }
    "/shovels/vhost/{vhost}/{name}" {
        GET Monitoring Permitted shovels::get,
        DELETE Policymaker Managed shovels::delete,
    }
    "/shovels/vhost/{vhost}/{name}/restart" {
        GET Monitoring Permitted shovels::get,
        DELETE Policymaker Permitted shovels::restart,
    }
    "/federation-links" { GET Monitoring Filtered federation::list }
    "/federation-links/{vhost}" { GET Monitoring Visible federation::list }
    "/federation-links/state/{state}" { GET Monitoring Filtered federation::list }
    "/federation-links/{vhost}/state/{state}" { GET Monitoring Visible federation::list }
    "/federation-links/vhost/{vhost}/{id}/{node}/restart" { DELETE Policymaker Managed federation::restart }
    "/mqtt/sessions" { GET Administrator Global mqtt::sessions }
    "/mqtt/sessions/{vhost}" { GET Administrator Managed mqtt::sessions }
    "/mqtt/sessions/{vhost}/{name}" { DELETE Administrator Managed mqtt::delete_session }
    "/mqtt/retained" { GET Administrator Global mqtt::retained }
    "/mqtt/retained/{vhost}" { GET Administrator Managed mqtt::retained }
    "/mqtt/retained/{vhost}/{name}" { DELETE Administrator Managed mqtt::delete_retained }
    "/stream/connections" { GET Management Global connections::of_streams }
    "/stream/connections/{vhost}" { GET Management Visible connections::of_streams }
    "/stream/connections/{vhost}/{connection}" {
        GET Management Visible connections::get,
        DELETE Management Visible connections::delete,
    }
    "/stream/connections/{vhost}/{connection}/consumers" { GET Management Visible streams::consumers }
    "/stream/connections/{vhost}/{connection}/publishers" { GET Management Visible streams::publishers }
    "/stream/consumers" { GET Management Filtered streams::consumers }
    "/stream/consumers/{vhost}" { GET Management Visible streams::consumers }
    "/stream/consumers/{vhost}/{queue}" { GET Management Visible streams::consumers }
    "/stream/publishers" { GET Management Filtered streams::publishers }
    "/stream/publishers/{vhost}" { GET Management Visible streams::publishers }
    "/stream/publishers/{vhost}/{queue}" { GET Management Visible streams::publishers }
    "/stream/super-streams/{vhost}/{name}" { PUT Management Client streams::put_super_stream }
    "/stream/{vhost}/{queue}/tracking" { GET Management Read streams::tracking }
};

/// All paths, with and without a slash behind them.
pub(crate) fn router(site: &Arc<Site>) -> Router {
    let prefix = &site.settings.path_prefix;
    let mut router = Router::new();
    for resource in RESOURCES {
        let site = Arc::clone(site);
        let respond = move |parts: Result<RawPathParams, RawPathParamsRejection>, request: Request| {
            let site = Arc::clone(&site);
            async move {
                match parts {
                    // A name that is no text names nothing.
                    Err(_) if resource.path.contains('{') => rest::unknown_path(site, Method::GET).await,
                    parts => rest::respond(site, resource, parts.ok(), request).await,
                }
            }
        };
        let path = format!("{prefix}/api{}", resource.path);
        router = router.route(&path, any(respond.clone())).route(&format!("{path}/"), any(respond));
    }
    if site.settings.serves_reference {
        router = pages::add_to(router, prefix);
    }
    let (fallback, configured) = (Arc::clone(site), Arc::clone(site));
    page::add_to(router, prefix)
        .fallback(move |method: Method| rest::unknown_path(Arc::clone(&fallback), method))
        .layer(map_response(move |response| ready(rest::add_configured_headers(&configured, response))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routes() -> impl Iterator<Item = (&'static str, &'static Verb)> {
        RESOURCES.iter().flat_map(|resource| resource.methods.iter().map(|verb| (resource.path, verb)))
    }

    #[test]
    fn every_route_with_a_virtual_host_declares_a_permission_on_it() {
        for (path, verb) in routes() {
            let is_unchecked = matches!(verb.scope, Scope::Global | Scope::Filtered);
            assert_eq!(path.contains("{vhost}"), !is_unchecked, "{} {path}", verb.method);
            assert!(verb.scope != Scope::Read || path.contains("{queue}"), "{path} names no queue");
        }
    }

    #[test]
    fn the_monitoring_tag_permits_no_change() {
        for (path, verb) in routes().filter(|(_, verb)| verb.method != Method::GET) {
            assert_ne!(verb.role, Role::Monitoring, "{} {path}", verb.method);
        }
    }

    #[test]
    fn only_login_version_and_health_probes_are_public() {
        for (path, _) in routes().filter(|(_, verb)| verb.role == Role::Public) {
            let is_login = ["/login", "/auth", "/auth/authorization", "/auth/token"].contains(&path);
            assert!(is_login || path == "/version" || path.starts_with("/health/checks/"), "{path}");
            assert!(!path.contains('{'), "{path} has a parameter");
        }
    }
}
