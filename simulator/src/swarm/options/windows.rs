//! Small windows, and counters that wrap within a run.
//!
//! With their usual sizes, no run fills these windows or reaches the end of these counters.

use std::time::Duration;

use r2p2::wire::Session;

use super::random::Draw;
use crate::WorldConfig;

/// Time after which the microseconds in the extension *timing* wrap.
const TIMING_WRAPS_AT: Duration = Duration::from_micros(1 << 32);
/// The highest round number in the retransmission of a client's messages before the round labels
/// wrap around.
const LAST_ROUND: u64 = 0x7fff;

/// Reduces the windows and queues of a run, and starts counters just before they wrap. Each change
/// applies in half of the runs that call this, so that one full window does not keep the others
/// empty.
pub(super) fn shrink(config: &mut WorldConfig, draw: Draw, fault_time: Duration) {
    let is_small = |name| draw.chance(name, 0.5);
    let limits = &mut config.node.limits;
    let indexed = limits.window_entries_max.max(16);
    for (name, limit, small) in [
        ("few direct reads", &mut limits.direct_reads_max, 4),
        ("few session updates", &mut limits.session_updates_max, 3),
        ("few deferred pieces", &mut limits.deferred_pieces_max, 2),
        (
            "few snapshot reads",
            &mut limits.snapshots.reads_in_flight_max,
            2,
        ),
        // A follower takes only Appends whose bodies may all be missing.
        ("few missing bodies", &mut limits.fetch.wanted_max, 64),
        (
            "few indexed requests",
            &mut limits.retention.requests_min,
            indexed,
        ),
    ] {
        if is_small(name) {
            *limit = small;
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
        config
            .gateway
            .iter_mut()
            .for_each(|gateway| gateway.feedback_window = 64);
        config
            .router
            .iter_mut()
            .for_each(|router| router.feedback_window = 64);
    }
    if is_small("counters before their wrap") {
        config.client.updates_after =
            Session::UPDATE_NUMBER_MAX - draw.range("updates before the wrap", 0..8);
        config.rounds_after = Some(LAST_ROUND - draw.range("rounds before the wrap", 0..3));
        (config.clocks.start_min, config.clocks.start_max) =
            (TIMING_WRAPS_AT - fault_time, TIMING_WRAPS_AT);
    }
}
