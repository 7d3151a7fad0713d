//! Keeps a caller that repeats a failing call from starving the others
//! (docs/internals/protocol/panics.md#starvation).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use r2p2::Instant;

use crate::id::LogIndex;
use crate::log::entry::RequestHead;

/// A caller waits this many times as long as its failure has held up the cluster.
const WAIT_FACTOR: u32 = 9;
/// Others may share the key and the method, so even after a long outage, they wait only this long.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// A penalty ends when the window has grown to this, or so long after the wait.
const WINDOW_MAX: usize = 256;
const PROBATION: Duration = Duration::from_secs(10);

/// A client key, and the first byte of its failed request. That names the method of most services.
pub(crate) type Culprit = (u64, Option<u8>);

/// Holds requests of type `R`. They stay in the unordered set, which bounds them. A penalty takes a
/// verdict, and ends within 15 s.
#[derive(Debug)]
pub(super) struct Throttle<R> {
    penalties: BTreeMap<Culprit, Penalty<R>>,
    /// When execution last resumed, in log time.
    resumed_at: Instant,
}

#[derive(Debug)]
struct Penalty<R> {
    until: Instant,
    held: VecDeque<R>,
    /// How many requests may be in the log at once. Doubles whenever they succeed.
    window: usize,
    round: Round,
}

#[derive(Clone, Copy, Debug)]
enum Round {
    Idle,
    /// Requests were released, and have yet to be ordered.
    Released,
    /// They have succeeded once this entry is applied.
    Ordered(LogIndex),
}

impl<R> Throttle<R> {
    pub(super) fn new() -> Self {
        Self {
            penalties: BTreeMap::new(),
            resumed_at: Instant::ZERO,
        }
    }

    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.penalties.is_empty()
    }

    /// Records that a call which was ordered at log time `began` has held up execution until `now`.
    pub(super) fn punish(&mut self, culprit: Culprit, began: Instant, now: Instant) {
        let cost = now.since(began.max(self.resumed_at));
        self.resumed_at = now;
        let Some(penalty) = self.penalties.get_mut(&culprit) else {
            // One failure starves no other caller, and may be slow for a passing reason: a process
            // can take a second to print its first backtrace.
            let probation = Penalty {
                until: now,
                held: VecDeque::new(),
                window: 1,
                round: Round::Idle,
            };
            self.penalties.insert(culprit, probation);
            return;
        };
        penalty.until = (penalty.until.max(now) + cost * WAIT_FACTOR).min(now + WAIT_MAX);
        penalty.window = 1;
        penalty.round = Round::Idle;
    }

    /// Returns the penalty that applies to one of the request's operations.
    pub(super) fn culprit_of(&self, head: &RequestHead, body: &[u8]) -> Option<Culprit> {
        // Its body is a ClientHello, whose first byte names no method.
        if head.opens_session() {
            return None;
        }
        let culprit = |body: &[u8]| {
            let culprits = [(head.key, body.first().copied()), (head.key, None)];
            culprits
                .into_iter()
                .find(|it| self.penalties.contains_key(it))
        };
        match head.items(body) {
            Some(mut items) => items.find_map(|item| culprit(&body[item.body])),
            None => culprit(body),
        }
    }

    pub(super) fn hold(&mut self, culprit: Culprit, request: R) {
        if let Some(penalty) = self.penalties.get_mut(&culprit) {
            penalty.held.push_back(request);
        }
    }

    /// Forgets the requests that no longer wait, and returns those that may be ordered now.
    pub(super) fn release(
        &mut self,
        now: Instant,
        (applied, last): (LogIndex, LogIndex),
        is_waiting: impl Fn(&R) -> bool,
    ) -> Vec<R> {
        let mut released = Vec::new();
        self.penalties.retain(|_, penalty| {
            penalty.held.retain(&is_waiting);
            if let Round::Released = penalty.round {
                penalty.round = Round::Ordered(last);
            }
            match penalty.round {
                _ if now < penalty.until => return true,
                Round::Ordered(index) if applied < index => return true,
                Round::Ordered(_) => penalty.window *= 2,
                Round::Idle | Round::Released => {}
            }

            let is_over = penalty.window >= WINDOW_MAX || now >= penalty.until + PROBATION;
            let count = if is_over { usize::MAX } else { penalty.window };
            let count = count.min(penalty.held.len());
            released.extend(penalty.held.drain(..count));
            penalty.round = if count > 0 {
                Round::Released
            } else {
                Round::Idle
            };
            !is_over
        });
        released
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CULPRIT: Culprit = (7, Some(1));

    fn at(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn a_single_failure_delays_no_request() {
        let mut throttle = Throttle::new();
        throttle.punish(CULPRIT, at(0), at(1000));
        throttle.hold(CULPRIT, 0);
        assert_eq!(throttle.release(at(1000), (5, 5), |_| true), [0]);
    }

    #[test]
    fn a_repeating_culprit_waits_nine_times_its_cost_and_then_earns_its_window() {
        let mut throttle = Throttle::new();
        throttle.punish(CULPRIT, at(98), at(100));
        throttle.punish(CULPRIT, at(100), at(102));
        (0..10).for_each(|request| throttle.hold(CULPRIT, request));

        let mut release = |now, applied| throttle.release(at(now), (applied, 5), |_| true);
        assert_eq!(release(119, 5), [0; 0]);
        assert_eq!(release(120, 5), [0]);
        assert_eq!(release(121, 4), [0; 0], "its request may still fail");
        assert_eq!(release(122, 5), [1, 2]);
        assert_eq!(release(123, 5), [3, 4, 5, 6]);

        throttle.punish(CULPRIT, at(123), at(124));
        assert_eq!(throttle.release(at(133), (5, 5), |_| true), [7]);
        assert_eq!(throttle.release(at(20_000), (5, 5), |it| *it != 8), [9]);
        assert!(throttle.is_idle());
    }

    #[test]
    fn only_the_culprits_key_and_method_are_held() {
        let mut throttle = Throttle::<()>::new();
        throttle.punish(CULPRIT, at(0), at(1));
        let culprit_of = |key, body: &[u8]| {
            let head = RequestHead {
                key,
                ..RequestHead::NONE
            };
            throttle.culprit_of(&head, body)
        };
        assert_eq!(culprit_of(7, &[1, 9]), Some(CULPRIT));
        assert_eq!(culprit_of(7, &[2, 1]), None);
        assert_eq!(culprit_of(8, &[1, 9]), None);

        let opening = RequestHead {
            key: 7,
            session: Some(r2p2::wire::Session {
                client: 0,
                seq: 5,
                first_unacked: 0,
            }),
            ..RequestHead::NONE
        };
        assert_eq!(throttle.culprit_of(&opening, &[1, 9]), None);
    }
}
