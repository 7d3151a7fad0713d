//! One write or callback of the service: its round trips to the server, and the notices that
//! result.

mod blocking;
mod jobs;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use hovercraft_core::service::{ClientId, Context, QueryContext};

use super::expiries::{self, Key};
use super::plan::Plan;
use super::state::State;
use super::waiters::Owner;
use crate::event::{Event, PUBLISHED_MAX};
use crate::notice::{FIRST, LAST, MAGIC, Notice};
use crate::request::LEN_MAX;
use crate::resp::read;
use crate::server::{Batch, Replies, Server};

/// Maximum length of a message to a front end in bytes. It fits the smallest `reply_max`.
const MESSAGE_LEN_MAX: usize = 60 << 10;

/// The agreed time in microseconds since 1970.
pub(super) fn micros(context: &QueryContext) -> u64 {
    context.wall_clock().as_nanos() / 1000
}

pub(super) struct Turn<'a> {
    server: &'a mut Server,
    state: &'a mut State,
    context: Context<'a>,
    /// Encoded notices.
    response: Vec<u8>,
    messages: BTreeMap<ClientId, Vec<u8>>,
    /// Bytes that were published to each front end.
    published: BTreeMap<ClientId, usize>,
    /// Subscribers that have missed a message.
    missed: BTreeSet<Owner>,
    /// Bytes of output that still fit into the reply. Further output goes into messages.
    pub(super) reply_room: usize,
    /// Bytes of output that this turn may still produce.
    room: usize,
    /// Number of batches so far. Each has another seed.
    batches: u64,
    /// Changed keys that have waiters.
    ready: VecDeque<Key>,
    /// Keys whose time of expiry may have changed.
    expiring: BTreeSet<Key>,
}

impl<'a> Turn<'a> {
    pub(super) fn new(server: &'a mut Server, state: &'a mut State, context: Context<'a>) -> Self {
        state.micros = micros(&context);
        let mut response = Vec::with_capacity(1000);
        response.extend_from_slice(MAGIC);
        let (published, missed, messages, ready, expiring) = Default::default();
        Self {
            server,
            state,
            context,
            response,
            messages,
            published,
            missed,
            reply_room: 0,
            room: 2 * LEN_MAX,
            batches: 0,
            ready,
            expiring,
        }
    }

    /// Answers the parts of the oldest batch in flight.
    pub(super) fn complete(&mut self, plan: &Plan) {
        let replies = self.receive();
        for span in &plan.0 {
            let positions = replies.answered(span.replies.clone());
            let output = replies.join(positions.clone());
            self.spend(output);
            self.done(span.connection, positions.len(), output);
        }
    }

    /// Publishes the notifications for keys that have expired.
    pub(super) fn expire(&mut self) {
        let due: Vec<_> = std::iter::from_fn(|| self.state.expiries.take_due(self.state.micros)).collect();
        self.ask_each(b"hc.expired", due.iter().map(|(db, key)| (*db, &**key)));
    }

    /// Sends the messages, and returns the reply.
    pub(super) fn finish(mut self) -> Vec<u8> {
        self.track_expiries();
        for (client, bytes) in &self.messages {
            let last = (bytes.len() - 1) / MESSAGE_LEN_MAX;
            for (at, piece) in bytes.chunks(MESSAGE_LEN_MAX).enumerate() {
                let flags = if at == 0 { FIRST } else { 0 } | if at == last { LAST } else { 0 };
                self.context.send_bytes(*client, [&[flags], piece].concat());
            }
        }
        self.server.maintain(|| self.state.setup());
        self.response
    }

    fn track_expiries(&mut self) {
        let keys = std::mem::take(&mut self.expiring);
        let times = self.ask_each(b"pexpiretime", keys.iter().map(|(db, key)| (*db, &**key)));
        for (key, millis) in keys.into_iter().zip(times) {
            // A key still exists during its last millisecond.
            self.state.expiries.set(key, u64::try_from(millis).ok().map(|millis| (millis + 1).saturating_mul(1000)));
        }
        if let Some(next) = self.state.expiries.next() {
            // The members may correct the time of day meanwhile.
            let wait = Duration::from_micros(next.saturating_sub(self.state.micros)).min(Duration::from_secs(10));
            self.set_timer(expiries::TIMER, wait);
        }
    }

    fn set_timer(&mut self, id: u64, after: Duration) {
        let at = self.context.now() + after;
        self.context.set_timer(id, at).expect("the limit on waiters is below that on timers");
    }

    fn client(&self) -> ClientId {
        self.context.client().unwrap_or(ClientId(0))
    }

    fn batch(&self) -> Batch {
        Batch::new(self.state.micros, self.context.seed().wrapping_add(self.batches), true)
    }

    fn send(&mut self, batch: Batch) {
        self.batches += 1;
        self.server.send(batch);
    }

    fn receive(&mut self) -> Replies {
        let replies = self.server.receive(self.room);
        let replies = replies.unwrap_or_else(|error| panic!("the Redis server ended twice during this entry: {error}"));
        if replies.is_cut() {
            // One undo is enough for an entry.
            self.room = 0;
        }
        replies.events().for_each(|event| self.handle(event));
        replies
    }

    /// Executes the batch that `fill` writes.
    fn run<T>(&mut self, fill: impl FnOnce(&mut Batch) -> T) -> (T, Replies) {
        let mut batch = self.batch();
        let positions = fill(&mut batch);
        self.send(batch);
        (positions, self.receive())
    }

    /// Executes one command, and returns its reply.
    fn ask(&mut self, db: u8, arguments: &[&[u8]]) -> Vec<u8> {
        let (at, replies) = self.run(|batch| {
            batch.select(db);
            batch.push(arguments)
        });
        replies.get(at).to_vec()
    }

    /// Executes a command for each key, and returns the numbers in the replies.
    fn ask_each<'k>(&mut self, name: &[u8], keys: impl ExactSizeIterator<Item = (u8, &'k [u8])>) -> Vec<i64> {
        if keys.len() == 0 {
            return Vec::new();
        }
        let (positions, replies) = self.run(|batch| {
            let push = |(db, key)| {
                batch.select(db);
                batch.push(&[name, key])
            };
            keys.map(push).collect::<Vec<_>>()
        });
        positions.into_iter().map(|at| read::header(replies.get(at)).map_or(-1, |(number, _)| number)).collect()
    }

    fn handle(&mut self, event: Event<'_>) {
        let (state, index) = (&mut *self.state, self.context.index());
        match event {
            Event::Changed { db, key } => {
                state.changes.record(index, db, key);
                if state.waiters.awaits(key) && self.ready.back().is_none_or(|last| (last.0, &*last.1) != (db, key)) {
                    self.ready.push_back((db, key.into()));
                }
                if state.settings.notifies_expiry() {
                    self.expiring.insert((db, key.into()));
                }
            }
            Event::Flushed => {
                self.ready.extend(state.waiters.keys());
                self.expiring.extend(state.expiries.keys().cloned());
            }
            Event::Swapped(one, other) => {
                self.ready.extend(state.waiters.keys());
                let keys: Vec<_> = state.expiries.keys().chain(&self.expiring).map(|(_, key)| key.clone()).collect();
                for db in [one, other] {
                    state.changes.record_swap(index, db);
                    self.expiring.extend(keys.iter().map(|key| (db, key.clone())));
                }
            }
            Event::Published { topic, name, message } => {
                for owners in state.subscriptions.subscribers(topic, name).chunk_by(|one, other| one.0 == other.0) {
                    self.publish(owners, message);
                }
            }
            Event::ScriptWrote => {}
            Event::Digest(digest) => Notice::Digest.emit(digest, |bytes| self.response.extend_from_slice(bytes)),
        }
    }

    /// Sends a message to subscribers at one front end.
    fn publish(&mut self, owners: &[Owner], message: &[u8]) {
        let published = self.published.entry(owners[0].0).or_default();
        let len = message.len() + 4 * owners.len();
        if !message.is_empty() && *published + len <= PUBLISHED_MAX {
            *published += len;
            return self.post(owners[0].0, &Notice::Published(owners.iter().map(|owner| owner.1).collect()), message);
        }
        for &(client, connection) in owners {
            if self.missed.insert((client, connection)) {
                self.post(client, &Notice::Missed(connection), b"");
            }
        }
    }

    fn spend(&mut self, output: &[u8]) {
        self.room = self.room.saturating_sub(output.len());
    }

    fn done(&mut self, connection: u64, answered: usize, output: &[u8]) {
        let Some(left) = self.reply_room.checked_sub(output.len()) else {
            return self.post_done((self.client(), connection), answered, output);
        };
        self.reply_room = left;
        Notice::Done { connection, answered }.emit(output, |bytes| self.response.extend_from_slice(bytes));
    }

    fn post_done(&mut self, (client, connection): Owner, answered: usize, output: &[u8]) {
        self.post(client, &Notice::Done { connection, answered }, output);
    }

    fn post(&mut self, client: ClientId, notice: &Notice, payload: &[u8]) {
        let notices = self.messages.entry(client).or_default();
        notice.emit(payload, |bytes| notices.extend_from_slice(bytes));
    }
}
