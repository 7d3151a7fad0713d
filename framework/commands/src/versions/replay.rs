//! Compares today's code with a recorded version: [`replay`].

use hovercraft_core::service::Descriptor;

use super::recording::{Fact, Recording, Step};
use super::trial::{COPIES, Candidate, Trial, catch, has_same_bytes, write};
use crate::replica::{Call, Replica, Snapshot};

const RESTART_REMEDY: &str = "A node that restarts must give the same results as one that does \
                              not. So no result may depend on a field that the snapshots of this \
                              version lack, such as a new one. Use a new field only when \
                              `context.version()` has reached the version that added it.";

const UPGRADE_REMEDY: &str = "Correct the migration, or the defaults of the new fields. They must \
                              accept every state of the old version, and depend on nothing else.";

/// The first difference found between the service's current code and the recorded behaviour of a
/// version of that service.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) what: String,
    /// Advice for the author of the service on how to fix this difference. `None` for a plain
    /// change of the service's behaviour, for which the caller prints general advice. Empty if the
    /// field `what` already contains the advice.
    pub(super) remedy: Option<&'static str>,
}

/// Selects whether and how a simulated node restarts while it replays a recorded history.
#[derive(Clone, Copy, Debug)]
pub(super) enum Course {
    /// The simulated node executes all recorded calls of the service without a restart.
    Whole,
    /// The node starts from the snapshot recorded after this part of the history, counted from 0,
    /// and executes only the later parts.
    After(usize),
    /// The node restarts from a snapshot of its own before every step.
    Restarting,
}

impl Course {
    /// Returns all ways to replay `recording`, with and without restarts, beginning with
    /// [`Whole`](Self::Whole).
    pub(super) fn all(recording: &Recording) -> Vec<Self> {
        let restored = (0..recording.parts.len()).map(Self::After);
        [Self::Whole]
            .into_iter()
            .chain(restored)
            .chain([Self::Restarting])
            .collect()
    }

    /// Replays `recording`, and calls `execute` for each replayed call of the service. Returns the
    /// final replica, and the snapshots that the simulated node has written at the end of each
    /// section. With `After`, the first snapshot is that of the restored state.
    pub(super) fn run(
        self,
        trial: &Trial<'_>,
        recording: &Recording,
        execute: &mut dyn FnMut(&mut Replica, &Step) -> Result<(), String>,
    ) -> Result<(Replica, Vec<Snapshot>), String> {
        let restore = |snapshot: &Snapshot| {
            trial
                .restore(snapshot)
                .map_err(|why| format!("Today's code cannot restore the snapshot: {why}"))
        };
        let (mut replica, first) = match self {
            Self::After(part) => (restore(&recording.parts[part].snapshot)?, part + 1),
            Self::Whole | Self::Restarting => (trial.start(), 0),
        };
        let mut written = if first > 0 {
            vec![write(&replica)?]
        } else {
            Vec::new()
        };
        for part in &recording.parts[first..] {
            for step in &part.steps {
                if matches!(self, Self::Restarting) {
                    replica = restore(&write(&replica)?)?;
                }
                execute(&mut replica, step)?;
            }
            written.push(write(&replica)?);
        }
        Ok((replica, written))
    }

    fn finding(self, what: String) -> Finding {
        let node = match self {
            Self::Whole => return Finding { what, remedy: None },
            Self::After(part) => format!("starts from snapshot {} of the file", part + 1),
            Self::Restarting => "restarts from its own snapshots".to_owned(),
        };
        Finding {
            what: format!("{what}\nThis happens only on a node that {node}."),
            remedy: Some(RESTART_REMEDY),
        }
    }
}

/// Checks that the current code (`candidate`) can take over from the version of the service that
/// produced `recording`, and can then upgrade to its own version. `name` is the current name of the
/// service.
pub(super) fn replay(
    candidate: &Candidate,
    name: &str,
    recording: &Recording,
) -> Result<(), Finding> {
    let explained = |what: String| Finding {
        what,
        remedy: Some(""),
    };
    let versions = candidate.versions(name).map_err(explained)?;
    let recorded = &recording.descriptor;
    versions
        .check(recorded)
        .map_err(|incompatibility| explained(incompatibility.to_string()))?;
    let own = versions.own();
    let comparison = Comparison {
        candidate,
        own,
        recording,
        old: Trial::new(candidate, own, recorded),
        new: Trial::new(candidate, own, own),
    };
    let mut replicas = Vec::new();
    for course in Course::all(recording) {
        replicas.push(
            comparison
                .history(course)
                .map_err(|what| course.finding(what))?,
        );
    }
    if recorded.version() == own.version() {
        return Ok(());
    }
    comparison.upgrade(replicas).map_err(|why| Finding {
        what: format!(
            "The change to version {} fails at the end of the history: {why}",
            own.version()
        ),
        remedy: Some(UPGRADE_REMEDY),
    })
}

/// Whether two calls had the same results.
pub(super) fn is_same(one: &[Fact], other: &[Fact]) -> bool {
    one.iter()
        .map(|fact| &fact.exact)
        .eq(other.iter().map(|fact| &fact.exact))
}

/// The state for comparing the service's current code with one recorded version.
struct Comparison<'a> {
    candidate: &'a Candidate,
    own: &'a Descriptor,
    recording: &'a Recording,
    /// Runs today's code as in a cluster that still uses the older, recorded version of the
    /// service. The field `new` runs the same code as in a cluster that uses today's version.
    old: Trial<'a>,
    new: Trial<'a>,
}

impl Comparison<'_> {
    /// Runs the current code on the calls that were recorded for a version of the service. Compares
    /// the results with the recorded ones, and the snapshots too unless the service is a raw
    /// `StateMachine`. Returns the replica as it is after the last call.
    fn history(&self, course: Course) -> Result<Replica, String> {
        let (replica, written) = course.run(&self.old, self.recording, &mut |replica, step| {
            self.step(replica, step)
        })?;
        // A `StateMachine` decides itself which snapshots its older programs can read.
        if !self.own.is_typed() {
            return Ok(replica);
        }
        let parts = self
            .recording
            .parts
            .iter()
            .enumerate()
            .skip(self.recording.parts.len() - written.len());
        for ((number, part), written) in parts.zip(&written) {
            // The order of a hash table with a fixed seed depends on when the table was restored.
            let is_same = match course {
                Course::Whole => self.old.is_same_state(&part.snapshot, written),
                Course::After(_) | Course::Restarting => has_same_bytes(&part.snapshot, written),
            };
            if !is_same {
                let difference = self.difference(&part.snapshot, written).unwrap_or_else(|| {
                    let recorded = part.snapshot.state.len();
                    let today = written.state.len();
                    format!(".\n  recorded: {recorded} bytes\n  today:    {today} bytes")
                });
                return Err(format!(
                    "The results are the same, but snapshot {} has another state{difference}",
                    number + 1
                ));
            }
        }
        Ok(replica)
    }

    /// Executes a step, and compares it with the recording: whether it is a read or a write, and
    /// its results.
    fn step(&self, replica: &mut Replica, step: &Step) -> Result<(), String> {
        if let Call::Read(request) | Call::Write(request) = &step.call {
            let today = catch(|| replica.classify(self.recording.descriptor.version(), request))
                .map_err(|panic| format!("At {}, {panic}", step.title()))?;
            if today != step.call {
                // A request that can no longer be decoded counts as a write, and its reply says so.
                let class = if matches!(today, Call::Read(_)) {
                    "read"
                } else {
                    "write"
                };
                let facts = self.old.execute(
                    replica,
                    &Step {
                        call: today,
                        ..step.clone()
                    },
                );
                return Err(format!(
                    "At {}:\n  today it is a {class}: {}",
                    step.title(),
                    show(facts.first(), false)
                ));
            }
        }
        let today = self.old.execute(replica, step);
        if is_same(&step.facts, &today) {
            return Ok(());
        }
        let same = step
            .facts
            .iter()
            .zip(&today)
            .take_while(|(recorded, today)| recorded.exact == today.exact)
            .count();
        let recorded = step.facts.get(same);
        let today = today.get(same);
        // Texts are cut, so those of long values can be equal.
        let is_ambiguous = recorded.map(|fact| &fact.text) == today.map(|fact| &fact.text);
        let recorded = show(recorded, is_ambiguous);
        let today = show(today, is_ambiguous);
        Err(format!(
            "At {}:\n  recorded: {recorded}\n  today:    {today}",
            step.title()
        ))
    }

    /// Describes the first difference between two states of an earlier service version: the state
    /// that was `recorded`, and the state that the current code produces `today`. Both are first
    /// upgraded to the current version, because only the current code's types can display a state.
    fn difference(&self, recorded: &Snapshot, today: &Snapshot) -> Option<String> {
        let value = |snapshot| {
            self.candidate
                .state_value(&self.upgraded(self.old.restore(snapshot).ok()?).ok()?)
        };
        let difference = value(recorded)?.difference(&value(today)?)?;
        let [recorded, today] = difference.found;
        Some(format!(
            " at `state{}`:\n  recorded: {recorded}\n  today:    {today}",
            difference.path
        ))
    }

    /// Upgrades `replica` from the recorded version of the service to the version under test, if
    /// they differ. Returns a snapshot of the resulting state.
    fn upgraded(&self, mut replica: Replica) -> Result<Snapshot, String> {
        if self.recording.descriptor.version() != self.own.version() {
            let context = self.recording.upgrade_context(self.own.version());
            catch(|| replica.upgrade(self.own, &context))??;
        }
        write(&replica)
    }

    /// Checks that all replicas at the end of the history upgrade to the same state, and that a
    /// node can restart from that state.
    fn upgrade(&self, replicas: Vec<Replica>) -> Result<(), String> {
        let last = &self
            .recording
            .parts
            .last()
            .expect("a recording has a part")
            .snapshot;
        let first = self.upgraded(self.old.restore(last)?)?;
        self.new
            .restore(&first)
            .map_err(|why| format!("the snapshot of the new state cannot be restored: {why}"))?;
        for replica in replicas
            .into_iter()
            .map(Ok)
            .chain((0..COPIES).map(|_| self.old.restore(last)))
        {
            let other = self.upgraded(replica?)?;
            if !self.new.is_same_state(&first, &other) {
                let values = self
                    .candidate
                    .state_value(&first)
                    .zip(self.candidate.state_value(&other));
                let place =
                    values
                        .and_then(|(one, other)| one.difference(&other))
                        .map(|difference| {
                            format!(
                                " at `state{}`: {}",
                                difference.path,
                                difference.found.join(" and ")
                            )
                        });
                return Err(format!(
                    "two nodes get different states{}",
                    place.unwrap_or_default()
                ));
            }
        }
        Ok(())
    }
}

/// Formats one observed result of a service call, such as a reply or a timer, for an error message.
/// With `with_bytes`, the exact recorded form of a reply or message is shown too.
fn show(fact: Option<&Fact>, with_bytes: bool) -> String {
    let Some(Fact { exact, text }) = fact else {
        return "nothing more".to_owned();
    };
    match exact.split(' ').collect::<Vec<_>>()[..] {
        ["set", id, at] => format!("sets timer {id} to {at}"),
        ["cancel", id] => format!("cancels timer {id}"),
        _ if with_bytes => format!("{exact} ({text})"),
        ["message", client, _] => format!("message to client {client}: {text}"),
        ["panic"] => text.clone(),
        [kind, ..] => format!("{kind} {text}"),
        [] => text.clone(),
    }
}
