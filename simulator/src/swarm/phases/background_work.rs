//! Work that a recovered cluster must do without any request: it fires timers, and delivers
//! messages (docs/internals/protocol/services.md#timers,
//! docs/internals/protocol/services.md#events).

use std::time::Duration;

use crate::World;
use crate::swarm::options::Options;
use crate::swarm::timing::{HEAL_BOUND, LOOK_EVERY};
use crate::swarm::workload::Workload;

/// A run does not wait for timers that are due later than this.
const TIMER_WAIT_MAX: Duration = Duration::from_millis(100);

/// Runs the world until the next timer has fired, if it is due soon, and the clients have received
/// all messages that the service has sent them so far. The error says what is missing.
pub(super) fn finish(
    options: &Options,
    world: &mut World,
    workload: &mut Workload,
) -> Result<(), String> {
    // The last writes may have sent messages that the record of the sessions lacks so far.
    workload.check_sessions(options, world);
    let node = world.leader().unwrap_or(1);
    let timer = world.applier(node).and_then(|applier| {
        applier
            .timers()
            .next()
            .filter(|at| *at <= applier.sessions().time() + TIMER_WAIT_MAX)
    });
    let open = world
        .clients()
        .iter()
        .enumerate()
        .filter_map(|(number, client)| Some((number, client.core().session()?)));
    let owed: Vec<_> = open
        .map(|(number, id)| (number, id, workload.sessions.sent(id)))
        .collect();
    let mut end = world.now();
    let mut left = usize::MAX;
    while world.observer().violation().is_none() {
        // Nodes retransmit few messages at a time, so the bound is for the next one.
        let lacked = owed
            .iter()
            .map(|&(_, id, count)| workload.sessions.lacks(id, count))
            .sum();
        if lacked < left {
            (end, left) = (world.now() + HEAL_BOUND, lacked);
        }
        let mut appliers = (1..=world.hosts()).filter_map(|id| world.applier(id));
        // An earlier timer or the end of a session may cancel the timer. No entry then reaches its
        // time.
        let next = world
            .applier(world.leader().unwrap_or(node))
            .map(|applier| applier.timers().next());
        let timer = timer.filter(|at| next.is_none_or(|next| next.is_some_and(|next| next <= *at)));
        let timer = timer.filter(|at| appliers.all(|applier| applier.sessions().time() < *at));
        let lacking = owed.iter().find(|&&(number, id, count)| {
            world.client(number).core().session() == Some(id)
                && workload.sessions.lacks(id, count) > 0
        });
        match (timer, lacking) {
            (None, None) => break,
            _ if world.now() < end => world.run_for(LOOK_EVERY),
            (Some(at), _) => {
                return Err(format!(
                    "the timer for {at:?} does not fire in an idle cluster"
                ));
            }
            (_, Some((number, _, count))) => {
                return Err(format!("client {number} never receives message {count}"));
            }
        }
        workload.check_sessions(options, world);
    }
    Ok(())
}
