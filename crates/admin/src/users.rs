//! Users, permissions, topic permissions.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use auth_backends::Attempt;
use metadata::{AdminOp, Applied, Happened, USER_LIMITS, UserLimits};
use serde_json::{Value, json};
use topology::auth::{
    AccessControl, AuthError, HashAlgorithm, LoginError, Password, PasswordHash, Pattern, Permission, Tag,
    TopicPermissions, User,
};

use crate::parameters::{check_relaxed, with_saturated_limits};
use crate::{Admin, AdminError, Row, row};

/// Longest list of tags, and longest tag, that a user may have.
const MAX_TAGS: usize = 64;
const MAX_TAG_BYTES: usize = 255;

impl Admin {
    /// Makes a user.
    ///
    /// # Errors
    /// It is there already; a name or hash that cannot be.
    pub async fn add_user(&mut self, name: &str, password: Password<'_>, tags: Vec<Tag>) -> Result<(), AdminError> {
        let create = |admin: &Self| match admin.has_user(name) {
            true => Err(AdminError::AlreadyExists(format!("User \"{name}\" already exists"))),
            false => put_user(name, admin.hash(password)?, tags.clone()).map(Some),
        };
        self.modify("", Some(name), create).await.map(drop)
    }

    /// Makes a user, or replaces its password and tags.
    ///
    /// # Errors
    /// A name or hash that cannot be.
    pub async fn put_user(&mut self, name: &str, password: Password<'_>, tags: Vec<Tag>) -> Result<(), AdminError> {
        let hash = self.hash(password)?;
        let op = put_user(name, hash, tags)?;
        self.change("", op).await.map(|_| ())
    }

    /// Removes a user, its permissions and limits, and closes its connections.
    ///
    /// # Errors
    /// It is not there.
    pub async fn delete_user(&mut self, name: &str) -> Result<(), AdminError> {
        match self.change("", AdminOp::DeleteUser { name: name.into() }).await? {
            Applied::Changed => Ok(()),
            Applied::Unchanged => Err(AdminError::NoSuchUser(name.to_owned())),
        }
    }

    /// Gives a user another password, or none.
    ///
    /// # Errors
    /// It is not there.
    pub async fn change_password(&mut self, name: &str, password: Password<'_>) -> Result<(), AdminError> {
        let hash = self.hash(password)?;
        let change =
            |admin: &Self| put_user(name, hash.clone(), admin.existing(name, |user| user.tags().to_vec())?).map(Some);
        self.modify("", Some(name), change).await.map(drop)
    }

    /// Gives a user other tags.
    ///
    /// # Errors
    /// It is not there.
    pub async fn set_user_tags(&mut self, name: &str, tags: Vec<Tag>) -> Result<(), AdminError> {
        let change = |admin: &Self| {
            put_user(name, admin.existing(name, |user| user.password().cloned())?, tags.clone()).map(Some)
        };
        self.modify("", Some(name), change).await.map(drop)
    }

    /// The hash of a password, if the operator's rules allow it.
    pub(crate) fn hash(&self, password: Password<'_>) -> Result<Option<PasswordHash>, AdminError> {
        let rules = &self.node.settings().logins.passwords;
        rules.hash(password).map_err(|error| AdminError::Invalid(error.to_string()))
    }

    fn existing<R>(&self, name: &str, read: impl FnOnce(&topology::auth::User) -> R) -> Result<R, AdminError> {
        let access = self.node.access();
        access.user(name).map(|user| read(user)).ok_or_else(|| AdminError::NoSuchUser(name.to_owned()))
    }

    /// Checks a name and a password, as if they came over loopback.
    ///
    /// # Errors
    /// They do not fit.
    pub async fn authenticate(&self, name: &str, password: &str) -> Result<(), AdminError> {
        self.authenticated_user(name, password).await.map(|_| ())
    }

    /// Like [`Self::authenticate`], and returns the user.
    ///
    /// # Errors
    /// The login is refused.
    pub async fn authenticated_user(&self, name: &str, password: &str) -> Result<Arc<User>, AdminError> {
        let loopback = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let attempt = Attempt {
            user: name.to_owned(),
            password: Some(password.into()),
            is_over_http: false,
            client_id: None,
            vhost: None,
        };
        let login = session::log_in(&self.node, &attempt, loopback).await;
        login.map_err(|error| AdminError::Refused(error.to_string()))
    }

    /// Logs a user into the HTTP API who comes from `peer`, by the same checks as a client.
    ///
    /// # Errors
    /// Why not; for the log, not for the peer.
    pub async fn log_in(&self, name: &str, password: &str, peer: IpAddr) -> Result<Arc<User>, LoginError> {
        let attempt = Attempt {
            user: name.to_owned(),
            password: Some(password.into()),
            is_over_http: true,
            client_id: None,
            vhost: None,
        };
        let login = session::log_in(&self.node, &attempt, peer).await;
        self.node.counters().churn.count(if login.is_ok() { Happened::HttpLogin } else { Happened::HttpLoginFailed });
        login
    }

    /// Whether permissions are stored for this internal user in a virtual host. This is a lookup, not an authorization check.
    #[must_use]
    pub fn has_permissions(&self, user: &str, vhost: &str) -> bool {
        self.node.access().permissions(vhost, user).is_some()
    }

    /// Whether there is a user of this name.
    #[must_use]
    pub fn has_user(&self, name: &str) -> bool {
        self.node.access().user(name).is_some()
    }

    /// Whether an internal user exists and has a tag.
    #[must_use]
    pub fn user_has_tag(&self, name: &str, tag: &Tag) -> bool {
        self.node.access().user(name).is_some_and(|user| user.has_tag(tag))
    }

    /// All users as definitions have them: `name`, `password_hash`, `hashing_algorithm`, `tags`, `limits`.
    #[must_use]
    pub fn user_records(&self) -> Vec<Row> {
        self.select_user_records(None)
    }

    /// The record of the user with this name, or of all users.
    #[must_use]
    pub fn select_user_records(&self, name: Option<&str>) -> Vec<Row> {
        let access = self.node.access();
        let parameters = self.node.directory().parameters();
        let record = |user: &Arc<User>| {
            let hash = user.password().map(PasswordHash::to_base64).unwrap_or_default();
            let algorithm = user.password().map_or(HashAlgorithm::default(), PasswordHash::algorithm);
            row([
                ("name", user.name().into()),
                ("password_hash", hash.into()),
                ("hashing_algorithm", algorithm.module_name().into()),
                ("tags", tags_json(user.tags())),
                ("limits", parameters.get("", USER_LIMITS, user.name()).cloned().unwrap_or(json!({}))),
            ])
        };
        access.select_users(name).map(record).collect()
    }

    /// All users: `user`, `tags`.
    #[must_use]
    pub fn users(&self) -> Vec<Row> {
        let access = self.node.access();
        access.users().map(|user| row([("user", user.name().into()), ("tags", tags_json(user.tags()))])).collect()
    }

    /// Sets a user's permissions in a virtual host.
    ///
    /// # Errors
    /// User or virtual host are not there; an invalid regular expression.
    pub async fn set_permissions(
        &mut self,
        vhost: &str,
        user: &str,
        [configure, write, read]: [&str; 3],
    ) -> Result<(), AdminError> {
        self.check_vhost(vhost)?;
        self.check_user(user)?;
        try_on(user, |access| access.set_permissions(vhost, user, configure, write, read))?;
        self.check_permission_syntax(&[configure, write, read])?;
        let [configure, write, read] = [configure, write, read].map(Into::into);
        self.change(vhost, AdminOp::SetPermissions { user: user.into(), configure, write, read }).await.map(|_| ())
    }

    /// Checks that every member of the cluster can compile the patterns of a permission.
    pub(crate) fn check_permission_syntax(&self, patterns: &[&str]) -> Result<(), AdminError> {
        let is_relaxed = patterns.iter().any(|source| Pattern::new(source).is_ok_and(|it| it.is_translated()));
        check_relaxed(&self.node, is_relaxed.then_some("pattern"))
    }

    /// Checks that every member of the cluster can compile the patterns of a topic permission.
    pub(crate) fn check_topic_syntax(
        &self,
        vhost: &str,
        user: &str,
        [write, read]: [&str; 2],
    ) -> Result<(), AdminError> {
        let compiled = TopicPermissions::new(vhost, user, write, read);
        let is_relaxed = compiled.is_ok_and(|it| it.write().is_translated() || it.read().is_translated());
        check_relaxed(&self.node, is_relaxed.then_some("pattern"))
    }

    /// Takes a user's access to a virtual host away.
    ///
    /// # Errors
    /// User or virtual host are not there.
    pub async fn clear_permissions(&mut self, vhost: &str, user: &str) -> Result<(), AdminError> {
        self.check_vhost(vhost)?;
        self.check_user(user)?;
        self.change(vhost, AdminOp::ClearPermissions { user: user.into() }).await.map(|_| ())
    }

    /// All permissions: `user`, `vhost`, `configure`, `write`, `read`.
    #[must_use]
    pub fn permissions(&self) -> Vec<Row> {
        self.select_permissions(None, None)
    }

    /// The permissions with the given user and virtual host. `None` selects all.
    #[must_use]
    pub fn select_permissions(&self, user: Option<&str>, vhost: Option<&str>) -> Vec<Row> {
        let access = self.node.access();
        let each = access.select_permissions(user, vhost).map(|(user, vhost, permissions)| {
            let pattern = |permission| Value::from(permissions.pattern(permission).as_str());
            row([
                ("user", user.into()),
                ("vhost", vhost.into()),
                ("configure", pattern(Permission::Configure)),
                ("write", pattern(Permission::Write)),
                ("read", pattern(Permission::Read)),
            ])
        });
        each.collect()
    }

    /// Limits a user's routing keys at an exchange.
    ///
    /// # Errors
    /// User or virtual host are not there; an invalid regular expression.
    pub async fn set_topic_permissions(
        &mut self,
        vhost: &str,
        user: &str,
        exchange: &str,
        [write, read]: [&str; 2],
    ) -> Result<(), AdminError> {
        self.check_vhost(vhost)?;
        self.check_user(user)?;
        try_on(user, |access| access.set_topic_permissions(vhost, user, exchange, write, read))?;
        self.check_topic_syntax(vhost, user, [write, read])?;
        let (user, exchange) = (user.into(), exchange.into());
        let op = AdminOp::SetTopicPermissions { user, exchange, write: write.into(), read: read.into() };
        self.change(vhost, op).await.map(|_| ())
    }

    /// Takes the limits on routing keys away, of one exchange or of all.
    ///
    /// # Errors
    /// User or virtual host are not there.
    pub async fn clear_topic_permissions(
        &mut self,
        vhost: &str,
        user: &str,
        exchange: Option<&str>,
    ) -> Result<(), AdminError> {
        self.check_vhost(vhost)?;
        self.check_user(user)?;
        let op = AdminOp::ClearTopicPermissions { user: user.into(), exchange: exchange.map(Into::into) };
        self.change(vhost, op).await.map(|_| ())
    }

    /// All topic permissions: `user`, `vhost`, `exchange`, `write`, `read`.
    #[must_use]
    pub fn topic_permissions(&self) -> Vec<Row> {
        self.select_topic_permissions(None, None)
    }

    /// The topic permissions with the given user and virtual host. `None` selects all.
    #[must_use]
    pub fn select_topic_permissions(&self, user: Option<&str>, vhost: Option<&str>) -> Vec<Row> {
        let access = self.node.access();
        let each = access.select_topic_permissions(user, vhost).map(|(user, vhost, exchange, permissions)| {
            row([
                ("user", user.into()),
                ("vhost", vhost.into()),
                ("exchange", exchange.into()),
                ("write", permissions.write().as_str().into()),
                ("read", permissions.read().as_str().into()),
            ])
        });
        each.collect()
    }

    /// Sets a user's limits, those that are named; others stay.
    ///
    /// # Errors
    /// The user is not there; no limits.
    pub async fn set_user_limits(&mut self, user: &str, limits: &Value) -> Result<(), AdminError> {
        self.check_user(user)?;
        UserLimits::from_value(limits).map_err(AdminError::Invalid)?;
        let mut all = self.node.directory().parameters().get("", USER_LIMITS, user).cloned().unwrap_or(json!({}));
        if let (Value::Object(all), Value::Object(new)) = (&mut all, limits) {
            all.extend(new.clone());
        }
        self.put_user_limits(user, &all).await
    }

    /// Takes one of a user's limits away, or all.
    ///
    /// # Errors
    /// The user is not there.
    pub async fn clear_user_limits(&mut self, user: &str, name: Option<&str>) -> Result<(), AdminError> {
        self.check_user(user)?;
        let mut all = self.node.directory().parameters().get("", USER_LIMITS, user).cloned().unwrap_or(json!({}));
        if let (Value::Object(all), Some(name)) = (&mut all, name) {
            all.remove(name);
            if !all.is_empty() {
                return self.put_user_limits(user, &Value::Object(all.clone())).await;
            }
        }
        let op = AdminOp::ClearParameter { component: USER_LIMITS.into(), name: user.into() };
        self.change("", op).await.map(|_| ())
    }

    async fn put_user_limits(&mut self, user: &str, limits: &Value) -> Result<(), AdminError> {
        let (component, name, value) =
            (USER_LIMITS.into(), user.into(), with_saturated_limits(limits).to_string().into());
        self.change("", AdminOp::SetParameter { component, name, value }).await.map(|_| ())
    }

    /// A user's limits, as they were set.
    ///
    /// # Errors
    /// The user is not there.
    pub fn user_limits(&self, user: &str) -> Result<Value, AdminError> {
        self.check_user(user)?;
        Ok(self.node.directory().parameters().get("", USER_LIMITS, user).cloned().unwrap_or(json!({})))
    }
}

/// The change that puts a user.
pub(crate) fn put_user(name: &str, password: Option<PasswordHash>, tags: Vec<Tag>) -> Result<AdminOp, AdminError> {
    if tags.len() > MAX_TAGS || tags.iter().any(|tag| tag.as_str().len() > MAX_TAG_BYTES) {
        return Err(AdminError::Invalid(format!(
            "a user can have at most {MAX_TAGS} tags of at most {MAX_TAG_BYTES} bytes each"
        )));
    }
    let mut scratch = AccessControl::new();
    scratch
        .put_user_hash(name, password.clone(), tags.clone())
        .map_err(|error| AdminError::Invalid(error.to_string()))?;
    Ok(AdminOp::PutUser { name: name.into(), password, tags })
}

/// Makes a change on a copy first, so that what is not valid never gets to the log.
pub(crate) fn try_on(
    user: &str,
    change: impl FnOnce(&mut AccessControl) -> Result<(), AuthError>,
) -> Result<(), AdminError> {
    let mut scratch = AccessControl::new();
    scratch.put_user(user, Password::None, Vec::new()).map_err(|error| AdminError::Invalid(error.to_string()))?;
    change(&mut scratch).map_err(|error| AdminError::Invalid(error.to_string()))
}

pub(crate) fn tags_json(tags: &[Tag]) -> Value {
    tags.iter().map(|tag| Value::from(tag.as_str())).collect()
}
