//! What CONNECT negotiates: the protocol version and the heartbeats.

use crate::frame::{Frame, Rejection};

/// The `version` header of ERROR frames.
pub const SUPPORTED_VERSIONS: &str = "1.0,1.1,1.2";

/// A protocol version. The discriminant is the minor version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// STOMP 1.0.
    V1_0 = 0,
    /// STOMP 1.1.
    V1_1 = 1,
    /// STOMP 1.2.
    V1_2 = 2,
}

impl Version {
    /// Selects the highest version in `accept-version`. A client that names none speaks 1.0.
    ///
    /// # Errors
    /// No offered version is supported.
    pub fn negotiate(connect: &Frame<'_>) -> Result<Self, Rejection> {
        let offer = connect.get("accept-version").unwrap_or("1.0");
        let is_offered = |version: &Self| offer.split(',').any(|name| name.trim() == version.name());
        let highest = [Self::V1_2, Self::V1_1, Self::V1_0].into_iter().find(is_offered);
        highest
            .ok_or_else(|| Rejection::new("Version mismatch", format!("Supported versions are {SUPPORTED_VERSIONS}\n")))
    }

    /// The value of the `version` header.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["1.0", "1.1", "1.2"][self as usize]
    }
}

/// The server's heartbeat intervals in seconds. Zero disables a direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Heartbeats {
    /// The interval at which the server sends.
    pub send_secs: u32,
    /// The interval at which the client sends.
    pub receive_secs: u32,
}

impl Heartbeats {
    /// Accepts the client's intervals. Like RabbitMQ, it rounds them down to whole seconds, and up to one second.
    ///
    /// # Errors
    /// `heart-beat` is malformed.
    pub fn negotiate(connect: &Frame<'_>) -> Result<Self, Rejection> {
        let seconds = |text: &str| match text.trim().parse::<i64>().ok()? {
            ..=0 => Some(0),
            milliseconds => Some(u32::try_from(milliseconds / 1000).unwrap_or(u32::MAX).max(1)),
        };
        let (sends, wants) = connect.get("heart-beat").unwrap_or("0,0").split_once(',').unwrap_or_default();
        match (seconds(wants), seconds(sends)) {
            (Some(send_secs), Some(receive_secs)) => Ok(Self { send_secs, receive_secs }),
            _ => Err(Rejection::invalid_header("heart-beat", "two numbers of milliseconds, such as 10000,10000")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decode::frame;

    #[test]
    fn the_highest_common_version_is_selected() {
        let version = |header: &str| Version::negotiate(&frame(&format!("CONNECT\n{header}\n\0"))).ok();
        assert_eq!(version(""), Some(Version::V1_0));
        assert_eq!(version("accept-version:1.0, 1.2,1.1,2.0\n"), Some(Version::V1_2));
        assert_eq!(version("accept-version:2.0\n"), None);
    }

    #[test]
    fn heartbeats_are_mirrored_in_whole_seconds() {
        let of = |value: &str| {
            let agreed = Heartbeats::negotiate(&frame(&format!("CONNECT\nheart-beat:{value}\n\n\0")));
            agreed.ok().map(|agreed| (agreed.send_secs, agreed.receive_secs))
        };
        assert_eq!([of("10500,20000"), of("0,1"), of("1000"), of("a,b")], [Some((20, 10)), Some((1, 0)), None, None]);
    }
}
