//! Execution of a committed log by new copies of the service, outside the cluster.
//!
//! That needs no model: the service itself, executed by a single process, says what is right.

use std::sync::Arc;

use hovercraft_core::service::{Effects, Machine};
use hovercraft_core::{Context, LogIndex, Reply};
use rand::Rng;
use rand::rngs::SmallRng;

use super::executed::{Action, Call, Done, Executed, Finding, Replica, State};
use super::observed::state_of;
use super::plan::Plan;

/// Share of the known states from which the copy is restored.
const RESTORES: f64 = 0.1;

/// A copy of a service.
pub(super) struct ServiceCopy {
    machine: Box<dyn Machine>,
    effects: Effects,
}

impl ServiceCopy {
    /// Creates a copy with the initial state.
    pub(super) fn new(plan: &Plan) -> Self {
        Self { machine: (plan.new)(), effects: Effects::default() }
    }

    /// Creates a copy with the state of a snapshot.
    pub(super) fn restored(plan: &Plan, state: &State) -> Result<Self, String> {
        let mut copy = Self::new(plan);
        copy.machine.restore_from(&mut &state.service[..])?;
        copy.effects.timers = state.timers.clone();
        Ok(copy)
    }

    pub(super) fn state(&self) -> State {
        state_of(&*self.machine, &self.effects)
    }

    /// Executes a call.
    pub(super) fn call(&mut self, call: &Call) -> Done {
        let mut reply = Reply::new(call.reply_max);
        // The log contains the calls of timers that are due.
        if let Action::Timer(id) = call.action {
            self.effects.timers.cancel(id);
        }
        let context = &mut Context::new(call.context, &mut self.effects);
        let answer = call.action.execute(&mut *self.machine, context, &mut reply);
        Done { answer, messages: std::mem::take(&mut self.effects.messages) }
    }
}

/// Executes a log on a new copy, and compares all results and states. With random numbers, the copy
/// is replaced now and then by one that is restored from a snapshot.
pub(super) fn replay(plan: &Arc<Plan>, log: &Executed, mut restores: Option<&mut SmallRng>) -> Option<Finding> {
    let mut copy = ServiceCopy::new(plan);
    let mut me = Replica::copy(false);
    let mut reads = log.reads.iter().peekable();
    // Reads at an index see the write at the same index.
    let mut read_until = |end: LogIndex, copy: &mut ServiceCopy, me: Replica| {
        while let Some((_, calls)) = reads.next_if(|(index, _)| **index < end) {
            if let Some(finding) = calls.iter().find_map(|known| compare(copy, known, me)) {
                return Some(finding);
            }
        }
        None
    };
    for (&at, known) in &log.calls {
        let finding = read_until(at.0, &mut copy, me).or_else(|| compare(&mut copy, known, me));
        if finding.is_some() {
            return finding;
        }
        let Some(state) = log.states.get(&at) else { continue };
        if let Some(rng) = &mut restores
            && rng.random_bool(RESTORES)
        {
            copy = match ServiceCopy::restored(plan, state) {
                Ok(copy) => copy,
                Err(error) => return Some(Finding::Unrestorable { at, error }),
            };
            me = Replica::copy(true);
        }
        let found = copy.state();
        if found != *state {
            return Some(Finding::States { at, by: [known.2, me], found: [state.clone(), found] });
        }
    }
    read_until(LogIndex::MAX, &mut copy, me)
}

/// Executes a call on a copy, and compares the result.
fn compare(copy: &mut ServiceCopy, (call, known, by): &(Call, Done, Replica), me: Replica) -> Option<Finding> {
    let found = copy.call(call);
    (found != *known).then(|| Finding::Results { call: call.clone(), by: [*by, me], found: [known.clone(), found] })
}
