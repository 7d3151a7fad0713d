//! How long a lock must wait for leases that an earlier timeline may have granted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hovercraft::QueryContext;
use serde::{Deserialize, Serialize};

/// Maximum number of locks whose longest lease is remembered by name, and of locks whose wait can
/// be ended by name in one timeline.
pub const HISTORY_MAX: usize = 10_000;

/// The leases that clients have used, including those of claims that have ended.
///
/// A job that takes its lock for an hour every night has no claim in a backup made at noon, but may
/// hold the lock when that backup is restored.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct History {
    longest: LongestLeases,
    /// The first token of the timeline that the fields below are about.
    timeline: u64,
    /// `longest` as it was when that timeline began. Later leases can't have been forgotten.
    earlier: LongestLeases,
    ended_waits: BTreeSet<String>,
    have_all_waits_ended: bool,
}

impl History {
    /// Must start every write and callback, because nothing announces a new timeline.
    pub(crate) fn follow_timeline(&mut self, context: &QueryContext) {
        let timeline = context.timeline().first_token();
        if context.version() >= 2 && self.timeline != timeline {
            *self = Self {
                timeline,
                earlier: self.longest.clone(),
                longest: std::mem::take(&mut self.longest),
                ..Self::default()
            };
        }
    }

    pub(crate) fn record(&mut self, name: &str, lease: Duration, context: &QueryContext) {
        if context.version() >= 2 {
            self.longest.record(name, lease);
        }
    }

    /// Returns how much longer a claim for `lease` must wait, if at all.
    pub(crate) fn remaining_delay(
        &self,
        name: &str,
        lease: Duration,
        context: &QueryContext,
    ) -> Option<Duration> {
        if self.have_all_waits_ended || self.ended_waits.contains(name) {
            return None;
        }

        let longest = lease.max(self.earlier.of(name));
        let free_at = context.timeline().earlier_leases_end(longest);
        let left = free_at.since(context.now());
        if left.is_zero() { None } else { Some(left) }
    }

    /// Ends the wait of one lock or of all, for this timeline. Returns `false` at the limit.
    pub(crate) fn end_wait(&mut self, name: Option<&str>) -> bool {
        match name {
            None => {
                self.have_all_waits_ended = true;
                self.ended_waits.clear();
            }
            Some(name) if self.have_all_waits_ended || self.ended_waits.contains(name) => {}
            Some(_) if self.ended_waits.len() >= HISTORY_MAX => return false,
            Some(name) => _ = self.ended_waits.insert(name.to_owned()),
        }
        true
    }

    /// Returns how many locks are remembered by name.
    pub(crate) fn len(&self) -> usize {
        self.longest.by_name.len()
    }
}

/// An upper bound on the leases of each lock.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct LongestLeases {
    by_name: BTreeMap<String, Duration>,
    /// Applies to all other locks.
    others: Duration,
}

impl LongestLeases {
    fn of(&self, name: &str) -> Duration {
        self.by_name.get(name).copied().unwrap_or(self.others)
    }

    fn record(&mut self, name: &str, lease: Duration) {
        if lease <= self.of(name) {
            return;
        }

        self.by_name.insert(name.to_owned(), lease);
        if self.by_name.len() > HISTORY_MAX {
            // Merge the shorter half, so that this is rare, and so that a few long leases don't
            // delay every lock.
            let mut leases: Vec<Duration> = self.by_name.values().copied().collect();
            let (_, &mut median, _) = leases.select_nth_unstable(HISTORY_MAX / 2);
            self.others = median;
            self.by_name.retain(|_, lease| *lease > median);
        }
    }
}
