//! What every new virtual host begins with, by its name: users with their permissions, limits, policies of the operator. The configuration has them
//! (`default_users`, `default_limits.vhosts`, `default_policies.operator`); what was made by them is changed afterwards like anything else.

use serde_json::{Map, Value};
use topology::auth::{AuthError, LoginRules, Password, Pattern, Tag};
use topology::policy::OPERATOR_POLICY;

use crate::admin_op::AdminOp;
use crate::directory::{Directory, VHOST_LIMITS};
use crate::op::Change;

/// The name of the limits of a virtual host among its parameters.
pub(crate) const LIMITS: &str = "limits";

/// What new virtual hosts begin with.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VhostDefaults {
    /// Users, each in the virtual hosts that it is for.
    pub users: Vec<DefaultUser>,
    /// Limits, of which the first that are for a virtual host count.
    pub limits: Vec<DefaultValue>,
    /// Operator policies: `pattern`, `definition`, `apply-to`.
    pub policies: Vec<DefaultValue>,
}

/// A user, and what it may do in a new virtual host.
#[derive(Clone, PartialEq, Eq)]
pub struct DefaultUser {
    /// Its name.
    pub name: String,
    /// Regular expression of the virtual hosts that it is for.
    pub vhosts: String,
    /// What it logs in with, unless it was there before. `None`: by a certificate only.
    pub password: Option<String>,
    /// Its tags, likewise.
    pub tags: Vec<Tag>,
    /// Regular expressions of what it may configure, write to and read from.
    pub permissions: [String; 3],
}

impl std::fmt::Debug for DefaultUser {
    /// Leaves out the password: settings are logged.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DefaultUser").field("name", &self.name).field("vhosts", &self.vhosts).finish_non_exhaustive()
    }
}

/// Limits, or a policy.
#[derive(Clone, Debug, PartialEq)]
pub struct DefaultValue {
    /// Its name.
    pub name: String,
    /// Regular expression of the virtual hosts that it is for.
    pub vhosts: String,
    /// The value of the parameter.
    pub value: Map<String, Value>,
}

impl VhostDefaults {
    /// The changes that give a new virtual host what it begins with.
    ///
    /// # Errors
    /// A password that the rules for new ones forbid.
    pub fn changes(&self, vhost: &str, rules: &LoginRules, directory: &Directory) -> Result<Vec<Change>, AuthError> {
        let is_meant = |pattern: &str| Pattern::new(pattern).is_ok_and(|pattern| pattern.matches(vhost));
        let mut changes = Vec::new();
        let mut change = |vhost: &str, op: AdminOp| changes.push(Change { vhost: vhost.into(), op: op.into() });
        let mut parameter = |component: &str, name: &str, value: &Map<String, Value>| {
            let value = Value::from(value.clone()).to_string().into();
            change(vhost, AdminOp::SetParameter { component: component.into(), name: name.into(), value });
        };
        if let Some(limits) = self.limits.iter().find(|limits| is_meant(&limits.vhosts)) {
            parameter(VHOST_LIMITS, LIMITS, &limits.value);
        }
        for policy in self.policies.iter().filter(|policy| is_meant(&policy.vhosts)) {
            parameter(OPERATOR_POLICY, &policy.name, &policy.value);
        }
        for user in self.users.iter().filter(|user| is_meant(&user.vhosts)) {
            if directory.access().user(&user.name).is_none() {
                let password = user.password.as_deref().map(Password::Plain);
                let password = password.map(|password| rules.passwords.hash(password)).transpose()?.flatten();
                let name = user.name.as_str().into();
                change("", AdminOp::PutUser { name, password, tags: user.tags.clone() });
            }
            let [configure, write, read] = user.permissions.each_ref().map(|pattern| pattern.as_str().into());
            change(vhost, AdminOp::SetPermissions { user: user.name.as_str().into(), configure, write, read });
        }
        Ok(changes)
    }
}
