//! The sessions whose client has chosen an expiry time: [`OwnExpiries`].

use std::collections::{BTreeMap, BTreeSet};

use r2p2::Instant;

/// Finds the expired sessions among those whose client has chosen a custom expiry time. For each
/// such session it stores a lower bound on the time of expiry.
///
/// All other sessions expire in the order of their last use, and the session table already keeps
/// them in that order. Requests do not update the bounds, and so cost nothing here. When a bound
/// has passed, it is replaced by the session's actual expiry time. The methods get that time from
/// the callback `end_of`, which returns `None` for a session that has ended.
///
/// The bounds may differ between replicas, so they never affect the result. All sessions that have
/// expired by a given time end together, ordered by their actual expiry times.
#[derive(Clone, Debug, Default)]
pub(super) struct OwnExpiries {
    bounds: BTreeSet<(Instant, u64)>,
}

impl OwnExpiries {
    /// Registers the session of `client`, which expires at `end` unless the client uses it before
    /// then.
    pub(super) fn insert(&mut self, client: u64, end: Instant) {
        self.bounds.insert((end, client));
    }

    /// Drops the expiry records of sessions that have ended, once there are more than twice as many
    /// records as `open` sessions. Otherwise a record could stay until its expiry time, which the
    /// client may have set years ahead.
    pub(super) fn prune(&mut self, open: usize, end_of: impl Fn(u64) -> Option<Instant>) {
        if self.bounds.len() > 2 * open {
            self.bounds.retain(|(_, client)| end_of(*client).is_some());
        }
    }

    /// Whether any session with a client-chosen expiry time may have expired at `now`, which is on
    /// the clock of the log's timestamps.
    pub(super) fn may_be_due(&self, now: Instant) -> bool {
        self.bounds.first().is_some_and(|(bound, _)| *bound <= now)
    }

    /// Removes the sessions that have expired at `now`, and returns their ids in the order of their
    /// expiry.
    pub(super) fn take_expired(
        &mut self,
        now: Instant,
        end_of: impl Fn(u64) -> Option<Instant>,
    ) -> Vec<u64> {
        let mut expired = Vec::new();
        while self.may_be_due(now)
            && let Some((_, client)) = self.bounds.pop_first()
        {
            match end_of(client) {
                Some(end) if end > now => self.insert(client, end),
                Some(end) => expired.push((end, client)),
                None => {}
            }
        }
        expired.sort_unstable();
        expired.into_iter().map(|(_, client)| client).collect()
    }

    /// Checks that every session will be examined no later than it expires. `ends` yields the id
    /// and actual expiry time of each open session that has its own expiry time. The time stored
    /// here for that session must not be later. The error describes the violated invariant.
    pub(super) fn check(
        &self,
        mut ends: impl Iterator<Item = (u64, Instant)>,
    ) -> Result<(), String> {
        let bounds: BTreeMap<u64, Instant> = self
            .bounds
            .iter()
            .map(|(bound, client)| (*client, *bound))
            .collect();
        let are_bounded =
            ends.all(|(client, end)| bounds.get(&client).is_some_and(|bound| *bound <= end));
        invariant!(
            are_bounded,
            "each session with its own expiry time is looked at by its end"
        );
        Ok(())
    }

    /// Returns the earliest expiry among the sessions whose clients have chosen their own timeouts.
    /// The stored times may be outdated, so the search corrects them with `end_of`, which returns a
    /// session's actual expiry.
    pub(super) fn next(&mut self, end_of: impl Fn(u64) -> Option<Instant>) -> Option<Instant> {
        loop {
            let &(bound, client) = self.bounds.first()?;
            let end = end_of(client);
            if end == Some(bound) {
                return end;
            }
            self.bounds.pop_first();
            self.bounds.extend(end.map(|end| (end, client)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn real_ends_decide_and_bounds_do_not() {
        let at = Instant::from_nanos;
        let mut expiries = OwnExpiries::default();
        (1..=4).for_each(|client| expiries.insert(client, at(client)));
        // Session 1 was used again, and session 2 has ended.
        let end_of = |client| [Some(9), None, Some(8), Some(4)][client as usize - 1].map(at);
        assert_eq!(expiries.clone().next(end_of), Some(at(4)));
        assert_eq!(expiries.take_expired(at(8), end_of), [4, 3]);
        assert_eq!(expiries.next(end_of), Some(at(9)));
    }
}
