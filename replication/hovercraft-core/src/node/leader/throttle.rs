//! Slows clients down for a follower that cannot catch up over a congested link (protocol.md §7.2).
//!
//! Such a follower receives each new request twice: now from its client, and later with its entry.
//! So it gains only while clients use less than half of its link. Clients do not see that link,
//! because the follower answers none of them.
//!
//! The leader therefore *helps* the follower. It passes the requests that it orders through a
//! virtual link with a third of their former rate, like the phantom queue of HULL (NSDI 2012). No
//! request waits there, but the virtual wait counts for its congestion mark. The clients may have
//! been nearly idle when the help began, so that link grows to a quarter of the follower's rate.
//!
//! The help ends when the follower has caught up. It also ends if the follower still gains too
//! little, so that a member with a narrow link of its own does not slow the group down for long.
//!
//! The same link slows clients down while a node is *pressed*: short of disk space for the data
//! that it keeps for a transfer (§7.19). The rate then halves in each period, down to a sixteenth.

use std::time::Duration;

use r2p2::Instant;

use crate::id::{LogIndex, MemberId};

/// Time over which the progress of a follower is compared with that of the log.
const PERIOD: Duration = Duration::from_millis(500);
/// Factor by which the leader divides the clients' request rate so that a lagging follower can
/// catch up. If the clients were saturating the follower's link before, the follower then makes up
/// one second of lag every three seconds.
const SLOWDOWN: u32 = 3;
/// Maximum factor by which a lagging follower may receive log data faster than the throttled
/// clients may send it. Beyond this factor, the leader raises the clients' rate limit. Throttling
/// by [`SLOWDOWN`] yields only half this factor, so one good measurement period does not raise the
/// limit.
const LEAD_MAX: u32 = 4;
/// Number of successive periods in which the follower gains too little, after which the leader
/// stops throttling clients for it.
const FAILURES_MAX: u32 = 4;
/// Pause before clients are throttled again, after throttling has first failed to let a follower
/// catch up. It doubles with each further failure.
const REST_MIN: Duration = Duration::from_secs(10);
/// Maximum pause before clients are throttled again, after throttling has failed to let a follower
/// catch up.
const REST_MAX: Duration = Duration::from_secs(600);
/// Upper limit on the artificial queueing delay that the leader reports to clients, to slow them
/// down while a follower catches up. Without the limit, clients would still get congestion signals
/// long after they have slowed down.
const WAIT_MAX: Duration = Duration::from_millis(100);
/// Largest factor by which the clients' rate is reduced for a node that is running out of disk
/// space.
const PRESSED_SLOWDOWN_MAX: u64 = 16;
/// Bytes that headers and the entry add to a request, roughly.
const OVERHEAD: u64 = 200;

/// The progress of a lagging follower that catches up from the leader's log. The leader may slow
/// clients down for it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lagging {
    pub(super) member: MemberId,
    /// Highest index that has reached the follower. Its acknowledgement may come much later,
    /// because of a gap in its log.
    pub(super) received: LogIndex,
    /// When Appends to the follower last met a persistent queue in the network, or were lost.
    pub(super) congested_at: Option<Instant>,
}

/// Slows clients down so that a lagging follower can catch up. It computes how long requests would
/// queue on a rate-limited link, and that delay is signalled to the clients as congestion.
#[derive(Debug, Default)]
pub(super) struct CatchUpThrottle {
    /// Start of the current period over which the progress of lagging followers is measured, and
    /// the last log index at that time.
    began: (Instant, LogIndex),
    /// The followers that were catching up at the start of the current period.
    lagging: Vec<Lagging>,
    /// Bytes of the requests that were ordered in the current period.
    bytes: u64,
    help: Option<Help>,
    /// While a node is running out of disk space: the rate to which clients are throttled, and the
    /// minimum of that rate, in bytes per second.
    pressure: Option<(u64, u64)>,
    /// Time at which a simulated rate-limited link would finish transmitting all requests so far.
    /// The queueing delay on that link is signalled to clients as congestion, which slows them
    /// down.
    free_at: Instant,
    /// End and length of a pause in the throttling of clients. The leader pauses when slowing the
    /// clients down has not helped a lagging follower to catch up.
    rest: (Instant, Duration),
}

/// An active throttle: the follower for which clients are slowed down, and the rate that they may
/// use.
#[derive(Debug)]
struct Help {
    member: MemberId,
    bytes_per_second: u64,
    /// Number of consecutive measurement periods in which the lagging follower has caught up too
    /// slowly, although clients were throttled.
    failures: u32,
}

impl CatchUpThrottle {
    /// Charges a request of `len` bytes, which the leader has just ordered, to the throttle that
    /// slows clients down. The request has waited since `queued`.
    ///
    /// The throttle delays no request, but computes how long it would wait on a rate-limited link.
    /// Returns `queued` minus that wait, so that the wait counts in the congestion signal to the
    /// client.
    #[inline]
    pub(super) fn charge(&mut self, now: Instant, len: usize, queued: Instant) -> Instant {
        let bytes = len as u64 + OVERHEAD;
        self.bytes += bytes;
        let rates = self.help.iter().map(|help| help.bytes_per_second).chain(self.pressure.map(|(rate, _)| rate));
        let Some(bytes_per_second) = rates.min() else { return queued };
        let wait = self.free_at.since(now).min(WAIT_MAX);
        self.free_at = now + wait + Duration::from_nanos(bytes * 1_000_000_000 / bytes_per_second);
        queued - wait
    }

    /// Halves the clients' allowed rate at the end of each period while a node is running out of
    /// disk space (`is_pressed`). Call it before [`Self::tick`].
    pub(super) fn press(&mut self, now: Instant, is_pressed: bool) {
        let elapsed = now.since(self.began.0);
        if !is_pressed {
            self.pressure = None;
        } else if elapsed >= PERIOD && self.bytes > 0 {
            let rate = (self.bytes as f64 / elapsed.as_secs_f64()) as u64;
            let (limit, least) = self.pressure.unwrap_or((rate, 0));
            let least = least.max(rate / PRESSED_SLOWDOWN_MAX).max(1);
            self.pressure = Some(((limit / 2).max(least), least));
        }
    }

    /// At the end of each period, starts or stops throttling clients for one of the `lagging`
    /// followers. The log ends at `last`.
    pub(super) fn tick(&mut self, now: Instant, last: LogIndex, lagging: impl Iterator<Item = Lagging> + Clone) {
        let (began, last_before) = self.began;
        let find = |member| lagging.clone().find(|follower| follower.member == member);
        if self.help.take_if(|help| find(help.member).is_none()).is_some() {
            self.rest = Default::default();
        }
        if now.since(began) < PERIOD {
            return;
        }
        // A follower that is only a little faster than the log would need minutes.
        let gains_little = |before: &&Lagging| {
            find(before.member)
                .is_some_and(|now| now.received.saturating_sub(before.received) * 4 < (last - last_before) * 5)
        };
        let mut stuck = self.lagging.iter().filter(gains_little).filter_map(|before| find(before.member));
        if let Some(help) = &mut self.help {
            let before = self.lagging.iter().find(|before| before.member == help.member);
            if let Some((before, after)) = before.zip(find(help.member)) {
                let entry_len = self.bytes as f64 / (last - last_before).max(1) as f64;
                let gained = after.received.saturating_sub(before.received) as f64 * entry_len;
                let least = gained / (now.since(began) * LEAD_MAX).as_secs_f64();
                help.bytes_per_second = help.bytes_per_second.max(least as u64);
            }
            help.failures = if stuck.any(|follower| follower.member == help.member) { help.failures + 1 } else { 0 };
            if help.failures == FAILURES_MAX {
                let rest = (self.rest.1 * 2).clamp(REST_MIN, REST_MAX);
                (self.help, self.rest) = (None, (now + rest, rest));
            }
        } else if let Some(follower) = stuck.find(|follower| follower.congested_at >= Some(began))
            && now >= self.rest.0
        {
            let rate = self.bytes as f64 / (now.since(began) * SLOWDOWN).as_secs_f64();
            let help = Help { member: follower.member, bytes_per_second: rate as u64, failures: 0 };
            self.help = (help.bytes_per_second > 0).then_some(help);
        }
        (self.began, self.bytes) = ((now, last), 0);
        self.lagging.clear();
        self.lagging.extend(lagging);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    /// Lets the log grow by 100 entries in each period, and a follower by `gain`. Returns the
    /// periods after which the follower is helped.
    fn helped(gain: u64, is_congested: bool) -> Vec<u64> {
        let mut throttle = CatchUpThrottle::default();
        let is_helped = |period: &u64| {
            let now = at(500 * period);
            let congested_at = is_congested.then_some(now);
            throttle.charge(now, 1000, now);
            throttle.tick(
                now,
                100 * period,
                [Lagging { member: member(2), received: gain * period, congested_at }].into_iter(),
            );
            throttle.help.is_some()
        };
        (1..=70).filter(is_helped).collect()
    }

    #[test]
    fn a_follower_that_cannot_catch_up_is_helped_briefly_and_ever_less_often() {
        assert_eq!(helped(124, true), [2, 3, 4, 5, 26, 27, 28, 29, 70]);
    }

    #[test]
    fn a_follower_that_gains_or_whose_link_is_free_gets_no_help() {
        assert_eq!([helped(125, true), helped(0, false)], [[0; 0]; 2]);
    }
}
