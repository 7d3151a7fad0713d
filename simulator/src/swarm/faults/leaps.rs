//! Lets hours and days pass, so that leases, sessions and timers of realistic length expire.
//!
//! Simulating every heartbeat of a day would take minutes. In a *leap*, all clocks of the world
//! jump ahead together instead, as if every machine had been suspended.

use std::time::Duration;

use r2p2::Instant;
use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::World;
use crate::swarm::timing::HEAL_BOUND;

/// A leap that does not aim at a timer takes this long, doubled up to `DOUBLINGS` times: about 6
/// days.
const SHORTEST: Duration = Duration::from_secs(60);
const DOUBLINGS: u32 = 13;

/// A run does not wait for timers beyond this, which a service may use to mean "never".
const HORIZON: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Number of leaps to pending timers at the end of a run. A timer often sets the next one.
const FINAL_LEAPS: usize = 4;

/// Leaps during the faults: to about the time of a distant timer, or else by a random time.
pub(super) fn inject(world: &mut World, rng: &mut SmallRng) {
    let distant: Vec<_> = pending_timers(world)
        .into_iter()
        .filter(|(_, wait)| *wait > SHORTEST / 60)
        .collect();
    // A leap past several deadlines ends the sessions first, which often cancels the timers. So the
    // earliest timer is preferred.
    let aim = match rng.random_range(0..4) {
        0 | 1 => distant.first(),
        2 => distant.choose(rng),
        _ => None,
    };
    let by = match aim {
        // The timer fires in the following milliseconds, among requests and faults.
        Some((_, wait)) => *wait - Duration::from_micros(rng.random_range(0..20_000)),
        // Whole doublings, because floating-point functions differ between machines.
        None => {
            SHORTEST * (1 << rng.random_range(0..=DOUBLINGS))
                + SHORTEST * rng.random_range(0..60) / 60
        }
    };
    world.clocks_mut().leap(by);
}

/// Ends a run by leaping past the timers that are still pending.
pub(crate) fn fire_remaining_timers(world: &mut World) {
    for leap in 0..FINAL_LEAPS {
        // The earliest timer gets a leap of its own, so that it may fire while its session lives.
        let timers = pending_timers(world);
        let Some(&(due, wait)) = (if leap == 0 {
            timers.first()
        } else {
            timers.last()
        }) else {
            return;
        };
        world.clocks_mut().leap(wait);

        let has_fired = |world: &mut World| {
            let applier = world.leader().and_then(|leader| world.applier(leader));
            applier.is_some_and(|applier| {
                applier.sessions().time() >= due || applier.timers().is_empty()
            })
        };
        // An election during the leap limits the log time that passes. The next leap makes up for
        // it.
        world.run_until(HEAL_BOUND / 20, has_fired);
    }
}

/// Returns the due time of each of the leader's timers and the log time until then, earliest first.
fn pending_timers(world: &World) -> Vec<(Instant, Duration)> {
    let Some(applier) = world.leader().and_then(|leader| world.applier(leader)) else {
        return Vec::new();
    };
    let waits = applier
        .timers()
        .iter()
        .map(|(due, _)| (due, due.since(applier.sessions().time())));
    waits.take_while(|(_, wait)| *wait <= HORIZON).collect()
}
