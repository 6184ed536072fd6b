//! Functions that check logins, and that change users, permissions and virtual hosts.
//!
//! The acting user, which is the last argument since RabbitMQ 3.7, is optional.

use broker::admin::{Admin, AdminError};
use broker::auth::{Password, Tag};
use broker::metadata::VhostInfo;

use super::functions::{Operation, Outcome};
use super::{Error, Term};
use crate::node::App;

/// The reason of a failed login. Scripts search for its words.
const INVALID_CREDENTIALS: &str = "user '~ts' - invalid credentials";

pub(super) const LOGINS: &[(&str, Operation)] = &[
    ("rabbit_access_control:check_user_pass_login/2", |admin, app, args| Box::pin(check_login(admin, app, args))),
    (
        "rabbit_auth_backend_internal:check_user_login/2 rabbit_auth_backend_internal:user_login_authentication/2",
        |admin, _, args| Box::pin(authenticate(admin, args)),
    ),
];

pub(super) const CHANGES: &[(&str, Operation)] = &[
    ("rabbit_auth_backend_internal:add_user/2 rabbit_auth_backend_internal:add_user/3", |admin, _, args| {
        Box::pin(add_user(admin, args))
    }),
    ("rabbit_auth_backend_internal:delete_user/1 rabbit_auth_backend_internal:delete_user/2", |admin, _, args| {
        Box::pin(async move {
            let Some(name) = args[0].as_binary() else { return Ok(None) };
            match admin.delete_user(name).await {
                Err(AdminError::NoSuchUser(_)) => outcome(Ok(())),
                result => outcome(result),
            }
        })
    }),
    (
        "rabbit_auth_backend_internal:change_password/2 rabbit_auth_backend_internal:change_password/3",
        |admin, _, args| {
            Box::pin(async move {
                let Some((name, password)) = credentials(args) else { return Ok(None) };
                outcome(admin.change_password(name, Password::Plain(&password)).await)
            })
        },
    ),
    ("rabbit_auth_backend_internal:set_tags/2 rabbit_auth_backend_internal:set_tags/3", |admin, _, args| {
        Box::pin(async move {
            let Some((name, tags)) = args[0].as_binary().zip(parse_tags(&args[1])) else { return Ok(None) };
            outcome(admin.set_user_tags(name, tags).await)
        })
    }),
    (
        "rabbit_auth_backend_internal:set_permissions/5 rabbit_auth_backend_internal:set_permissions/6",
        |admin, _, args| {
            Box::pin(async move {
                let texts: Vec<&str> = args.iter().take(5).filter_map(Term::as_binary).collect();
                let [user, vhost, configure, write, read] = texts[..] else { return Ok(None) };
                outcome(admin.set_permissions(vhost, user, [configure, write, read]).await)
            })
        },
    ),
    ("rabbit_vhost:add/1 rabbit_vhost:add/2", |admin, _, args| {
        Box::pin(async move {
            let Some(name) = args[0].as_binary() else { return Ok(None) };
            outcome(admin.add_vhost(name, VhostInfo::default()).await.map(drop))
        })
    }),
];

/// `ok`, or an exception with RabbitMQ's reason.
fn outcome(result: Result<(), AdminError>) -> Outcome {
    match result {
        Ok(()) => Ok(Some(Term::atom("ok"))),
        Err(AdminError::NoSuchUser(name)) => Err(exception("no_such_user", &name)),
        Err(AdminError::NoSuchVhost(name)) => Err(exception("no_such_vhost", &name)),
        Err(error) => Err(error.into()),
    }
}

fn exception(reason: &str, name: &str) -> Error {
    Error::raised("error", Term::tagged(reason, Term::binary(name)))
}

/// The user name and the password in the first two arguments.
fn credentials(args: &[Term]) -> Option<(&str, String)> {
    args[0].as_binary().zip(args[1].as_characters())
}

fn parse_tags(list: &Term) -> Option<Vec<Tag>> {
    list.as_list()?.iter().map(|tag| tag.as_name().map(Tag::from)).collect()
}

async fn add_user(admin: &mut Admin, args: &[Term]) -> Outcome {
    let Some((name, password)) = credentials(args) else { return Ok(None) };
    match admin.add_user(name, Password::Plain(&password), Vec::new()).await {
        Err(AdminError::AlreadyExists(_)) => Err(exception("user_already_exists", name)),
        result => outcome(result),
    }
}

/// The password in `[{password, Password}]`.
fn password_property(properties: &Term) -> Option<String> {
    let Term::List(properties) = properties else { return None };
    properties.iter().find_map(|property| match property.as_tuple()? {
        [Term::Atom(key), value] if key == "password" => value.as_characters(),
        _ => None,
    })
}

/// The tags of a user, or `None` if the login is refused.
async fn login_tags(admin: &Admin, name: &str, password: &str) -> Option<Term> {
    let user = admin.authenticated_user(name, password).await.ok()?;
    Some(Term::list(user.tags().iter().map(|tag| Term::atom(tag.as_str()))))
}

/// `{ok, {auth_user, Name, Tags, none}}`, or a refusal.
async fn authenticate(admin: &Admin, args: &[Term]) -> Outcome {
    let Some((name, password)) = args[0].as_binary().zip(password_property(&args[1])) else { return Ok(None) };
    let user = Term::binary(name);
    Ok(Some(match login_tags(admin, name, &password).await {
        Some(tags) => Term::tagged("ok", Term::Tuple(vec![Term::atom("auth_user"), user, tags, Term::atom("none")])),
        None => Term::Tuple(vec![Term::atom("refused"), Term::text(INVALID_CREDENTIALS), Term::list([user])]),
    }))
}

/// `{ok, {user, Name, Tags, Backends}}` with the configured authorization backends, or a refusal that starts with the name.
async fn check_login(admin: &Admin, app: &App, args: &[Term]) -> Outcome {
    let Some((name, password)) = credentials(args) else { return Ok(None) };
    let user = Term::binary(name);
    let Some(tags) = login_tags(admin, name, &password).await else {
        let refusal = vec![Term::atom("refused"), user.clone(), Term::text(INVALID_CREDENTIALS), Term::list([user])];
        return Ok(Some(Term::Tuple(refusal)));
    };
    let modules =
        app.config.auth_backends.chain.iter().map(|link| format!("rabbit_auth_backend_{}", link.authz.name()));
    let backends = Term::list(modules.map(|module| Term::tagged(&module, Term::atom("none"))));
    Ok(Some(Term::tagged("ok", Term::Tuple(vec![Term::atom("user"), user, tags, backends]))))
}
