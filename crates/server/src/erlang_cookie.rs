//! The Erlang cookie as the cluster secret, so that a node list and a cookie are enough to form a cluster.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use crate::config::{Config, Environment};

/// Shortest cookie in bytes, that of the cluster's secret: who may listen to a link can try all shorter ones.
const MIN_BYTES: usize = 16;
/// Random bytes of one that a node makes.
const SECRET_BYTES: usize = 32;
/// Enough of a file to see that its cookie is not too short.
const MAX_READ_BYTES: u64 = 1024;
/// The file in the data directory with the cookie of the environment.
const FILE: &str = "cookie";
/// Where RabbitMQ's packages and images have theirs.
pub(crate) const USUAL_FILE: &str = "/var/lib/rabbitmq/.erlang.cookie";
/// The file in the data directory with the value of `-setcookie`.
const ARGUMENT_FILE: &str = "cookie-argument";

/// A configured Erlang cookie.
enum Cookie<'a> {
    /// `source` names it in messages. The node stores it in `file`, in its data directory.
    Value {
        source: &'static str,
        value: &'a str,
        file: &'static str,
    },
    File(PathBuf),
}

impl<'a> Cookie<'a> {
    /// The cookie from the first source that has one.
    fn find(environment: &'a Environment) -> Option<Self> {
        let value = |source, value: Option<&'a str>, file| Some(Self::Value { source, value: value?.trim(), file });
        let file = |path: Option<PathBuf>| path.filter(|path| File::open(path).is_ok()).map(Self::File);
        value("RABBITMQ_ERLANG_COOKIE", environment.erlang_cookie(), FILE)
            .or_else(|| value("the value of -setcookie", environment.cookie_argument(), ARGUMENT_FILE))
            .or_else(|| file(Some(USUAL_FILE.into())))
            .or_else(|| file(home_file()))
    }

    /// Explains why the cookie cannot be the cluster secret.
    fn rejection(&self) -> Option<String> {
        let source = match self {
            Self::Value { source, value, .. } => (value.len() < MIN_BYTES).then(|| (*source).to_owned())?,
            Self::File(path) => (!is_good(path)).then(|| path.display().to_string())?,
        };
        Some(format!(
            "{source} is too short to serve as the cluster secret: it must be at least {MIN_BYTES} bytes long. Generate one \
             (head -c 32 /dev/urandom | base64), set it on all nodes and restart them"
        ))
    }

    /// Whether a different secret in the data directory takes precedence. Earlier releases ignored the home
    /// directory, so the node's cluster may use a generated secret.
    fn is_overridden(&self, data_dir: &Path) -> bool {
        let own = match self {
            Self::File(path) if path != Path::new(USUAL_FILE) => read(path).unwrap_or_default(),
            _ => return false,
        };
        read(&data_dir.join(FILE)).is_ok_and(|stored| stored.len() >= MIN_BYTES && stored != own)
    }
}

/// Whether the node has data, and other nodes may share its secret.
pub(crate) fn is_cluster_member(config: &Config) -> bool {
    let (cluster, data_dir) = (&config.cluster, &config.data_dir);
    let has_peers = !cluster.peers.is_empty() || cluster.discovery.is_some() || cluster.founder.is_some();
    !broker::is_unused(data_dir) && (has_peers || broker::has_grown(data_dir))
}

/// Ignores `-setcookie` on a cluster member that has only ever used a cookie file, and returns a warning. Earlier releases ignored
/// the argument, so adopting it during a rolling upgrade would disconnect the node from its cluster.
pub(crate) fn keep_member_secret(environment: &mut Environment, data_dir: &Path) -> Option<String> {
    let Cookie::Value { value, file: ARGUMENT_FILE, .. } = Cookie::find(environment)? else { return None };
    let generated = broker::has_grown(data_dir).then(|| data_dir.join(FILE));
    let file = std::iter::once(PathBuf::from(USUAL_FILE)).chain(generated).find(|file| is_good(file))?;
    if data_dir.join(ARGUMENT_FILE).exists() || read(&file).ok()? == value.as_bytes() {
        return None;
    }
    environment.ignore_cookie_argument();
    Some(format!(
        "-setcookie is ignored, because this node's cluster uses the secret in {}. To change the secret, stop all nodes, \
         delete that file on each, and start them",
        file.display()
    ))
}

/// The cookie file of the current user.
pub(crate) fn home_file() -> Option<PathBuf> {
    std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".erlang.cookie"))
}

/// The file with the cookie. `None`: there is none.
///
/// # Errors
/// It is too short, or cannot be stored.
pub(crate) fn secret_file(environment: &Environment, data_dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    match Cookie::find(environment) {
        None => Ok(None),
        Some(Cookie::File(path)) => Ok(Some(path)),
        Some(Cookie::Value { source, value, file }) => {
            ensure!(
                value.len() >= MIN_BYTES,
                "{source} is used as the cluster secret and must be at least {MIN_BYTES} bytes long. Generate \
                 one (head -c 32 /dev/urandom | base64) and set it on all nodes"
            );
            keep(&data_dir.join(file), value)?;
            Ok(Some(data_dir.join(file)))
        }
    }
}

/// Makes a new file: an old one may be somebody else's to write.
fn keep(file: &Path, secret: &str) -> anyhow::Result<()> {
    let _ = std::fs::remove_file(file);
    let made = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file);
    let kept = made.and_then(|mut made| made.write_all(secret.as_bytes()).and_then(|()| made.sync_all()));
    kept.with_context(|| format!("cannot store the cluster secret in {}", file.display()))
}

/// The secret of a node that was given none, which it makes by itself: Erlang's cookie, if it has one that is good enough, as with RabbitMQ.
///
/// # Errors
/// It cannot be kept.
pub(crate) fn own_secret_file(environment: &Environment, data_dir: &Path) -> anyhow::Result<PathBuf> {
    if let Some(file) = good_secret_file(environment, data_dir) {
        return Ok(file);
    }
    let file = data_dir.join(FILE);
    // One that a crash has cut off is made anew.
    if !is_good(&file) {
        let mut secret = [0; SECRET_BYTES];
        getrandom::fill(&mut secret)
            .map_err(|error| anyhow::anyhow!("cannot get random bytes from the operating system: {error}"))?;
        keep(&file, &BASE64_STANDARD.encode(secret))?;
    }
    Ok(file)
}

/// The same for a node that can be alone: others can join it if it has a cookie that is good enough.
pub(crate) fn good_secret_file(environment: &Environment, data_dir: &Path) -> Option<PathBuf> {
    Cookie::find(environment).filter(|cookie| !cookie.is_overridden(data_dir))?;
    secret_file(environment, data_dir).ok()?.filter(|file| is_good(file))
}

/// Explains why the configured Erlang cookie is not used as the cluster secret. `None`: it is usable, or there is none.
pub(crate) fn rejection(environment: &Environment) -> Option<String> {
    Cookie::find(environment)?.rejection()
}

/// Whether the secret in the data directory takes precedence over a usable Erlang cookie.
pub(crate) fn is_overridden(environment: &Environment, data_dir: &Path) -> bool {
    Cookie::find(environment).is_some_and(|cookie| cookie.rejection().is_none() && cookie.is_overridden(data_dir))
}

/// Whether the environment shows that other hosts are meant to reach the inter-node port.
pub(crate) fn announces_cluster(environment: &Environment) -> bool {
    environment.erlang_cookie().is_some()
        || (environment.cookie_argument().is_some() && rejection(environment).is_none())
}

fn is_good(file: &Path) -> bool {
    check_file(file).is_ok()
}

/// Checks the cookie like [`secret_file`], but writes nothing. Returns the file that a node would use.
///
/// # Errors
/// The cookie is missing or too short.
pub(crate) fn check(environment: &Environment, data_dir: &Path) -> anyhow::Result<PathBuf> {
    let path = match Cookie::find(environment) {
        Some(Cookie::Value { source, value, file }) => {
            ensure!(value.len() >= MIN_BYTES, "{source} is shorter than {MIN_BYTES} bytes");
            return Ok(data_dir.join(file));
        }
        Some(Cookie::File(path)) => path,
        None => USUAL_FILE.into(),
    };
    let missing =
        "a cluster requires a secret in cluster.secret_file, RABBITMQ_ERLANG_COOKIE or the Erlang cookie file";
    check_file(&path).context(missing).map(|()| path)
}

/// The start of a cookie file, without surrounding white space.
fn read(file: &Path) -> std::io::Result<Vec<u8>> {
    let mut cookie = Vec::new();
    File::open(file)?.take(MAX_READ_BYTES).read_to_end(&mut cookie)?;
    Ok(cookie.trim_ascii().to_vec())
}

/// Checks that a file contains a usable cluster secret.
///
/// # Errors
/// The file is unreadable or too short.
pub(crate) fn check_file(file: &Path) -> anyhow::Result<()> {
    let cookie = read(file).with_context(|| format!("cannot read {}", file.display()))?;
    ensure!(cookie.len() >= MIN_BYTES, "{} is shorter than {MIN_BYTES} bytes", file.display());
    Ok(())
}
