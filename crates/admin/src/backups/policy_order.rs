//! Selects the policies that a restore imports, and their order.
//!
//! Each policy takes effect as soon as it is set. A general limit that precedes its exemption would empty the exempt queues, so every
//! intermediate state is checked.

use std::sync::Arc;

use amqp::FieldTable;
use serde_json::Value;
use topology::policy::{Author, Policy};
use topology::{QueueRecord, Topology};

use super::forecast::{RestoredPolicy, removes_more};
use super::plan::total;
use crate::Admin;

/// A policy of the backup, with the existing objects that it can affect.
pub(super) struct Candidate<'a> {
    pub(super) section: &'a str,
    pub(super) item: &'a Value,
    restored: RestoredPolicy,
    overwritten: Option<Policy>,
    pub(super) queues: Vec<Arc<QueueRecord>>,
    /// The exchanges that have an alternate exchange: the name, the arguments, and that exchange.
    pub(super) exchanges: Vec<(Arc<str>, FieldTable, Box<str>)>,
}

impl<'a> Candidate<'a> {
    /// Returns `None` if the item is not a valid policy.
    pub(super) fn new(current: &Topology, section: &'a str, item: &'a Value) -> Option<Self> {
        let restored = RestoredPolicy::parse(section, item)?;
        let overwritten = current.find_policy(restored.author, restored.policy.name()).cloned();
        let (mut queues, mut exchanges) = (Vec::new(), Vec::new());
        for policy in overwritten.iter().chain([&restored.policy]) {
            queues.extend(current.queues_matching(policy).cloned());
            for it in current.exchanges_matching(policy) {
                exchanges.extend(it.alternate.clone().map(|to| (Arc::clone(&it.name), it.arguments.clone(), to)));
            }
        }
        Some(Self { section, item, restored, overwritten, queues, exchanges })
    }

    fn priority(&self) -> f64 {
        self.restored.policy.priority().as_f64().unwrap_or_default()
    }
}

impl Admin {
    /// Sets the harmless candidates in `policies`. Returns them in a safe order, and a description of each other one.
    pub(super) async fn order_policies<'a>(
        &mut self,
        policies: &mut Topology,
        mut candidates: Vec<Candidate<'a>>,
    ) -> anyhow::Result<(Vec<Candidate<'a>>, Vec<String>)> {
        candidates.sort_by(|a, b| b.priority().total_cmp(&a.priority()));
        let (mut accepted, mut omissions) = (Vec::new(), Vec::new());
        // An import sets the operator policies first.
        for author in [Author::Operator, Author::User] {
            let mut pending: Vec<_> = candidates.extract_if(.., |it| it.restored.author == author).collect();
            // One policy can make another one harmless.
            loop {
                let (count, mut harms) = (pending.len(), Vec::new());
                for candidate in std::mem::take(&mut pending) {
                    if let Some(harm) = self.try_policy(policies, &candidate).await? {
                        harms.push(harm);
                        pending.push(candidate);
                    } else {
                        accepted.push(candidate);
                    }
                }
                if pending.len() == count {
                    omissions.append(&mut harms);
                    break;
                }
            }
        }
        Ok((accepted, omissions))
    }

    /// Sets a policy in `policies`, or describes the harm that it could do.
    async fn try_policy(
        &mut self,
        policies: &mut Topology,
        candidate: &Candidate<'_>,
    ) -> anyhow::Result<Option<String>> {
        let RestoredPolicy { author, policy } = &candidate.restored;
        policies.set_policy(*author, policy.clone());
        let mut stricter = candidate.queues.clone();
        stricter.retain(|it| removes_more(&it.settings, &policies.settings_for(it.kind, &it.name, &it.arguments)));
        let counts = self.counts(&stricter).await?;
        let queue = stricter.iter().zip(counts).find(|(_, counts)| total(&counts.unwrap_or_default()) > 0);
        let mut exchanges = candidate.exchanges.iter();
        let exchange =
            exchanges.find(|(name, arguments, to)| policies.alternate_for(name, arguments).as_ref() != Some(to));
        let harm = match (queue, exchange) {
            (Some((queue, _)), _) => format!("could remove the messages of queue '{}'", queue.name.escape_debug()),
            (_, Some((name, ..))) => format!("would change the alternate exchange of '{}'", name.escape_debug()),
            (None, None) => return Ok(None),
        };
        match &candidate.overwritten {
            Some(overwritten) => policies.set_policy(*author, overwritten.clone()),
            None => policies.clear_policy(*author, policy.name()),
        };
        let [name, vhost] = [policy.name(), policies.vhost()].map(str::escape_debug);
        Ok(Some(format!("policy '{name}' in vhost '{vhost}', which {harm}")))
    }
}
