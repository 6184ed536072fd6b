//! TLS on the links between nodes, if it is wanted. Both ends show a certificate of the cluster's authority.
//!
//! Names in certificates are not looked at: nodes move. Who has a certificate has to know the secret as well, and proves it for this very TLS session
//! ([`Secret::bound_to`]), so an attacker who stands between two nodes can pass nothing on.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::link::{Role, Secret};
use parking_lot::Mutex;
use tls::client::TlsOptions;
use tls::{Cipher, ClientVerifier, files, identity, provider};
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{ClientConfig, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// Files are read again when they were read longer ago: certificates are renewed while nodes run.
const READ_AGAIN: Duration = Duration::from_secs(60);
/// What the secret's proof is bound to, as RFC 5705 and 8446 name such a value.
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

/// What the two ends of a link need.
#[derive(Clone)]
struct Ends {
    connector: TlsConnector,
    acceptor: TlsAcceptor,
}

/// TLS as configured.
pub(crate) struct Tls {
    files: LinkTls,
    ends: Mutex<(Instant, Ends)>,
}

impl Tls {
    /// # Errors
    /// What is wrong with which file.
    pub(crate) fn load(files: &LinkTls) -> Result<Self, String> {
        Ok(Self { files: files.clone(), ends: Mutex::new((Instant::now(), read(files)?)) })
    }

    fn ends(&self) -> Ends {
        let mut ends = self.ends.lock();
        if ends.0.elapsed() > READ_AGAIN {
            ends.0 = Instant::now();
            match read(&self.files) {
                Ok(new) => ends.1 = new,
                Err(error) => {
                    tracing::error!("cannot reload the inter-node TLS certificates; keeping the previous ones: {error}")
                }
            }
        }
        ends.1.clone()
    }

    /// Puts TLS on a connection, and binds the secret to it.
    pub(crate) async fn wrap(
        &self,
        socket: TcpStream,
        role: Role,
        secret: &Secret,
    ) -> std::io::Result<(TlsStream<TcpStream>, Secret)> {
        let Ends { connector, acceptor } = self.ends();
        let stream = match role {
            // Nothing looks at the name.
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

fn read(LinkTls { server, client }: &LinkTls) -> Result<Ends, String> {
    Ok(Ends { connector: client.client_config()?.into(), acceptor: Arc::new(server.server_config()?).into() })
}
