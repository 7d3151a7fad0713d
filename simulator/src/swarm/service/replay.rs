//! Execution of a committed log by new copies of the service, outside the cluster.
//!
//! That needs no model: the service itself, executed by a single process, says what is right. With
//! an upgrade, each of the two programs executes all calls before the change. So a difference
//! between them shows, whichever nodes have executed these calls in the cluster.

use hovercraft_core::service::audit::audited;
use hovercraft_core::service::{Effects, Machine};
use hovercraft_core::table::copy_state;
use hovercraft_core::{Context, LogIndex, Reply};
use r2p2::Instant;
use rand::Rng;
use rand::rngs::SmallRng;

use super::age::Age;
use super::executed::{Executed, Finding, Place, Replica, State};
use super::observed::{migrate, restore, snapshot_of, state_of};
use super::plan::Plan;
use crate::panics;
use crate::probe::{Action, Call, Done};

/// Probability that the replay replaces its copy of the service by one restored from a snapshot, at
/// each recorded state.
const RESTORES: f64 = 0.1;

/// An instance of the service that runs outside the cluster, to replay a log.
pub(super) struct ServiceCopy<'a> {
    plan: &'a Plan,
    me: Replica,
    machine: Box<dyn Machine>,
    effects: Effects,
    /// The version in force.
    version: u32,
    /// Index of the last call.
    index: LogIndex,
}

impl<'a> ServiceCopy<'a> {
    /// Creates a copy with the initial state of the cluster.
    pub(super) fn new(plan: &'a Plan, age: Age) -> Self {
        Self::of_version(plan, age, plan.first_version())
    }

    fn of_version(plan: &'a Plan, age: Age, version: u32) -> Self {
        let mut machine = plan.build(age).machine();
        machine.follow(plan.build_of(version).versions().own());
        Self {
            plan,
            me: plan.replica(0, age),
            machine,
            effects: Effects::default(),
            version,
            index: 0,
        }
    }

    /// Creates a copy with the state of a snapshot.
    pub(super) fn restored(plan: &'a Plan, age: Age, state: &State) -> Result<Self, String> {
        let mut copy = Self::of_version(plan, age, state.version);
        restore(&mut *copy.machine, &mut &state.service[..])?;
        copy.effects.timers = state.timers.clone();
        copy.effects.tokens = state.tokens.clone();
        copy.me.is_restored = true;
        Ok(copy)
    }

    /// Returns the state, or why the service cannot write it.
    pub(super) fn state(&self) -> Result<State, String> {
        state_of(&*self.machine, &self.effects, self.version)
    }

    /// Returns the id of the next timer, if that timer is due at `now`.
    pub(super) fn due_timer(&self, now: Instant) -> Option<u64> {
        self.effects
            .timers
            .iter()
            .next()
            .filter(|(at, _)| *at <= now)
            .map(|(_, id)| id)
    }

    /// Returns whether this copy violates an invariant whose name is a prefix of `text`.
    pub(super) fn breaks(&self, text: &str) -> bool {
        let mut named = self
            .plan
            .build(self.me.age())
            .invariants
            .iter()
            .filter(|of| text.starts_with(&of.name));
        named.any(|invariant| panics::catch(|| (invariant.holds)(&*self.machine)) != Ok(true))
    }

    /// Executes a call of the version in force.
    pub(super) fn call(&mut self, call: &Call) -> Done {
        let mut reply = Reply::new(call.reply_max);
        // The log contains the calls of timers that are due.
        if let Action::Timer(id) = call.action {
            self.effects.timers.cancel(id);
        }
        let context = &mut Context::new(call.context, &mut self.effects);
        let answer = call.action.execute(&mut *self.machine, context, &mut reply);
        Done {
            answer,
            messages: std::mem::take(&mut self.effects.messages),
        }
    }

    /// Replaces this copy by a copy of the program `age`, restored from a snapshot of the current
    /// state.
    fn hand_over(&mut self, age: Age, at: Place) -> Result<(), Box<Finding>> {
        let state = self.state().map_err(|error| Finding::Unwritable {
            at,
            by: self.me,
            error,
        })?;
        let from = Some(self.me);
        let by = self.plan.replica(0, age);
        let mut copy = Self::restored(self.plan, age, &state)
            .map_err(|error| Finding::Unrestorable { from, by, error })?;
        // Unlike the snapshot of a node, `state` has all rows in one layout, which changes their
        // size.
        if self.machine.tables(true).is_some() {
            copy_state(&*self.machine, &mut *copy.machine)
                .map_err(|error| Finding::Unrestorable { from, by, error })?;
        }
        *self = Self {
            index: self.index,
            ..copy
        };
        Ok(())
    }

    /// Advances to `index`, and drops the timers that were due in skipped entries on the way.
    fn skip_to(&mut self, index: LogIndex, log: &Executed) {
        let last = std::mem::replace(&mut self.index, index);
        for (_, &time) in log
            .skipped
            .iter()
            .filter(|(skipped, _)| (last + 1..=index).contains(skipped))
        {
            while let Some(id) = self.effects.timers.take_due(time) {
                self.machine
                    .partitions()
                    .into_iter()
                    .for_each(|of| of.drop_timer(id, &mut self.effects.timers));
            }
        }
    }

    /// Prepares this copy for `call`: passes over the skipped entries before it, and migrates the
    /// state if the call has a later service version.
    pub(super) fn advance(&mut self, call: &Call, log: &Executed) -> Result<(), Box<Finding>> {
        self.skip_to(call.context.index(), log);
        if call.context.version() <= self.version {
            return Ok(());
        }
        let at = (call.context.index(), 0);
        if self.me.age() == Age::Old {
            self.hand_over(Age::New, at)?;
        }
        self.version = call.context.version();
        // A node moves the partitions' offsets into the contexts of the following calls.
        self.effects.tokens = Default::default();
        let context = log.upgrade.unwrap_or(call.context);
        let migrated = migrate(
            &mut *self.machine,
            self.plan.build(Age::New).versions().own(),
            &context,
        );
        let found = migrated.and_then(|()| snapshot_of(&*self.machine));
        let found = found.map_err(|error| Finding::MigrationFailed { by: self.me, error })?;
        log.compare_migrated(self.me, &found)
            .map_or(Ok(()), |finding| Err(finding.into()))
    }

    /// Executes a call, and compares the result with that of a replica.
    fn repeat(
        &mut self,
        (call, known, by): &(Call, Done, Replica),
        log: &Executed,
    ) -> Result<(), Box<Finding>> {
        self.advance(call, log)?;
        let (found, mistake) = audited(|| self.call(call));
        if let Some(mistake) = mistake {
            return Err(Finding::Audited {
                call: call.clone(),
                done: found,
                mistake,
            }
            .into());
        }
        if found == *known {
            return Ok(());
        }
        Err(Finding::Results {
            call: call.clone(),
            by: [*by, self.me],
            found: [known.clone(), found],
        }
        .into())
    }
}

/// Executes a log on a new copy of each program, and compares all results and states with the
/// recorded ones. A further replay now and then replaces its copy by one restored from a snapshot.
/// Until the version changes, the restored copy may run either program.
pub(super) fn replay(plan: &Plan, log: &Executed, restores: &mut SmallRng) -> Option<Finding> {
    let whole = plan
        .ages()
        .iter()
        .try_for_each(|age| replay_from(plan, *age, log, None));
    whole
        .and_then(|()| replay_from(plan, Age::New, log, Some(restores)))
        .err()
        .map(|finding| *finding)
}

fn replay_from(
    plan: &Plan,
    age: Age,
    log: &Executed,
    mut restores: Option<&mut SmallRng>,
) -> Result<(), Box<Finding>> {
    let mut copy = ServiceCopy::new(plan, age);
    let mut reads = log.reads.iter().peekable();
    // Reads at an index see the write at the same index.
    let mut read_until = |end: LogIndex, copy: &mut ServiceCopy<'_>| -> Result<(), Box<Finding>> {
        while let Some((_, calls)) = reads.next_if(|(index, _)| **index < end) {
            calls.iter().try_for_each(|known| copy.repeat(known, log))?;
        }
        Ok(())
    };
    for (&at, known) in &log.calls {
        read_until(at.0, &mut copy)?;
        copy.repeat(known, log)?;
        let Some(state) = log.states.get(&at) else {
            continue;
        };
        if let Some(rng) = &mut restores
            && rng.random_bool(RESTORES)
        {
            let goes_back = plan.is_before_change(copy.version) && rng.random();
            copy.hand_over(if goes_back { Age::Old } else { Age::New }, at)?;
        }
        let found = copy.state().map_err(|error| Finding::Unwritable {
            at,
            by: copy.me,
            error,
        })?;
        if copy.me.writes_like(known.2) && found != *state {
            return Err(Finding::States {
                at,
                by: [known.2, copy.me],
                found: [state.clone(), found],
            }
            .into());
        }
    }
    read_until(LogIndex::MAX, &mut copy)
}
