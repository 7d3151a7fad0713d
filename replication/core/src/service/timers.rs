//! The timers of a service: [`Timers`], a part of the replicated state
//! (docs/internals/protocol/services.md#timers).

use std::collections::{BTreeMap, BTreeSet};

use r2p2::Instant;
use thiserror::Error;

use crate::mixing::mix;

/// Maximum number of pending timers of a service. Each takes about 100 bytes.
pub const TIMERS_MAX: usize = 1 << 20;

/// Id of the timer that drives the stepwise migration of a
/// [`MigratingTable`](crate::table::MigratingTable). A service can neither set nor cancel this
/// timer, so its own timer ids cannot collide with it.
pub const MIGRATION_TIMER: u64 = u64::from_be_bytes(*b"\xffmigrate");

/// The timer was not set: [`TIMERS_MAX`] timers or a partition's share of them are pending, or the
/// id is [`MIGRATION_TIMER`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error(
    "the id is `MIGRATION_TIMER`, or {TIMERS_MAX} timers are pending, or a partition's share of \
     them; take another id, cancel some, or let one timer do the work of several"
)]
pub struct TooManyTimers;

/// Pending timers, each with an id that the service has chosen.
///
/// Timers fire in the order of their times, and of their ids if the times are equal. So the order
/// is the same on all replicas.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Timers {
    /// The timers that have not fired yet; `None` if there are none. They are boxed so that moving
    /// them is cheap. A service with partitioned state moves a partition's timers into the context
    /// of every call.
    pending: Option<Box<Pending>>,
    /// The share of the timer limit [`TIMERS_MAX`] that is reserved for the other partitions of the
    /// service's state.
    reserved: usize,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Pending {
    by_time: BTreeSet<(Instant, u64)>,
    by_id: BTreeMap<u64, Instant>,
    /// The timers that need several partitions of the service's state, by due time and timer id.
    /// Each value is a bit mask of those partitions.
    across: BTreeMap<(Instant, u64), u64>,
    /// Sum of the hashes of all timers.
    sum: u64,
}

/// A timer's id and previous state, saved so that a change can be undone. The state is `None` if
/// the timer was not set. Otherwise it is the due time and, if the timer needs several shards of
/// the service's state, their bit mask.
pub(super) type SavedTimer = (u64, Option<(Instant, Option<u64>)>);

static NO_TIMERS: Pending = Pending {
    by_time: BTreeSet::new(),
    by_id: BTreeMap::new(),
    across: BTreeMap::new(),
    sum: 0,
};

impl Timers {
    /// Creates the empty timer set for one of the `partitions` parts of a service's state. Each
    /// part gets an equal share of the limit on pending timers.
    pub(crate) fn share(partitions: usize) -> Self {
        Self {
            reserved: TIMERS_MAX - TIMERS_MAX / partitions,
            ..Self::default()
        }
    }

    /// Records `next` as the earliest due time among the timers of `partition`, a shard of the
    /// service's state. It does so by setting a timer whose id is `partition`, or cancelling that
    /// timer if `next` is `None`.
    pub(crate) fn follow(&mut self, partition: u64, next: Option<Instant>) {
        match next {
            Some(at) => self
                .set(partition, at)
                .expect("there are fewer partitions than timers"),
            None => _ = self.cancel(partition),
        }
    }

    /// Sets a timer, or changes the time of the pending timer with this id.
    ///
    /// # Errors
    /// [`TooManyTimers`] if there is no room for a new one.
    pub fn set(&mut self, id: u64, at: Instant) -> Result<(), TooManyTimers> {
        if self.len() + self.reserved >= TIMERS_MAX && self.get(id).is_none() {
            return Err(TooManyTimers);
        }
        let pending = self.pending.get_or_insert_default();
        if let Some(before) = pending.by_id.insert(id, at) {
            pending.forget(id, before);
        }
        pending.by_time.insert((at, id));
        pending.sum = pending.sum.wrapping_add(hash(id, at, 0));
        Ok(())
    }

    /// Declares which partitions of the service's state the pending timer `id` needs when it fires;
    /// `partitions` is a bit set. That lasts until the timer is set again.
    pub(crate) fn widen(&mut self, id: u64, partitions: u64) {
        let pending = self.pending.as_mut().expect("the timer is pending");
        let at = pending.by_id[&id];
        let before = pending.across.insert((at, id), partitions).unwrap_or(0);
        pending.sum = pending
            .sum
            .wrapping_sub(hash(id, at, before))
            .wrapping_add(hash(id, at, partitions));
    }

    /// Returns the present state of a timer, for [`Self::restore`].
    pub(super) fn save(&self, id: u64) -> SavedTimer {
        (
            id,
            self.get(id)
                .map(|at| (at, self.pending().across.get(&(at, id)).copied())),
        )
    }

    /// Undoes a change by restoring a timer's saved state. All later changes must have been undone,
    /// so that there is room for the timer.
    pub(super) fn restore(&mut self, (id, saved): SavedTimer) {
        self.cancel(id);
        let Some((at, partitions)) = saved else {
            return;
        };
        self.set(id, at).expect("the timer has had room before");
        partitions
            .into_iter()
            .for_each(|partitions| self.widen(id, partitions));
    }

    /// Removes a timer. Returns whether it was pending.
    pub fn cancel(&mut self, id: u64) -> bool {
        let Some(pending) = &mut self.pending else {
            return false;
        };
        let Some(at) = pending.by_id.remove(&id) else {
            return false;
        };
        pending.forget(id, at);
        self.pending.take_if(|pending| pending.by_id.is_empty());
        true
    }

    /// Removes and returns the next timer that is due at `now`.
    pub fn take_due(&mut self, now: Instant) -> Option<u64> {
        let (at, id) = *self.pending.as_ref()?.by_time.first()?;
        if at > now {
            return None;
        }
        self.cancel(id);
        Some(id)
    }

    /// Time of the next timer.
    #[inline]
    pub fn next(&self) -> Option<Instant> {
        self.pending.as_ref()?.by_time.first().map(|(at, _)| *at)
    }

    /// Returns the earliest due time among the timers whose callbacks access several partitions
    /// (shards) of the service's state.
    pub(crate) fn next_across(&self) -> Option<Instant> {
        self.pending()
            .across
            .first_key_value()
            .map(|((at, _), _)| *at)
    }

    /// Time of the timer with this id, if it is pending.
    #[inline]
    pub fn get(&self, id: u64) -> Option<Instant> {
        self.pending.as_ref()?.by_id.get(&id).copied()
    }

    /// The times and ids of all timers, in the order in which they fire.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (Instant, u64)> {
        self.pending().by_time.iter().copied()
    }

    /// Iterates over all timers in the order in which they fire. Each item has the time, the id,
    /// and a bit set of the partitions of the service's state that the timer needs. The set is 0
    /// for a timer that needs only its own partition.
    pub(crate) fn with_partitions(&self) -> impl Iterator<Item = (Instant, u64, u64)> {
        self.iter().map(|(at, id)| {
            (
                at,
                id,
                self.pending().across.get(&(at, id)).copied().unwrap_or(0),
            )
        })
    }

    /// Number of pending timers.
    pub fn len(&self) -> usize {
        self.pending().by_id.len()
    }

    /// Whether no timer is pending.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.pending.is_none()
    }

    /// Hash of all timers; 0 if there are none.
    pub(crate) fn hash(&self) -> u64 {
        self.pending().sum
    }

    /// Checks that the index by time, the index by id and the running hash all describe the same
    /// timers. The error names the violated invariant.
    pub(crate) fn check(&self) -> Result<(), String> {
        let is_listed = self.pending().by_time.len() == self.pending().by_id.len()
            && self.iter().all(|(at, id)| self.get(id) == Some(at));
        invariant!(is_listed, "each timer is listed by its time and by its id");
        invariant!(
            self.pending()
                .across
                .keys()
                .all(|timer| self.pending().by_time.contains(timer)),
            "only pending timers have partitions"
        );
        let hashes = self
            .with_partitions()
            .map(|(at, id, partitions)| hash(id, at, partitions));
        invariant!(
            hashes.fold(0, u64::wrapping_add) == self.pending().sum,
            "the hash of the timers is that of their contents"
        );
        Ok(())
    }

    fn pending(&self) -> &Pending {
        self.pending.as_deref().unwrap_or(&NO_TIMERS)
    }
}

impl Pending {
    /// Removes a timer that has ended or was rescheduled from the index by time and from the hash
    /// of all timers. Also forgets which partitions of the service it needs.
    fn forget(&mut self, id: u64, at: Instant) {
        self.by_time.remove(&(at, id));
        let partitions = self.across.remove(&(at, id)).unwrap_or(0);
        self.sum = self.sum.wrapping_sub(hash(id, at, partitions));
    }
}

fn hash(id: u64, at: Instant, partitions: u64) -> u64 {
    mix(&[4, id, at.as_nanos(), partitions])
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
            [2, 3]
                .into_iter()
                .for_each(|id| narrow.set(id, at(5)).unwrap());
            let mut timers = narrow.clone();
            timers.widen(2, 0b101);
            assert_eq!(
                timers.with_partitions().collect::<Vec<_>>(),
                [(at(5), 2, 0b101), (at(5), 3, 0)]
            );
            assert!(timers.next_across() == Some(at(5)) && timers.hash() != narrow.hash());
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
