//! Anything that another node of a cluster says about queues: what is read can be written, and is then read again.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|payload: &[u8]| replication::fuzzing::cluster_note(payload));
