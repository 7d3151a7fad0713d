//! The part of the swarm's services that makes the order and the context of all calls visible.
//!
//! Each partition keeps a hash of all its writes, timers and session callbacks, with everything
//! that their contexts offer. Each reply contains that hash. So a request that overtakes any other
//! call of its partition gets another reply, and so does one that sees another time of day.
//!
//! Only the service sees the tokens and ids of its partitions, so a witness also checks that they
//! rise.

use std::time::Duration;

use hovercraft_core::service::{Needs, Parts};
use hovercraft_core::{ClientId, Context, QueryContext, SessionEnd};
use r2p2::Instant;
use rand::Rng;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};

use super::reminders::Reminders;
use simulator::check::SimulatedClient;
use simulator::streams::scramble;
use simulator::swarm::Options;

/// Number of partitions of the swarm's services.
pub(super) const PARTITIONS: usize = 4;

/// Bit in the tag of a write that sets timers or sends messages.
const REMINDS: u64 = 1 << 63;
/// Bit in the tags of a run in which an operator skips entries, and with them some timers.
const LOSES_TIMERS: u64 = 1 << 62;

/// The hash of all calls of a partition, and its timers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Witness {
    hash: u64,
    /// The token, the seed and the id of the last call that could change this partition.
    token: u64,
    seed: u64,
    id: (u64, u64),
    reminders: Reminders,
    /// Whether session callbacks set timers and send messages. Becomes `true` with the first write
    /// that does so.
    callbacks_remind: bool,
}

impl Witness {
    /// Returns the hash of all calls so far.
    pub(super) fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the hash for the reply to a read.
    ///
    /// Only some states ask for the time, because a direct read that does takes another path.
    pub(super) fn read(&self, context: &QueryContext) -> u64 {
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
        self.reminders.check(context);
        self.hash_after(0, context)
    }

    /// Executes the write with this tag. Returns the id and the time of a timer that it has set.
    pub(super) fn write(&mut self, tag: u64, context: &mut Context<'_>) -> Option<(u64, Instant)> {
        self.reminders.check(context);
        if tag & LOSES_TIMERS != 0 {
            self.reminders.permit_losses();
        }
        self.record(tag, context);
        let client = context.client().filter(|_| tag & REMINDS != 0)?;
        self.callbacks_remind = true;
        self.reminders.act(client, tag, context)
    }

    /// Handles a timer. Returns the id and the time of a timer that it has set.
    pub(super) fn fire(&mut self, id: u64, context: &mut Context<'_>) -> Option<(u64, Instant)> {
        self.record(id, context);
        self.reminders.fire(id, context)
    }

    /// Handles the start of `client`'s session if `end` is `None`, and otherwise its end.
    pub(super) fn call_back(
        &mut self,
        client: ClientId,
        end: Option<SessionEnd>,
        context: &mut Context<'_>,
    ) {
        self.record(client.0 << 2 | end.map_or(3, |end| end as u64), context);
        if self.callbacks_remind {
            self.reminders.act(client, self.hash, context);
        }
    }

    /// Handles the migration to another version.
    pub(super) fn upgrade(&mut self, context: &QueryContext) {
        self.see_token(context.token());
        self.hash = self.hash_after(0, context);
    }

    /// Adds a call that can change the partition to the hash.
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
        self.see_token(context.token());

        self.hash = self.hash_after(input ^ second.1, context);
    }

    fn see_token(&mut self, token: u64) {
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

/// Runs `call` on the first partition in `parts`, which holds the timers, and mixes that
/// partition's new hash into those of the others. A timer that `call` sets claims the same
/// partitions. Returns their combined hash.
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
    }
    parts
        .iter_mut()
        .skip(1)
        .for_each(|other| witness(other).see_token(context.token()));
    parts.iter_mut().map(witness).fold(0, |before, witness| {
        witness.hash = scramble(witness.hash ^ before);
        witness.hash
    })
}

/// Draws the bits of a tag that concern a [`Witness`]. They are the upper two.
pub(super) fn draw_bits(options: &Options, details: &mut SmallRng) -> u64 {
    (if details.random_bool(options.workload.reminders) {
        REMINDS
    } else {
        0
    }) | if options.panics() { LOSES_TIMERS } else { 0 }
}

/// Returns a number that no other request of the run has. It is below 2^32.
pub(super) fn unique(client: &SimulatedClient) -> u64 {
    (client.number() as u64 + 1) << 24 | (client.sent() + 1)
}

/// Returns the cost of the request with this tag: short, medium or long.
pub(super) fn cost(tag: u64) -> Duration {
    Duration::from_micros([0, 10, 100][(scramble(tag) % 3) as usize])
}

/// Returns the partitions of a request: that of its register, and for some tags a second one.
pub(super) fn needs(register: u64, tag: u64) -> Needs {
    let drawn = scramble(tag);
    if drawn.is_multiple_of(5) {
        Needs::several([register, drawn])
    } else {
        Needs::one(register)
    }
}

/// Returns the partitions that are notified when `client`'s session opens or closes: none, one or
/// all.
pub(super) fn session_needs(client: ClientId) -> Needs {
    match scramble(client.0) % 8 {
        0 => Needs::NONE,
        1..4 => Needs::ALL,
        partition => Needs::one(partition),
    }
}
