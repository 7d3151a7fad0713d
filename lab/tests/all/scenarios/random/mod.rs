//! Scenarios with random parameters: a small, quiet cluster meets one disturbance.
//!
//! During the faults of the swarm any election, delay or expired session has an excuse. Here the
//! disturbance is the only cause, so the exact promises of protocol.md apply. Their bounds hold for
//! all parameters that a scenario draws. `SCENARIO_SEEDS=1000` tries more seeds than usual.

mod attackers;
mod bundles;
mod cluster;
mod failovers;
mod messages;
mod replicas;
mod service;
mod sessionless;
mod sessions;
mod time;
mod tolerance;

use cluster::{Broken, Result, Site};
use simulator::panics;
use simulator::swarm::events::ErrorWatch;

/// Number of seeds for each scenario.
const SEEDS: u64 = 12;

/// Runs a scenario with each seed. Unless its service has a bug, no node may log an error.
#[expect(clippy::disallowed_methods, reason = "the variable only says how many seeds to try")]
fn check(scenario: fn(&mut Site) -> Result, has_bug: bool) {
    let seeds = std::env::var("SCENARIO_SEEDS").map_or(SEEDS, |count| count.parse().expect("a number of seeds"));
    for seed in 0..seeds {
        let (mut site, watch) = (Site::new(seed), ErrorWatch::default());
        let result = panics::catch(|| watch.over(|| scenario(&mut site)));
        let violation = site.cluster().and_then(|cluster| cluster.violation()).map(ToString::to_string);
        let broken = result.map_or_else(Some, |result| result.err().map(|Broken(what)| what));
        if let Some(what) = violation.or(watch.first().filter(|_| !has_bug)).or(broken) {
            let steps = site.cluster().map(|cluster| cluster.steps().join("; ")).unwrap_or_default();
            panic!("seed {seed}: {what} ({steps})");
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
    tolerance::false_exits
    tolerance::lost_multicast
    tolerance::crowded_link
    tolerance::torn_requests
    tolerance::equally_slow
    tolerance::lost_aggregator
    tolerance::nat
    tolerance::tunnel
    tolerance::distant_follower
    failovers::leader_exits
    failovers::leader_falls_silent
    failovers::long_operations
    failovers::lost_heartbeats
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
    sessionless::restarted_worker
    attackers::recorded_answers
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
