//! One of the two brokers: where it is, what it is, and a user there for the time of the migration.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use serde_json::{Value, json};
use shovel::{Connecting, Error, Mechanism, Network, TlsOptions, Uri};
use tokio_rustls::rustls::ClientConfig;

use crate::TlsLoader;
use crate::api::{Address, Api, ApiError, part};
use crate::definitions::Definitions;

/// The user that the migration has at both brokers: with access to all virtual hosts, and the right to pass on what others have published. It goes at the end.
pub(crate) const OWN_USER: &str = "warrenmq-migrate";
/// What connections are called in the brokers' listings.
pub(crate) const CONNECTION_NAME: &str = "warrenmq migrate";
/// Of connections on which now and then something is asked: a broker with much to do takes half a minute for other answers meanwhile, and waits for twice this before it hangs up.
const QUIET_HEARTBEAT_S: u16 = 60;
/// Bytes of its password before they are text.
const PASSWORD_BYTES: usize = 24;

/// How brokers are reached: never without a socket.
#[derive(Clone, Copy)]
pub(crate) struct Sockets(pub(crate) TlsLoader);

impl Network for Sockets {
    fn connect<'a>(&'a self, uri: &'a Uri, _: &'a str) -> Connecting<'a> {
        Box::pin(async move { Err(Error::Impossible(format!("{uri} has no host"))) })
    }

    fn tls(&self, options: &TlsOptions) -> Result<Arc<ClientConfig>, String> {
        (self.0)(options)
    }

    fn cluster_name(&self) -> String {
        String::new()
    }
}

/// What a broker says of itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct Facts {
    /// `RabbitMQ 3.10.8`
    pub(crate) product: String,
    pub(crate) cluster_name: String,
    /// What tells its cluster from others, whatever they are called.
    pub(crate) cluster_id: String,
    /// It takes messages with all that they had.
    pub(crate) is_warren: bool,
    pub(crate) exchange_types: BTreeSet<String>,
    /// Protocols that clients speak to it.
    pub(crate) protocols: BTreeSet<String>,
    /// Free on the disk of the node that has the least, in bytes, if it says so.
    pub(crate) disk_free: Option<u64>,
    /// How long the node runs that was started last.
    pub(crate) uptime: Duration,
}

/// A broker.
#[derive(Clone, Debug)]
pub(crate) struct Side {
    /// `RabbitMQ` or `WarrenMQ`, as people are told of it.
    pub(crate) name: &'static str,
    /// As the command line names it.
    uri: Uri,
    pub(crate) api: Api,
    pub(crate) facts: Facts,
    /// The password of the migration's user, once there is one.
    own: Option<String>,
}

impl Side {
    /// Asks a broker what it is.
    ///
    /// # Errors
    /// It cannot be asked, with what to do about it.
    pub(crate) async fn reach(
        name: &'static str,
        uri: &str,
        api: Option<&str>,
        tls: TlsLoader,
    ) -> anyhow::Result<Self> {
        let text = if uri.contains("://") { uri.to_owned() } else { format!("amqp://{uri}") };
        let uri =
            Uri::parse(&text, "/").map_err(|_| anyhow::anyhow!("{name}: expected amqp://USER:PASSWORD@HOST:PORT"))?;
        if uri.remote.is_none() {
            bail!("{name}: {uri} has no host");
        }
        let address = match api {
            Some(text) => Address::parse(text).map_err(anyhow::Error::msg)?,
            None => Address::beside(&uri),
        };
        let api = Api::new(&address.or_login_of(&uri), tls).map_err(anyhow::Error::msg)?;
        let facts = match facts(&api).await {
            Ok(facts) => facts,
            Err(error) => bail!("{name}: {error}\n{}", cure(&error, &api)),
        };
        Ok(Self { name, uri, api, facts, own: None })
    }

    /// Where a virtual host is, for the migration's user if there is one.
    pub(crate) fn uris(&self, vhost: &str) -> [Uri; 1] {
        let mut uri = self.uri.clone();
        vhost.clone_into(&mut uri.vhost);
        if let Some(password) = &self.own {
            (uri.user, uri.password) = (Some(OWN_USER.to_owned()), Some(password.clone()));
            uri.mechanisms = vec![Mechanism::Plain, Mechanism::AmqPlain];
        }
        [uri]
    }

    /// The same for a connection that is silent between two questions.
    pub(crate) fn quiet_uris(&self, vhost: &str) -> [Uri; 1] {
        let [mut uri] = self.uris(vhost);
        uri.heartbeat_s = QUIET_HEARTBEAT_S;
        [uri]
    }

    /// Makes the migration's user. From then on it is the one that asks: the login of the command line may change with the definitions.
    ///
    /// # Errors
    /// The broker does not want to.
    pub(crate) async fn make_user(&mut self, vhosts: &[String]) -> anyhow::Result<()> {
        // The second time, after a broker did not answer, it is this user who asks, and its password must stay.
        let password = match &self.own {
            Some(password) => password.clone(),
            None => {
                // With the user of a migration that was killed its connections end, and with them what they still had to say.
                match self.delete_user().await {
                    Err(error) if !error.is_not_found() => return Err(error.into()),
                    _ => random_password()?,
                }
            }
        };
        let user = json!({"password": password, "tags": "administrator,impersonator"});
        let made = self.api.put(&format!("users/{OWN_USER}"), &user).await;
        made.with_context(|| format!("{}: cannot create the user {OWN_USER}", self.name))?;
        self.let_in(vhosts).await?;
        let own = self.api.by(OWN_USER, &password);
        match own.get("whoami").await {
            Ok(_) => (self.api, self.own) = (own, Some(password)),
            Err(error) if error.may_pass() => return Err(error.into()),
            // Where users come from elsewhere alone nobody knows this one.
            Err(_) => {}
        }
        Ok(())
    }

    /// Gives the user access to virtual hosts.
    ///
    /// # Errors
    /// The broker does not want to.
    pub(crate) async fn let_in(&self, vhosts: &[String]) -> anyhow::Result<()> {
        let all = json!({"configure": ".*", "write": ".*", "read": ".*"});
        for vhost in vhosts {
            let path = format!("permissions/{}/{OWN_USER}", part(vhost));
            let given = self.api.put(&path, &all).await;
            given.with_context(|| format!("{}: cannot grant access to vhost {vhost}", self.name))?;
        }
        Ok(())
    }

    /// Whether the broker lets the migration publish for others.
    pub(crate) fn may_impersonate(&self) -> bool {
        self.own.is_some()
    }

    /// Deletes the migration's user.
    pub(crate) async fn delete_user(&self) -> Result<(), ApiError> {
        self.api.delete(&format!("users/{OWN_USER}")).await.map(drop)
    }

    /// Names of the broker's virtual hosts.
    pub(crate) async fn vhosts(&self) -> Result<Vec<String>, ApiError> {
        let listed = self.api.get("vhosts?columns=name").await?;
        let names = listed.as_array().into_iter().flatten().filter_map(|vhost| vhost["name"].as_str());
        Ok(names.map(str::to_owned).collect())
    }

    /// Connections of clients, as people know them: where from, and who. A broker's own shovels are none: they change over when the last client has left.
    pub(crate) async fn clients(&self, vhosts: &[String], shovels: &Definitions) -> Result<Vec<String>, ApiError> {
        // As both brokers call them.
        let name_of = |(_, shovel): (_, &Value)| format!("Shovel {}", shovel["name"].as_str().unwrap_or_default());
        let shovels: BTreeSet<String> = shovels.iter().map(name_of).collect();
        let listed = self.api.get("connections?columns=vhost,user,peer_host,peer_port,client_properties").await?;
        let is_client = |row: &&Value| {
            let vhost = row["vhost"].as_str().unwrap_or_default();
            // Rows of connections that are just closed say nothing, and those within a broker have no peer.
            row["peer_host"].is_string()
                && row["user"] != OWN_USER
                && row["client_properties"]["connection_name"]
                    .as_str()
                    .is_none_or(|name| name != CONNECTION_NAME && !shovels.contains(name))
                && (vhosts.is_empty() || vhosts.iter().any(|meant| meant == vhost))
        };
        let described = |row: &Value| {
            let name = row["client_properties"]["connection_name"].as_str();
            let name = name.or_else(|| row["user"].as_str()).unwrap_or_default();
            format!("{} ({name})", row["peer_host"].as_str().unwrap_or_default())
        };
        Ok(listed.as_array().into_iter().flatten().filter(is_client).map(described).collect())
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
    let nodes = api.get("nodes?columns=disk_free,uptime").await.unwrap_or_default();
    let least = |figure: &str| nodes.as_array().into_iter().flatten().filter_map(|node| node[figure].as_u64()).min();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let names = |section: &str, field: &str| -> BTreeSet<String> {
        overview[section].as_array().into_iter().flatten().map(|item| text(&item[field])).collect()
    };
    let cluster_id = match api.get("global-parameters/internal_cluster_id").await {
        Ok(parameter) => text(&parameter["value"]),
        Err(error) if error.is_not_found() => text(&overview["cluster_name"]),
        Err(error) => return Err(error),
    };
    let product = if is_warren { "WarrenMQ" } else { overview["product_name"].as_str().unwrap_or("RabbitMQ") };
    let version = overview["product_version"].as_str().or_else(|| overview["rabbitmq_version"].as_str());
    Ok(Facts {
        // What a WarrenMQ says is the version of RabbitMQ that it stands for.
        product: if is_warren { product.to_owned() } else { format!("{product} {}", version.unwrap_or_default()) },
        cluster_name: text(&overview["cluster_name"]),
        cluster_id,
        is_warren,
        exchange_types: names("exchange_types", "name"),
        protocols: names("listeners", "protocol"),
        disk_free: least("disk_free"),
        uptime: Duration::from_millis(least("uptime").unwrap_or_default()),
    })
}

/// What to do about an API that does not answer as it should.
fn cure(error: &ApiError, api: &Api) -> String {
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
