//! Inputs and effects of a service beside its state and the request.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;
use serde::{Deserialize, Serialize};

use super::audit::{self, Mistake};
use super::codec::encode_event;
use super::parallel::PartitionSet;
use super::partition_tokens::PartitionTokens;
use super::time_use;
use super::timeline::Timeline;
use super::timers::{MIGRATION_TIMER, SavedTimer, Timers, TooManyTimers};
use super::wall_clock::{AgreedClock, UnixTime};
use crate::mixing::mix;
use crate::service::table::{ByteTable, UndoLog, scope};

/// A client, as a service sees it: one session of one client process.
///
/// The id stays the same when the client retransmits, when it moves to another address, and when
/// the group gets another leader. A client whose session has expired comes back with another id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ClientId(pub u64);

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {}", self.0)
    }
}

/// The sender of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Caller {
    /// Id of the client session that sent the request. `None` if the request has no session, or if
    /// the client has asked to hide its session from the service (an anonymous session).
    pub(crate) client: Option<ClientId>,
    /// Number of the client key with which the sender has authenticated, or 0 without one.
    pub(crate) key: u32,
    /// Whether the sender has operator privileges.
    pub(crate) is_operator: bool,
}

/// The value from which [`QueryContext::seed`] computes the random seed of a service call. The seed
/// is computed on demand, because most calls never ask for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Seed {
    Fixed(u64),
    /// A hash of the cluster id and the `seed` setting, which is mixed with what identifies the
    /// call.
    OfCluster(u64),
}

/// Distinguishes a call on partitions of a parallel service from others of the same operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PartitionScope {
    /// One more than the number of the call's first partition, or 0 outside of any partition.
    ordinal: u8,
    /// See [`PartitionTokens`].
    token_offset: u64,
}

impl PartitionScope {
    pub(crate) const NONE: Self = Self {
        ordinal: 0,
        token_offset: 0,
    };

    pub(super) const fn new(set: PartitionSet, token_offset: u64) -> Self {
        Self {
            ordinal: set.first() as u8 + 1,
            token_offset,
        }
    }
}

impl Caller {
    /// The value for calls of the service that no client has requested, such as timers and
    /// callbacks.
    pub(crate) const NONE: Self = Self {
        client: None,
        key: 0,
        is_operator: false,
    };
    /// An operator without a session or a key, who reads a backup.
    pub(crate) const OPERATOR: Self = Self {
        is_operator: true,
        ..Self::NONE
    };
}

/// Everything that a read may know beside the state and the request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueryContext {
    pub(crate) index: u64,
    pub(crate) now: Instant,
    pub(crate) version: u32,
    pub(crate) seed: Seed,
    pub(crate) caller: Caller,
    pub(crate) clock: AgreedClock,
    pub(crate) timeline: Timeline,
    /// Number of tokens that earlier calls of the whole service have taken without being
    /// operations.
    pub(crate) token_offset: u64,
    pub(crate) partition: PartitionScope,
    pub(crate) quota: u64,
    pub(crate) reply_max: u32,
}

/// A whole [`QueryContext`] in serializable form, so that another process can repeat a call.
///
/// The context itself is not serializable, because its layout must not end up in a service's state.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecordedContext(#[serde(with = "ContextFields")] pub QueryContext);

/// The compiler checks that this has every field, so a replay cannot lose a new one.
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
    partition: PartitionScope,
    quota: u64,
    reply_max: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "AgreedClock")]
struct ClockFields {
    zero: UnixTime,
    floor: UnixTime,
}

impl RecordedContext {
    /// Upper bound on the encoded length, in bytes.
    pub const LEN_MAX: usize = 160;
}

impl QueryContext {
    /// Creates the context of a request at this index of the log, for replays and internal tests.
    /// The time and the seed are 0, the version is 1, a reply may have 64 KiB, and there is no
    /// client.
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
            partition: PartitionScope::NONE,
            quota: u64::MAX,
            reply_max: 64 << 10,
        }
    }

    /// Replaces the client that has sent the request.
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

    /// Returns this context with another client key number, which identifies the credential that
    /// has authenticated the request.
    #[must_use]
    #[doc(hidden)]
    pub const fn with_client_key(self, number: u32) -> Self {
        Self {
            caller: Caller {
                key: number,
                ..self.caller
            },
            ..self
        }
    }

    /// Returns this context with [`is_operator`](Self::is_operator) set.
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

    /// Returns this context with another value for [`now`](Self::now), the monotonic time that the
    /// leader stamps on log entries.
    #[must_use]
    #[doc(hidden)]
    pub const fn with_time(self, now: Instant) -> Self {
        Self { now, ..self }
    }

    /// Returns this context with `version` as the cluster's active version of the service.
    #[must_use]
    #[doc(hidden)]
    pub const fn with_version(self, version: u32) -> Self {
        Self { version, ..self }
    }

    /// Returns this context with `clock` as its wall clock, which gives the same time of day on all
    /// replicas.
    #[must_use]
    #[doc(hidden)]
    pub const fn with_clock(self, clock: AgreedClock) -> Self {
        Self { clock, ..self }
    }

    /// Returns this context with its timeline replaced by `timeline`. A timeline is the stretch of
    /// the log since a cluster started empty, or was restored or recovered. Fencing tokens are
    /// derived from it.
    #[must_use]
    #[doc(hidden)]
    pub const fn with_timeline(self, timeline: Timeline) -> Self {
        Self { timeline, ..self }
    }

    /// Replaces the [token](Self::token). Call it after [`with_timeline`](Self::with_timeline).
    #[must_use]
    #[doc(hidden)]
    pub const fn with_token(self, token: u64) -> Self {
        Self {
            token_offset: self
                .token_offset
                .wrapping_add(token.wrapping_sub(self.token())),
            ..self
        }
    }

    /// Returns the context in which partition `number` of a parallel service is upgraded.
    pub(super) const fn for_upgrade_of(self, number: u64) -> Self {
        Self {
            partition: PartitionScope::new(PartitionSet(1 << number), 0),
            ..self
        }
    }

    /// Replaces the seed for random numbers.
    #[must_use]
    #[doc(hidden)]
    pub const fn with_seed(self, seed: u64) -> Self {
        Self {
            seed: Seed::Fixed(seed),
            ..self
        }
    }

    /// Returns this context with another value for [`reply_max`](Self::reply_max), up to
    /// `u32::MAX`.
    #[must_use]
    #[doc(hidden)]
    pub fn with_reply_max(self, bytes: usize) -> Self {
        Self {
            reply_max: bytes.try_into().unwrap_or(u32::MAX),
            ..self
        }
    }

    /// Maximum size in bytes of an encoded reply or event: the cluster's `limits.reply_max`.
    ///
    /// The limit is a setting in the log, so it is the same on every replica, and a write may
    /// depend on it. Use it with [`encoded_len`](super::encoded_len) to end a page of results in
    /// time:
    ///
    /// ```
    /// # use hovercraft_core as hovercraft;
    /// # let context = hovercraft::QueryContext::at(1).with_reply_max(100);
    /// # let names = ["a name with 20 bytes"; 10];
    /// use hovercraft::service::encoded_len;
    ///
    /// // Leave 16 bytes for the length of the list and the variant of the reply.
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

    /// Position of the operation in the order of execution. Each write has its own index, and later
    /// writes have greater ones. A read that has no log entry gets the index of the last executed
    /// operation.
    ///
    /// It exceeds the index of the log entry once several operations have shared an entry
    /// (docs/internals/protocol/bundles.md).
    ///
    /// A cluster that has lost the end of its log uses the same indices again. For numbers that
    /// leave the cluster, use [`token`](Self::token) or [`Context::new_id`].
    pub const fn index(&self) -> u64 {
        self.index
    }

    /// Returns a number that is greater than that of every earlier write, timer, session callback
    /// and upgrade, even after the cluster is restored, recovered or started empty. Use it for
    /// fencing tokens and versions.
    ///
    /// In a [parallel service](super::Parallel), tokens only rise among calls that share a
    /// partition, and two partitions may see the same one. For ids, use [`Context::new_id`]. In a
    /// read, the token promises nothing.
    ///
    /// Tokens stay below 2^53 until the year 2255, so JSON represents them exactly. Each
    /// [`Timeline`] starts from the time of day in microseconds. So its clocks must be roughly
    /// correct, and the previous one must have averaged less than a million operations and
    /// callbacks per second (docs/internals/protocol/clusters.md#timelines).
    pub const fn token(&self) -> u64 {
        self.token_of_service()
            .wrapping_add(self.partition.token_offset)
    }

    const fn token_of_service(&self) -> u64 {
        self.timeline
            .token(self.index)
            .wrapping_add(self.token_offset)
    }

    /// Returns the current timeline: the part of the log since the cluster was last initialised,
    /// restored from a backup, or recovered from one node. Clients may still hold leases from
    /// before that event. A service can use the timeline to tell when those leases have expired.
    pub const fn timeline(&self) -> Timeline {
        self.timeline
    }

    /// The cluster's quota in bytes, for a read that reports it. A write must not depend on it,
    /// because recorded histories do not contain it.
    #[doc(hidden)]
    pub const fn quota(&self) -> u64 {
        self.quota
    }

    /// Log time: when the leader ordered the request, in nanoseconds since the group was founded.
    ///
    /// It is measured by the monotonic clocks of the group's leaders and has no relation to the
    /// time of day. It never decreases along the log, and it advances while the group is idle or
    /// has no leader (docs/internals/protocol/sessions.md). Use it for durations, such as leases.
    ///
    /// It stands still while the whole cluster is down. Idle time before that counts only while a
    /// timer is pending or a session is open. So set a timer for each deadline that matters.
    ///
    /// # Cost in a read
    /// Only log entries advance this time. A read that asks for it is therefore executed a second
    /// time, after a new entry, which syncs the disks of a durable cluster. So prefer
    /// [`has_passed`](Self::has_passed), and ask on the thread that called `query`. The same holds
    /// for [`wall_clock`](Self::wall_clock) and [`seed`](Self::seed).
    #[inline]
    pub fn now(&self) -> Instant {
        time_use::expire_at(Instant::ZERO);
        self.now
    }

    /// Returns whether the [log time](Self::now) has reached `deadline`.
    ///
    /// Unlike a comparison with `now`, this costs a read a log entry only if the deadline has
    /// passed since the last entry.
    ///
    /// ```
    /// # use hovercraft_core::{Instant, QueryContext};
    /// fn is_lease_valid(expiry: Instant, context: &QueryContext) -> bool {
    ///     !context.has_passed(expiry)
    /// }
    /// ```
    #[inline]
    pub fn has_passed(&self, deadline: Instant) -> bool {
        // The log time never goes backwards, so only the answer "not yet" can expire.
        let has_passed = deadline <= self.now;
        if !has_passed {
            time_use::expire_at(deadline);
        }
        has_passed
    }

    /// Returns the wall-clock time on which the members have agreed. It never goes backwards along
    /// the log, unless an operator corrects a wrong time with `hovercraft cluster accept-time`.
    ///
    /// It is within 0.2 s of the median of the members' clocks, unless those clocks have jumped
    /// (docs/internals/protocol/clusters.md#time-of-day). Use it for dates. For durations,
    /// [`now`](Self::now) is more exact.
    pub fn wall_clock(&self) -> UnixTime {
        self.clock.at(self.now())
    }

    /// Returns the mapping from the timestamps of log entries to the time of day on which the
    /// cluster has agreed.
    pub const fn clock(&self) -> AgreedClock {
        self.clock
    }

    /// Version of the service's behaviour that is in force, at most the `VERSION` of the program.
    pub const fn version(&self) -> u32 {
        self.version
    }

    /// Returns a seed for random numbers. Each write, timer, session callback and upgrade has its
    /// own, in each partition and in each cluster, so seeds do not repeat after a restore.
    ///
    /// Seeds are predictable for anyone who knows the cluster id and the `seed` setting. Do not
    /// derive secrets from them.
    pub fn seed(&self) -> u64 {
        let of_service = match self.seed {
            Seed::Fixed(seed) => seed,
            Seed::OfCluster(_) if mutated!(SeedWithoutCluster) => {
                mix(&[self.index, self.token_offset])
            }
            // A node that continues alone may execute entries that the lost majority had replaced.
            // Only their times tell those apart.
            Seed::OfCluster(seed) => {
                mix(&[seed, self.index, self.token_offset, self.now().as_nanos()])
            }
        };
        match self.partition {
            PartitionScope { ordinal: 0, .. } => of_service,
            PartitionScope {
                ordinal,
                token_offset,
            } => mix(&[of_service, ordinal as u64, token_offset]),
        }
    }

    /// The client that sent the request, or `None` if the caller has no session of its own. That
    /// applies to HTTP calls outside a session, clients with an anonymous session, and plain R2P2
    /// clients. Do not grant such a caller anything that needs an owner, such as a lock.
    pub const fn client(&self) -> Option<ClientId> {
        self.caller.client
    }

    /// Returns the id of the credential (client key) with which the sender has authenticated this
    /// request. It is the number that `hovercraft key client` printed when it created the key. Use
    /// it for access control and audits.
    ///
    /// Keys issued for the same client name have the same id, until the secret from which client
    /// keys derive is rotated. A request that came through a proxy, such as the Redis front end,
    /// has the id of the proxy's key. The result is `None` in timers and callbacks, and in a
    /// cluster without keys.
    pub const fn client_key(&self) -> Option<u32> {
        if self.caller.key == 0 {
            None
        } else {
            Some(self.caller.key)
        }
    }

    /// Whether the client has authenticated with an operator's rights. That takes the cluster's own
    /// key, or a key from `hovercraft key client --operate`. In a cluster without authentication,
    /// every client session has these rights.
    pub const fn is_operator(&self) -> bool {
        self.caller.is_operator
    }
}

/// The information and actions available to the service while it handles a write, a timer or a
/// session callback. All values are the same on every node.
///
/// The context offers all that a [`QueryContext`] does. `E` is the type of messages to clients
/// ([`Service::Event`](super::Service::Event)).
///
/// # Side effects
/// Every node executes every write, and executes the newest ones again after a restart. So a
/// service must not open connections, write files or send mail. It pushes an event to a
/// `hovercraft::Feed` instead, and a consumer of that feed carries out the side effect
/// (docs/guide/feeds.md). Do not [send](Self::send) a message for that: it ends with its session,
/// so a client that crashes loses it.
#[derive(Debug)]
pub struct Context<'a, E = ()> {
    at: QueryContext,
    effects: &'a mut Effects,
    /// During a transaction, the earlier state of each changed timer, so that the changes can be
    /// undone. `None` outside a transaction.
    saved_timers: Option<&'a mut Vec<SavedTimer>>,
    event: PhantomData<fn(E)>,
}

/// What a service has asked for through its [`Context`]: the timers that are pending, and the
/// messages to clients from the current call of the service.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Effects {
    /// The pending timers.
    pub timers: Timers,
    /// The messages to clients, in order. The caller takes them after each call.
    pub messages: Vec<(ClientId, Bytes)>,
    #[doc(hidden)]
    pub tokens: PartitionTokens,
    /// Number of ids that the current call has taken.
    ids: u32,
}

impl<'a, E> Context<'a, E> {
    /// Creates the context for a call of the service. Side effects of the call, such as timers and
    /// messages to clients, are collected in `effects`.
    #[doc(hidden)]
    pub fn new(at: QueryContext, effects: &'a mut Effects) -> Self {
        effects.ids = 0;
        Self {
            at,
            effects,
            saved_timers: None,
            event: PhantomData,
        }
    }

    /// Returns an id that no other use of this method returns, in any partition, and also after a
    /// restore or recovery. A call may take any number of ids.
    ///
    /// Ids rise with the [token](QueryContext::token), which keeps inserts into a table cheap. They
    /// are easy to guess, and too large for a JSON number, so show them as text or convert them
    /// with `Uuid::from_u128`.
    ///
    /// ```
    /// # use hovercraft_core::service::{Context, Effects, QueryContext};
    /// # use hovercraft_core::table::Table;
    /// # let mut effects = Effects::default();
    /// # let context = &mut Context::<()>::new(QueryContext::at(1), &mut effects);
    /// let mut outbox: Table<u128, String> = Table::new();
    /// for recipient in ["ada", "bob"] {
    ///     outbox.put(&context.new_id(), &recipient.to_owned());
    /// }
    /// assert_eq!(outbox.len(), 2);
    /// ```
    pub fn new_id(&mut self) -> u128 {
        let number = self.effects.ids;
        self.effects.ids = number.wrapping_add(1);

        // 53, 7 and 32 bits make the id unique. The other 36 still tell ids apart if a wrong clock
        // makes tokens repeat.
        u128::from(self.token()) << 75
            | u128::from(self.at.partition.ordinal) << 68
            | u128::from(number) << 36
            | u128::from(self.seed() >> 28)
    }

    /// Lowers [`reply_max`](QueryContext::reply_max), for a wrapper that needs a part of the reply
    /// itself.
    #[doc(hidden)]
    pub fn set_reply_max(&mut self, bytes: usize) {
        self.at = self.at.with_reply_max(bytes);
    }

    pub(super) const fn tokens_mut(&mut self) -> &mut PartitionTokens {
        &mut self.effects.tokens
    }

    /// Moves this context into or out of partitions, and returns where it was.
    pub(super) const fn replace_scope(&mut self, scope: PartitionScope) -> PartitionScope {
        std::mem::replace(&mut self.at.partition, scope)
    }

    /// Reborrows this context with another event type, for example to call a service that is
    /// embedded in this one.
    pub fn with_events<F>(&mut self) -> Context<'_, F> {
        Context {
            at: self.at,
            effects: self.effects,
            saved_timers: self.saved_timers.as_deref_mut(),
            event: PhantomData,
        }
    }

    /// Runs `write` on `state`, which is usually the service. If that returns an error, **all its
    /// changes of [tables](crate::table::Table), timers and messages are undone.**
    ///
    /// **Other fields are not undone,** and neither is the replacement of a whole table. So change
    /// them after the last step that can fail, or keep them in a table. The simulator reports a
    /// failed transaction that has changed one. Transactions may be nested, and no other operation
    /// is affected.
    ///
    /// ```
    /// # use hovercraft_core::service::{Context, Effects, QueryContext};
    /// # use hovercraft_core::table::Table;
    /// # let mut effects = Effects::default();
    /// # let context = &mut Context::<()>::new(QueryContext::at(1), &mut effects);
    /// let mut balances: Table<String, u64> = Table::new();
    /// let paid = context.transaction(&mut balances, |balances, _| {
    ///     balances.put("bob", &5);
    ///     balances.delete("ada").ok_or("no such account")
    /// });
    /// assert_eq!((paid, balances.get("bob")), (Err("no such account"), None));
    /// ```
    ///
    /// # Errors
    /// The error of `write`.
    pub fn transaction<S: Serialize + ?Sized, T, Error>(
        &mut self,
        state: &mut S,
        write: impl FnOnce(&mut S, &mut Context<'_, E>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let fields = |state: &S| scope::collect(|| postcard::to_allocvec(state));
        let before = audit::is_on().then(|| fields(state));
        let messages = self.effects.messages.len();
        let tables = UndoLog::begin();
        let mut timers = Vec::new();
        let result = write(
            state,
            &mut Context {
                saved_timers: Some(&mut timers),
                ..self.with_events()
            },
        );
        if result.is_ok() {
            self.saved_timers
                .iter_mut()
                .for_each(|outer| outer.append(&mut timers));
            return result;
        }
        tables.undo();
        timers
            .into_iter()
            .rev()
            .for_each(|timer| self.effects.timers.restore(timer));
        self.effects.messages.truncate(messages);
        if let Some(((bytes, tables), after)) = before.map(|before| (before, fields(state)))
            && (bytes != after.0
                || !tables
                    .iter()
                    .zip(&after.1)
                    .all(|(one, other)| ByteTable::is(one, other)))
        {
            audit::report(Mistake::NotUndone);
        }
        result
    }

    /// The service's pending timers, and the messages to clients that the current call has sent so
    /// far. This is for code that observes a service.
    #[doc(hidden)]
    pub const fn effects(&self) -> &Effects {
        self.effects
    }

    pub(super) const fn timers_mut(&mut self) -> &mut Timers {
        &mut self.effects.timers
    }

    /// Sets a timer. Every node calls the service's `timer` with this id once the time that the
    /// leader writes into log entries has reached `at`, never earlier. If a timer with this id is
    /// pending, it is moved to `at`.
    ///
    /// If `at` has already passed, the timer fires once, before the next log entry. It never fires
    /// during the current call, nor together with the timers that are firing now.
    ///
    /// # Errors
    /// [`TooManyTimers`] if [`TIMERS_MAX`](super::TIMERS_MAX) other timers are pending, or if `id`
    /// is the reserved [`MIGRATION_TIMER`].
    pub fn set_timer(&mut self, id: u64, at: Instant) -> Result<(), TooManyTimers> {
        if id == MIGRATION_TIMER {
            Err(TooManyTimers)
        } else {
            self.set_any_timer(id, at)
        }
    }

    pub(crate) fn set_any_timer(&mut self, id: u64, at: Instant) -> Result<(), TooManyTimers> {
        self.save_timer(id);
        self.effects
            .timers
            .set(id, at.max(self.at.now + Duration::from_nanos(1)))
    }

    /// Cancels a timer. Returns whether it was pending.
    pub fn cancel_timer(&mut self, id: u64) -> bool {
        self.save_timer(id);
        id != MIGRATION_TIMER && self.effects.timers.cancel(id)
    }

    fn save_timer(&mut self, id: u64) {
        self.saved_timers
            .iter_mut()
            .for_each(|saved| saved.push(self.effects.timers.save(id)));
    }

    /// Sends a message that is already encoded to a client. This is the method for a
    /// [`StateMachine`](super::StateMachine), which works on bytes.
    ///
    /// The client receives the messages of its session once and in order, or learns how many it has
    /// missed. If it has too many unacknowledged messages, it misses the oldest ones. It also
    /// misses any message that is longer than `limits.reply_max`. A message to a session that has
    /// ended has no effect.
    pub fn send_bytes(&mut self, client: ClientId, message: impl Into<Bytes>) {
        self.effects.messages.push((client, message.into()));
    }

    /// Sends a message to a client. See [`send_bytes`](Self::send_bytes) for what the client
    /// receives. The client cannot decode an event that is nested deeper than
    /// [`NESTING_MAX`](super::NESTING_MAX) levels.
    pub fn send(&mut self, client: ClientId, event: &E)
    where
        E: Serialize,
    {
        self.send_bytes(client, encode_event(event));
    }
}

impl<E> Deref for Context<'_, E> {
    type Target = QueryContext;

    fn deref(&self) -> &QueryContext {
        &self.at
    }
}

/// Reason why the session of a client has ended.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SessionEnd {
    /// The client has ended it.
    Closed,
    /// Nothing has arrived from the client for the session's expiry time, or a proxy that holds the
    /// session for the client has lost contact with it. The client may still be running, and may
    /// still rely on its leases.
    Expired,
    /// The cluster has ended the session. Either there were too many sessions, or an operator has
    /// revoked the client's authentication key. Or the session dates from an earlier [`Timeline`],
    /// such as before a restore or recovery of the cluster.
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
                key: u32::MAX,
                is_operator: true,
            },
            clock: AgreedClock {
                zero: latest,
                floor: latest,
            },
            timeline: Timeline::from_numbers([u64::MAX; 5]),
            token_offset: u64::MAX,
            partition: PartitionScope {
                ordinal: u8::MAX,
                token_offset: u64::MAX,
            },
            quota: u64::MAX,
            reply_max: u32::MAX,
        });

        let bytes = encode(&largest);
        assert!(bytes.len() <= RecordedContext::LEN_MAX, "{}", bytes.len());
        assert_eq!(decode(&bytes), Ok(largest));
    }
}
