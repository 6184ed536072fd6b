//! What all who administer a node share.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use node::Node;
use parking_lot::Mutex;
use stream_connection::Streaming;
use tls::TlsAcceptor;

use crate::Row;
use crate::actions::MessageActions;
use crate::backups::BackupSessions;
use crate::elsewhere::Orders;
use crate::host_names::HostNames;
use crate::order_origin::AwaitedOrders;
use crate::problems::queues::Backlogs;

/// The administration of a node: what outlives a single [`Admin`](crate::Admin).
#[derive(Debug)]
pub struct Administration {
    pub(crate) node: Arc<Node>,
    pub(crate) streaming: Arc<Streaming>,
    /// Carries out what operators at other nodes want of this one.
    orders: OnceLock<Weak<dyn Orders>>,
    /// The commands that this node has forwarded, and whose clients still wait.
    pub(crate) awaited_orders: AwaitedOrders,
    /// What operators have done with messages on this node.
    pub(crate) message_actions: MessageActions,
    /// Queues that had messages and no consumer at the last look for problems.
    pub(crate) backlogs: Mutex<Backlogs>,
    /// The bytes that each virtual host with a storage limit used at the last poll.
    pub(crate) storage_usage: Mutex<BTreeMap<String, u64>>,
    /// What clients and others are shown, by what it is for.
    pub(crate) certificates: parking_lot::Mutex<Vec<(String, Arc<TlsAcceptor>)>>,
    /// Those that this node runs, as soon as it is ready.
    pub(crate) shovels: OnceLock<Arc<shovel::Shovels>>,
    /// What is to be told of the process around the node.
    pub(crate) facts: parking_lot::Mutex<Row>,
    /// The host names of this node's clients.
    pub(crate) host_names: HostNames,
    /// Held by the backup or restore that is running.
    pub(crate) transfer: tokio::sync::Mutex<()>,
    /// Held by the `drain` or `revive` that is running.
    pub(crate) maintenance: tokio::sync::Mutex<()>,
    /// This node's parts of the backups that other nodes coordinate.
    pub(crate) backup_sessions: BackupSessions,
}

impl Administration {
    /// That of a node which has just started.
    pub fn new(node: Arc<Node>, streaming: Arc<Streaming>) -> Self {
        Self {
            node,
            streaming,
            orders: OnceLock::new(),
            awaited_orders: AwaitedOrders::default(),
            message_actions: MessageActions::default(),
            backlogs: Mutex::default(),
            storage_usage: Mutex::default(),
            certificates: parking_lot::Mutex::default(),
            shovels: OnceLock::new(),
            facts: parking_lot::Mutex::default(),
            host_names: HostNames::new(),
            transfer: tokio::sync::Mutex::new(()),
            maintenance: tokio::sync::Mutex::new(()),
            backup_sessions: BackupSessions::default(),
        }
    }

    /// The node.
    #[inline]
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Names who carries out what operators at other nodes want of this one, for as long as that lives. The first one stays.
    pub fn take_orders(&self, orders: Weak<dyn Orders>) {
        let _ = self.orders.set(orders);
    }

    pub(crate) fn orders(&self) -> Option<Arc<dyn Orders>> {
        self.orders.get()?.upgrade()
    }
}
