//! The keys about logins to the management page with an account of an issuer: `management.oauth_*`.

use std::collections::BTreeMap;

use auth_backends::{IssuerSettings, OAuth2Settings, SignInSettings};

use super::value::boolean;

/// What tokens are to allow, unless somebody says: as with RabbitMQ.
const SCOPES: &str = "openid profile";

/// All that keys say, until it is complete.
#[derive(Debug, Default)]
pub(super) struct SignInDraft {
    is_enabled: bool,
    allows_passwords: bool,
    root: Client,
    /// `oauth_resource_servers.NAME`.
    servers: BTreeMap<String, Client>,
}

/// As what the page is known to an issuer.
#[derive(Clone, Debug, Default)]
struct Client {
    id: Option<String>,
    label: Option<String>,
    is_disabled: bool,
    provider_url: Option<String>,
    metadata_url: Option<String>,
    client_id: Option<String>,
    client_secret: Option<String>,
    scopes: Option<String>,
    authorization_params: Vec<(String, String)>,
    token_params: Vec<(String, String)>,
}

/// How people come to the page.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SignIns {
    /// With whose accounts.
    pub issuers: Vec<SignInSettings>,
    /// Names and passwords do, too.
    pub allows_passwords: bool,
}

impl SignInDraft {
    /// Sets a key, without its first word. `false`: there is none.
    ///
    /// # Errors
    /// What is expected.
    pub(super) fn set(&mut self, key: &[&str], value: &str) -> Result<bool, String> {
        match key {
            ["oauth_enabled"] => self.is_enabled = boolean(value)?,
            ["oauth_disable_basic_auth"] => self.allows_passwords = !boolean(value)?,
            ["oauth_resource_servers", name, rest @ ..] => {
                return self.servers.entry((*name).to_owned()).or_default().set(rest, value);
            }
            _ => return self.root.set(key, value),
        }
        Ok(true)
    }

    /// Who lets people in. `warn` is told what is missing for one that is asked for.
    pub(super) fn finish(self, oauth2: &OAuth2Settings, warn: &mut dyn FnMut(String)) -> SignIns {
        let Self { is_enabled, allows_passwords, root, servers } = self;
        if !is_enabled {
            return SignIns { issuers: Vec::new(), allows_passwords: true };
        }
        let clients: Vec<Client> = if servers.is_empty() {
            vec![Client { id: oauth2.resource_servers.first().map(|server| server.id.clone()), ..root.clone() }]
        } else {
            let named = |(name, client): (String, Client)| Client { id: client.id.clone().or(Some(name)), ..client };
            servers.into_iter().map(named).filter(|client| !client.is_disabled).collect()
        };
        let mut issuers = Vec::new();
        for client in clients {
            let id = client.id.clone().unwrap_or_default();
            match client.finish(&root, oauth2) {
                Ok(settings) => issuers.push(settings),
                Err(missing) => warn(format!(
                    "management.oauth_enabled = true: OAuth 2 login to the management UI is unavailable for '{id}', \
                     because {missing} is not set"
                )),
            }
        }
        // Without any of them passwords are the only way.
        SignIns { allows_passwords: allows_passwords || issuers.is_empty(), issuers }
    }
}

impl Client {
    fn set(&mut self, key: &[&str], value: &str) -> Result<bool, String> {
        let text = || Some(value.to_owned());
        match key {
            ["id"] => self.id = text(),
            ["label"] => self.label = text(),
            ["disabled"] => self.is_disabled = boolean(value)?,
            ["oauth_provider_url"] => self.provider_url = text(),
            ["oauth_metadata_url"] => self.metadata_url = text(),
            ["oauth_client_id"] => self.client_id = text(),
            ["oauth_client_secret"] => self.client_secret = text(),
            ["oauth_scopes"] => self.scopes = text(),
            ["oauth_response_type"] if value == "code" => {}
            ["oauth_response_type"] => return Err("expected code".to_owned()),
            ["oauth_initiated_logon_type"] if value == "sp_initiated" => {}
            ["oauth_initiated_logon_type"] => {
                return Err("expected sp_initiated: IdP-initiated login is not supported".to_owned());
            }
            ["oauth_authorization_endpoint_params", name] => {
                self.authorization_params.push(((*name).to_owned(), value.to_owned()));
            }
            ["oauth_token_endpoint_params", name] => self.token_params.push(((*name).to_owned(), value.to_owned())),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Takes over what is said for all. Fails with the name of a key that is missing.
    fn finish(self, root: &Self, oauth2: &OAuth2Settings) -> Result<SignInSettings, &'static str> {
        let id = self.id.unwrap_or_default();
        let server = oauth2.resource_servers.iter().find(|server| server.id == id);
        let known = oauth2.issuers.get(server.map_or("", |server| &server.issuer)).cloned().unwrap_or_default();
        let url = self.provider_url.or_else(|| root.provider_url.clone()).or(known.issuer.clone());
        let issuer = IssuerSettings { issuer: url, ..known };
        let metadata_url = self.metadata_url.or_else(|| root.metadata_url.clone());
        if issuer.issuer.is_none() && metadata_url.is_none() && issuer.token_endpoint.is_none() {
            return Err("management.oauth_provider_url");
        }
        let or_root = |own: Vec<(String, String)>, root: &Vec<(String, String)>| {
            if own.is_empty() { root.clone() } else { own }
        };
        Ok(SignInSettings {
            label: self.label.unwrap_or_else(|| id.clone()),
            client_id: self.client_id.or_else(|| root.client_id.clone()).ok_or("management.oauth_client_id")?,
            client_secret: self.client_secret.or_else(|| root.client_secret.clone()),
            scopes: self.scopes.or_else(|| root.scopes.clone()).unwrap_or_else(|| SCOPES.to_owned()),
            authorization_params: or_root(self.authorization_params, &root.authorization_params),
            token_params: or_root(self.token_params, &root.token_params),
            id,
            issuer,
            metadata_url,
        })
    }
}

#[cfg(test)]
mod tests {
    use auth_backends::ResourceServer;

    use super::*;

    fn finished(lines: &str) -> (SignIns, Vec<String>) {
        let mut draft = SignInDraft::default();
        for line in lines.lines() {
            let (key, value) = line.split_once(" = ").expect("a setting");
            let key: Vec<&str> = key.split('.').collect();
            assert_eq!(draft.set(&key, value), Ok(true), "{line}");
        }
        let issuer = IssuerSettings { issuer: Some("https://a.example".to_owned()), ..IssuerSettings::default() };
        let oauth2 = OAuth2Settings {
            resource_servers: vec![ResourceServer::named("rabbitmq")],
            issuers: [(String::new(), issuer)].into(),
        };
        let mut warnings = Vec::new();
        let finished = draft.finish(&oauth2, &mut |warning| warnings.push(warning));
        (finished, warnings)
    }

    #[test]
    fn the_issuer_of_tokens_lets_people_in_unless_another_one_is_named() {
        let (sign_ins, _) = finished("oauth_enabled = true\noauth_client_id = page");
        let [one] = sign_ins.issuers.as_slice() else { panic!("one: {sign_ins:?}") };
        assert_eq!((one.id.as_str(), one.client_id.as_str(), one.scopes.as_str()), ("rabbitmq", "page", SCOPES));
        assert_eq!(one.issuer.issuer.as_deref(), Some("https://a.example"));
        assert!(!sign_ins.allows_passwords);
        let servers = "oauth_enabled = true\noauth_client_id = page\noauth_disable_basic_auth = false\noauth_resource_servers.1.id = prod\n\
                       oauth_resource_servers.1.label = Production\noauth_resource_servers.2.id = dev\noauth_resource_servers.2.disabled = true\n\
                       oauth_resource_servers.3.id = test\noauth_resource_servers.3.oauth_provider_url = https://b.example";
        let (sign_ins, _) = finished(servers);
        let found: Vec<_> =
            sign_ins.issuers.iter().map(|one| (one.label.as_str(), one.issuer.issuer.as_deref())).collect();
        assert_eq!(found, [("Production", Some("https://a.example")), ("test", Some("https://b.example"))]);
        assert!(sign_ins.allows_passwords);
    }

    #[test]
    fn without_a_client_there_are_passwords_and_a_word_why() {
        let (sign_ins, warnings) = finished("oauth_enabled = true");
        assert!(sign_ins.issuers.is_empty() && sign_ins.allows_passwords);
        assert!(warnings[0].contains("management.oauth_client_id"), "{warnings:?}");
        assert!(finished("").0.allows_passwords);
    }
}
