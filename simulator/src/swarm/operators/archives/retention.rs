//! Checks what pruning has deleted.

use std::time::Duration;

use hovercraft_archive::{Archive, History};
use hovercraft_core::{ClusterId, LogIndex};

use super::report_failure;
use crate::World;

/// Each cluster must keep exactly the entries from its newest base that is older than `keep`. A
/// replaced cluster may also vanish, once the `current` one has such a base.
pub(super) fn check(
    world: &mut World,
    keep: Duration,
    current: Option<ClusterId>,
    before: &Archive,
    after: &Archive,
) {
    let cutoff_us = (world.true_time_of_day().as_nanos() - keep.as_nanos() as u64) / 1000;
    let oldest_needed = |history: &History| {
        let bases = history.bases().iter();
        let old = bases.take_while(|base| base.written_us() <= Some(cutoff_us));
        old.map(|base| base.info.index).max()
    };
    let successor = current.and_then(|current| before.history(current));
    let may_retire = successor.and_then(oldest_needed).is_some();

    for history in before.histories() {
        let cluster = history.cluster();
        let expected = ranges_from(history, oldest_needed(history).unwrap_or(0));
        let found = match after.history(cluster) {
            Some(history) => ranges_from(history, 0),
            None if may_retire && Some(cluster) != current => continue,
            None => Vec::new(),
        };
        if found != expected {
            let what = format!("pruning left {found:?} of {cluster}, expected {expected:?}");
            report_failure(world, what);
        }
    }
}

fn ranges_from(history: &History, first: LogIndex) -> Vec<(LogIndex, LogIndex)> {
    let ranges = history.ranges().into_iter();
    ranges
        .filter(|range| range.last >= first)
        .map(|range| (range.first.max(first), range.last))
        .collect()
}
