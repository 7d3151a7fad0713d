//! A service's replicated timers (docs/internals/protocol/services.md#timers).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use r2p2::Instant;
use thiserror::Error;

use crate::mixing::mix;

/// The maximum number of pending timers in a service. Each takes about 100 bytes.
pub const TIMERS_MAX: usize = 1 << 20;

const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// Short, because the next run sets the failed alarms aside, and all others wait for that.
const ALARM_RETRY_DELAY_MIN: Duration = Duration::from_millis(1);

/// Each [`Alarms`](super::Alarms) has a timer with an even id in this range. If a run of it has
/// panicked, the service gets the next id instead. It can't note that itself, as the run was
/// undone.
pub(super) const ALARM_TIMERS: RangeInclusive<u64> =
    u64::from_be_bytes(*b"\xffalrm\0\0\0")..=u64::from_be_bytes(*b"\xffalrm\xff\xff\xff");

/// Returns whether a service's `timer` was called for its [`Alarms`](super::Alarms) rather than for
/// one of its own timers.
pub fn is_alarm_timer(id: u64) -> bool {
    ALARM_TIMERS.contains(&id)
}

/// A timer or alarm that has panicked waits as long as it is overdue, within bounds.
pub(super) fn retry_delay(overdue: Duration) -> Duration {
    overdue.clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX)
}

/// The reserved id of the timer that drives a
/// [`MigratingTable`](crate::service::table::MigratingTable).
///
/// A service can't set or cancel this timer, so its own ids never collide with it.
pub const MIGRATION_TIMER: u64 = u64::from_be_bytes(*b"\xffmigrate");

/// [`TIMERS_MAX`] timers (or a partition's share of them) are pending, or the id is
/// [`MIGRATION_TIMER`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error(
    "the id is `MIGRATION_TIMER`, or {TIMERS_MAX} timers are pending, or a partition's share of \
     them; use another id, cancel some, or let one timer do the work of several"
)]
pub struct TooManyTimers;

/// A set of pending timers, identified by ids that the service chooses.
///
/// Timers fire by time and then by id, so the order is the same on all replicas.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Timers {
    /// `None` if empty. Boxed because a parallel service moves its timers into the context on every
    /// call.
    pending: Option<Box<Pending>>,
    /// The share of [`TIMERS_MAX`] reserved for other partitions.
    reserved: usize,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Pending {
    by_time: BTreeSet<(Instant, u64)>,
    by_id: BTreeMap<u64, Instant>,
    /// The nonzero [masks](Timers::set_with_mask) by id. Few timers have one.
    masks: BTreeMap<u64, u64>,
    /// The deadlines of the timers that have been [postponed](Timers::postpone), by id.
    overdue: BTreeMap<u64, Instant>,
    hash_sum: u64,
}

/// All there is to know about one id.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SavedTimer {
    id: u64,
    at: Option<Instant>,
    mask: u64,
    overdue_since: Option<Instant>,
}

impl SavedTimer {
    pub(crate) fn id(self) -> u64 {
        self.id
    }

    /// Returns the id to call the service with.
    pub(crate) fn id_for_service(self) -> u64 {
        self.id | u64::from(is_alarm_timer(self.id) && self.overdue_since.is_some())
    }

    pub(crate) fn mask(self) -> u64 {
        self.mask
    }
}

static NO_TIMERS: Pending = Pending {
    by_time: BTreeSet::new(),
    by_id: BTreeMap::new(),
    masks: BTreeMap::new(),
    overdue: BTreeMap::new(),
    hash_sum: 0,
};

impl Timers {
    pub(crate) fn per_partition(partitions: usize) -> Self {
        Self {
            reserved: TIMERS_MAX - TIMERS_MAX / partitions,
            ..Self::default()
        }
    }

    pub(crate) fn set_wakeup(&mut self, partition: u64, next: Option<Instant>) {
        match next {
            Some(at) => self
                .set(partition, at)
                .expect("there are fewer partitions than timers"),
            None => _ = self.cancel(partition),
        }
    }

    /// Sets or reschedules a timer. Fails if a new timer would exceed the limit.
    pub fn set(&mut self, id: u64, at: Instant) -> Result<(), TooManyTimers> {
        self.set_with_mask(id, at, 0)
    }

    /// Sets a timer whose callback needs the partitions in `mask`, or an ordinary one if that is 0.
    pub(crate) fn set_with_mask(
        &mut self,
        id: u64,
        at: Instant,
        mask: u64,
    ) -> Result<(), TooManyTimers> {
        if self.room() == 0 && self.get(id).is_none() {
            return Err(TooManyTimers);
        }
        self.insert(id, at, mask);
        Ok(())
    }

    fn insert(&mut self, id: u64, at: Instant, mask: u64) {
        let pending = self.pending.get_or_insert_default();
        if let Some(old_deadline) = pending.by_id.insert(id, at) {
            pending.unindex(id, old_deadline);
        }
        pending.by_time.insert((at, id));
        if mask != 0 {
            pending.masks.insert(id, mask);
        }
        pending.hash_sum = pending.hash_sum.wrapping_add(hash(id, at, mask));
    }

    /// How many more timers can be set.
    #[inline]
    pub(super) fn room(&self) -> usize {
        TIMERS_MAX.saturating_sub(self.len() + self.reserved)
    }

    pub(crate) fn save(&self, id: u64) -> SavedTimer {
        SavedTimer {
            id,
            at: self.get(id),
            mask: self.pending().mask(id),
            overdue_since: self.pending().overdue.get(&id).copied(),
        }
    }

    /// Returns a timer to its saved state, regardless of the limit.
    pub(crate) fn restore(&mut self, saved: SavedTimer) {
        let SavedTimer { id, mask, .. } = saved;
        let Some(at) = saved.at else {
            self.cancel(id);
            return;
        };

        self.insert(id, at, mask);
        if let Some(since) = saved.overdue_since {
            let pending = self.pending.get_or_insert_default();
            pending.overdue.insert(id, since);
            pending.hash_sum = pending.hash_sum.wrapping_add(hash(id, since, mask));
        }
    }

    /// Returns timers that look the same to a call as those in which it has `seen` these, in order.
    pub(super) fn as_seen(seen: impl DoubleEndedIterator<Item = SavedTimer>, room: usize) -> Self {
        let mut timers = Self::default();
        seen.rev().for_each(|timer| timers.restore(timer));
        timers.reserved = TIMERS_MAX.saturating_sub(room + timers.len());
        timers
    }

    /// Makes a timer that failed at `now` fire again later. It stays overdue meanwhile.
    pub(crate) fn postpone(&mut self, timer: SavedTimer, now: Instant) {
        let since = timer.overdue_since.or(timer.at).unwrap_or(now);
        let delay = if is_alarm_timer(timer.id) {
            now.since(since)
                .clamp(ALARM_RETRY_DELAY_MIN, RETRY_DELAY_MAX)
        } else {
            retry_delay(now.since(since))
        };
        self.restore(SavedTimer {
            at: Some(now + delay),
            overdue_since: Some(since),
            ..timer
        });
    }

    /// Makes the alarms look at the time of day, which has just been corrected.
    pub(crate) fn wake_alarms(&mut self, now: Instant) {
        let ids = self.pending().by_id.range(ALARM_TIMERS).map(|(id, _)| *id);
        for id in Vec::from_iter(ids.filter(|id| !self.is_overdue(*id, now))) {
            self.insert(id, now, self.pending().mask(id));
        }
    }

    /// Returns the next timer that is due at `now`.
    pub(crate) fn first_due(&self, now: Instant) -> Option<SavedTimer> {
        let (_, id) = self.iter().next().filter(|(at, _)| *at <= now)?;
        Some(self.save(id))
    }

    /// Returns whether timer `id` has reached its deadline at `now`.
    pub(super) fn is_overdue(&self, id: u64, now: Instant) -> bool {
        self.get(id).is_some_and(|at| at <= now) || self.pending().overdue.contains_key(&id)
    }

    /// Yields what a snapshot stores: each timer's time, id and mask. One that was postponed comes
    /// twice, first with its deadline, which lets both formats have the same layout.
    pub(crate) fn stored(&self) -> impl Iterator<Item = (Instant, u64, u64)> {
        let pending = self.pending();
        let overdue = pending.overdue.iter();
        let deadlines = overdue.map(|(id, since)| (*since, *id, pending.mask(*id)));
        deadlines.chain(self.iter_with_partitions())
    }

    pub(crate) fn stored_len(&self) -> usize {
        self.len() + self.pending().overdue.len()
    }

    /// Adds the next item of [`stored`](Self::stored).
    pub(crate) fn load(
        &mut self,
        (at, id, mask): (Instant, u64, u64),
    ) -> Result<(), TooManyTimers> {
        let Some(since) = self.get(id) else {
            return self.set_with_mask(id, at, mask);
        };
        self.restore(SavedTimer {
            id,
            at: Some(at),
            mask,
            overdue_since: Some(since),
        });
        Ok(())
    }

    /// Cancels a timer, and returns whether it was pending.
    pub fn cancel(&mut self, id: u64) -> bool {
        let Some(pending) = &mut self.pending else {
            return false;
        };
        let Some(at) = pending.by_id.remove(&id) else {
            return false;
        };

        pending.unindex(id, at);
        if pending.by_id.is_empty() {
            self.pending = None;
        }
        true
    }

    /// Removes the next timer that is due at `now`, and returns its id.
    pub fn take_due(&mut self, now: Instant) -> Option<u64> {
        let (at, id) = *self.pending.as_ref()?.by_time.first()?;
        if at > now {
            return None;
        }
        self.cancel(id);
        Some(id)
    }

    /// Returns when the next timer is due.
    #[inline]
    pub fn next(&self) -> Option<Instant> {
        self.pending.as_ref()?.by_time.first().map(|(at, _)| *at)
    }

    /// Returns when timer `id` is due, if it is pending.
    #[inline]
    pub fn get(&self, id: u64) -> Option<Instant> {
        self.pending.as_ref()?.by_id.get(&id).copied()
    }

    /// Iterates over the times and ids of all timers, in firing order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (Instant, u64)> {
        self.pending().by_time.iter().copied()
    }

    /// Yields each timer's time, id and partition mask, which is 0 for an ordinary timer.
    pub(crate) fn iter_with_partitions(&self) -> impl Iterator<Item = (Instant, u64, u64)> {
        self.iter()
            .map(|(at, id)| (at, id, self.pending().mask(id)))
    }

    /// Returns the number of pending timers.
    #[inline]
    pub fn len(&self) -> usize {
        self.pending().by_id.len()
    }

    /// Returns whether no timers are pending.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.pending.is_none()
    }

    pub(crate) fn timer_hash(&self) -> u64 {
        self.pending().hash_sum
    }

    /// Checks that the indexes and the running hash agree.
    pub(crate) fn check(&self) -> Result<(), String> {
        let do_indexes_agree = self.pending().by_time.len() == self.pending().by_id.len()
            && self.iter().all(|(at, id)| self.get(id) == Some(at));
        invariant!(
            do_indexes_agree,
            "each timer is listed by its time and by its id"
        );

        let hashes = self.stored().map(|(at, id, mask)| hash(id, at, mask));
        invariant!(
            hashes.fold(0, u64::wrapping_add) == self.pending().hash_sum,
            "the hash of the timers is that of their contents"
        );
        Ok(())
    }

    #[inline]
    fn pending(&self) -> &Pending {
        self.pending.as_deref().unwrap_or(&NO_TIMERS)
    }
}

impl Pending {
    fn mask(&self, id: u64) -> u64 {
        self.masks.get(&id).copied().unwrap_or(0)
    }

    fn unindex(&mut self, id: u64, at: Instant) {
        self.by_time.remove(&(at, id));
        let mask = self.masks.remove(&id).unwrap_or(0);
        self.hash_sum = self.hash_sum.wrapping_sub(hash(id, at, mask));
        if let Some(since) = self.overdue.remove(&id) {
            self.hash_sum = self.hash_sum.wrapping_sub(hash(id, since, mask));
        }
    }
}

fn hash(id: u64, at: Instant, mask: u64) -> u64 {
    const TIMER_TAG: u64 = 4;
    mix(&[TIMER_TAG, id, at.as_nanos(), mask])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(nanos: u64) -> Instant {
        Instant::from_nanos(nanos)
    }

    #[test]
    fn timers_fire_by_time_and_then_by_id() {
        let mut timers = Timers::default();
        for (id, time) in [(5, 7), (3, 7), (9, 2), (4, 8), (1, 1)] {
            timers.set(id, at(time)).unwrap();
        }
        timers.set(1, at(9)).unwrap();
        assert!(timers.cancel(9) && !timers.cancel(9));
        assert_eq!(
            (timers.next(), timers.len(), timers.get(1)),
            (Some(at(7)), 4, Some(at(9)))
        );

        assert_eq!(timers.take_due(at(6)), None);
        let due: Vec<u64> = std::iter::from_fn(|| timers.take_due(at(8))).collect();
        assert_eq!(due, [3, 5, 4]);
        assert_eq!(timers.take_due(at(9)), Some(1));
        assert_eq!(timers, Timers::default(), "the hash returns to 0 too");
    }

    #[test]
    fn a_timer_needs_several_partitions_until_it_ends_or_is_set_again() {
        let ends: [fn(&mut Timers); 3] = [
            |it| _ = it.cancel(2),
            |it| _ = it.take_due(at(5)),
            |it| it.set(2, at(5)).unwrap(),
        ];
        for end in ends {
            let mut narrow = Timers::default();
            for id in [2, 3] {
                narrow.set(id, at(5)).unwrap();
            }

            let mut timers = narrow.clone();
            timers.set_with_mask(2, at(5), 0b101).unwrap();
            assert_eq!(
                timers.iter_with_partitions().collect::<Vec<_>>(),
                [(at(5), 2, 0b101), (at(5), 3, 0)]
            );
            assert_ne!(timers.timer_hash(), narrow.timer_hash());
            assert_eq!(timers.check(), Ok(()));

            end(&mut timers);
            end(&mut narrow);
            assert_eq!(timers, narrow);
        }
    }

    #[test]
    fn timers_at_the_limit_and_one_past_it() {
        let mut timers = Timers::default();
        for id in 0..TIMERS_MAX as u64 {
            timers.set(id, at(id)).unwrap();
        }

        assert_eq!(timers.set(TIMERS_MAX as u64, at(1)), Err(TooManyTimers));
        assert_eq!(
            timers.set(7, at(1)),
            Ok(()),
            "a pending timer can always be changed"
        );
        timers.cancel(7);
        assert_eq!(timers.set(TIMERS_MAX as u64, at(1)), Ok(()));
    }
}
