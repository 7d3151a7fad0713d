use std::fmt;

/// The version of a cluster's data layouts: messages, log entries, snapshots and files.
///
/// A cluster has one active format, and newer builds keep writing it until every member is
/// upgraded. See docs/internals/protocol/upgrades.md#rolling-upgrade, and
/// docs/reference/compatibility.md for how to add one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Format(u8);

impl Format {
    /// Format 1, from release 0.1.
    pub const FIRST: Self = Self(0);

    /// Format 2, from release 0.2.
    pub const SECOND: Self = Self(1);

    /// The newest format this build supports.
    pub const NEWEST: Self = Self::SECOND;

    /// Returns `None` unless `number` is in `1..=64`, because acknowledgements encode it in six
    /// bits.
    pub const fn new(number: u8) -> Option<Self> {
        if matches!(number, 1..=64) {
            Some(Self(number - 1))
        } else {
            None
        }
    }

    /// Returns the format's number, starting at 1.
    pub const fn number(self) -> u8 {
        self.0 + 1
    }

    /// Returns the next format, which tests use to simulate a later release.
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
