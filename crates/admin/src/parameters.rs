//! Runtime parameters, and those that have commands of their own: policies and limits of virtual hosts.

use amqp::MAX_NAME_BYTES;
use amqp::table::MAX_TABLE_DEPTH;
use metadata::admin::author;
use metadata::{AdminOp, Applied, PLACEMENT, RESTORE, USER_LIMITS, VHOST_LIMITS, VHOST_MAKER, VhostLimits};
use node::Node;
use serde_json::{Value, json};
use shovel::{SHOVEL, UPSTREAM, UPSTREAM_SET, check_shovel, check_upstream};
use topology::policy::{Author, OPERATOR_POLICY, POLICY, Policy};

use crate::{Admin, AdminError, Row, row};

/// Longest value, in bytes of JSON.
const MAX_VALUE_BYTES: usize = 64 * 1024;
/// The name of the limits of a virtual host among its parameters.
const LIMITS: &str = "limits";

/// The global parameter with the hash of the definitions that were imported at startup. It describes this cluster only,
/// so it is neither listed nor exported.
pub const DEFINITIONS_HASH: &str = "warrenmq_definitions_hash";

impl Admin {
    /// Sets a policy. `value` has `pattern`, `definition`, and if they are not the default `apply-to` and `priority`.
    ///
    /// # Errors
    /// The virtual host is not there; a policy that cannot be.
    pub async fn set_policy(
        &mut self,
        vhost: &str,
        author: Author,
        name: &str,
        value: &Value,
    ) -> Result<(), AdminError> {
        self.set_parameter(vhost, component(author), name, value).await
    }

    /// Removes a policy.
    ///
    /// # Errors
    /// Virtual host or policy are not there.
    pub async fn clear_policy(&mut self, vhost: &str, author: Author, name: &str) -> Result<(), AdminError> {
        self.clear_parameter(vhost, component(author), name).await
    }

    /// All policies: `vhost`, `name`, `pattern`, `apply-to`, `definition`, `priority`.
    #[must_use]
    pub fn policies(&self, author: Author) -> Vec<Row> {
        self.select_policies(author, None, None)
    }

    /// The policies with the given virtual host and name. `None` selects all.
    #[must_use]
    pub fn select_policies(&self, author: Author, vhost: Option<&str>, name: Option<&str>) -> Vec<Row> {
        let parameters = self.node.directory().parameters();
        let of_author = parameters.select(vhost, Some(component(author)), name);
        let rows = of_author.filter_map(|(vhost, _, name, value)| {
            let policy = Policy::from_value(name, value, author).ok()?;
            Some(row([
                ("vhost", vhost.into()),
                ("name", name.into()),
                ("pattern", policy.pattern().into()),
                ("apply-to", policy.apply_to().as_str().into()),
                ("definition", Value::Object(policy.definition().clone())),
                ("priority", policy.priority().into()),
            ]))
        });
        rows.collect()
    }

    /// Sets a runtime parameter of a virtual host.
    ///
    /// # Errors
    /// The virtual host is not there; a component that no feature of this version has; a value that cannot be.
    pub async fn set_parameter(
        &mut self,
        vhost: &str,
        component: &str,
        name: &str,
        value: &Value,
    ) -> Result<(), AdminError> {
        self.check_vhost(vhost)?;
        let op = set_parameter(&self.node, component, name, value)?;
        self.check_parameter_limit(vhost, component, name)?;
        if let Some(author) = author(component) {
            let policy =
                Policy::from_value(name, &with_integer_priority(value), author).map_err(AdminError::Invalid)?;
            self.check_policy_selection(vhost, &policy)?;
            self.update_policy_selection(vhost).await?;
        }
        self.change(vhost, op).await.map(|_| ())
    }

    /// Applies `runtime_parameters.limits`. An existing parameter can always be updated.
    fn check_parameter_limit(&self, vhost: &str, component: &str, name: &str) -> Result<(), AdminError> {
        let Some(&limit) = self.node.settings().restrictions.parameters.get(component) else { return Ok(()) };
        let parameters = self.node.directory().parameters();
        if parameters.get(vhost, component, name).is_none() && parameters.of_component(component).count() >= limit {
            return Err(AdminError::Invalid(format!("component {component} is limited to {limit}")));
        }
        Ok(())
    }

    /// Removes a runtime parameter of a virtual host.
    ///
    /// # Errors
    /// It is not there.
    pub async fn clear_parameter(&mut self, vhost: &str, component: &str, name: &str) -> Result<(), AdminError> {
        self.check_vhost(vhost)?;
        if component == VHOST_MAKER {
            return Err(AdminError::NotFound("Parameter does not exist".to_owned()));
        }
        let op = AdminOp::ClearParameter { component: component.into(), name: name.into() };
        match self.change(vhost, op).await? {
            Applied::Changed => Ok(()),
            Applied::Unchanged => Err(AdminError::NotFound("Parameter does not exist".to_owned())),
        }
    }

    /// The runtime parameters that are no policies: `vhost`, `component`, `name`, `value`.
    #[must_use]
    pub fn parameters(&self) -> Vec<Row> {
        let mut rows = self.select_parameters(None, None, None);
        rows.retain(|row| row["component"] != OPERATOR_POLICY);
        rows
    }

    /// The parameters with the given virtual host, component and name. `None` selects all. Operator policies are included, and
    /// other policies only if `component` names them.
    #[must_use]
    pub fn select_parameters(&self, vhost: Option<&str>, component: Option<&str>, name: Option<&str>) -> Vec<Row> {
        let parameters = self.node.directory().parameters();
        let others = parameters.select(vhost, component, name).filter(|&(vhost, found, ..)| {
            !vhost.is_empty() && found != VHOST_MAKER && (found != POLICY || component.is_some())
        });
        let rows = others.map(|(vhost, component, name, value)| {
            row([
                ("vhost", vhost.into()),
                ("component", component.into()),
                ("name", name.into()),
                ("value", value.clone()),
            ])
        });
        rows.collect()
    }

    /// Sets a parameter that belongs to no virtual host.
    ///
    /// # Errors
    /// A name or value that cannot be.
    pub async fn set_global_parameter(&mut self, name: &str, value: &Value) -> Result<(), AdminError> {
        let op = set_global_parameter(name, value)?;
        self.change("", op).await.map(|_| ())
    }

    /// Removes a parameter that belongs to no virtual host.
    ///
    /// # Errors
    /// It is not there.
    pub async fn clear_global_parameter(&mut self, name: &str) -> Result<(), AdminError> {
        match self.change("", AdminOp::ClearParameter { component: "".into(), name: name.into() }).await? {
            Applied::Changed => Ok(()),
            Applied::Unchanged => Err(AdminError::NotFound("Parameter does not exist".to_owned())),
        }
    }

    /// The parameters that belong to no virtual host: `name`, `value`.
    #[must_use]
    pub fn global_parameters(&self) -> Vec<Row> {
        self.select_global_parameters(None)
    }

    /// The listed global parameter with this name, or all of them.
    #[must_use]
    pub fn select_global_parameters(&self, name: Option<&str>) -> Vec<Row> {
        let parameters = self.node.directory().parameters();
        let global = (parameters.select(Some(""), None, name)).filter(|(_, component, name, _)| {
            ![USER_LIMITS, PLACEMENT, RESTORE].contains(component) && *name != DEFINITIONS_HASH
        });
        global.map(|(_, _, name, value)| row([("name", name.into()), ("value", value.clone())])).collect()
    }

    /// The value of one global parameter, including an unlisted one.
    #[must_use]
    pub fn global_parameter(&self, name: &str) -> Option<Value> {
        self.node.directory().parameters().get("", "", name).cloned()
    }

    /// Sets the limits of a virtual host, in place of all that were set.
    ///
    /// # Errors
    /// It is not there; no limits.
    pub async fn set_vhost_limits(&mut self, vhost: &str, limits: &Value) -> Result<(), AdminError> {
        self.set_parameter(vhost, VHOST_LIMITS, LIMITS, limits).await
    }

    /// Takes the limits of a virtual host away.
    ///
    /// # Errors
    /// It is not there.
    pub async fn clear_vhost_limits(&mut self, vhost: &str) -> Result<(), AdminError> {
        match self.clear_parameter(vhost, VHOST_LIMITS, LIMITS).await {
            Err(AdminError::NotFound(_)) => Ok(()),
            other => other,
        }
    }

    /// The limits of a virtual host, as they were set.
    ///
    /// # Errors
    /// It is not there.
    pub fn vhost_limits(&self, vhost: &str) -> Result<Value, AdminError> {
        self.check_vhost(vhost)?;
        let parameters = self.node.directory().parameters();
        Ok(parameters.get(vhost, VHOST_LIMITS, LIMITS).cloned().unwrap_or(json!({})))
    }
}

fn component(author: Author) -> &'static str {
    match author {
        Author::User => POLICY,
        Author::Operator => OPERATOR_POLICY,
    }
}

/// The change that sets a parameter of a virtual host.
pub(crate) fn set_parameter(node: &Node, component: &str, name: &str, value: &Value) -> Result<AdminOp, AdminError> {
    if let Some(author) = author(component) {
        let value = with_integer_priority(value);
        let policy = Policy::from_value(name, &value, author).map_err(AdminError::Invalid)?;
        if let Some(key) = topology::long_duration_key(policy.definition()) {
            node.peers().check_long_duration(key).map_err(AdminError::Invalid)?;
        }
        if let Some(key) = policy.definition().keys().find(|key| topology::is_dispatch_key(key)) {
            node.peers().require_level(inboxes::FeatureLevel::WORK_QUEUES, key).map_err(AdminError::Invalid)?;
        }
        check_relaxed(node, policy.relaxed_setting())?;
        return checked(component, name, &value);
    } else if component == VHOST_LIMITS {
        VhostLimits::from_value(value).map_err(AdminError::Invalid)?;
        check_storage_limit(node, value)?;
        return checked(component, name, &with_saturated_limits(value));
    } else if component == SHOVEL {
        check_shovel(name, value).map_err(AdminError::Invalid)?;
    } else if component == UPSTREAM || component == UPSTREAM_SET {
        check_upstream(component, name, value).map_err(AdminError::Invalid)?;
    } else {
        return Err(AdminError::Invalid(format!("component {component} not found")));
    }
    check_relaxed(node, shovel::relaxed_key(value))?;
    checked(component, name, value)
}

/// Checks that every member of the cluster accepts a setting whose value earlier releases reject.
pub(crate) fn check_relaxed(node: &Node, setting: Option<&str>) -> Result<(), AdminError> {
    setting.map_or(Ok(()), |setting| node.peers().check_relaxed_value(setting).map_err(AdminError::Invalid))
}

/// Checks that every member of the cluster can apply these virtual host limits.
pub(crate) fn check_storage_limit(node: &Node, limits: &Value) -> Result<(), AdminError> {
    limits.get(VhostLimits::STORAGE_KEY).map_or(Ok(()), |_| check_work_queues(node, VhostLimits::STORAGE_KEY))
}

/// Checks that every member of the cluster has the feature level for work queues.
pub(crate) fn check_work_queues(node: &Node, feature: &str) -> Result<(), AdminError> {
    let Some(member) = node.peers().member_below(inboxes::FeatureLevel::WORK_QUEUES) else { return Ok(()) };
    Err(AdminError::Invalid(format!(
        "node {member} runs a release that does not support {feature}, or has not connected yet"
    )))
}

/// Replaces each limit above `i64::MAX` with that number, so that nodes of earlier releases can apply the limits.
pub(crate) fn with_saturated_limits(limits: &Value) -> Value {
    let mut limits = limits.clone();
    for limit in limits.as_object_mut().into_iter().flat_map(|limits| limits.values_mut()) {
        if let Some(number) = topology::policy::saturating_integer(limit) {
            *limit = number.into();
        }
    }
    limits
}

/// Converts a priority such as `1.0`, which some JSON generators write, to an integer. This happens before replication,
/// so that nodes of earlier releases can apply the policy.
fn with_integer_priority(policy: &Value) -> Value {
    let mut policy = policy.clone();
    if let Some(priority) = policy.get_mut("priority").filter(|priority| priority.is_f64())
        && let Some(number) = priority.as_f64().filter(|number| number.fract() == 0.0)
    {
        *priority = (number as i64).into();
    }
    policy
}

/// The change that sets a parameter that belongs to no virtual host.
pub(crate) fn set_global_parameter(name: &str, value: &Value) -> Result<AdminOp, AdminError> {
    checked("", name, value)
}

fn checked(component: &str, name: &str, value: &Value) -> Result<AdminOp, AdminError> {
    if name.is_empty() || name.len() > MAX_NAME_BYTES {
        return Err(AdminError::Invalid(format!("a parameter name must be 1 to {MAX_NAME_BYTES} bytes long")));
    }
    if topology::values::is_too_deep(value) {
        return Err(AdminError::Invalid(format!("the value is nested deeper than {MAX_TABLE_DEPTH} levels")));
    }
    let value = value.to_string();
    if value.len() > MAX_VALUE_BYTES {
        return Err(AdminError::Invalid(format!("the value exceeds {MAX_VALUE_BYTES} bytes")));
    }
    Ok(AdminOp::SetParameter { component: component.into(), name: name.into(), value: value.into() })
}
