//! The host names of clients, for `reverse_dns_lookups`. Listings start the lookups, so a slow DNS server never delays a client.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// The most concurrent lookups. Each blocks a thread.
const MAX_LOOKUPS: usize = 8;
/// How long a listing waits for new names. It is shorter than the timeout of a listing that another node has requested.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);

/// A cache with one entry for each address that had a connection at the last listing.
#[derive(Debug)]
pub(crate) struct HostNames {
    names: Mutex<BTreeMap<IpAddr, Arc<OnceLock<String>>>>,
    lookups: Arc<Semaphore>,
}

impl HostNames {
    pub(crate) fn new() -> Self {
        Self { names: Mutex::default(), lookups: Arc::new(Semaphore::new(MAX_LOOKUPS)) }
    }

    /// The host name if it is known, and otherwise the address.
    pub(crate) fn get(&self, address: IpAddr) -> String {
        self.names.lock().get(&address).and_then(|name| name.get().cloned()).unwrap_or_else(|| address.to_string())
    }

    /// Resolves the new addresses and evicts all that are not given. A slow lookup continues in the background.
    pub(crate) async fn refresh(&self, addresses: BTreeSet<IpAddr>) {
        self.names.lock().retain(|address, _| addresses.contains(address));
        let mut tasks = Vec::new();
        for address in addresses {
            self.names.lock().entry(address).or_insert_with(|| {
                let name = Arc::<OnceLock<String>>::default();
                let (entry, lookups) = (Arc::downgrade(&name), Arc::clone(&self.lookups));
                tasks.push(tokio::spawn(async move {
                    let _permit = lookups.acquire().await;
                    let Some(entry) = entry.upgrade() else { return };
                    if let Ok(Ok(name)) = tokio::task::spawn_blocking(move || dns_lookup::lookup_addr(&address)).await {
                        let _ = entry.set(name);
                    }
                }));
                name
            });
        }
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        for task in tasks {
            let _ = timeout_at(deadline, task).await;
        }
    }
}
