//! What a new cluster begins with.

use std::collections::BTreeSet;

use metadata::{AdminOp, Change, Directory, VhostInfo};
use topology::auth::{AccessControl, Password};

use crate::settings::Settings;

/// What a new node begins with: the virtual hosts, the user and its permissions of the configuration.
pub(crate) fn first_changes(
    settings: &Settings,
    directory: &Directory,
) -> Result<Vec<Change>, topology::auth::AuthError> {
    let mut checked = AccessControl::new();
    let (name, password) = (&settings.default_user, Password::Plain(&settings.default_password));
    checked.put_user_hash(name, settings.logins.passwords.hash(password)?, settings.default_user_tags.clone())?;
    let [configure, write, read] = &settings.default_permissions;
    checked.set_permissions(&settings.default_vhost, name, configure, write, read)?;
    let user = checked.user(name).expect("the entry was inserted above");
    let (mut changes, mut more) = (Vec::new(), Vec::new());
    let mut change = |vhost: &str, op: AdminOp| changes.push(Change { vhost: vhost.into(), op: op.into() });
    change(
        "",
        AdminOp::PutUser { name: name.as_str().into(), password: user.password().cloned(), tags: user.tags().to_vec() },
    );
    // Those of data that was written before virtual hosts were part of it, too.
    let known = directory.vhosts();
    let configured = std::iter::once(&settings.default_vhost).chain(&settings.vhosts).map(String::as_str);
    let vhosts: BTreeSet<&str> = configured.chain(known.iter().map(|vhost| vhost.name())).collect();
    for vhost in vhosts {
        let description = if vhost == settings.default_vhost { "Default virtual host" } else { "" };
        change(vhost, AdminOp::PutVhost(VhostInfo { description: description.into(), ..VhostInfo::default() }));
        change(
            vhost,
            AdminOp::SetPermissions {
                user: name.as_str().into(),
                configure: configure.as_str().into(),
                write: write.as_str().into(),
                read: read.as_str().into(),
            },
        );
        more.extend(settings.vhost_defaults.changes(vhost, &settings.logins, directory)?);
    }
    changes.extend(more);
    Ok(changes)
}
