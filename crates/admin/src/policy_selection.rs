//! Switches a virtual host to RabbitMQ's rule for policies with keys that a queue's type does not support.
//!
//! RabbitMQ skips such a policy, and earlier releases apply it. A change in either direction can drop messages: a TTL starts to apply, or
//! a dead letter exchange stops applying. The rule is therefore stored per virtual host. It changes just before a policy is set, and only
//! if the change affects no stored policy. Migrated policies then behave as on RabbitMQ, and upgraded ones as before.

use std::collections::BTreeSet;

use inboxes::FeatureLevel;
use metadata::{AdminOp, SKIP_UNSUPPORTED_POLICIES, VHOST_MAKER};
use serde_json::{Map, Value};
use topology::policy::{OPERATOR_POLICY, Policy, SKIPPING_VHOSTS_FIELD};

use crate::{Admin, AdminError};

/// Whether WarrenMQ is known to have exported the document.
#[must_use]
pub fn is_own_export(document: &Map<String, Value>) -> bool {
    document.contains_key(SKIPPING_VHOSTS_FIELD) || document.get("product_name").is_some_and(|name| name == "WarrenMQ")
}

/// The virtual host of each policy and operator policy in a document. `None` stands for the default virtual host.
fn vhosts_with_policies(document: &Map<String, Value>) -> BTreeSet<Option<&str>> {
    let items = |section: &str| document.get(section).and_then(Value::as_array).into_iter().flatten();
    let operator_policies = items("parameters").filter(|item| item["component"] == OPERATOR_POLICY);
    items("policies").chain(operator_policies).map(|item| item["vhost"].as_str()).collect()
}

impl Admin {
    /// Switches a virtual host to RabbitMQ's rule if that is safe. Call it before a policy is set.
    pub(crate) async fn update_policy_selection(&mut self, vhost: &str) -> Result<(), AdminError> {
        if self.node.peers().all_support(FeatureLevel::RELAXED_VALIDATION) && self.can_switch_policy_selection(vhost) {
            let (component, name) = (VHOST_MAKER.into(), SKIP_UNSUPPORTED_POLICIES.into());
            self.change(vhost, AdminOp::SetParameter { component, name, value: "true".into() }).await?;
        }
        Ok(())
    }

    fn can_switch_policy_selection(&self, vhost: &str) -> bool {
        self.node.vhost(vhost).is_some_and(|vhost| {
            let topology = vhost.read();
            !topology.skips_unsupported_policies() && topology.can_skip_unsupported_policies()
        })
    }

    /// Refuses a policy that queues would skip if a removed node did not prevent the switch. All listed nodes are then upgraded, so the
    /// operator does not expect the earlier rule.
    pub(crate) fn check_policy_selection(&self, vhost: &str, policy: &Policy) -> Result<(), AdminError> {
        let (peers, level) = (self.node.peers(), FeatureLevel::RELAXED_VALIDATION);
        if let Some(key) = policy.skipped_key()
            && peers.members().into_iter().all(|member| peers.peer_supports(member, level))
            && let Some(node) = peers.member_below(level)
            && self.can_switch_policy_selection(vhost)
        {
            return Err(AdminError::Invalid(format!(
                "node {node} would apply this policy to queues that do not support '{key}'. Wait until its removal has completed, or \
                 restrict the policy to one queue type"
            )));
        }
        Ok(())
    }

    /// Prepares the virtual hosts for the policies of a document. An export from WarrenMQ keeps the rule that it was made with.
    pub(crate) async fn import_policy_selection(&mut self, document: &Map<String, Value>) -> Result<(), AdminError> {
        let listed = document.get(SKIPPING_VHOSTS_FIELD).and_then(Value::as_array).into_iter().flatten();
        let listed: BTreeSet<&str> = listed.filter_map(Value::as_str).collect();
        let default_vhost = self.node.settings().default_vhost.clone();
        for vhost in vhosts_with_policies(document) {
            let vhost = vhost.unwrap_or(&default_vhost);
            if !is_own_export(document) || listed.contains(vhost) {
                self.update_policy_selection(vhost).await?;
            }
        }
        Ok(())
    }

    /// Records the rule of each virtual host in an export that has policies.
    pub(crate) fn export_policy_selection(&self, document: &mut Value) {
        let vhosts = document.as_object().map(vhosts_with_policies).unwrap_or_default();
        if !vhosts.is_empty() {
            let skipping = vhosts.into_iter().flatten().filter(|vhost| self.skips_unsupported_policies(vhost));
            let skipping: Value = skipping.collect();
            document[SKIPPING_VHOSTS_FIELD] = skipping;
        }
    }

    /// Whether the queues of a virtual host skip policies with keys that their type does not support.
    #[must_use]
    pub fn skips_unsupported_policies(&self, vhost: &str) -> bool {
        self.node.vhost(vhost).is_some_and(|vhost| vhost.read().skips_unsupported_policies())
    }
}
