//! A decoded frame, and typed access to its headers.

use std::borrow::Cow;
use std::str::FromStr;

/// Why a well-formed frame is refused: the contents of an ERROR frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// The `message` header. Clients match RabbitMQ's wording.
    pub message: &'static str,
    /// The body.
    pub detail: String,
}

impl Rejection {
    /// Creates a rejection.
    pub fn new(message: &'static str, detail: impl Into<String>) -> Self {
        Self { message, detail: detail.into() }
    }

    /// A header has a value that is not `expected`.
    #[must_use]
    pub fn invalid_header(name: &str, expected: &str) -> Self {
        Self::new("Invalid header", format!("The '{name}' header must be {expected}.\n"))
    }
}

/// A header with its escape sequences resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header<'a> {
    /// The name. Invalid UTF-8 is replaced.
    pub name: Cow<'a, str>,
    /// The value. Invalid UTF-8 is replaced.
    pub value: Cow<'a, str>,
    /// The original value, if it is not UTF-8.
    pub(crate) binary: Option<Vec<u8>>,
}

impl Header<'_> {
    /// The value as the client sent it.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        self.binary.as_deref().unwrap_or(self.value.as_bytes())
    }
}

/// A client's frame. It borrows from the read buffer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The command, such as `SEND`.
    pub command: Cow<'a, str>,
    /// The headers. Only the first occurrence of a name is kept.
    pub headers: Vec<Header<'a>>,
    /// The body.
    pub body: &'a [u8],
}

impl Frame<'_> {
    /// The value of a header.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|header| header.name == name).map(|header| &*header.value)
    }

    /// A boolean header. Python clients capitalize the value. Any other value counts as absent.
    #[must_use]
    pub fn flag(&self, name: &str) -> Option<bool> {
        match self.get(name)? {
            "true" | "True" => Some(true),
            "false" | "False" => Some(false),
            _ => None,
        }
    }

    /// An integer header.
    ///
    /// # Errors
    /// The value is not an integer of this type.
    pub fn integer<T: FromStr>(&self, name: &str) -> Result<Option<T>, Rejection> {
        let value = self.get(name).map(|value| value.trim().parse()).transpose();
        value.map_err(|_| Rejection::invalid_header(name, "an integer within its range"))
    }

    /// Removes the spaces after each colon, which STOMP 1.0 clients may send.
    pub fn trim_values(&mut self) {
        for header in self.headers.iter_mut().filter(|header| header.value.starts_with(' ')) {
            header.value = header.value.trim_start_matches(' ').to_owned().into();
        }
    }
}
