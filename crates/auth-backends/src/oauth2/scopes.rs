//! What a token allows: scopes, wherever issuers put them, become permissions (RabbitMQ's guide "OAuth 2", "Scope-to-Permission translation").

use std::collections::BTreeSet;

use serde_json::Value;

use super::ResourceServer;
use super::token::Claims;
use crate::{Permission, Question};

/// Most scopes of a token: each is looked at for each question.
const MAX_SCOPES: usize = 2048;
/// Where tokens of Keycloak for one party have theirs.
const OF_PARTY: &str = "authorization.permissions.scopes";

/// What a token allows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Grants {
    pub(crate) tags: Vec<String>,
    scopes: Vec<Scope>,
}

/// `read:VHOST/NAME/KEY`, with patterns in which `*` is any text. Each part is a list of the texts between the stars.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Scope {
    permission: Permission,
    vhost: Pattern,
    name: Pattern,
    /// `None`: says nothing about routing keys.
    routing_key: Option<Pattern>,
}

impl Grants {
    /// Those of a token for this server.
    pub(super) fn of(claims: &Claims, server: &ResourceServer) -> Result<Self, String> {
        let mut found: Vec<String> = Vec::new();
        let mut paths = vec!["scope", OF_PARTY];
        paths.extend(server.additional_scopes_key.iter().flat_map(|keys| keys.split_whitespace()));
        for path in paths {
            let steps: Vec<&str> = path.split('.').filter(|step| !step.is_empty()).collect();
            collect(claims.get(steps[0]), &steps[1..], server, &mut found);
        }
        let aliases = found.iter().filter_map(|scope| server.scope_aliases.get(scope)).flatten().cloned();
        let aliases: Vec<String> = aliases.collect();
        found.extend(aliases);
        let scopes = found.iter().filter_map(|scope| scope.strip_prefix(server.scope_prefix.as_str()));
        let mut scopes: BTreeSet<String> = scopes.map(str::to_owned).collect();
        scopes.extend(super::rich::scopes(claims, server));
        if scopes.len() > MAX_SCOPES {
            return Err(format!("the token has more than {MAX_SCOPES} scopes"));
        }
        let tags = scopes.iter().filter_map(|scope| scope.strip_prefix("tag:")).map(str::to_owned).collect();
        Ok(Self { tags, scopes: scopes.iter().filter_map(|scope| Scope::parse(scope, claims)).collect() })
    }

    pub(crate) fn allow(&self, question: &Question) -> bool {
        self.scopes.iter().any(|scope| match question {
            Question::Vhost { vhost, .. } => scope.vhost.matches(vhost, vhost),
            Question::Resource { vhost, name, permission, .. } => {
                scope.permission == *permission && scope.vhost.matches(vhost, vhost) && scope.name.matches(name, vhost)
            }
            Question::Topic { vhost, exchange, routing_key, permission } => {
                scope.permission == *permission
                    && scope.vhost.matches(vhost, vhost)
                    && scope.name.matches(exchange, vhost)
                    && scope.routing_key.as_ref().is_some_and(|pattern| pattern.matches(routing_key, vhost))
            }
        })
    }
}

/// Follows a path through objects and lists, and takes the scopes at its end.
fn collect(value: Option<&Value>, path: &[&str], server: &ResourceServer, found: &mut Vec<String>) {
    let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    match (value, path) {
        (Some(Value::Object(fields)), [step, rest @ ..]) => collect(fields.get(*step), rest, server, found),
        (Some(Value::Array(items)), [_, ..]) => {
            items.iter().for_each(|item| collect(Some(item), path, server, found));
        }
        (Some(Value::String(text)), []) => found.extend(words(text)),
        (Some(Value::Array(items)), []) => found.extend(items.iter().filter_map(Value::as_str).map(str::to_owned)),
        // Those of each server, without its name in front.
        (Some(Value::Object(fields)), []) => {
            let mut own = Vec::new();
            if let Some(value @ (Value::String(_) | Value::Array(_))) = fields.get(&server.id) {
                collect(Some(value), path, server, &mut own);
            }
            found.extend(own.iter().map(|scope| format!("{}{scope}", server.scope_prefix)));
        }
        _ => {}
    }
}

impl Scope {
    fn parse(text: &str, claims: &Claims) -> Option<Self> {
        let (permission, resource) = text.split_once(':')?;
        let permission = match permission {
            "configure" => Permission::Configure,
            "write" => Permission::Write,
            "read" => Permission::Read,
            _ => return None,
        };
        let mut parts = resource.split('/').map(|part| Pattern::parse(part, claims));
        let (vhost, name, routing_key) = (parts.next()??, parts.next()??, parts.next());
        let routing_key = if let Some(pattern) = routing_key { Some(pattern?) } else { None };
        parts.next().is_none().then_some(Self { permission, vhost, name, routing_key })
    }
}

/// A piece of a pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Piece {
    Text(String),
    /// `{vhost}`: the virtual host in question.
    Vhost,
    /// `*`.
    Any,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Pattern(Vec<Piece>);

impl Pattern {
    /// `%2F` stands for a slash, `{name}` for what the token says under that name, which is taken literally. `None`: it makes no sense.
    fn parse(text: &str, claims: &Claims) -> Option<Self> {
        let mut pieces = Vec::new();
        let mut rest = text;
        while let Some(at) = rest.find(['*', '{']) {
            if at > 0 {
                pieces.push(Piece::Text(decode(&rest[..at])?));
            }
            if rest[at..].starts_with('*') {
                pieces.push(Piece::Any);
                rest = &rest[at + 1..];
                continue;
            }
            let (name, after) = rest[at + 1..].split_once('}')?;
            pieces.push(match (name, claims.get(name)) {
                ("vhost", _) => Piece::Vhost,
                (_, Some(Value::String(value))) => Piece::Text(value.clone()),
                _ => Piece::Text(name.to_owned()),
            });
            rest = after;
        }
        if !rest.is_empty() {
            pieces.push(Piece::Text(decode(rest)?));
        }
        Some(Self(pieces))
    }

    fn matches(&self, text: &str, vhost: &str) -> bool {
        // The texts between the stars.
        let mut parts = vec![String::new()];
        for piece in &self.0 {
            match piece {
                Piece::Any => parts.push(String::new()),
                Piece::Text(piece) => parts.last_mut().expect("the collection is not empty").push_str(piece),
                Piece::Vhost => parts.last_mut().expect("the collection is not empty").push_str(vhost),
            }
        }
        let [first, middle @ .., last] = parts.as_slice() else { return parts[0] == text };
        let Some(mut rest) = text.strip_prefix(first.as_str()).and_then(|rest| rest.strip_suffix(last.as_str())) else {
            return false;
        };
        middle.iter().all(|part| match rest.find(part.as_str()) {
            Some(at) => {
                rest = &rest[at + part.len()..];
                true
            }
            None => false,
        })
    }
}

/// Whether a text fits a pattern without names in it.
pub(super) fn fits(text: &str, pattern: &str) -> bool {
    Pattern::parse(pattern, &Claims::new()).is_some_and(|pattern| pattern.matches(text, ""))
}

/// Decodes a part of a scope, in which `+` is a space.
fn decode(text: &str) -> Option<String> {
    text_input::percent::decode(&text.replace('+', " ")).map(String::from)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn grants(claims: &Value, server: &ResourceServer) -> Grants {
        Grants::of(claims.as_object().expect("an object"), server).expect("few scopes")
    }

    fn scopes(scopes: &str) -> Grants {
        grants(&json!({"scope": scopes, "sub": "a*b"}), &ResourceServer::named("r"))
    }

    fn reads(grants: &Grants, vhost: &str, name: &str) -> bool {
        let (vhost, name) = (vhost.to_owned(), name.to_owned());
        let kind = crate::ResourceKind::Queue;
        grants.allow(&Question::Resource { vhost, kind, name, permission: Permission::Read })
    }

    #[test]
    fn patterns_match_whole_names() {
        for (scope, vhost, name, expected) in [
            ("r.read:*/*", "/", "q", true),
            ("r.read:%2F/q*", "/", "q1", true),
            ("r.read:%2F/q*", "/", "1q", false),
            ("r.read:v/*a", "v", "aba", true),
            ("r.read:v/a*a", "v", "a", false),
            ("r.read:v/a*b*c", "v", "a-b-c", true),
            ("r.read:v/a*b*c", "v", "a-c-b", false),
            ("r.read:{vhost}/{vhost}-*", "/", "/-q", true),
            ("r.read:v/{sub}", "v", "a*b", true),
            ("r.read:v/{sub}", "v", "axb", false),
            ("r.read:v/q%2", "v", "q%2", false),
            ("r.write:v/q", "v", "q", false),
            ("other.read:v/q", "v", "q", false),
            ("r.read:v", "v", "q", false),
            ("r.read:v/q/k/x", "v", "q", false),
        ] {
            assert_eq!(reads(&scopes(scope), vhost, name), expected, "{scope} on {name} in {vhost}");
        }
    }

    #[test]
    fn routing_keys_need_a_scope_that_names_them() {
        let question = Question::Topic {
            vhost: "v".to_owned(),
            exchange: "x".to_owned(),
            routing_key: "a.b".to_owned(),
            permission: Permission::Write,
        };
        assert!(!scopes("r.write:v/x").allow(&question) && scopes("r.write:v/x/a.*").allow(&question));
        assert!(!scopes("r.write:v/x/b.*").allow(&question));
    }

    #[test]
    fn scopes_are_found_wherever_issuers_put_them() {
        let mut server = ResourceServer::named("r");
        server.additional_scopes_key = Some("extra realm.roles per_server".to_owned());
        server
            .scope_aliases
            .insert("developer".to_owned(), vec!["r.read:v/*".to_owned(), "r.tag:management".to_owned()]);
        for claims in [
            json!({"scope": ["r.read:v/q"]}),
            json!({"extra": "email r.read:v/q"}),
            json!({"realm": {"roles": ["developer"]}}),
            json!({"authorization": {"permissions": [{"scopes": ["r.write:v/q"]}, {"scopes": ["r.read:v/q"]}]}}),
            json!({"per_server": {"r": "read:v/q", "other": "read:*/*"}}),
        ] {
            assert!(reads(&grants(&claims, &server), "v", "q"), "{claims}");
            assert!(!reads(&grants(&claims, &server), "w", "q"), "{claims}");
        }
        assert_eq!(grants(&json!({"scope": "developer r.tag:monitoring"}), &server).tags, ["management", "monitoring"]);
        server.scope_prefix = String::new();
        assert!(reads(&grants(&json!({"scope": "read:v/q"}), &server), "v", "q"));
    }

    #[test]
    fn token_with_too_many_scopes_is_refused() {
        let many: Vec<String> = (0..=MAX_SCOPES).map(|number| format!("r.read:v/{number}")).collect();
        let claims = json!({ "scope": many });
        assert!(Grants::of(claims.as_object().expect("an object"), &ResourceServer::named("r")).is_err());
    }

    proptest::proptest! {
        #[test]
        fn any_scope_is_read_without_panic(scope: String, name: String) {
            reads(&scopes(&format!("r.read:{scope}")), &name, &name);
        }
    }
}
