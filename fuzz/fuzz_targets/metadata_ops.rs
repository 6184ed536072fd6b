//! Any payload of an entry of the metadata: a change that is read and accepted again is then read as the same change.

#![no_main]

use libfuzzer_sys::fuzz_target;
use metadata::{Changes, ClusterOp, EncodedChange, Op, decode_entry};

fuzz_target!(|payload: &[u8]| {
    for change in decode_entry(payload).unwrap_or_default() {
        let is_rejected = matches!(&change.op, Op::Cluster(op) if matches!(**op, ClusterOp::Rejected { .. }));
        if !is_rejected && let Ok(encoded) = EncodedChange::new(&change) {
            // Compared as text: a NaN in a table is not equal to itself.
            assert_eq!(format!("{:?}", Changes(encoded.bytes()).next()), format!("{:?}", Some(Ok::<_, ()>(change))));
        }
    }
});
