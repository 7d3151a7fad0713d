//! Scenarios with random parameters, which expose a small, quiet cluster to a single disturbance.
//!
//! While the swarm injects faults, it has to excuse any election, delay or expired session. Here
//! the disturbance is the only possible cause, so the exact bounds in docs/internals/protocol.md
//! apply, for all parameters that a scenario can generate.
//!
//! Set `SCENARIO_SEEDS=1000` to try more seeds. Each scenario prints its seed and parameters, so
//! the end of the output explains a failure.

mod attackers;
mod bundles;
mod failovers;
mod load;
mod messages;
mod replicas;
mod service;
mod sessionless;
mod sessions;
mod site;
mod time;
mod tolerance;

use prerequisites::sample_size;
use simulator::swarm::phases::ErrorWatch;
use site::Site;

/// Number of seeds for each scenario in a full sweep.
const SEEDS: u64 = 12;

/// Runs a scenario with each seed. No node may log an error, unless the service is meant to have a
/// bug.
#[expect(
    clippy::disallowed_methods,
    reason = "the variable only sets the number of seeds"
)]
fn check(scenario: fn(&mut Site), has_bug: bool) {
    let seeds = match std::env::var("SCENARIO_SEEDS") {
        Ok(count) => count.parse().expect("a number of seeds"),
        Err(_) => sample_size(SEEDS, 2),
    };

    for seed in 0..seeds {
        println!("seed {seed}");
        let watch = ErrorWatch::default();
        watch.capture(|| scenario(&mut Site::new(seed)));
        if !has_bug {
            assert_eq!(watch.first_error(), None, "a node logged an error");
        }
    }
}

macro_rules! scenarios {
    ($has_bug:literal: $($module:ident::$name:ident)*) => {
        $(#[test]
        fn $name() {
            check($module::$name, $has_bug);
        })*
    };
}

scenarios! {
    false:
    tolerance::stalls
    tolerance::lost_multicast
    tolerance::torn_requests
    tolerance::equally_slow
    tolerance::lost_aggregator
    tolerance::tunnel
    tolerance::distant_follower
    failovers::leader_exits
    failovers::leader_falls_silent
    failovers::deaf_leaders
    failovers::slow_leader
    sessions::living_client
    sessions::dead_client
    sessions::deadlines
    sessions::slow_reads
    sessions::quiet_restart
    messages::lost_message
    messages::absent_watcher
    messages::long_reply
    sessionless::reused_ids
    sessionless::full_gateway
    attackers::recorded_replies
    attackers::captured_aggregator
    time::timer
    bundles::own_fates
}
scenarios! {
    true:
    time::wrong_dates
    replicas::changed_program
    replicas::diverged_replicas
}
