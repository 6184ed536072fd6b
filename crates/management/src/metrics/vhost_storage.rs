//! The storage usage of virtual hosts.

use admin::{Admin, VhostSelection};

use super::families::{Families, Kind};

/// The aggregated endpoint has only the virtual hosts with a storage limit, whose usage is known without a survey.
pub(super) async fn add(families: &mut Families, mut admin: Admin, is_aggregated: bool) {
    let selection = if is_aggregated { VhostSelection::Limited } else { VhostSelection::All };
    let usage = admin.vhost_storage_bytes(&selection).await;
    let samples = usage.iter().map(|(vhost, &bytes)| (vec![("vhost", vhost.as_str())], bytes as f64));
    let help = "Size of a virtual host's messages in the whole cluster, as max-storage-bytes counts it";
    families.add_whole("warrenmq_vhost_storage_bytes".to_owned(), Kind::Gauge, help, samples);
}
