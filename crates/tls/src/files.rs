//! Certificates and private keys in PEM files, as people, Windows and secret stores write them.

use std::fs::File;
use std::path::Path;

use pkcs8::EncryptedPrivateKeyInfoRef;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::pem::{Error, PemObject as _};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

/// Largest file that is read, in bytes: all public authorities together take less than half a megabyte.
const MAX_FILE_BYTES: u64 = 4 << 20;
/// How the block of an encrypted key begins (RFC 5958), after the dashes.
const ENCRYPTED_KEY: &str = "ENCRYPTED PRIVATE KEY-----";
/// A line in a key that OpenSSL encrypted in its own way (RFC 1421), before there was PKCS #8.
const OLD_ENCRYPTION: &str = "Proc-Type: 4,ENCRYPTED";

/// All certificates of a file, in their order.
///
/// # Errors
/// The file cannot be read, or has none.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = read(path)?;
    let found = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
    let found = found.map_err(|error| format!("{}: {error}", path.display()))?;
    if found.is_empty() {
        return Err(format!("{}: no PEM certificate found", path.display()));
    }
    Ok(found)
}

/// The certificates of a CA bundle as trust anchors.
///
/// # Errors
/// The file cannot be read, or has no usable certificate.
pub fn roots(path: &Path) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    let (added, ignored) = roots.add_parsable_certificates(certificates(path)?);
    if added == 0 {
        return Err(format!("{}: no usable CA certificate found", path.display()));
    }
    if ignored > 0 {
        tracing::warn!("{}: ignored {ignored} unusable CA certificates", path.display());
    }
    Ok(roots)
}

/// The first private key of a file: PKCS #1, PKCS #8 or SEC 1.
///
/// # Errors
/// The file cannot be read, has no key, or the password is not that of the key.
pub fn private_key(path: &Path, password: Option<&str>) -> Result<PrivateKeyDer<'static>, String> {
    let file = path.display();
    let text = read(path)?;
    if text.contains(OLD_ENCRYPTION) {
        return Err(format!(
            "{file}: the key's encryption format is not supported; convert it to PKCS #8 with `openssl pkcs8 -topk8 \
             -in {file} -out NEW`"
        ));
    }
    if !text.contains(ENCRYPTED_KEY) {
        return PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
            Error::NoItemsFound => format!("{file}: no PEM private key found"),
            error => format!("{file}: {error}"),
        });
    }
    let Some(password) = password else {
        return Err(format!("{file}: the key is encrypted, but no password is configured"));
    };
    // The reader knows no encrypted keys. Theirs is the same block with another name.
    let block = text.replace(ENCRYPTED_KEY, "PRIVATE KEY-----");
    let encrypted = PrivatePkcs8KeyDer::from_pem_slice(block.as_bytes()).map_err(|error| format!("{file}: {error}"))?;
    let encrypted = EncryptedPrivateKeyInfoRef::try_from(encrypted.secret_pkcs8_der())
        .map_err(|error| format!("{file}: unsupported encrypted key format: {error}"))?;
    let key = encrypted.decrypt(password).map_err(|error| {
        format!("{file}: cannot decrypt the key: the password is wrong, or the cipher is not supported ({error})")
    })?;
    Ok(PrivatePkcs8KeyDer::from(key.as_bytes().to_vec()).into())
}

/// The text of a file without what editors add: byte order marks, and spaces around lines.
fn read(path: &Path) -> Result<String, String> {
    let bytes = File::open(path).and_then(|file| text_input::read_bytes(file, MAX_FILE_BYTES));
    let bytes = bytes.map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    Ok(text(&bytes))
}

/// The text of a PEM file without what editors add.
#[must_use]
pub fn text(bytes: &[u8]) -> String {
    // PEM is ASCII, but notes between its blocks may have any encoding.
    let text = text_input::decode_lossy(bytes);
    // Old Macs ended lines with a carriage return alone.
    text.split(['\n', '\r']).map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples that OpenSSL has written. The keys protect nothing; the password of those that are encrypted is `secret`.
    fn sample(name: &str) -> std::path::PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("src/samples").join(name)
    }

    fn key(name: &str, password: Option<&str>) -> Result<Vec<u8>, String> {
        private_key(&sample(name), password).map(|key| key.secret_der().to_vec())
    }

    #[test]
    fn keys_are_read_in_each_of_their_forms() {
        let plain = key("pkcs8.pem", None).expect("a key");
        for encrypted in ["pkcs8_encrypted.pem", "pkcs8_encrypted_des3.pem"] {
            assert_eq!(key(encrypted, Some("secret")).as_ref(), Ok(&plain), "{encrypted}");
        }
        assert!(matches!(private_key(&sample("pkcs1.pem"), None), Ok(PrivateKeyDer::Pkcs1(_))));
        assert!(matches!(private_key(&sample("sec1.pem"), None), Ok(PrivateKeyDer::Sec1(_))));
    }

    #[test]
    fn a_key_that_cannot_be_read_is_refused_with_the_cure() {
        for (name, password, cure) in [
            ("pkcs8_encrypted.pem", None, "no password is configured"),
            ("pkcs8_encrypted.pem", Some("wrong"), "the password is wrong"),
            ("old_encrypted.pem", Some("secret"), "openssl pkcs8 -topk8 -in"),
            ("certificate.pem", None, "no PEM private key found"),
            ("missing.pem", None, "cannot read"),
        ] {
            let error = key(name, password).expect_err(name);
            assert!(error.contains(name) && error.contains(cure), "{error}");
        }
    }

    #[test]
    fn files_are_read_as_editors_and_windows_write_them() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let text = std::fs::read_to_string(sample("certificate.pem")).expect("a sample");
        let expected = certificates(&sample("certificate.pem")).expect("a certificate");
        let wide =
            |order: fn(u16) -> [u8; 2]| "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(order).collect();
        let forms: [Vec<u8>; 8] = [
            text.replace('\n', "\r\n").into(),
            text.replace('\n', "\r").into(),
            format!("\u{feff}{text}").into(),
            format!("subject=CN = é\n\n{text}\nnotes").into(),
            text.replace('\n', "\n    ").into(),
            text.trim_end().into(),
            wide(u16::to_le_bytes),
            wide(u16::to_be_bytes),
        ];
        for (number, form) in forms.iter().enumerate() {
            let path = directory.path().join("x.pem");
            std::fs::write(&path, form).expect("written");
            assert_eq!(certificates(&path).as_ref(), Ok(&expected), "form {number}");
            std::fs::write(&path, [&form[..], b"\n", text.as_bytes()].concat()).expect("written");
            assert!(number > 5 || certificates(&path).expect("a chain").len() == 2, "form {number}");
        }
    }
}
