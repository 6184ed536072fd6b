//! Lists of revoked certificates (RFC 5280, section 5): a directory of files, as `openssl rehash` and authorities leave them. Clients whose certificate is on
//! one of them are refused.
//!
//! The library takes the first list of an authority that it finds, so the newest come first: an old one may lie beside it.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use tokio_rustls::rustls::pki_types::CertificateRevocationListDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::server::ClientCertVerifierBuilder;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;
use x509_parser::revocation_list::CertificateRevocationList;
use x509_parser::x509::X509Version;

/// Most files of a directory that are looked at: more is the wrong directory.
const MAX_FILES: usize = 1000;
/// Most bytes that all lists of a directory may have together: they stay in memory. Those of the largest public authorities have a few million.
const MAX_BYTES: u64 = 64 << 20;

/// Which certificates are looked up, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revocation {
    /// The directory of lists. `None`: there is none, which only [`RevocationCheck::BestEffort`] can do without.
    pub lists: Option<PathBuf>,
    /// Which certificates.
    pub check: RevocationCheck,
}

/// Which certificates are looked up, by the values of `ssl_options.crl_check`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevocationCheck {
    /// `true`: the client's and those between it and its authority. Each needs a list that is not out of date.
    Chain,
    /// `peer`: the client's alone, likewise.
    Peer,
    /// `best_effort`: all of them, and those that no list is about count as good.
    BestEffort,
}

/// Has a verifier of clients refuse what is on the lists.
///
/// # Errors
/// A list cannot be used, or there is none and nobody could be let in.
pub(crate) fn apply(
    revocation: &Revocation,
    builder: ClientCertVerifierBuilder,
) -> Result<ClientCertVerifierBuilder, String> {
    let lists = revocation.lists.as_deref().map(read).transpose()?.unwrap_or_default();
    let is_strict = revocation.check != RevocationCheck::BestEffort;
    if lists.is_empty() {
        let place = revocation.lists.as_ref().map_or_else(
            || "no CRL directory is configured".to_owned(),
            |directory| format!("{} contains none", directory.display()),
        );
        if is_strict {
            return Err(format!("no revocation lists found, so every client would be rejected: {place}"));
        }
        tracing::warn!("no revocation lists found, so revoked client certificates are accepted: {place}");
        return Ok(builder);
    }
    let builder = builder.with_crls(lists);
    Ok(match revocation.check {
        RevocationCheck::Chain => builder.enforce_revocation_expiration(),
        RevocationCheck::Peer => builder.enforce_revocation_expiration().only_check_end_entity_revocation(),
        RevocationCheck::BestEffort => builder.allow_unknown_revocation_status(),
    })
}

/// The files of the directory, by name. One that is not there has none.
pub(crate) fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().take(MAX_FILES);
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(|path| path.is_file()).collect();
    files.sort_unstable();
    files
}

/// All lists of the directory, the newest first.
fn read(directory: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    fs::read_dir(directory).map_err(|error| format!("cannot read {}: {error}", directory.display()))?;
    let mut found: Vec<(i64, CertificateRevocationListDer<'static>)> = Vec::new();
    let mut room = MAX_BYTES;
    for path in files(directory) {
        let cannot_read = |error| format!("cannot read {}: {error}", path.display());
        let mut bytes = Vec::new();
        File::open(&path).map_err(cannot_read)?.take(room + 1).read_to_end(&mut bytes).map_err(cannot_read)?;
        room = room
            .checked_sub(bytes.len() as u64)
            .ok_or_else(|| format!("{}: the revocation lists exceed {MAX_BYTES} bytes", directory.display()))?;
        for list in lists(&bytes).map_err(|error| format!("{}: {error}", path.display()))? {
            let (number, ends_s) = check(&list).map_err(|error| format!("{}: {error}", path.display()))?;
            // Links by hash are beside the files that they name.
            if found.iter().any(|(_, known)| *known == list) {
                continue;
            }
            if ends_s.is_some_and(|end| end < now_s()) {
                tracing::warn!(
                    "{}: the revocation list has expired; download a current one from the CA",
                    path.display()
                );
            }
            found.push((number, list));
        }
    }
    found.sort_by_key(|(begins_s, _)| std::cmp::Reverse(*begins_s));
    Ok(found.into_iter().map(|(_, list)| list).collect())
}

/// The lists in a file: PEM, or one as it is. What is something else, such as a certificate beside them, has none.
fn lists(bytes: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    /// Begins every structure of ASN.1 that a list or certificate is.
    const SEQUENCE: u8 = 0x30;
    if bytes.first() != Some(&SEQUENCE) {
        let text = crate::files::text(bytes);
        let found = CertificateRevocationListDer::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>();
        return found.map_err(|error| format!("invalid PEM: {error}"));
    }
    if X509Certificate::from_der(bytes).is_ok() {
        return Ok(Vec::new());
    }
    Ok(vec![bytes.to_vec().into()])
}

/// From when and until when a list is valid, in seconds since 1970.
fn check(list: &CertificateRevocationListDer<'_>) -> Result<(i64, Option<i64>), String> {
    let (_, parsed) =
        CertificateRevocationList::from_der(list).map_err(|error| format!("invalid revocation list: {error}"))?;
    if parsed.version() != Some(X509Version::V2) {
        return Err("version 1 revocation lists are not supported; `openssl ca -gencrl` writes version 2 if its \
             configuration has a `crlnumber`"
            .to_owned());
    }
    Ok((parsed.last_update().timestamp(), parsed.next_update().map(|time| time.timestamp())))
}

/// Seconds since 1970.
fn now_s() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_secs().cast_signed())
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, IsCa, KeyIdMethod,
        KeyPair, KeyUsagePurpose, date_time_ymd,
    };

    use super::*;

    fn list(number: u64, from: i32) -> rcgen::CertificateRevocationList {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::CrlSign];
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("an authority");
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(from, 1, 1),
            next_update: date_time_ymd(from + 1, 1, 1),
            crl_number: number.into(),
            issuing_distribution_point: None,
            revoked_certs: Vec::new(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&issuer).expect("a list")
    }

    #[test]
    fn lists_of_a_directory_are_read_in_both_forms_the_newest_first() {
        let directory = tempfile::tempdir().expect("a directory");
        let write = |name: &str, content: &[u8]| fs::write(directory.path().join(name), content).expect("written");
        let (old, new) = (list(1, 2020), list(2, 2021));
        // As PowerShell writes it.
        let wide: Vec<u8> =
            format!("\u{feff}{}", old.pem().expect("PEM")).encode_utf16().flat_map(u16::to_le_bytes).collect();
        write("a.crl", &wide);
        write("b.crl", new.der());
        write("0badcafe.r0", new.der());
        write("README", b"Lists of our authority.");
        write("ca.pem", include_bytes!("samples/certificate.pem"));
        fs::create_dir(directory.path().join("old")).expect("made");
        assert_eq!(read(directory.path()), Ok(vec![new.der().clone(), old.der().clone()]));
        write("broken.crl", &new.der()[..40]);
        let error = read(directory.path()).expect_err("broken");
        assert!(error.contains("broken.crl: invalid revocation list"), "{error}");
    }
}
