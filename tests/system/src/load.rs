//! Clients that run the `demo` workload against the key-value store.
//!
//! Every operation must succeed and the history must be linearizable. All keys are read back at the
//! end, so a lost acknowledged write is always detected.

use std::sync::Arc;

use hovercraft_commands::checked::{CheckedLoad, Clients, Plan, Record, RoundProgress};
use hovercraft_config::ClientOptions;
use hovercraft_kv::checked;
use r2p2_udp::Clock;

use crate::until;

/// Limit on each client's mean rate, in operations per second. Unthrottled clients would saturate
/// the CPUs, so that restarted nodes can't catch up and other tests stall.
const RATE_MAX: f64 = 500.0;

/// A set of running clients.
pub struct Load {
    clients: Clients,
    requests: Arc<dyn CheckedLoad>,
}

impl Load {
    /// Starts rate-limited clients with one operation in flight each.
    pub fn start(options: &ClientOptions, clients: u64) -> Self {
        Self::pipelined(options, clients, 1)
    }

    /// Starts rate-limited clients with up to `in_flight` operations in flight each.
    pub fn pipelined(options: &ClientOptions, clients: u64, in_flight: usize) -> Self {
        Self::with_rate(options, clients, in_flight, RATE_MAX)
    }

    /// Starts unthrottled clients that always keep `in_flight` operations in flight.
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
            // Few keys make it likely that a stale read during failover overlaps a write.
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
            may_submit: Box::new(
                move |RoundProgress {
                          elapsed,
                          submitted_by_client: own,
                          ..
                      }| { own as f64 <= elapsed.as_secs_f64() * rate_max },
            ),
            crashes: None,
            reads_with_new_client: false,
        });
        clients.begin(&requests);
        Self { clients, requests }
    }

    /// Waits until every client has received another `more` replies.
    #[track_caller]
    pub fn answered(&self, more: u64) {
        let before = self.clients.answered_per_client();
        until("all clients get replies", || {
            self.clients
                .answered_per_client()
                .iter()
                .zip(&before)
                .all(|(now, before)| *now >= before + more)
        });
    }

    /// Returns the number of operations answered so far.
    pub fn total(&self) -> u64 {
        self.clients.total_answered()
    }

    /// Stops the clients, reads back all keys and checks the history. Returns the number of
    /// operations and the lowest membership epoch known to any client.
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
