//! The part of the swarm's service that sets timers and sends messages to clients.
//!
//! It keeps its own list of its timers, and panics if one fires early, late, twice or out of order
//! (docs/internals/protocol/invariants.md#timers-fire-once).

use std::collections::BTreeMap;

use hovercraft_core::{ClientId, Context, QueryContext};
use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde::{Deserialize, Serialize};

/// Number of timer ids. With so few, pending timers are often replaced or cancelled.
const IDS: u64 = 8;
/// Timers are due at multiples of this interval, in nanoseconds, so that some are due together.
const GRID: u64 = 4_000_000;
/// Number of messages in a flood. It exceeds the number that nodes keep for a session.
const FLOOD: u64 = 1_030;

/// The timers of one partition, as the service expects them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Reminders {
    /// Pending timers by id, each with its time in nanoseconds and the client that it notifies.
    pending: BTreeMap<u64, (u64, ClientId)>,
    /// Whether a pending timer is allowed to be lost, because an operator skips entries.
    may_lose: bool,
}

impl Reminders {
    /// Stops expecting that each timer fires.
    pub(super) fn permit_losses(&mut self) {
        self.may_lose = true;
    }

    /// Sets or cancels a timer, or sends messages to `client`. The choice is random, seeded by the
    /// log entry and `seed`. If it has set a timer, returns the timer's id and due time.
    pub(super) fn act(
        &mut self,
        client: ClientId,
        seed: u64,
        context: &mut Context<'_>,
    ) -> Option<(u64, Instant)> {
        let mut rng = SmallRng::seed_from_u64(context.seed() ^ seed);
        let id = rng.random_range(0..IDS);
        let now = context.now().as_nanos();
        let (count, words) = match rng.random_range(0..1_000) {
            0..400 => {
                // The first of these times has passed.
                let at = (now / GRID + rng.random_range(0..5u64).pow(2)) * GRID;
                context
                    .set_timer(id, Instant::from_nanos(at))
                    .expect("there are few timers");
                self.pending.insert(id, (at.max(now + 1), client));
                return Some((id, Instant::from_nanos(at)));
            }
            400..500 => {
                let was_pending = context.cancel_timer(id);
                let is_expected = self.pending.remove(&id).is_some();
                assert!(
                    was_pending == is_expected || is_expected && self.may_lose,
                    "timer {id}"
                );
                return None;
            }
            500 => (FLOOD, 1),
            // Longer than any reply, and longer than a packet.
            501..510 => (1, 8_200),
            510..550 => (1, 400),
            _ => (rng.random_range(1..=3), 1),
        };
        for _ in 0..count {
            context.send_bytes(client, rng.random::<[u8; 8]>().repeat(words));
        }
        None
    }

    /// Handles the expiry of timer `id`. If that sets another timer, returns the new timer's id and
    /// due time.
    pub(super) fn fire(&mut self, id: u64, context: &mut Context<'_>) -> Option<(u64, Instant)> {
        while let Some(lost) = self.due(context).filter(|due| *due != id && self.may_lose) {
            self.pending.remove(&lost);
        }
        assert_eq!(
            Some(id),
            self.due(context),
            "this timer fires, but is not the next one that is due"
        );
        let (_, client) = self.pending.remove(&id)?;
        self.act(client, id, context)
    }

    /// Checks that all timers have fired that are due before a request.
    pub(super) fn check(&self, context: &QueryContext) {
        assert_eq!(
            self.due(context).filter(|_| !self.may_lose),
            None,
            "this timer is due, but has not fired"
        );
    }

    fn due(&self, context: &QueryContext) -> Option<u64> {
        let (at, id) = self.pending.iter().map(|(id, (at, _))| (*at, *id)).min()?;
        (at <= context.now().as_nanos()).then_some(id)
    }
}
