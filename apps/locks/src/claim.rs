//! The client's side of a claim to a lock.

use std::time::Duration;

use hovercraft::Instant;

use super::{Event, Refusal, Reply, Request};

/// The clocks of the client and of the cluster may drift apart by `1 / CLOCK_ERROR` of a lease (1
/// %) while the lease runs. Clocks that NTP adjusts differ by at most 0.1 %.
const CLOCK_ERROR: u32 = 100;
/// The client renews a lease after `1 / RENEW_AFTER` of it has passed, so that several attempts fit
/// into each lease.
const RENEW_AFTER: u32 = 3;
/// The client retries a request that got no reply after `1 / RETRY_AFTER` of the lease.
const RETRY_AFTER: u32 = 10;

/// Keeps a claim to a lock: decides which request to send next, and how long the client may rely on
/// the lock.
///
/// It performs no I/O. The caller
/// 1. sends the request that [`poll`](Self::poll) returns, as a write with a session;
/// 2. hands over its reply and all messages of the service;
/// 3. looks at [`state`](Self::state);
/// 4. calls `poll` again, at [`next`](Self::next) at the latest.
///
/// # Clocks
/// A lease begins after the client has sent the request that the service answers with
/// [`Reply::Held`]. So the client counts the lease from that moment, and deducts 1 % for the
/// difference between its clock and that of the group. It assumes that its clock does not stand
/// still, as it does while a machine is suspended. Only the fencing token protects against that.
#[derive(Clone, Debug)]
pub struct Claim {
    name: String,
    owner: String,
    lease: Duration,
    wait: bool,
    state: State,
    /// Time until which the service will not grant the lock to this client, according to its last
    /// reply; see `delay`.
    delayed_until: Instant,
    /// When the request in flight was sent.
    sent: Option<Instant>,
    /// When to send the next request.
    next: Instant,
}

/// State of a claim, as the client knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    /// The client does not hold the lock yet.
    Waiting,
    /// The client holds the lock.
    Held {
        /// The fencing token.
        token: u64,
        /// Time on the client's clock until which no other client holds the lock.
        until: Instant,
    },
    /// The lock is not free, and the client does not wait.
    Busy,
    /// The client held the lock, and can no longer rely on it.
    Lost,
    /// The service has refused the claim.
    Refused(Refusal),
}

impl Claim {
    /// Creates a claim, whose first request is due at once. The parameters are those of
    /// [`Request::Claim`].
    pub fn new(name: String, owner: String, lease: Duration, wait: bool) -> Self {
        Self {
            name,
            owner,
            lease,
            wait,
            state: State::Waiting,
            delayed_until: Instant::ZERO,
            sent: None,
            next: Instant::ZERO,
        }
    }

    /// Name of the lock.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Time for which the claim holds the lock without a renewal.
    pub fn lease(&self) -> Duration {
        self.lease
    }

    /// State of the claim as of the last call that updated it. This method does not check whether
    /// the lease has expired since.
    pub fn state(&self) -> State {
        self.state
    }

    /// Returns how much longer the service refuses to grant the lock to this client, or `None` if
    /// there is no such delay. The delay follows a restore, a recovery or a start without data,
    /// when an earlier holder may still rely on the lock.
    pub fn delay(&self, now: Instant) -> Option<Duration> {
        Some(self.delayed_until.since(now)).filter(|left| !left.is_zero())
    }

    /// Returns the request to send now, if any. There is at most one in flight.
    pub fn poll(&mut self, now: Instant) -> Option<Request> {
        self.expire(now);
        if self.sent.is_some() || now < self.next {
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
        self.sent = Some(now);
        // A waiting client asks again only if there is a reason.
        self.next = Instant::FAR_FUTURE;
        Some(request)
    }

    /// Time at which [`poll`](Self::poll) must be called, if nothing happens before.
    pub fn next(&self) -> Instant {
        let ask = if self.sent.is_some() {
            Instant::FAR_FUTURE
        } else {
            self.next
        };
        if let State::Held { until, .. } = self.state {
            ask.min(until)
        } else {
            ask
        }
    }

    /// Handles the reply to the request in flight. `None` means that the client does not know
    /// whether the request was executed.
    pub fn handle_reply(&mut self, now: Instant, reply: Option<Reply>) {
        self.expire(now);
        let Some(sent) = self.sent.take() else { return };
        match (reply, self.state) {
            (Some(Reply::Held { token }), State::Waiting) => {
                // After a late reply too little of the lease is left to begin with.
                if now < sent + self.lease / RENEW_AFTER {
                    self.hold(token, sent);
                } else {
                    self.next = now;
                }
            }
            (Some(Reply::Held { token }), State::Held { token: known, .. }) if token == known => {
                self.hold(token, sent)
            }
            (Some(Reply::Waiting), State::Waiting) => {}
            (Some(Reply::Delayed { left }), State::Waiting) => self.delayed_until = now + left,
            (Some(Reply::TooEarly { left }), State::Waiting) => {
                (self.state, self.delayed_until) = (State::Busy, now + left)
            }
            (Some(Reply::Busy), State::Waiting) => self.state = State::Busy,
            (Some(Reply::Refused(reason)), State::Waiting) => self.state = State::Refused(reason),
            (None, State::Waiting | State::Held { .. }) => {
                self.next = self.next.min(now + self.lease / RETRY_AFTER)
            }
            (_, State::Held { .. }) => self.state = State::Lost,
            (_, State::Waiting) => self.next = now + self.lease / RETRY_AFTER,
            (_, State::Busy | State::Lost | State::Refused(_)) => {}
        }
    }

    /// Handles a message of the service.
    pub fn handle_event(&mut self, now: Instant, event: &Event) {
        let Event::Granted { name, .. } = event;
        if *name == self.name {
            self.check(now);
        }
    }

    /// Makes the client ask for the state of its claim. Call this after the client has missed
    /// messages, or has got a new session.
    pub fn check(&mut self, now: Instant) {
        // If a request is in flight, its reply may be older than the reason for this call. So the
        // client asks again after that reply.
        self.next = now;
    }

    fn hold(&mut self, token: u64, since: Instant) {
        self.state = State::Held {
            token,
            until: since + (self.lease - self.lease / CLOCK_ERROR),
        };
        self.next = self.next.min(since + self.lease / RENEW_AFTER);
    }

    /// Marks the held lock as lost if, at `now`, this client can no longer be sure that its lease
    /// is valid.
    fn expire(&mut self, now: Instant) {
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

    /// The grant overtakes the reply to the request that began the wait.
    #[test]
    fn a_message_that_arrives_before_the_reply_is_not_forgotten() {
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
