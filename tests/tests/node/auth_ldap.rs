//! Users and groups in a directory (`auth_backends.N = ldap`), against OpenLDAP.

use amq_protocol::protocol::channel;
use warrenmq_tests::methods::{exchange_declare, queue_declare};
use warrenmq_tests::{Directory, Http, Node, Options, Wire, eventually};

fn user(user: &'static str, password: &'static str) -> Options {
    Options { user, password, ..Options::default() }
}

/// Users are found by `uid`, by somebody who may look.
fn config(directory: &Directory, more: &str) -> String {
    format!(
        "auth_backends.1 = ldap\nauth_ldap.servers.1 = 127.0.0.1\nauth_ldap.port = {}\nauth_ldap.dn_lookup_attribute = uid\n\
         auth_ldap.dn_lookup_base = dc=example\nauth_ldap.dn_lookup_bind.user_dn = cn=reader,dc=example\n\
         auth_ldap.dn_lookup_bind.password = reader\nauth_ldap.group_lookup_base = ou=groups,dc=example\n{more}",
        directory.port
    )
}

#[test]
fn groups_and_attributes_say_what_a_user_may_do() {
    let Some(directory) = Directory::start() else { return };
    let queries = r#"
auth_ldap.queries.tags = '[{administrator, {in_group, "cn=admins,ou=groups,dc=example"}}, {management, {constant, true}}]'
auth_ldap.queries.vhost_access = '{in_group_nested, "cn=staff,ou=groups,dc=example"}'
auth_ldap.queries.resource_access = '{for, [{permission, configure, {equals, {attribute, "${user_dn}", "description"}, "can-declare-${resource}s"}},
 {permission, write, {constant, true}}, {permission, read, {match, "${name}", "^q"}}]}'
management.tcp.ip = 127.0.0.1
management.tcp.port = 0
"#
    .replace(",\n ", ", ");
    let node = Node::start_with(&config(&directory, &queries));
    let mut c = Wire::open_with(&node, &user("anna", "anna"));
    c.call(queue_declare("q"));
    c.send(exchange_declare("x", "fanout"));
    assert_eq!(c.expect::<channel::Close>().reply_code, 403);

    let mut wrong = Wire::greeted(&node);
    wrong.send_on(0, warrenmq_tests::bytes::start_ok(&user("anna", "bert")));
    eventually("the log says why", || {
        node.log().contains("invalid credentials for cn=Anna Arendt,ou=people,dc=example")
    });

    let http = Http::of(&node);
    assert_eq!(http.by("anna:anna").get("/api/whoami")["tags"], serde_json::json!(["administrator", "management"]));
    assert_eq!(http.by("bert:bert").get("/api/whoami")["tags"], serde_json::json!(["management"]));
    assert_eq!(http.by("bert:bert").get("/api/vhosts"), serde_json::json!([]), "he is in no group");
    assert_eq!(http.by("bert:").ask("GET", "/api/whoami", "").status, 401);
    assert_eq!(http.by("ann*:anna").ask("GET", "/api/whoami", "").status, 401);
    assert_eq!(http.by("nobody:anna").ask("GET", "/api/whoami", "").status, 401);
}

#[test]
fn name_of_an_entry_can_be_made_of_the_users() {
    let Some(directory) = Directory::start() else { return };
    let lines = format!(
        "auth_backends.1 = ldap\nauth_backends.2 = internal\nauth_ldap.servers.1 = 127.0.0.1\nauth_ldap.port = {}\n\
         auth_ldap.user_dn_pattern = cn=${{username}},ou=people,dc=example\n",
        directory.port
    );
    let node = Node::start_with(&lines);
    let mut c = Wire::open_with(&node, &user("Bert Berg", "bert"));
    c.call(queue_declare("q"));
    drop(directory);
    // Without a query nobody needs to be asked.
    c.call(queue_declare("another"));
    drop(Wire::open(&node));
    eventually("the log says who does not answer", || {
        let mut late = Wire::greeted(&node);
        late.send_on(0, warrenmq_tests::bytes::start_ok(&user("Bert Berg", "bert")));
        node.log().contains("ldap backend is unavailable: ldap://127.0.0.1:")
    });
}
