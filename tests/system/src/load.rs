//! Clients that put the load of `demo` on the key-value store. No operation may fail, and the
//! history must be linearizable. At the end, all keys are read once more, so a missing acknowledged
//! write is always found.

use std::sync::Arc;

use hovercraft_commands::checked::{CheckedLoad, Clients, Plan, Progress, Record};
use hovercraft_config::ClientOptions;
use hovercraft_kv::checked;
use r2p2_udp::Clock;

use crate::until;

/// Maximum mean rate of a client, in operations per second. Unlimited clients use up all
/// processors. Then a restarted node has no time left to catch up, and other tests stall.
const RATE_MAX: f64 = 500.0;

/// Running clients.
pub struct Load {
    clients: Clients,
    requests: Arc<dyn CheckedLoad>,
}

impl Load {
    /// Starts clients with one operation in flight each. `options` has their initial knowledge of
    /// the group.
    pub fn start(options: &ClientOptions, clients: u64) -> Self {
        Self::pipelined(options, clients, 1)
    }

    /// Starts clients with up to `in_flight` operations in flight each, at a limited rate.
    pub fn pipelined(options: &ClientOptions, clients: u64, in_flight: usize) -> Self {
        Self::with_rate(options, clients, in_flight, RATE_MAX)
    }

    /// Starts clients that have `in_flight` operations in flight at every moment.
    pub fn saturating(options: &ClientOptions, clients: u64, in_flight: usize) -> Self {
        Self::with_rate(options, clients, in_flight, f64::MAX)
    }

    fn with_rate(options: &ClientOptions, clients: u64, in_flight: usize, rate_max: f64) -> Self {
        let requests: Arc<dyn CheckedLoad> = Arc::new(checked::Load::from(checked::Mix {
            prefix: String::new(),
            seed: 0,
            shares: checked::Shares {
                incr: 25,
                count: 25,
                set: 15,
                cas: 8,
                del: 2,
            },
            // With few keys, a stale read during a failover is likely to meet a write.
            registers: (clients as usize * in_flight / 4).max(2),
            operations_per_key: 400,
            short_lived_keys: 0,
            long_value_percent: 0,
        }));
        let options = options.clone();
        let mut clients = Clients::start(Plan {
            clock: Clock::new(),
            clients,
            in_flight,
            options: Box::new(move |_| Ok(options.clone())),
            may_submit: Box::new(move |Progress { elapsed, own, .. }| {
                own as f64 <= elapsed.as_secs_f64() * rate_max
            }),
            crashes: None,
            reads_with_new_client: false,
        });
        clients.begin(&requests);
        Self { clients, requests }
    }

    /// Waits until every client has received `more` further replies.
    #[track_caller]
    pub fn answered(&self, more: u64) {
        let before = self.clients.answered();
        until("all clients get replies", || {
            self.clients
                .answered()
                .iter()
                .zip(&before)
                .all(|(now, before)| *now >= before + more)
        });
    }

    /// Number of answered operations so far.
    pub fn total(&self) -> u64 {
        self.clients.total()
    }

    /// Stops the clients, reads all keys once more, and checks the history. Returns the number of
    /// operations, and the lowest membership epoch that a client knows.
    ///
    /// # Panics
    /// If an operation failed or the history is not linearizable.
    #[track_caller]
    pub fn finish(mut self) -> (u64, u64) {
        let Record {
            history,
            outcomes,
            unanswered,
            errors,
            epochs,
            ..
        } = self.clients.finish();
        assert!(
            unanswered.is_none() && errors.is_empty(),
            "operations failed: {outcomes:?} {unanswered:?} {errors:?}"
        );
        let judgement = self.clients.judge(&*self.requests, history);
        assert!(judgement.passed(), "{judgement:?}");
        (self.total(), epochs.into_iter().min().unwrap_or(0))
    }
}
