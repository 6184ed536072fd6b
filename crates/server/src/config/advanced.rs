//! Settings as Erlang terms: `{rabbit, [{heartbeat, 60}]}`. Each is translated to the equivalent lines of `rabbitmq.conf`.
//!
//! Nested lists become the words of a key. `term_names.rs` lists the names that differ between the two formats.

use std::path::Path;

use super::data_dir::Location;
use super::distribution::{INTERFACE_KEY, ip_address};
use super::file::Entry;
use super::keys::Draft;
use super::term_names::{is_lenient, prefix, rename_nested, renamed};
use super::terms::Term;
use super::{ConfigError, Place, Warning, names, static_shovels, token_terms};

/// The value that [`flatten`] gives to a term that `rabbitmq.conf` cannot express. No file can contain it.
const UNSUPPORTED_TERM: &str = "\0";

/// The node-wide settings of the `rabbitmq_shovel` application.
pub(super) const SHOVEL_KEYS: [&str; 3] = ["delete_after_duration_floor", "operating_mode", "topology"];

/// Applies a file.
///
/// # Errors
/// A bad value of a known key.
pub(super) fn apply_file(
    path: &Path,
    terms: &Term,
    draft: &mut Draft,
    warnings: &mut Vec<Warning>,
) -> Result<(), ConfigError> {
    let at = |line: usize| Place::Line { file: path.to_owned(), line };
    let Term::List(applications) = terms else {
        return Err(ConfigError::new(at(1), "expected a list of applications: [{rabbit, [...]}]."));
    };
    for application in applications {
        let Some((line, name, Term::List(settings))) = pair(application) else {
            let line = if let Term::Tuple(line, _) = application { *line } else { 1 };
            return Err(ConfigError::new(at(line), "expected an application with its settings: {rabbit, [...]}"));
        };
        if name == "rabbitmq_shovel" {
            apply_shovels(settings, &at, draft, warnings)?;
            continue;
        }
        if name == "kernel" {
            for (line, key, value) in settings.iter().filter_map(pair) {
                if !apply_kernel(key, value, &at(line), draft, warnings)? {
                    let text = format!("kernel: {key} has no effect: WarrenMQ does not use Erlang");
                    warnings.push(ConfigError::new(at(line), text));
                }
            }
            continue;
        }
        if name == "ssl"
            && let Some(line) = tls12_exclusion(settings)
        {
            let text = "ssl: protocol_version is not supported. Replace it with the `versions` option of each listener and client";
            return Err(ConfigError::new(at(line), text));
        }
        if !is_known(name) {
            let location = |(line, key, value)| Location::of_term(name, key, scalar(value), &at(line));
            draft.data_locations.extend(settings.iter().filter_map(pair).filter_map(location));
            warnings
                .push(ConfigError::new(at(line), format!("{name} has no effect: this application is not supported")));
            continue;
        }
        for setting in settings {
            match pair(setting) {
                Some((line, key, value)) => apply(name, key, value, &at(line), draft, warnings)?,
                None => warnings.push(ConfigError::new(
                    at(line),
                    format!("{name}: a term that is not a {{name, value}} tuple has no effect"),
                )),
            }
        }
    }
    Ok(())
}

/// The line on which the settings of Erlang's `ssl` application disable TLS 1.2 for all connections.
fn tls12_exclusion(settings: &[Term]) -> Option<usize> {
    let (line, _, value) = settings.iter().filter_map(pair).find(|(_, key, _)| *key == "protocol_version")?;
    let versions = if let Term::List(versions) = value { versions } else { std::slice::from_ref(value) };
    versions.iter().filter_map(scalar).eq(["tlsv1.3"]).then_some(line)
}

/// Applies a setting of Erlang's `kernel` application. Returns `false` if it has no effect.
///
/// # Errors
/// An invalid interface address.
pub(super) fn apply_kernel(
    key: &str,
    value: &Term,
    place: &Place,
    draft: &mut Draft,
    warnings: &mut Vec<Warning>,
) -> Result<bool, ConfigError> {
    match key {
        INTERFACE_KEY => {
            draft.distribution.set_interface(value).map_err(|problem| ConfigError::new(place.clone(), problem))?;
        }
        "inet_dist_listen_min" | "inet_dist_listen_max" => apply("kernel", key, value, place, draft, warnings)?,
        _ => return Ok(false),
    }
    Ok(true)
}

/// Static shovels, which no other file can have.
fn apply_shovels(
    settings: &[Term],
    at: &dyn Fn(usize) -> Place,
    draft: &mut Draft,
    warnings: &mut Vec<Warning>,
) -> Result<(), ConfigError> {
    for setting in settings {
        match pair(setting) {
            Some((line, "shovels", shovels)) => {
                let shovels = static_shovels::read(shovels);
                draft.config.shovels =
                    shovels.map_err(|(its_line, problem)| ConfigError::new(at(its_line.unwrap_or(line)), problem))?;
            }
            Some((line, key, value)) if SHOVEL_KEYS.contains(&key) => {
                apply("rabbitmq_shovel", key, value, &at(line), draft, warnings)?;
            }
            Some((line, key, _)) => {
                warnings.push(ConfigError::new(
                    at(line),
                    format!("rabbitmq_shovel: {key} has no effect: set it on each shovel"),
                ));
            }
            None => {}
        }
    }
    Ok(())
}

/// Whether the settings of this application are supported.
pub(super) fn is_known(application: &str) -> bool {
    prefix(application).is_some()
}

/// Applies one setting of an application.
///
/// # Errors
/// A bad value of a known key.
pub(super) fn apply(
    application: &str,
    key: &str,
    value: &Term,
    place: &Place,
    draft: &mut Draft,
    warnings: &mut Vec<Warning>,
) -> Result<(), ConfigError> {
    let refuse = |problem: &str| ConfigError::new(place.clone(), format!("{key}: {problem}"));
    if application == "rabbitmq_auth_backend_ldap"
        && draft.backends.ldap.set_query(key, value).map_err(|problem| refuse(&problem))?
    {
        return Ok(());
    }
    if let ("rabbit", "log_root", Term::Text(directory)) = (application, key, value) {
        draft.log.root = Some((directory.into(), place.clone()));
        return Ok(());
    }
    if application == "rabbit" {
        draft.forget(&renamed(application, key).join("."));
    }
    let lines = translate(application, key, value);
    // An empty list of defaults has the effect of clearing those of the other files.
    let clears_defaults =
        matches!((application, key), ("rabbit", "default_users" | "default_limits" | "default_policies"))
            && matches!(value, Term::List(items) if items.is_empty());
    if lines.is_empty() && !clears_defaults {
        if matches!(key, "auth_backends" | "cached_backend" | "default_permissions" | "tcp_listeners") {
            return Err(refuse("the value is empty or unsupported, and the default would allow more access"));
        }
        let text = format!("{application}: {key} has no effect: its value is empty or unsupported");
        warnings.push(ConfigError::new(place.clone(), text));
    }
    for (key, value) in lines {
        let is_replaced = |list: &[String]| draft.file_keys.iter().any(|file_key| file_key.starts_with(list));
        if draft.is_in_config_argument && list_of(&key).is_some_and(is_replaced) {
            continue;
        }
        let entry = Entry { place: place.clone(), key, value, cut: false };
        if entry.value == UNSUPPORTED_TERM {
            let (key, words) = (entry.key_text(), entry.key.iter().map(String::as_str).collect::<Vec<_>>());
            // A cipher list in Erlang's tuple form can be ignored, because all supported ciphers are strong.
            if names::controls_access(&key) || (names::is_security_setting(&words) && !words.contains(&"ciphers")) {
                return Err(refuse(&format!(
                    "{key} is a security setting, and this form of its value is not supported"
                )));
            }
            let text = format!("{key} has no effect: this form of its value is not supported");
            warnings.push(ConfigError::new(place.clone(), text));
            continue;
        }
        let warning = match draft.apply(&entry) {
            Err(error) if is_lenient(&entry.key) => Some(format!("{}. The setting has no effect", error.problem)),
            applied => applied?,
        };
        warnings.extend(warning.map(|warning| ConfigError::new(place.clone(), warning)));
    }
    Ok(())
}

/// The key of the list that a line belongs to, if the line is a numbered item or an empty list of listeners.
fn list_of(key: &[String]) -> Option<&[String]> {
    match key {
        [list @ .., number] if !list.is_empty() && number.parse::<usize>().is_ok() => Some(list),
        [.., word, kind] if word == "listeners" && (kind == "tcp" || kind == "ssl") => Some(key),
        _ => None,
    }
}

/// The keys of the lists in a file. Each replaces the whole list of `rabbitmq.conf`, whatever names its items have there.
pub(super) fn lists(terms: &Term) -> Vec<Vec<String>> {
    let mut lists = Vec::new();
    for (application, settings) in token_terms::named(terms).filter(|(name, _)| is_known(name)) {
        for (key, _) in token_terms::named(settings).flat_map(|(key, value)| translate(&application, &key, value)) {
            lists.extend(key.iter().position(|word| word == "1").filter(|at| *at > 0).map(|at| key[..at].to_vec()));
        }
    }
    lists
}

/// The lines of `rabbitmq.conf` that are equivalent to one setting.
fn translate(application: &str, key: &str, value: &Term) -> Vec<(Vec<String>, String)> {
    let mut lines = Vec::new();
    let words: Vec<String> = prefix(application).unwrap_or_default().iter().map(|word| (*word).to_owned()).collect();
    match (application, key, value) {
        ("rabbit", "loopback_users" | "auth_mechanisms" | "default_user_tags", Term::List(items)) => {
            let (list, key) = (key, vec![key.to_owned()]);
            if items.is_empty() && list == "default_user_tags" {
                lines.push(([key.as_slice(), &["administrator".to_owned()]].concat(), "false".to_owned()));
            } else if items.is_empty() {
                lines.push((key, "none".to_owned()));
            } else if matches!(list, "loopback_users" | "default_user_tags") {
                let names = items.iter().filter_map(scalar);
                lines.extend(names.map(|name| ([key.as_slice(), &[name]].concat(), "true".to_owned())));
            } else {
                flatten(&key, value, &mut lines);
            }
        }
        (_, "tcp_listeners" | "ssl_listeners" | "allow_origins" | "cors_allow_origins", Term::List(items))
        | ("rabbitmq_web_stomp" | "rabbitmq_web_mqtt", "tcp_config", Term::List(items))
            if items.is_empty() =>
        {
            lines.push(([words, renamed(application, key)].concat(), "none".to_owned()));
        }
        ("rabbitmq_web_stomp" | "rabbitmq_web_mqtt", "ssl_config", Term::List(items)) if items.is_empty() => {
            lines.push(([words, vec!["ssl".to_owned(), "listener".to_owned()]].concat(), "none".to_owned()));
        }
        ("rabbit" | "rabbitmq_web_dispatch", "auth_backends", Term::List(items)) => {
            for (item, number) in items.iter().zip(1..) {
                backend(&[words.as_slice(), &[key.to_owned(), number.to_string()]].concat(), item, &mut lines);
            }
        }
        // The list replaces the guest login. No user has an empty name, so `[]` refuses clients without credentials.
        ("rabbitmq_stomp", "default_user", Term::List(_)) => {
            let key = [words, vec![key.to_owned()]].concat();
            lines.extend(
                ["login", "passcode"].map(|part| ([key.as_slice(), &[part.to_owned()]].concat(), String::new())),
            );
            flatten(&key, value, &mut lines);
        }
        ("rabbit", "default_users" | "default_limits" | "default_policies" | "runtime_parameters", _)
        | ("rabbitmq_management", "oauth_resource_servers", _) => {
            flatten_named(&[words, vec![key.to_owned()]].concat(), value, &mut lines);
        }
        ("rabbit" | "rabbitmq_mqtt", "message_interceptors", _) => {
            token_terms::named(value).for_each(|(module, options)| interceptor(&module, options, &mut lines));
        }
        // `{Name, Value}`, or `{Name, longstr, Value}`. The name is an atom or a binary.
        ("rabbit", "server_properties", Term::List(items)) => {
            for (item, number) in items.iter().zip(1..) {
                let (name, value) = server_property(item).unwrap_or((number.to_string(), UNSUPPORTED_TERM.to_owned()));
                lines.push((vec![key.to_owned(), name], value));
            }
        }
        // `{rfc5424, tcp}`. Socket or TLS options can follow.
        ("syslog", "protocol", Term::Tuple(_, parts)) => {
            for (part, word) in parts.iter().zip(["protocol", "transport"]) {
                flatten(&[words.as_slice(), &[word.to_owned()]].concat(), part, &mut lines);
            }
            if let [_, Term::Atom(transport), options] = parts.as_slice()
                && transport == "tls"
            {
                flatten(&[words, vec!["ssl_options".to_owned()]].concat(), options, &mut lines);
            }
        }
        ("rabbitmq_auth_backend_cache", "cached_backend", _) => {
            backend(&[words, vec![key.to_owned()]].concat(), value, &mut lines);
        }
        ("rabbitmq_auth_backend_ldap", "dn_lookup_bind" | "other_bind", Term::Tuple(_, parts)) if parts.len() == 2 => {
            for (part, word) in parts.iter().zip(["user_dn", "password"]) {
                let key = [words.as_slice(), &[key.to_owned(), word.to_owned()]].concat();
                lines.extend(scalar(part).map(|value| (key, value)));
            }
        }
        ("rabbitmq_auth_backend_oauth2", ..) => token_terms::flatten(&words, key, value, &mut lines),
        // `{['rabbit@one', 'rabbit@two'], disc}`: the nodes and this node's type.
        ("rabbit", "cluster_nodes", Term::Tuple(_, parts)) if parts.len() == 2 => {
            flatten(&renamed(application, key), &parts[0], &mut lines);
        }
        // `{Global, Count}`. RabbitMQ 4.3 applies the count to each consumer in both cases.
        ("rabbit", "default_consumer_prefetch", Term::Tuple(_, parts)) if parts.len() == 2 => {
            lines.extend(scalar(&parts[1]).map(|count| (vec![key.to_owned()], count)));
        }
        ("rabbit", "default_permissions", Term::List(patterns)) => {
            for (word, pattern) in ["configure", "write", "read"].into_iter().zip(patterns) {
                lines.extend(scalar(pattern).map(|value| (vec![key.to_owned(), word.to_owned()], value)));
            }
        }
        ("rabbit", "vm_memory_high_watermark" | "disk_free_limit", _) => {
            let (form, size) = match value {
                Term::Tuple(_, parts) => match parts.as_slice() {
                    [Term::Atom(form), size] => (if form == "absolute" { "absolute" } else { "relative" }, size),
                    _ => ("absolute", value),
                },
                Term::Float(_) => ("relative", value),
                _ if key == "vm_memory_high_watermark" && !matches!(value, Term::Text(_)) => ("relative", value),
                _ => ("absolute", value),
            };
            lines.extend(scalar(size).map(|value| (vec![key.to_owned(), form.to_owned()], value)));
        }
        _ => flatten(&[words, renamed(application, key)].concat(), value, &mut lines),
    }
    for (words, _) in &mut lines {
        match (key, words.last_mut()) {
            // RabbitMQ accepts both `max-length` and `max_length`.
            ("default_limits" | "default_policies", Some(field)) => *field = field.replace('-', "_"),
            // `rabbitmq.conf` has the options of an HTTP listener directly under `tcp` and `ssl`.
            ("tcp_config" | "ssl_config", _) => words.retain(|word| word != "ssl_opts" && word != "cowboy_opts"),
            _ => rename_nested(words),
        }
    }
    lines
}

/// The name and the value of a server property that is a string.
fn server_property(item: &Term) -> Option<(String, String)> {
    let Term::Tuple(_, parts) = item else { return None };
    match parts.as_slice() {
        [name, value] => scalar(name).zip(scalar(value)),
        [name, Term::Atom(kind), value] if kind == "longstr" => scalar(name).zip(scalar(value)),
        _ => None,
    }
}

/// Translates one item of `message_interceptors`. An unsupported interceptor produces a line that is logged and ignored.
fn interceptor(module: &str, options: &Term, lines: &mut Vec<(Vec<String>, String)>) {
    let is_set = |name: &str| {
        token_terms::named(options).any(|(option, value)| option == name && scalar(value).as_deref() == Some("true"))
    };
    let mut add = |key: &str, value: bool| lines.push((key.split('.').map(str::to_owned).collect(), value.to_string()));
    match module {
        "rabbit_msg_interceptor_routing_node" => {
            add("message_interceptors.incoming.set_header_routing_node", is_set("overwrite"))
        }
        "rabbit_msg_interceptor_timestamp" => {
            if is_set("incoming") {
                add("message_interceptors.incoming.set_header_timestamp", is_set("overwrite"));
            }
            if is_set("outgoing") {
                add("message_interceptors.outgoing.timestamp.enabled", true);
            }
        }
        "rabbit_mqtt_msg_interceptor_client_id" => {
            add("mqtt.message_interceptors.incoming.set_client_id_annotation.enabled", true)
        }
        _ => add(&format!("message_interceptors.{module}"), true),
    }
}

/// Like [`flatten`], for pairs whose names can be binaries. A list of plain values becomes one comma-separated value.
fn flatten_named(key: &[String], value: &Term, lines: &mut Vec<(Vec<String>, String)>) {
    let Term::List(items) = value else { return flatten(key, value, lines) };
    match items.iter().map(scalar).collect::<Option<Vec<_>>>() {
        // `[]` is Erlang's empty string. As a user's permission, it must not become the default, `.*`.
        Some(values) if !values.is_empty() || matches!(key, [list, _, _] if list == "default_users") => {
            lines.push((key.to_vec(), values.join(",")));
        }
        _ => token_terms::named(value).for_each(|(name, value)| flatten_named(&[key, &[name]].concat(), value, lines)),
    }
}

/// Translates a backend module, or a pair of authentication and authorization modules.
fn backend(key: &[String], named: &Term, lines: &mut Vec<(Vec<String>, String)>) {
    let Term::Tuple(_, parts) = named else {
        lines.extend(scalar(named).map(|value| (key.to_vec(), value)));
        return;
    };
    for (part, word) in parts.iter().zip(["authn", "authz"]) {
        let modules = if let Term::List(modules) = part { modules } else { std::slice::from_ref(part) };
        // A list of authorization modules is unsupported. The joined name makes the node refuse it.
        let names = modules.iter().filter_map(scalar).collect::<Vec<_>>().join(",");
        lines.push(([key, &[word.to_owned()]].concat(), names));
    }
}

/// Appends the lines for a term. The name of a pair, or the number of a list item, becomes a word of the key.
pub(super) fn flatten(key: &[String], value: &Term, lines: &mut Vec<(Vec<String>, String)>) {
    let under = |word: &str| [key, &[word.to_owned()]].concat();
    if let Some(value) = scalar(value) {
        return lines.push((key.to_vec(), value));
    }
    // `{crl_cache, {ssl_crl_hash_dir, {internal, [{dir, "/etc/crl"}]}}}`, which names a module of Erlang.
    if let (Some("crl_cache"), Term::Tuple(_, module)) = (key.last().map(String::as_str), value) {
        if let [_, Term::Tuple(_, state)] = module.as_slice() {
            state.last().into_iter().for_each(|options| flatten(key, options, lines));
        }
        return;
    }
    // `{formatter, {rabbit_logger_json_fmt, #{...}}}`.
    if let (Some("formatter"), Some((_, module @ ("rabbit_logger_json_fmt" | "rabbit_logger_text_fmt"), options))) =
        (key.last().map(String::as_str), pair(value))
    {
        let format = if module == "rabbit_logger_json_fmt" { "json" } else { "plaintext" };
        lines.push((key.to_vec(), format.to_owned()));
        return lines.extend(token_terms::named(options).map(|(name, _)| (under(&name), UNSUPPORTED_TERM.to_owned())));
    }
    if let Some(address) = ip_address(value) {
        return lines.push((key.to_vec(), address.to_string()));
    }
    // These name an Erlang function. The line makes the node refuse the setting.
    if key.last().is_some_and(|last| ["verify_fun", "partial_chain"].contains(&last.as_str())) {
        return lines.push((key.to_vec(), String::new()));
    }
    let Term::List(items) = value else { return lines.push((key.to_vec(), UNSUPPORTED_TERM.to_owned())) };
    for (item, number) in items.iter().zip(1..) {
        match (pair(item), item) {
            // `{file, [{file, "x.log"}, {level, info}]}`, `{console, [{enabled, true}]}`.
            (Some((_, name, value)), _)
                if (name == "enabled" && key[0] == "log") || key.last().is_some_and(|last| last == name) =>
            {
                flatten(key, value, lines);
            }
            (Some((_, "local_path", value)), _) => {
                flatten(&[key, &["local".to_owned(), "path".to_owned()]].concat(), value, lines)
            }
            (Some((_, name @ ("consul_svc_meta" | "aws_ec2_tags" | "aws_hostname_path"), value)), _) => {
                flatten_named(&under(name), value, lines);
            }
            (Some((_, name @ "aws_hostname_paths", Term::List(paths))), _) => {
                for (path, number) in paths.iter().zip(1..) {
                    flatten_named(&[under(name), vec![number.to_string()]].concat(), path, lines);
                }
            }
            // `{connection, info}` among the old levels.
            (Some((_, name, value @ Term::Atom(_))), _) if key == ["log"] => {
                flatten(&[under(name), vec!["level".to_owned()]].concat(), value, lines);
            }
            (Some((_, name, value)), _) => flatten(&under(name), value, lines),
            // `{605, 5}`: the age and the interval of samples.
            (None, Term::Tuple(_, parts))
                if key.iter().any(|word| word == "sample_retention_policies")
                    && matches!(parts.as_slice(), [Term::Integer(_), Term::Integer(_)]) =>
            {
                lines.extend(scalar(&parts[0]).map(|age| under(&age)).zip(scalar(&parts[1])));
            }
            // RabbitMQ accepts a host name here. This one needs no resolver.
            (None, Term::Tuple(_, parts))
                if key.iter().any(|word| word == "listeners")
                    && matches!(parts.as_slice(), [Term::Text(host), Term::Integer(_)] if host == "localhost") =>
            {
                lines.extend(scalar(&parts[1]).map(|port| (under(&number.to_string()), format!("127.0.0.1:{port}"))));
            }
            // `{"127.0.0.1", 5672}`, a listener. An address family can follow.
            (None, Term::Tuple(_, parts)) if matches!(parts.as_slice(), [Term::Text(_), Term::Integer(_), ..]) => {
                let parts: Vec<String> = parts[..2].iter().filter_map(scalar).collect();
                lines.push((under(&number.to_string()), parts.join(":")));
            }
            // `{{127,0,0,1}, 5672}`, the same.
            (None, Term::Tuple(_, parts)) if matches!(parts.as_slice(), [Term::Tuple(..), Term::Integer(_), ..]) => {
                let listener = ip_address(&parts[0]).zip(scalar(&parts[1]));
                lines.extend(listener.map(|(address, port)| (under(&number.to_string()), format!("{address}:{port}"))));
            }
            (None, item) => flatten(&under(&number.to_string()), item, lines),
        }
    }
}

/// A name and its value.
pub(super) fn pair(term: &Term) -> Option<(usize, &str, &Term)> {
    match term {
        Term::Tuple(line, parts) => match parts.as_slice() {
            [Term::Atom(name), value] => Some((*line, name, value)),
            _ => None,
        },
        _ => None,
    }
}

/// The text of a value that is one.
pub(super) fn scalar(term: &Term) -> Option<String> {
    match term {
        Term::Atom(text) | Term::Text(text) => Some(text.clone()),
        Term::Integer(number) => Some(number.to_string()),
        Term::Float(number) => Some(number.to_string()),
        // `{encrypted, <<"...">>}`, which `rabbitmq.conf` has with a colon.
        Term::Tuple(_, parts) => match parts.as_slice() {
            [Term::Atom(word), Term::Text(text)] if word == "encrypted" => Some(format!("encrypted:{text}")),
            _ => None,
        },
        Term::List(_) => None,
    }
}
