use std::ops::Range;
use std::path::PathBuf;

/// The largest I/O of common cloud disks.
pub(super) const READ_LEN: u64 = 256 << 10;

/// A part of a file to read.
#[derive(Debug)]
pub(super) struct Extent {
    pub(super) path: PathBuf,
    pub(super) offsets: Range<u64>,
}
