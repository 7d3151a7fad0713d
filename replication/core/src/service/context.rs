use std::fmt;
use std::marker::PhantomData;
use std::num::NonZeroU64;
use std::ops::Deref;
use std::panic::resume_unwind;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;
use serde::{Deserialize, Serialize};

use super::audit::{self, Mistake};
use super::codec::{Message, encode_event};
use super::events::BodyBytes;
use super::random::Random;
use super::rollback::{
    Attempt, Call, Image, Outcome, Plan, Progress, Stop, Unrestored, identity_of,
};
use super::time_use::Observer;
use super::timeline::Timeline;
use super::timers::{MIGRATION_TIMER, SavedTimer, Timers, TooManyTimers};
use super::trail::Trail;
use super::wakes;
use super::wall_clock::{AgreedClock, UnixTime};
use crate::Format;
use crate::mixing::mix;
use crate::panics::lock;
use crate::service::Service;
use crate::service::table::UndoLog;

/// Identifies one session of a client process.
///
/// The id is stable across retransmissions, address changes and leader changes. A client whose
/// session has expired comes back with a new one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ClientId(pub u64);

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {}", self.0)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Caller {
    /// `None` if the request has no session or an anonymous one.
    pub(crate) client: Option<ClientId>,
    /// The client key the sender authenticated with, or 0 if none.
    pub(crate) key: u64,
    pub(crate) is_operator: bool,
}

/// The input from which [`QueryContext::seed`] is computed on demand, because few calls use it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Seed {
    Fixed(u64),
    /// A hash of the cluster id and the `seed` setting, to be mixed with the call's identity.
    OfCluster(u64),
}

impl Caller {
    pub(crate) const NONE: Self = Self {
        client: None,
        key: 0,
        is_operator: false,
    };
    pub(crate) const OPERATOR: Self = Self {
        is_operator: true,
        ..Self::NONE
    };
}

/// Information about the request being executed, such as its sender and the log time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueryContext {
    pub(crate) index: u64,
    pub(crate) now: Instant,
    pub(crate) version: u32,
    pub(crate) seed: Seed,
    pub(crate) caller: Caller,
    pub(crate) clock: AgreedClock,
    pub(crate) timeline: Timeline,
    /// The number of tokens used so far by calls that aren't operations, such as timers.
    pub(crate) token_offset: u64,
    pub(crate) quota: u64,
    /// The space for idempotency keys in bytes, or `None` in format 1.
    pub(crate) key_budget: Option<NonZeroU64>,
    pub(crate) reply_max: u32,
    pub(crate) observer: Observer,
}

/// A serializable [`QueryContext`], so that another process can replay a call.
///
/// The context itself isn't serializable, to keep its layout out of services' state.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecordedContext(#[serde(with = "ContextFields")] pub QueryContext);

#[derive(Serialize, Deserialize)]
#[serde(remote = "QueryContext")]
struct ContextFields {
    index: u64,
    now: Instant,
    version: u32,
    seed: Seed,
    caller: Caller,
    #[serde(with = "ClockFields")]
    clock: AgreedClock,
    timeline: Timeline,
    token_offset: u64,
    quota: u64,
    key_budget: Option<NonZeroU64>,
    reply_max: u32,
    #[serde(skip)]
    observer: Observer,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "AgreedClock")]
struct ClockFields {
    zero: UnixTime,
    floor: UnixTime,
}

impl RecordedContext {
    /// Upper bound on the encoded length, in bytes.
    pub const LEN_MAX: usize = 164;
}

impl QueryContext {
    /// Creates a context at `index` without a client, for replays and internal tests.
    #[doc(hidden)]
    pub const fn at(index: u64) -> Self {
        Self {
            index,
            now: Instant::ZERO,
            version: 1,
            seed: Seed::Fixed(0),
            caller: Caller::NONE,
            clock: AgreedClock {
                zero: UnixTime::EPOCH,
                floor: UnixTime::EPOCH,
            },
            timeline: Timeline::from_numbers([0; 5]),
            token_offset: 0,
            quota: u64::MAX,
            key_budget: Some(NonZeroU64::MAX),
            reply_max: 64 << 10,
            observer: Observer::NONE,
        }
    }

    #[must_use]
    #[doc(hidden)]
    pub const fn with_client(self, client: ClientId) -> Self {
        Self {
            caller: Caller {
                client: Some(client),
                ..self.caller
            },
            ..self
        }
    }

    #[must_use]
    #[doc(hidden)]
    pub const fn with_client_key(self, number: u64) -> Self {
        Self {
            caller: Caller {
                key: number,
                ..self.caller
            },
            ..self
        }
    }

    #[must_use]
    #[doc(hidden)]
    pub const fn with_operator_rights(self) -> Self {
        Self {
            caller: Caller {
                is_operator: true,
                ..self.caller
            },
            ..self
        }
    }

    #[must_use]
    #[doc(hidden)]
    pub const fn with_time(self, now: Instant) -> Self {
        Self { now, ..self }
    }

    #[must_use]
    #[doc(hidden)]
    pub const fn with_version(self, version: u32) -> Self {
        Self { version, ..self }
    }

    #[must_use]
    #[doc(hidden)]
    pub const fn with_clock(self, clock: AgreedClock) -> Self {
        Self { clock, ..self }
    }

    #[must_use]
    #[doc(hidden)]
    pub const fn with_timeline(self, timeline: Timeline) -> Self {
        Self { timeline, ..self }
    }

    /// Sets the [`token`](Self::token).
    ///
    /// Call this after [`with_timeline`](Self::with_timeline).
    #[must_use]
    #[doc(hidden)]
    pub const fn with_token(self, token: u64) -> Self {
        let delta = token.wrapping_sub(self.token());
        Self {
            token_offset: self.token_offset.wrapping_add(delta),
            ..self
        }
    }

    /// The space for idempotency keys in bytes, or `None` in format 1.
    #[doc(hidden)]
    pub const fn key_budget(&self) -> Option<NonZeroU64> {
        self.key_budget
    }

    #[must_use]
    #[doc(hidden)]
    pub const fn in_format_1(self) -> Self {
        Self {
            key_budget: None,
            ..self
        }
    }

    /// The format whose rules the call follows.
    #[inline]
    pub(crate) const fn format(&self) -> Format {
        match self.key_budget {
            Some(_) => Format::SECOND,
            None => Format::FIRST,
        }
    }

    /// Derives a separate seed for each partition that one session callback or upgrade runs on.
    pub(super) fn for_partition(self, number: u64) -> Self {
        self.with_seed(mix(&[self.seed(), number]))
    }

    #[must_use]
    #[doc(hidden)]
    pub const fn with_seed(self, seed: u64) -> Self {
        Self {
            seed: Seed::Fixed(seed),
            ..self
        }
    }

    #[must_use]
    #[doc(hidden)]
    pub fn with_reply_max(self, bytes: usize) -> Self {
        Self {
            reply_max: bytes.try_into().unwrap_or(u32::MAX),
            ..self
        }
    }

    /// Returns the maximum size of an encoded reply or event in bytes, as set by
    /// `limits.reply_max`.
    ///
    /// The limit is replicated through the log, so writes may depend on it. Combine it with
    /// [`encoded_len`](super::encoded_len) to paginate results:
    ///
    /// ```
    /// # use hovercraft_core as hovercraft;
    /// # let context = hovercraft::QueryContext::at(1).with_reply_max(100);
    /// # let names = ["a name with 20 bytes"; 10];
    /// use hovercraft::service::encoded_len;
    ///
    /// // Reserve 16 bytes for the list's length and the reply's variant.
    /// let mut len = 16;
    /// let fits = |name: &&str| {
    ///     len += encoded_len(name);
    ///     len <= context.reply_max()
    /// };
    /// let page: Vec<&str> = names.into_iter().take_while(fits).collect();
    /// # assert_eq!(page.len(), 4);
    /// ```
    pub const fn reply_max(&self) -> usize {
        self.reply_max as usize
    }

    /// Returns the operation's position in the execution order.
    ///
    /// Each write has a higher index than the one before. A read without a log entry gets the index
    /// of the last executed operation. This runs ahead of the log index once several operations
    /// have shared an entry (docs/internals/protocol/bundles.md).
    ///
    /// A cluster that loses the tail of its log reuses indices, so use [`token`](Self::token) or
    /// [`Context::new_id`] for numbers that leave the cluster.
    pub const fn index(&self) -> u64 {
        self.index
    }

    /// Returns a strictly increasing number, for use as a fencing token or version.
    ///
    /// It exceeds the token of every earlier write, timer, session callback and upgrade, even after
    /// the cluster is restored, recovered or restarted empty. There is no such guarantee in a read.
    ///
    /// In a [parallel service](super::Parallel), the partitions that one session callback or
    /// upgrade runs on share its token. Use [`Context::new_id`] for unique ids.
    ///
    /// Each [`Timeline`] starts counting from the wall-clock time in microseconds. This assumes
    /// that the clocks are roughly right, and that the previous timeline averaged under a million
    /// operations and callbacks per second (docs/internals/protocol/clusters.md#timelines). Tokens
    /// stay below 2^53 until the year 2255, so they are exact as JSON numbers.
    pub const fn token(&self) -> u64 {
        self.timeline
            .token(self.index)
            .wrapping_add(self.token_offset)
    }

    /// Returns the current [`Timeline`], which began when the cluster was last initialised,
    /// restored or recovered.
    ///
    /// Clients may still hold leases from before then. Use the timeline to tell when those have
    /// expired.
    pub const fn timeline(&self) -> Timeline {
        self.timeline
    }

    /// Returns the cluster's quota in bytes, for reporting only. Recorded histories omit it, so
    /// writes must not depend on it.
    #[doc(hidden)]
    pub const fn quota(&self) -> u64 {
        self.quota
    }

    /// Returns the log time: when the leader ordered the request, in nanoseconds since the group
    /// was founded.
    ///
    /// Use it for durations such as leases. It follows the leaders' monotonic clocks and is
    /// unrelated to wall-clock time. It never decreases along the log, and keeps advancing while
    /// the group is idle (docs/internals/protocol/sessions.md).
    ///
    /// A period without a leader counts for at most a second, and log time pauses while the whole
    /// cluster is down. Idle time just before such an outage counts only while a timer is pending
    /// or a session is open, so set a timer for every deadline that matters.
    ///
    /// A restore or recovery advances log time by the time of day that has passed since the state's
    /// last entry, so deadlines that have passed in the meantime stay passed.
    ///
    /// A local read on an embedded node sees the time of the node's last entry, however old that
    /// is. The same goes for its [`wall_clock`](Self::wall_clock) and
    /// [`has_passed`](Self::has_passed).
    ///
    /// # Cost in a read
    /// Only log entries advance the time, so a read that calls this is executed again after a new
    /// entry, which costs a disk sync on a durable cluster. Prefer
    /// [`has_passed`](Self::has_passed). The same cost applies to
    /// [`wall_clock`](Self::wall_clock) and [`seed`](Self::seed).
    #[inline]
    pub fn now(&self) -> Instant {
        self.observer.expire_at(Instant::ZERO);
        self.now
    }

    /// Returns whether the [log time](Self::now) has reached `deadline`.
    ///
    /// In a read, this is cheaper than comparing with `now`: it needs a new log entry only if the
    /// deadline has passed since the last one.
    ///
    /// ```
    /// # use hovercraft_core::{Instant, QueryContext};
    /// fn is_lease_valid(expiry: Instant, context: &QueryContext) -> bool {
    ///     !context.has_passed(expiry)
    /// }
    /// ```
    #[inline]
    pub fn has_passed(&self, deadline: Instant) -> bool {
        // Log time never goes backwards, so only a "not yet" can become stale.
        let has_passed = deadline <= self.now;
        if !has_passed {
            self.observer.expire_at(deadline);
        }
        has_passed
    }

    /// Returns the wall-clock time agreed by the members.
    ///
    /// Use it for dates; [`now`](Self::now) is more accurate for durations. It stays within 0.2 s
    /// of the median of the members' clocks unless those jump
    /// (docs/internals/protocol/clusters.md#time-of-day). It never goes backwards along the log,
    /// except when an operator corrects it with `hovercraft cluster accept-time`.
    ///
    /// Just after an outage, session callbacks may still see the time from before it, because
    /// overdue keep-alives and changes of settings or members don't wait for the leader to check
    /// the clocks. After a restore or recovery, even the callbacks for the old sessions see the
    /// current time.
    pub fn wall_clock(&self) -> UnixTime {
        self.clock.at(self.now())
    }

    /// Returns the agreed mapping from log time to wall-clock time.
    pub const fn clock(&self) -> AgreedClock {
        self.clock
    }

    /// Returns the active version, which is at most this binary's `VERSION`.
    pub const fn version(&self) -> u32 {
        self.version
    }

    /// Returns a seed for a [`Random`]. In a write, [`Context::random`] is simpler.
    ///
    /// Every write, timer, session callback and upgrade gets its own seed. Seeds also differ
    /// between partitions and clusters, so they don't repeat after a restore.
    ///
    /// Don't derive secrets from them: anyone who knows the cluster id and the `seed` setting can
    /// predict them.
    pub fn seed(&self) -> u64 {
        match self.seed {
            Seed::Fixed(seed) => seed,
            Seed::OfCluster(_) if mutated!(SeedWithoutCluster) => {
                mix(&[self.index, self.token_offset])
            }
            // After a recovery, a node may execute entries that the lost majority had overwritten.
            // Only the timestamp tells them apart.
            Seed::OfCluster(seed) => {
                mix(&[seed, self.index, self.token_offset, self.now().as_nanos()])
            }
        }
    }

    /// Returns the client that sent the request.
    ///
    /// This is `None` for callers without a session of their own: HTTP calls outside a session,
    /// anonymous sessions and plain R2P2 clients. Don't grant them anything that needs an owner,
    /// such as a lock. It is also `None` in timers, callbacks and local reads.
    pub const fn client(&self) -> Option<ClientId> {
        self.caller.client
    }

    /// Returns the identity of the client that sent the request, for access control and auditing.
    ///
    /// This is the key number that `hovercraft key client NAME` prints, and that
    /// `hovercraft::client_key_of(NAME)` returns. It depends only on the name, so it stays the same
    /// when the client's key is renewed or the cluster key is rotated. Holders of the cluster's key
    /// file have `hovercraft::CLUSTER_KEY`. Requests through a proxy, such as the Redis front end,
    /// have the number of the key that the proxy uses for them.
    ///
    /// Returns `None` in timers and callbacks, and in a cluster without keys.
    pub const fn client_key(&self) -> Option<u64> {
        if self.caller.key == 0 {
            None
        } else {
            Some(self.caller.key)
        }
    }

    /// Returns whether the client has operator permissions.
    ///
    /// These require the cluster's own key, or one from `hovercraft key client --operate`. In a
    /// cluster without authentication, every session has them.
    pub const fn is_operator(&self) -> bool {
        self.caller.is_operator
    }

    /// Says that this read has no news until a write [wakes](Context::wake) `key`.
    ///
    /// If the client has called it through `waiting()`, the node holds the reply back, and runs the
    /// read again when one of its keys is woken. After about a second it replies in any case, so a
    /// missing `wake` only delays the news. A read that is called through `watch()` needs no keys,
    /// but with them it runs again only for those, rather than after every write.
    ///
    /// Keys are equal if their encodings are, so `"ada"` matches a `String`, but `Some(7)` doesn't
    /// match `7`. Call this on the read's own thread. In any other call, it does nothing.
    pub fn wait_for<K: Serialize + ?Sized>(&self, key: &K) {
        wakes::wait_for(key);
    }
}

/// The context of a write, timer or other callback, which is identical on every node.
///
/// It dereferences to a [`QueryContext`], and adds timers, events and transactions. `E` is the
/// [event type](super::Service::Event).
///
/// # Side effects
/// Every node executes every write, and replays recent ones after a restart, so a service must not
/// open connections, write files or send mail. Instead, push an event to a `hovercraft::Feed` and
/// let its consumer perform the side effect (docs/guide/feeds.md). Don't use [`send`](Self::send)
/// for this: those events end with the session, so a client that crashes loses them.
#[derive(Debug)]
pub struct Context<'a, E = ()> {
    query_context: QueryContext,
    effects: &'a mut Effects,
    event: PhantomData<fn(E)>,
}

/// The timers and events that a service has requested through its [`Context`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Effects {
    /// The pending timers.
    pub timers: Timers,
    /// The events sent by the current call, in order. The caller drains them after each call.
    pub messages: Vec<(ClientId, Bytes)>,
    ids_generated: u32,
    generators_created: u32,
    scratch: Scratch,
}

/// The means to undo the current call. It means nothing between calls, so copies and
/// comparisons of the effects ignore it.
#[derive(Debug, Default)]
struct Scratch {
    /// Each timer that the call has changed or asked about, as it was just before. Asking only
    /// needs `&self`, hence the lock.
    timer_log: Mutex<Vec<SavedTimer>>,
    event_bytes: BodyBytes,
    attempt: Attempt,
    is_in_transaction: bool,
    spans_partitions: bool,
    has_rebuilt: bool,
    /// Outlasts the call, but isn't part of the state either.
    trail: Option<Box<Trail>>,
}

impl Effects {
    /// Returns what has been recorded since the last call of this, and keeps recording.
    pub(crate) fn take_trail(&mut self) -> Trail {
        std::mem::take(self.scratch.trail.get_or_insert_default())
    }

    /// Returns the trail if one is being recorded, along with the events so far.
    #[inline]
    pub(crate) fn trail(&mut self) -> Option<(&mut Trail, &[(ClientId, Bytes)])> {
        Some((self.scratch.trail.as_mut()?, &self.messages))
    }
}

impl Scratch {
    #[inline]
    fn timer_log(&mut self) -> &mut Vec<SavedTimer> {
        let log = self.timer_log.get_mut();
        log.unwrap_or_else(PoisonError::into_inner)
    }
}

impl Clone for Scratch {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for Scratch {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Scratch {}

impl<'a, E> Context<'a, E> {
    #[doc(hidden)]
    pub fn new(at: QueryContext, effects: &'a mut Effects) -> Self {
        effects.ids_generated = 0;
        effects.generators_created = 0;
        effects.scratch.timer_log().clear();
        effects.scratch.is_in_transaction = false;
        effects.scratch.spans_partitions = false;
        Self {
            query_context: at,
            effects,
            event: PhantomData,
        }
    }

    /// Returns a new id that is unique across calls, partitions, restores and recoveries.
    ///
    /// A call may generate any number of ids. They increase with the [token](QueryContext::token),
    /// which keeps table inserts cheap but makes them easy to guess. They are too large for JSON
    /// numbers, so format them as strings or convert them with `Uuid::from_u128`.
    ///
    /// ```
    /// # use hovercraft_core::service::{Context, Effects, QueryContext};
    /// # use hovercraft_core::service::table::Table;
    /// # let mut effects = Effects::default();
    /// # let context = &mut Context::<()>::new(QueryContext::at(1), &mut effects);
    /// let mut outbox: Table<u128, String> = Table::new();
    /// for recipient in ["ada", "bob"] {
    ///     outbox.put(&context.new_id(), &recipient.to_owned());
    /// }
    /// assert_eq!(outbox.len(), 2);
    /// ```
    pub fn new_id(&mut self) -> u128 {
        let counter = self.effects.ids_generated;
        self.effects.ids_generated = counter.wrapping_add(1);

        // From the top: token (53 bits), counter (39) and random bits (36). The first two
        // make the id unique, unless a wrong clock makes tokens repeat.
        u128::from(self.token()) << 75 | u128::from(counter) << 36 | u128::from(self.seed() >> 28)
    }

    /// Returns a random number generator that gives the same results on every node, in every
    /// release.
    ///
    /// Each call returns one with a different sequence, derived from the
    /// [seed](QueryContext::seed).
    ///
    /// ```
    /// # use hovercraft_core::service::{Context, Effects, QueryContext};
    /// # let mut effects = Effects::default();
    /// # let context = &mut Context::<()>::new(QueryContext::at(1), &mut effects);
    /// let tickets = ["ada", "bob", "eve"];
    /// let winner = context.random().choose(&tickets);
    /// # assert!(winner.is_some());
    /// ```
    pub fn random(&mut self) -> Random {
        let number = self.effects.generators_created;
        self.effects.generators_created = number.wrapping_add(1);
        Random::new(mix(&[self.seed(), number.into()]))
    }

    /// Lowers [`reply_max`](QueryContext::reply_max), for wrappers that add to the reply.
    #[doc(hidden)]
    pub fn set_reply_max(&mut self, bytes: usize) {
        self.query_context = self.query_context.with_reply_max(bytes);
    }

    /// Reborrows the context with a different seed or other details of the call.
    pub(super) fn with_call(&mut self, query_context: QueryContext) -> Context<'_, E> {
        Context {
            query_context,
            ..self.with_events()
        }
    }

    /// Reborrows the context with a different event type, for example to call an embedded service.
    pub fn with_events<F>(&mut self) -> Context<'_, F> {
        Context {
            query_context: self.query_context,
            effects: self.effects,
            event: PhantomData,
        }
    }

    /// Runs `write` on `state`, and rolls back its changes if it fails.
    ///
    /// A method of `#[service]` needs this only to go on after a step has failed, because its own
    /// `Err` rolls back everything. Transactions may be nested.
    ///
    /// [Rows](crate::service::table::Table), timers and events are always rolled back. For other fields,
    /// `state` must be the service itself, and the transaction must either stand in the
    /// `#[service]` block, or be the last change that a call of a service without partitions makes.
    /// The harness and the simulator report a field that stays changed.
    ///
    /// ```
    /// # use hovercraft_core::service::{Context, Effects, QueryContext};
    /// # use hovercraft_core::service::table::Table;
    /// # let mut effects = Effects::default();
    /// # let context = &mut Context::<()>::new(QueryContext::at(1), &mut effects);
    /// let mut balances: Table<String, u64> = Table::new();
    /// let paid = context.transaction(&mut balances, |balances, _| {
    ///     balances.put("bob", &5);
    ///     balances.delete("ada").ok_or("no such account")
    /// });
    /// assert_eq!((paid, balances.get("bob")), (Err("no such account"), None));
    /// ```
    pub fn transaction<S: Serialize + ?Sized, T, Error>(
        &mut self,
        state: &mut S,
        write: impl FnOnce(&mut S, &mut Context<'_, E>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let attempt = &mut self.effects.scratch.attempt;
        if !attempt.plan.is_supervised {
            return self.run_audited(state, write);
        }

        attempt.transactions += 1;
        let transaction = attempt.transactions;
        if transaction == attempt.plan.stops_at {
            resume_unwind(Box::new(Stop));
        }

        let result = self.run_audited(state, write);
        // Without `Deserialize`, we can't put anything back here.
        if result.is_err()
            && !matches!(self.effects.scratch.attempt.outcome, Outcome::NeedsImages)
            && let Ok(image) = Image::of(state)
        {
            self.effects.scratch.attempt.outcome = Outcome::Unrestored(Box::new(Unrestored {
                transaction,
                identity: identity_of(state),
                state: image,
                progress: self.progress(),
            }));
        }
        result
    }

    /// Like [`transaction`](Self::transaction), for a state that can be decoded again.
    #[doc(hidden)]
    pub fn restoring_transaction<S: Message, T, Error>(
        &mut self,
        state: &mut S,
        write: impl FnOnce(&mut S, &mut Context<'_, E>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let needs_image =
            self.format() > Format::FIRST && !self.effects.scratch.attempt.plan.defers;
        let image = needs_image.then(|| Image::of(state));

        let result = self.run_undoably(state, write);
        if result.is_ok() {
            return result;
        }
        match image.map(|image| image?.decode()) {
            Some(Ok(old)) => *state = old,
            Some(Err(why)) => panic!("a failed transaction cannot be rolled back: {why}"),
            None if self.format() == Format::FIRST => {}
            None => {
                self.effects.scratch.attempt.outcome = Outcome::NeedsImages;
                // The rest of the call would see the wrong fields, and is repeated anyway.
                if cfg!(panic = "unwind") {
                    resume_unwind(Box::new(Stop));
                }
            }
        }
        result
    }

    /// Runs a method of `#[service]` that returns a `Result`.
    #[doc(hidden)]
    #[inline]
    pub fn fallible_method<S: Message, T, Error>(
        &mut self,
        state: &mut S,
        method: impl FnOnce(&mut S, &mut Context<'_, E>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        // A service may also be a partition or a field of another, and its method only a step.
        if !self.begin_method() {
            return self.restoring_transaction(state, method);
        }

        let audited = audit::is_enabled().then(|| Image::of(state).ok().map(Box::new));
        let result = method(state, self);
        let outcome = &mut self.effects.scratch.attempt.outcome;
        // With a transaction that isn't restored yet, the method may have failed for that reason.
        if result.is_err() && !matches!(outcome, Outcome::NeedsImages) {
            *outcome = Outcome::Failed(audited.flatten());
        }
        result
    }

    /// Precedes each method of `#[service]`, and returns whether it is the whole call.
    #[doc(hidden)]
    #[inline]
    pub fn begin_method(&mut self) -> bool {
        std::mem::take(&mut self.effects.scratch.attempt.is_method_next)
    }

    fn run_audited<S: Serialize + ?Sized, T, Error>(
        &mut self,
        state: &mut S,
        write: impl FnOnce(&mut S, &mut Context<'_, E>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let before = audit::is_enabled().then(|| Image::of(state));
        let result = self.run_undoably(state, write);
        if result.is_err() && before.is_some_and(|before| before != Image::of(state)) {
            audit::report(Mistake::NotUndone);
        }
        result
    }

    /// Rolls back the rows, timers and events of `write` if it fails.
    fn run_undoably<S: ?Sized, T, Error>(
        &mut self,
        state: &mut S,
        write: impl FnOnce(&mut S, &mut Context<'_, E>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let undo_log = UndoLog::begin();
        let start = self.progress();
        let is_nested = std::mem::replace(&mut self.effects.scratch.is_in_transaction, true);
        let result = write(state, self);
        self.effects.scratch.is_in_transaction = is_nested;
        if result.is_err() {
            undo_log.undo();
            self.undo_effects(start);
        }
        result
    }

    #[inline]
    pub(super) fn progress(&mut self) -> Progress {
        Progress {
            rows: UndoLog::len(),
            timers: self.effects.scratch.timer_log().len(),
            events: self.effects.messages.len(),
        }
    }

    /// Undoes the timers and events since `start`. The log keeps those timers, because a repetition
    /// of the call would look at them again.
    #[inline]
    pub(super) fn undo_effects(&mut self, start: Progress) {
        let log = &self.effects.scratch.timer_log()[start.timers..];
        for &timer in log.iter().rev() {
            self.effects.timers.restore(timer);
        }
        self.truncate_events(start.events);
    }

    /// Prepares for executing the call again, after it was undone.
    pub(super) fn repeat_call(&mut self, start: Progress) {
        self.effects.ids_generated = 0;
        self.effects.generators_created = 0;
        self.effects.scratch.is_in_transaction = false;
        self.effects.scratch.timer_log().truncate(start.timers);
    }

    #[inline]
    pub(super) fn begin_attempt<S: Service>(&mut self, call: Call<&[u8]>, plan: Plan) {
        let attempt = &mut self.effects.scratch.attempt;
        attempt.plan = plan;
        attempt.is_method_next = S::IS_MARKED && matches!(call, Call::Write(_));
        attempt.transactions = 0;
    }

    #[inline]
    pub(super) fn end_attempt(&mut self) -> Outcome {
        std::mem::take(&mut self.effects.scratch.attempt).outcome
    }

    #[inline]
    pub(super) fn timer_log(&mut self, start: Progress) -> (&QueryContext, &[SavedTimer]) {
        let log = &self.effects.scratch.timer_log()[start.timers..];
        (&self.query_context, log)
    }

    pub(crate) fn is_in_transaction(&self) -> bool {
        self.effects.scratch.is_in_transaction
    }

    /// Whether the call has several partitions, but only the timers of the first.
    pub(super) fn spans_partitions(&mut self) -> &mut bool {
        &mut self.effects.scratch.spans_partitions
    }

    pub(super) fn count_rebuild(&mut self) {
        self.effects.scratch.has_rebuilt = true;
    }

    #[inline]
    pub(super) fn take_has_rebuilt(&mut self) -> bool {
        std::mem::take(&mut self.effects.scratch.has_rebuilt)
    }

    #[doc(hidden)]
    pub const fn effects(&self) -> &Effects {
        self.effects
    }

    pub(super) const fn timers_mut(&mut self) -> &mut Timers {
        &mut self.effects.timers
    }

    /// Drops the events that were sent after the first `len`.
    #[inline]
    pub(super) fn truncate_events(&mut self, len: usize) {
        let Effects {
            messages, scratch, ..
        } = self.effects;
        scratch.event_bytes.truncate(messages, len);
    }

    /// Schedules timer `id` for the log time `at`, or reschedules it if it is already pending.
    ///
    /// Every node calls the service's `timer` method once the log time reaches `at`, never earlier.
    /// If `at` has already passed, the timer fires with a later log entry, and never during this
    /// call or along with timers that are already firing.
    ///
    /// **Requests may run while the timer is overdue,** and can still cancel or move it. Where a
    /// deadline has to be exact, check [`is_timer_overdue`](Self::is_timer_overdue).
    ///
    /// In a [parallel service](super::Parallel), each partition has its own timer ids.
    ///
    /// # Errors
    /// Returns [`TooManyTimers`] if [`TIMERS_MAX`](super::TIMERS_MAX) other timers are pending, or
    /// if `id` is the reserved [`MIGRATION_TIMER`].
    pub fn set_timer(&mut self, id: u64, at: Instant) -> Result<(), TooManyTimers> {
        if id == MIGRATION_TIMER {
            Err(TooManyTimers)
        } else {
            self.set_any_timer(id, at)
        }
    }

    pub(crate) fn set_any_timer(&mut self, id: u64, at: Instant) -> Result<(), TooManyTimers> {
        self.save_timer(id);
        let earliest = self.query_context.now + Duration::from_nanos(1);
        self.effects.timers.set(id, at.max(earliest))
    }

    /// Cancels a timer, and returns whether it was pending.
    pub fn cancel_timer(&mut self, id: u64) -> bool {
        self.save_timer(id);
        id != MIGRATION_TIMER && self.effects.timers.cancel(id)
    }

    /// Returns whether timer `id` has reached its deadline, but hasn't fired yet.
    ///
    /// Requests don't wait for timers, so check this before a write uses something that the timer
    /// would have removed, or before it cancels or moves the timer. A read can't see timers, and
    /// has to pass a stored deadline to [`has_passed`](QueryContext::has_passed) instead.
    pub fn is_timer_overdue(&self, id: u64) -> bool {
        self.look_at_timer(id);
        self.effects.timers.is_overdue(id, self.query_context.now)
    }

    /// Returns whether timer `id` is set and hasn't fired yet, whether or not it is overdue.
    pub fn is_timer_pending(&self, id: u64) -> bool {
        self.timer_deadline(id).is_some()
    }

    pub(super) fn timer_deadline(&self, id: u64) -> Option<Instant> {
        self.look_at_timer(id);
        self.effects.timers.get(id)
    }

    pub(super) fn trail(&mut self) -> Option<&mut Trail> {
        Some(self.effects.trail()?.0)
    }

    fn look_at_timer(&self, id: u64) {
        lock(&self.effects.scratch.timer_log).push(self.effects.timers.save(id));
    }

    fn save_timer(&mut self, id: u64) {
        let timer = self.effects.timers.save(id);
        self.effects.scratch.timer_log().push(timer);
    }

    /// Runs the reads that [wait for](QueryContext::wait_for) `key` again, after this call.
    ///
    /// It changes no state, so you can add it without a new version of the service.
    #[inline]
    pub fn wake<K: Serialize + ?Sized>(&self, key: &K) {
        wakes::wake(key);
    }

    /// Sends an already encoded event to a client, for use in a
    /// [`StateMachine`](super::StateMachine).
    ///
    /// The client receives each event once and in order, or is told how many it missed. It misses
    /// its oldest events if too many are unacknowledged and its backlog is the largest. It also
    /// misses any event that is larger than `limits.reply_max`, or that comes after 24 MiB of
    /// distinct events in one call (48 MiB for those of up to 1 KiB). Events that it hasn't
    /// received when its session ends are lost without a count, and sending to a closed session is
    /// a no-op.
    pub fn send_bytes(&mut self, client: ClientId, event: impl Into<Bytes>) {
        let Effects {
            messages, scratch, ..
        } = self.effects;
        let event = (client, event.into());
        scratch
            .event_bytes
            .push(messages, event, &self.query_context);
    }

    /// Sends an event to a client.
    ///
    /// See [`send_bytes`](Self::send_bytes) for the delivery guarantees. If the event can't be
    /// encoded, or is nested deeper than [`NESTING_MAX`](super::NESTING_MAX) levels, the node logs
    /// why, and the client gets a decoding error in its place.
    pub fn send(&mut self, client: ClientId, event: &E)
    where
        E: Serialize,
    {
        self.send_bytes(client, encode_event(event, self));
    }
}

impl<E> Deref for Context<'_, E> {
    type Target = QueryContext;

    fn deref(&self) -> &QueryContext {
        &self.query_context
    }
}

/// Why a client's session ended.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SessionEnd {
    /// The client closed it.
    Closed,
    /// The client was silent for too long, or the proxy holding its session lost contact with it.
    /// The client may still be running and relying on its leases.
    Expired,
    /// The cluster ended it, because there were too many sessions, the client's key was revoked, an
    /// upgrade required a new session, or the session predates the current [`Timeline`] (as after a
    /// restore or recovery). The client may still be relying on its leases.
    Evicted,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::{decode, encode};

    #[test]
    fn the_largest_context_is_recorded_whole_and_within_its_bound() {
        let latest = UnixTime::from_nanos(u64::MAX);
        let largest = RecordedContext(QueryContext {
            index: u64::MAX,
            now: Instant::from_nanos(u64::MAX),
            version: u32::MAX,
            seed: Seed::OfCluster(u64::MAX),
            caller: Caller {
                client: Some(ClientId(u64::MAX)),
                key: u64::MAX,
                is_operator: true,
            },
            clock: AgreedClock {
                zero: latest,
                floor: latest,
            },
            timeline: Timeline::from_numbers([u64::MAX; 5]),
            token_offset: u64::MAX,
            quota: u64::MAX,
            key_budget: Some(NonZeroU64::MAX),
            reply_max: u32::MAX,
            observer: Observer::NONE,
        });

        let bytes = encode(&largest);
        assert!(bytes.len() <= RecordedContext::LEN_MAX, "{}", bytes.len());
        assert_eq!(decode(&bytes), Ok(largest));
    }
}
