//! `application:get_env` and `application:set_env`: settings under the names of `advanced.config`.

use std::time::Duration;

use auth_backends::{Backend, Link};
use broker::RatesMode;
use broker::memory::{Watermark, parse_size};

use super::functions::{Local, Operation, Outcome};
use super::{Error, Term, abbreviated};
use crate::config::{DiskLimit, ListenAddress, MAX_CONSUMER_TIMEOUT_MS};
use crate::node::App;

/// RabbitMQ's default `consumer_timeout`, which applies to quorum queues.
const DEFAULT_CONSUMER_TIMEOUT_MS: i64 = 1_800_000;

/// The keys of the `rabbit` application that are not part of the `environment` command's output.
const FURTHER_KEYS: [&str; 12] = [
    "auth_backends",
    "auth_mechanisms",
    "channel_tx_message_max",
    "collect_statistics_interval",
    "default_consumer_prefetch",
    "disk_free_limit",
    "enabled_plugins_file",
    "plugins_dir",
    "proxy_protocol",
    "ssl_listeners",
    "tcp_listeners",
    "vm_memory_high_watermark",
];

pub(super) const FUNCTIONS: &[(&str, Local)] = &[
    ("application:get_env/2", |_, app, args| {
        let value = get(app, args[0].as_atom()?, args[1].as_atom()?);
        Some(value.map_or_else(|| Term::atom("undefined"), |value| Term::tagged("ok", value)))
    }),
    ("application:get_env/3 rabbit_misc:get_env/3", |_, app, args| {
        Some(get(app, args[0].as_atom()?, args[1].as_atom()?).unwrap_or_else(|| args[2].clone()))
    }),
    ("application:get_all_env/1", |_, app, args| {
        let application = args[0].as_atom()?;
        let keys = app.facts.environment.as_object()?.keys().map(String::as_str).chain(FURTHER_KEYS);
        let keys =
            keys.chain(["rates_mode", "return_per_object_metrics", "exchange", "vhost", "allow_anonymous", "prefetch"]);
        Some(Term::list(keys.filter_map(|key| Some(Term::tagged(key, get(app, application, key)?)))))
    }),
    ("vm_memory_monitor:get_vm_memory_high_watermark/0", |_, app, _| get(app, "rabbit", "vm_memory_high_watermark")),
    ("vm_memory_monitor:set_vm_memory_high_watermark/1", |_, app, args| {
        set_watermark(app, &args[0]).map(|()| Term::atom("ok"))
    }),
    ("rabbit_disk_monitor:set_disk_free_limit/1", |_, app, args| {
        set_disk_limit(app, &args[0]).map(|()| Term::atom("ok"))
    }),
];

pub(super) const OPERATIONS: &[(&str, Operation)] =
    &[("application:set_env/3 application:set_env/4", |_, app, args| Box::pin(async move { set_env(app, args) }))];

/// The value that is in effect.
fn get(app: &App, application: &str, key: &str) -> Option<Term> {
    let (settings, run_time) = (app.broker.settings(), &app.facts.run_time);
    let listeners = |addresses: &[ListenAddress]| {
        Term::list(addresses.iter().map(|address| match address {
            ListenAddress::Any(port) => Term::count(*port),
            ListenAddress::Ip(at) => Term::Tuple(vec![Term::Text(at.ip().to_string()), Term::count(at.port())]),
        }))
    };
    Some(match (application, key) {
        ("rabbit", "consumer_timeout") => match settings.consumer_timeout.get() {
            None => Term::Integer(DEFAULT_CONSUMER_TIMEOUT_MS),
            Some(Duration::ZERO) => Term::atom("undefined"),
            Some(timeout) => Term::count(timeout.as_millis()),
        },
        ("rabbit", "collect_statistics_interval") => Term::count(settings.statistics_interval.get().as_millis()),
        ("rabbit", "heartbeat") => Term::count(settings.heartbeat_secs.get()),
        ("rabbit", "default_consumer_prefetch") => {
            Term::Tuple(vec![Term::boolean(false), Term::count(settings.default_prefetch.get())])
        }
        ("rabbit", "vm_memory_high_watermark") => match run_time.current_watermark() {
            Watermark::Relative(share) => Term::Float(share),
            Watermark::Absolute(bytes) => Term::tagged("absolute", Term::count(bytes)),
        },
        ("rabbit", "disk_free_limit") => Term::count(run_time.disk_limit_bytes(settings)),
        ("rabbit", "tcp_listeners") => listeners(&app.listeners),
        ("rabbit", "ssl_listeners") => listeners(&app.tls_listeners),
        ("rabbit", "auth_mechanisms") => {
            Term::list(settings.logins.mechanisms.iter().map(|one| Term::atom(one.name())))
        }
        ("rabbit", "auth_backends") => Term::list(app.config.auth_backends.chain.iter().copied().map(backend_modules)),
        ("rabbit", "enabled_plugins_file") => Term::text(&app.facts.enabled_plugins_file),
        // The plugins are built into the binary.
        ("rabbit", "plugins_dir") => Term::Text(std::env::current_exe().ok()?.parent()?.display().to_string()),
        ("rabbit", "connection_max") => Term::count(settings.limits.connections?),
        ("rabbit", "channel_tx_message_max") => Term::count(settings.restrictions.transaction_messages?),
        ("rabbit", "proxy_protocol") => Term::boolean(app.config.proxy_protocol),
        ("rabbit", _) => Term::from_json(app.facts.environment.get(key).filter(|value| !value.is_null())?),
        ("rabbitmq_mqtt", "exchange") => Term::binary(&settings.mqtt.exchange),
        ("rabbitmq_mqtt", "vhost") => Term::binary(&settings.mqtt.vhost),
        ("rabbitmq_mqtt", "allow_anonymous") => Term::boolean(settings.mqtt.allows_anonymous),
        ("rabbitmq_mqtt", "prefetch") => Term::count(settings.mqtt.prefetch),
        ("rabbitmq_management" | "rabbitmq_management_agent", "rates_mode") => {
            Term::atom(settings.rates_mode.get().name())
        }
        ("rabbitmq_prometheus", "return_per_object_metrics") => Term::boolean(settings.per_object_metrics.get()),
        _ => return None,
    })
}

/// An element of `auth_backends`: one module, or the modules for authentication and authorization.
fn backend_modules(link: Link) -> Term {
    let module = |backend: Backend, is_cached: bool| {
        Term::Atom(format!("rabbit_auth_backend_{}", if is_cached { "cache" } else { backend.name() }))
    };
    let (authn, authz) = (module(link.authn, link.authn_cached), module(link.authz, link.authz_cached));
    if authn == authz { authn } else { Term::Tuple(vec![authn, authz]) }
}

/// Changes a setting of this node until its next restart. It never reports success for a change without effect.
fn set_env(app: &App, args: &[Term]) -> Outcome {
    let [Term::Atom(application), Term::Atom(key), value, ..] = args else { return Ok(None) };
    let settings = app.broker.settings();
    let short = |value: &Term| u16::try_from(value.as_integer()?).ok();
    let (applied, expected) = match (application.as_str(), key.as_str()) {
        ("rabbit", "consumer_timeout") => (
            consumer_timeout(value).map(|timeout| app.broker.node().set_consumer_timeout(timeout)),
            "a number of milliseconds, or undefined",
        ),
        ("rabbit", "heartbeat") => {
            (short(value).map(|seconds| settings.heartbeat_secs.set(seconds)), "0 to 65535 seconds")
        }
        ("rabbit", "default_consumer_prefetch") => {
            let count = if let Some([_, count]) = value.as_tuple() { short(count) } else { None };
            (count.map(|count| settings.default_prefetch.set(count)), "{false, Count}")
        }
        ("rabbit", "vm_memory_high_watermark") => {
            (set_watermark(app, value), "a fraction from 0 to 1, or {absolute, Size}")
        }
        ("rabbit", "disk_free_limit") => (set_disk_limit(app, value), "a size, or {mem_relative, Factor}"),
        ("rabbit", "collect_statistics_interval") => {
            let interval = value.as_integer().and_then(|ms| u64::try_from(ms).ok()).map(management::sampling_interval);
            (interval.map(|interval| settings.statistics_interval.set(interval)), "a number of milliseconds")
        }
        ("rabbitmq_management" | "rabbitmq_management_agent", "rates_mode") => {
            let mode = value.as_atom().and_then(RatesMode::from_name);
            (mode.map(|mode| settings.rates_mode.set(mode)), "none, basic or detailed")
        }
        ("rabbitmq_prometheus", "return_per_object_metrics") => {
            (value.as_boolean().map(|is_on| settings.per_object_metrics.set(is_on)), "true or false")
        }
        _ if get(app, application, key).is_some_and(|current| current.is_identical(value)) => {
            return Ok(Some(Term::atom("ok")));
        }
        _ => {
            let setting = abbreviated(&format!("{} of {}", args[1], args[0]));
            return Err(Error::Refused(format!(
                "{setting} cannot be changed at run time. If WarrenMQ supports the setting, set it in the configuration \
                 file and restart the node"
            )));
        }
    };
    applied.ok_or_else(|| Error::Refused(format!("invalid value for {key}: expected {expected}")))?;
    tracing::info!(key, value = abbreviated(&value.to_string()), "setting changed until the next restart");
    Ok(Some(Term::atom("ok")))
}

/// Zero disables the timeout.
fn consumer_timeout(value: &Term) -> Option<Duration> {
    if matches!(value.as_atom(), Some("undefined" | "infinity" | "false")) {
        return Some(Duration::ZERO);
    }
    let milliseconds = u64::try_from(value.as_integer()?).ok()?;
    Some(Duration::from_millis(if milliseconds > MAX_CONSUMER_TIMEOUT_MS { 0 } else { milliseconds }))
}

/// A number of bytes, or a string such as `"2GB"`.
fn size(value: &Term) -> Option<u64> {
    value.as_integer().map_or_else(|| parse_size(value.as_name()?).ok(), |bytes| bytes.try_into().ok())
}

fn set_watermark(app: &App, value: &Term) -> Option<()> {
    let watermark = match value.as_tuple() {
        Some([Term::Atom(form), bytes]) if form == "absolute" => Watermark::Absolute(size(bytes)?),
        _ => Watermark::Relative(value.as_number().filter(|share| (0.0..=1.0).contains(share))?),
    };
    app.facts.run_time.apply_watermark(app.broker.settings(), watermark);
    app.broker.node().alarms().check();
    Some(())
}

fn set_disk_limit(app: &App, value: &Term) -> Option<()> {
    let limit = match value.as_tuple() {
        Some([Term::Atom(form), factor]) if form == "mem_relative" => {
            DiskLimit::Relative(factor.as_number().filter(|factor| *factor >= 0.0)?)
        }
        _ => DiskLimit::Absolute(size(value)?),
    };
    app.facts.run_time.apply_disk_limit(app.broker.settings(), limit);
    app.broker.node().alarms().check();
    Some(())
}
