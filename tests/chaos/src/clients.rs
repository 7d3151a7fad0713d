//! The load: client threads that operate on a few keys and record what they observe.
//!
//! Every round uses its own keys, so its history can be checked as soon as it's over.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hovercraft_commands::checked::{CheckedLoad, Clients, Crashes, Plan, RoundProgress};
use hovercraft_config::ClientOptions;
use hovercraft_kv::checked::{Load, Mix, Shares};
use r2p2_udp::Clock;
use rand::RngExt;
use simulator::streams::stream;

use super::namespaces::Namespaces;
use super::setup::{Host, Setup};

/// Limits the total rate, and with it the memory and time needed to check a round.
const OPERATIONS_PER_SECOND_MAX: f64 = 20_000.0;
/// Leaves the CPU to the table engine.
const OPERATIONS_PER_SECOND_WITH_POWER_CUTS: f64 = 1_000.0;
/// Timeout of the even-numbered clients. The others time out early.
const LONG_TIMEOUT: Duration = Duration::from_secs(20);
/// Average number of turns before a client is replaced, abandoning its operations in flight.
const CRASH_ONCE_IN: u32 = 4_000;

/// Starts the clients, which then wait for the first round.
pub fn start(setup: &Setup, options: &ClientOptions, clock: Clock) -> Clients {
    let seed = setup.seed;
    let options = options.clone();
    let options = move |number: u64| {
        let explain = |error| io::Error::other(format!("cannot enter its namespace: {error}"));
        Namespaces::move_thread(Host::Clients).map_err(explain)?;

        // Client 0 sends the final reads, which must not time out early.
        let short_timeout =
            Duration::from_millis(stream(seed, "client", number).random_range(300..3_000));
        Ok(ClientOptions {
            timeout: if number.is_multiple_of(2) {
                LONG_TIMEOUT
            } else {
                short_timeout
            },
            ..options.clone()
        })
    };

    let rate = if setup.has_power_cuts() {
        OPERATIONS_PER_SECOND_WITH_POWER_CUTS
    } else {
        OPERATIONS_PER_SECOND_MAX
    };
    let may_submit = move |progress: RoundProgress| {
        let allowed = (progress.elapsed.as_secs_f64() + 0.5) * rate;
        progress.submitted_total as f64 <= allowed
    };

    Clients::start(Plan {
        clock,
        clients: setup.clients,
        in_flight: setup.in_flight,
        options: Box::new(options),
        may_submit: Box::new(may_submit),
        crashes: Some(Crashes {
            one_in: CRASH_ONCE_IN,
            seed,
        }),
        reads_with_new_client: true,
    })
}

/// Returns the operations of a round.
pub fn load(setup: &Setup, round: u64) -> Arc<dyn CheckedLoad> {
    Arc::new(Load::from(Mix {
        prefix: format!("{round}-"),
        seed: stream(setup.seed, "round", round).random(),
        shares: Shares {
            incr: 22,
            count: 8,
            set: 20,
            cas: 15,
            del: 3,
        },
        registers: 8,
        operations_per_key: 400,
        // Only keys whose operations were all answered can be reread at the end. These ensure that
        // even a slow run has some.
        short_lived_keys: 8,
        long_value_percent: 2,
    }))
}
