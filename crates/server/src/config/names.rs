//! The names of all keys: those of RabbitMQ 3.7 to 4.3 that this version does not know, so that they are told from misspelt ones, and its own, which
//! a misspelt one may stand for.

/// What an unknown key looks like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unknown {
    /// RabbitMQ has it.
    OfRabbitMq,
    /// No setting has it; `None`: and it is like none.
    Misspelt(Option<&'static str>),
}

/// Keys as they are written. `*` is any word, a `**` at the end any number of them.
const KEYS: &str = "
    accept_damage anonymous_login_pass anonymous_login_user auth_backends.* auth_backends.*.authn auth_backends.*.authz auth_cache.**
    auth_http.** auth_ldap.** auth_mechanisms.* auth_oauth2.** amqp10_client.** amqp_client.** aws.** background_gc_enabled
    background_gc_target_interval body_budget.absolute body_budget.relative channel_interceptor.** channel_max channel_max_per_node
    channel_operation_timeout classic_queue.** classic_queue.deliver_before_sync
    cluster.election_timeout cluster.formation_delay cluster.full_restart_timeout
    cluster.listen cluster.lost_after cluster.replace_after cluster.replication_factor cluster.secret_file cluster.shards
    cluster.ssl_options.** cluster.standby
    cluster_exchange_limit cluster_formation.** cluster_formation.classic_config.nodes.* cluster_formation.peer_discovery_backend
    cluster_keepalive_interval cluster_name cluster_partition_handling cluster_partition_handling.** cluster_queue_limit cluster_tags.*
    collect_statistics collect_statistics_interval connection_max connection_rate consumer_disconnected_timeout consumer_max_per_channel consumer_timeout
    credential_validator.min_length credential_validator.regexp credential_validator.validation_backend data_dir default_consumer_prefetch default_limits.** default_pass
    default_permissions.configure default_permissions.read default_permissions.write default_policies.** default_queue_type default_user
    default_user_tags.* default_users.** default_vhost default_worker_pool_size definitions.import_backend definitions.local.path
    definitions.skip_if_unchanged definitions.** delegate_count deprecated_features.** disk_free_limit.absolute disk_free_limit.relative
    disk_monitor_failure_retries disk_monitor_failure_retry_interval distribution.** erlang.** event_exchange.** exchange_types.** federation.**
    feature_flags.** frame_max handshake_timeout heartbeat hipe_compile http_dispatch.** initial_frame_max lazy_queue_explicit_gc_run_operation_threshold
    link_max_per_session listeners.ssl listeners.ssl.* listeners.tcp listeners.tcp.* load_definitions log.** log.console log.dir log.file log.level
    loopback_users loopback_users.* management.** management.load_definitions management.path_prefix management.tcp.ip management.tcp.port
    management_agent.** max_channels_per_connection max_connections max_message_size memory_monitor_interval message_interceptors.**
    catch_up.max_rate scrub.interval scrub.max_rate
    message_log.budget message_log.direct_io message_log.file_size message_log.max_write_rate
    message_log.sync_delay message_store_shutdown_timeout metadata_store.** mirroring_flow_control
    mirroring_sync_batch_size mirroring_sync_max_throughput mnesia_table_loading_retry_limit mnesia_table_loading_retry_timeout motd_file mqtt.**
    msg_store_credit_disc_bound.** msg_store_file_size_limit msg_store_index_module net_ticktime node_tags.* num_acceptors.ssl num_acceptors.tcp
    password_hashing_module peer_discovery.** prevent_startup_if_node_was_reset product.name product.version prometheus.** prometheus.tcp.port
    proxy_protocol queue_index_embed_msgs_below queue_index_max_journal_entries queue_leader_locator queue_master_locator queue_types.**
    quorum_queue.** quorum_queue.member_placement_tag raft.** ranch_connection_max reverse_dns_lookups runtime_parameters.** session_max_per_connection shovel.** socket_writer.**
    ssl_allow_poodle_attack ssl_cert_login_from ssl_cert_login_san_index ssl_cert_login_san_type ssl_handshake_timeout ssl_options.** stomp.** stream.**
    sysmon_handler.** syslog.** tcp_listen_options tcp_listen_options.** total_memory_available_override_value tracing.** trust_store.** vhost_max
    vhost_restart_strategy vhosts.* vm_memory_calculation_strategy vm_memory_high_watermark.absolute vm_memory_high_watermark.relative
    vm_memory_high_watermark_paging_ratio web_amqp.** web_amqp.tcp.port web_amqp.ws_path web_dispatch.** web_mqtt.** web_stomp.**
";

/// First words of the keys that decide who can connect, where, and as which user.
const ACCESS_KEYS: &str = "
    anonymous_login_pass anonymous_login_user auth_backends auth_mechanisms credential_validator default_pass default_permissions default_user
    default_user_tags default_users listeners loopback_users proxy_protocol ssl_cert_login_from ssl_cert_login_san_index ssl_cert_login_san_type
";

/// First words of the keys that configure TLS, authentication or a listener of this broker.
const SECURED_SECTIONS: &str =
    "
    auth_cache auth_http auth_ldap auth_oauth2 cluster distribution management mqtt prometheus ssl_options stomp stream web_amqp web_mqtt web_stomp
";

/// Words that restrict access within those sections.
const RESTRICTIONS: &str = "
    algorithms allow_anonymous authentication cacertfile ciphers crl_check disable_basic_auth eccs fail_if_no_peer_cert interface listeners
    partial_chain peer_verification queries require_exp resource_access_query restrictions signature_algs signature_algs_cert supported_groups
    topic_access_query use_ssl use_starttls verify verify_aud verify_fun versions vhost_access_query
";

/// Whether a known key decides who can connect. A misspelling of such a key prevents the start.
pub(super) fn controls_access(key: &str) -> bool {
    ACCESS_KEYS.split_whitespace().any(|first| key.split('.').next() == Some(first))
}

/// Whether a key that has no effect is a security setting, or a misspelling of one. Ignoring it would leave the node more open than configured.
pub(super) fn is_security_setting(key: &[&str]) -> bool {
    let resembles = |word: &str, names: &str| {
        // `listener` is a word of its own in `management.listener.*` and `distribution.listener.*`.
        let is_near = |name: &str| strsim::osa_distance(word, name) <= (name.len() / 6).min(2);
        (word != "listener" || matches!(key.first(), Some(&("stream" | "stomp" | "mqtt"))))
            && names.split_whitespace().any(is_near)
    };
    match key {
        ["trust_store", ..] => true,
        // Without these keys, a client without credentials is `guest`.
        ["stomp", word] if resembles(word, "default_user default_pass") => true,
        [section, rest @ ..] => {
            resembles(section, SECURED_SECTIONS) && rest.iter().any(|word| resembles(word, RESTRICTIONS))
        }
        [] => false,
    }
}

/// What a key is that has no effect.
pub(super) fn unknown(key: &[&str]) -> Unknown {
    if KEYS.split_whitespace().any(|name| fits(key, name)) {
        return Unknown::OfRabbitMq;
    }
    let written = key.join(".");
    // A letter or two: more would be another word.
    let allowed = (written.len() / 6).clamp(1, 3);
    let distance = |name: &&'static str| {
        // What the operator chose, such as a user's name, is compared with itself.
        let words = name.split('.').enumerate();
        let filled =
            words.map(|(place, word)| if word == "*" { key.get(place).copied().unwrap_or(word) } else { word });
        strsim::osa_distance(&written, &filled.collect::<Vec<_>>().join("."))
    };
    // `vm_memory_high_watermark = 0.4`, as it was called in the older format.
    let begins = |name: &&str| name.strip_prefix(written.as_str()).is_some_and(|rest| rest.starts_with('.'));
    let whole = || KEYS.split_whitespace().filter(|name| !name.ends_with("**"));
    let nearest = whole().map(|name| (distance(&name), name)).filter(|(distance, _)| *distance <= allowed).min();
    Unknown::Misspelt(nearest.map(|(_, name)| name).or_else(|| whole().find(begins)))
}

/// Whether a key matches a pattern in the syntax of [`KEYS`].
pub(super) fn fits(key: &[&str], name: &str) -> bool {
    let mut words = key.iter();
    for part in name.split('.') {
        match (part, words.next()) {
            ("**", Some(_)) => return true,
            (part, Some(word)) if part == "*" || part == *word => {}
            _ => return false,
        }
    }
    words.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(key: &str) -> Unknown {
        unknown(&key.split('.').collect::<Vec<_>>())
    }

    #[test]
    fn misspelt_keys_have_a_name_to_offer() {
        for (written, meant) in [
            ("hartbeat", "heartbeat"),
            ("defualt_pass", "default_pass"),
            ("loopback_user.guest", "loopback_users.*"),
            ("auth_mechanism.1", "auth_mechanisms.*"),
            ("listener.tcp.default", "listeners.tcp.*"),
            ("vm_memory_high_watermark", "vm_memory_high_watermark.absolute"),
            ("disk_free_limit.absolut", "disk_free_limit.absolute"),
        ] {
            assert_eq!(of(written), Unknown::Misspelt(Some(meant)), "{written}");
        }
        assert_eq!(of("something_else"), Unknown::Misspelt(None));
        assert!(controls_access("loopback_users.*") && !controls_access("heartbeat"));
    }

    #[test]
    fn keys_of_rabbitmq_are_no_mistakes() {
        for key in ["mqtt.listeners.tcp.default", "net_ticktime", "log.syslog", "cluster_formation.k8s.host"] {
            assert_eq!(of(key), Unknown::OfRabbitMq, "{key}");
        }
    }
}
