//! Timers, callbacks of sessions, and messages to clients: everything that a service does beside
//! answering requests (protocol.md §5.9 to §5.11).

use bytes::Bytes;
use r2p2::message::{MessageHead, write_packets};
use r2p2::wire::{ClientKey, Extensions, MessageType, Policy, ReplyStatus, Session};
use r2p2::{Address, Instant};

use super::answer::Answer;
use super::failure::{ApplyPanic, catch};
use super::unacknowledged::Outgoing;
use super::{Applier, Effect};
use crate::entry::{Entry, RequestHead};
use crate::id::{ClusterId, LogIndex};
use crate::service::{AgreedClock, Caller, ClientId, Context, Machine, SessionEnd};
use crate::upkeep::Upkeep;

/// Maximum number of messages that are repeated for one [`Work::Repeat`](super::Work::Repeat),
/// beside the rest of those for the last client.
const REPEATED_MAX: usize = 256;

/// Work for the leader that follows from the applied state: entries to order, messages to repeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Agenda {
    /// Log time at which the next timer fires or the next session expires.
    pub due: Instant,
    /// The agreed time of day.
    pub clock: AgreedClock,
    /// Whether a client has messages to acknowledge.
    pub has_messages: bool,
    /// Whether a timer is pending.
    pub has_timers: bool,
}

impl Default for Agenda {
    fn default() -> Self {
        Self { due: Instant::FAR_FUTURE, clock: AgreedClock::default(), has_messages: false, has_timers: false }
    }
}

impl Applier {
    /// Returns the work for the leader that follows from the applied state. The driver passes it to
    /// [`Node::handle_agenda`](crate::Node::handle_agenda) together with the applied index.
    pub fn agenda(&mut self) -> Agenda {
        let due = self.sessions.next_expiry().into_iter().chain(self.effects.timers.next()).min();
        let due = due.unwrap_or(Instant::FAR_FUTURE);
        let has_timers = !self.effects.timers.is_empty();
        Agenda { due, clock: self.clock, has_messages: self.unacknowledged.is_awaiting(), has_timers }
    }

    /// Whether a session has ended or a timer is due.
    pub(super) fn has_callbacks(&self, time: Instant) -> bool {
        let slack = if mutated!(TimerTooEarly) { std::time::Duration::from_millis(5) } else { Default::default() };
        self.sessions.has_ended() || self.effects.timers.next().is_some_and(|at| at <= time + slack)
    }

    /// Tells the service about the sessions that have ended, and then about the timers that are
    /// due. All this comes before the entry at `index`, whose time is `time`.
    pub(super) fn call_back(&mut self, index: LogIndex, time: Instant, entry: &Entry) -> Result<(), ApplyPanic> {
        self.close_sessions(index, time, entry)?;
        let until = if mutated!(TimerTooEarly) { time + std::time::Duration::from_millis(5) } else { time };
        while let Some(id) = self.effects.timers.take_due(until) {
            self.counters.timers_fired += 1;
            if self.skip == index
                && let Some(partitions) = self.service.partitions()
            {
                partitions.drop_timer(id, &mut self.effects.timers);
            }
            self.run(index, time, entry, "handled a timer", |service, context| service.timer(id, context))
                .inspect_err(|_| self.has_timer_panicked = true)?;
        }
        Ok(())
    }

    pub(super) fn close_sessions(&mut self, index: LogIndex, time: Instant, entry: &Entry) -> Result<(), ApplyPanic> {
        while let Some((client, reason)) = self.sessions.take_ended() {
            self.unacknowledged.forget(client);
            self.counters.sessions_ended += 1;
            self.run(index, time, entry, "handled the end of a session", |service, context| {
                service.session_closed(ClientId(client), reason, context);
            })?;
        }
        Ok(())
    }

    pub(super) fn open_session(&mut self, index: LogIndex, time: Instant, entry: &Entry) -> Result<(), ApplyPanic> {
        if self.sessions.is_anonymous(index) {
            return Ok(());
        }
        self.run(index, time, entry, "handled a new session", |service, context| {
            service.session_opened(ClientId(index), context);
        })
    }

    /// Runs a callback of the service, unless the entry that causes it is skipped.
    fn run(
        &mut self,
        index: LogIndex,
        time: Instant,
        entry: &Entry,
        when: &str,
        callback: impl FnOnce(&mut dyn Machine, &mut Context<'_>),
    ) -> Result<(), ApplyPanic> {
        if self.skip == index {
            return Ok(());
        }
        let mut context = Context::new(self.context(index, time, Caller::NONE), &mut self.effects);
        let service = &mut *self.service;
        catch(|| callback(service, &mut context)).map_err(|message| {
            (self.broken, self.halted) = (true, Some(index));
            ApplyPanic::new(index, &entry.request, b"", format!("{message} (when it {when})"))
        })
    }

    /// Executes an upkeep entry, and answers the clients whose updates it has.
    pub(super) fn keep_up(
        &mut self,
        index: LogIndex,
        time: Instant,
        entry: &Entry,
        body: &Bytes,
        send: &mut dyn FnMut(Address, Bytes),
    ) -> Result<Effect, ApplyPanic> {
        let upkeep = Upkeep::parse(body).expect("the node core has parsed the upkeep");
        if let Some(zero) = upkeep.clock {
            // Mode `unreplicated` has no settings in a log. Its history begins with its process.
            if self.settings.service_version == 0 && !self.clock.is_set() {
                self.settings.history = self.settings.history.next(index, Instant::ZERO, zero);
            }
            self.clock.correct(time, zero, upkeep.goes_back);
        }
        for update in upkeep.updates {
            let is_open = self.sessions.keep_alive((update.client, update.key), index, update.address);
            if is_open {
                self.unacknowledged.acknowledge(update.client, update.acknowledged);
            }
            if let Some(end) = update.end.filter(|_| is_open) {
                self.sessions.close(update.client, if mutated!(AbandonedClosed) { SessionEnd::Closed } else { end });
            }
            if entry.replier == self.me {
                let session = Session { client: update.client, seq: 0, first_unacked: update.number.into() };
                let request = RequestHead {
                    client: update.address,
                    rid: update.rid,
                    key: update.key,
                    session: Some(session),
                    ..RequestHead::NONE
                };
                let status = (!is_open).then_some(ReplyStatus::Expired);
                self.answer(&request, Answer { index: Some(index), status, body: &[] }, send);
                self.finished(&request);
            }
        }
        self.close_sessions(index, time, entry)?;
        Ok(Effect::Upkeep)
    }

    /// Puts the messages that an entry has caused into the outbox. The replier of the entry sends
    /// them.
    pub(super) fn post(&mut self, index: LogIndex, entry: &Entry, send: &mut dyn FnMut(Address, Bytes)) {
        for (ClientId(client), body) in std::mem::take(&mut self.effects.messages) {
            let Some((address, owner)) = self.sessions.owner(client) else {
                self.counters.messages_without_session += 1;
                continue;
            };
            let body = Some(body).filter(|body| body.len() <= self.settings.reply_max);
            self.counters.messages_too_long += u64::from(body.is_none());
            self.counters.messages_dropped += self.unacknowledged.push(client, index, body);
            if entry.replier == self.me
                && let Some(message) = self.unacknowledged.newest(client)
            {
                write(&message, owner, self.settings.cluster, self.packet_max, &mut |packet| send(address, packet));
                self.counters.messages_sent += 1;
            }
        }
    }

    /// Repeats unacknowledged messages: those that are due at `now`, or with `all` those of every
    /// client.
    pub(super) fn repeat(&mut self, now: Instant, all: bool, send: &mut dyn FnMut(Address, Bytes)) -> Effect {
        let (sessions, counters) = (&self.sessions, &mut self.counters);
        let (cluster, packet_max) = (self.settings.cluster, self.packet_max);
        self.unacknowledged.repeat(now, all, REPEATED_MAX, &mut |message| {
            if let Some((address, owner)) = sessions.owner(message.client) {
                write(message, owner, cluster, packet_max, &mut |packet| send(address, packet));
                counters.messages_repeated += 1;
            }
        });
        Effect::Repeated
    }
}

/// Writes the packets of a message to a client.
fn write(message: &Outgoing<'_>, owner: u32, cluster: ClusterId, packet_max: usize, send: &mut dyn FnMut(Bytes)) {
    let session = Session { client: message.client, seq: message.number, first_unacked: message.first };
    let extensions = Extensions {
        session: Some(session),
        entry_index: Some(message.index),
        status: message.body.is_none().then_some(ReplyStatus::ReplyGone),
        cluster: cluster.is_complete().then_some(cluster.0),
        key: ClientKey::of_answer(owner),
        ..Extensions::default()
    };
    let head = MessageHead { kind: MessageType::Event, policy: Policy::Fixed, rid: 0, extensions };
    write_packets(&head, message.body.map_or(&[][..], |body| body), packet_max, send)
        .expect("reply_max is at most what fits packets of packet_max bytes");
}
