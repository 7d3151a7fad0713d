use hovercraft_core::service::Descriptor;

use super::recording::{Fact, Recording, TrialCall};
use super::trial::{COPIES, Candidate, Trial, catch_panic, has_same_bytes, take_snapshot};
use crate::replica::{Call, Replica, Snapshot};

const RESTART_REMEDY: &str = "A node must give the same results whether or not it restarts, so no \
                              result may depend on a field that is missing from this version's \
                              snapshots. Use a new field only once `context.version()` has reached \
                              the version that added it.";

const UPGRADE_REMEDY: &str = "Fix the migration, `upgraded`, or the defaults of the new fields. \
                              They must accept every state of the old version, and depend on \
                              nothing else.";

/// The first difference between the current code and a recording.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) what: String,
    /// `None` for a plain change in behaviour, where the caller gives general advice. Empty if
    /// `what` already includes the advice.
    pub(super) remedy: Option<&'static str>,
}

/// How a simulated node restarts while replaying a history.
#[derive(Clone, Copy, Debug)]
pub(super) enum RestartMode {
    Never,
    /// Starts from the recorded snapshot of the part with this index.
    AfterPart(usize),
    /// Restarts from its own snapshot before every step.
    EveryStep,
}

impl RestartMode {
    pub(super) fn all(recording: &Recording) -> Vec<Self> {
        let mut modes = vec![Self::Never];
        modes.extend((0..recording.parts.len()).map(Self::AfterPart));
        modes.push(Self::EveryStep);
        modes
    }

    /// Calls `execute` for each step, and returns the final replica and the snapshot written after
    /// each part. With `AfterPart`, the first snapshot is of the restored state.
    pub(super) fn run(
        self,
        trial: &Trial<'_>,
        recording: &Recording,
        execute: &mut dyn FnMut(&mut Replica, &TrialCall) -> Result<(), String>,
    ) -> Result<(Replica, Vec<Snapshot>), String> {
        let restore = |snapshot: &Snapshot| {
            trial
                .restore(snapshot)
                .map_err(|why| format!("The current code cannot restore the snapshot: {why}"))
        };
        let (mut replica, first_part) = match self {
            Self::AfterPart(part) => (restore(&recording.parts[part].snapshot)?, part + 1),
            Self::Never | Self::EveryStep => (trial.new_replica(), 0),
        };
        let mut snapshots = if first_part > 0 {
            vec![take_snapshot(&replica)?]
        } else {
            Vec::new()
        };

        for part in &recording.parts[first_part..] {
            for step in &part.steps {
                if matches!(self, Self::EveryStep) {
                    replica = restore(&take_snapshot(&replica)?)?;
                }
                execute(&mut replica, step)?;
            }
            snapshots.push(take_snapshot(&replica)?);
        }
        Ok((replica, snapshots))
    }

    /// Wraps a difference in a finding. The run without restarts goes first, so any later
    /// difference must be caused by restarting.
    fn finding(self, what: String) -> Finding {
        let node = match self {
            Self::Never => return Finding { what, remedy: None },
            Self::AfterPart(part) => format!("starts from snapshot {} of the file", part + 1),
            Self::EveryStep => "restarts from its own snapshots".to_owned(),
        };
        Finding {
            what: format!("{what}\nThis happens only on a node that {node}."),
            remedy: Some(RESTART_REMEDY),
        }
    }
}

/// Checks that `candidate` can take over from the recorded version, and then upgrade to its own.
pub(super) fn replay(
    candidate: &Candidate,
    name: &str,
    recording: &Recording,
) -> Result<(), Finding> {
    let without_remedy = |what: String| Finding {
        what,
        remedy: Some(""),
    };
    let versions = candidate.versions(name).map_err(without_remedy)?;
    let recorded = &recording.descriptor;
    versions
        .check(recorded)
        .map_err(|incompatibility| without_remedy(incompatibility.to_string()))?;

    let current = versions.own();
    let comparison = Comparison {
        candidate,
        current,
        recording,
        before_upgrade: Trial::new(candidate, current, recorded),
        after_upgrade: Trial::new(candidate, current, current),
    };

    let mut replicas = Vec::new();
    for mode in RestartMode::all(recording) {
        let replica = comparison
            .check_history(mode)
            .map_err(|what| mode.finding(what))?;
        replicas.push(replica);
    }

    if recorded.version() == current.version() {
        return Ok(());
    }
    comparison.check_upgrade(replicas).map_err(|why| Finding {
        what: format!(
            "The upgrade to version {} fails at the end of the history: {why}",
            current.version()
        ),
        remedy: Some(UPGRADE_REMEDY),
    })
}

/// Returns what `candidate` does at a switch from `earlier` to `later`, or `None` if a node would
/// refuse to execute that switch.
pub(super) fn switch_facts(
    candidate: &Candidate,
    earlier: &Recording,
    later: &Descriptor,
) -> Option<Result<Vec<Fact>, String>> {
    let from = &earlier.descriptor;
    let versions = candidate.versions(later.name()).ok()?;
    versions.check(from).ok()?;
    versions.check_change(from.version(), later).ok()?;
    Some(Trial::new(candidate, versions.own(), later).switch_from(earlier))
}

/// Checks that `candidate` repeats the recorded switch from `earlier` to `later`, if there is one.
pub(super) fn replay_switch(
    candidate: &Candidate,
    earlier: &Recording,
    later: &Recording,
) -> Result<(), String> {
    let from = earlier.descriptor.version();
    let Some(switch) = later.switches.iter().find(|switch| switch.from == from) else {
        return Ok(());
    };
    let Some(current) = switch_facts(candidate, earlier, &later.descriptor).transpose()? else {
        return Ok(());
    };
    if are_same_facts(&switch.facts, &current) {
        return Ok(());
    }
    Err(describe_first_difference(&switch.facts, &current))
}

pub(super) fn are_same_facts(one: &[Fact], other: &[Fact]) -> bool {
    one.iter()
        .map(|fact| &fact.exact)
        .eq(other.iter().map(|fact| &fact.exact))
}

struct Comparison<'a> {
    candidate: &'a Candidate,
    current: &'a Descriptor,
    recording: &'a Recording,
    before_upgrade: Trial<'a>,
    after_upgrade: Trial<'a>,
}

impl Comparison<'_> {
    /// Replays the history, comparing results and snapshots, and returns the final replica.
    fn check_history(&self, mode: RestartMode) -> Result<Replica, String> {
        let (replica, written) = mode.run(
            &self.before_upgrade,
            self.recording,
            &mut |replica, step| self.check_step(replica, step),
        )?;

        // A `StateMachine` is responsible for its own snapshot compatibility.
        if !self.current.is_typed() {
            return Ok(replica);
        }

        let skipped = self.recording.parts.len() - written.len();
        let parts = self.recording.parts.iter().enumerate().skip(skipped);
        for ((number, part), written) in parts.zip(&written) {
            // Even with a fixed seed, a hash table's order depends on when it was restored.
            let is_match = match mode {
                RestartMode::Never => self.before_upgrade.is_same_state(&part.snapshot, written),
                RestartMode::AfterPart(_) | RestartMode::EveryStep => {
                    has_same_bytes(&part.snapshot, written)
                }
            };
            if !is_match {
                let difference = self
                    .describe_difference(&part.snapshot, written)
                    .unwrap_or_else(|| {
                        let recorded = part.snapshot.state.len();
                        let current = written.state.len();
                        format!(".\n  recorded: {recorded} bytes\n  current:  {current} bytes")
                    });
                return Err(format!(
                    "The results are the same, but snapshot {} has a different state{difference}",
                    number + 1
                ));
            }
        }
        Ok(replica)
    }

    /// Executes a step, comparing its class and results with the recording.
    fn check_step(&self, replica: &mut Replica, step: &TrialCall) -> Result<(), String> {
        if let Call::Read(request) | Call::Write(request) = &step.call {
            let current =
                catch_panic(|| replica.classify(self.recording.descriptor.version(), request))
                    .map_err(|panic| format!("At {}, {panic}", step.title()))?;
            if current != step.call {
                // A request that no longer decodes is classified as a write, and its reply says
                // why.
                let class = if matches!(current, Call::Read(_)) {
                    "read"
                } else {
                    "write"
                };
                let reclassified = TrialCall {
                    call: current,
                    ..step.clone()
                };
                let facts = self.before_upgrade.execute(replica, &reclassified);
                return Err(format!(
                    "At {}:\n  it is now a {class}: {}",
                    step.title(),
                    describe_fact(facts.first(), false)
                ));
            }
        }

        let current = self.before_upgrade.execute(replica, step);
        if are_same_facts(&step.facts, &current) {
            return Ok(());
        }
        let difference = describe_first_difference(&step.facts, &current);
        Err(format!("At {}:\n{difference}", step.title()))
    }

    /// Describes the first difference between two states. Both are upgraded first, because only the
    /// current types can display a state.
    fn describe_difference(&self, recorded: &Snapshot, current: &Snapshot) -> Option<String> {
        let decode_state = |snapshot| {
            let replica = self.before_upgrade.restore(snapshot).ok()?;
            let upgraded = self.upgrade_and_snapshot(replica).ok()?;
            self.candidate.state_value(&upgraded)
        };
        let difference = decode_state(recorded)?.difference(&decode_state(current)?)?;
        let [recorded, current] = difference.found;
        Some(format!(
            " at `state{}`:\n  recorded: {recorded}\n  current:  {current}",
            difference.path
        ))
    }

    fn upgrade_and_snapshot(&self, mut replica: Replica) -> Result<Snapshot, String> {
        if self.recording.descriptor.version() != self.current.version() {
            let context = self.recording.upgrade_context(self.current.version());
            catch_panic(|| replica.upgrade(self.current, context))??;
        }
        take_snapshot(&replica)
    }

    /// Checks that all replicas upgrade to the same state, and that a node can restart from it.
    fn check_upgrade(&self, replicas: Vec<Replica>) -> Result<(), String> {
        let last_part = self.recording.parts.last().expect("a recording has a part");
        let reference =
            self.upgrade_and_snapshot(self.before_upgrade.restore(&last_part.snapshot)?)?;
        self.after_upgrade
            .restore(&reference)
            .map_err(|why| format!("the snapshot of the new state cannot be restored: {why}"))?;

        let restored = (0..COPIES).map(|_| self.before_upgrade.restore(&last_part.snapshot));
        for replica in replicas.into_iter().map(Ok).chain(restored) {
            let other = self.upgrade_and_snapshot(replica?)?;
            if self.after_upgrade.is_same_state(&reference, &other) {
                continue;
            }

            let mut error = "two nodes get different states".to_owned();
            let values = self
                .candidate
                .state_value(&reference)
                .zip(self.candidate.state_value(&other));
            if let Some((one, other)) = values
                && let Some(difference) = one.difference(&other)
            {
                let found = difference.found.join(" and ");
                error += &format!(" at `state{}`: {found}", difference.path);
            }
            return Err(error);
        }
        Ok(())
    }
}

fn describe_first_difference(recorded: &[Fact], current: &[Fact]) -> String {
    let matching_count = recorded
        .iter()
        .zip(current)
        .take_while(|(recorded, current)| recorded.exact == current.exact)
        .count();
    let recorded = recorded.get(matching_count);
    let current = current.get(matching_count);

    // Texts are truncated, so two large values can look the same. Show their exact forms too in
    // that case.
    let is_ambiguous = recorded.map(|fact| &fact.text) == current.map(|fact| &fact.text);
    let recorded = describe_fact(recorded, is_ambiguous);
    let current = describe_fact(current, is_ambiguous);
    format!("  recorded: {recorded}\n  current:  {current}")
}

/// Formats a fact for an error message. `with_bytes` adds the exact form of a reply or event.
fn describe_fact(fact: Option<&Fact>, with_bytes: bool) -> String {
    let Some(Fact { exact, text }) = fact else {
        return "nothing more".to_owned();
    };
    match exact.split(' ').collect::<Vec<_>>()[..] {
        ["set", id, at] => format!("sets timer {id} to {at}"),
        ["cancel", id] => format!("cancels timer {id}"),
        ["result", fingerprint] => format!("leaves a state with the fingerprint {fingerprint}"),
        _ if with_bytes => format!("{exact} ({text})"),
        ["message", client, _] => format!("message to client {client}: {text}"),
        ["panic"] => text.clone(),
        [kind, ..] => format!("{kind} {text}"),
        [] => text.clone(),
    }
}
