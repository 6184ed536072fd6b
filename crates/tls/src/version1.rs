//! X.509 version 1 end-entity certificates, which `openssl x509 -req` writes by default before OpenSSL 3.2.
//!
//! rustls parses only version 3. A version 1 certificate means the same as a version 3 certificate without extensions,
//! and its encoding differs only by the missing version field. [`as_version3`] inserts that field, so that rustls performs
//! its complete path validation, including expiry and revocation. The issuer signed the original encoding, so
//! [`algorithms`] remove the field again to check the signature.
//!
//! A converted certificate has no basic constraints and therefore cannot act as an intermediate CA.

use std::sync::LazyLock;

use tokio_rustls::rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_parser::der_parser::asn1_rs::{Any, FromDer as _, Tag};

/// The DER encoding of the field `version [0] EXPLICIT INTEGER` with the value for version 3.
const VERSION_3: [u8; 5] = [0xA0, 3, 2, 1, 2];
/// A version 1 certificate has a serial number, a signature algorithm, an issuer, a validity, a subject and a public key.
const VERSION_1_FIELDS: usize = 6;

/// The certificate in a form that rustls parses. Anything but a version 1 certificate is returned unchanged.
pub(crate) fn as_version3<'a>(certificate: &'a CertificateDer<'_>) -> CertificateDer<'a> {
    convert(certificate).map_or_else(|| certificate.as_ref().into(), CertificateDer::from)
}

/// Whether this is a version 1 certificate.
pub(crate) fn is_version1(certificate: &CertificateDer<'_>) -> bool {
    convert(certificate).is_some()
}

fn convert(certificate: &[u8]) -> Option<Vec<u8>> {
    let (content, []) = split_sequence(certificate)? else { return None };
    let (fields, signature) = split_sequence(content)?;
    are_version1_fields(fields).then(|| sequence(&[&sequence(&[&VERSION_3, fields]), signature]))
}

/// The signed part of the original certificate, if `signed` is the signed part of a converted one.
fn original(signed: &[u8]) -> Option<Vec<u8>> {
    let (content, []) = split_sequence(signed)? else { return None };
    let fields = content.strip_prefix(&VERSION_3)?;
    are_version1_fields(fields).then(|| sequence(&[fields]))
}

fn are_version1_fields(fields: &[u8]) -> bool {
    let rest = (0..VERSION_1_FIELDS).try_fold(fields, |rest, _| Any::from_der(rest).ok().map(|(rest, _)| rest));
    fields.first().map(|&tag| Tag(tag.into())) == Some(Tag::Integer) && rest.is_some_and(<[u8]>::is_empty)
}

/// The content of the sequence at the start of `der`, and the bytes after it.
fn split_sequence(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, item) = Any::from_der(der).ok()?;
    (item.tag() == Tag::Sequence).then_some((item.data, rest))
}

/// Encodes a DER sequence whose content is the concatenation of `parts`.
pub(crate) fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let length: Vec<u8> = content.len().to_be_bytes().into_iter().skip_while(|&byte| byte == 0).collect();
    let mut der = vec![0x30];
    match length[..] {
        [] => der.push(0),
        [..0x80] => {}
        _ => der.push(0x80 | u8::try_from(length.len()).expect("a usize has fewer than 128 bytes")),
    }
    [der, length, content].concat()
}

/// The certificate signature algorithms of the provider, extended to certificates that [`as_version3`] converted.
pub(crate) fn algorithms() -> &'static [&'static dyn SignatureVerificationAlgorithm] {
    static EXTENDED: LazyLock<Vec<Extended>> = LazyLock::new(|| {
        crate::provider::ring_provider().signature_verification_algorithms.all.iter().copied().map(Extended).collect()
    });
    static REFERENCES: LazyLock<Vec<&dyn SignatureVerificationAlgorithm>> =
        LazyLock::new(|| EXTENDED.iter().map(|algorithm| algorithm as _).collect());
    &REFERENCES
}

#[derive(Debug)]
struct Extended(&'static dyn SignatureVerificationAlgorithm);

impl SignatureVerificationAlgorithm for Extended {
    fn verify_signature(&self, key: &[u8], signed: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let verify = |signed: &[u8]| self.0.verify_signature(key, signed, signature);
        verify(signed).or_else(|invalid| verify(&original(signed).ok_or(invalid)?))
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.0.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.0.signature_alg_id()
    }
}
