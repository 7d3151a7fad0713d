//! The state that all replicas of a group have in common: [`Replicated`].

use std::io::Read;

use bytes::Bytes;
use r2p2::wire::{Sack, Session, SessionTerms};
use r2p2::{Address, Handle, Instant};

use super::digests::StateDigest;
use super::failure::{Cause, Panic};
use super::fingerprint::fingerprint;
use super::frozen::{self, Frozen, Head, Sections};
use super::numbering::Numbering;
use super::reply_writer::status_of;
use super::unacknowledged::{Outgoing, Unacknowledged};
use super::{ApplierCounters, Committed, Part};
use crate::Format;
use crate::id::LogIndex;
use crate::log::entry::{Entry, RequestHead};
use crate::log::quota::Quota;
use crate::log::settings::Settings;
use crate::log::tick_entry::SessionUpdate;
use crate::mixing::{mix, mix_bytes};
use crate::panics::catch;
use crate::restore::RestoreError;
use crate::service::table::scope;
use crate::service::{
    AgreedClock, Caller, Class, ClientId, Context, Descriptor, Effects, Machine, PartitionScope,
    PartitionSet, PartitionTokens, Partitions, QueryContext, Reply, Seed, Timeline, Timers,
    UnixTime,
};
use crate::session::{Admission, Compatibility, SessionTable};
use crate::table::{ByteTable, Summary};

/// Maximum number of clients that are probed in one [`Work::Probe`](super::Work::Probe). The leader
/// probes clients that have not yet acknowledged messages from the service.
const PROBES_MAX: usize = 256;

/// Callback that pushes a message from the service to a client. The client is given as its address
/// and the id of its authentication key.
pub(super) type Deliver<'a> = dyn FnMut(&Outgoing<'_>, (Address, u32)) + 'a;

/// The complete replicated state at one log index: the service, plus everything else that a
/// snapshot contains.
///
/// This state depends only on the log. It does not know on which node it runs, and sends no
/// packets.
#[derive(Debug)]
pub(super) struct Replicated {
    service: Box<dyn Machine>,
    /// Version of the service in this program. It is stored to save a call for each request.
    program: u32,
    /// Newest version of the data layouts that this program knows.
    format: Format,
    /// Index of the last applied entry.
    applied: LogIndex,
    numbering: Numbering,
    /// Whether the next entry is partly executed: it is a bundle of several operations, and only
    /// some have run.
    is_in_bundle: bool,
    /// The cluster-wide settings at the last applied entry. They come from the configuration until
    /// a log entry sets them.
    settings: Settings,
    /// Hash of the settings; 0 until a log entry has set them.
    settings_hash: u64,
    /// The value from which the seeds of all calls in the current cluster derive.
    seed: Seed,
    sessions: SessionTable,
    /// The pending timers, and the messages that the present entry has caused.
    effects: Effects,
    /// The messages that the service has pushed to clients, and that those clients have not
    /// acknowledged yet.
    unacknowledged: Unacknowledged,
    /// The time of day on which all replicas agree, because it derives from the log.
    clock: AgreedClock,
    /// Running sum of the hashes of every reply to a write, and of every message from the service
    /// to a client, since the first log entry. For a typed service it also includes the fingerprint
    /// of the initial state. Comparing it reveals diverged replicas even if the service does not
    /// hash its own state.
    replies_hash: u64,
    /// The service's serialized initial state and the initial settings, kept so that the replica
    /// can be reset to before the first log entry. The state is `None` if the service failed to
    /// serialize it. A reset then requires restarting the node.
    initial: (Option<Vec<u8>>, Settings),
}

/// The log entry that is being applied, as seen by the service's callbacks for timers and for
/// client sessions.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    pub(super) index: LogIndex,
    /// Timestamp that the leader has written into the entry, or that of an earlier entry if it is
    /// later.
    pub(super) time: Instant,
    /// Whether an operator has told the cluster to skip the service's timers and session callbacks
    /// that are due at this log entry.
    pub(super) is_skipped: bool,
}

/// What the node needs to know about the state after the applied entries. For example, the leader
/// uses it to append an entry when a timer is due, or to probe clients that have not acknowledged
/// messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ApplyReport {
    /// Time at which the next timer fires or the next session expires, on the clock with which the
    /// leader timestamps log entries.
    pub due: Instant,
    /// The time of day on which all replicas agree, because it derives from the log.
    pub clock: AgreedClock,
    /// Whether the service has pushed messages to any client that the client has not acknowledged
    /// yet.
    pub has_messages: bool,
    /// Whether a timer is pending.
    pub has_timers: bool,
    /// Number of fencing tokens that have been used beyond one per log entry. Each operation of a
    /// bundle takes a token, and so does each callback.
    pub token_surplus: u64,
    /// Bytes of changes that the tables of the service have put into memory since this node
    /// started. It is 0 for a service without tables.
    pub table_growth: u64,
    /// Bytes of the tables that count against the quota. Workers may be ahead of the applied index,
    /// so replicas can report different values.
    pub table_usage: u64,
    /// Whether the service's tables are *cold*: recent lookups in them have waited for the disk.
    pub is_cold: bool,
}

impl ApplyReport {
    /// Whether the applier must send this report to the node immediately, given that the node has
    /// the report `before`. If the next timer or session expiry (`due`) has only moved later, the
    /// report can wait. The node wakes at the earlier time anyway.
    pub fn is_urgent_after(&self, before: &Self) -> bool {
        self.due < before.due
            || (self.clock, self.has_messages, self.has_timers)
                != (before.clock, before.has_messages, before.has_timers)
    }
}

impl Default for ApplyReport {
    fn default() -> Self {
        Self {
            due: Instant::FAR_FUTURE,
            clock: AgreedClock::default(),
            has_messages: false,
            has_timers: false,
            token_surplus: 0,
            table_growth: 0,
            table_usage: 0,
            is_cold: false,
        }
    }
}

impl Replicated {
    /// Creates the replicated state as it is before the first log entry is applied.
    pub(super) fn new(service: Box<dyn Machine>, settings: Settings, format: Format) -> Self {
        let write = || {
            let mut state = Vec::new();
            service.view().write(&mut state).map(|()| state)
        };
        Self {
            initial: (catch(write).ok().and_then(Result::ok), settings.clone()),
            program: service.version(),
            format,
            service,
            applied: 0,
            numbering: Numbering::plain(0, settings.timeline),
            is_in_bundle: false,
            sessions: SessionTable::new(settings.sessions),
            seed: seed_of(&settings),
            settings,
            settings_hash: 0,
            effects: Effects::default(),
            unacknowledged: Unacknowledged::default(),
            clock: AgreedClock::default(),
            replies_hash: 0,
        }
    }

    /// Index of the last applied entry.
    #[inline]
    pub(super) fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Serial number of the last executed operation or log entry. The service sees this number in
    /// place of the log index. Unlike the log index, it counts each operation of an entry that has
    /// several.
    #[inline]
    pub(super) fn number(&self) -> u64 {
        self.numbering.last()
    }

    /// Whether an entry with several operations (a bundle) is partly executed, so that the state
    /// belongs to no log index.
    pub(super) fn is_in_bundle(&self) -> bool {
        self.is_in_bundle
    }

    pub(super) fn service(&self) -> &dyn Machine {
        &*self.service
    }

    pub(super) fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(super) fn sessions(&self) -> &SessionTable {
        &self.sessions
    }

    pub(super) fn timers(&self) -> &Timers {
        &self.effects.timers
    }

    pub(super) fn unacknowledged(&self) -> &Unacknowledged {
        &self.unacknowledged
    }

    /// Returns the partitions (shards) of the service's state, which worker threads borrow to
    /// execute requests in parallel. Returns `None` if the service does not support parallel
    /// execution.
    pub(super) fn partitions(&mut self) -> Option<&mut dyn Partitions> {
        self.service.partitions()
    }

    /// Returns the partitions of a parallel service's state, together with the table of client
    /// sessions. The sessions decide whether a request may start before the preceding log entries
    /// are applied.
    pub(super) fn partitions_and_sessions(&mut self) -> (&mut dyn Partitions, &mut SessionTable) {
        (
            self.service
                .partitions()
                .expect("only a service with partitions has workers"),
            &mut self.sessions,
        )
    }

    /// Returns what the node needs to know about this state, such as when the next timer or session
    /// expiry is due.
    pub(super) fn apply_report(&mut self) -> ApplyReport {
        ApplyReport {
            due: self.next_due(),
            clock: self.clock,
            has_messages: self.unacknowledged.is_awaiting(),
            has_timers: !self.effects.timers.is_empty(),
            token_surplus: self
                .numbering
                .token_surplus(self.applied, self.settings.timeline)
                + self.effects.tokens.highest(),
            is_cold: false,
            table_growth: 0,
            table_usage: 0,
        }
    }

    /// The log time at which the next timer fires or the next session expires.
    pub(super) fn next_due(&mut self) -> Instant {
        let due = self
            .sessions
            .next_expiry()
            .into_iter()
            .chain(self.effects.timers.next())
            .min();
        due.unwrap_or(Instant::FAR_FUTURE)
    }

    /// Returns the context that the service gets when it executes an operation.
    /// [`number`](Self::number) is the operation's serial number in the log, and `now` is the
    /// timestamp of its log entry.
    pub(super) fn context(&self, number: u64, now: Instant, caller: Caller) -> QueryContext {
        // Without a log (mode `unreplicated`) the version of the program is in force.
        let version = if self.has_log() {
            self.settings.service_version()
        } else {
            self.program
        };
        QueryContext {
            index: number,
            now,
            version,
            seed: self.seed,
            caller,
            clock: self.clock,
            timeline: self.numbering.timeline(),
            token_offset: self.numbering.token_offset(),
            partition: PartitionScope::NONE,
            quota: self.settings.quota.bytes(),
            reply_max: self.settings.reply_max as u32,
        }
    }

    /// Returns the token offsets for a write on `partitions` that a worker executes ahead of its
    /// turn. All earlier calls on these partitions have ended, so their offsets are final.
    pub(super) fn tokens_for_job(&mut self, partitions: PartitionSet) -> &PartitionTokens {
        self.effects.tokens.for_write(partitions);
        &self.effects.tokens
    }

    /// Whether an applied log entry has set the cluster's settings, including the service version.
    fn has_log(&self) -> bool {
        self.settings.service_version() > 0
    }

    /// Begins executing the log entry at `index`, or continues a partly executed one. Advances the
    /// replicated clock to the entry's timestamp `time`, which ends expired sessions.
    ///
    /// Returns the time on that clock, which never decreases and so may be later than `time`. The
    /// first entry of a term may have time 0, and a damaged message may name any earlier time.
    pub(super) fn begin_entry(&mut self, index: LogIndex, time: Instant) -> Instant {
        assert_eq!(
            index,
            self.applied + 1,
            "entries are applied in the order of the log"
        );
        self.sessions.advance(time)
    }

    /// Finishes one operation of the entry that [`begin_entry`](Self::begin_entry) has begun. The
    /// applied index advances with the entry's last operation.
    #[inline]
    pub(super) fn end_part(&mut self, part: Part) {
        if part.is_last || !mutated!(BundleSharesIndex) {
            self.numbering.advance();
        }
        self.applied += u64::from(part.is_last);
        self.is_in_bundle = !part.is_last;
    }

    /// Runs the service's callbacks that are due before a log entry is executed
    /// (docs/internals/protocol/services.md#timers,
    /// docs/internals/protocol/services.md#session-updates). It first tells the service which
    /// client sessions have ended, and then fires the due timers.
    #[inline]
    pub(super) fn call_back(
        &mut self,
        turn: Turn,
        counters: &mut ApplierCounters,
    ) -> Result<(), Panic> {
        if self.sessions.has_ended() {
            self.close_sessions(turn, counters)?;
        }
        if self.effects.timers.next().is_some_and(|at| at <= turn.time) {
            self.fire_timers(turn, counters)?;
        }
        Ok(())
    }

    fn fire_timers(&mut self, turn: Turn, counters: &mut ApplierCounters) -> Result<(), Panic> {
        /// Bytes of changes from which the timers of one entry endanger a small node.
        const BURST_BYTES: u64 = 64 << 20;

        let mut warn_at = scope::growth() + BURST_BYTES;
        while let Some(id) = self.effects.timers.take_due(turn.time) {
            if scope::growth() > warn_at {
                warn_at = u64::MAX;
                tracing::warn!(
                    index = turn.index,
                    "timers that are due together have written over {} MiB to tables, and all of \
                     it stays in memory until the last one has fired. If the node runs out of \
                     memory, give it more to get past this entry. To prevent that, let one timer \
                     handle the deadlines in small batches",
                    BURST_BYTES >> 20
                );
            }
            counters.timers_fired += 1;
            if turn.is_skipped
                && let Some(partitions) = self.service.partitions()
            {
                partitions.drop_timer(id, &mut self.effects.timers);
            }
            self.run(turn, Cause::Timer, |service, context| {
                service.timer(id, context)
            })?;
        }
        Ok(())
    }

    /// For each client session that has ended, drops the messages that its client has not
    /// acknowledged, and notifies the service.
    pub(super) fn close_sessions(
        &mut self,
        turn: Turn,
        counters: &mut ApplierCounters,
    ) -> Result<(), Panic> {
        while let Some((client, reason)) = self.sessions.take_ended() {
            self.unacknowledged.forget(client);
            counters.sessions_ended += 1;
            self.run(turn, Cause::SessionEnd, |service, context| {
                service.session_closed(ClientId(client), reason, context)
            })?;
        }
        Ok(())
    }

    /// Opens the session that the entry at `index` requests, and returns its id. That may evict
    /// another session.
    pub(super) fn open_session(
        &mut self,
        index: LogIndex,
        entry: &Entry,
        compatibility: Compatibility,
    ) -> u64 {
        let RequestHead {
            client,
            key,
            session,
            ..
        } = entry.request;
        let id = self.sessions.open_with_terms(
            index,
            entry.time,
            (client, key),
            SessionTerms::of(session),
        );
        self.sessions.set_compatibility(id, compatibility);
        id
    }

    /// Tells the service that the session `client` has opened. Does nothing for a hidden session:
    /// one that is anonymous, or whose client has never been compatible with the service.
    pub(super) fn announce_session(&mut self, turn: Turn, client: u64) -> Result<(), Panic> {
        if self.sessions.is_hidden(client) {
            return Ok(());
        }
        self.run(turn, Cause::SessionStart, |service, context| {
            service.session_opened(ClientId(client), context)
        })
    }

    /// After an upgrade from the service version `former`, checks again whether each session's
    /// client is compatible with the service. Notifies the service of each session that is
    /// compatible for the first time. Does nothing if the version is still `former`.
    pub(super) fn judge_sessions(&mut self, turn: Turn, former: &Descriptor) -> Result<(), Panic> {
        if *former == *self.settings.service {
            return Ok(());
        }
        let fit_at_last = self.sessions.change_version(former, &self.settings.service);
        fit_at_last
            .into_iter()
            .try_for_each(|client| self.announce_session(turn, client))
    }

    /// Runs `callback`, which notifies the service of a timer or of the start or end of a session.
    /// Does nothing if an operator has chosen to skip the entry's callbacks. A panic of the service
    /// is returned as an error with `cause`.
    fn run(
        &mut self,
        turn: Turn,
        cause: Cause,
        callback: impl FnOnce(&mut dyn Machine, &mut Context<'_>),
    ) -> Result<(), Panic> {
        if turn.is_skipped {
            return Ok(());
        }
        let at = self.context(self.number() + 1, turn.time, Caller::NONE);
        // The partitions of a parallel service count their own callbacks.
        if self.service.partitions().is_none() {
            self.numbering.take_token();
        }

        let mut context = Context::new(at, &mut self.effects);
        catch(|| callback(&mut *self.service, &mut context))
            .map_err(|message| Panic { cause, message })
    }

    /// Executes a client's update of its session: keeps the session alive, drops the acknowledged
    /// messages, and ends it if the client asks for that. Returns whether the session was open.
    pub(super) fn update_session(&mut self, index: LogIndex, update: &SessionUpdate) -> bool {
        if !self
            .sessions
            .keep_alive((update.client, update.key), index, update.address)
        {
            return false;
        }
        self.unacknowledged
            .acknowledge(update.client, update.acknowledged);
        if let Some(end) = update.end {
            self.sessions.close(update.client, end);
        }
        true
    }

    /// Corrects the replicated time of day, which is `zero` plus the timestamp that the leader
    /// writes into each log entry. The time of day may move backwards only if `goes_back` is true.
    pub(super) fn correct_clock(&mut self, turn: Turn, zero: UnixTime, goes_back: bool) {
        // Mode `unreplicated` has no settings in a log. Its timeline begins with its process.
        if !self.has_log() && !self.clock.is_set() {
            let next = self.settings.timeline.next(turn.index, Instant::ZERO, zero);
            self.begin_timeline(next);
        }
        self.clock.correct(turn.time, zero, goes_back);
    }

    /// Switches to the tokens and seeds of a new cluster, if `settings` are its first ones. This
    /// precedes the entry's callbacks, because the former cluster may have used the next tokens.
    #[cold]
    pub(super) fn prepare_for_settings(&mut self, index: LogIndex, settings: &Settings) {
        if settings.timeline.begins_at(index) {
            guard!(
                "callback-at-start-of-timeline",
                self.next_due() <= self.sessions.time() || self.sessions.has_ended()
            );
            self.begin_timeline(settings.timeline);
            self.seed = seed_of(settings);
        }
    }

    fn begin_timeline(&mut self, next: Timeline) {
        self.numbering.absorb(&mut self.effects.tokens);
        self.numbering
            .follow(self.applied, self.settings.timeline, next);
        self.settings.timeline = next;
    }

    /// Applies the log entry at `index`, which changes the cluster settings. Client sessions end if
    /// they exceed the new limits or belong to a revoked key. All sessions end if the entry marks
    /// the start of a new cluster, as after a restore or a recovery.
    pub(super) fn change_settings(
        &mut self,
        index: LogIndex,
        settings: Settings,
    ) -> Result<(), Panic> {
        self.change_version(&settings.service)
            .map_err(|message| Panic {
                cause: Cause::Upgrade,
                message,
            })?;
        // Only now does every build encode the initial state alike, in the layout of the cluster's
        // first version. The snapshots of a `StateMachine` may differ even if its states are equal.
        if !self.has_log() && settings.service.is_typed() {
            self.replies_hash = self
                .replies_hash
                .wrapping_add(fingerprint(&*self.service).unwrap_or(0));
        }

        if !mutated!(SettingsOfConfig) {
            self.sessions.set_limits(settings.sessions);
        }
        settings
            .revoked
            .iter()
            .for_each(|key| self.sessions.revoke(*key));
        if settings.timeline.begins_at(index) && !mutated!(SessionsOutliveTimeline) {
            guard!("sessions-outlive-restore", !self.sessions.is_empty());
            self.sessions.end_all();
        }
        self.numbering
            .follow(self.applied, self.settings.timeline, settings.timeline);
        self.adopt(settings);
        Ok(())
    }

    pub(super) fn set_quota(&mut self, quota: Quota) {
        verify!(
            !self.has_log(),
            "only an entry changes the settings of a group"
        );
        self.settings.quota = quota;
    }

    /// Checks that this program supports the service version and the data format that a snapshot
    /// names in `in_force`.
    pub(super) fn check_fit(&self, in_force: &Descriptor) -> Result<(), RestoreError> {
        let versions = self
            .service
            .versions(in_force.name())
            .map_err(RestoreError::Service)?;
        Ok(versions.with_format(self.format).check(in_force)?)
    }

    /// Switches the service to the version `to`, which a log entry has made the cluster's active
    /// version. Returns an error if migrating the service's state to that version fails.
    pub(super) fn change_version(&mut self, to: &Descriptor) -> Result<(), String> {
        assert!(
            to.version() <= self.program,
            "the node core stops before a version that this program does not have"
        );
        match self.settings.service_version() {
            0 => catch(|| self.service.follow(to)),
            from if from < to.version() => {
                self.numbering.absorb(&mut self.effects.tokens);
                let context = self.context(self.number() + 1, self.sessions.time(), Caller::NONE);
                self.numbering.take_token();
                catch(|| {
                    self.service
                        .upgrade(to, &context.with_version(to.version()))
                })?
            }
            _ => Ok(()),
        }
    }

    /// Makes `settings`, which come from a log entry or a snapshot, the current cluster settings of
    /// this replica, and updates their hash.
    fn adopt(&mut self, settings: Settings) {
        self.seed = seed_of(&settings);
        self.settings = settings;
        self.settings_hash = if self.has_log() {
            mix_bytes(&self.settings.emit())
        } else {
            0
        };
    }

    /// Marks the session of a request as used by the entry at `index`, and returns its handle.
    /// `None` if the request has no session, or the session is unknown.
    pub(super) fn enter(&mut self, index: LogIndex, request: &RequestHead) -> Option<Handle> {
        self.sessions
            .enter(request.session?, index, (request.client, request.key))
    }

    /// Decides whether to execute the operation in `entry`, and records its sequence number in the
    /// client's session. `entered` is that session's handle, as returned by `enter`. If it is
    /// `None` although the operation names a session, the session has expired.
    #[inline(always)]
    pub(super) fn admit(&mut self, entered: Option<Handle>, entry: &Entry) -> Admission {
        match (entry.request.session, entered) {
            (Some(Session { seq, .. }), Some(session)) => {
                self.sessions.admit_in(session, seq, entry.read_only)
            }
            (Some(_), None) => {
                guard!("request-of-ended-session");
                Admission::Expired
            }
            (None, _) => Admission::Execute,
        }
    }

    /// Lets the service begin an operation early, before the preceding entries are applied. Returns
    /// whether the service has begun it.
    pub(super) fn begin(
        &mut self,
        number: u64,
        time: Instant,
        entry: &Entry,
        body: &Bytes,
    ) -> bool {
        let class = if entry.read_only {
            Class::Read
        } else {
            Class::Write
        };
        let context = self.context(number, time, self.sessions.caller(&entry.request));
        catch(|| self.service.begin(body, &context, class)).unwrap_or(false)
    }

    /// Lets the service execute a write.
    #[inline(always)]
    pub(super) fn write(
        &mut self,
        context: QueryContext,
        body: &Bytes,
        reply: &mut Reply,
    ) -> Result<(), Panic> {
        catch(|| {
            self.service
                .apply(body, &mut Context::new(context, &mut self.effects), reply)
        })
        .map_err(|message| Panic {
            cause: Cause::Write,
            message,
        })
    }

    /// Writes the reply that is stored under the request's idempotency key, and returns whether
    /// there is one. The leader may have refused the request because decoding it panics.
    pub(super) fn repeat_reply(
        &self,
        body: &[u8],
        context: &QueryContext,
        reply: &mut Reply,
    ) -> bool {
        catch(|| self.service.repeat_reply(body, context, reply)).unwrap_or(false)
    }

    /// Merges `effects`, the timers and the messages to clients that a write has produced, into the
    /// replicated state. A worker thread has executed that write on these `partitions` of the
    /// service's state. Of the timers, `effects` contains only the earliest of each partition.
    pub(super) fn take_effects(
        &mut self,
        partitions: impl Iterator<Item = u64>,
        effects: &mut Effects,
    ) {
        for partition in partitions {
            self.effects
                .timers
                .follow(partition, effects.timers.get(partition));
        }
        self.effects.messages.append(&mut effects.messages);
    }

    /// Caches the reply to a write for retransmissions, and adds it to the state hash.
    #[inline(always)]
    pub(super) fn record_reply(
        &mut self,
        entered: Option<Handle>,
        operation: &Committed,
        reply: &Reply,
    ) {
        let index = operation.index;
        let status = status_of(reply);
        let body = reply.as_bytes();
        let cached = match (entered, operation.entry.request.session) {
            (Some(session), Some(Session { seq, .. })) => {
                self.sessions.record_in(session, (seq, index), status, body)
            }
            _ => None,
        };
        let hash = cached.unwrap_or_else(|| uncached_hash(index, body));
        self.replies_hash = self.replies_hash.wrapping_add(hash);
    }

    /// Whether the current entry has caused messages to clients that `post` has not numbered and
    /// queued yet.
    #[inline]
    pub(super) fn has_new_messages(&self) -> bool {
        !self.effects.messages.is_empty()
    }

    /// Assigns sequence numbers to the messages that the service produced for clients while
    /// executing the entry at `index`. Keeps the messages until the clients acknowledge them.
    /// `deliver` sends them, and is `Some` only on the node that was chosen to reply to the entry
    /// (docs/internals/protocol/services.md#events).
    #[inline(never)]
    pub(super) fn post(
        &mut self,
        index: LogIndex,
        counters: &mut ApplierCounters,
        mut deliver: Option<&mut Deliver<'_>>,
    ) {
        for (ClientId(client), body) in std::mem::take(&mut self.effects.messages) {
            // The end of a hidden session is not reported, so its messages would stay for ever.
            let Some(receiver) = self
                .sessions
                .owner(client)
                .filter(|_| !self.sessions.is_hidden(client))
            else {
                counters.messages_without_session += 1;
                continue;
            };
            let body = Some(body).filter(|body| body.len() <= self.settings.reply_max);
            counters.messages_too_long += u64::from(body.is_none());
            // A client of an earlier version might misread the message, so it misses it instead.
            let body = body.filter(|_| {
                !guard!(
                    "message-to-unfit-client",
                    !self.sessions.compatibility(client).fits()
                )
            });
            let bytes_max = super::message_bytes_max(self.settings.reply_max);
            counters.messages_dropped += self.unacknowledged.push(client, index, body, bytes_max);
            // The client may acknowledge the message before the next digest.
            self.replies_hash = self.replies_hash.wrapping_add(self.unacknowledged.hash());
            if let Some(deliver) = &mut deliver
                && let Some(message) = self.unacknowledged.first_copy(client)
            {
                deliver(&message, receiver);
                counters.messages_sent += 1;
            }
        }
    }

    /// Asks clients which of the service's unacknowledged messages they have received. Only clients
    /// whose probe is due at the local time `now` are asked. With `all`, a probe is due for every
    /// client with unacknowledged messages.
    pub(super) fn probe(
        &mut self,
        now: Instant,
        all: bool,
        counters: &mut ApplierCounters,
        deliver: &mut Deliver<'_>,
    ) {
        self.unacknowledged
            .probe(now, all, PROBES_MAX, &mut |probe| {
                if let Some(receiver) = self.sessions.owner(probe.client) {
                    deliver(probe, receiver);
                    counters.message_probes_sent += 1;
                }
            });
    }

    /// Retransmits the service's messages that a client's SACK reports as missing. Does nothing
    /// unless the session `client` belongs to the authentication key with the id `key`. The
    /// messages go to the session's address as recorded in the log, not to the SACK's source.
    pub(super) fn retransmit(
        &mut self,
        now: Instant,
        (client, key): (u64, u32),
        sack: (u32, &Sack),
        rounds_after: Option<u64>,
        deliver: &mut Deliver<'_>,
    ) {
        let Some(receiver) = self
            .sessions
            .owner(client)
            .filter(|(_, owner)| *owner == key)
        else {
            return;
        };
        self.unacknowledged
            .retransmit(now, client, sack, rounds_after, &mut |message| {
                deliver(message, receiver)
            });
    }

    /// Hash of the whole state; `None` if the service has no state hash.
    pub(super) fn state_hash(&self) -> Option<u64> {
        self.hash_of_service()
            .map(|service| mix(&[service, self.hash_without_service()]))
    }

    /// Returns the service's own state hash. `None` if it has none, or panics while computing it.
    /// Such a panic would otherwise stop every replica, also after each restart.
    fn hash_of_service(&self) -> Option<u64> {
        catch(|| self.service.state_hash()).ok()?
    }

    /// Returns a summary of the service's key-value tables, including their hash. Returns `None`
    /// unless replicas compare this hash to detect divergence.
    ///
    /// Replicas always compare it while the cluster runs an older version of the service than this
    /// program contains. In that case the service's own state hash is unsuitable, because it may
    /// cover fields that the older version lacks.
    fn tables(&self) -> Option<Summary> {
        catch(|| self.service.tables(self.is_ahead())).ok()?
    }

    fn is_ahead(&self) -> bool {
        (1..self.program).contains(&self.settings.service_version())
    }

    /// Describes a key-value pair in the service's tables that an older program, built for the
    /// cluster's active service version, could not decode. `None` if there is no such pair, or if
    /// this program is not newer than that version.
    pub(super) fn premature_pair(&self) -> Option<String> {
        self.is_ahead().then(|| self.tables()?.premature)?
    }

    /// Returns the state hashes that replicas compare to detect divergence. The second value
    /// matters while this program is newer than the cluster's active service version. It describes
    /// a table row that a program of that version could not decode, if there is one (a [premature
    /// pair](Self::premature_pair)).
    pub(super) fn digest(&self) -> (StateDigest, Option<String>) {
        let tables = self.tables();
        let digest = StateDigest {
            index: self.applied,
            version: self.settings.service_version(),
            replies: self.hash_without_service(),
            state: tables
                .as_ref()
                .map(|tables| tables.hash)
                .or_else(|| self.hash_of_service()),
            is_of_tables: tables.is_some(),
        };
        (digest, tables.and_then(|tables| tables.premature))
    }

    fn hash_without_service(&self) -> u64 {
        let clock = [self.clock.zero, self.clock.floor].map(UnixTime::as_nanos);
        let pending = mix(&[
            self.effects.timers.hash(),
            self.unacknowledged.hash(),
            clock[0],
            clock[1],
        ]);
        let tokens = self
            .numbering
            .hash(self.applied, self.settings.timeline)
            .wrapping_add(self.effects.tokens.hash());
        mix(&[
            self.sessions.hash(),
            self.number(),
            self.settings_hash.wrapping_add(tokens),
            pending,
            self.replies_hash,
        ])
    }

    /// Returns a copy of the whole replicated state, which another thread can write as a snapshot.
    ///
    /// `origin` is stored in the copy, for use if the copy is saved incrementally. It holds two
    /// counters: the bytes changed in the service's tables so far, and the number of times that the
    /// state was replaced.
    pub(super) fn freeze(&self, origin: (u64, u64)) -> Frozen {
        let sections = Sections {
            applied: self.applied,
            numbering: self.numbering,
            tokens: self.effects.tokens.clone(),
            settings: self.settings.clone(),
            sessions: self.sessions.clone(),
            clock: self.clock,
            timers: self.effects.timers.clone(),
            unacknowledged: self.unacknowledged.clone(),
            replies_hash: self.replies_hash,
        };
        Frozen::new(
            Head {
                sections,
                hash: self.state_hash(),
                program: self.program,
            },
            &*self.service,
            origin,
        )
    }

    /// Replaces the replicated state with the contents of a snapshot. `head` is the start of the
    /// snapshot, which the caller has already read. `from` supplies the rest: the service's tables,
    /// and a reader of its serialized state. After an error the state is unspecified.
    pub(super) fn restore(
        &mut self,
        head: Head,
        from: (Vec<ByteTable>, &mut dyn Read),
    ) -> Result<(), RestoreError> {
        catch(|| self.service.follow(&head.sections.settings.service))
            .map_err(RestoreError::Service)?;
        frozen::read_service(from, &mut *self.service)?;
        self.install(head.sections);
        // Another version of the service may compute another hash for the same state.
        match (
            self.state_hash(),
            head.hash.filter(|_| head.program == self.program),
        ) {
            (Some(found), Some(expected)) if found != expected => {
                Err(RestoreError::StateHash { found, expected })
            }
            _ => Ok(()),
        }
    }

    /// Returns the service, and drops the rest of the replicated state.
    pub(super) fn into_service(self) -> Box<dyn Machine> {
        self.service
    }

    /// Returns to the state before the first entry. The error says why the service cannot.
    pub(super) fn reset(&mut self) -> Result<(), String> {
        let state = self
            .initial
            .0
            .as_ref()
            .ok_or("it could not write that state")?;
        catch(|| self.service.follow(&self.initial.1.service))?;
        catch(|| self.service.restore_from(&mut &state[..]))??;
        self.install(Sections::empty(self.initial.1.clone()));
        Ok(())
    }

    fn install(&mut self, sections: Sections) {
        let Sections {
            applied,
            numbering,
            tokens,
            settings,
            sessions,
            clock,
            timers,
            unacknowledged,
            replies_hash,
        } = sections;
        (self.applied, self.sessions, self.clock) = (applied, sessions, clock);
        (self.numbering, self.is_in_bundle) = (numbering, false);
        (self.unacknowledged, self.replies_hash) = (unacknowledged, replies_hash);
        self.effects.timers = timers;
        self.effects.tokens = tokens;
        self.effects.messages.clear();
        self.adopt(settings);
    }

    /// Checks the invariants that hold between two entries. Returns the first violated one.
    pub(super) fn check(&self) -> Result<(), String> {
        self.sessions.check()?;
        self.effects.timers.check()?;
        self.unacknowledged.check()?;
        invariant!(
            !self.has_new_messages(),
            "the messages of an entry are posted with that entry"
        );
        invariant!(
            !self.sessions.has_ended(),
            "the service learns of an ended session with the same entry"
        );
        let are_open = self
            .unacknowledged
            .clients()
            .all(|client| self.sessions.owner(client).is_some());
        invariant!(are_open, "only open sessions have unacknowledged messages");
        Ok(())
    }
}

fn seed_of(settings: &Settings) -> Seed {
    Seed::OfCluster(mix(&[settings.cluster.0, settings.seed]))
}

#[inline(never)]
fn uncached_hash(index: LogIndex, reply: &[u8]) -> u64 {
    mix(&[index, mix_bytes(reply)])
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Arc;

    use super::*;
    use crate::log::entry::EntryKind;
    use crate::service::SessionEnd;
    use crate::service::{IntoStateMachine, Service, SnapshotView};

    /// Greets each new session with a message and a timer. The timer panics.
    #[derive(Default, serde::Serialize, serde::Deserialize)]
    struct Greeter;

    impl Service for Greeter {
        unit_requests!();

        fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
            context.send(client, &());
            context.set_timer(client.0, DUE).unwrap();
        }

        fn timer(&mut self, _: u64, _: &mut Context<'_>) {
            panic!("too late");
        }
    }

    const DUE: Instant = Instant::from_nanos(500);

    fn new() -> Replicated {
        Replicated::new(
            Greeter.into_state_machine().into(),
            Settings::default(),
            Format::NEWEST,
        )
    }

    /// The state after one entry, which has opened a session.
    fn greeted() -> Replicated {
        let mut state = new();
        let turn = Turn {
            index: 1,
            time: state.begin_entry(1, Instant::ZERO),
            is_skipped: false,
        };
        state.open_session(
            1,
            &Entry {
                kind: EntryKind::SessionOpen,
                ..Entry::term_start()
            },
            Compatibility::default(),
        );
        state.announce_session(turn, 1).unwrap();
        assert!(state.check().is_err(), "the greeting is not posted yet");
        state.post(1, &mut ApplierCounters::default(), None);
        state.end_part(Part::WHOLE);
        assert_eq!(state.check(), Ok(()));
        state
    }

    #[test]
    fn a_snapshot_carries_the_whole_state_and_a_reset_drops_it() {
        let mut original = greeted();
        let mut restored = new();
        let mut bytes = Vec::new();
        Box::new(original.freeze((0, 0))).write(&mut bytes).unwrap();
        let from = &mut &bytes[..];
        let (tables, version) = frozen::read_tables(from, &Default::default()).unwrap();
        let head = Head::read((version, from), 0, |service| original.check_fit(service)).unwrap();
        restored.restore(head, (tables, from)).unwrap();
        assert_eq!(
            (restored.digest(), restored.apply_report()),
            (original.digest(), original.apply_report())
        );
        assert!(
            restored.apply_report().has_messages
                && restored.apply_report().due == DUE
                && restored.check().is_ok()
        );
        restored.reset().unwrap();
        assert_eq!(
            (restored.digest(), restored.apply_report()),
            (new().digest(), ApplyReport::default())
        );
    }

    /// A set of seats. It cannot be serialized while it contains [`UNLUCKY`].
    #[derive(serde::Deserialize)]
    struct Seats(HashSet<u32>);

    const UNLUCKY: u32 = 1313;

    impl serde::Serialize for Seats {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            assert!(!self.0.contains(&UNLUCKY), "this seat cannot be serialized");
            serializer.serialize_newtype_struct("Seats", &self.0)
        }
    }

    impl Service for Seats {
        unit_requests!();
    }

    fn with_seats(seats: impl IntoIterator<Item = u32>) -> Replicated {
        let service = Seats(seats.into_iter().collect()).into_state_machine();
        Replicated::new(service.into(), Settings::default(), Format::NEWEST)
    }

    /// Applies the settings of a new cluster, and returns the hash that all builds compare.
    fn found_cluster(state: &mut Replicated) -> u64 {
        let service = Arc::clone(state.service.versions("seats").unwrap().own());
        state
            .change_settings(
                1,
                Settings {
                    service,
                    ..Settings::default()
                },
            )
            .unwrap();
        state.digest().0.replies
    }

    #[test]
    fn the_hash_covers_the_initial_state_but_not_the_order_of_a_hash_set() {
        let hash = found_cluster(&mut with_seats(0..200));
        assert_eq!(found_cluster(&mut with_seats((0..200).rev())), hash);
        assert_ne!(found_cluster(&mut with_seats(1..201)), hash);
    }

    #[test]
    fn the_initial_state_counts_once_also_after_a_reset() {
        let mut state = with_seats(0..200);
        let hash = found_cluster(&mut state);
        assert_eq!(
            found_cluster(&mut state),
            hash,
            "later settings add nothing"
        );

        state.reset().unwrap();
        assert_eq!(found_cluster(&mut state), hash);
    }

    #[test]
    fn an_initial_state_that_cannot_be_serialized_adds_nothing() {
        let mut state = with_seats([UNLUCKY]);
        found_cluster(&mut state);
        assert_eq!(state.replies_hash, 0);
    }

    #[test]
    fn a_due_timer_runs_unless_its_entry_is_skipped() {
        for is_skipped in [false, true] {
            let mut state = greeted();
            let turn = Turn {
                index: 2,
                time: state.begin_entry(2, DUE),
                is_skipped,
            };
            let cause = state
                .call_back(turn, &mut ApplierCounters::default())
                .err()
                .map(|panic| panic.cause);
            assert_eq!(
                (cause, state.timers().len()),
                ((!is_skipped).then_some(Cause::Timer), 0)
            );
        }
    }

    /// The service is never told the id of such a session, but a request can name it.
    #[test]
    fn an_anonymous_session_gets_no_messages() {
        let mut state = new();
        let mut counters = ApplierCounters::default();
        let terms = SessionTerms {
            is_anonymous: true,
            ..SessionTerms::of(None)
        };
        state
            .sessions
            .open_with_terms(1, Instant::ZERO, (Address::NONE, 0), terms);
        state.effects.messages.push((ClientId(1), Bytes::new()));
        state.post(2, &mut counters, None);
        assert_eq!(
            (
                counters.messages_without_session,
                state.unacknowledged().fill()
            ),
            (1, (0, 0))
        );
    }

    #[test]
    fn the_messages_of_a_session_end_with_it() {
        let mut state = greeted();
        state.sessions.close(1, SessionEnd::Closed);
        assert!(state.check().is_err());
        let turn = Turn {
            index: 2,
            time: Instant::ZERO,
            is_skipped: false,
        };
        state
            .close_sessions(turn, &mut ApplierCounters::default())
            .unwrap();
        assert_eq!(
            (state.check(), state.unacknowledged().fill()),
            (Ok(()), (0, 0))
        );
    }
}
