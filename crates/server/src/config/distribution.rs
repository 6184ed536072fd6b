//! The security settings of Erlang distribution, which is RabbitMQ's inter-node transport: TLS (`-proto_dist inet_tls`) and the listening
//! interface. They apply to the inter-node connections of this broker. The `cluster.*` keys override them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use broker::tls::Cipher;
use broker::{LinkIdentity, LinkTls};

use super::advanced::{pair, scalar};
use super::settings::ClusterConfig;
use super::terms::{self, Term};
use super::{ConfigError, Place, file};

/// The key of Erlang's `kernel` application that restricts the inter-node listener to one address.
pub(super) const INTERFACE_KEY: &str = "inet_dist_use_interface";

/// Options that name the files of an identity.
const FILE_OPTIONS: [&str; 4] = ["cacertfile", "certfile", "keyfile", "password"];

/// Options that need no action. Inter-node connections always use TLS 1.3, verify the certificates of both nodes and bind the cluster secret to
/// the TLS session, which takes the place of host name verification.
const SATISFIED_OPTIONS: [&str; 15] = [
    "client_renegotiation",
    "customize_hostname_check",
    "depth",
    "dhfile",
    "fail_if_no_peer_cert",
    "hibernate_after",
    "honor_cipher_order",
    "honor_ecc_order",
    "log_alert",
    "log_level",
    "reuse_sessions",
    "secure_renegotiate",
    "server_name_indication",
    "verify",
    "versions",
];

/// The function call with which options files enable wildcard certificates. It is the only expression that such a file may contain.
const WILDCARD_MATCH: &str = "public_key:pkix_verify_hostname_match_fun(https)";

/// TLS options by side (`server` or `client`) and name.
type Options = BTreeMap<(String, String), String>;

/// The settings while they are being read.
#[derive(Debug, Default)]
pub(super) struct DistributionDraft {
    /// The transport module of `-proto_dist`, unless it is plain TCP, and where it is set.
    protocol: Option<(String, Place)>,
    options_file: Option<PathBuf>,
    options: Options,
    pub(super) interface: Option<IpAddr>,
}

impl DistributionDraft {
    /// Applies an argument of the Erlang VM. Returns `false` if it has no effect.
    ///
    /// # Errors
    /// An invalid interface address.
    pub(super) fn set_flag(&mut self, flag: &str, words: &[&str], place: &Place) -> Result<bool, String> {
        let words: Vec<&str> = words.iter().map(|word| word.trim_matches(['"', '\''])).collect();
        match (flag, words.as_slice()) {
            ("-proto_dist", [module, ..]) if !matches!(*module, "inet_tcp" | "inet6_tcp") => {
                self.protocol = Some(((*module).to_owned(), place.clone()));
            }
            ("-ssl_dist_optfile", [path, ..]) => self.options_file = Some(path.into()),
            ("-ssl_dist_opt", _) => {
                for option in words.as_chunks::<2>().0 {
                    let (side, name) = option[0].split_once('_').unwrap_or_default();
                    self.options.insert((side.to_owned(), name.to_owned()), option[1].to_owned());
                }
            }
            ("-kernel", _) => {
                let Some(at) = words.iter().position(|word| *word == INTERFACE_KEY) else { return Ok(false) };
                let value = terms::parse_first(&words[at + 1..].join(" ")).map(|(term, _)| term);
                self.set_interface(&value.unwrap_or(Term::List(Vec::new())))?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Applies [`INTERFACE_KEY`].
    ///
    /// # Errors
    /// The term is not an address.
    pub(super) fn set_interface(&mut self, term: &Term) -> Result<(), String> {
        let expected = || format!("{INTERFACE_KEY}: expected an IP address such as {{127,0,0,1}}");
        self.interface = Some(ip_address(term).ok_or_else(expected)?);
        Ok(())
    }

    /// Applies the settings that no `cluster.*` key overrides.
    ///
    /// # Errors
    /// TLS is requested and cannot be set up.
    pub(super) fn finish(self, cluster: &mut ClusterConfig) -> Result<(), ConfigError> {
        if let Some(interface) = self.interface.filter(|_| !cluster.has_explicit_address) {
            cluster.listen.set_ip(interface);
            cluster.has_explicit_address = true;
        }
        let Some((module, place)) = self.protocol.filter(|_| cluster.tls.certificate.is_none()) else { return Ok(()) };
        let tls = link_tls(&module, self.options_file.as_deref(), self.options).map_err(|problem| {
            let remedy = "Set cluster.ssl_options.cacertfile, .certfile and .keyfile to encrypt inter-node connections";
            ConfigError::new(place, format!("-proto_dist {module}: {problem}. {remedy}"))
        })?;
        cluster.tls.from_erlang = Some(tls);
        Ok(())
    }
}

/// An address in Erlang's form: a tuple of four bytes, or of eight 16-bit groups.
pub(super) fn ip_address(term: &Term) -> Option<IpAddr> {
    fn numbers<T: TryFrom<i64>, const N: usize>(parts: &[Term]) -> Option<[T; N]> {
        let number = |part: &Term| if let Term::Integer(number) = part { T::try_from(*number).ok() } else { None };
        parts.iter().map(number).collect::<Option<Vec<T>>>()?.try_into().ok()
    }
    let Term::Tuple(_, parts) = term else { return None };
    numbers::<u8, 4>(parts).map(IpAddr::from).or_else(|| numbers::<u16, 8>(parts).map(IpAddr::from))
}

fn link_tls(module: &str, options_file: Option<&Path>, mut options: Options) -> Result<LinkTls, String> {
    if !matches!(module, "inet_tls" | "inet6_tls") {
        return Err("this transport is not supported".to_owned());
    }
    if let Some(path) = options_file {
        options.extend(read_options(path).map_err(|problem| format!("{}: {problem}", path.display()))?);
    }
    let is_supported =
        |name: &str| name == "ciphers" || FILE_OPTIONS.contains(&name) || SATISFIED_OPTIONS.contains(&name);
    if let Some((side, name)) = options.keys().find(|(_, name)| !is_supported(name)) {
        return Err(format!("the {side} option {name} is not supported"));
    }
    let get = |side: &str, name: &str| options.get(&(side.to_owned(), name.to_owned()));
    let identity = |side: &str, other: &str| {
        let missing = |name: &str| format!("neither -ssl_dist_optfile nor -ssl_dist_opt sets {name}");
        let authority = get(side, "cacertfile").or(get(other, "cacertfile")).ok_or_else(|| missing("cacertfile"))?;
        // A client without a certificate of its own presents that of the server.
        let owner = if get(side, "certfile").is_some() { side } else { other };
        let certificate = get(owner, "certfile").ok_or_else(|| missing("certfile"))?;
        let key = get(owner, "keyfile").unwrap_or(certificate);
        let password = get(owner, "password").cloned();
        Ok::<_, String>(LinkIdentity {
            authority: authority.into(),
            certificate: certificate.into(),
            key: key.into(),
            password,
            ciphers: get(side, "ciphers").map(|list| tls13_ciphers(list)).unwrap_or_default(),
        })
    };
    Ok(LinkTls { server: identity("server", "client")?, client: identity("client", "server")? })
}

/// The TLS 1.3 suites in a colon-separated cipher list. Inter-node connections do not use older versions.
fn tls13_ciphers(list: &str) -> Vec<Cipher> {
    list.split(':').filter_map(Cipher::from_name).filter(|cipher| cipher.is_of_tls13()).collect()
}

/// Reads the file of `-ssl_dist_optfile`: `[{server, [OPTIONS]}, {client, [OPTIONS]}].`
fn read_options(path: &Path) -> Result<Options, String> {
    let parsed = terms::parse_file(&file::read(path)?.replace(WILDCARD_MATCH, "https"));
    let parsed = parsed.map_err(|error| format!("line {}: expected {}", error.line, error.expected))?;
    let malformed = || "expected [{server, [...]}, {client, [...]}]".to_owned();
    let Term::List(sides) = parsed else { return Err(malformed()) };
    let mut options = Options::new();
    for side in &sides {
        let Some((_, side, Term::List(items))) = pair(side) else { return Err(malformed()) };
        for item in items {
            let (_, name, value) = pair(item).ok_or_else(malformed)?;
            let value = match value {
                Term::List(names) if name == "ciphers" => names.iter().filter_map(scalar).collect::<Vec<_>>().join(":"),
                _ => scalar(value).unwrap_or_default(),
            };
            options.insert((side.to_owned(), name.to_owned()), value);
        }
    }
    Ok(options)
}
