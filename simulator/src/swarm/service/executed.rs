//! Checks that replicas agree on the results of service calls, even across an upgrade.
//!
//! The first replica to execute a call sets the result that the others must match. Replicas that
//! executed a different log aren't compared. Differing logs are a bug in the protocol rather than
//! the service, so the [checkers](crate::checkers) report them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use hovercraft_core::service::Timers;
use hovercraft_core::service::audit::Mistake;
use hovercraft_core::{LogIndex, QueryContext};

use super::age::Age;
use crate::probe::{Action, Call, CallOutput, CallResult};

/// Snapshot budget for comparing replicas. Small states are compared after every call, and large
/// ones less often.
const COMPARED_BYTES_PER_CALL: usize = 2048;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct State {
    pub(crate) service: Bytes,
    pub(crate) timers: Timers,
    pub(crate) version: u32,
}

/// One process of a node, or a copy outside the cluster (node 0).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Replica {
    pub(crate) node: u16,
    pub(crate) is_restored: bool,
    /// `None` if the run has no upgrade.
    pub(super) program: Option<Age>,
    /// Whether both binaries write identical snapshots for equal states.
    pub(super) shares_layout: bool,
}

impl Replica {
    pub(super) fn age(self) -> Age {
        self.program.unwrap_or(Age::New)
    }

    pub(super) fn has_same_snapshot_layout(self, other: Self) -> bool {
        self.program == other.program || self.shares_layout
    }
}

impl fmt::Display for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node {
            0 if self.program.is_some() => write!(f, "a copy")?,
            0 => write!(f, "a new copy")?,
            node => write!(f, "n{node}")?,
        }
        match self.program {
            Some(Age::Old) => write!(f, " with the old binary")?,
            Some(Age::New) => write!(f, " with the new binary")?,
            None => {}
        }
        if self.is_restored {
            write!(f, " (restored from a snapshot)")?;
        }
        Ok(())
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Finding {
    Results {
        call: Call,
        by: [Replica; 2],
        found: [CallOutput; 2],
    },
    States {
        at: CallPosition,
        by: [Replica; 2],
        found: [State; 2],
    },
    Invariant {
        call: Call,
        done: CallOutput,
        name: String,
        state: Option<Bytes>,
    },
    /// Table keys sort wrongly, or a failed transaction wasn't fully rolled back.
    Audited {
        call: Call,
        done: CallOutput,
        mistake: Mistake,
    },
    Panicked {
        call: Call,
        message: String,
    },
    /// A read had one result on the state, and another on its view.
    WrongView {
        call: Call,
        found: [CallOutput; 2],
    },
    Unwritable {
        at: CallPosition,
        by: Replica,
        error: String,
    },
    /// `by` can't restore a snapshot that `from` wrote.
    Unrestorable {
        from: Option<Replica>,
        by: Replica,
        error: String,
    },
    MigrationFailed {
        by: Replica,
        error: String,
    },
    /// Two replicas have different states right after the version change.
    Migrated {
        by: [Replica; 2],
        found: [Bytes; 2],
    },
    Versions {
        call: Call,
        by: [Replica; 2],
        found: [u32; 2],
    },
    /// A `Service` refused a request that the active version can decode, or received a write as a
    /// read.
    Refused {
        call: Call,
        done: CallOutput,
        by: Replica,
    },
}

impl Finding {
    pub(super) fn call(&self) -> Option<&Call> {
        match self {
            Self::Results { call, .. }
            | Self::Invariant { call, .. }
            | Self::Audited { call, .. }
            | Self::Panicked { call, .. }
            | Self::WrongView { call, .. }
            | Self::Versions { call, .. }
            | Self::Refused { call, .. } => Some(call),
            _ => None,
        }
    }

    pub(super) fn index(&self) -> Option<LogIndex> {
        match self {
            Self::States { at: (index, _), .. } | Self::Unwritable { at: (index, _), .. } => {
                Some(*index)
            }
            _ => self.call().map(|call| call.context.index()),
        }
    }
}

/// A call's entry index and ordinal within that entry. Timer and session callbacks come first.
pub(crate) type CallPosition = (LogIndex, u32);

#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) call: Call,
    pub(crate) output: CallOutput,
    pub(super) first_replica: Replica,
    /// Whether the context must have the current time. A read gets that only if it asks.
    needs_current_time: bool,
}

/// The calls that the replicas of one log have executed.
#[derive(Debug, Default)]
pub struct Executed {
    /// Everything except reads.
    pub(crate) calls: BTreeMap<CallPosition, Record>,
    /// Keyed by the last index that each read could see.
    pub(crate) reads: BTreeMap<LogIndex, Vec<Record>>,
    pub(crate) states: BTreeMap<CallPosition, State>,
    /// Corrections of the clock, which wake alarms. Each precedes the calls at its index.
    pub(super) corrections: BTreeMap<LogIndex, QueryContext>,
    /// The first state seen right after the version change, and its replica.
    migrated: Option<(Bytes, Replica)>,
    pub(crate) upgrade: Option<QueryContext>,
    pub(crate) has_set_timer: bool,
    /// Requests that any replica refused, or that have to be skipped.
    refused: BTreeSet<Bytes>,
    /// Over-quota writes that were answered through their idempotency key.
    repetitions: Vec<(Bytes, CallResult)>,
    /// Where each request was executed, by any replica.
    indices: BTreeMap<Bytes, BTreeSet<LogIndex>>,
    snapshot_budget: usize,
    last_snapshot_len: usize,
    pub(crate) finding: Option<Finding>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaCursor {
    pub(super) replica: Replica,
    /// `None` before the first call, and after restoring a snapshot.
    last: Option<CallPosition>,
    has_other_log: bool,
}

impl ReplicaCursor {
    pub(super) fn new(replica: Replica) -> Self {
        Self {
            replica,
            last: None,
            has_other_log: false,
        }
    }

    pub(super) fn mark_restored(&mut self) {
        self.replica.is_restored = true;
        self.last = None;
    }
}

impl Executed {
    /// Returns each write with its context and reply, in log order.
    pub fn writes(&self) -> impl Iterator<Item = (&Bytes, QueryContext, &CallResult)> {
        self.calls.values().filter_map(
            |Record {
                 call, output: done, ..
             }| match &call.action {
                Action::Write(request) => Some((request, call.context, &done.result)),
                _ => None,
            },
        )
    }

    /// Returns what happened between the calls, without any results that a replay would compare.
    pub(super) fn outline(&self) -> Self {
        Self {
            upgrade: self.upgrade,
            corrections: self.corrections.clone(),
            ..Self::default()
        }
    }

    pub(super) fn record_correction(&mut self, progress: &ReplicaCursor, context: &QueryContext) {
        if !progress.has_other_log {
            self.corrections.entry(context.index()).or_insert(*context);
        }
    }

    /// Records a call, or compares it with the first replica's execution. Returns whether this
    /// replica is the first.
    pub(super) fn record_call(
        &mut self,
        progress: &mut ReplicaCursor,
        call: &Call,
        done: &CallOutput,
        state: impl FnOnce() -> Result<State, String>,
    ) -> bool {
        let index = call.context.index();
        let replica = progress.replica;

        self.track_request(call, done);
        let position = match progress.last {
            Some((last, number)) if last == index => (index, number + 1),
            _ => (index, 0),
        };
        // This must be the call that the other replicas made next.
        let next = progress
            .last
            .and_then(|last| self.calls.range((last.0, last.1 + 1)..).next());
        progress.has_other_log |= next.is_some_and(|(next, _)| *next != position);
        progress.last = Some(position);

        let Some(first) = self.calls.get(&position) else {
            // A replica that is further ahead made no call here.
            let last = self.calls.last_key_value();
            progress.has_other_log |= last.is_some_and(|(last, _)| *last > position);
            if progress.has_other_log {
                return false;
            }

            let record = Record {
                call: call.clone(),
                output: done.clone(),
                first_replica: replica,
                needs_current_time: true,
            };
            self.calls.insert(position, record);
            self.keep_state(position, replica, state);
            return true;
        };

        let by = [first.first_replica, replica];
        let versions = [first.call.context.version(), call.context.version()];
        let in_known_version = Call {
            context: call.context.with_version(versions[0]),
            ..call.clone()
        };
        progress.has_other_log |= first.call != in_known_version;
        if progress.has_other_log || self.finding.is_some() {
            return false;
        }

        if versions[0] != versions[1] {
            self.finding = Some(Finding::Versions {
                call: call.clone(),
                by,
                found: versions,
            });
        } else if first.output != *done {
            let found = [first.output.clone(), done.clone()];
            self.finding = Some(Finding::Results {
                call: call.clone(),
                by,
                found,
            });
        } else if replica.has_same_snapshot_layout(first.first_replica)
            && let Some(expected) = self.states.get(&position)
        {
            self.finding = match state() {
                Ok(found) if found == *expected => None,
                Ok(found) => Some(Finding::States {
                    at: position,
                    by,
                    found: [expected.clone(), found],
                }),
                Err(error) => Some(Finding::Unwritable {
                    at: position,
                    by: replica,
                    error,
                }),
            };
        }
        false
    }

    /// Records that a write panicked on purpose, and has to be skipped.
    pub(super) fn record_halt(&mut self, call: &Call) {
        if let Action::Write(request) = &call.action {
            self.refused.insert(request.clone());
        }
    }

    pub(super) fn record_migration(
        &mut self,
        progress: &ReplicaCursor,
        context: &QueryContext,
        state: Result<Bytes, String>,
    ) {
        if progress.has_other_log || self.finding.is_some() {
            return;
        }

        self.upgrade.get_or_insert(*context);
        match state {
            Ok(state) => {
                self.finding = self.compare_migrated(progress.replica, &state);
                self.migrated.get_or_insert((state, progress.replica));
            }
            Err(error) => {
                self.finding = Some(Finding::MigrationFailed {
                    by: progress.replica,
                    error,
                })
            }
        }
    }

    pub(super) fn compare_migrated(&self, by: Replica, state: &Bytes) -> Option<Finding> {
        let (known, first) = self.migrated.as_ref().filter(|(known, _)| known != state)?;
        Some(Finding::Migrated {
            by: [*first, by],
            found: [known.clone(), state.clone()],
        })
    }

    pub(super) fn record_read(
        &mut self,
        progress: &ReplicaCursor,
        call: Call,
        done: CallOutput,
        uses_time: bool,
    ) {
        let index = call.context.index();
        self.track_request(&call, &done);
        if progress.has_other_log {
            return;
        }

        let reads = self.reads.entry(index).or_default();
        match reads.iter().find(|known| known.call == call) {
            Some(known) if known.output != done => {
                let by = [known.first_replica, progress.replica];
                let found = [known.output.clone(), done];
                self.finding
                    .get_or_insert(Finding::Results { call, by, found });
            }
            Some(_) => {}
            None => reads.push(Record {
                call,
                output: done,
                first_replica: progress.replica,
                needs_current_time: uses_time,
            }),
        }
    }

    pub(super) fn record_repetition(&mut self, request: &[u8], answer: CallResult) {
        let request = Bytes::copy_from_slice(request);
        if matches!(answer, CallResult::Refused(_)) {
            self.refused.insert(request);
        } else {
            self.repetitions.push((request, answer));
        }
    }

    /// Returns whether a replica answered `request` through its idempotency key alone.
    pub(crate) fn was_repeated(&self, request: &Bytes) -> bool {
        self.repetitions.iter().any(|(other, _)| other == request)
    }

    /// Returns whether a replica gave `answer` through the idempotency key. Unless it's an error,
    /// an execution must have produced it too.
    pub(crate) fn has_repeated(&self, request: &Bytes, answer: &CallResult) -> bool {
        let was_produced = |index| {
            self.answers(index, request)
                .any(|(_, original)| original == answer)
        };
        let is_original =
            matches!(answer, CallResult::Error(_)) || self.indices(request).any(was_produced);
        is_original
            && self
                .repetitions
                .iter()
                .any(|(other, given)| other == request && given == answer)
    }

    fn track_request(&mut self, call: &Call, done: &CallOutput) {
        let (Action::Write(request) | Action::Read(request)) = &call.action else {
            return;
        };
        if matches!(done.result, CallResult::Refused(_)) {
            self.refused.insert(request.clone());
        } else {
            self.indices
                .entry(request.clone())
                .or_default()
                .insert(call.context.index());
        }
    }

    /// Saves the state after a call for later comparison, if the snapshot budget allows.
    fn keep_state(
        &mut self,
        at: CallPosition,
        by: Replica,
        state: impl FnOnce() -> Result<State, String>,
    ) {
        self.snapshot_budget += COMPARED_BYTES_PER_CALL;
        if self.snapshot_budget < self.last_snapshot_len {
            return;
        }

        match state() {
            Ok(state) => {
                self.snapshot_budget -= self.last_snapshot_len;
                self.last_snapshot_len = state.service.len();
                self.states.insert(at, state);
            }
            Err(error) => {
                _ = self
                    .finding
                    .get_or_insert(Finding::Unwritable { at, by, error })
            }
        }
    }

    pub(crate) fn has_refused(&self, request: &Bytes) -> bool {
        self.refused.contains(request)
    }

    pub(crate) fn indices(&self, request: &Bytes) -> impl Iterator<Item = LogIndex> {
        self.indices.get(request).into_iter().flatten().copied()
    }

    /// Like [`Self::indices`], but leaves out those at which `request` ran only as a query.
    pub(crate) fn write_indices(&self, request: &Bytes) -> impl Iterator<Item = LogIndex> {
        self.indices(request).filter(move |&index| {
            self.executions(index, request)
                .any(|record| matches!(record.call.action, Action::Write(_)))
        })
    }

    /// Returns the executions of `request` at `index`, with their replies.
    pub(crate) fn answers(
        &self,
        index: LogIndex,
        request: &Bytes,
    ) -> impl Iterator<Item = (&Call, &CallResult)> {
        self.executions(index, request)
            .map(|record| (&record.call, &record.output.result))
    }

    /// Returns the context of `request` at `index`, unless it's a read that ignored the time.
    pub(crate) fn timed_context(&self, index: LogIndex, request: &Bytes) -> Option<QueryContext> {
        self.executions(index, request)
            .find(|record| record.needs_current_time)
            .map(|record| record.call.context)
    }

    fn executions(&self, index: LogIndex, request: &Bytes) -> impl Iterator<Item = &Record> {
        let writes = self
            .calls
            .range((index, 0)..=(index, u32::MAX))
            .map(|(_, record)| record);
        let reads = self.reads.get(&index).into_iter().flatten();
        writes
            .chain(reads)
            .filter(move |record| match &record.call.action {
                Action::Write(other) | Action::Read(other) => other == request,
                _ => false,
            })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Logs {
    all: Arc<Mutex<Vec<Log>>>,
    is_shared: bool,
}

pub(crate) type Log = Arc<Mutex<Executed>>;

impl Logs {
    pub(crate) fn new(is_shared: bool) -> Self {
        Self {
            all: Arc::default(),
            is_shared,
        }
    }

    pub(super) fn log_for_new_replica(&self) -> Log {
        let mut all = lock(&self.all);
        if !self.is_shared || all.is_empty() {
            all.push(Log::default());
        }
        all.last().cloned().unwrap_or_default()
    }

    pub(crate) fn all(&self) -> Vec<Log> {
        lock(&self.all).clone()
    }

    pub(crate) fn have_failed(&self) -> bool {
        lock(&self.all)
            .iter()
            .any(|log| lock(log).finding.is_some())
    }
}

/// Ignores poisoning by a service panic, since the data is consistent after every statement.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
