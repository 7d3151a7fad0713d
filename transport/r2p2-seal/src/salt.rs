//! Salts, and the time limits on their use. A sending thread derives its encryption keys from a
//! salt, and numbers its packets under it.

/// Time since the Unix epoch in microseconds.
pub type WallTime = u64;

pub(crate) const SECOND: WallTime = 1_000_000;
/// Clock skew between a sender and a receiver that is tolerated without any effect.
pub(crate) const CLOCK_TOLERANCE: WallTime = SECOND;
/// Age at which a sender replaces its salt, the value from which it derives its encryption keys.
pub(crate) const RENEW_AFTER: WallTime = 30 * SECOND;
/// Age up to which a receiver accepts a new salt without first challenging its sender to rule out a
/// replay. A salt is the timestamped value from which a sender derives its encryption keys.
const YOUNG_FOR: WallTime = 35 * SECOND;
/// Time for which a receiver remembers a salt, the value from which a sender derives its current
/// encryption keys.
pub(crate) const FORGET_AFTER: WallTime = 40 * SECOND;
const _: () = assert!(
    RENEW_AFTER + CLOCK_TOLERANCE < YOUNG_FOR && YOUNG_FOR + CLOCK_TOLERANCE < FORGET_AFTER
);

/// A salt from which a sending thread derives its current encryption keys. The thread's packets are
/// numbered separately for each salt. A salt consists of a 48-bit timestamp in milliseconds and 48
/// random bits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Salt(pub(crate) [u8; Self::LEN]);

impl Salt {
    pub(crate) const LEN: usize = 12;

    pub(crate) fn new(time: WallTime, random: u64) -> Self {
        let mut bytes = [0; Self::LEN];
        bytes[..6].copy_from_slice(&(time / 1000).to_be_bytes()[2..]);
        bytes[6..].copy_from_slice(&random.to_be_bytes()[2..]);
        Self(bytes)
    }

    /// Time at which the salt was created, by the clock of the sender.
    pub(crate) fn time(self) -> WallTime {
        let [a, b, c, d, e, f, ..] = self.0;
        u64::from_be_bytes([0, 0, a, b, c, d, e, f]) * 1000
    }

    pub(crate) fn is_from_the_future(self, now: WallTime) -> bool {
        self.time() > now.saturating_add(CLOCK_TOLERANCE)
    }

    /// Whether the salt is recent enough, and not from the future, so that a sender with a correct
    /// clock may still be using it.
    pub(crate) fn is_young(self, now: WallTime) -> bool {
        !self.is_from_the_future(now) && now.saturating_sub(self.time()) <= YOUNG_FOR
    }
}
