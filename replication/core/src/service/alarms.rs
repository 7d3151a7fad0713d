//! Alarms for a time of day, on top of one timer (docs/internals/protocol/services.md#alarms).

use std::fmt;
use std::ops::Bound;
use std::time::Duration;

use r2p2::Instant;
use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Serialize, Serializer};

use super::json::to_json;
use super::table::{Table, key_codec::encode_key, scope};
use super::timers::{ALARM_RETRY, ALARM_TIMER, retry_delay};
use super::{Context, Message, QueryContext, UnixTime};

const BATCH_MAX: usize = 128;

/// The earliest that a timer can be set for.
const AT_ONCE: Duration = Duration::from_nanos(1);

/// Alarms that ring at a time of day, each under a key of your choice, such as an order's id.
///
/// Unlike a [timer](Context::set_timer), an alarm isn't delayed by the time that the cluster was
/// stopped. Alarms are stored in [tables](Table), so they can outgrow memory, and `K` may be any
/// type that a table's keys can have.
///
/// Make this a field of your service, and call [`take_due`](Self::take_due) in its `timer`:
///
/// ```
/// # use hovercraft_core::service::{Alarms, Context, UnixTime};
/// # use hovercraft_core::table::Table;
/// struct Shop {
///     offers: Table<u64, String>,
///     expiries: Alarms<u64>,
/// }
///
/// impl Shop {
///     pub fn offer(&mut self, id: u64, text: String, until: UnixTime, context: &mut Context<'_>) {
///         self.offers.put(&id, &text);
///         self.expiries.set(&id, until, context);
///     }
///
///     fn timer(&mut self, timer: u64, context: &mut Context<'_>) {
///         for id in self.expiries.take_due(timer, context) {
///             self.offers.delete(&id);
///         }
///     }
/// }
/// ```
#[derive(Deserialize)]
#[serde(bound = "K: Message + Ord")]
pub struct Alarms<K> {
    alarms: Table<K, Alarm>,
    /// The values say whether an alarm must ring alone, because a run that included it has failed.
    queue: Table<(Turn, K), bool>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Alarm {
    at: UnixTime,
    turn: Turn,
}

/// When an alarm is tried next, in nanoseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Turn {
    First(u64),
    /// Its handler has panicked. These come last, so that they can't hold up the others.
    Again(u64),
}

impl Turn {
    fn time(self) -> UnixTime {
        let (Self::First(nanos) | Self::Again(nanos)) = self;
        UnixTime::from_nanos(nanos)
    }
}

/// Returns whether a service's `timer` was called for its [`Alarms`] rather than for one of its own
/// timers.
pub const fn is_alarm_timer(id: u64) -> bool {
    matches!(id, ALARM_TIMER | ALARM_RETRY)
}

impl<K: Message + Ord + Clone> Alarms<K> {
    /// Creates an empty set of alarms.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the alarm for `key`, or moves it if there is one. A time in the past rings soon.
    pub fn set<Q, E>(&mut self, key: &Q, at: UnixTime, context: &mut Context<'_, E>)
    where
        Q: ToOwned<Owned = K> + Serialize + ?Sized,
    {
        self.cancel(key);
        let turn = Turn::First(at.as_nanos());
        self.insert(key.to_owned(), Alarm { at, turn }, false);
        wake_by(at, context);
    }

    /// Cancels the alarm for `key`, and returns whether there was one.
    pub fn cancel<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&mut self, key: &Q) -> bool {
        let alarm = self.alarms.delete(key);
        alarm.is_some_and(|alarm| self.queue.delete(&(alarm.turn, key.to_owned())).is_some())
    }

    /// Returns the time of the alarm for `key`, unless it has rung or was cancelled.
    pub fn get<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&self, key: &Q) -> Option<UnixTime> {
        self.alarms.get(key).map(|alarm| alarm.at)
    }

    /// Returns whether the alarm for `key` has reached its time, but hasn't rung yet.
    ///
    /// Requests don't wait for alarms, so check this wherever the time has to be exact. It is right
    /// from the first request after an outage. In a read, it has the
    /// [cost](QueryContext::now) of asking for the time.
    pub fn is_due<Q>(&self, key: &Q, context: &QueryContext) -> bool
    where
        Q: ToOwned<Owned = K> + Serialize + ?Sized,
    {
        self.get(key).is_some_and(|at| at <= context.wall_clock())
    }

    /// Removes and returns up to 128 alarms that are due, earliest first. The timer fires again for
    /// the rest.
    ///
    /// Call this for each of your `Alarms` in every call of `timer`, and pass it the timer's id. It
    /// returns nothing for the service's [own timers](is_alarm_timer).
    ///
    /// If the call of `timer` panics, it is undone, and its alarms ring again one by one. An alarm
    /// that still panics stays [due](Self::is_due), and is retried after 1 to 30 s.
    #[must_use = "these alarms don't ring again"]
    pub fn take_due<E>(&mut self, timer: u64, context: &mut Context<'_, E>) -> Vec<K> {
        let at_once = context.now() + AT_ONCE;
        // Only one of the service's `Alarms` rings at a time, so that a panic has one cause.
        let has_turn =
            is_alarm_timer(timer) && context.timer_deadline(ALARM_TIMER) != Some(at_once);
        if !has_turn {
            // This also helps if the service was out of timers when an alarm was set.
            if !self.is_empty() && !context.is_timer_pending(ALARM_TIMER) {
                wake_by(UnixTime::EPOCH, context);
            }
            return Vec::new();
        }

        let batch = match self.due_batch(context.wall_clock()) {
            Ok(batch) => batch,
            Err(next) => {
                next.into_iter().for_each(|at| wake_by(at, context));
                return Vec::new();
            }
        };
        _ = context.set_any_timer(ALARM_TIMER, at_once);

        let take = |(turn, key): (Turn, K)| {
            self.queue.delete(&(turn, key.clone()));
            self.alarms.delete(&key).map(|alarm| (key, alarm))
        };
        let batch = Vec::from_iter(batch.into_iter().filter_map(take));
        // A run that returns alarms may panic again, which would undo what we note here.
        if guard!("alarm-handler-panicked", timer == ALARM_RETRY) {
            self.isolate(batch, context.wall_clock());
            return Vec::new();
        }

        if let Some(trail) = context.trail() {
            let name = |(key, alarm): &(K, Alarm)| Some((to_json(key).ok()?, alarm.at));
            trail.name_alarms(batch.iter().filter_map(name).collect());
        }
        batch.into_iter().map(|(key, _)| key).collect()
    }

    /// Returns the alarms that ring next, or else when one is due.
    fn due_batch(&self, now: UnixTime) -> Result<Vec<(Turn, K)>, Option<UnixTime>> {
        let mut next = Vec::new();
        for [start, end] in [Turn::First, Turn::Again].map(|turn| [0, u64::MAX].map(turn)) {
            let start = encode_key(&start);
            let queue = self.queue.select(|rows| {
                rows.range_between(Bound::Included(start.clone()), Bound::Unbounded)
            });
            let mut queue = queue.take_while(|((turn, _), _)| *turn <= end);
            let Some((first, is_alone)) = queue.next() else {
                continue;
            };
            if first.0.time() > now {
                next.push(first.0.time());
                continue;
            }

            let others = queue
                .take_while(|((turn, _), is_alone)| turn.time() <= now && !is_alone)
                .take(if is_alone { 0 } else { BATCH_MAX - 1 });
            return Ok([first]
                .into_iter()
                .chain(others.map(|(it, _)| it))
                .collect());
        }
        Err(next.into_iter().min())
    }

    /// Puts back the alarms of a run that has panicked. If there is only one, it was the cause.
    fn isolate(&mut self, batch: Vec<(K, Alarm)>, now: UnixTime) {
        let is_culprit = batch.len() == 1;
        for (key, mut alarm) in batch {
            if is_culprit {
                alarm.turn = Turn::Again((now + retry_delay(now.since(alarm.at))).as_nanos());
            }
            self.insert(key, alarm, true);
        }
    }

    fn insert(&mut self, key: K, alarm: Alarm, is_alone: bool) {
        self.alarms.put(&key, &alarm);
        self.queue.put(&(alarm.turn, key), &is_alone);
    }

    /// Returns the number of alarms.
    pub fn len(&self) -> u64 {
        self.alarms.len()
    }

    /// Returns whether there are no alarms.
    pub fn is_empty(&self) -> bool {
        self.alarms.is_empty()
    }

    /// Returns a copy for a slow read. See [`Table::read_view`].
    pub fn read_view(&self) -> Option<Self> {
        Some(Self {
            alarms: self.alarms.read_view()?,
            // Reads don't use the queue.
            queue: Table::new(),
        })
    }
}

/// Makes the timer fire by the time of day `at`. It never moves back, or steady writes would keep
/// it from firing. If the clock jumps ahead, as after an outage, the applier fires it early.
fn wake_by<E>(at: UnixTime, context: &mut Context<'_, E>) {
    let wake = if at <= context.wall_clock() {
        context.now() + AT_ONCE
    } else {
        Instant::ZERO + at.since(context.clock().zero)
    };
    let is_early_enough = context
        .timer_deadline(ALARM_TIMER)
        .is_some_and(|it| it <= wake);
    // Moving a timer that has panicked would make it forget that.
    if !is_early_enough && !context.is_timer_overdue(ALARM_TIMER) {
        _ = context.set_any_timer(ALARM_TIMER, wake);
    }
}

impl<K: Message + Ord> Serialize for Alarms<K> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.alarms.lend(|alarm| alarm.at) {
            return scope::serialize_lent(serializer);
        }
        let mut fields = serializer.serialize_struct("Alarms", 2)?;
        fields.serialize_field("alarms", &self.alarms)?;
        fields.serialize_field("queue", &self.queue)?;
        fields.end()
    }
}

impl<K> Default for Alarms<K> {
    fn default() -> Self {
        Self {
            alarms: Table::default(),
            queue: Table::default(),
        }
    }
}

impl<K> Clone for Alarms<K> {
    fn clone(&self) -> Self {
        Self {
            alarms: self.alarms.clone(),
            queue: self.queue.clone(),
        }
    }
}

impl<K: Message + Ord + fmt::Debug> fmt::Debug for Alarms<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let alarms = self.alarms.iter().map(|(key, alarm)| (key, alarm.at));
        f.debug_map().entries(alarms).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::{AgreedClock, Effects};

    const START: UnixTime = UnixTime::from_nanos(1 << 60);
    const SECOND: Duration = Duration::from_secs(1);

    /// Two sets of alarms, and a stand-in for the applier.
    #[derive(Default)]
    struct Service {
        alarms: [Alarms<u32>; 2],
        effects: Effects,
        now: Instant,
        runs: usize,
        rung: Vec<(u32, Duration)>,
    }

    impl Service {
        fn context(&self) -> QueryContext {
            let clock = AgreedClock {
                zero: START,
                floor: UnixTime::EPOCH,
            };
            QueryContext::at(1).with_time(self.now).with_clock(clock)
        }

        fn set(&mut self, field: usize, key: u32, after: Duration) {
            let at = self.context();
            let context = &mut Context::<()>::new(at, &mut self.effects);
            self.alarms[field].set(&key, START + after, context);
        }

        /// A run that takes a poisoned alarm is undone.
        fn run_for(&mut self, duration: Duration, is_poisoned: impl Fn(&u32) -> bool) {
            let end = self.now + duration;
            while let Some(timer) = self.effects.timers.first_due(end) {
                self.now = self.effects.timers.next().unwrap();
                self.effects.timers.cancel(timer.id());
                self.runs += 1;

                let (mut alarms, mut effects) = (self.alarms.clone(), self.effects.clone());
                let context = &mut Context::<()>::new(self.context(), &mut effects);
                let take = |it: &mut Alarms<u32>| it.take_due(timer.id_for_service(), context);
                let due = Vec::from_iter(alarms.iter_mut().flat_map(take));
                if due.iter().any(&is_poisoned) {
                    self.effects.timers.postpone(timer, self.now);
                    continue;
                }
                (self.alarms, self.effects) = (alarms, effects);
                let time = self.now.since(Instant::ZERO);
                self.rung.extend(due.into_iter().map(|key| (key, time)));
            }
            self.now = end;
        }
    }

    #[test]
    fn alarms_ring_once_at_their_last_time_and_the_timer_then_rests() {
        let mut service = Service::default();
        for (field, key, seconds) in [(0, 1, 9), (0, 2, 3600), (1, 3, 5), (0, 1, 7), (0, 4, 2)] {
            service.set(field, key, seconds * SECOND);
        }
        assert!(service.alarms[0].cancel(&4));
        assert!(!service.alarms[0].cancel(&4));

        service.run_for(86_400 * SECOND, |_| false);
        assert_eq!(
            service.rung,
            [(3, 5 * SECOND), (1, 7 * SECOND), (2, 3600 * SECOND)]
        );
        assert_eq!((service.runs, service.effects.timers.next()), (7, None));
    }

    #[test]
    fn a_backlog_rings_in_order_and_in_batches() {
        let mut service = Service::default();
        (0..1000).for_each(|key| service.set(0, key, SECOND));
        service.run_for(2 * SECOND, |_| false);
        assert!(service.rung.iter().map(|(key, _)| *key).eq(0..1000));
        assert_eq!(service.runs, 1000_usize.div_ceil(BATCH_MAX) + 1);
    }

    #[test]
    fn alarms_that_panic_hold_up_no_others_and_ring_after_a_fix() {
        let mut service = Service::default();
        (0..300).for_each(|key| service.set(key as usize % 2, key, SECOND));
        service.set(1, 1001, 60 * SECOND);

        service.run_for(100 * SECOND, |key| key % 3 == 0);
        let mut rung = std::mem::take(&mut service.rung);
        rung.sort();
        let (_, last) = rung.pop().unwrap();
        assert!(last < 60 * SECOND + Duration::from_millis(5), "{last:?}");
        assert!(
            rung.iter()
                .map(|(key, _)| *key)
                .eq((0..300).filter(|key| key % 3 > 0))
        );
        assert!(rung.iter().all(|(_, time)| *time < SECOND + SECOND / 5));
        assert!(service.alarms[0].is_due(&0, &service.context()));

        service.run_for(31 * SECOND, |_| false);
        assert_eq!(service.rung.len(), 100);
    }
}
