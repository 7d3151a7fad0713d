//! Options of the sessions.

use std::fmt;
use std::time::Duration;

use r2p2::client::ActsFor;

use super::clients::ClientOptions;
use super::random::Draw;
use crate::WorldConfig;

/// A cache of this size never evicts the replies of a run.
pub(crate) const ENOUGH_FOR_ALL_REPLIES: usize = 64 << 20;

/// A duration that is longer than any run.
const LONG: Duration = Duration::from_secs(600);

/// The limits of sessions, and how clients end them.
#[derive(Clone, PartialEq, Debug)]
pub struct SessionOptions {
    /// Time after which an unused session expires.
    pub expiry: Duration,
    /// Maximum number of sessions.
    pub count_max: usize,
    /// Maximum size of the cached replies, in bytes.
    pub reply_cache_bytes_max: usize,
    /// Number of sequence numbers that a session accepts, starting at its first unacknowledged one.
    pub seq_window: u64,
    /// Expiry time that clients choose for their sessions, which they then keep alive.
    pub own_expiry: Option<Duration>,
    /// Whether the sessions of the clients are anonymous.
    pub anonymous: bool,
    /// Share of operations after which a client stays idle until its session expires.
    pub rests: f64,
    /// Share of operations after which a client ends its session.
    pub closes: f64,
    /// Whether clients abandon their sessions instead of closing them.
    pub abandons: bool,
}

impl SessionOptions {
    pub(super) fn draw(draw: Draw, clients: &ClientOptions) -> Self {
        let are_short = draw.chance("short sessions", 0.2);
        Self {
            expiry: if are_short {
                draw.micros("expiry", 20_000..=300_000)
            } else {
                LONG
            },
            // With fewer sessions than clients, the clients would evict each other's sessions for
            // ever.
            count_max: if draw.chance("few sessions", 0.1) {
                clients.count()
            } else {
                65_536
            },
            reply_cache_bytes_max: *draw
                .pick("reply cache", &[300, 3_000, 64 << 20, 64 << 20, 64 << 20]),
            seq_window: *draw.pick("seq window", &[1, 2, 5, 1024, 1024, 1024]),
            own_expiry: draw
                .chance("keep-alives", 0.2)
                .then(|| draw.micros("own expiry", 100_000..=300_000)),
            anonymous: draw.chance("anonymous", 0.05),
            rests: if are_short { 0.02 } else { 0.0 },
            closes: if draw.chance("closes", 0.2) {
                0.05
            } else {
                0.0
            },
            abandons: draw.chance("abandons", 0.3),
        }
    }

    /// Returns the time after which sessions expire, if it is short enough to pass during a run.
    pub(super) fn short_expiry(&self) -> Option<Duration> {
        let expiry = self.own_expiry.unwrap_or(LONG).min(self.expiry);
        (expiry < LONG).then_some(expiry)
    }

    pub(super) fn configure(&self, config: &mut WorldConfig) {
        config.sessions.session_expiry = self.expiry;
        config.sessions.sessions_max = self.count_max;
        config.sessions.cache_bytes_max = self.reply_cache_bytes_max;
        config.sessions.seq_window = self.seq_window;

        config.client.seq_window = self.seq_window;
        config.client.session_expiry = self.own_expiry;
        config.client.acts_for = if self.anonymous {
            ActsFor::Anyone
        } else {
            ActsFor::Itself
        };
    }

    pub(super) fn describe(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "sessions   at most {}, expire after {:?}, {} B of cached replies",
            self.count_max, self.expiry, self.reply_cache_bytes_max
        )
    }
}
