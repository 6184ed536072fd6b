//! Checks the documentation: its links, its examples, and its references against the source and the binary.

mod disaster_recovery;
mod examples;
mod key_reference;
mod links;
mod markdown;
mod references;
