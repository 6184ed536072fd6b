//! One of the two brokers: its addresses, its properties, and the temporary user of the migration.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use parking_lot::Mutex;
use serde_json::{Value, json};
use shovel::{Connecting, Error, Inspector, Mechanism, Network, Uri};

use crate::api::{Address, Api, ApiError, part};
use crate::definitions::Definitions;
use crate::options::Endpoint;

/// The temporary user on both brokers. It can access the selected virtual hosts and publish on behalf of other users.
pub(crate) const OWN_USER: &str = "warrenmq-migrate";
/// The name of the migration's connections. A deduplicating queue recognizes it, and keeps a copy that returns to it.
pub(crate) const CONNECTION_NAME: &str = "warrenmq migrate";
/// The heartbeat timeout of connections that are idle between requests. An API request in between can take half a minute.
const IDLE_HEARTBEAT_S: u16 = 60;
/// The random bytes in the temporary user's password.
const PASSWORD_BYTES: usize = 24;
/// AMQP reply codes.
const ACCESS_REFUSED: u16 = 403;
const NOT_ALLOWED: u16 = 530;

/// Connects to brokers over TCP. The migration has no local node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sockets;

impl Network for Sockets {
    fn connect<'a>(&'a self, uri: &'a Uri, _: &'a str) -> Connecting<'a> {
        Box::pin(async move { Err(Error::Impossible(format!("{uri} has no host"))) })
    }

    fn cluster_name(&self) -> String {
        String::new()
    }
}

/// What a broker reports about itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct Facts {
    /// For example, `RabbitMQ 3.10.8`.
    pub(crate) product: String,
    /// The major and minor RabbitMQ version that it is or is compatible with.
    pub(crate) version: (u32, u32),
    pub(crate) cluster_name: String,
    /// Identifies the cluster independently of its name.
    pub(crate) cluster_id: String,
    pub(crate) is_warren: bool,
    exchange_types: BTreeSet<String>,
    /// The protocols of its listeners.
    pub(crate) protocols: BTreeSet<String>,
    /// The lowest free disk space of its nodes, in bytes.
    pub(crate) disk_free: Option<u64>,
    /// The lowest uptime of its nodes.
    pub(crate) uptime: Duration,
    pub(crate) denies_transient_queues: bool,
    pub(crate) has_message_statistics: bool,
}

impl Facts {
    pub(crate) fn supports_exchange_type(&self, kind: &str) -> bool {
        let is_federation = self.is_warren && kind == "x-federation-upstream";
        self.exchange_types.is_empty() || self.exchange_types.contains(kind) || is_federation
    }

    /// Whether `basic.nack` counts towards the delivery limit of a quorum queue.
    pub(crate) fn counts_requeues(&self) -> bool {
        !self.is_warren && self.version < (4, 3)
    }
}

/// A broker.
#[derive(Clone, Debug)]
pub(crate) struct Side {
    /// `RabbitMQ` or `WarrenMQ`.
    pub(crate) name: &'static str,
    /// The URI from the command line.
    uri: Uri,
    /// The API user from the command line.
    login: String,
    pub(crate) api: Api,
    pub(crate) facts: Facts,
    /// The temporary user's password, if that user can log in.
    own_password: Option<String>,
    /// The virtual hosts that the temporary user can access.
    granted: BTreeSet<String>,
    /// While the migration has tracing enabled: the virtual host, and the request that disables it. It outlives an interrupted probe.
    pub(crate) tracing: Arc<Mutex<Option<(String, Value)>>>,
}

impl Side {
    /// Connects to a broker's management API.
    ///
    /// # Errors
    /// The endpoint is invalid or the API does not respond. The error says what to do.
    pub(crate) async fn reach(endpoint: Endpoint<'_>) -> anyhow::Result<Self> {
        let name = endpoint.name;
        let text =
            if endpoint.uri.contains("://") { endpoint.uri.to_owned() } else { format!("amqp://{}", endpoint.uri) };
        let mut uri =
            Uri::parse(&text, "/").map_err(|_| anyhow::anyhow!("{name}: expected amqp://USER:PASSWORD@HOST:PORT"))?;
        if uri.remote.is_none() {
            bail!("{name}: {uri} has no host");
        }
        let mut address = match endpoint.api {
            Some(text) => Address::parse(text).map_err(anyhow::Error::msg).context(name)?,
            None => Address::beside(&uri),
        };
        let password = endpoint.password()?;
        uri.password = uri.password.or_else(|| password.clone());
        address.password = address.password.or(password);
        let address = address.or_login_of(&uri);
        let api = Api::new(&address).map_err(anyhow::Error::msg)?;
        let facts = match facts(&api).await {
            Ok(facts) => facts,
            Err(error) => bail!("{name}: {error}\n{}", advice(&error, &api)),
        };
        let login = address.user.unwrap_or_else(|| "guest".to_owned());
        Ok(Self { name, uri, login, api, facts, own_password: None, granted: BTreeSet::new(), tracing: Arc::default() })
    }

    pub(crate) fn login(&self) -> &str {
        &self.login
    }

    /// The URI of a virtual host, with the temporary user if it exists.
    pub(crate) fn uris(&self, vhost: &str) -> [Uri; 1] {
        let mut uri = self.uri.clone();
        vhost.clone_into(&mut uri.vhost);
        if let Some(password) = &self.own_password {
            (uri.user, uri.password) = (Some(OWN_USER.to_owned()), Some(password.clone()));
            uri.mechanisms = vec![Mechanism::Plain, Mechanism::AmqPlain];
        }
        [uri]
    }

    /// The same for a connection that is idle between requests.
    pub(crate) fn quiet_uris(&self, vhost: &str) -> [Uri; 1] {
        let [mut uri] = self.uris(vhost);
        uri.heartbeat_s = IDLE_HEARTBEAT_S;
        [uri]
    }

    /// Checks that the AMQP URI leads to the same broker as the API. Unless `needs_access` is set, the operator's account may lack
    /// access to the virtual host, because the temporary user will have it.
    pub(crate) async fn check_amqp(&self, network: &Sockets, vhost: &str, needs_access: bool) -> anyhow::Result<()> {
        let (name, uris) = (self.name, self.quiet_uris(vhost));
        match Inspector::connect(network, &uris, CONNECTION_NAME).await {
            Ok(inspector) => {
                let other = inspector.cluster_name().filter(|it| *it != self.facts.cluster_name).map(str::to_owned);
                inspector.close().await;
                if let Some(other) = other {
                    let (api, cluster) = (self.api.address(), &self.facts.cluster_name);
                    bail!(
                        "{name}: {} is cluster '{other}', but the API at {api} is cluster '{cluster}'. Check both addresses",
                        self.uri
                    );
                }
                Ok(())
            }
            Err(Error::Refused { code: NOT_ALLOWED, text }) if !needs_access && !text.contains("limit") => Ok(()),
            // The credentials are in the URL of the API only.
            Err(Error::Refused { code: ACCESS_REFUSED, .. }) if !needs_access && self.uri.user.is_none() => Ok(()),
            Err(error) => bail!(
                "{name}: cannot open an AMQP connection to {}, vhost '{vhost}': {error}\nCheck the host, the port and the credentials in the URI",
                self.uri
            ),
        }
    }

    /// Creates the temporary user and switches to it, because copied definitions can change the operator's password.
    pub(crate) async fn create_user(&mut self) -> anyhow::Result<()> {
        // After a retry, the temporary user makes this request, so its password must not change.
        let password = match &self.own_password {
            Some(password) => password.clone(),
            None => {
                // Deleting the user of a killed run closes its connections, which discards what they still had to send.
                self.delete_user().await?;
                random_password()?
            }
        };
        let user = json!({"password": password, "tags": "administrator,impersonator"});
        let created = self.api.put(&format!("users/{OWN_USER}"), &user).await;
        created.with_context(|| format!("{}: cannot create the user {OWN_USER}", self.name))?;
        self.granted.clear();
        let own = self.api.by(OWN_USER, &password);
        match own.get("whoami").await {
            Ok(_) => (self.api, self.own_password) = (own, Some(password)),
            Err(error) if error.is_transient() => return Err(error.into()),
            // The broker does not use its internal user database.
            Err(_) => {}
        }
        Ok(())
    }

    /// Gives the temporary user access to the first virtual host, which has the lock, and to the selected ones.
    pub(crate) async fn grant_access(&mut self, selected: &[String]) -> anyhow::Result<()> {
        let vhosts = self.vhosts().await.context(self.name)?;
        self.granted.retain(|vhost| vhosts.contains(vhost));
        let all = json!({"configure": ".*", "write": ".*", "read": ".*"});
        for (index, vhost) in vhosts.into_iter().enumerate() {
            if (index == 0 || selected.is_empty() || selected.contains(&vhost)) && !self.granted.contains(&vhost) {
                let granted = self.api.put(&format!("permissions/{}/{OWN_USER}", part(&vhost)), &all).await;
                granted.with_context(|| format!("{}: cannot grant access to vhost {vhost}", self.name))?;
                self.granted.insert(vhost);
            }
        }
        Ok(())
    }

    /// Makes the next [`Self::grant_access`] start over, in case a virtual host was deleted and created again.
    pub(crate) fn forget_access(&mut self) {
        self.granted.clear();
    }

    /// Whether the temporary user can log in. Only it may publish on behalf of other users.
    pub(crate) fn has_own_user(&self) -> bool {
        self.own_password.is_some()
    }

    pub(crate) async fn delete_user(&self) -> Result<(), ApiError> {
        self.api.delete(&format!("users/{OWN_USER}")).await
    }

    /// The names of the broker's virtual hosts.
    pub(crate) async fn vhosts(&self) -> Result<Vec<String>, ApiError> {
        let listed = self.api.list("vhosts?columns=name").await?;
        Ok(listed.iter().filter_map(|vhost| vhost["name"].as_str()).map(str::to_owned).collect())
    }

    /// The connections of clients, each as its address and name. The broker's own shovels are excluded, because they move last.
    pub(crate) async fn clients(&self, vhosts: &[String], shovels: &Definitions) -> Result<Vec<String>, ApiError> {
        let shovels: BTreeSet<String> =
            shovels.iter().map(|(_, shovel)| format!("Shovel {}", shovel.text("name"))).collect();
        let listed = self.api.list("connections?columns=name,vhost,user,peer_host,client_properties").await?;
        let client = |row: &Value| {
            // Without statistics, RabbitMQ reports the peer only in the name. Connections within a broker have no peer.
            let peer = row["peer_host"].as_str().or_else(|| Some(row["name"].as_str()?.split_once(" -> ")?.0))?;
            let name = row["client_properties"]["connection_name"].as_str();
            let is_own =
                row["user"] == OWN_USER || name.is_some_and(|name| name == CONNECTION_NAME || shovels.contains(name));
            let is_selected = vhosts.is_empty() || vhosts.iter().any(|vhost| row["vhost"] == **vhost);
            (is_selected && !is_own)
                .then(|| format!("{peer} ({})", name.or_else(|| row["user"].as_str()).unwrap_or_default()))
        };
        Ok(listed.iter().filter_map(client).collect())
    }
}

fn random_password() -> anyhow::Result<String> {
    let mut random = [0; PASSWORD_BYTES];
    getrandom::fill(&mut random)
        .map_err(|error| anyhow::anyhow!("cannot get random bytes from the operating system: {error}"))?;
    Ok(random.iter().map(|byte| format!("{byte:02x}")).collect())
}

async fn facts(api: &Api) -> Result<Facts, ApiError> {
    let overview = api.get("overview").await?;
    let is_warren = match api.get("problems").await {
        Ok(_) => true,
        Err(error) if error.is_not_found() => false,
        Err(error) => return Err(error),
    };
    let nodes = api.list("nodes?columns=disk_free,uptime").await.unwrap_or_default();
    let lowest = |field: &str| nodes.iter().filter_map(|node| node[field].as_u64()).min();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let names = |section: &str, field: &str| -> BTreeSet<String> {
        overview[section].as_array().into_iter().flatten().map(|item| text(&item[field])).collect()
    };
    let cluster_id = match api.get("global-parameters/internal_cluster_id").await {
        Ok(parameter) => text(&parameter["value"]),
        Err(error) if error.is_not_found() => text(&overview["cluster_name"]),
        Err(error) => return Err(error),
    };
    // Releases before 3.13 have no such list.
    let deprecated = api.list("deprecated-features").await.unwrap_or_default();
    let is_denial = |feature: &Value| feature["name"] == "transient_nonexcl_queues" && feature["state"] == "denied";
    let product = overview["product_name"].as_str().unwrap_or("RabbitMQ");
    let version = text(&overview["rabbitmq_version"]);
    let mut numbers = version.split('.').map(|number| number.parse().unwrap_or_default());
    Ok(Facts {
        // WarrenMQ reports the RabbitMQ version that it is compatible with.
        product: if is_warren { "WarrenMQ".to_owned() } else { format!("{product} {version}") },
        version: (numbers.next().unwrap_or_default(), numbers.next().unwrap_or_default()),
        cluster_name: text(&overview["cluster_name"]),
        cluster_id,
        is_warren,
        exchange_types: names("exchange_types", "name"),
        protocols: names("listeners", "protocol"),
        disk_free: lowest("disk_free"),
        uptime: Duration::from_millis(lowest("uptime").unwrap_or_default()),
        denies_transient_queues: !is_warren && deprecated.iter().any(is_denial),
        has_message_statistics: overview["disable_stats"] != true && overview["rates_mode"] != "none",
    })
}

/// What to do about a failed request to the API.
fn advice(error: &ApiError, api: &Api) -> String {
    match error {
        ApiError::Unreachable(_) => format!(
            "Check that {} is the broker's management API, or specify it with --api or --to-api. On RabbitMQ, \
             `rabbitmq-plugins enable rabbitmq_management` enables the API without a restart",
            api.address()
        ),
        ApiError::Refused { status, .. } if status.as_u16() == 401 => {
            "Specify an administrator in the URI: amqp://USER:PASSWORD@HOST. guest can connect only from localhost. \
             Once a migration has started, the old broker's passwords also apply to the new broker"
                .to_owned()
        }
        ApiError::Refused { .. } => {
            "The user needs the administrator tag: `rabbitmqctl set_user_tags USER administrator`".to_owned()
        }
    }
}
