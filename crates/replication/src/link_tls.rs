//! Optional mutual TLS between nodes. Both ends present a certificate from the cluster's CA.
//!
//! Host names are not verified, because nodes can change their addresses. A peer must also prove that it knows the
//! secret. The proof is bound to the TLS session ([`Secret::bound_to`]), so a man in the middle cannot relay it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::link::{Role, Secret};
use parking_lot::Mutex;
use tls::client::TlsOptions;
use tls::{Cipher, ClientVerifier, files, identity, provider};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{ClientConfig, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// The files are reloaded after this time, so that certificates can be rotated without a restart.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);
/// The exporter label (RFC 5705 and 8446) for the channel binding.
const LABEL: &[u8] = b"EXPORTER-warrenmq-link";

/// The certificates of a node for inter-node connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkTls {
    /// For connections that the node accepts.
    pub server: LinkIdentity,
    /// For connections that the node opens.
    pub client: LinkIdentity,
}

/// The PEM files for one direction.
#[derive(Clone, PartialEq, Eq)]
pub struct LinkIdentity {
    /// The CA that must have signed the certificate of the other node.
    pub authority: PathBuf,
    /// The certificate of this node, followed by its intermediate certificates.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The password of an encrypted key.
    pub password: Option<String>,
    /// The permitted TLS 1.3 cipher suites. Empty: all.
    pub ciphers: Vec<Cipher>,
}

impl std::fmt::Debug for LinkIdentity {
    /// Omits the password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LinkIdentity").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

impl LinkIdentity {
    fn client_config(&self) -> Result<Arc<ClientConfig>, String> {
        tls::client::config(&TlsOptions {
            authorities: Some(self.authority.clone()),
            certificate: Some(self.certificate.clone()),
            key: Some(self.key.clone()),
            key_password: self.password.clone(),
            any_host: true,
            versions: vec!["tlsv1.3".to_owned()],
            ciphers: self.ciphers.clone(),
            ..TlsOptions::default()
        })
    }

    fn server_config(&self) -> Result<ServerConfig, String> {
        let provider = Arc::new(provider(&self.ciphers));
        let roots = Arc::new(files::roots(&self.authority)?);
        let inner = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider)).build();
        let inner = inner.map_err(|error| format!("{}: {error}", self.authority.display()))?;
        let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
        let builder = builder.map_err(|error| error.to_string())?;
        let verifier = Arc::new(ClientVerifier { inner, depth: None });
        let identity = identity(&self.certificate, &self.key, self.password.as_deref(), Some(&self.authority))?;
        Ok(builder.with_client_cert_verifier(verifier).with_cert_resolver(identity))
    }
}

/// The client and server configurations.
#[derive(Clone)]
struct Configs {
    connector: TlsConnector,
    acceptor: TlsAcceptor,
}

/// The TLS files, and their contents with the time of the last load.
pub(crate) struct Tls {
    files: LinkTls,
    configs: Mutex<(Instant, Configs)>,
}

impl Tls {
    /// # Errors
    /// The file and its problem.
    pub(crate) fn load(files: &LinkTls) -> Result<Self, String> {
        Ok(Self { files: files.clone(), configs: Mutex::new((Instant::now(), read(files)?)) })
    }

    fn configs(&self) -> Configs {
        let mut configs = self.configs.lock();
        if configs.0.elapsed() > RELOAD_INTERVAL {
            configs.0 = Instant::now();
            match read(&self.files) {
                Ok(new) => configs.1 = new,
                Err(error) => {
                    tracing::error!("cannot reload the inter-node TLS certificates; keeping the previous ones: {error}")
                }
            }
        }
        configs.1.clone()
    }

    /// Runs the TLS handshake, and binds the secret to the session.
    pub(crate) async fn wrap<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        socket: S,
        role: Role,
        secret: &Secret,
    ) -> std::io::Result<(TlsStream<S>, Secret)> {
        let Configs { connector, acceptor } = self.configs();
        let stream = match role {
            // The name is not verified.
            Role::Connector => {
                let name = ServerName::try_from("node").expect("the server name is valid");
                TlsStream::from(connector.connect(name, socket).await?)
            }
            Role::Listener => TlsStream::from(acceptor.accept(socket).await?),
        };
        let exported = match &stream {
            TlsStream::Client(stream) => stream.get_ref().1.export_keying_material([0; 32], LABEL, None),
            TlsStream::Server(stream) => stream.get_ref().1.export_keying_material([0; 32], LABEL, None),
        };
        let bound = secret.bound_to(&exported.map_err(std::io::Error::other)?);
        Ok((stream, bound))
    }
}

impl LinkTls {
    /// Checks that the certificates and keys can be loaded.
    ///
    /// # Errors
    /// The file and its problem.
    pub fn check(&self) -> Result<(), String> {
        Tls::load(self).map(drop)
    }
}

fn read(LinkTls { server, client }: &LinkTls) -> Result<Configs, String> {
    Ok(Configs { connector: client.client_config()?.into(), acceptor: Arc::new(server.server_config()?).into() })
}
