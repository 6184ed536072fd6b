//! Settings about tokens as Erlang terms (`rabbitmq_auth_backend_oauth2`), which have other names and nest deeper than the lines of `rabbitmq.conf`.

use serde_json::{Map, Value};

use super::advanced::{self, scalar};
use super::terms::Term;

/// Lines with the words of their keys.
type Lines = Vec<(Vec<String>, String)>;

/// Makes the lines that say the same as one setting.
pub(super) fn flatten(words: &[String], name: &str, value: &Term, lines: &mut Lines) {
    let under = |names: &[&str]| -> Vec<String> {
        words.iter().cloned().chain(names.iter().map(|name| (*name).to_owned())).collect()
    };
    match name {
        // In `rabbitmq.conf` these are beside the others.
        "key_config" => named(value).for_each(|(name, value)| flatten(words, &name, value, lines)),
        "signing_keys" => {
            for (id, key) in named(value) {
                lines.extend(signing_key(key).map(|key| (under(&["signing_keys", &id]), key)));
            }
        }
        "scope_aliases" => {
            for (alias, scopes) in named(value) {
                let scopes = match scopes {
                    Term::List(scopes) => scopes.iter().filter_map(scalar).collect::<Vec<_>>().join(" "),
                    scopes => scalar(scopes).unwrap_or_default(),
                };
                lines.push((under(&["scope_aliases", &alias]), scopes));
            }
        }
        "resource_servers" | "oauth_providers" => {
            for (id, settings) in named(value) {
                let words = under(&[name, &id]);
                named(settings).for_each(|(name, value)| flatten(&words, &name, value, lines));
            }
        }
        "discovery_endpoint_params" => {
            let params = named(value).filter_map(|(name, value)| Some((name, scalar(value)?)));
            lines.extend(params.map(|(param, value)| (under(&[name, &param]), value)));
        }
        "peer_verification"
        | "verify"
        | "cacertfile"
        | "depth"
        | "hostname_verification"
        | "crl_check"
        | "fail_if_no_peer_cert" => lines.extend(scalar(value).map(|value| (under(&["https", name]), value))),
        _ => advanced::flatten(&under(&[name]), value, lines),
    }
}

/// The pairs of a list or a map.
pub(super) fn named(term: &Term) -> impl Iterator<Item = (String, &Term)> {
    let items = if let Term::List(items) = term { items.as_slice() } else { &[] };
    items.iter().filter_map(|item| match item {
        Term::Tuple(_, parts) => match parts.as_slice() {
            [name, value] => Some((scalar(name)?, value)),
            _ => None,
        },
        _ => None,
    })
}

/// `{pem_file, "..."}`, `{pem, <<"...">>}`, `{json, ...}` or `{map, #{...}}`.
fn signing_key(term: &Term) -> Option<String> {
    let Term::Tuple(_, parts) = term else { return scalar(term) };
    match parts.as_slice() {
        [Term::Atom(kind), key] if matches!(kind.as_str(), "map" | "json") => scalar(key).or_else(|| {
            let fields = named(key).filter_map(|(name, value)| Some((name, Value::String(scalar(value)?))));
            Some(Value::Object(fields.collect::<Map<_, _>>()).to_string())
        }),
        [Term::Atom(_), key] => scalar(key),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::terms::parse_first;
    use super::*;

    #[test]
    fn maps_and_lists_become_the_lines_of_rabbitmq_conf() {
        let source = r#"[{key_config, [{default_key, <<"k">>}, {peer_verification, verify_none},
            {signing_keys, #{<<"k">> => {map, #{<<"kty">> => <<"MAC">>, <<"value">> => <<"s">>}}, <<"f">> => {pem_file, "/k.pem"}}}]},
            {scope_aliases, #{<<"dev.all">> => [<<"r.read:*/*">>, <<"r.write:*/*">>]}},
            {resource_servers, #{<<"prod">> => [{scope_prefix, <<"p-">>}]}}, {preferred_username_claims, [<<"mail">>]}]"#;
        let (term, _) = parse_first(source).expect("a term");
        let mut lines = Vec::new();
        named(&term).for_each(|(name, value)| flatten(&["o".to_owned()], &name, value, &mut lines));
        let lines: Vec<String> = lines.iter().map(|(key, value)| format!("{} = {value}", key.join("/"))).collect();
        let expected = [
            "o/default_key = k",
            "o/https/peer_verification = verify_none",
            r#"o/signing_keys/k = {"kty":"MAC","value":"s"}"#,
            "o/signing_keys/f = /k.pem",
            "o/scope_aliases/dev.all = r.read:*/* r.write:*/*",
            "o/resource_servers/prod/scope_prefix = p-",
            "o/preferred_username_claims/1 = mail",
        ];
        assert_eq!(lines, expected);
    }
}
