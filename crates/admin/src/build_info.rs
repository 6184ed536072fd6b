//! The version and commit of the running binary.

use std::sync::OnceLock;

/// The version of WarrenMQ.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Stores the commit at startup. A constant would recompile this crate and its dependents after every commit.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// The commit that the binary was built from, or `unknown`.
#[must_use]
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or("unknown")
}

/// The version with the commit in parentheses.
#[must_use]
pub fn description() -> &'static str {
    static DESCRIPTION: OnceLock<String> = OnceLock::new();
    DESCRIPTION.get_or_init(|| format!("{VERSION} ({})", commit()))
}
