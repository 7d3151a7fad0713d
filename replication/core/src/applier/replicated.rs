use std::io::Read;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::wire::{MESSAGE_COST, Sack, Session, SessionTerms};
use r2p2::{Handle, Instant};

use super::beacon::{Beacon, CallId, Running, show};
use super::containment::{Containment, Fate};
use super::digests::{FieldDigest, StateDigest};
use super::failure::{Cause, Panic};
use super::fingerprint::fingerprint;
use super::frozen::{self, Frozen, Head, Sections, StoreVersion};
use super::numbering::Numbering;
use super::reply_writer::status_of;
use super::unacknowledged::{Outgoing, Unacknowledged};
use super::{ApplierCounters, Committed, Part, TimerRun};
use crate::Format;
use crate::id::LogIndex;
use crate::log::entry::{Entry, RequestHead};
use crate::log::quota::Quota;
use crate::log::settings::{Settings, Skip};
use crate::log::tick_entry::SessionUpdate;
use crate::mixing::{mix, mix_bytes};
use crate::panics::catch;
use crate::restore::RestoreError;
use crate::service::events::{is_forgotten, message_bytes_max};
use crate::service::table::{ByteTable, Summary};
use crate::service::time_use::Observer;
use crate::service::trail::{Trail, Trigger};
use crate::service::{
    AgreedClock, Caller, Class, ClientId, Context, Descriptor, Effects, Machine, Partitions,
    QueryContext, Reply, Seed, SessionEnd, Timeline, Timers, UnixTime,
};
use crate::session::{Admission, Compatibility, Sender, SessionTable};

const PROBES_PER_BATCH_MAX: usize = 256;

/// A callback that always fails leaves one retry per session, and each try costs a verdict. So
/// after a failed try, all others wait this long. The pause is stored under an id that no client
/// has.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE_ID: u64 = 0;

/// The session callbacks, by their number in `retries`. `None` stands for a new session.
const SESSION_CALLBACKS: [Option<SessionEnd>; 4] = [
    None,
    Some(SessionEnd::Closed),
    Some(SessionEnd::Expired),
    Some(SessionEnd::Evicted),
];

/// The second argument is the client's address and key.
pub(super) type Deliver<'a> = dyn FnMut(&Outgoing<'_>, Sender) + 'a;

/// The service and everything else that goes into a snapshot. It depends only on the log.
#[derive(Debug)]
pub(super) struct Replicated {
    service: Box<dyn Machine>,
    build_version: u32,
    newest_format: Format,
    applied: LogIndex,
    numbering: Numbering,
    /// The last entry that may have changed the service's state. A restore moves it up, so unlike
    /// the rest, it may differ between replicas.
    changed_at: LogIndex,
    is_in_bundle: bool,
    settings: Settings,
    /// 0 until a log entry has supplied the settings.
    settings_hash: u64,
    /// Derived from `settings`, like the next two fields, because every call's context has them.
    quota_bytes: u64,
    key_budget: Option<NonZeroU64>,
    seed: Seed,
    sessions: SessionTable,
    effects: Effects,
    /// The session callbacks that have failed or were deferred. The id is the client's, and the
    /// mask an index into [`SESSION_CALLBACKS`].
    retries: Timers,
    /// Empty between entries, except while halted.
    containment: Containment,
    beacon: Option<Arc<dyn Beacon>>,
    unacknowledged: Unacknowledged,
    clock: AgreedClock,
    /// Running sum of the hashes of all write replies and events, plus a typed service's initial
    /// fingerprint. Detects divergence even if the service doesn't hash its own state.
    replies_hash: u64,
    /// Kept for resets. `None` if serialization failed, in which case a reset requires a restart.
    initial_state: Option<Vec<u8>>,
    initial_settings: Settings,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct EntryContext {
    pub(super) index: LogIndex,
    /// The entry's log time, clamped so that it never goes backwards.
    pub(super) time: Instant,
    /// The calls that the cluster has dropped.
    pub(super) verdict: Skip,
    /// Whether the entry follows format 2, in which a panic only fails its call.
    pub(super) contains_panics: bool,
    pub(super) is_tick: bool,
}

impl EntryContext {
    /// Whether an operator has dropped all of the entry's callbacks, as only format 1 does.
    fn skips_callbacks(self) -> bool {
        !self.contains_panics && self.verdict.contains(Skip::CALLBACKS)
    }
}

/// What the node needs to know about the applied state, for example to schedule timers and probes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ApplyReport {
    /// Log time at which the next session expires, or [`Instant::FAR_FUTURE`].
    pub next_expiry: Instant,
    /// Log time at which the next timer is due, or [`Instant::FAR_FUTURE`].
    pub next_timer: Instant,
    /// The last tick that could fire timers.
    pub timer_run: TimerRun,
    /// The replicated wall clock.
    pub clock: AgreedClock,
    /// Whether any events are unacknowledged.
    pub has_messages: bool,
    /// Fencing tokens used by bundles and callbacks, beyond one per entry.
    pub token_surplus: u64,
    /// Bytes of table changes since this node started.
    pub table_growth: u64,
    /// Table bytes that count against the quota. May differ between replicas, because workers can
    /// run ahead of the applied index.
    pub table_usage: u64,
    /// Whether recent table lookups had to wait for the disk.
    pub is_cold: bool,
}

impl ApplyReport {
    /// Whether the node, which last saw `before`, needs this report immediately. A later deadline
    /// can wait, because the node wakes up early anyway.
    pub fn is_urgent_after(&self, before: &Self) -> bool {
        self.next_expiry < before.next_expiry
            || self.next_timer < before.next_timer
            || self.clock != before.clock
            || self.has_messages != before.has_messages
    }
}

impl Default for ApplyReport {
    fn default() -> Self {
        Self {
            next_expiry: Instant::FAR_FUTURE,
            next_timer: Instant::FAR_FUTURE,
            timer_run: TimerRun::default(),
            clock: AgreedClock::default(),
            has_messages: false,
            token_surplus: 0,
            table_growth: 0,
            table_usage: 0,
            is_cold: false,
        }
    }
}

impl Replicated {
    pub(super) fn new(service: Box<dyn Machine>, settings: Settings, format: Format) -> Self {
        let serialize = || {
            let mut state = Vec::new();
            service.view().write(&mut state).map(|()| state)
        };

        Self {
            initial_state: catch(serialize).ok().and_then(Result::ok),
            initial_settings: settings.clone(),
            build_version: service.version(),
            newest_format: format,
            service,
            applied: 0,
            changed_at: 0,
            numbering: Numbering::without_bundles(0, settings.timeline),
            is_in_bundle: false,
            sessions: SessionTable::new(settings.sessions),
            quota_bytes: settings.table_quota().bytes(),
            key_budget: settings.key_budget(),
            seed: seed_of(&settings),
            settings,
            settings_hash: 0,
            effects: Effects::default(),
            retries: Timers::default(),
            containment: Containment::default(),
            beacon: None,
            unacknowledged: Unacknowledged::default(),
            clock: AgreedClock::default(),
            replies_hash: 0,
        }
    }

    #[inline]
    pub(super) fn applied(&self) -> LogIndex {
        self.applied
    }

    #[inline]
    pub(super) fn changed_at(&self) -> LogIndex {
        self.changed_at
    }

    /// [Number](Numbering) of the last operation, which the service sees instead of the log index.
    #[inline]
    pub(super) fn last_number(&self) -> u64 {
        self.numbering.last()
    }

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

    pub(super) fn partitions(&mut self) -> Option<&mut dyn Partitions> {
        self.service.partitions()
    }

    pub(super) fn apply_report(&mut self) -> ApplyReport {
        let surplus = self
            .numbering
            .token_surplus(self.applied, self.settings.timeline);
        ApplyReport {
            next_expiry: self.next_expiry(),
            next_timer: self.next_timer(),
            timer_run: TimerRun::default(),
            clock: self.clock,
            has_messages: self.unacknowledged.has_unacknowledged(),
            token_surplus: surplus,
            is_cold: false,
            table_growth: 0,
            table_usage: 0,
        }
    }

    fn next_timer(&self) -> Instant {
        let or_never = |due: Option<Instant>| due.unwrap_or(Instant::FAR_FUTURE);
        or_never(self.effects.timers.next()).min(or_never(self.next_retry()))
    }

    #[inline]
    pub(super) fn containment(&self) -> &Containment {
        &self.containment
    }

    #[inline]
    pub(super) fn containment_mut(&mut self) -> &mut Containment {
        &mut self.containment
    }

    pub(super) fn set_beacon(&mut self, beacon: Arc<dyn Beacon>) {
        self.beacon = Some(beacon);
    }

    /// Whether a panic in the next entry only fails its call.
    #[inline]
    pub(super) fn contains_panics(&self) -> bool {
        self.key_budget.is_some()
    }

    /// Describes a write of the current settings to a beacon.
    #[inline]
    pub(super) fn running(&self, index: LogIndex, position: u8) -> Running {
        if self.contains_panics() {
            Running::Write(CallId::operation(index, position))
        } else {
            Running::Unlimited(index)
        }
    }

    /// Notes the panic of a call that has been marked as failed. Fails unless the entry can go on.
    #[cold]
    pub(super) fn contain(&mut self, position: u8, mut panic: Panic) -> Result<(), Panic> {
        panic.is_contained = true;
        self.containment.note_panic(position, panic.clone());
        if self.service.has_rolled_back() {
            Ok(())
        } else {
            Err(panic)
        }
    }

    /// Has the effect of a write that fails. A panic here would also have ended that write early.
    pub(super) fn omit_write(&mut self, context: &QueryContext, body: &Bytes) {
        _ = catch(|| self.service.omit(body, context));
    }

    pub(super) fn record_busy_time(&mut self, duration: Duration) {
        self.service.record_busy_time(duration);
    }

    pub(super) fn next_expiry(&mut self) -> Instant {
        self.sessions.next_expiry().unwrap_or(Instant::FAR_FUTURE)
    }

    /// Builds the context that the service sees for operation `number`.
    pub(super) fn context(&self, number: u64, now: Instant, caller: Caller) -> QueryContext {
        // In `unreplicated` mode, the build's own version is active.
        let version = if self.has_logged_settings() {
            self.settings.service_version()
        } else {
            self.build_version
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
            quota: self.quota_bytes,
            key_budget: self.key_budget,
            reply_max: self.settings.reply_max as u32,
            observer: Observer::NONE,
        }
    }

    pub(super) fn has_logged_settings(&self) -> bool {
        self.settings.service_version() > 0
    }

    /// Expires sessions and returns the log time. That never decreases, although `time` may be 0 in
    /// a term's first entry, or anything in a corrupt message.
    pub(super) fn begin_entry(&mut self, index: LogIndex, time: Instant) -> Instant {
        assert_eq!(
            index,
            self.applied + 1,
            "entries are applied in the order of the log"
        );
        self.sessions.advance(time)
    }

    #[inline]
    pub(super) fn finish_operation(&mut self, part: Part) {
        if part.is_last || !mutated!(BundleSharesIndex) {
            self.numbering.advance();
        }
        if part.is_last {
            self.applied += 1;
            self.containment.begin_entry();
        }
        self.is_in_bundle = !part.is_last;
    }

    /// Reports expired sessions before an entry is applied.
    #[inline]
    pub(super) fn run_callbacks(
        &mut self,
        entry_context: EntryContext,
        counters: &mut ApplierCounters,
    ) -> Result<(), Panic> {
        if self.sessions.has_ended() {
            self.close_sessions(entry_context, counters)?;
        }
        Ok(())
    }

    /// Fires up to `count_max` due timers, and returns whether that limit left any behind.
    pub(super) fn fire_timers(
        &mut self,
        entry_context: EntryContext,
        count_max: u16,
        is_cold: impl Fn() -> bool,
        counters: &mut ApplierCounters,
    ) -> Result<bool, Panic> {
        let EntryContext {
            time: now,
            verdict: skip,
            contains_panics,
            ..
        } = entry_context;
        let mut has_prefetched = false;
        for position in 0..count_max {
            if entry_context.skips_callbacks()
                || (!contains_panics && skip.contains(Skip::timer(position)))
            {
                // After several skips of one tick, it's unclear which timer is to blame. None is
                // dropped then, and a faulty one panics again in the next tick.
                if skip == Skip::timer(position) {
                    self.drop_due_timer(entry_context);
                }
                return Ok(false);
            }
            if self.containment.defers_callbacks(true) {
                break;
            }

            // It may take a timer's own read to show that the tables are cold. Asking before every
            // timer would slow down cheap ones.
            if !has_prefetched && (position + 1).is_power_of_two() && is_cold() {
                has_prefetched = true;
                // Include the next tick's timers, so that the disk is busy while that tick commits.
                self.prefetch_timers(now, 2 * usize::from(count_max), counters);
            }

            let Some(timer) = self.effects.timers.first_due(now) else {
                if self.retry_session_callback(entry_context, counters)? {
                    continue;
                }
                return Ok(false);
            };
            let id = timer.id();
            self.effects.timers.cancel(id);

            counters.timers_fired += 1;
            let cause = (Cause::Timer(position), Trigger::Timer(id, None), true);
            let fate = self.run_callback(entry_context, cause, counters, |service, context| {
                service.timer(timer.id_for_service(), context)
            })?;
            if fate == Fate::Fail {
                let timers = &mut self.effects.timers;
                match self.service.partitions() {
                    Some(partitions) => {
                        let failed = partitions.postpone_timer(id, now, timers);
                        if let Some((failed, (trail, _))) = failed.zip(self.effects.trail()) {
                            trail.name_timer(failed, id);
                        }
                    }
                    None => timers.postpone(timer, now),
                }
            }
        }

        if mutated!(TimerSkipped) {
            self.drop_due_timer(entry_context);
        }
        Ok(self.next_timer() <= now)
    }

    #[cold]
    fn prefetch_timers(&self, now: Instant, count_max: usize, counters: &mut ApplierCounters) {
        let due = self.effects.timers.iter().take_while(|(at, _)| *at <= now);
        for (_, id) in due.take(count_max) {
            counters.record_prefetch(catch(|| self.service.prefetch_timer(id)));
        }
    }

    #[cold]
    fn drop_due_timer(&mut self, EntryContext { index, time, .. }: EntryContext) {
        let timers = &mut self.effects.timers;
        let mut id = timers.take_due(time);
        if let Some(partitions) = self.service.partitions() {
            id = id.and_then(|wakeup| partitions.drop_timer(wakeup, timers));
        }
        tracing::warn!(index, id, "dropped a timer at the operator's request");
    }

    /// The number of pending timers. No write may be running on a worker.
    pub(super) fn timer_count(&mut self) -> usize {
        match self.service.partitions() {
            Some(partitions) => partitions.timer_count(),
            None => self.effects.timers.len(),
        }
    }

    /// Notifies the service of closed sessions and drops their unacknowledged events.
    pub(super) fn close_sessions(
        &mut self,
        entry_context: EntryContext,
        counters: &mut ApplierCounters,
    ) -> Result<(), Panic> {
        while let Some((client, reason)) = self.sessions.take_ended() {
            self.unacknowledged.remove_session(client);
            counters.sessions_ended += 1;
            // The service needn't hear of the start of a session that is over.
            self.retries.cancel(client);
            self.run_session_callback(entry_context, (client, Some(reason)), true, counters)?;
        }
        Ok(())
    }

    /// Opens a session, possibly evicting another, and returns its id.
    pub(super) fn open_session(
        &mut self,
        index: LogIndex,
        entry: &Entry,
        compatibility: Compatibility,
    ) -> u64 {
        let id = self.sessions.open_with_terms(
            index,
            entry.time,
            Sender::of(&entry.request),
            SessionTerms::of(entry.request.session),
        );
        self.sessions.set_compatibility(id, compatibility);
        id
    }

    pub(super) fn notify_session_opened(
        &mut self,
        entry_context: EntryContext,
        client: u64,
        counters: &mut ApplierCounters,
    ) -> Result<(), Panic> {
        // The service never sees an anonymous session, and sees an incompatible one only once an
        // upgrade makes it compatible.
        if self.sessions.is_hidden(client) {
            return Ok(());
        }
        // An entry that opens a session has no operation, so its callback takes the entry's own
        // token. Later requests therefore know their tokens without waiting for it.
        self.run_session_callback(entry_context, (client, None), false, counters)
            .map(drop)
    }

    /// Tells the service of a session's start or `end`, or arranges for a later tick to do so.
    fn run_session_callback(
        &mut self,
        entry_context: EntryContext,
        (client, end): (u64, Option<SessionEnd>),
        takes_token: bool,
        counters: &mut ApplierCounters,
    ) -> Result<Fate, Panic> {
        let (cause, trigger) = match end {
            Some(end) => (
                Cause::SessionEnd,
                Trigger::SessionClosed(ClientId(client), end),
            ),
            None => (
                Cause::SessionStart,
                Trigger::SessionOpened(ClientId(client)),
            ),
        };
        let callback = |service: &mut dyn Machine, context: &mut Context<'_>| match end {
            Some(reason) => service.session_closed(ClientId(client), reason, context),
            None => service.session_opened(ClientId(client), context),
        };
        let fate = self.run_callback(
            entry_context,
            (cause, trigger, takes_token),
            counters,
            callback,
        )?;
        if fate == Fate::Run {
            return Ok(fate);
        }

        let now = entry_context.time;
        let kind = SESSION_CALLBACKS.iter().position(|it| *it == end);
        let kind = kind.expect("all reasons are listed") as u64;
        if self.retries.set_with_mask(client, now, kind).is_err() {
            counters.callbacks_dropped += 1;
        } else if fate == Fate::Fail {
            self.retries.postpone(self.retries.save(client), now);
        }
        Ok(fate)
    }

    /// Runs a session callback that is due for another try, and returns whether there was one.
    fn retry_session_callback(
        &mut self,
        entry_context: EntryContext,
        counters: &mut ApplierCounters,
    ) -> Result<bool, Panic> {
        let now = entry_context.time;
        if self.next_retry().is_none_or(|due| due > now) {
            return Ok(false);
        }
        self.retries.cancel(RETRY_PAUSE_ID);
        let Some(retry) = self.retries.first_due(now) else {
            return Ok(false);
        };

        let end = SESSION_CALLBACKS[retry.mask() as usize % SESSION_CALLBACKS.len()];
        self.retries.cancel(retry.id());
        let fate = self.run_session_callback(entry_context, (retry.id(), end), true, counters)?;
        if fate == Fate::Fail {
            // The delay grows with the time since the first failure.
            self.retries.postpone(retry, now);
            _ = self.retries.set(RETRY_PAUSE_ID, now + RETRY_PAUSE);
        }
        Ok(true)
    }

    fn next_retry(&self) -> Option<Instant> {
        self.retries.get(RETRY_PAUSE_ID).or(self.retries.next())
    }

    /// After an upgrade, announces the sessions that have become compatible for the first time.
    pub(super) fn recheck_sessions(
        &mut self,
        entry_context: EntryContext,
        previous: &Descriptor,
        counters: &mut ApplierCounters,
    ) -> Result<(), Panic> {
        if *previous == *self.settings.service {
            return Ok(());
        }

        let newly_compatible = self
            .sessions
            .change_version(previous, &self.settings.service);
        for client in newly_compatible {
            self.notify_session_opened(entry_context, client, counters)?;
            // One settings entry can announce many sessions, so unlike the callback of an entry
            // that opens one, they can't all use the entry's token.
            self.numbering.consume_token();
        }
        Ok(())
    }

    /// Runs a timer or session callback, and returns [`Fate::Run`] unless it must be tried again.
    fn run_callback(
        &mut self,
        entry_context: EntryContext,
        (cause, trigger, takes_token): (Cause, Trigger, bool),
        counters: &mut ApplierCounters,
        callback: impl FnOnce(&mut dyn Machine, &mut Context<'_>),
    ) -> Result<Fate, Panic> {
        let EntryContext {
            index,
            verdict,
            contains_panics,
            is_tick,
            ..
        } = entry_context;
        if entry_context.skips_callbacks() {
            return Ok(Fate::Run);
        }
        let (call, fate) = if contains_panics {
            self.containment
                .next_callback(index, verdict, is_tick, || Panic::given_up(cause))
        } else {
            (CallId::callback(index, 0), Fate::Run)
        };
        if fate == Fate::Defer {
            return Ok(fate);
        }

        let query_context = self.context(self.last_number() + 1, entry_context.time, Caller::NONE);
        if takes_token {
            self.numbering.consume_token();
        }
        if let Some((trail, events)) = self.effects.trail() {
            trail.begin_callback(trigger, events);
        }

        if fate == Fate::Run {
            let running = if contains_panics {
                Running::Write(call)
            } else {
                Running::Unlimited(index)
            };
            self.changed_at = index;
            let shown = self.beacon.as_deref().map(|it| (it, running, cause.name()));
            let mut context = Context::new(query_context, &mut self.effects);
            let run = || catch(|| callback(&mut *self.service, &mut context));
            let Err(message) = show(shown, run) else {
                if let Some((trail, events)) = self.effects.trail() {
                    trail.finish_callback(events);
                }
                return Ok(fate);
            };

            let panic = Panic::caught(cause, message);
            if !contains_panics || panic.is_local() {
                return Err(panic);
            }
            self.containment.fail_callback(call);
            self.contain(0, panic)?;
        }
        counters.callbacks_failed += 1;
        Ok(Fate::Fail)
    }

    /// Applies a keep-alive, acknowledgement or close.
    ///
    /// Returns whether the session was open.
    pub(super) fn update_session(&mut self, index: LogIndex, update: &SessionUpdate) -> bool {
        let sender = Sender::new(update.address, update.key, update.key_epoch);
        let is_open = self.sessions.keep_alive(update.client, index, sender);
        if !is_open {
            return false;
        }

        self.unacknowledged
            .acknowledge(update.client, update.acknowledged);
        if let Some(end) = update.end {
            self.sessions.close(update.client, end);
        }
        true
    }

    /// Sets the wall clock to `zero` plus the log time. It only moves backwards if `goes_back`.
    pub(super) fn correct_clock(
        &mut self,
        entry_context: EntryContext,
        zero: UnixTime,
        goes_back: bool,
    ) {
        // In `unreplicated` mode no settings entry starts a timeline, so each process starts one.
        if !self.has_logged_settings() && !self.clock.is_set() {
            let next = self
                .settings
                .timeline
                .next(entry_context.index, Instant::ZERO, zero);
            self.begin_timeline(next);
        }
        self.clock.correct(entry_context.time, zero, goes_back);

        let context = self.context(self.last_number() + 1, entry_context.time, Caller::NONE);
        self.service.wake_alarms(&context, &mut self.effects.timers);
    }

    /// Switches tokens and seeds if `settings` start a new timeline. Must run before the entry's
    /// callbacks, which could otherwise reuse tokens that the previous cluster issued.
    #[cold]
    pub(super) fn prepare_for_settings(&mut self, index: LogIndex, settings: &Settings) {
        if settings.timeline.begins_at(index) {
            guard!("callback-at-start-of-timeline", self.sessions.has_ended());
            tracing::debug!(
                index,
                cluster = %settings.cluster,
                sessions = self.sessions.len(),
                "starting a new timeline, which ends all sessions"
            );
            self.begin_timeline(settings.timeline);
            self.seed = seed_of(settings);

            // The old sessions end first, so that an overdue timer can't grant them anything.
            if !mutated!(SessionsOutliveTimeline) {
                guard!("sessions-outlive-restore", !self.sessions.is_empty());
                self.sessions.end_all();
            }
        }
    }

    fn begin_timeline(&mut self, next: Timeline) {
        self.numbering
            .switch_timeline(self.applied, self.settings.timeline, next);
        self.settings.timeline = next;
    }

    /// Applies a settings entry.
    ///
    /// Closes sessions that exceed the new limits or use a revoked key.
    pub(super) fn change_settings(&mut self, settings: Settings) -> Result<(), Panic> {
        self.changed_at = self.applied + 1;
        let beacon = self.beacon.clone();
        let running = Running::Unlimited(self.applied + 1);
        let shown = beacon
            .as_deref()
            .map(|it| (it, running, Cause::Upgrade.name()));
        show(shown, || self.change_version(&settings.service))
            .map_err(|message| Panic::caught(Cause::Upgrade, message))?;

        // Hash the initial state when the first version is activated, because only then do all
        // builds encode it alike. Untyped services are exempt, since they may serialize equal
        // states differently.
        if !self.has_logged_settings() && settings.service.is_typed() {
            let initial_hash = fingerprint(&*self.service).unwrap_or(0);
            self.replies_hash = self.replies_hash.wrapping_add(initial_hash);
        }

        // The limits come from the log rather than from this node's configuration, because all
        // replicas have to evict the same sessions at the same entry.
        if !mutated!(SettingsOfConfig) {
            self.sessions.set_limits(settings.sessions);
        }
        for revocation in &settings.revoked {
            // After an earlier revocation, the client may have been given a key of a later epoch.
            if !revocation.is_covered_by(&self.settings.revoked) {
                self.sessions.revoke(revocation.key());
            }
        }

        self.numbering
            .switch_timeline(self.applied, self.settings.timeline, settings.timeline);
        self.set_settings(settings);
        Ok(())
    }

    pub(super) fn set_quota(&mut self, quota: Quota) {
        verify!(
            !self.has_logged_settings(),
            "only an entry changes the settings of a group"
        );
        self.settings.quota = quota;
        self.quota_bytes = self.settings.table_quota().bytes();
    }

    pub(super) fn check_compatible(&self, active: &Descriptor) -> Result<(), RestoreError> {
        let versions = self
            .service
            .versions(active.name())
            .map_err(RestoreError::Service)?;
        Ok(versions.with_format(self.newest_format).check(active)?)
    }

    /// Activates version `to`, migrating the service's state if necessary.
    pub(super) fn change_version(&mut self, to: &Descriptor) -> Result<(), String> {
        assert!(
            to.version() <= self.build_version,
            "the node stops before activating a version that this build doesn't support"
        );

        match self.settings.service_version() {
            // No version is active yet, so there is nothing to migrate.
            0 => catch(|| self.service.set_active_version(to)),
            from if from < to.version() => {
                tracing::debug!(
                    applied = self.applied,
                    from,
                    to = to.version(),
                    "upgrading the service's state"
                );
                let query_context = self
                    .context(self.last_number() + 1, self.sessions.time(), Caller::NONE)
                    .with_version(to.version());
                self.numbering.consume_token();

                let mut context = Context::new(query_context, &mut self.effects);
                catch(|| self.service.upgrade(to, &mut context))?
            }
            _ => Ok(()),
        }
    }

    fn set_settings(&mut self, settings: Settings) {
        self.quota_bytes = settings.table_quota().bytes();
        self.key_budget = settings.key_budget();
        self.seed = seed_of(&settings);
        self.settings = settings;
        self.settings_hash = if self.has_logged_settings() {
            mix_bytes(&self.settings.emit())
        } else {
            0
        };
    }

    pub(super) fn enter_session(
        &mut self,
        index: LogIndex,
        request: &RequestHead,
    ) -> Option<Handle> {
        self.sessions
            .enter(request.session?, index, Sender::of(request))
    }

    /// Decides whether to execute the operation, and records its seq in the session.
    #[inline(always)]
    pub(super) fn admit(&mut self, session_handle: Option<Handle>, entry: &Entry) -> Admission {
        match (entry.request.session, session_handle) {
            (Some(_), Some(session))
                if entry.request.after != 0
                    && guard!(
                        "write-before-predecessor",
                        self.sessions.is_early(session, entry)
                    ) =>
            {
                Admission::Early
            }
            (Some(Session { seq, .. }), Some(session)) => {
                self.sessions.admit_in(session, seq, entry.read_only)
            }
            (Some(_), None) => {
                guard!("request-of-ended-session");
                Admission::Expired
            }
            // Without a session there is nothing to recognize a duplicate by.
            (None, _) => Admission::Execute,
        }
    }

    /// Returns whether the service accepted the operation.
    pub(super) fn begin_pipelined(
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

    #[inline(always)]
    pub(super) fn apply_write(
        &mut self,
        context: &QueryContext,
        body: &Bytes,
        reply: &mut Reply,
    ) -> Result<(), Panic> {
        self.changed_at = self.applied + 1;
        let mut context = Context::new(*context, &mut self.effects);
        catch(|| self.service.apply(body, &mut context, reply))
            .map_err(|message| Panic::caught(Cause::Write, message))
    }

    /// Writes the reply stored under the request's idempotency key, and returns whether there was
    /// one. A panic counts as `false`, since it may be why the leader refused the request.
    pub(super) fn repeat_reply(
        &self,
        body: &[u8],
        context: &QueryContext,
        reply: &mut Reply,
    ) -> bool {
        catch(|| self.service.repeat_reply(body, context, reply)).unwrap_or(false)
    }

    /// Merges the events of a write that ran on a worker, and the one `wakeup` that it can move.
    pub(super) fn merge_effects(&mut self, wakeup: u64, effects: &mut Effects) {
        self.changed_at = self.applied + 1;
        self.effects
            .timers
            .set_wakeup(wakeup, effects.timers.get(wakeup));
        self.effects.messages.append(&mut effects.messages);
    }

    /// Caches a write's reply for retransmissions and adds it to the reply hash.
    #[inline(always)]
    pub(super) fn record_reply(
        &mut self,
        session_handle: Option<Handle>,
        operation: &Committed,
        reply: &Reply,
    ) {
        let index = operation.index;
        let status = status_of(reply);
        let body = reply.cached(self.settings.service.format());
        let cached_hash = match (session_handle, operation.entry.request.session) {
            (Some(session), Some(Session { seq, .. })) => {
                self.sessions.record_in(session, (seq, index), status, body)
            }
            _ => None,
        };

        // A wrong reply may leave the cache before replicas next compare their state, so its hash
        // is added to a sum that never forgets it.
        let hash = cached_hash.unwrap_or_else(|| uncached_hash(index, body));
        self.replies_hash = self.replies_hash.wrapping_add(hash);
    }

    pub(super) fn take_trail(&mut self) -> Trail {
        self.effects.take_trail()
    }

    #[inline]
    pub(super) fn has_new_messages(&self) -> bool {
        !self.effects.messages.is_empty()
    }

    /// Numbers and queues the events of entry `index`, and sends them if `deliver` is given.
    #[inline(never)]
    pub(super) fn queue_events(
        &mut self,
        index: LogIndex,
        counters: &mut ApplierCounters,
        mut deliver: Option<&mut Deliver<'_>>,
    ) {
        let bytes_max = message_bytes_max(self.settings.reply_max);
        let limit = (bytes_max, self.settings.service.format());
        // Each packet has its own copy of the body, and none leaves before we return. Clients ask
        // for the remaining events, as far as those are kept.
        let mut sendable = bytes_max.saturating_mul(2);

        if let Some((trail, events)) = self.effects.trail() {
            trail.finish_entry(events);
        }
        for (ClientId(client), body) in std::mem::take(&mut self.effects.messages) {
            // The end of a hidden session isn't reported, so its events would stay forever.
            let receiver = match self.sessions.owner(client) {
                Some(receiver) if !self.sessions.is_hidden(client) => receiver,
                _ => {
                    counters.messages_without_session += 1;
                    continue;
                }
            };

            let body = if body.len() > self.settings.reply_max {
                // The event still takes a number, so that the client learns that it has missed one.
                counters.messages_too_long += 1;
                None
            } else if is_forgotten(&body) {
                counters.messages_dropped += 1;
                None
            } else if guard!(
                "message-to-unfit-client",
                !self.sessions.compatibility(client).is_compatible()
            ) {
                // An older client might misinterpret the event, so it sees a gap instead.
                None
            } else {
                Some(body)
            };

            counters.messages_dropped += self.unacknowledged.push(client, index, body, limit);
            // Hash the event now, because it may be acknowledged before the next digest.
            self.replies_hash = self.replies_hash.wrapping_add(self.unacknowledged.hash());

            if let Some(deliver) = &mut deliver
                && let Some(message) = self.unacknowledged.first_transmission(client)
                && let cost = message.body.map_or(0, <[u8]>::len) + MESSAGE_COST
                && let Some(rest) = sendable.checked_sub(cost)
            {
                sendable = rest;
                deliver(&message, receiver);
                counters.messages_sent += 1;
            }
        }
    }

    /// With `probe_all`, probes are sent even if they aren't due.
    pub(super) fn probe(
        &mut self,
        now: Instant,
        probe_all: bool,
        counters: &mut ApplierCounters,
        deliver: &mut Deliver<'_>,
    ) {
        self.unacknowledged
            .probe(now, probe_all, PROBES_PER_BATCH_MAX, &mut |probe| {
                if let Some(receiver) = self.sessions.owner(probe.client) {
                    deliver(probe, receiver);
                    counters.message_probes_sent += 1;
                }
            });
    }

    /// Resends the events that a SACK reports missing, provided that `key` owns the session.
    ///
    /// Missing events go to the address recorded in the log, not to the SACK's source.
    pub(super) fn retransmit(
        &mut self,
        now: Instant,
        client: u64,
        key: u64,
        sack: (u32, &Sack),
        initial_round: Option<u64>,
        deliver: &mut Deliver<'_>,
    ) {
        let Some(receiver) = self.sessions.owner(client) else {
            return;
        };
        // Anyone can guess a session id, and forged SACKs would use up that client's window and
        // retransmission budget.
        if receiver.key() != key {
            return;
        }

        self.unacknowledged
            .retransmit(now, client, sack, initial_round, &mut |message| {
                deliver(message, receiver)
            });
    }

    pub(super) fn state_hash(&self) -> Option<u64> {
        self.service_hash()
            .map(|service| mix(&[service, self.hash_without_service()]))
    }

    /// The service's own hash.
    ///
    /// A panic is ignored, or it would stop every replica on every restart.
    fn service_hash(&self) -> Option<u64> {
        catch(|| self.service.state_hash()).ok()?
    }

    /// Summarizes the tables, if replicas compare their hash. That is always so while this build is
    /// newer than the active version, because the service's own hash may then cover new fields.
    fn table_summary(&self) -> Option<Summary> {
        catch(|| self.service.tables(self.is_build_newer())).ok()?
    }

    fn is_build_newer(&self) -> bool {
        (1..self.build_version).contains(&self.settings.service_version())
    }

    pub(super) fn premature_row(&self) -> Option<String> {
        if !self.is_build_newer() {
            return None;
        }
        self.table_summary()?.premature
    }

    /// Returns the hashes that replicas compare, and any [premature row](Self::premature_row).
    pub(super) fn digest(&self) -> (StateDigest, Option<String>) {
        let tables = self.table_summary();
        let digest = StateDigest {
            index: self.applied,
            version: self.settings.service_version(),
            replies: self.hash_without_service(),
            state: match &tables {
                Some(tables) => Some(tables.hash),
                None => self.service_hash(),
            },
            is_table_hash: tables.is_some(),
            fields: FieldDigest::Skipped,
        };
        (digest, tables.and_then(|tables| tables.premature))
    }

    /// Takes as long as encoding the fields. Like the service's own hash, it ignores a panic.
    pub(super) fn field_digest(&self) -> FieldDigest {
        // Builds encode the state alike only once a version is active.
        if !self.has_logged_settings() {
            return FieldDigest::Skipped;
        }

        match catch(|| self.service.plain_fields()) {
            Ok(Some(bytes)) => FieldDigest::Hashed {
                hash: mix_bytes(&bytes),
                len: bytes.len(),
                is_binding: self.settings.has_format_2(),
            },
            Ok(None) | Err(_) => FieldDigest::Absent,
        }
    }

    fn hash_without_service(&self) -> u64 {
        let pending = mix(&[
            (self.effects.timers.timer_hash()).wrapping_sub(self.retries.timer_hash()),
            self.unacknowledged.hash(),
            self.clock.zero.as_nanos(),
            self.clock.floor.as_nanos(),
        ]);
        let tokens = self.numbering.hash(self.applied, self.settings.timeline);

        mix(&[
            self.sessions.hash(),
            self.last_number(),
            self.settings_hash.wrapping_add(tokens),
            pending,
            self.replies_hash,
        ])
    }

    pub(super) fn freeze(&self, origin: StoreVersion) -> Frozen {
        let sections = Sections {
            applied: self.applied,
            numbering: self.numbering,
            settings: self.settings.clone(),
            sessions: self.sessions.clone(),
            clock: self.clock,
            timers: self.effects.timers.clone(),
            retries: self.retries.clone(),
            unacknowledged: self.unacknowledged.clone(),
            replies_hash: self.replies_hash,
        };
        let head = Head {
            sections,
            hash: self.state_hash(),
            build_version: self.build_version,
        };
        Frozen::new(head, &*self.service, origin)
    }

    /// Restores from a snapshot's `head` and its remainder.
    ///
    /// On error, the state is unspecified.
    pub(super) fn restore(
        &mut self,
        head: Head,
        from: (Vec<ByteTable>, &mut dyn Read),
    ) -> Result<(), RestoreError> {
        // The snapshot is in the layout of its active version, which may be older than this build,
        // so the service has to know that version before it decodes anything.
        catch(|| {
            self.service
                .set_active_version(&head.sections.settings.service)
        })
        .map_err(RestoreError::Service)?;
        frozen::read_service(from, &mut *self.service)?;
        self.install_sections(head.sections);

        // Another version of the service may hash the same state differently.
        if let Some(found) = self.state_hash()
            && let Some(expected) = head.hash
            && head.build_version == self.build_version
            && found != expected
        {
            return Err(RestoreError::StateHash { found, expected });
        }
        Ok(())
    }

    pub(super) fn into_service(self) -> Box<dyn Machine> {
        self.service
    }

    pub(super) fn reset(&mut self) -> Result<(), String> {
        let state = self
            .initial_state
            .as_ref()
            .ok_or("it could not write that state")?;
        catch(|| {
            self.service
                .set_active_version(&self.initial_settings.service)
        })?;
        catch(|| self.service.restore_from(&mut &state[..]))??;
        self.install_sections(Sections::empty(self.initial_settings.clone()));
        Ok(())
    }

    fn install_sections(&mut self, sections: Sections) {
        let Sections {
            applied,
            numbering,
            settings,
            sessions,
            clock,
            timers,
            retries,
            unacknowledged,
            replies_hash,
        } = sections;

        self.applied = applied;
        self.changed_at = applied;
        self.sessions = sessions;
        self.clock = clock;
        self.numbering = numbering;
        self.is_in_bundle = false;
        self.unacknowledged = unacknowledged;
        self.replies_hash = replies_hash;
        self.effects.timers = timers;
        self.retries = retries;
        self.containment.finish();
        self.effects.messages.clear();
        self.set_settings(settings);
    }

    pub(super) fn check(&self) -> Result<(), String> {
        self.sessions.check()?;
        self.effects.timers.check()?;
        self.retries.check()?;
        self.unacknowledged.check()?;

        invariant!(
            !self.has_new_messages(),
            "the messages of an entry are posted with that entry"
        );
        invariant!(
            !self.sessions.has_ended(),
            "the service learns of an ended session with the same entry"
        );
        let are_all_open = self
            .unacknowledged
            .clients()
            .all(|client| self.sessions.owner(client).is_some());
        invariant!(
            are_all_open,
            "only open sessions have unacknowledged messages"
        );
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
    use std::cell::RefCell;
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

    /// The state after a single entry that opens a session.
    fn greeted() -> Replicated {
        let mut state = new();
        let entry_context = EntryContext {
            index: 1,
            time: state.begin_entry(1, Instant::ZERO),
            verdict: Skip::default(),
            contains_panics: false,
            is_tick: false,
        };
        let entry = Entry {
            kind: EntryKind::SessionOpen,
            ..Entry::term_start()
        };
        state.open_session(1, &entry, Compatibility::default());
        state
            .notify_session_opened(entry_context, 1, &mut ApplierCounters::default())
            .unwrap();
        assert!(state.check().is_err(), "the greeting is not posted yet");

        state.queue_events(1, &mut ApplierCounters::default(), None);
        state.finish_operation(Part::WHOLE);
        assert_eq!(state.check(), Ok(()));
        state
    }

    #[test]
    fn a_snapshot_carries_the_whole_state_and_a_reset_drops_it() {
        let mut original = greeted();
        let mut restored = new();
        let mut bytes = Vec::new();
        let origin = StoreVersion {
            growth: 0,
            generation: 0,
        };
        Box::new(original.freeze(origin)).write(&mut bytes).unwrap();
        let from = &mut &bytes[..];
        let (tables, version) = frozen::read_tables(from, &Default::default()).unwrap();
        let head = Head::read((version, from), 0, |service| {
            original.check_compatible(service)
        })
        .unwrap();
        restored.restore(head, (tables, from)).unwrap();
        assert_eq!(restored.digest(), original.digest());
        assert_eq!(restored.apply_report(), original.apply_report());
        assert!(restored.apply_report().has_messages);
        assert_eq!(restored.apply_report().next_timer, DUE);
        assert!(restored.check().is_ok());

        restored.reset().unwrap();
        assert_eq!(restored.digest(), new().digest());
        assert_eq!(restored.apply_report(), ApplyReport::default());
    }

    /// Fails to serialize while it contains [`UNLUCKY`].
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

    /// Applies a new cluster's settings and returns the hash that all builds compare.
    fn found_cluster(state: &mut Replicated) -> u64 {
        let service = Arc::clone(state.service.versions("seats").unwrap().own());
        let settings = Settings {
            service,
            ..Settings::default()
        };
        state.change_settings(settings).unwrap();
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

    /// Sets the timer `from` at a switch. Version 4 panics instead.
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Growing;

    impl Service for Growing {
        unit_requests!();

        const VERSION: u32 = 4;

        fn upgraded(&mut self, from: u32, context: &mut Context<'_>) {
            assert!(context.version() < 4, "no fourth version");
            assert!(!context.cancel_timer(from.into()), "called twice");
            context.set_timer(from.into(), DUE).unwrap();
        }
    }

    #[test]
    fn only_a_higher_version_calls_upgraded_and_a_panic_there_is_a_failed_upgrade() {
        let service = Growing.into_state_machine().into();
        let mut state = Replicated::new(service, Settings::default(), Format::FIRST);
        let own = Arc::clone(state.service.versions("growing").unwrap().own());
        let mut activate = |version, format| {
            let settings = Settings {
                service: Arc::new(own.with_version(version).with_format(format)),
                ..Settings::default()
            };
            state
                .change_settings(settings)
                .map(|()| Vec::from_iter(state.timers().iter().map(|(_, id)| id)))
                .map_err(|panic| panic.cause)
        };

        let later_format = Format::new(2).unwrap();
        assert_eq!(activate(2, Format::FIRST), Ok(vec![]));
        assert_eq!(activate(2, later_format), Ok(vec![]));
        assert_eq!(activate(3, later_format), Ok(vec![2]));
        assert_eq!(activate(3, later_format), Ok(vec![2]));
        assert_eq!(activate(4, later_format), Err(Cause::Upgrade));
    }

    #[test]
    fn a_due_timer_is_dropped_only_if_the_skip_identifies_it() {
        let first = Skip::timer(0);
        for (skip, expected, left) in [
            (Skip::default(), Some(Cause::Timer(0)), 0),
            (Skip::timer(1), Some(Cause::Timer(0)), 0),
            (first, None, 0),
            (first.union(Skip::timer(1)), None, 1),
            (Skip::FIRST, None, 1),
        ] {
            let mut state = greeted();
            let entry_context = EntryContext {
                index: 2,
                time: state.begin_entry(2, DUE),
                verdict: skip,
                contains_panics: false,
                is_tick: true,
            };
            let cause = state
                .fire_timers(entry_context, 16, || false, &mut ApplierCounters::default())
                .err()
                .map(|panic| panic.cause);
            assert_eq!((cause, state.timers().len()), (expected, left), "{skip:?}");
        }
    }

    /// Records its calls: `'p'` for a prefetch or `'t'` for a timer, and the timer's id.
    #[derive(Default, serde::Serialize, serde::Deserialize)]
    struct Holds;

    thread_local! {
        static CALLS: RefCell<Vec<(char, u64)>> = RefCell::default();
    }

    impl Service for Holds {
        unit_requests!();

        fn prefetch_timer(&self, id: u64) {
            CALLS.with_borrow_mut(|calls| calls.push(('p', id)));
            assert_ne!(id, 3, "a panic only costs this prefetch");
        }

        fn timer(&mut self, id: u64, _: &mut Context<'_>) {
            CALLS.with_borrow_mut(|calls| calls.push(('t', id)));
        }
    }

    #[test]
    fn due_timers_are_prefetched_as_soon_as_the_tables_are_cold() {
        let calls = |due: u64, cold_from: usize| {
            let service = Holds.into_state_machine().into();
            let mut state = Replicated::new(service, Settings::default(), Format::NEWEST);
            for id in 1..=20 {
                state
                    .effects
                    .timers
                    .set(id, Instant::from_nanos(id))
                    .unwrap();
            }
            let entry_context = EntryContext {
                index: 1,
                time: state.begin_entry(1, Instant::from_nanos(due)),
                verdict: Skip::default(),
                contains_panics: false,
                is_tick: false,
            };
            let is_cold = || CALLS.with_borrow(Vec::len) >= cold_from;
            let counters = &mut ApplierCounters::default();
            let fired = state.fire_timers(entry_context, 3, is_cold, counters);
            assert!(fired.is_ok());
            let has_panicked = CALLS.with_borrow(|calls| calls.contains(&('p', 3)));
            assert_eq!(counters.prefetches_panicked, u64::from(has_panicked));
            Vec::from_iter(CALLS.take().iter().map(|(kind, id)| format!("{kind}{id}"))).join(" ")
        };
        assert_eq!(calls(20, 99), "t1 t2 t3");
        assert_eq!(calls(20, 0), "p1 p2 p3 p4 p5 p6 t1 t2 t3");
        assert_eq!(calls(4, 1), "t1 p2 p3 p4 t2 t3");
    }

    /// The service is never given such a session's id, but a request could contain it.
    #[test]
    fn an_anonymous_session_gets_no_events() {
        let mut state = new();
        let mut counters = ApplierCounters::default();
        let terms = SessionTerms {
            is_anonymous: true,
            ..SessionTerms::of(None)
        };
        state
            .sessions
            .open_with_terms(1, Instant::ZERO, Sender::of(&RequestHead::NONE), terms);

        state.effects.messages.push((ClientId(1), Bytes::new()));
        state.queue_events(2, &mut counters, None);
        assert_eq!(counters.messages_without_session, 1);
        assert_eq!(state.unacknowledged().usage(), (0, 0));
    }

    #[test]
    fn the_events_of_a_session_end_with_it() {
        let mut state = greeted();
        state.sessions.close(1, SessionEnd::Closed);
        assert!(state.check().is_err());

        let entry_context = EntryContext {
            index: 2,
            time: Instant::ZERO,
            verdict: Skip::default(),
            contains_panics: false,
            is_tick: false,
        };
        state
            .close_sessions(entry_context, &mut ApplierCounters::default())
            .unwrap();
        assert_eq!(state.check(), Ok(()));
        assert_eq!(state.unacknowledged().usage(), (0, 0));
    }
}
