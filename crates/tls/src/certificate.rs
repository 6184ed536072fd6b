//! What a certificate says of its owner, in the form in which RabbitMQ writes it: users have these names.

use std::fmt::Write as _;
use std::net::IpAddr;

use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::der_parser::asn1_rs::{Any, Tag};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer as _;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Name;

/// Short names of attributes by their object identifiers. RFC 4514 has some of them, RabbitMQ the others; what is not here is named by its identifier, as a
/// street is.
const ATTRIBUTES: [(&str, &str); 16] = [
    (COMMON_NAME, "CN"),
    ("2.5.4.4", "SN"),
    ("2.5.4.5", "SERIALNUMBER"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.12", "TITLE"),
    ("2.5.4.42", "GIVENNAME"),
    ("2.5.4.43", "INITIALS"),
    ("2.5.4.44", "GENERATIONQUALIFIER"),
    ("2.5.4.65", "PSEUDONYM"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("1.2.840.113549.1.9.1", "EMAILADDRESS"),
];
const COMMON_NAME: &str = "2.5.4.3";

/// The certificate of a client, as listings have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerCertificate {
    /// Whose it is.
    pub subject: String,
    /// Who gave it.
    pub issuer: String,
    /// From when until when it is valid.
    pub validity: String,
    der: CertificateDer<'static>,
}

impl PeerCertificate {
    /// Of a certificate that was checked. One that cannot be taken apart has no names.
    pub(crate) fn new(der: &CertificateDer<'_>) -> Self {
        let parsed = X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate);
        let name = |of: fn(&X509Certificate<'_>) -> String| parsed.as_ref().map(of).unwrap_or_default();
        Self {
            subject: name(|certificate| distinguished_name(certificate.subject())),
            issuer: name(|certificate| distinguished_name(certificate.issuer())),
            validity: name(|certificate| {
                let validity = certificate.validity();
                format!("{} - {}", date(validity.not_before), date(validity.not_after))
            }),
            der: der.clone().into_owned(),
        }
    }
}

/// What of a certificate is the name of its user (`ssl_cert_login_from`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LoginName {
    /// The whole subject.
    #[default]
    DistinguishedName,
    /// The common name; several with a comma between them.
    CommonName,
    /// One of the alternative names.
    AlternativeName {
        /// Of this type.
        of: NameType,
        /// Counted from 0 among those of the type.
        index: usize,
    },
}

/// A type of alternative names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NameType {
    /// A host's name.
    #[default]
    Dns,
    /// An address.
    Ip,
    /// An address for mail.
    Email,
    /// A URI, such as a SPIFFE identity.
    Uri,
    /// Whatever an authority may think of.
    Other,
}

/// The name under which a certificate's owner logs in. `None`: there is none of that kind.
pub fn login_name(certificate: &PeerCertificate, from: LoginName) -> Option<String> {
    let (of, index) = match from {
        LoginName::DistinguishedName => {
            return Some(certificate.subject.clone()).filter(|subject| !subject.is_empty());
        }
        LoginName::CommonName => {
            let (_, parsed) = X509Certificate::from_der(&certificate.der).ok()?;
            let common = parsed.subject().iter_attributes().filter(|one| one.attr_type().to_id_string() == COMMON_NAME);
            let names: Vec<String> = common.map(|one| text(one.attr_value())).collect();
            return (!names.is_empty()).then(|| names.join(","));
        }
        LoginName::AlternativeName { of, index } => (of, index),
    };
    let (_, parsed) = X509Certificate::from_der(&certificate.der).ok()?;
    let names = parsed.subject_alternative_name().ok()??;
    let of_type = names.value.general_names.iter().filter_map(|name| match (of, name) {
        (NameType::Dns, GeneralName::DNSName(name))
        | (NameType::Email, GeneralName::RFC822Name(name))
        | (NameType::Uri, GeneralName::URI(name)) => Some((*name).to_owned()),
        (NameType::Ip, GeneralName::IPAddress(bytes)) => match **bytes {
            [a, b, c, d] => Some(IpAddr::from([a, b, c, d]).to_string()),
            _ => <[u8; 16]>::try_from(*bytes).ok().map(|bytes| IpAddr::from(bytes).to_string()),
        },
        (NameType::Other, GeneralName::OtherName(_, value)) => Some(other_name(value)),
        _ => None,
    });
    of_type.into_iter().nth(index)
}

/// The text in a name of a type that only its authority knows: it stands in an explicit tag.
fn other_name(value: &[u8]) -> String {
    let inner = Any::from_der(value).ok().map(|(_, any)| any);
    match inner {
        Some(any) if any.tag() == Tag(0) => other_name(any.data),
        Some(any) => text(&any),
        None => String::from_utf8_lossy(value).into_owned(),
    }
}

/// From when until when a certificate is valid, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lifetime {
    pub(crate) begins_s: i64,
    pub(crate) ends_s: i64,
    end: ASN1Time,
}

impl Lifetime {
    pub(crate) fn of(der: &CertificateDer<'_>) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let (begin, end) = (certificate.validity().not_before, certificate.validity().not_after);
        Some(Self { begins_s: begin.timestamp(), ends_s: end.timestamp(), end })
    }

    /// Its end, as health checks write it.
    pub(crate) fn end(&self) -> String {
        date(self.end).replace('T', " ").replace('Z', "")
    }
}

/// A name as RFC 4514 has it: the last part first. What is not printable ASCII is escaped byte by byte.
fn distinguished_name(name: &X509Name<'_>) -> String {
    let mut parts: Vec<String> = name
        .iter_rdn()
        .map(|rdn| {
            let attributes = rdn.iter().map(|attribute| {
                let id = attribute.attr_type().to_id_string();
                let short = ATTRIBUTES.iter().find(|(known, _)| *known == id).map_or(id.as_str(), |(_, short)| short);
                format!("{short}={}", escape(&text(attribute.attr_value())))
            });
            attributes.collect::<Vec<_>>().join("+")
        })
        .collect();
    parts.reverse();
    parts.join(",")
}

fn escape(value: &str) -> String {
    let mut out = String::with_capacity(value.len());
    for (place, byte) in value.bytes().enumerate() {
        match byte {
            b'#' if place == 0 => out.push_str("\\#"),
            b' ' if place == 0 || place + 1 == value.len() => out.push_str("\\ "),
            b'"' | b'+' | b',' | b';' | b'<' | b'>' | b'\\' => {
                out.push('\\');
                out.push(byte.into());
            }
            // A tilde, too: users are called as RabbitMQ called them.
            0..32 | 126.. => _ = write!(out, "\\{byte:02X}"),
            _ => out.push(byte.into()),
        }
    }
    out
}

/// The text of a value, in whichever of the alphabets of ASN.1 it is.
fn text(value: &Any<'_>) -> String {
    let bytes = value.data;
    match value.tag() {
        Tag::T61String => bytes.iter().map(|byte| char::from(*byte)).collect(),
        Tag::BmpString => {
            let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(u16::from_be_bytes).collect();
            String::from_utf16_lossy(&units)
        }
        Tag::UniversalString => {
            let characters = bytes.as_chunks().0.iter().copied().map(u32::from_be_bytes);
            characters.map(|code| char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER)).collect()
        }
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}

/// A date and time of day, in UTC.
fn date(time: ASN1Time) -> String {
    let time = time.to_datetime();
    let (month, day) = (u8::from(time.month()), time.day());
    format!("{:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}Z", time.year(), time.hour(), time.minute(), time.second())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, DnValue, KeyPair, SanType};

    use super::*;

    fn certificate(subject: &[(DnType, &str)], names: Vec<SanType>) -> PeerCertificate {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        for (kind, value) in subject {
            params.distinguished_name.push(kind.clone(), DnValue::Utf8String((*value).to_owned()));
        }
        params.subject_alt_names = names;
        let key = KeyPair::generate().expect("a key");
        PeerCertificate::new(params.self_signed(&key).expect("a certificate").der())
    }

    #[test]
    fn a_subject_is_written_as_rabbitmq_writes_it() {
        let subject = |parts: &[(DnType, &str)]| certificate(parts, Vec::new()).subject;
        let (cn, o) = (DnType::CommonName, DnType::OrganizationName);
        assert_eq!(subject(&[(o.clone(), "client"), (cn.clone(), "warren")]), "CN=warren,O=client");
        assert_eq!(subject(&[(cn.clone(), " a, b+c\\ ")]), "CN=\\ a\\, b\\+c\\\\\\ ");
        assert_eq!(subject(&[(cn.clone(), "#1 é~")]), "CN=\\#1 \\C3\\A9\\7E");
        assert_eq!(subject(&[(DnType::CustomDnType(vec![2, 5, 4, 9]), "Main St")]), "2.5.4.9=Main St");
    }

    #[test]
    fn a_user_is_named_by_the_part_that_is_configured() {
        let dns = |name: &str| SanType::DnsName(name.try_into().expect("ASCII"));
        let names = vec![dns("a.example"), SanType::URI("spiffe://x/y".try_into().expect("ASCII")), dns("b.example")];
        let certificate = certificate(&[(DnType::CommonName, "a,b")], names);
        let name = |from| login_name(&certificate, from);
        let alternative = |of, index| name(LoginName::AlternativeName { of, index });
        assert_eq!(name(LoginName::DistinguishedName).as_deref(), Some("CN=a\\,b"));
        assert_eq!(name(LoginName::CommonName).as_deref(), Some("a,b"));
        assert_eq!(alternative(NameType::Dns, 1).as_deref(), Some("b.example"));
        assert_eq!(alternative(NameType::Uri, 0).as_deref(), Some("spiffe://x/y"));
        assert_eq!(alternative(NameType::Dns, 2), None);
        assert_eq!(alternative(NameType::Email, 0), None);
    }

    #[test]
    fn a_certificate_tells_from_when_until_when() {
        let certificate = certificate(&[(DnType::CommonName, "a")], Vec::new());
        assert_eq!(certificate.validity, "1975-01-01T00:00:00Z - 4096-01-01T00:00:00Z");
        assert_eq!(certificate.issuer, "CN=a");
        let lifetime = Lifetime::of(&certificate.der).expect("a certificate");
        assert_eq!((lifetime.begins_s, lifetime.ends_s), (157_766_400, 67_090_118_400));
        assert_eq!(lifetime.end(), "4096-01-01 00:00:00");
    }
}
