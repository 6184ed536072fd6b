//! Checks the documentation: its links, its examples, and its references against the source and the binary.

mod examples;
mod links;
mod markdown;
mod references;
