//! Corrupts the files of a running node, and waits until the node has repaired them from the other nodes.

use super::member::{Endpoint, list_files};
use crate::eventually;
use crate::random::Random;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The most files that one fault corrupts.
const MAX_FILES: u64 = 4;
/// Log files are preallocated, so only the start of a file is likely to hold data.
const PREFIX_BYTES: u64 = 200_000;
/// The extensions of the files that hold data.
const EXTENSIONS: [&str; 4] = ["log", "segment", "index", "snapshot"];

/// Flips bits in some data files and truncates others.
pub(super) fn inject(endpoint: &Endpoint, random: &mut Random) {
    let mut files = Vec::new();
    list_files(&endpoint.data_dir, &mut files);
    files.retain(|(path, _)| path.extension().is_some_and(|extension| EXTENSIONS.iter().any(|it| extension == *it)));
    files.sort();
    for _ in 0..=random.below(MAX_FILES) {
        let (path, length) = random.one_of(&files);
        // The end of a stream is spared: a chunk is not verified just after its write, and other nodes may not have it yet.
        // The node can delete or replace the file at any time.
        let _ = corrupt(path, random.below(PREFIX_BYTES.min(length.div_ceil(2))), random);
    }
    // The first scrub repairs the segments, and the second their indexes.
    (0..2).for_each(|_| eventually("the node repairs its files", || endpoint.ctl(&["scrub"])));
}

fn corrupt(path: &Path, position: u64, random: &mut Random) -> std::io::Result<()> {
    let (file, mut byte) = (File::options().read(true).write(true).open(path)?, [0]);
    if random.percent(30) {
        return file.set_len(position);
    }
    file.read_exact_at(&mut byte, position)?;
    file.write_all_at(&[byte[0] ^ 1 << random.below(8)], position)
}
