//! Reads from the metadata whether a restore is running. The `admin` crate writes these records.

use metadata::{OwnerNode, RESTORE, RESTORE_CLAIM_PREFIX, RESTORE_DEFINITIONS_PREFIX};
use serde_json::Value;

use crate::Node;

impl Node {
    /// Whether the incarnation that made this claim of a restore is still running.
    #[must_use]
    pub fn is_live_restore_claim(&self, claim: &Value) -> bool {
        let owner = claim["run"].as_u64().zip(claim["member"].as_u64());
        owner.is_some_and(|(run, member)| !self.peers().has_ended(OwnerNode { run, member }))
    }

    /// Whether a restore is running, or was interrupted while it changed definitions.
    #[must_use]
    pub fn has_restore_record(&self) -> bool {
        let parameters = self.directory().parameters();
        let mut names = parameters.of_component(RESTORE).map(|(_, name, _)| name);
        names.any(|name| name.starts_with(RESTORE_CLAIM_PREFIX) || name.starts_with(RESTORE_DEFINITIONS_PREFIX))
    }

    /// Whether a running restore can have queues that it has not declared yet.
    #[must_use]
    pub fn is_restoring_definitions(&self) -> bool {
        let claims: Vec<Value> = {
            let parameters = self.directory().parameters();
            let records = |prefix: &'static str| {
                parameters.of_component(RESTORE).filter(move |(_, name, _)| name.starts_with(prefix))
            };
            if records(RESTORE_DEFINITIONS_PREFIX).next().is_none() {
                return false;
            }
            records(RESTORE_CLAIM_PREFIX).map(|(.., claim)| claim.clone()).collect()
        };
        claims.iter().any(|claim| self.is_live_restore_claim(claim))
    }
}
