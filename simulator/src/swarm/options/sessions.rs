use std::fmt;
use std::time::Duration;

use r2p2::client::ActsFor;

use super::clients::ClientOptions;
use super::random::Sampler;
use crate::WorldConfig;

/// A reply cache this large never evicts during a run.
pub(crate) const ENOUGH_FOR_ALL_REPLIES: usize = 64 << 20;

const LONG_EXPIRY: Duration = Duration::from_secs(600);

/// Session limits and lifetimes.
#[derive(Clone, PartialEq, Debug)]
pub struct SessionOptions {
    /// Idle time after which a session expires.
    pub expiry: Duration,
    /// Maximum number of sessions.
    pub count_max: usize,
    /// Reply cache capacity in bytes.
    pub reply_cache_bytes_max: usize,
    /// Sequence numbers that a session accepts, counted from its first unacknowledged one.
    pub seq_window: u64,
    /// Expiry that clients request for their sessions, which they then keep alive.
    pub own_expiry: Option<Duration>,
    /// Sessions are anonymous.
    pub anonymous: bool,
    /// Fraction of operations after which a client idles until its session expires.
    pub rests: f64,
    /// Fraction of operations after which a client ends its session.
    pub closes: f64,
    /// Clients abandon their sessions instead of closing them.
    pub abandons: bool,
}

impl SessionOptions {
    pub(super) fn generate(sampler: Sampler, clients: &ClientOptions) -> Self {
        let are_short = sampler.chance("short sessions", 0.2);
        Self {
            expiry: if are_short {
                sampler.micros("expiry", 20_000..=300_000)
            } else {
                LONG_EXPIRY
            },
            // With fewer sessions than clients, they would evict each other forever.
            count_max: if sampler.chance("few sessions", 0.1) {
                clients.count()
            } else {
                65_536
            },
            reply_cache_bytes_max: *sampler
                .pick("reply cache", &[300, 3_000, 64 << 20, 64 << 20, 64 << 20]),
            seq_window: *sampler.pick("seq window", &[1, 2, 5, 1024, 1024, 1024]),
            own_expiry: sampler
                .chance("keep-alives", 0.2)
                .then(|| sampler.micros("own expiry", 100_000..=300_000)),
            anonymous: sampler.chance("anonymous", 0.05),
            rests: if are_short { 0.02 } else { 0.0 },
            closes: if sampler.chance("closes", 0.2) {
                0.05
            } else {
                0.0
            },
            abandons: sampler.chance("abandons", 0.3),
        }
    }

    pub(super) fn short_expiry(&self) -> Option<Duration> {
        let expiry = self.own_expiry.unwrap_or(LONG_EXPIRY).min(self.expiry);
        (expiry < LONG_EXPIRY).then_some(expiry)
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
