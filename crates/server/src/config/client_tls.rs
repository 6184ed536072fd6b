//! The keys about TLS towards other servers: `auth_http.ssl_options` and its like.

use auth_backends::TlsSettings;

use super::value::boolean;

/// Sets one option. `None`: there is no such key. Returns what the operator should know.
///
/// # Errors
/// A bad value; a protection that this version does not have.
pub(super) fn set(tls: &mut TlsSettings, key: &[&str], value: &str) -> Result<Option<Option<String>>, String> {
    let no_effect = |reason: &str| Some(format!("has no effect: {reason}"));
    let said = match key {
        [] if value == "none" => {
            *tls = TlsSettings::default();
            None
        }
        [] => return Err("expected none, or an option behind it, such as cacertfile".to_owned()),
        ["cacertfile"] => {
            tls.authorities = Some(value.into());
            None
        }
        ["certfile"] => {
            tls.certificate = Some(value.into());
            None
        }
        ["keyfile"] => {
            tls.key = Some(value.into());
            None
        }
        ["verify" | "peer_verification"] => {
            tls.verifies = match value {
                "verify_peer" => true,
                "verify_none" => false,
                _ => return Err("expected verify_peer or verify_none".to_owned()),
            };
            (!tls.verifies).then(|| "anybody between the node and the server can read what is sent".to_owned())
        }
        ["password"] => {
            return Err(
                "keys for other servers are read as they are: `openssl pkey -in KEY -out FILE` writes one without \
                        a password, which only the node's user should be able to read"
                    .to_owned(),
            );
        }
        ["crl_check"] => match value {
            "false" => None,
            "true" | "peer" | "best_effort" => {
                return Err("there are no checks of revocation in this version. Set false".to_owned());
            }
            _ => return Err("expected true, false, peer or best_effort".to_owned()),
        },
        ["hostname_verification"] if matches!(value, "wildcard" | "none") => None,
        ["hostname_verification"] => return Err("expected wildcard or none".to_owned()),
        ["fail_if_no_peer_cert"] => {
            boolean(value)?;
            None
        }
        ["depth"] => no_effect("a chain may have as many certificates as it takes"),
        ["versions", _] if matches!(value, "tlsv1.2" | "tlsv1.3") => {
            tls.versions.push(value.to_owned());
            None
        }
        ["versions", _] => no_effect("only TLS 1.2 and 1.3 are supported"),
        ["ciphers", _] | ["honor_cipher_order" | "honor_ecc_order" | "dh" | "dhfile"] => {
            no_effect("all ciphers that there are have forward secrecy and authenticated encryption")
        }
        ["client_renegotiation" | "secure_renegotiate" | "reuse_sessions" | "log_alert" | "psk_identity"] => {
            no_effect("the library for TLS decides that")
        }
        ["sni"] => no_effect("the server is asked for by the name in its address"),
        ["cert"] | ["key", _] => {
            return Err("certificates and keys are read from files: certfile and keyfile".to_owned());
        }
        _ => return Ok(None),
    };
    Ok(Some(said))
}
