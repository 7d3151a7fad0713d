//! The service calls that the replicas of one log have executed, with their results. All replicas
//! must get the same results.
//!
//! The first replica that executes a call sets the result, and the others are compared with it. A
//! replica whose log differs from that of the earlier replicas is left out: then the protocol has a
//! bug, and the [checkers](crate::checkers) report it.
//!
//! During an upgrade the replicas run two programs. Their results must still be equal. So must the
//! snapshots of a `Service`, because both programs write the layout of the version in force.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use hovercraft_core::service::audit::Mistake;
use hovercraft_core::service::{PartitionTokens, Timers};
use hovercraft_core::{LogIndex, QueryContext};
use r2p2::Instant;

use super::age::Age;
use crate::probe::{Action, Call, CallResult, Done};

/// Budget for the snapshots that are taken to compare replicas, in bytes per call. So small states
/// are compared after every call, and large ones less often.
const COMPARED_BYTES_PER_CALL: usize = 2048;

/// State of a replica: a snapshot of the service, and the pending timers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct State {
    pub(crate) service: Bytes,
    pub(crate) timers: Timers,
    pub(crate) tokens: PartitionTokens,
    /// The service version in force. It determines the layout of the snapshot in `service`.
    pub(crate) version: u32,
}

/// A replica: one process of a node, or a copy outside the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Replica {
    pub(crate) node: u16,
    /// Whether the replica's state was restored from a snapshot.
    pub(crate) is_restored: bool,
    /// Whether the replica runs the old or the new program. `None` if the run has no upgrade.
    pub(super) program: Option<Age>,
    /// Whether the old and the new program write identical snapshots for equal states.
    pub(super) shares_layout: bool,
}

impl Replica {
    pub(super) fn age(self) -> Age {
        self.program.unwrap_or(Age::New)
    }

    /// Returns whether two replicas must write the same snapshot after the same log.
    pub(super) fn writes_like(self, other: Self) -> bool {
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
            Some(Age::Old) => write!(f, " with the old program")?,
            Some(Age::New) => write!(f, " with the new program")?,
            None => {}
        }
        if self.is_restored {
            write!(f, " (restored from a snapshot)")
        } else {
            Ok(())
        }
    }
}

/// A bug that the simulation has found in the service under test.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Finding {
    /// A call in the same log has different results on two replicas.
    Results {
        call: Call,
        by: [Replica; 2],
        found: [Done; 2],
    },
    /// Two replicas have different states after the same log.
    States {
        at: Place,
        by: [Replica; 2],
        found: [State; 2],
    },
    /// An invariant does not hold after a call.
    Invariant {
        call: Call,
        done: Done,
        name: String,
        state: Option<Bytes>,
    },
    /// An audit during a call has failed: table keys sort wrongly, or a failed transaction was not
    /// fully undone.
    Audited {
        call: Call,
        done: Done,
        mistake: Mistake,
    },
    /// The service panicked.
    Panicked { call: Call, message: String },
    /// A replica cannot write a snapshot.
    Unwritable {
        at: Place,
        by: Replica,
        error: String,
    },
    /// The replica `by` cannot restore a snapshot. `from` is the replica that wrote it, if known.
    Unrestorable {
        from: Option<Replica>,
        by: Replica,
        error: String,
    },
    /// A replica cannot migrate its state to the new service version.
    MigrationFailed { by: Replica, error: String },
    /// Two replicas have different states right after the version has changed.
    Migrated { by: [Replica; 2], found: [Bytes; 2] },
    /// Two replicas execute the same call under different service versions.
    Versions {
        call: Call,
        by: [Replica; 2],
        found: [u32; 2],
    },
    /// A `Service` has refused a request that the version in force can decode, or a write that it
    /// wrongly received as a read.
    Refused { call: Call, done: Done, by: Replica },
}

impl Finding {
    /// The call that shows the mistake, if a single one does.
    pub(super) fn call(&self) -> Option<&Call> {
        match self {
            Self::Results { call, .. }
            | Self::Invariant { call, .. }
            | Self::Audited { call, .. }
            | Self::Panicked { call, .. }
            | Self::Versions { call, .. }
            | Self::Refused { call, .. } => Some(call),
            _ => None,
        }
    }

    /// Index of the entry that shows the mistake, if it is known.
    pub(super) fn index(&self) -> Option<LogIndex> {
        match self {
            Self::States { at: (index, _), .. } | Self::Unwritable { at: (index, _), .. } => {
                Some(*index)
            }
            _ => self.call().map(|call| call.context.index()),
        }
    }
}

/// Position of a service call: the index of its entry, and its ordinal among the calls for that
/// entry. Calls for timers and ended sessions come before the call for the entry itself.
pub(crate) type Place = (LogIndex, u32);

/// The calls that the replicas of one log have executed.
#[derive(Debug, Default)]
pub struct Executed {
    /// All calls except reads, each with its result and the first replica that executed it.
    pub(crate) calls: BTreeMap<Place, (Call, Done, Replica)>,
    /// Reads, keyed by the last index that each could see. Each has its result and the first
    /// replica that executed it.
    pub(crate) reads: BTreeMap<LogIndex, Vec<(Call, Done, Replica)>>,
    /// States after some of the calls.
    pub(crate) states: BTreeMap<Place, State>,
    /// Index and log time of each entry whose write has panicked on purpose. An operator skips
    /// these entries, together with their timers and session callbacks.
    pub(crate) skipped: BTreeMap<LogIndex, Instant>,
    /// The state of the service right after its version has changed, and the first replica that
    /// reached this state.
    migrated: Option<(Bytes, Replica)>,
    /// The context with which the first replica has changed its version.
    pub(crate) upgrade: Option<QueryContext>,
    /// Whether a timer has ever been pending.
    pub(crate) has_set_timer: bool,
    /// Requests that any replica has refused, or that an operator has to skip.
    refused: BTreeSet<Bytes>,
    /// Writes above the quota that were answered by their idempotency key, with their answers.
    repetitions: Vec<(Bytes, CallResult)>,
    /// For each request: all indices at which any replica has executed it.
    indices: BTreeMap<Bytes, BTreeSet<LogIndex>>,
    /// Remaining budget for snapshots that are taken for comparison, in bytes. Each call adds
    /// [`COMPARED_BYTES_PER_CALL`].
    credit: usize,
    /// Length of the last snapshot that was stored in `states`, in bytes.
    state_len: usize,
    /// The first bug of the service that was found in this log.
    pub(crate) finding: Option<Finding>,
}

/// How far one replica has executed the shared log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    pub(super) replica: Replica,
    /// Position of the replica's last call. `None` before its first call, and after it has restored
    /// a snapshot.
    last: Option<Place>,
    /// Whether the calls of this replica show that its log differs from that of the other replicas.
    has_other_log: bool,
}

impl Progress {
    pub(super) fn new(replica: Replica) -> Self {
        Self {
            replica,
            last: None,
            has_other_log: false,
        }
    }

    pub(super) fn restored(&mut self) {
        (self.replica.is_restored, self.last) = (true, None);
    }
}

impl Executed {
    /// Returns each write with its context and its reply, in the order of the log.
    pub fn writes(&self) -> impl Iterator<Item = (&Bytes, QueryContext, &CallResult)> {
        self.calls
            .values()
            .filter_map(|(call, done, _)| match &call.action {
                Action::Write(request) => Some((request, call.context, &done.answer)),
                _ => None,
            })
    }

    /// Records a call that a replica has executed. Returns whether the replica is the first one to
    /// do so.
    pub(super) fn called(
        &mut self,
        progress: &mut Progress,
        call: &Call,
        done: &Done,
        state: impl FnOnce() -> Result<State, String>,
    ) -> bool {
        let index = call.context.index();
        let me = progress.replica;
        // This replica does not know yet that the entry is skipped, and is about to panic.
        if self.skipped.contains_key(&index) {
            return false;
        }
        self.note(call, done);
        let at = match progress.last {
            Some((last, number)) if last == index => (index, number + 1),
            _ => (index, 0),
        };
        // The next call of the others must be the next one of this replica.
        let next = progress
            .last
            .and_then(|last| self.calls.range((last.0, last.1 + 1)..).next());
        progress.has_other_log |= next.is_some_and(|(next, _)| *next != at);
        progress.last = Some(at);
        let Some((known, known_done, first)) = self.calls.get(&at) else {
            // A replica that is ahead has executed nothing here.
            progress.has_other_log |= self
                .calls
                .last_key_value()
                .is_some_and(|(last, _)| *last > at);
            if !progress.has_other_log {
                self.calls
                    .insert(at, (call.clone(), done.clone(), progress.replica));
                self.keep_state(at, me, state);
            }
            return !progress.has_other_log;
        };
        let by = [*first, me];
        let versions = [known.context.version(), call.context.version()];
        progress.has_other_log |= *known
            != Call {
                context: call.context.with_version(versions[0]),
                ..call.clone()
            };
        if progress.has_other_log || self.finding.is_some() {
            return false;
        }
        if versions[0] != versions[1] {
            self.finding = Some(Finding::Versions {
                call: call.clone(),
                by,
                found: versions,
            });
        } else if known_done != done {
            let found = [known_done.clone(), done.clone()];
            self.finding = Some(Finding::Results {
                call: call.clone(),
                by,
                found,
            });
        } else if let Some(known) = self.states.get(&at).filter(|_| me.writes_like(*first)) {
            self.finding = match state() {
                Ok(found) if found == *known => None,
                Ok(found) => Some(Finding::States {
                    at,
                    by,
                    found: [known.clone(), found],
                }),
                Err(error) => Some(Finding::Unwritable { at, by: me, error }),
            };
        }
        false
    }

    /// Records that the write `call` has panicked on purpose. Discards the earlier calls for the
    /// same entry, because they take no effect.
    pub(super) fn halted(&mut self, call: &Call) {
        if let Action::Write(request) = &call.action {
            self.refused.insert(request.clone());
        }

        let index = call.context.index();
        self.skipped.insert(index, call.context.now());
        self.calls.retain(|(at, _), _| *at != index);
        self.states.retain(|(at, _), _| *at != index);
    }

    /// Records the state of a replica right after the service version has changed, or the error of
    /// its failed migration.
    pub(super) fn upgraded(
        &mut self,
        progress: &Progress,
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

    /// Compares the state of replica `by`, right after the service version has changed, with that
    /// of the first replica that migrated. Returns a finding if they differ.
    pub(super) fn compare_migrated(&self, by: Replica, state: &Bytes) -> Option<Finding> {
        let (known, first) = self.migrated.as_ref().filter(|(known, _)| known != state)?;
        Some(Finding::Migrated {
            by: [*first, by],
            found: [known.clone(), state.clone()],
        })
    }

    /// Records a read that a replica has executed.
    pub(super) fn read(&mut self, progress: &Progress, call: Call, done: Done) {
        let index = call.context.index();
        self.note(&call, &done);
        if progress.has_other_log {
            return;
        }
        let reads = self.reads.entry(index).or_default();
        match reads.iter().find(|(known, ..)| *known == call) {
            Some((_, known, first)) if *known != done => {
                let by = [*first, progress.replica];
                let found = [known.clone(), done];
                self.finding
                    .get_or_insert(Finding::Results { call, by, found });
            }
            Some(_) => {}
            None => reads.push((call, done, progress.replica)),
        }
    }

    /// Records that a replica has answered a write by its idempotency key, without a call.
    pub(super) fn repeated(&mut self, request: &[u8], answer: CallResult) {
        let request = Bytes::copy_from_slice(request);
        if matches!(answer, CallResult::Refused(_)) {
            self.refused.insert(request);
        } else {
            self.repetitions.push((request, answer));
        }
    }

    /// Returns whether a replica has answered `request` by its idempotency key with `answer`. A
    /// reply must be the one that an execution of the request has produced.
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

    fn note(&mut self, call: &Call, done: &Done) {
        let (Action::Write(request) | Action::Read(request)) = &call.action else {
            return;
        };
        if matches!(done.answer, CallResult::Refused(_)) {
            self.refused.insert(request.clone());
        } else {
            self.indices
                .entry(request.clone())
                .or_default()
                .insert(call.context.index());
        }
    }

    fn keep_state(
        &mut self,
        at: Place,
        by: Replica,
        state: impl FnOnce() -> Result<State, String>,
    ) {
        self.credit += COMPARED_BYTES_PER_CALL;
        if self.credit < self.state_len {
            return;
        }
        match state() {
            Ok(state) => {
                self.credit -= self.state_len;
                self.state_len = state.service.len();
                self.states.insert(at, state);
            }
            Err(error) => {
                _ = self
                    .finding
                    .get_or_insert(Finding::Unwritable { at, by, error })
            }
        }
    }

    /// Returns whether any replica has refused `request`, or has panicked on it on purpose.
    pub(crate) fn has_refused(&self, request: &Bytes) -> bool {
        self.refused.contains(request)
    }

    /// Returns all indices at which any replica has executed `request`.
    pub(crate) fn indices(&self, request: &Bytes) -> impl Iterator<Item = LogIndex> {
        self.indices.get(request).into_iter().flatten().copied()
    }

    /// Returns the calls of a request at this index, with their replies.
    pub(crate) fn answers(
        &self,
        index: LogIndex,
        request: &Bytes,
    ) -> impl Iterator<Item = (&Call, &CallResult)> {
        let writes = self
            .calls
            .range((index, 0)..=(index, u32::MAX))
            .map(|(_, call)| call);
        let reads = self.reads.get(&index).into_iter().flatten();
        let is_it = move |call: &Call| matches!(&call.action, Action::Write(other) | Action::Read(other) if other == request);
        writes
            .chain(reads)
            .filter(move |(call, ..)| is_it(call))
            .map(|(call, done, _)| (call, &done.answer))
    }
}

/// The logs of one run. All nodes of a group share one log. Without replication, each process has
/// its own.
#[derive(Clone, Debug)]
pub(crate) struct Logs {
    all: Arc<Mutex<Vec<Log>>>,
    is_shared: bool,
}

/// The record of executed calls that the replicas of one log share.
pub(crate) type Log = Arc<Mutex<Executed>>;

impl Logs {
    pub(crate) fn new(is_shared: bool) -> Self {
        Self {
            all: Arc::default(),
            is_shared,
        }
    }

    /// Returns the log that a new replica executes.
    pub(super) fn join(&self) -> Log {
        let mut all = lock(&self.all);
        if !self.is_shared || all.is_empty() {
            all.push(Log::default());
        }
        all.last().cloned().unwrap_or_default()
    }

    /// Returns all logs.
    pub(crate) fn all(&self) -> Vec<Log> {
        lock(&self.all).clone()
    }

    /// Returns whether the service has made a mistake.
    pub(crate) fn have_failed(&self) -> bool {
        lock(&self.all)
            .iter()
            .any(|log| lock(log).finding.is_some())
    }
}

/// Locks a mutex that a panic of the service may have poisoned. Its data is complete after each
/// statement.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
