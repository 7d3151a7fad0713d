use std::time::Duration;

use hovercraft::Instant;

use super::{Event, Refusal, Reply, Request};

/// Allows for 1% drift between the client's and the cluster's clocks. NTP-disciplined clocks differ
/// by at most 0.1%.
const CLOCK_DRIFT_DIVISOR: u32 = 100;
/// Renewing after a third of the lease leaves time for several attempts.
const RENEWALS_PER_LEASE: u32 = 3;
const RETRIES_PER_LEASE: u32 = 10;

/// A client's claim on a lock, which decides what to send and how long the lock can be relied on.
///
/// This type performs no I/O. To drive it:
///
/// 1. Send each request returned by [`poll`](Self::poll), as a write with a session.
/// 2. Pass in the reply, and any events from the service.
/// 3. Check [`state`](Self::state).
/// 4. Call `poll` again no later than [`next`](Self::next).
///
/// # Clocks
///
/// A lease is counted from when the request that got [`Reply::Held`] was sent, less 1% for clock
/// drift. Pass in times from a clock that keeps running while the machine is suspended, such as
/// [`Client::now`](hovercraft::Client::now). [`std::time::Instant`] doesn't.
#[derive(Clone, Debug)]
pub struct Claim {
    name: String,
    owner: String,
    lease: Duration,
    wait: bool,
    state: State,
    delayed_until: Instant,
    in_flight_since: Option<Instant>,
    next_request_at: Instant,
}

/// The client's view of its claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    /// The lock hasn't been granted yet.
    Waiting,
    /// The client holds the lock.
    Held {
        /// The fencing token.
        token: u64,
        /// The lock can be relied on until this time, by the client's clock.
        until: Instant,
    },
    /// The lock isn't free, and the client chose not to wait.
    Busy,
    /// The client held the lock but can no longer rely on it.
    Lost,
    /// The service refused the claim.
    Refused(Refusal),
}

impl Claim {
    /// Creates a claim that is ready to send its first request. See [`Request::Claim`] for the
    /// parameters.
    pub fn new(name: String, owner: String, lease: Duration, wait: bool) -> Self {
        Self {
            name,
            owner,
            lease,
            wait,
            state: State::Waiting,
            delayed_until: Instant::ZERO,
            in_flight_since: None,
            next_request_at: Instant::ZERO,
        }
    }

    /// Returns the lock's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the length of the lease.
    pub fn lease(&self) -> Duration {
        self.lease
    }

    /// Returns the state as of the last update, without checking whether the lease has since
    /// expired.
    pub fn state(&self) -> State {
        self.state
    }

    /// Returns how much longer the claim is [delayed](Reply::Delayed), if at all.
    pub fn delay(&self, now: Instant) -> Option<Duration> {
        let left = self.delayed_until.since(now);
        if left.is_zero() { None } else { Some(left) }
    }

    /// Returns the request to send now, if any. At most one is in flight at a time.
    pub fn poll(&mut self, now: Instant) -> Option<Request> {
        self.check_lease_expiry(now);
        if self.in_flight_since.is_some() || now < self.next_request_at {
            return None;
        }

        let request = match self.state {
            State::Waiting => Request::Claim {
                name: self.name.clone(),
                owner: self.owner.clone(),
                lease: self.lease,
                wait: self.wait,
            },
            State::Held { .. } => Request::Renew {
                name: self.name.clone(),
            },
            State::Busy | State::Lost | State::Refused(_) => return None,
        };

        self.in_flight_since = Some(now);
        // A waiting client doesn't poll, so only a reply or event schedules the next request.
        self.next_request_at = Instant::FAR_FUTURE;
        Some(request)
    }

    /// Returns the deadline for calling [`poll`](Self::poll) again.
    pub fn next(&self) -> Instant {
        let send_at = match self.in_flight_since {
            Some(_) => Instant::FAR_FUTURE,
            None => self.next_request_at,
        };
        match self.state {
            State::Held { until, .. } => send_at.min(until),
            _ => send_at,
        }
    }

    /// Handles the reply to the in-flight request, or `None` if its outcome is unknown.
    pub fn handle_reply(&mut self, now: Instant, reply: Option<Reply>) {
        self.check_lease_expiry(now);
        let Some(sent_at) = self.in_flight_since.take() else {
            return;
        };
        let retry_interval = self.lease / RETRIES_PER_LEASE;

        match (reply, self.state) {
            (Some(Reply::Held { token }), State::Waiting) => {
                // A late reply leaves too little of the lease to be useful, so ask again.
                if now < sent_at + self.lease / RENEWALS_PER_LEASE {
                    self.start_lease(token, sent_at);
                } else {
                    self.next_request_at = now;
                }
            }
            (
                Some(Reply::Held { token }),
                State::Held {
                    token: held_token, ..
                },
            ) if token == held_token => {
                self.start_lease(token, sent_at);
            }
            (Some(Reply::Waiting), State::Waiting) => {}
            (Some(Reply::Delayed { left }), State::Waiting) => self.delayed_until = now + left,
            (Some(Reply::TooEarly { left }), State::Waiting) => {
                self.state = State::Busy;
                self.delayed_until = now + left;
            }
            (Some(Reply::Busy), State::Waiting) => self.state = State::Busy,
            (Some(Reply::Refused(reason)), State::Waiting) => self.state = State::Refused(reason),
            (None, State::Waiting | State::Held { .. }) => {
                self.next_request_at = self.next_request_at.min(now + retry_interval);
            }
            (_, State::Held { .. }) => self.state = State::Lost,
            (_, State::Waiting) => self.next_request_at = now + retry_interval,
            (_, State::Busy | State::Lost | State::Refused(_)) => {}
        }
    }

    /// Handles an event from the service.
    pub fn handle_event(&mut self, now: Instant, event: &Event) {
        let Event::Granted { name, .. } = event;
        if *name == self.name {
            self.check(now);
        }
    }

    /// Schedules a request for the claim's state. Call this after missing events or starting a new
    /// session.
    pub fn check(&mut self, now: Instant) {
        // This applies even with a request in flight, because its reply may already be stale.
        self.next_request_at = now;
    }

    fn start_lease(&mut self, token: u64, since: Instant) {
        let drift_margin = self.lease / CLOCK_DRIFT_DIVISOR;
        let until = since + (self.lease - drift_margin);
        self.state = State::Held { token, until };

        let renew_at = since + self.lease / RENEWALS_PER_LEASE;
        self.next_request_at = self.next_request_at.min(renew_at);
    }

    fn check_lease_expiry(&mut self, now: Instant) {
        if matches!(self.state, State::Held { until, .. } if now >= until) {
            self.state = State::Lost;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(9);

    fn at(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    fn new(wait: bool) -> Claim {
        Claim::new("a".into(), String::new(), LEASE, wait)
    }

    fn granted() -> Event {
        Event::Granted {
            name: "a".into(),
            token: 5,
        }
    }

    fn is_renewal(request: Option<Request>) -> bool {
        matches!(request, Some(Request::Renew { .. }))
    }

    #[test]
    fn a_lease_counts_from_the_request_and_ends_early() {
        let mut claim = new(true);
        assert!(matches!(claim.poll(at(1000)), Some(Request::Claim { .. })));
        assert_eq!(claim.poll(at(1001)), None, "one request is in flight");
        claim.handle_reply(at(2000), Some(Reply::Held { token: 5 }));
        assert_eq!(
            claim.state(),
            State::Held {
                token: 5,
                until: at(9910)
            }
        );

        assert_eq!((claim.next(), claim.poll(at(3999))), (at(4000), None));
        assert!(is_renewal(claim.poll(at(4000))));
        claim.handle_reply(at(4100), None);
        assert_eq!((claim.next(), claim.poll(at(4999))), (at(5000), None));
        assert!(is_renewal(claim.poll(at(5000))));
        claim.handle_reply(at(9000), Some(Reply::Held { token: 5 }));
        assert_eq!(
            claim.state(),
            State::Held {
                token: 5,
                until: at(13_910)
            }
        );

        assert!(is_renewal(claim.poll(at(9000))));
        assert_eq!(claim.next(), at(13_910));
        assert_eq!(claim.poll(at(13_910)), None);
        assert_eq!(
            (claim.state(), claim.next()),
            (State::Lost, Instant::FAR_FUTURE)
        );
    }

    /// The grant overtakes the `Waiting` reply.
    #[test]
    fn an_event_that_arrives_before_the_reply_is_not_forgotten() {
        for is_early in [true, false] {
            let mut claim = new(true);
            claim.poll(at(0));
            if is_early {
                claim.handle_event(at(1), &granted());
            }
            claim.handle_reply(at(2), Some(Reply::Waiting));
            if !is_early {
                assert_eq!(
                    (claim.next(), claim.poll(at(100_000))),
                    (Instant::FAR_FUTURE, None)
                );
                claim.handle_event(at(100_000), &granted());
            }
            assert!(claim.poll(at(100_000)).is_some());
            claim.handle_reply(at(100_001), Some(Reply::Held { token: 5 }));
            assert!(matches!(claim.state(), State::Held { token: 5, .. }));
        }
    }

    #[test]
    fn a_late_reply_begins_no_lease() {
        let mut claim = new(true);
        claim.poll(at(0));
        claim.handle_reply(at(3000), Some(Reply::Held { token: 5 }));
        assert_eq!((claim.state(), claim.next()), (State::Waiting, at(3000)));
        claim.poll(at(3000));
        claim.handle_reply(at(3001), Some(Reply::Held { token: 5 }));
        assert!(matches!(claim.state(), State::Held { .. }));
    }

    #[test]
    fn a_lock_is_lost_if_the_service_has_another_claim() {
        for reply in [Reply::NotClaimed, Reply::Waiting, Reply::Held { token: 6 }] {
            let mut claim = new(true);
            claim.poll(at(0));
            claim.handle_reply(at(1), Some(Reply::Held { token: 5 }));
            claim.check(at(2));
            assert!(is_renewal(claim.poll(at(2))));
            claim.handle_reply(at(3), Some(reply));
            assert_eq!((claim.state(), claim.poll(at(4))), (State::Lost, None));
        }
    }

    #[test]
    fn a_claim_that_is_refused_or_does_not_wait_ends() {
        let refused = Reply::Refused(Refusal::Full);
        for (reply, state) in [
            (Reply::Busy, State::Busy),
            (refused, State::Refused(Refusal::Full)),
        ] {
            let mut claim = new(false);
            claim.poll(at(0));
            claim.handle_reply(at(1), Some(reply));
            assert_eq!((claim.state(), claim.poll(at(2))), (state, None));
        }
    }
}
