/// Microseconds since the Unix epoch.
pub type WallTime = u64;

pub(crate) const SECOND: WallTime = 1_000_000;
/// Clock skew that has no effect.
pub(crate) const CLOCK_TOLERANCE: WallTime = SECOND;
pub(crate) const RENEW_AFTER: WallTime = 30 * SECOND;
/// Maximum age of a salt that's accepted without a challenge.
const MAX_UNCHALLENGED_AGE: WallTime = 35 * SECOND;
pub(crate) const FORGET_AFTER: WallTime = 40 * SECOND;
const _: () = assert!(
    RENEW_AFTER + CLOCK_TOLERANCE < MAX_UNCHALLENGED_AGE
        && MAX_UNCHALLENGED_AGE + CLOCK_TOLERANCE < FORGET_AFTER
);

/// Identifies a sequence of packets and determines its keys: a 48-bit timestamp in milliseconds,
/// then 48 random bits.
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

    pub(crate) fn time(self) -> WallTime {
        let mut millis = [0; 8];
        millis[2..].copy_from_slice(&self.0[..6]);
        u64::from_be_bytes(millis) * 1000
    }

    pub(crate) fn is_from_the_future(self, now: WallTime) -> bool {
        self.time() > now.saturating_add(CLOCK_TOLERANCE)
    }

    /// Whether a sender with a correct clock could still be using this salt.
    pub(crate) fn is_recent(self, now: WallTime) -> bool {
        !self.is_from_the_future(now) && now.saturating_sub(self.time()) <= MAX_UNCHALLENGED_AGE
    }
}
