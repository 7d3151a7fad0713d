//! The part of the test service that sets timers and sends events.
//!
//! It tracks its own timers, and panics if one fires early, twice, out of order or on the wrong
//! partitions, or if the context says something else about them. See
//! docs/internals/protocol/invariants.md#timers-fire-once.

use std::collections::BTreeMap;

use hovercraft_core::service::MIGRATION_TIMER;
use hovercraft_core::{ClientId, Context, QueryContext};
use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

/// Few enough timer ids that pending timers are often replaced or cancelled.
const IDS: u64 = 8;
/// Deadlines are multiples of this many nanoseconds, so that some coincide.
const GRID: u64 = 4_000_000;
/// More timers than the first two ticks of a backlog fire. Their ids follow the ordinary ones.
const BURST: u64 = 50;
/// More events than the nodes keep for a session.
const FLOOD: u64 = 1_030;

/// The timers that one partition expects.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Reminders {
    pending: BTreeMap<u64, Reminder>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Reminder {
    /// The deadline, in nanoseconds.
    at: u64,
    /// The client to notify.
    client: ClientId,
    /// How many partitions it has claimed, or 0 if it's an ordinary timer.
    claimed: usize,
}

impl Reminders {
    /// Randomly sets timers, cancels one, or sends events to `client`, depending on the log entry
    /// and `seed`. Returns the id and deadline of a single timer that it set.
    pub(super) fn act(
        &mut self,
        client: ClientId,
        seed: u64,
        context: &mut Context<'_>,
    ) -> Option<(u64, Instant)> {
        let mut rng = SmallRng::seed_from_u64(context.seed() ^ seed);
        let id = rng.random_range(0..IDS);
        let now = context.now().as_nanos();
        let reminder = |at| Reminder {
            at,
            client,
            claimed: 0,
        };
        let (count, words) = match rng.random_range(0..1_000) {
            0..400 => {
                // The earliest choice is in the past.
                let at = (now / GRID + rng.random_range(0..5u64).pow(2)) * GRID;
                context
                    .set_timer(id, Instant::from_nanos(at))
                    .expect("there are few timers");
                self.pending.insert(id, reminder(at.max(now + 1)));
                return Some((id, Instant::from_nanos(at)));
            }
            400..500 => {
                let was_pending = context.cancel_timer(id);
                let is_expected = self.pending.remove(&id).is_some();
                assert_eq!(was_pending, is_expected, "timer {id}");
                return None;
            }
            500 => (FLOOD, 1),
            // Larger than any reply, and larger than a packet.
            501..510 => (1, 8_200),
            510..550 => (1, 400),
            550..570 => {
                let at = (now / GRID + 1) * GRID;
                for id in IDS..IDS + BURST {
                    context
                        .set_timer(id, Instant::from_nanos(at))
                        .expect("there are few timers");
                    self.pending.insert(id, reminder(at));
                }
                return None;
            }
            _ => (rng.random_range(1..=3), 1),
        };
        for _ in 0..count {
            context.send_bytes(client, rng.random::<[u8; 8]>().repeat(words));
        }
        None
    }

    /// Records that timer `id` has claimed this many partitions.
    pub(super) fn claim(&mut self, id: u64, partitions: usize) {
        let reminder = self.pending.get_mut(&id).expect("it has just been set");
        reminder.claimed = partitions;
    }

    /// Handles timer `id`, which has got the `claimed` partitions. Returns any new timer like
    /// [`Self::act`].
    pub(super) fn fire(
        &mut self,
        id: u64,
        claimed: usize,
        context: &mut Context<'_>,
    ) -> Option<(u64, Instant)> {
        assert_eq!(
            Some(id),
            self.due(context),
            "this timer fires, but is not the next one that is due"
        );
        let reminder = self.pending.remove(&id)?;
        assert_eq!(claimed, reminder.claimed, "a timer gets other partitions");
        self.check(context);
        // If bursts led to more bursts, the cluster might never become idle.
        if id >= IDS {
            return None;
        }
        self.act(reminder.client, id, context)
    }

    /// Compares what `context` says about the timers with what we expect.
    pub(super) fn check(&self, context: &mut Context<'_>) {
        let now = context.now().as_nanos();
        let id = context.token() % IDS;
        let at = self.pending.get(&id).map(|reminder| reminder.at);
        assert_eq!(
            (context.is_timer_pending(id), context.is_timer_overdue(id)),
            (at.is_some(), at.is_some_and(|at| at <= now)),
            "timer {id} is in the wrong state"
        );
        assert_eq!(
            context.effects().timers.len(),
            self.pending.len(),
            "the wrong number of timers is pending"
        );
        assert!(
            context.set_timer(MIGRATION_TIMER, Instant::ZERO).is_err(),
            "a service can set the reserved timer"
        );
    }

    fn due(&self, context: &QueryContext) -> Option<u64> {
        let (at, id) = self.pending.iter().map(|(id, it)| (it.at, *id)).min()?;
        if at > context.now().as_nanos() {
            return None;
        }
        Some(id)
    }
}
