//! A sessionless write is ordered once, however often the network duplicates it.
//!
//! Nodes, including the next leader, remember such writes for a while (see
//! docs/internals/protocol/sessions.md).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use hovercraft_core::LogIndex;
use hovercraft_core::in_flight::sessionless_dedup::SessionlessDedupLimits;
use hovercraft_core::log::entry::{Entry, EntryKind};
use r2p2::{Digest, Instant};

use super::recent::trim_history;
use super::violation::{Result, Violation};

/// Last execution of every sessionless write.
#[derive(Debug)]
pub struct PlainOnce {
    remembered_for: Duration,
    newer_max: u64,
    last_checked: LogIndex,
    last_executions: BTreeMap<Digest, Executed>,
    requests: BTreeMap<IpAddr, u64>,
}

#[derive(Clone, Copy, Debug)]
struct Executed {
    index: LogIndex,
    time: Instant,
    /// Position among the sessionless requests from the same IP address.
    position_in_host: u64,
}

impl PlainOnce {
    /// Creates a checker for nodes that deduplicate with these `limits`.
    ///
    /// Only half of each limit is enforced, because the nodes' clocks differ and they also count
    /// requests that are never executed.
    pub fn new(limits: SessionlessDedupLimits) -> Self {
        Self {
            remembered_for: limits.age_max / 2,
            newer_max: limits.newer_max / 2,
            last_checked: 0,
            last_executions: BTreeMap::new(),
            requests: BTreeMap::new(),
        }
    }

    /// Checks that a sessionless write wasn't executed recently.
    pub fn check_applied(&mut self, index: LogIndex, entry: &Entry) -> Result {
        if index <= self.last_checked {
            return Ok(());
        }
        self.last_checked = index;
        if entry.kind != EntryKind::Request || entry.request.session.is_some() {
            return Ok(());
        }

        let identity = entry.request.identity;
        let time = entry.time;
        let requests = self.requests.entry(entry.request.client.ip()).or_default();
        *requests += 1;
        let number = *requests;

        let executed = Executed {
            index,
            time,
            position_in_host: number,
        };
        let previous = if entry.read_only {
            None
        } else {
            self.last_executions.insert(identity, executed)
        };
        trim_history(&mut self.last_executions);
        trim_history(&mut self.requests);

        let is_remembered = |previous: &Executed| {
            time.since(previous.time) < self.remembered_for
                && number.saturating_sub(previous.position_in_host) < self.newer_max
        };
        match previous.filter(is_remembered) {
            Some(previous) => Err(Violation::SessionlessExecutedTwice {
                identity,
                first: previous.index,
                second: index,
            }),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::write;
    use super::*;

    const LIMITS: SessionlessDedupLimits = SessionlessDedupLimits {
        age_max: Duration::from_nanos(20),
        newer_max: 6,
        count_max: 100,
    };

    fn plain(identity: u128, time: u64) -> Entry {
        let mut entry = write(1);
        entry.request.session = None;
        entry.request.identity = Digest(identity);
        Entry {
            time: Instant::from_nanos(time),
            ..entry
        }
    }

    #[test]
    fn different_and_forgotten_requests_are_accepted() {
        let mut checker = PlainOnce::new(LIMITS);
        assert_eq!(checker.check_applied(1, &plain(1, 0)), Ok(()));
        assert_eq!(checker.check_applied(2, &plain(2, 0)), Ok(()));
        assert_eq!(
            checker.check_applied(1, &plain(1, 0)),
            Ok(()),
            "another node"
        );
        assert_eq!(checker.check_applied(3, &plain(1, 10)), Ok(()), "forgotten");
        assert_eq!(checker.check_applied(4, &write(1)), Ok(()));
        assert_eq!(
            checker.check_applied(5, &write(1)),
            Ok(()),
            "requests with a session belong to another checker"
        );
    }

    #[test]
    fn after_enough_newer_requests_the_same_bytes_are_a_new_request() {
        for newer in [1, 2] {
            let mut checker = PlainOnce::new(LIMITS);
            for number in 0..=newer {
                assert_eq!(
                    checker.check_applied(number + 1, &plain(number.into(), 0)),
                    Ok(())
                );
            }
            let again = checker.check_applied(newer + 2, &plain(0, 0));
            assert_eq!(again.is_ok(), newer == 2, "{again:?}");
        }
    }

    #[test]
    fn a_second_execution_is_found() {
        let mut checker = PlainOnce::new(LIMITS);
        assert_eq!(checker.check_applied(1, &plain(1, 0)), Ok(()));
        let twice = Violation::SessionlessExecutedTwice {
            identity: Digest(1),
            first: 1,
            second: 3,
        };
        assert_eq!(checker.check_applied(3, &plain(1, 9)), Err(twice));
    }
}
