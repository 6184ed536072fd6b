//! The keys about tokens of OAuth 2: `auth_oauth2`. Resource servers and issuers with names of their own take over what is said without one.

use std::collections::BTreeMap;

use auth_backends::{IssuerSettings, OAuth2Settings, ResourceServer};

use super::client_tls;
use super::value::boolean;

/// Items by their number, or whatever their key has in its place.
type Numbered<T> = BTreeMap<(u32, String), T>;

/// All that keys say, until it is complete.
#[derive(Debug, Default)]
pub(super) struct OAuth2Draft {
    server: ServerDraft,
    servers: BTreeMap<String, ServerDraft>,
    issuer: IssuerDraft,
    issuers: BTreeMap<String, IssuerDraft>,
    default_issuer: Option<String>,
}

#[derive(Clone, Debug, Default)]
struct ServerDraft {
    id: Option<String>,
    kind: Option<String>,
    scope_prefix: Option<String>,
    additional_scopes_key: Option<String>,
    /// `scope_aliases.ALIAS`, or both parts under a number.
    aliases: BTreeMap<String, Alias>,
    claims: Numbered<String>,
    verify_aud: Option<bool>,
    require_exp: Option<bool>,
    issuer: Option<String>,
}

#[derive(Clone, Debug, Default)]
struct Alias {
    name: Option<String>,
    scopes: String,
}

#[derive(Clone, Debug, Default)]
struct IssuerDraft {
    settings: IssuerSettings,
    algorithms: Numbered<String>,
}

/// What a known key comes to: what the operator should know, if there is something.
type Said = Option<String>;

impl OAuth2Draft {
    /// Sets a key, without its first word. `None`: there is none.
    ///
    /// # Errors
    /// What is expected.
    pub(super) fn set(&mut self, key: &[&str], value: &str) -> Result<Option<Said>, String> {
        match key {
            ["resource_server_id"] => self.server.id = Some(value.to_owned()),
            ["default_oauth_provider"] => self.default_issuer = Some(value.to_owned()),
            ["resource_servers", name, rest @ ..] => {
                let server = self.servers.entry((*name).to_owned()).or_default();
                return server.set(rest, value);
            }
            ["oauth_providers", name, rest @ ..] => {
                let issuer = self.issuers.entry((*name).to_owned()).or_default();
                return issuer.set(rest, value);
            }
            _ => {
                return match self.server.set(key, value)? {
                    Some(said) => Ok(Some(said)),
                    None => self.issuer.set(key, value),
                };
            }
        }
        Ok(Some(None))
    }

    pub(super) fn finish(self) -> OAuth2Settings {
        let Self { server: root, servers, issuer, issuers, default_issuer } = self;
        let mut finished = Vec::new();
        let default_issuer = default_issuer.unwrap_or_default();
        if let Some(id) = root.id.clone().filter(|id| !id.is_empty()) {
            finished.push(root.clone().finish(id, &ServerDraft::default(), &default_issuer));
        }
        for (name, server) in servers {
            let id = server.id.clone().unwrap_or(name);
            finished.push(server.finish(id, &root, &default_issuer));
        }
        let issuers = issuers.into_iter().map(|(name, issuer)| (name, issuer.finish()));
        let issuers = issuers.chain([(String::new(), issuer.finish())]).collect();
        OAuth2Settings { resource_servers: finished, issuers }
    }
}

impl ServerDraft {
    fn set(&mut self, key: &[&str], value: &str) -> Result<Option<Said>, String> {
        let text = || Some(value.to_owned());
        match key {
            ["id"] => self.id = text(),
            ["resource_server_type"] => self.kind = text(),
            ["scope_prefix"] => self.scope_prefix = text(),
            ["additional_scopes_key" | "extra_scopes_source"] => self.additional_scopes_key = text(),
            ["oauth_provider_id"] => self.issuer = text(),
            ["verify_aud"] => self.verify_aud = Some(boolean(value)?),
            ["require_exp"] => self.require_exp = Some(boolean(value)?),
            ["preferred_username_claims"] => {
                self.claims = value.split(',').map(|claim| claim.trim().to_owned()).zip(1..).map(numbered).collect();
            }
            ["preferred_username_claims", number] => _ = self.claims.insert(place(number), value.to_owned()),
            ["scope_aliases", number, "alias"] => self.aliases.entry((*number).to_owned()).or_default().name = text(),
            ["scope_aliases", number, "scope"] => {
                value.clone_into(&mut self.aliases.entry((*number).to_owned()).or_default().scopes);
            }
            ["scope_aliases", alias @ ..] if !alias.is_empty() => {
                value.clone_into(&mut self.aliases.entry(alias.join(".")).or_default().scopes);
            }
            _ => return Ok(None),
        }
        Ok(Some(None))
    }

    fn finish(self, id: String, root: &Self, default_issuer: &str) -> ResourceServer {
        let aliases = if self.aliases.is_empty() { &root.aliases } else { &self.aliases };
        let claims = if self.claims.is_empty() { &root.claims } else { &self.claims };
        let scopes = |alias: &Alias| alias.scopes.split_whitespace().map(str::to_owned).collect();
        let aliases = aliases.iter().map(|(key, alias)| (alias.name.clone().unwrap_or(key.clone()), scopes(alias)));
        let named = ResourceServer::named(&id);
        ResourceServer {
            resource_server_type: self.kind.or_else(|| root.kind.clone()),
            scope_prefix: self.scope_prefix.or_else(|| root.scope_prefix.clone()).unwrap_or(named.scope_prefix),
            additional_scopes_key: self.additional_scopes_key.or_else(|| root.additional_scopes_key.clone()),
            scope_aliases: aliases.collect(),
            preferred_username_claims: claims.values().cloned().collect(),
            verify_aud: self.verify_aud.or(root.verify_aud).unwrap_or(true),
            require_exp: self.require_exp.or(root.require_exp).unwrap_or(true),
            issuer: self.issuer.unwrap_or_else(|| default_issuer.to_owned()),
            id: named.id,
        }
    }
}

impl IssuerDraft {
    fn set(&mut self, key: &[&str], value: &str) -> Result<Option<Said>, String> {
        let settings = &mut self.settings;
        match key {
            ["issuer"] => settings.issuer = Some(value.to_owned()),
            ["jwks_uri" | "jwks_url"] => settings.jwks_uri = Some(value.to_owned()),
            ["discovery_endpoint_path"] => value.clone_into(&mut settings.discovery_path),
            ["discovery_endpoint_params", name] => {
                settings.discovery_params.push(((*name).to_owned(), value.to_owned()));
            }
            ["default_key"] => settings.default_key = Some(value.to_owned()),
            ["signing_keys", name @ ..] if !name.is_empty() => {
                settings.signing_keys.insert(name.join("."), value.to_owned());
            }
            ["algorithms", number] => _ = self.algorithms.insert(place(number), value.to_owned()),
            ["https", option @ ..] if !option.is_empty() => return client_tls::set(&mut settings.tls, option, value),
            ["authorization_endpoint"] => settings.authorization_endpoint = Some(value.to_owned()),
            ["token_endpoint"] => settings.token_endpoint = Some(value.to_owned()),
            ["end_session_endpoint"] => settings.end_session_endpoint = Some(value.to_owned()),
            ["proxy", ..] => return Err("connecting to the issuer through a proxy is not supported".to_owned()),
            _ => return Ok(None),
        }
        Ok(Some(None))
    }

    fn finish(self) -> IssuerSettings {
        IssuerSettings { algorithms: self.algorithms.into_values().collect(), ..self.settings }
    }
}

fn place(number: &str) -> (u32, String) {
    (number.parse().unwrap_or(u32::MAX), number.to_owned())
}

fn numbered((item, number): (String, u32)) -> ((u32, String), String) {
    ((number, number.to_string()), item)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(lines: &str) -> OAuth2Settings {
        let mut draft = OAuth2Draft::default();
        for line in lines.lines() {
            let (key, value) = line.split_once(" = ").expect("a setting");
            let key: Vec<&str> = key.split('.').collect();
            assert_eq!(draft.set(&key, value), Ok(Some(None)), "{line}");
        }
        draft.finish()
    }

    #[test]
    fn servers_take_over_what_is_said_for_all() {
        let settings = settings(
            "scope_prefix = rabbitmq.\nverify_aud = false\ndefault_oauth_provider = b\npreferred_username_claims.10 = last\n\
             preferred_username_claims.9 = first\nresource_servers.1.id = prod\nresource_servers.1.oauth_provider_id = a\n\
             resource_servers.dev.scope_prefix = dev-\nresource_servers.dev.verify_aud = true\n\
             oauth_providers.a.issuer = https://a.example\noauth_providers.b.jwks_uri = https://b.example/keys",
        );
        let [prod, dev] = settings.resource_servers.as_slice() else { panic!("two of them: {settings:?}") };
        assert_eq!((prod.id.as_str(), prod.scope_prefix.as_str(), prod.issuer.as_str()), ("prod", "rabbitmq.", "a"));
        assert_eq!((dev.id.as_str(), dev.scope_prefix.as_str(), dev.issuer.as_str()), ("dev", "dev-", "b"));
        assert_eq!((prod.verify_aud, dev.verify_aud), (false, true));
        assert_eq!(prod.preferred_username_claims, ["first", "last"]);
        assert_eq!(settings.issuers["b"].jwks_uri.as_deref(), Some("https://b.example/keys"));
    }

    #[test]
    fn aliases_may_have_dots_in_their_names() {
        let settings = settings(
            "resource_server_id = r\nscope_aliases.admin = r.tag:administrator r.read:*/*\nscope_aliases.1.alias = api://dev.All\n\
             scope_aliases.1.scope = r.write:*/*",
        );
        let aliases = &settings.resource_servers[0].scope_aliases;
        assert_eq!(aliases["admin"], ["r.tag:administrator", "r.read:*/*"]);
        assert_eq!(aliases["api://dev.All"], ["r.write:*/*"]);
    }
}
