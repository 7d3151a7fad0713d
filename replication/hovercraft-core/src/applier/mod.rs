//! Execution of the log: [`Applier`] passes committed entries to the session table and to the
//! service, and answers clients (protocol.md §5.7, §7.8, §7.9).
//!
//! The effect of an entry on the service and the session table depends on nothing but the entry and
//! these two. Which node answers only decides which packets are sent.

mod answer;
mod config;
mod effect;
mod failure;
mod frozen;
mod parallel;
mod pipeline;
mod requests;
mod scheduler;
#[cfg(test)]
mod tests;
mod unacknowledged;
mod upkeep;
mod work;

use std::time::Duration;

use bytes::Bytes;
use r2p2::feedback::Outbox;
use r2p2::wire::Feedback;
use r2p2::{Address, Instant};

pub use crate::checkpoints::Checkpoint;
use crate::entry::{Entry, EntryKind, RequestHead};
use crate::id::{ClusterId, LogIndex, NodeId};
use crate::membership::Membership;
use crate::service::{AgreedClock, Caller, Effects, Machine, QueryContext, Reply, Timers, UnixTime};
use crate::session::{Admission, SessionTable, mix, mix_bytes};
use crate::settings::Settings;
pub use config::ApplierConfig;
pub use effect::{ApplierCounters, Effect};
use failure::catch;
pub use failure::{ApplyPanic, Halt, RestoreError};
pub use frozen::Frozen;
pub use parallel::Step;
pub use scheduler::{Job, Plan, Route, Ticket, VIEW_AGE_MAX, VIEWS_MAX, WINDOW_MAX, poll_time};
use scheduler::{Scheduler, State};
use unacknowledged::Unacknowledged;
pub use unacknowledged::{MESSAGE_BYTES_MAX, MESSAGES_MAX};
pub use upkeep::Agenda;
pub use work::{Committed, Work};

/// A service with its session table, at one index of the log.
///
/// It takes the node core's [`Work`] in order. It never waits, reads no clock and opens no socket:
/// it passes packets to the `send` function of each call.
#[derive(Debug)]
pub struct Applier {
    service: Box<dyn Machine>,
    /// Version of the service in this program.
    program: u32,
    /// Maximum number of requests that the service begins before their turn.
    in_flight_max: usize,
    sessions: SessionTable,
    applied: LogIndex,
    /// The settings in force, part of the replicated state once a log entry has set them.
    settings: Settings,
    /// Hash of the settings; 0 until a log entry has set them.
    settings_hash: u64,
    me: NodeId,
    packet_max: usize,
    /// Epoch of the membership, which answers contain.
    epoch: u64,
    /// Feedback for the forwarders.
    feedback: Outbox,
    forwarders: Vec<Address>,
    /// The latest [`Work::AnswerAt`].
    answer_at: (LogIndex, Address),
    /// Reused for every reply, so that its memory is allocated once.
    reply: Reply,
    /// The pending timers, which are replicated, and the messages of the present entry.
    effects: Effects,
    /// Unacknowledged messages to clients.
    unacknowledged: Unacknowledged,
    /// The agreed time of day.
    clock: AgreedClock,
    /// Sum of the hashes of all replies to writes since the first entry. It shows differences
    /// between replicas whose service has no state hash.
    replies_hash: u64,
    /// The newest hash that the driver has not taken.
    checkpoint: Option<Checkpoint>,
    /// Whether an error has left the service's state unspecified.
    broken: bool,
    /// The entry on which the service has panicked.
    halted: Option<LogIndex>,
    has_timer_panicked: bool,
    /// The next entry, if it is not to be executed; else 0.
    skip: LogIndex,
    /// Whether only the callbacks of that entry are skipped.
    spares_request: bool,
    /// The last entry that [`Applier::look_ahead`] has passed.
    begun: LogIndex,
    scheduler: Scheduler,
    /// State of the entry that retires now, if the scheduler has started its request.
    started: Option<State>,
    /// The service's state and the settings before the first entry.
    initial: (Option<Vec<u8>>, Settings),
    counters: ApplierCounters,
}

impl Applier {
    /// Creates an applier before the first log entry.
    ///
    /// # Panics
    /// If `reply_max` exceeds its limit, see [`ApplierConfig::settings`], or if a limit of the
    /// sessions is invalid.
    pub fn new(service: impl Into<Box<dyn Machine>>, config: ApplierConfig) -> Self {
        let mut service = service.into();
        // A service that cannot write its state can only be restored by a restart of the node.
        let write = || {
            let mut state = Vec::new();
            service.view().write(&mut state).map(|()| state)
        };
        let initial = (catch(write).ok().and_then(Result::ok), config.settings.clone());
        let reply_limit = answer::body_max(config.packet_max);
        assert!(config.settings.reply_max <= reply_limit, "reply_max exceeds the {reply_limit} bytes of a message");
        Self {
            scheduler: Scheduler::new(config.me, service.partitions().map_or(0, |_| config.workers)),
            started: None,
            program: service.version(),
            in_flight_max: service.in_flight_max(),
            service,
            sessions: SessionTable::new(config.settings.sessions),
            applied: 0,
            settings_hash: 0,
            me: config.me,
            packet_max: config.packet_max,
            answer_at: (0, Address::NONE),
            epoch: config.epoch,
            feedback: Outbox::new(config.feedback_epoch),
            forwarders: config.forwarders,
            reply: Reply::new(config.settings.reply_max),
            effects: Effects::default(),
            unacknowledged: Unacknowledged::default(),
            clock: AgreedClock::default(),
            replies_hash: 0,
            checkpoint: None,
            settings: config.settings,
            broken: false,
            halted: None,
            skip: 0,
            spares_request: false,
            has_timer_panicked: false,
            begun: 0,
            initial,
            counters: ApplierCounters::default(),
        }
    }

    /// Executes one piece of work. It calls `send(to, packet)` for every packet to a client, in
    /// order.
    ///
    /// # Errors
    /// The service panicked while it applied an entry. The entry does not count as applied, and no
    /// packet was sent for it. The service's state is unspecified, so the applier ignores all work
    /// until a [`Work::Reset`] or a snapshot (protocol.md §7.9).
    ///
    /// # Panics
    /// - If an entry is not the next one of the log, or comes without its body.
    /// - After a failed [`Applier::restore`].
    /// - If the work needs an archive. The caller handles such work with [`Applier::freeze`] and
    ///   [`Applier::restore`].
    pub fn handle(&mut self, work: Work, send: &mut dyn FnMut(Address, Bytes)) -> Result<Effect, ApplyPanic> {
        if matches!(work, Work::Reset) {
            return Ok(self.reset());
        }
        if self.halted.is_some() {
            self.counters.count(Effect::Halted);
            return Ok(Effect::Halted);
        }
        assert!(!self.broken, "an applier cannot go on after an error");
        match work {
            Work::Reset => Ok(self.reset()),
            Work::Skip(index) | Work::SkipCallbacks(index) => {
                (self.skip, self.spares_request) = (index, matches!(work, Work::SkipCallbacks(_)));
                Ok(Effect::Settings)
            }
            Work::AnswerAt(index, address) => {
                self.answer_at = (index, address);
                Ok(Effect::Settings)
            }
            Work::Forwarders(forwarders) => {
                self.forwarders = forwarders;
                Ok(Effect::Settings)
            }
            Work::Apply(committed) if committed.index == self.answer_at.0 => {
                let (stated, seen) = (committed.entry.request.client, self.answer_at.1);
                self.apply(&committed, &mut |to, packet| send(if to == stated { seen } else { to }, packet))
            }
            Work::Apply(committed) => self.apply(&committed, send),
            Work::Answer { request } => Ok(self.answer_again(&request, send)),
            Work::Epoch(epoch) => {
                self.set_membership_epoch(epoch);
                Ok(Effect::Membership)
            }
            Work::Checkpoint => {
                let hash = self.hash_with(self.service.state_hash().unwrap_or(0));
                self.checkpoint = Some(Checkpoint { index: self.applied, hash });
                Ok(Effect::Hashed)
            }
            work @ (Work::Snapshot(_) | Work::Install(_)) => {
                panic!("the caller must handle work that needs an archive: {work:?}")
            }
            Work::Query { request, body, .. } => Ok(self.answer_read(&request, &body, send)),
            Work::Repeat { now, all } => Ok(self.repeat(now, all, send)),
        }
    }

    /// The entry on which the service has panicked, until its state is restored.
    pub fn halted(&self) -> Option<LogIndex> {
        self.halted
    }

    /// The entry on which the service has panicked, and whether a timer was the cause. The driver
    /// passes it to [`Node::handle_halted`](crate::Node::handle_halted).
    pub fn halt(&self) -> Option<Halt> {
        self.halted.map(|index| Halt { index, is_in_timer: self.has_timer_panicked && !mutated!(AnsweredWriteSkipped) })
    }

    /// Returns to the state before the first entry.
    fn reset(&mut self) -> Effect {
        let (Some(state), settings) = &self.initial else {
            tracing::error!("the service cannot restore its initial state; start this node again");
            return Effect::Halted;
        };
        let restored = catch(|| self.service.restore_from(&mut &state[..]));
        if let Err(error) = restored.unwrap_or_else(Err) {
            tracing::error!(error, "the service cannot restore its initial state; start this node again");
            return Effect::Halted;
        }
        self.sessions = SessionTable::new(settings.sessions);
        (self.effects, self.unacknowledged, self.clock, self.replies_hash) = Default::default();
        self.adopt(settings.clone());
        self.has_timer_panicked = false;
        (self.applied, self.begun, self.halted, self.skip, self.broken) = (0, 0, None, 0, false);
        Effect::Settings
    }

    /// Sends feedback to gateways and routers about the requests answered since the last call. To
    /// be called after a batch of work.
    pub fn flush_feedback(&mut self, send: &mut dyn FnMut(Address, Bytes)) {
        if self.feedback.is_fresh() {
            let forwarders = &self.forwarders;
            self.feedback.flush(&mut |packet| forwarders.iter().for_each(|to| send(*to, packet.clone())));
        }
    }

    /// Records that the group has finished a request: it was answered, or has no answer. The
    /// gateway can then give its credit to another request (protocol.md §9).
    fn finished(&mut self, request: &RequestHead) {
        if !self.forwarders.is_empty() {
            self.feedback.answered(Feedback { rid: request.rid, client: request.client });
        }
    }

    /// Records that the membership of this epoch is in force, unless a later one already is.
    ///
    /// Answers contain the epoch, so that clients with an older one ask for the members. It is not
    /// part of the replicated state.
    pub fn set_membership_epoch(&mut self, epoch: u64) {
        self.epoch = self.epoch.max(epoch);
    }

    /// Epoch of the membership that answers contain.
    pub fn membership_epoch(&self) -> u64 {
        self.epoch
    }

    /// Index of the last applied entry.
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Hash of the service's state, the session table and the applied index, equal on all replicas
    /// at equal indices. `None` if the service has no state hash, has panicked, or has scheduled
    /// work.
    pub fn state_hash(&self) -> Option<u64> {
        if self.broken && self.halted.is_some() || !self.scheduler.is_settled() {
            return None;
        }
        Some(self.hash_with(self.service.state_hash()?))
    }

    /// Returns the result of the last [`Work::Checkpoint`], once. The driver passes it to
    /// [`Node::handle_checkpoint`](crate::Node::handle_checkpoint).
    pub fn take_checkpoint(&mut self) -> Option<Checkpoint> {
        self.checkpoint.take()
    }

    /// Combines the hash of the service with that of all other replicated state.
    fn hash_with(&self, service: u64) -> u64 {
        let clock = [self.clock.zero, self.clock.floor].map(UnixTime::as_nanos);
        let upkeep = mix(&[self.effects.timers.hash(), self.unacknowledged.hash(), clock[0], clock[1]]);
        let replies = if mutated!(RepliesNotCompared) { 0 } else { self.replies_hash };
        mix(&[service, self.sessions.hash(), self.applied, self.settings_hash, upkeep, replies])
    }

    /// Counters of this applier since its start. They are not part of the replicated state.
    pub fn counters(&self) -> &ApplierCounters {
        &self.counters
    }

    /// The settings in force.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Puts the settings of a log entry or a snapshot into force.
    fn adopt(&mut self, settings: Settings) {
        self.settings_hash = if settings.service_version == 0 { 0 } else { mix_bytes(&settings.emit()) };
        self.reply.clear();
        self.reply.set_limit(settings.reply_max);
        self.settings = settings;
    }

    /// The cluster and the epoch that answers name.
    fn origin(&self) -> (ClusterId, u64) {
        (self.settings.cluster, self.epoch)
    }

    /// Without a log (mode `unreplicated`) the version of the program is in force.
    fn version_in_force(&self) -> u32 {
        if self.settings.service_version == 0 { self.program } else { self.settings.service_version }
    }

    /// The context of the entry at `index`, whose time is `now`.
    fn context(&self, index: LogIndex, now: Instant, caller: Caller) -> QueryContext {
        let (version, seed) = (self.version_in_force(), mix(&[self.settings.seed, index]));
        QueryContext { index, now, version, seed, caller, clock: self.clock, history: self.settings.history }
    }

    /// The pending timers of the service.
    pub fn timers(&self) -> &Timers {
        &self.effects.timers
    }

    /// Number of unacknowledged messages to clients, and their size in bytes.
    pub fn messages(&self) -> (usize, usize) {
        self.unacknowledged.fill()
    }

    /// The service.
    pub fn service(&self) -> &dyn Machine {
        &*self.service
    }

    /// The session table.
    pub fn sessions(&self) -> &SessionTable {
        &self.sessions
    }

    fn apply(&mut self, committed: &Committed, send: &mut dyn FnMut(Address, Bytes)) -> Result<Effect, ApplyPanic> {
        let Committed { index, entry, ref body, replayed } = *committed;
        let entry = &Entry { replier: if replayed { NodeId::NONE } else { entry.replier }, ..entry };
        assert_eq!(index, self.applied + 1, "entries are applied in the order of the log");
        if entry.kind == EntryKind::Request {
            assert_eq!(body.len(), entry.request.body_len as usize, "entry {index} comes without its body");
        }
        let skew =
            if mutated!(ExpiryByLocalClock) { Duration::from_nanos(self.me.0.into()) } else { Default::default() };
        // The first entry of a term may have time 0, and a damaged message may name any earlier
        // time.
        let time = self.sessions.advance(entry.time + skew);
        if self.has_callbacks(time) {
            self.call_back(index, time, entry)?;
        }
        let effect = match (entry.kind, entry.request.session) {
            (EntryKind::TermStart, _) => Effect::TermStart,
            (EntryKind::Membership, _) => {
                self.set_membership_epoch(Membership::parse(body).map_or(0, |membership| membership.epoch));
                Effect::Membership
            }
            (EntryKind::Settings, _) => {
                let settings = Settings::parse(body).expect("the node core has parsed the settings");
                assert!(
                    settings.service_version <= self.program,
                    "the node core stops before a version that this program does not have"
                );
                if !mutated!(SettingsOfConfig) {
                    self.sessions.set_limits(settings.sessions);
                }
                settings.revoked.iter().for_each(|key| self.sessions.revoke(*key));
                if settings.history.begins_at(index) && !mutated!(SessionsOutliveHistory) {
                    self.sessions.end_all();
                }
                self.adopt(settings);
                self.close_sessions(index, time, entry)?;
                Effect::Settings
            }
            (EntryKind::Upkeep, _) => self.keep_up(index, time, entry, body, send)?,
            (EntryKind::SessionOpen, nonce) => {
                let effect = self.open(index, entry, nonce, send);
                self.close_sessions(index, time, entry)?;
                self.open_session(index, time, entry)?;
                effect
            }
            (EntryKind::Request, None) => self.execute(index, time, entry, body, send)?,
            (EntryKind::Request, Some(_)) if mutated!(ReadsNotKept) && entry.read_only && entry.replier != self.me => {
                Effect::ReadElsewhere
            }
            (EntryKind::Request, Some(session)) => {
                match self.sessions.admit(
                    session,
                    index,
                    entry.time,
                    entry.read_only,
                    (entry.request.client, entry.request.key),
                ) {
                    Admission::Execute => self.execute(index, time, entry, body, send)?,
                    refused => self.refuse(index, entry, refused, send),
                }
            }
        };
        if !self.effects.messages.is_empty() {
            self.post(index, entry, send);
        }
        if entry.replier == self.me && entry.is_request() && !mutated!(FeedbackForgotten) {
            self.finished(&entry.request);
        }
        self.applied = index;
        self.counters.count(effect);
        Ok(effect)
    }
}
