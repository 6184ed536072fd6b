//! How a node is.

use serde_json::{Value, json};

use crate::{Admin, build_info};

impl Admin {
    /// What is known of the node itself: an object with the names of `rabbitmqctl status --formatter json`, as far as there is something
    /// behind them.
    #[must_use]
    pub fn status(&self) -> Value {
        let node = &self.node;
        let settings = node.settings();
        let vhosts = node.directory().vhosts();
        let queues: usize = vhosts.iter().map(|vhost| vhost.read().queue_count()).sum();
        let free = node.store().fs().free_bytes(node.store().dir()).unwrap_or(0);
        json!({
            "pid": std::process::id(),
            "os": "Linux",
            "uptime": node.uptime().as_secs(),
            "is_under_maintenance": node.is_in_maintenance(),
            "rabbitmq_version": settings.product_version,
            "product_name": "WarrenMQ",
            "product_version": build_info::VERSION,
            "warrenmq_commit": build_info::commit(),
            "node": settings.node_name,
            "cluster_name": node.cluster_name(),
            "data_directory": settings.data_dir.display().to_string(),
            "alarms": self.alarms(),
            "local_alarms": self.local_alarms(),
            "memory": self.memory(),
            "vm_memory_high_watermark_limit": settings.memory_high_watermark_bytes.bytes(),
            "disk_free": free,
            "disk_free_limit": settings.disk_free_limit_bytes.bytes(),
            "totals": {
                "connection_count": node.connections().count(),
                "queue_count": queues,
                "virtual_host_count": vhosts.len(),
            },
        })
    }

    /// What publishers are blocked for: `memory`, `disk`; and `frozen disk`, if one does not answer. It may be another node's.
    #[must_use]
    pub fn alarms(&self) -> Vec<&'static str> {
        self.node.alarms().all().into_iter().filter_map(|(name, is_on)| is_on.then_some(name)).collect()
    }

    /// The same, of this node alone.
    #[must_use]
    pub fn local_alarms(&self) -> Vec<&'static str> {
        self.node.alarms().local().into_iter().filter_map(|(name, is_on)| is_on.then_some(name)).collect()
    }
}
