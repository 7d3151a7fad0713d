//! [`Format`], the version of all data layouts that a cluster writes.

use std::fmt;

/// The version of the data layouts of messages between nodes, log entries, snapshots and files
/// (docs/internals/protocol/upgrades.md#rolling-upgrade).
///
/// A cluster has one active format. A program that knows a later format keeps writing the active
/// one until all members run that program. docs/reference/compatibility.md says how a release adds
/// a format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Format(u8);

impl Format {
    /// The first version of the data layouts for messages, log entries, snapshots and files: format
    /// 1, that of release 0.1.
    pub const FIRST: Self = Self(0);

    /// The earliest version of the message and storage layouts that this program writes. A new
    /// cluster begins with it, because its first members may run the previous release.
    pub const OLDEST: Self = Self::FIRST;

    /// The latest version of the message, log and file formats that this program supports.
    pub const NEWEST: Self = Self::FIRST;

    /// Returns the version of the message and file formats that has this number, or `None` if the
    /// number is not in 1 to 64. The range is limited because an acknowledgement encodes the
    /// version in six bits.
    pub const fn new(number: u8) -> Option<Self> {
        if matches!(number, 1..=64) {
            Some(Self(number - 1))
        } else {
            None
        }
    }

    /// The number of the format, from 1.
    pub const fn number(self) -> u8 {
        self.0 + 1
    }

    /// Returns the format after this one. Tests use it to simulate a later release.
    ///
    /// # Panics
    /// If this is format 64.
    #[must_use]
    pub const fn next(self) -> Self {
        Self::new(self.number() + 1).expect("there are 64 formats")
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "format {}", self.number())
    }
}
