//! Checks that an idle cluster fires timers and delivers events. See
//! docs/internals/protocol/services.md#timers.

use std::time::Duration;

use crate::World;
use crate::swarm::options::Options;
use crate::swarm::timing::{HEAL_BOUND, POLL_INTERVAL, StallTimer};
use crate::swarm::workload::Workload;

const TIMER_WAIT_MAX: Duration = Duration::from_millis(100);

struct SentEvents {
    client: usize,
    session: u64,
    count: usize,
}

/// Runs until the next timer has fired, if it's due soon, and clients have received all events sent
/// so far.
pub(super) fn finish(
    options: &Options,
    world: &mut World,
    workload: &mut Workload,
) -> Result<(), String> {
    // The last writes may have sent events that aren't recorded yet.
    workload.check_sessions(options, world);

    let node = world.leader().unwrap_or(1);
    let timer = world.applier(node).and_then(|applier| {
        applier
            .timers()
            .next()
            .filter(|at| *at <= applier.sessions().time() + TIMER_WAIT_MAX)
    });
    let mut sent = Vec::new();
    for (number, client) in world.clients().iter().enumerate() {
        if let Some(session) = client.core().session() {
            sent.push(SentEvents {
                client: number,
                session,
                count: workload.sessions.sent(session),
            });
        }
    }

    let mut stall_timer = StallTimer::start(world, HEAL_BOUND);
    let mut fewest_missing = usize::MAX;
    while world.observer().violation().is_none() {
        // Nodes retransmit only a few events at a time, so any progress resets the deadline.
        let missing = sent
            .iter()
            .map(|events| workload.sessions.undelivered(events.session, events.count))
            .sum();
        if missing < fewest_missing {
            stall_timer = StallTimer::start(world, HEAL_BOUND);
            fewest_missing = missing;
        }

        let leader_applier = world.applier(world.leader().unwrap_or(node));
        let timer = timer.filter(|at| {
            leader_applier
                .is_none_or(|applier| applier.timers().next().is_some_and(|next| next <= *at))
        });
        let undelivered = sent.iter().find(|events| {
            world.client(events.client).core().session() == Some(events.session)
                && workload.sessions.undelivered(events.session, events.count) > 0
        });

        let what = match (timer, undelivered) {
            (None, None) => break,
            (Some(at), _) => format!("the timer for {at:?} has not fired in an idle cluster"),
            (_, Some(SentEvents { client, count, .. })) => {
                format!("client {client} has not received event {count}")
            }
        };
        stall_timer.check(world, &what)?;
        world.run_for(POLL_INTERVAL);
        workload.check_sessions(options, world);
    }
    Ok(())
}
