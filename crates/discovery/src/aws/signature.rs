//! AWS Signature Version 4 for `GET` requests without a body.

use std::fmt::{self, Write as _};

use ring::{digest, hmac};
use time::UtcDateTime;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// An access key of an IAM user or role.
#[derive(Clone, PartialEq, Eq)]
pub struct AwsCredentials {
    /// The access key ID.
    pub access_key_id: String,
    /// The secret access key.
    pub secret_key: String,
    /// The session token of temporary credentials.
    pub session_token: Option<String>,
}

impl fmt::Debug for AwsCredentials {
    /// Omits the secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AwsCredentials").field("access_key_id", &self.access_key_id).finish_non_exhaustive()
    }
}

/// The signed parts of a request.
pub(super) struct Target<'a> {
    pub(super) region: &'a str,
    pub(super) service: &'a str,
    pub(super) host: &'a str,
    pub(super) path: &'a str,
    /// The percent-encoded parameters, sorted by name.
    pub(super) query: &'a str,
}

impl AwsCredentials {
    /// The headers of a signed request.
    pub(super) fn sign(&self, target: &Target<'_>, now: UtcDateTime) -> Vec<(&'static str, String)> {
        let Target { region, service, host, path, query } = *target;
        let date = format!("{:04}{:02}{:02}", now.year(), u8::from(now.month()), now.day());
        let time = format!("{date}T{:02}{:02}{:02}Z", now.hour(), now.minute(), now.second());
        let mut headers = vec![("host", host.to_owned()), ("x-amz-date", time.clone())];
        headers.extend(self.session_token.clone().map(|token| ("x-amz-security-token", token)));

        let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
        let lines = headers.iter().map(|(name, value)| format!("{name}:{value}")).collect::<Vec<_>>().join("\n");
        let request = format!("GET\n{path}\n{query}\n{lines}\n\n{names}\n{}", sha256(""));
        let scope = format!("{date}/{region}/{service}/aws4_request");
        let signed = format!("{ALGORITHM}\n{time}\n{scope}\n{}", sha256(&request));
        // Each result is the key of the next step.
        let step = |key: Vec<u8>, text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
        };
        let secret = format!("AWS4{}", self.secret_key).into_bytes();
        let signature = hex(&[&date, region, service, "aws4_request", &signed].into_iter().fold(secret, step));
        let credential = format!("{}/{scope}", self.access_key_id);
        let authorization =
            format!("{ALGORITHM} Credential={credential}, SignedHeaders={names}, Signature={signature}");
        headers.push(("authorization", authorization));
        headers
    }
}

fn sha256(text: &str) -> String {
    hex(digest::digest(&digest::SHA256, text.as_bytes()).as_ref())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The case `get-vanilla` of AWS's test suite.
    #[test]
    fn the_signature_matches_the_published_example() {
        let credentials = AwsCredentials {
            access_key_id: "AKIDEXAMPLE".to_owned(),
            secret_key: "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".to_owned(),
            session_token: None,
        };
        let target =
            Target { region: "us-east-1", service: "service", host: "example.amazonaws.com", path: "/", query: "" };
        let headers = credentials.sign(&target, UtcDateTime::from_unix_timestamp(1_440_938_160).unwrap());
        assert!(headers[2].1.ends_with("Signature=5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31"));
    }
}
