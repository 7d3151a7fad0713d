//! Small windows and nearly wrapped counters, since no run would exhaust the default ones.

use std::time::Duration;

use r2p2::wire::Session;

use super::random::Sampler;
use crate::WorldConfig;

const TIMING_WRAPS_AT: Duration = Duration::from_micros(1 << 32);
/// The last event retransmission round before round labels wrap.
const LAST_ROUND: u64 = 0x7fff;

/// Shrinks windows and moves counters close to wrapping. Each change applies only half of the time,
/// so that one full window doesn't keep the others empty.
pub(super) fn shrink(config: &mut WorldConfig, sampler: Sampler, fault_time: Duration) {
    let is_small = |name| sampler.chance(name, 0.5);
    let limits = &mut config.node.limits;
    let indexed = limits.window_entries_max.max(16);
    for (name, limit, small_value) in [
        ("few direct reads", &mut limits.direct_reads_max, 4),
        ("few session updates", &mut limits.session_updates_max, 3),
        ("few deferred pieces", &mut limits.deferred_pieces_max, 2),
        (
            "few snapshot reads",
            &mut limits.snapshots.reads_in_flight_max,
            2,
        ),
        // A follower only accepts an Append if it could track all of its bodies as missing.
        ("few missing bodies", &mut limits.fetch.wanted_max, 64),
        (
            "few indexed requests",
            &mut limits.retention.requests_min,
            indexed,
        ),
    ] {
        if is_small(name) {
            *limit = small_value;
        }
    }

    if is_small("short leaderless time") {
        config.node.timing.leaderless_max = Duration::from_millis(5);
    }
    if is_small("small seal windows") {
        config.seal_window_max = Some(64);
    }
    if is_small("short salts") {
        config.salt_packets_max = Some(500);
    }
    if is_small("small feedback windows") {
        if let Some(gateway) = &mut config.gateway {
            gateway.feedback_window = 64;
        }
        if let Some(router) = &mut config.router {
            router.feedback_window = 64;
        }
    }
    if is_small("counters before their wrap") {
        config.client.updates_after =
            Session::UPDATE_NUMBER_MAX - sampler.range("updates before the wrap", 0..8);
        config.rounds_after = Some(LAST_ROUND - sampler.range("rounds before the wrap", 0..3));
        config.clocks.start_min = TIMING_WRAPS_AT - fault_time;
        config.clocks.start_max = TIMING_WRAPS_AT;
    }
}
