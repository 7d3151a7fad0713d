//! Makes the order and context of every service call observable.
//!
//! Each partition hashes all its writes, timers and session callbacks, including everything in
//! their contexts, and every reply contains that hash. A request therefore gets a different reply
//! if it overtakes another call in its partition, or sees a different time of day.
//!
//! Only the service sees its tokens, ids and random numbers, so the witness also checks those.

use std::time::Duration;

use hovercraft_core::service::{Needs, Parts};
use hovercraft_core::{ClientId, Context, QueryContext, SessionEnd};
use r2p2::Instant;
use rand::RngExt;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};

use super::dice;
use super::reminders::Reminders;
use simulator::check::SimulatedClient;
use simulator::streams::scramble;
use simulator::swarm::Options;

pub(super) const PARTITIONS: usize = 4;

/// Tag bit: the write sets timers or sends events.
const REMINDS: u64 = 1 << 63;

/// One partition's call hash and timers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Witness {
    hash: u64,
    /// The index of the last write.
    index: u64,
    /// Log time, token, seed and id of the last mutating call.
    now: Instant,
    token: u64,
    seed: u64,
    id: (u64, u64),
    reminders: Reminders,
    /// Whether session callbacks set timers and send events, which they do once a write has.
    callbacks_remind: bool,
}

impl Witness {
    pub(super) fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the hash for a read's reply.
    ///
    /// Only some states look at the time, because that sends a direct read down a different path.
    pub(super) fn read(&self, context: &QueryContext) -> u64 {
        assert!(context.index() >= self.index, "a read has an old index");
        if !self.hash.is_multiple_of(4) {
            let inputs = [
                context.index(),
                context.version().into(),
                context.client().map_or(0, |client| client.0),
            ];
            return inputs
                .into_iter()
                .fold(self.hash, |hash, input| scramble(hash ^ input));
        }
        self.check_time(context);
        self.hash_after(0, context)
    }

    /// Records a write. Returns the id and deadline of the timer that it set, if any.
    pub(super) fn write(&mut self, tag: u64, context: &mut Context<'_>) -> Option<(u64, Instant)> {
        assert!(context.index() > self.index, "a write has an old index");
        self.index = context.index();
        self.record(tag, context);
        self.reminders.check(context);

        let client = context.client()?;
        if tag & REMINDS == 0 {
            return None;
        }
        self.callbacks_remind = true;
        self.reminders.act(client, tag, context)
    }

    /// Records a timer that runs on `claimed` partitions, or 0 if it's an ordinary one. Returns any
    /// new timer like [`Self::write`].
    pub(super) fn fire(
        &mut self,
        id: u64,
        claimed: usize,
        context: &mut Context<'_>,
    ) -> Option<(u64, Instant)> {
        self.record_callback(id, context);
        self.reminders.fire(id, claimed, context)
    }

    /// Records that a session opened, or closed if `end` is given.
    pub(super) fn record_session(
        &mut self,
        client: ClientId,
        end: Option<SessionEnd>,
        context: &mut Context<'_>,
    ) {
        self.record_callback(client.0 << 2 | end.map_or(3, |end| end as u64), context);
        self.reminders.check(context);
        if self.callbacks_remind {
            self.reminders.act(client, self.hash, context);
        }
    }

    /// Records a migration.
    pub(super) fn upgrade(&mut self, context: &QueryContext) {
        self.check_token(context.token());
        self.hash = self.hash_after(0, context);
    }

    fn record_callback(&mut self, input: u64, context: &mut Context<'_>) {
        assert_eq!(
            (
                context.client(),
                context.client_key(),
                context.is_operator()
            ),
            (None, None, false),
            "a callback has a caller"
        );
        self.record(input, context);
    }

    /// Checks and hashes a mutating call.
    fn record(&mut self, input: u64, context: &mut Context<'_>) {
        let [first, second] =
            [context.new_id(), context.new_id()].map(|id| ((id >> 64) as u64, id as u64));
        assert!(
            self.id < first && first < second,
            "the ids {first:?} and {second:?} follow {:?}",
            self.id
        );
        assert_ne!(context.seed(), self.seed, "two calls share a seed");
        self.id = second;
        self.seed = context.seed();
        self.check_token(context.token());
        self.check_time(context);
        self.now = context.now();
        if self.seed.is_multiple_of(32) {
            dice::check(context);
        }

        self.hash = self.hash_after(input ^ second.1, context);
    }

    fn check_time(&self, context: &QueryContext) {
        let now = context.now();
        assert!(now >= self.now, "the time {now:?} follows {:?}", self.now);
        assert!(
            context.has_passed(now) && !context.has_passed(now + Duration::from_nanos(1)),
            "deadlines must pass exactly at their time"
        );
    }

    fn check_token(&mut self, token: u64) {
        assert!(
            self.token < token && token < 1 << 53,
            "the token {token} follows {}",
            self.token
        );
        self.token = token;
    }

    fn hash_after(&self, input: u64, context: &QueryContext) -> u64 {
        let inputs = [
            input,
            context.index(),
            context.token(),
            context.seed(),
            context.version().into(),
            context.now().as_nanos(),
            context.wall_clock().as_nanos(),
            context
                .timeline()
                .earlier_leases_end(Duration::ZERO)
                .as_nanos(),
            context.client().map_or(0, |client| client.0),
        ];
        inputs
            .into_iter()
            .fold(self.hash, |hash, input| scramble(hash ^ input))
    }
}

/// Runs `call` on the first partition, which holds the timers, mixes its hash into the others, and
/// returns the combined hash. A timer set by `call` claims the same partitions.
pub(super) fn across<S>(
    parts: &mut Parts<S>,
    witness: fn(&mut S) -> &mut Witness,
    context: &mut Context<'_>,
    call: impl FnOnce(&mut Witness, &mut Context<'_>) -> Option<(u64, Instant)>,
) -> u64 {
    let timer = parts
        .iter_mut()
        .next()
        .and_then(|first| call(witness(first), context));
    if let Some((id, at)) = timer {
        parts
            .set_timer(context, id, at)
            .expect("there are few timers");
        let claimed = parts.iter().count();
        let first = parts.iter_mut().next().expect("it has set the timer");
        witness(first).reminders.claim(id, claimed);
    }

    for other in parts.iter_mut().skip(1) {
        witness(other).check_token(context.token());
    }
    let mut hash = 0;
    for part in parts.iter_mut() {
        let witness = witness(part);
        hash = scramble(witness.hash ^ hash);
        witness.hash = hash;
    }
    hash
}

/// Generates the top bit of a tag, which controls the [`Witness`].
pub(super) fn random_bits(options: &Options, details: &mut SmallRng) -> u64 {
    if details.random_bool(options.workload.reminders) {
        REMINDS
    } else {
        0
    }
}

/// Returns a number below 2^32 that's unique to this request within the run.
pub(super) fn unique(client: &SimulatedClient) -> u64 {
    (client.number() as u64 + 1) << 24 | (client.sent() + 1)
}

pub(super) fn cost(tag: u64) -> Duration {
    Duration::from_micros([0, 10, 100][(scramble(tag) % 3) as usize])
}

/// Whether a read runs on a view. This is independent of its cost.
pub(super) fn is_slow(tag: u64) -> bool {
    scramble(tag).is_multiple_of(7)
}

/// Claims the register's partition and, for some tags, a second one.
pub(super) fn needs(register: u64, tag: u64) -> Needs {
    let hash = scramble(tag);
    if hash.is_multiple_of(5) {
        Needs::several([register, hash])
    } else {
        Needs::one(register)
    }
}

/// Notifies none, one or all partitions of a session's start and end.
pub(super) fn session_needs(client: ClientId) -> Needs {
    match scramble(client.0) % 8 {
        0 => Needs::NONE,
        1..4 => Needs::ALL,
        partition => Needs::one(partition),
    }
}
