//! Alarms for a time of day, on top of one timer (docs/internals/protocol/services.md#alarms).

use std::fmt;
use std::ops::Bound;

use r2p2::Instant;
use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Serialize, Serializer};

use super::json::to_json;
use super::table::{Table, key_codec::encode_key, scope};
use super::timers::{ALARM_TIMERS, retry_delay};
use super::{Context, Message, QueryContext, UnixTime};
use crate::mixing::mix;

const BATCH_MAX: u8 = 128;

const TIMER_KEY: u8 = 0;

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
/// # use hovercraft_core::service::table::Table;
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
    /// The values say how many alarms may ring together. That shrinks each time that they fail.
    queue: Table<(Turn, K), u8>,
    /// Our timer's id. A table rather than a plain field, so that it is rolled back with the
    /// others.
    timer: Table<u8, u64>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Alarm {
    at: UnixTime,
    turn: Turn,
}

/// An alarm's place in the queue, with a time in nanoseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Turn {
    Rings(u64),
    /// Its handler has panicked. From this time on, it may rejoin the others.
    SetAside(u64),
}

impl Turn {
    fn time(self) -> UnixTime {
        let (Self::Rings(nanos) | Self::SetAside(nanos)) = self;
        UnixTime::from_nanos(nanos)
    }
}

impl<K: Message + Ord + Clone> Alarms<K> {
    /// Creates an empty set of alarms.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the alarm for `key`, or moves it if there is one. A time in the past rings soon.
    ///
    /// # Panics
    /// Panics in `apply_across` and `timer_across` of a parallel service, which can't reach the
    /// timers of all their partitions.
    pub fn set<Q, E>(&mut self, key: &Q, at: UnixTime, context: &mut Context<'_, E>)
    where
        Q: ToOwned<Owned = K> + Serialize + ?Sized,
    {
        assert!(
            !*context.spans_partitions(),
            "an alarm cannot be set in a call for several partitions; set it in a call for its own \
             partition, or use `Parts::set_timer`"
        );
        self.cancel(key);
        let turn = Turn::Rings(at.as_nanos());
        self.insert(key.to_owned(), Alarm { at, turn }, BATCH_MAX);
        self.wake_by(at, context);
    }

    /// Cancels the alarm for `key`, and returns whether there was one.
    pub fn cancel<Q: ToOwned<Owned = K> + Serialize + ?Sized>(&mut self, key: &Q) -> bool {
        let alarm = self.alarms.delete(key);
        let limit = alarm.and_then(|alarm| self.queue.delete(&(alarm.turn, key.to_owned())));
        // This alarm may have just panicked alone, and `isolate` would blame the one behind it.
        if limit.is_some_and(|limit| limit < BATCH_MAX) {
            let head = self.queued(Turn::Rings).next();
            if let Some((place, 1)) = head {
                self.queue.put(&place, &2);
            }
        }
        limit.is_some()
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
    /// returns nothing for the service's [own timers](super::is_alarm_timer).
    ///
    /// If the call of `timer` panics, it is undone, and its alarms ring again in ever smaller
    /// batches. An alarm that panics alone stays [due](Self::is_due), and is retried after 1 to 30
    /// s.
    #[must_use = "these alarms don't ring again"]
    pub fn take_due<E>(&mut self, timer: u64, context: &mut Context<'_, E>) -> Vec<K> {
        let Some(own) = self.timer.get(&TIMER_KEY) else {
            return Vec::new();
        };

        let now = context.wall_clock();
        let mut batch = Vec::new();
        if timer == own {
            let is_alone;
            (batch, is_alone) = self.take_batch(now);
            // One at a time, and behind the others, so that they can't hold those up.
            if !is_alone {
                self.rejoin_one(now);
            }
        } else if guard!("alarm-handler-panicked", timer == own + 1) {
            // A run that returns alarms may panic again, which would undo what we note here.
            if let Some((key, at)) = self.isolate(now) {
                tracing::warn!(key, %at, "an alarm has panicked, and rings again later");
                context
                    .trail()
                    .into_iter()
                    .for_each(|it| it.name_failed_alarm(&key, at));
            }
        } else if context.is_timer_pending(own) {
            return Vec::new();
        }

        // For another timer, this helps if the service was out of timers when an alarm was set.
        let heads = [Turn::Rings, Turn::SetAside].map(|turn| self.queued(turn).next());
        if let Some(next) = heads
            .iter()
            .flatten()
            .map(|((turn, _), _)| turn.time())
            .min()
        {
            self.wake_by(next, context);
        }
        if let Some(trail) = context.trail().filter(|_| timer == own) {
            let name = |(key, alarm): &(K, Alarm)| Some((to_json(key).ok()?, alarm.at));
            trail.name_alarms(batch.iter().filter_map(name).collect());
        }
        batch.into_iter().map(|(key, _)| key).collect()
    }

    /// Iterates over the part of the queue with this kind of turn.
    fn queued(&self, turn: fn(u64) -> Turn) -> impl Iterator<Item = ((Turn, K), u8)> {
        let start = Bound::Included(encode_key(&turn(0)));
        let rows = self
            .queue
            .select(|rows| rows.range_between(start.clone(), Bound::Unbounded));
        rows.take_while(move |((its_turn, _), _)| *its_turn <= turn(u64::MAX))
    }

    /// Removes the alarms that ring next, and says whether that is one which must ring alone.
    fn take_batch(&mut self, now: UnixTime) -> (Vec<(K, Alarm)>, bool) {
        let mut due = self
            .queued(Turn::Rings)
            .take_while(|((turn, _), _)| turn.time() <= now);
        let Some((first, limit)) = due.next() else {
            return (Vec::new(), false);
        };
        let others = due.map_while(|(place, its_limit)| (its_limit == limit).then_some(place));
        let places = Vec::from_iter([first].into_iter().chain(others).take(limit.into()));

        let batch = places.into_iter().filter_map(|place| self.remove(place));
        (batch.collect(), limit == 1)
    }

    /// Splits the alarms of a run that has panicked, or returns the key and time of the only one.
    /// Unless a write has changed them, they are still at the head of the queue, because time only
    /// adds alarms behind them.
    fn isolate(&mut self, now: UnixTime) -> Option<(String, UnixTime)> {
        let (batch, was_alone) = self.take_batch(now);
        // Each failure costs a rollback, and each batch a log entry. This keeps both few.
        let limit = batch.len().isqrt() as u8;
        let mut culprit = None;
        for (key, mut alarm) in batch {
            if was_alone {
                alarm.turn = Turn::SetAside((now + retry_delay(now.since(alarm.at))).as_nanos());
                culprit = Some((to_json(&key).unwrap_or_default(), alarm.at));
            }
            self.insert(key, alarm, limit);
        }
        culprit
    }

    fn rejoin_one(&mut self, now: UnixTime) {
        let first = self.queued(Turn::SetAside).next();
        if let Some((place, _)) = first.filter(|((turn, _), _)| turn.time() <= now)
            && let Some((key, alarm)) = self.remove(place)
        {
            let turn = Turn::Rings(now.as_nanos());
            self.insert(key, Alarm { turn, ..alarm }, 1);
        }
    }

    fn remove(&mut self, place: (Turn, K)) -> Option<(K, Alarm)> {
        self.queue.delete(&place);
        let (_, key) = place;
        self.alarms.delete(&key).map(|alarm| (key, alarm))
    }

    /// Makes the timer fire by the time of day `at`. It never moves back, or steady writes would
    /// keep it from firing. If the clock jumps ahead, as after an outage, the applier fires it
    /// early.
    fn wake_by<E>(&mut self, at: UnixTime, context: &mut Context<'_, E>) {
        let timer = self.timer.get(&TIMER_KEY).unwrap_or_else(|| {
            let timer = unused_timer(context);
            self.timer.put(&TIMER_KEY, &timer);
            timer
        });
        let wake = if at <= context.wall_clock() {
            context.now()
        } else {
            Instant::ZERO + at.since(context.clock().zero)
        };

        let is_early_enough = context.timer_deadline(timer).is_some_and(|it| it <= wake);
        // Moving a timer that has panicked would make it forget that.
        if !is_early_enough && !context.is_timer_overdue(timer) {
            _ = context.set_any_timer(timer, wake);
        }
    }

    fn insert(&mut self, key: K, alarm: Alarm, batch_max: u8) {
        self.alarms.put(&key, &alarm);
        self.queue.put(&(alarm.turn, key), &batch_max);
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
            ..Self::default()
        })
    }
}

/// The ids of idle `Alarms` can't be seen, so this picks one of millions at random.
fn unused_timer<E>(context: &Context<'_, E>) -> u64 {
    let spread = ALARM_TIMERS.end() - ALARM_TIMERS.start();
    let ids =
        (0..).map(|attempt| ALARM_TIMERS.start() | mix(&[context.token(), attempt]) & spread & !1);
    let mut unused = ids.filter(|id| !context.is_timer_pending(*id));
    unused.next().expect("there are more ids than timers")
}

impl<K: Message + Ord> Serialize for Alarms<K> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.alarms.lend(|alarm| alarm.at) {
            return scope::serialize_lent(serializer);
        }
        let mut fields = serializer.serialize_struct("Alarms", 3)?;
        fields.serialize_field("alarms", &self.alarms)?;
        fields.serialize_field("queue", &self.queue)?;
        fields.serialize_field("timer", &self.timer)?;
        fields.end()
    }
}

impl<K> Default for Alarms<K> {
    fn default() -> Self {
        Self {
            alarms: Table::default(),
            queue: Table::default(),
            timer: Table::default(),
        }
    }
}

impl<K> Clone for Alarms<K> {
    fn clone(&self) -> Self {
        Self {
            alarms: self.alarms.clone(),
            queue: self.queue.clone(),
            timer: self.timer.clone(),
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
    use std::time::Duration;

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
                self.now = self.now.max(self.effects.timers.next().unwrap());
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
        assert_eq!((service.runs, service.effects.timers.next()), (4, None));
    }

    #[test]
    fn a_backlog_rings_in_order_and_in_batches() {
        let mut service = Service::default();
        (0..1000).for_each(|key| service.set(0, key, SECOND));
        service.run_for(2 * SECOND, |_| false);
        assert!(service.rung.iter().map(|(key, _)| *key).eq(0..1000));
        assert_eq!(service.runs, 1000_usize.div_ceil(BATCH_MAX.into()));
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

    #[test]
    fn an_alarm_that_panics_is_found_in_a_few_runs() {
        let mut service = Service::default();
        (0..128).for_each(|key| service.set(0, key, SECOND));
        service.run_for(SECOND + SECOND / 2, |key| *key == 70);
        assert_eq!(service.rung.len(), 127);
        assert!(service.runs <= 30, "{}", service.runs);
    }

    #[test]
    fn an_alarm_is_not_blamed_for_one_that_has_panicked_and_was_then_cancelled() {
        let mut service = Service::default();
        (1..=3).for_each(|key| service.set(0, key, SECOND));
        // The batch fails, is split, and then its first alarm fails alone.
        service.run_for(SECOND + Duration::from_micros(1_500), |key| *key == 1);
        assert_eq!(service.runs, 3);

        assert!(service.alarms[0].cancel(&1));
        service.run_for(SECOND / 100, |key| *key == 1);
        assert!(service.rung.iter().map(|(key, _)| *key).eq([2, 3]));
    }

    #[test]
    fn steady_alarms_are_not_blamed_for_one_that_panics_and_do_not_starve_it() {
        let mut service = Service::default();
        let step = Duration::from_micros(300);
        service.set(0, 0, SECOND);
        (1..20_000).for_each(|key| service.set(0, key, SECOND + step * key));

        service.run_for(5 * SECOND, |key| *key == 0);
        let is_punctual = |(key, time): &(u32, Duration)| *time < SECOND + step * (key + 20);
        assert!(service.rung.len() > 13_000 && service.rung.iter().all(is_punctual));

        service.run_for(5 * SECOND, |_| false);
        assert_eq!(service.rung.len(), 20_000);
    }
}
