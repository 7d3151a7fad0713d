//! The earliest of a node's timers.

use r2p2::Instant;

/// The expiry time of a node's earliest timer, and a label that says what is due then.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline(pub(crate) Instant, pub(crate) &'static str);

impl Deadline {
    /// A deadline that never expires, for when no timer is set.
    pub(crate) const NEVER: Self = Self(Instant::FAR_FUTURE, "nothing");

    /// Returns the earlier of this deadline and `timer`, whose label is `why`.
    #[must_use]
    pub(crate) fn or(self, timer: Option<Instant>, why: &'static str) -> Self {
        timer
            .filter(|at| *at < self.0)
            .map_or(self, |at| Self(at, why))
    }
}
