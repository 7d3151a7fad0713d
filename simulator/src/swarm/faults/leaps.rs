//! Skips hours or days, so that realistic leases, sessions and timers expire.
//!
//! Simulating a day of heartbeats would take minutes. Instead, a *leap* advances all clocks
//! together, as if every machine had been suspended.

use std::time::Duration;

use r2p2::Instant;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::World;
use crate::swarm::timing::HEAL_BOUND;

/// A random leap lasts this long, doubled up to `DOUBLINGS_MAX` times (about 6 days).
const LEAP_MIN: Duration = Duration::from_secs(60);
const DOUBLINGS_MAX: u32 = 13;

/// Timers that are due this soon need no leap.
const NEAR: Duration = Duration::from_secs(1);
/// Later timers are ignored, because a service may use them to mean "never".
const HORIZON: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// More than one, because a timer often schedules the next.
const FINAL_LEAPS: usize = 4;

struct PendingTimer {
    due: Instant,
    /// Log time left until `due`.
    wait: Duration,
}

/// Leaps to just before a distant timer, or by a random amount.
pub(super) fn inject(world: &mut World, rng: &mut SmallRng) {
    let distant_timers: Vec<_> = pending_timers(world)
        .into_iter()
        .filter(|timer| timer.wait > NEAR)
        .collect();

    // Prefer the earliest timer: leaping past several deadlines expires the sessions first, which
    // often cancels the timers.
    let target = match rng.random_range(0..4) {
        0 | 1 => distant_timers.first(),
        2 => distant_timers.choose(rng),
        _ => None,
    };

    let duration = match target {
        // The timer then fires amid requests and faults.
        Some(timer) => timer.wait - Duration::from_micros(rng.random_range(0..20_000)),
        // Integer arithmetic, because floating-point functions differ between machines.
        None => {
            LEAP_MIN * (1 << rng.random_range(0..=DOUBLINGS_MAX))
                + LEAP_MIN * rng.random_range(0..60) / 60
        }
    };
    world.clocks_mut().leap(duration);
}

/// If a timer is distant, leaps past all deadlines, and keeps the timers from firing during `run`.
pub(crate) fn with_overdue_timers(world: &mut World, run: impl FnOnce(&mut World)) {
    let Some(last) = pending_timers(world).pop().filter(|last| last.wait > NEAR) else {
        return;
    };

    let usual_delay = world.config().timer_delay;
    set_timer_delay(world, Duration::MAX);
    world.clocks_mut().leap(last.wait);
    run(world);
    set_timer_delay(world, usual_delay);
}

fn set_timer_delay(world: &mut World, delay: Duration) {
    for id in world.running() {
        world.node_mut(id).set_timer_delay(delay);
    }
}

pub(crate) fn fire_remaining_timers(world: &mut World) {
    for leap in 0..FINAL_LEAPS {
        // The earliest timer gets its own leap, so that it can fire while its session is alive.
        let timers = pending_timers(world);
        let timer = if leap == 0 {
            timers.first()
        } else {
            timers.last()
        };
        let Some(&PendingTimer { due, wait }) = timer else {
            return;
        };
        world.clocks_mut().leap(wait);

        let has_fired = |world: &mut World| {
            let applier = world.leader().and_then(|leader| world.applier(leader));
            applier.is_some_and(|applier| applier.timers().next().is_none_or(|next| next > due))
        };
        // An election can cut the leap short in log time. The next leap makes up for it.
        world.run_until(HEAL_BOUND / 20, has_fired);
    }
}

/// Returns the leader's timers, earliest first.
fn pending_timers(world: &World) -> Vec<PendingTimer> {
    let Some(applier) = world.leader().and_then(|leader| world.applier(leader)) else {
        return Vec::new();
    };

    applier
        .timers()
        .iter()
        .map(|(due, _)| PendingTimer {
            due,
            wait: due.since(applier.sessions().time()),
        })
        .take_while(|timer| timer.wait <= HORIZON)
        .collect()
}
