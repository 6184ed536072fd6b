//! TLS on the links between nodes, if it is wanted. Both ends show a certificate of the cluster's authority.
//!
//! Names in certificates are not looked at: nodes move. Who has a certificate has to know the secret as well, and proves it for this very TLS session
//! ([`Secret::bound_to`]), so an attacker who stands between two nodes can pass nothing on.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::link::{Role, Secret};
use parking_lot::Mutex;
use tls::files;
use tls_client::provider;
use tokio::net::TcpStream;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig, SignatureScheme};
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
}

impl std::fmt::Debug for LinkIdentity {
    /// Omits the password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LinkIdentity").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

impl LinkIdentity {
    fn read(&self) -> Result<(Arc<RootCertStore>, Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), String> {
        let mut roots = RootCertStore::empty();
        for root in files::certificates(&self.authority)? {
            roots.add(root).map_err(|error| format!("{}: {error}", self.authority.display()))?;
        }
        let chain = files::certificates(&self.certificate)?;
        Ok((Arc::new(roots), chain, files::private_key(&self.key, self.password.as_deref())?))
    }

    fn describe(&self, error: &Error) -> String {
        format!("{}, {}: {error}", self.certificate.display(), self.key.display())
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
    let provider = Arc::new(provider());
    let (roots, chain, key) = client.read()?;
    let node = Arc::new(AnyNode { roots, algorithms: provider.signature_verification_algorithms });
    let connector = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&TLS13])
        .and_then(|builder| {
            builder.dangerous().with_custom_certificate_verifier(node).with_client_auth_cert(chain, key)
        })
        .map_err(|error| client.describe(&error))?;
    let (roots, chain, key) = server.read()?;
    let acceptor = acceptor(provider, roots, chain, key).map_err(|error| server.describe(&error))?;
    Ok(Ends { connector: Arc::new(connector).into(), acceptor: Arc::new(acceptor).into() })
}

fn acceptor(
    provider: Arc<CryptoProvider>,
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ServerConfig, Error> {
    let clients = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider)).build();
    let clients = clients.map_err(|error| Error::General(error.to_string()))?;
    let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13])?;
    builder.with_client_cert_verifier(clients).with_single_cert(chain, key)
}

/// Takes any certificate that the authority gave, whatever name is in it.
#[derive(Debug)]
struct AnyNode {
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for AnyNode {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let certificate = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(&certificate, &self.roots, between, now, self.algorithms.all)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("inter-node connections require TLS 1.3".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
