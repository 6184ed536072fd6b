//! The keys about a directory, `auth_ldap`, and its queries, which are Erlang terms in all files.

use std::collections::BTreeMap;
use std::time::Duration;

use auth_backends::{BindAs, Encryption, LdapSettings, MAX_LDAP_TIMEOUT, Query, Text};

use super::client_tls;
use super::terms::{Term, parse_first};
use super::value::{boolean, integer};

/// Most connections to a directory: servers take some thousands from all.
const MAX_POOL: u64 = 4096;
/// Longest time for which a connection may wait for a question, in milliseconds: a day.
const MAX_IDLE_MS: u64 = 86_400_000;

/// What keys say, until it is complete.
#[derive(Debug, Default)]
pub(super) struct LdapDraft {
    settings: LdapSettings,
    servers: BTreeMap<(u32, String), String>,
    dn_lookup: Entry,
    other: Entry,
    has_tls: bool,
    starts_tls: bool,
}

/// `.user_dn` and `.password`.
#[derive(Debug, Default)]
struct Entry {
    dn: Option<String>,
    password: Option<String>,
}

/// What a known key comes to: what the operator should know, if there is something.
type Said = Option<String>;

impl LdapDraft {
    /// Sets a key, without its first word. `None`: there is none.
    ///
    /// # Errors
    /// What is expected.
    pub(super) fn set(&mut self, key: &[&str], value: &str) -> Result<Option<Said>, String> {
        let settings = &mut self.settings;
        let some = || if value == "none" { None } else { Some(value.to_owned()) };
        match key {
            ["servers"] if value == "none" => self.servers.clear(),
            ["servers", number] => {
                let place = (number.parse().unwrap_or(u32::MAX), (*number).to_owned());
                self.servers.insert(place, value.to_owned());
            }
            ["port"] => settings.port = integer(value, "a port", 1..=u64::from(u16::MAX))?,
            ["connection_pool_size" | "pool_size"] => {
                settings.pool_size = integer(value, "a number of connections", 1..=MAX_POOL)?;
            }
            ["timeout"] if value == "infinity" => settings.timeout = MAX_LDAP_TIMEOUT,
            ["timeout"] => {
                let milliseconds = integer(value, "infinity, or a number of milliseconds", 1..=u64::MAX)?;
                settings.timeout = Duration::from_millis(milliseconds).min(MAX_LDAP_TIMEOUT);
            }
            ["idle_timeout"] if value == "infinity" => settings.idle_timeout = Duration::from_millis(MAX_IDLE_MS),
            ["idle_timeout"] => {
                let milliseconds = integer(value, "infinity, or a number of milliseconds", 0..=MAX_IDLE_MS)?;
                settings.idle_timeout = Duration::from_millis(milliseconds);
            }
            ["log"] => {
                settings.logs = match value {
                    "false" => false,
                    "true" => true,
                    "network" | "network_unsafe" => {
                        settings.logs = true;
                        return Ok(Some(Some(
                            "is treated as true: authentication results are logged, and passwords are not".to_owned(),
                        )));
                    }
                    _ => return Err("expected true or false".to_owned()),
                };
            }
            ["user_bind_pattern"] => settings.user_bind_pattern = some(),
            ["user_dn_pattern"] => value.clone_into(&mut settings.user_dn_pattern),
            ["dn_lookup_attribute"] => settings.dn_lookup_attribute = some(),
            ["dn_lookup_base"] => settings.dn_lookup_base = some(),
            ["group_lookup_base"] => settings.group_lookup_base = some(),
            ["dn_lookup_bind"] => settings.dn_lookup_bind = bind(value)?,
            ["dn_lookup_bind", part] => return Ok(self.dn_lookup.set(part, value)),
            ["other_bind"] => settings.other_bind = bind(value)?,
            ["other_bind", part] => return Ok(self.other.set(part, value)),
            ["use_ssl"] => self.has_tls = boolean(value)?,
            ["use_starttls"] => self.starts_tls = boolean(value)?,
            ["ssl_options", option @ ..] => return client_tls::set(&mut settings.tls, option, value),
            ["queries", name] => {
                let name = match *name {
                    "tags" => "tag_queries".to_owned(),
                    name => format!("{name}_query"),
                };
                let parsed = parse_first(value).map_err(|error| format!("expected {}", error.expected))?;
                let (term, rest) = parsed;
                if !matches!(rest.trim(), "" | ".") {
                    return Err("expected one query".to_owned());
                }
                return Ok(self.set_query(&name, &term)?.then_some(None));
            }
            _ => return Ok(None),
        }
        Ok(Some(None))
    }

    /// Sets a query by its name in `advanced.config`; `false` if there is none.
    ///
    /// # Errors
    /// It is none that anybody understands.
    pub(super) fn set_query(&mut self, name: &str, term: &Term) -> Result<bool, String> {
        let settings = &mut self.settings;
        match name {
            "vhost_access_query" => settings.vhost_access_query = query(term)?,
            "resource_access_query" => settings.resource_access_query = query(term)?,
            "topic_access_query" => settings.topic_access_query = query(term)?,
            "tag_queries" => {
                let Term::List(items) = term else {
                    return Err("expected a list: [{administrator, QUERY}]".to_owned());
                };
                let tags = items.iter().map(|item| match parts(item) {
                    Some((Term::Atom(tag) | Term::Text(tag), [condition])) => Ok((tag.clone(), query(condition)?)),
                    _ => Err("expected a tag with its query: {administrator, QUERY}".to_owned()),
                });
                settings.tag_queries = tags.collect::<Result<_, String>>()?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Decides what keys decide together.
    ///
    /// # Errors
    /// Two that exclude each other.
    pub(super) fn finish(self) -> Result<LdapSettings, String> {
        let mut settings = self.settings;
        settings.servers = self.servers.into_values().collect();
        settings.encryption = match (self.has_tls, self.starts_tls) {
            (true, true) => {
                return Err("auth_ldap.use_ssl and auth_ldap.use_starttls are mutually exclusive".to_owned());
            }
            (true, false) => Encryption::Tls,
            (false, true) => Encryption::StartTls,
            (false, false) => Encryption::None,
        };
        for (entry, bind) in [(self.dn_lookup, &mut settings.dn_lookup_bind), (self.other, &mut settings.other_bind)] {
            match entry {
                Entry { dn: Some(dn), password: Some(password) } => *bind = BindAs::Entry(dn, password),
                Entry { dn: None, password: None } => {}
                _ => return Err("auth_ldap: a bind account requires both user_dn and password".to_owned()),
            }
        }
        Ok(settings)
    }
}

impl Entry {
    fn set(&mut self, part: &str, value: &str) -> Option<Said> {
        match part {
            "user_dn" => self.dn = Some(value.to_owned()),
            "password" => self.password = Some(value.to_owned()),
            _ => return None,
        }
        Some(None)
    }
}

fn bind(value: &str) -> Result<BindAs, String> {
    match value {
        "as_user" => Ok(BindAs::User),
        "anon" => Ok(BindAs::Anonymous),
        _ => Err("expected as_user or anon, or .user_dn and .password after the key".to_owned()),
    }
}

/// A tuple as its first part and the others.
fn parts(term: &Term) -> Option<(&Term, &[Term])> {
    match term {
        Term::Tuple(_, parts) => parts.split_first(),
        _ => None,
    }
}

/// What stands in a term that is a text.
fn word(term: &Term) -> Option<String> {
    match term {
        Term::Atom(text) | Term::Text(text) => Some(text.clone()),
        Term::Integer(number) => Some(number.to_string()),
        _ => None,
    }
}

/// A query of RabbitMQ's guide "LDAP".
fn query(term: &Term) -> Result<Query, String> {
    let unknown = || {
        "expected a query: {constant, true}, {exists, \"DN\"}, {in_group, \"DN\"}, {in_group_nested, \"DN\"}, {for, [{name, value, QUERY}]}, \
         {equals, A, B}, {match, A, B}, {'and', [QUERY]}, {'or', [QUERY]} or {'not', QUERY}"
            .to_owned()
    };
    let Some((Term::Atom(name), arguments)) = parts(term) else { return Err(unknown()) };
    let member = || "member".to_owned();
    Ok(match (name.as_str(), arguments) {
        ("constant", [Term::Atom(answer)]) => Query::Constant(boolean(answer)?),
        ("exists", [Term::Text(dn)]) => Query::Exists(dn.clone()),
        ("in_group", [Term::Text(dn)]) => Query::InGroup { dn: dn.clone(), attribute: member() },
        ("in_group", [Term::Text(dn), Term::Text(attribute)]) => {
            Query::InGroup { dn: dn.clone(), attribute: attribute.clone() }
        }
        ("in_group_nested", [Term::Text(dn), more @ ..]) => {
            let (attribute, subtree) = match more {
                [] => (member(), true),
                [Term::Text(attribute)] => (attribute.clone(), true),
                [Term::Text(attribute), Term::Atom(scope)] if matches!(scope.as_str(), "subtree" | "single_level") => {
                    (attribute.clone(), scope == "subtree")
                }
                _ => return Err(unknown()),
            };
            Query::InGroupNested { dn: dn.clone(), attribute, subtree }
        }
        ("for", [Term::List(cases)]) => {
            let cases = cases.iter().map(|case| match parts(case) {
                Some((Term::Atom(name), [value, then])) => {
                    Ok((name.clone(), word(value).ok_or_else(unknown)?, query(then)?))
                }
                _ => Err(unknown()),
            });
            Query::For(cases.collect::<Result<_, String>>()?)
        }
        ("equals", [one, other]) => Query::Equals(text(one)?, text(other)?),
        ("match", [text_, pattern]) => Query::Match(text(text_)?, text(pattern)?),
        ("and", [Term::List(queries)]) => Query::And(queries.iter().map(query).collect::<Result<_, _>>()?),
        ("or", [Term::List(queries)]) => Query::Or(queries.iter().map(query).collect::<Result<_, _>>()?),
        ("not", [term]) => Query::Not(Box::new(query(term)?)),
        _ => return Err(unknown()),
    })
}

fn text(term: &Term) -> Result<Text, String> {
    if let Term::Text(text) = term {
        return Ok(Text::String(text.clone()));
    }
    match parts(term) {
        Some((Term::Atom(name), [Term::Text(text)])) if name == "string" => Ok(Text::String(text.clone())),
        Some((Term::Atom(name), [Term::Text(dn), Term::Text(attribute)])) if name == "attribute" => {
            Ok(Text::Attribute { dn: dn.clone(), attribute: attribute.clone() })
        }
        _ => Err("expected a string: \"...\", {string, \"...\"} or {attribute, \"DN\", \"name\"}".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(source: &str) -> Result<Query, String> {
        query(&parse_first(source).expect("a term").0)
    }

    #[test]
    fn queries_of_the_guide_are_read() {
        let string = |text: &str| Text::String(text.to_owned());
        let source = r#"{for, [{permission, configure, {'and', [{in_group, "cn=a"}, {'not', {equals, "${name}", {string, "x"}}}]}},
            {permission, write, {'or', [{match, {attribute, "${user_dn}", "mail"}, "^a"}, {constant, false}]}},
            {name, <<"q">>, {in_group_nested, "cn=b", "uniqueMember", single_level}}]}"#;
        let member = Query::InGroup { dn: "cn=a".to_owned(), attribute: "member".to_owned() };
        let not_x = Query::Not(Box::new(Query::Equals(string("${name}"), string("x"))));
        let mail = Text::Attribute { dn: "${user_dn}".to_owned(), attribute: "mail".to_owned() };
        let nested =
            Query::InGroupNested { dn: "cn=b".to_owned(), attribute: "uniqueMember".to_owned(), subtree: false };
        let case = |name: &str, value: &str, query| (name.to_owned(), value.to_owned(), query);
        let expected = Query::For(vec![
            case("permission", "configure", Query::And(vec![member, not_x])),
            case("permission", "write", Query::Or(vec![Query::Match(mail, string("^a")), Query::Constant(false)])),
            case("name", "q", nested),
        ]);
        assert_eq!(parsed(source), Ok(expected));
    }

    #[test]
    fn unknown_query_is_refused_with_those_that_there_are() {
        for source in
            ["{in_grup, \"cn=a\"}", "{constant, maybe}", "{'and', {constant, true}}", "{for, [{a, b}]}", "true"]
        {
            assert!(parsed(source).is_err(), "{source}");
        }
    }

    #[test]
    fn half_a_login_and_two_kinds_of_tls_are_refused() {
        for lines in [vec!["other_bind.user_dn = cn=a"], vec!["use_ssl = true", "use_starttls = true"]] {
            let mut draft = LdapDraft::default();
            for line in &lines {
                let (key, value) = line.split_once(" = ").expect("a setting");
                assert_eq!(draft.set(&key.split('.').collect::<Vec<_>>(), value), Ok(Some(None)));
            }
            assert!(draft.finish().is_err(), "{lines:?}");
        }
    }
}
