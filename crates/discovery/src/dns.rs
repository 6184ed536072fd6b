//! Nodes that share a name in DNS: each of its addresses is one of them. The system's resolver is asked, so `/etc/hosts` counts, too.
//!
//! DNS knows no order in which nodes came, so that of their addresses is taken: it is the same for all.

use std::net::{IpAddr, SocketAddr};

use tokio::net::lookup_host;

use crate::{Error, Own, Peer};

/// The keys `cluster_formation.dns`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsSettings {
    /// The name that all nodes share.
    pub hostname: String,
}

#[derive(Debug)]
pub(crate) struct Dns {
    hostname: String,
    /// At which other nodes are, as this one is.
    port: u16,
}

impl Dns {
    pub(crate) fn new(settings: DnsSettings, own: &Own) -> Self {
        let port = own.address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        Self { hostname: settings.hostname, port: port.unwrap_or(25672) }
    }

    pub(crate) async fn nodes(&self) -> Result<Vec<Peer>, Error> {
        let found = lookup_host((self.hostname.as_str(), self.port)).await;
        let addresses = addresses(&self.hostname, found.map(Iterator::collect))?;
        let own: Vec<IpAddr> = if_addrs::get_if_addrs()
            .map_err(|error| {
                Error::Settings(format!(
                    "cannot list the local IP addresses: {error}. A systemd unit must allow AF_NETLINK"
                ))
            })?
            .iter()
            .map(if_addrs::Interface::ip)
            .collect();
        Ok(sorted(addresses, &own))
    }
}

/// How glibc, musl and the BSDs report that a name has no address. The standard library passes on only the resolver's text.
const NO_SUCH_NAME: [&str; 4] = ["not known", "No address associated", "does not resolve", "no usable address"];

/// Whether a lookup failed because the name does not exist, and not because DNS is unavailable.
pub fn is_no_such_name(error: &std::io::Error) -> bool {
    let reason = error.to_string();
    NO_SUCH_NAME.iter().any(|text| reason.contains(text))
}

/// A name that does not exist has no nodes yet. After any other failure nodes may exist, and this one must not found a cluster.
fn addresses(hostname: &str, found: std::io::Result<Vec<SocketAddr>>) -> Result<Vec<SocketAddr>, Error> {
    match found {
        Ok(addresses) => Ok(addresses),
        Err(error) if is_no_such_name(&error) => Ok(Vec::new()),
        Err(error) => {
            Err(Error::Unreachable { url: format!("the DNS server for {hostname}"), reason: error.to_string() })
        }
    }
}

/// The nodes at these addresses. This one is there once, however many it has.
fn sorted(mut addresses: Vec<SocketAddr>, own: &[IpAddr]) -> Vec<Peer> {
    // IPv4 comes first.
    addresses.sort_unstable();
    addresses.dedup();
    let mut has_self = false;
    let nodes = addresses.into_iter().filter_map(|address| {
        let is_self = own.contains(&address.ip());
        let is_again = is_self && std::mem::replace(&mut has_self, true);
        let peer = Peer { name: address.ip().to_string(), address: address.to_string(), is_self, is_member: false };
        (!is_again).then_some(peer)
    });
    nodes.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_lookup_is_not_an_empty_list() {
        let failed = |text: &str| {
            addresses("mq", Err(std::io::Error::other(format!("failed to lookup address information: {text}"))))
        };
        assert!(failed("Name or service not known").is_ok_and(|addresses| addresses.is_empty()));
        assert!(failed("Temporary failure in name resolution").is_err());
        assert!(failed("Try again").is_err());
    }

    #[test]
    fn nodes_have_one_order_for_all() {
        let at = |text: &str| text.parse::<SocketAddr>().expect("an address");
        let addresses = vec![at("10.0.0.10:7"), at("[fd00::2]:7"), at("10.0.0.9:7"), at("10.0.0.10:7")];
        let own = ["10.0.0.10", "fd00::2"].map(|ip| ip.parse().expect("an address"));
        let found = sorted(addresses, &own);
        let found: Vec<_> = found.iter().map(|peer| (peer.address.as_str(), peer.is_self)).collect();
        assert_eq!(found, [("10.0.0.9:7", false), ("10.0.0.10:7", true)]);
    }
}
