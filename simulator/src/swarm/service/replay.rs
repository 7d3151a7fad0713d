//! Replays a committed log on fresh copies of the service, outside the cluster.
//!
//! If the run includes an upgrade, both the old and the new binary replay every call that precedes
//! the version change. This exposes any difference between them, no matter which binary executed
//! each call in the cluster.

use hovercraft_core::service::audit::audited;
use hovercraft_core::service::table::copy_state;
use hovercraft_core::service::{Effects, Machine};
use hovercraft_core::{Context, LogIndex, Reply};
use r2p2::Instant;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::age::Age;
use super::executed::{CallPosition, Executed, Finding, Record, Replica, State};
use super::observed::{migrate, restore, snapshot_of, state_of};
use super::plan::Plan;
use crate::panics;
use crate::probe::{Action, Call, CallOutput};
use crate::streams::stream;

const RESTORE_PROBABILITY: f64 = 0.1;

/// Copies used to detect nondeterminism. Each has a 50% chance of iterating over two hash map items
/// in the same order as the first.
pub(super) const NONDETERMINISM_PROBES: usize = 32;

pub(super) struct ServiceCopy<'a> {
    plan: &'a Plan,
    replica: Replica,
    machine: Box<dyn Machine>,
    effects: Effects,
    active_version: u32,
    /// Corrections of the clock before this index have taken effect.
    next_correction: LogIndex,
}

impl<'a> ServiceCopy<'a> {
    pub(super) fn new(plan: &'a Plan, age: Age) -> Self {
        Self::of_version(plan, age, plan.first_version())
    }

    fn of_version(plan: &'a Plan, age: Age, version: u32) -> Self {
        let mut machine = plan.build(age).machine();
        machine.set_active_version(plan.build_of(version).versions().own());
        Self {
            plan,
            replica: plan.replica(0, age),
            machine,
            effects: Effects::default(),
            active_version: version,
            next_correction: 0,
        }
    }

    /// Starts from the `state` that a replica had at `index`.
    pub(super) fn restored(
        plan: &'a Plan,
        age: Age,
        state: &State,
        index: LogIndex,
    ) -> Result<Self, String> {
        let mut copy = Self::of_version(plan, age, state.version);
        copy.next_correction = index + 1;
        restore(&mut *copy.machine, &mut &state.service[..])?;
        copy.effects.timers = state.timers.clone();
        copy.replica.is_restored = true;
        Ok(copy)
    }

    pub(super) fn state(&self) -> Result<State, String> {
        state_of(&*self.machine, &self.effects, self.active_version)
    }

    pub(super) fn due_timer(&self, now: Instant) -> Option<u64> {
        self.effects
            .timers
            .iter()
            .next()
            .filter(|(at, _)| *at <= now)
            .map(|(_, id)| id)
    }

    pub(super) fn violates_invariant(&self, text: &str) -> bool {
        let mut named = self
            .plan
            .build(self.replica.age())
            .invariants
            .iter()
            .filter(|invariant| text.starts_with(&invariant.name));
        named.any(|invariant| panics::catch(|| (invariant.holds)(&*self.machine)) != Ok(true))
    }

    pub(super) fn call(&mut self, call: &Call) -> CallOutput {
        let mut reply = Reply::new(call.reply_max);
        // Timers fire through the log's calls.
        if let Action::Timer(id) = call.action {
            self.effects.timers.cancel(id);
        }
        // `advance` leaves the events of the switch for its call, which a shortened log may omit.
        if call.action != Action::Upgrade {
            self.effects.messages.clear();
        }

        let context = &mut Context::new(call.context, &mut self.effects);
        let answer = call.action.execute(&mut *self.machine, context, &mut reply);
        CallOutput {
            result: answer,
            messages: std::mem::take(&mut self.effects.messages),
        }
    }

    fn restore_as(&mut self, age: Age, at: CallPosition) -> Result<(), Box<Finding>> {
        let state = self.state().map_err(|error| Finding::Unwritable {
            at,
            by: self.replica,
            error,
        })?;
        let from = Some(self.replica);
        let by = self.plan.replica(0, age);
        let mut copy = Self::restored(self.plan, age, &state, at.0)
            .map_err(|error| Finding::Unrestorable { from, by, error })?;

        // Unlike a node's snapshot, `state` has all rows in one layout, which changes their size.
        if self.machine.tables(true).is_some() {
            copy_state(&*self.machine, &mut *copy.machine)
                .map_err(|error| Finding::Unrestorable { from, by, error })?;
        }

        *self = copy;
        Ok(())
    }

    /// Prepares for `call`: repeats earlier corrections of the clock, and migrates if the call has
    /// a later version.
    pub(super) fn advance(&mut self, call: &Call, log: &Executed) -> Result<(), Box<Finding>> {
        let corrections = log.corrections.range(self.next_correction..);
        for (index, context) in corrections.take_while(|(at, _)| **at <= call.context.index()) {
            self.machine.wake_alarms(context, &mut self.effects.timers);
            self.next_correction = index + 1;
        }

        if call.context.version() <= self.active_version {
            return Ok(());
        }

        let at = (call.context.index(), 0);
        if self.replica.age() == Age::Old {
            self.restore_as(Age::New, at)?;
        }

        self.active_version = call.context.version();
        let context = log.upgrade.unwrap_or(call.context);
        let migrated = migrate(
            &mut *self.machine,
            self.plan.build(Age::New).versions().own(),
            &mut Context::new(context, &mut self.effects),
        );
        let found = migrated.and_then(|()| snapshot_of(&*self.machine));
        let found = found.map_err(|error| Finding::MigrationFailed {
            by: self.replica,
            error,
        })?;
        match log.compare_migrated(self.replica, &found) {
            Some(finding) => Err(finding.into()),
            None => Ok(()),
        }
    }

    fn replay_record(&mut self, record: &Record, log: &Executed) -> Result<(), Box<Finding>> {
        let Record {
            call,
            output: known,
            first_replica: by,
            ..
        } = record;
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
            by: [*by, self.replica],
            found: [known.clone(), found],
        }
        .into())
    }
}

/// Replays `log` with each binary, and once more with random restores from snapshots.
pub(super) fn replay(plan: &Plan, log: &Executed, restores: &mut SmallRng) -> Option<Finding> {
    for &age in plan.ages() {
        if let Err(finding) = replay_from(plan, age, log, None) {
            return Some(*finding);
        }
    }

    let result = replay_from(plan, Age::New, log, Some(restores));
    result.err().map(|finding| *finding)
}

/// Replays `log` starting with binary `age`.
fn replay_from(
    plan: &Plan,
    age: Age,
    log: &Executed,
    mut restores: Option<&mut SmallRng>,
) -> Result<(), Box<Finding>> {
    let mut copy = ServiceCopy::new(plan, age);
    let mut reads = log.reads.iter().peekable();
    // A read sees the write at its own index.
    let mut read_until = |end: LogIndex, copy: &mut ServiceCopy<'_>| -> Result<(), Box<Finding>> {
        while let Some((_, calls)) = reads.next_if(|(index, _)| **index < end) {
            for record in calls {
                copy.replay_record(record, log)?;
            }
        }
        Ok(())
    };

    for (&at, record) in &log.calls {
        read_until(at.0, &mut copy)?;
        copy.replay_record(record, log)?;
        let Some(state) = log.states.get(&at) else {
            continue;
        };

        if let Some(rng) = &mut restores
            && rng.random_bool(RESTORE_PROBABILITY)
        {
            let downgrades = plan.is_before_change(copy.active_version) && rng.random();
            copy.restore_as(if downgrades { Age::Old } else { Age::New }, at)?;
        }

        let found = copy.state().map_err(|error| Finding::Unwritable {
            at,
            by: copy.replica,
            error,
        })?;
        if copy.replica.has_same_snapshot_layout(record.first_replica) && found != *state {
            return Err(Finding::States {
                at,
                by: [record.first_replica, copy.replica],
                found: [state.clone(), found],
            }
            .into());
        }
    }
    read_until(LogIndex::MAX, &mut copy)
}

/// Returns whether copies of the service disagree with each other when they replay `log`.
///
/// Unlike [`replay`], this ignores what the nodes recorded, so a difference can't be the fault of
/// the cluster. Neither can a copy that panics, or fails to write or restore a snapshot.
pub(super) fn replays_differ(plan: &Plan, log: &Executed) -> bool {
    panics::catch(|| compare_replays(plan, log)) != Ok(Some(()))
}

/// Replays `log` on many copies side by side. Returns `None` as soon as one differs or fails.
fn compare_replays(plan: &Plan, log: &Executed) -> Option<()> {
    let ages = plan.ages();
    let mut copies: Vec<_> = (ages.iter().cycle().take(NONDETERMINISM_PROBES))
        .map(|age| ServiceCopy::new(plan, *age))
        .collect();
    let mut rng = stream(0, "replays", 0);
    let outline = log.outline();

    let writes = log.calls.iter().map(|(at, record)| (*at, &record.call));
    // A read sees the write at its own index.
    let reads = log.reads.iter().flat_map(|(index, records)| {
        let at = (*index, u32::MAX);
        records.iter().map(move |record| (at, &record.call))
    });
    let mut calls: Vec<_> = writes.chain(reads).collect();
    calls.sort_by_key(|(at, _)| *at);

    for (at, call) in calls {
        let mut first_output = None;
        for copy in &mut copies {
            copy.advance(call, &outline).ok()?;
            let output = copy.call(call);
            if *first_output.get_or_insert_with(|| output.clone()) != output {
                return None;
            }
        }

        // The log has as many states as we can afford to compare.
        if !log.states.contains_key(&at) && call.action != Action::Upgrade {
            continue;
        }
        let mut states: Vec<(Replica, State)> = Vec::new();
        for (number, copy) in copies.iter_mut().enumerate() {
            // One copy of each binary never restores a snapshot, the next one always does, and the
            // others do so less and less often.
            let period = (number + 1).saturating_sub(ages.len());
            if period > 0 && rng.random_range(0..period) == 0 {
                let downgrades = plan.is_before_change(copy.active_version) && rng.random();
                let age = if downgrades { Age::Old } else { Age::New };
                copy.restore_as(age, at).ok()?;
            }

            let state = copy.state().ok()?;
            let is_comparable =
                |(other, _): &&(Replica, State)| other.has_same_snapshot_layout(copy.replica);
            match states.iter().find(is_comparable) {
                Some((_, known)) if *known != state => return None,
                Some(_) => {}
                None => states.push((copy.replica, state)),
            }
        }
    }
    Some(())
}
