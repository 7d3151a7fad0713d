use std::collections::{BTreeMap, BTreeSet};

use r2p2::Instant;

/// Lower bounds on the expiry of sessions with their own timeout, which don't expire in LRU order.
///
/// To keep requests cheap, a bound is only refreshed once it has passed. The `expiry_of` callbacks
/// return a session's actual expiry, or `None` if it has closed.
///
/// Bounds may differ between replicas, so they must never affect the result: sessions expire in the
/// order of their actual expiry times.
#[derive(Clone, Debug, Default)]
pub(super) struct CustomExpiries {
    bounds: BTreeSet<ExpiryBound>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct ExpiryBound {
    at: Instant,
    client: u64,
}

impl CustomExpiries {
    pub(super) fn insert(&mut self, client: u64, expiry: Instant) {
        self.bounds.insert(ExpiryBound { at: expiry, client });
    }

    /// Drops the bounds of closed sessions once they outnumber the open ones, since they could
    /// otherwise stay for years.
    pub(super) fn prune(
        &mut self,
        open_sessions: usize,
        expiry_of: impl Fn(u64) -> Option<Instant>,
    ) {
        if self.bounds.len() > 2 * open_sessions {
            self.bounds
                .retain(|bound| expiry_of(bound.client).is_some());
        }
    }

    pub(super) fn may_be_due(&self, now: Instant) -> bool {
        self.bounds.first().is_some_and(|bound| bound.at <= now)
    }

    /// Removes and returns the sessions that have expired by `now`, in order of expiry.
    pub(super) fn take_expired(
        &mut self,
        now: Instant,
        expiry_of: impl Fn(u64) -> Option<Instant>,
    ) -> Vec<u64> {
        let mut expired = Vec::new();
        while self.may_be_due(now)
            && let Some(ExpiryBound { client, .. }) = self.bounds.pop_first()
        {
            match expiry_of(client) {
                Some(expiry) if expiry > now => self.insert(client, expiry),
                Some(expiry) => expired.push((expiry, client)),
                None => {}
            }
        }

        expired.sort_unstable();
        expired.into_iter().map(|(_, client)| client).collect()
    }

    pub(super) fn check(
        &self,
        mut expiries: impl Iterator<Item = (u64, Instant)>,
    ) -> Result<(), String> {
        let bounds: BTreeMap<u64, Instant> = self
            .bounds
            .iter()
            .map(|bound| (bound.client, bound.at))
            .collect();
        let are_bounded = expiries
            .all(|(client, expiry)| bounds.get(&client).is_some_and(|bound| *bound <= expiry));
        invariant!(
            are_bounded,
            "each session with its own expiry time is looked at by its end"
        );
        Ok(())
    }

    /// The earliest actual expiry.
    pub(super) fn next_expiry(
        &mut self,
        expiry_of: impl Fn(u64) -> Option<Instant>,
    ) -> Option<Instant> {
        loop {
            let &ExpiryBound { at, client } = self.bounds.first()?;
            let expiry = expiry_of(client);
            if expiry == Some(at) {
                return expiry;
            }

            self.bounds.pop_first();
            if let Some(expiry) = expiry {
                self.insert(client, expiry);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn real_ends_decide_and_bounds_do_not() {
        let at = Instant::from_nanos;
        let mut expiries = CustomExpiries::default();
        for client in 1..=4 {
            expiries.insert(client, at(client));
        }
        // Session 1 was used again, and session 2 has closed.
        let end_of = |client| [Some(9), None, Some(8), Some(4)][client as usize - 1].map(at);
        assert_eq!(expiries.clone().next_expiry(end_of), Some(at(4)));
        assert_eq!(expiries.take_expired(at(8), end_of), [4, 3]);
        assert_eq!(expiries.next_expiry(end_of), Some(at(9)));
    }
}
