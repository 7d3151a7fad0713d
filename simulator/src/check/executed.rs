//! The calls that the replicas of one log have executed, with the results. All replicas must have
//! the same.
//!
//! The first replica that executes a call sets the result, and the others are compared with it. A
//! replica that has executed another log than the first ones is left out: then the protocol has a
//! bug, and the [checkers](crate::checkers) report it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use hovercraft_core::service::{Machine, Timers};
use hovercraft_core::{ClientId, Context, LogIndex, QueryContext, Reply, SessionEnd};

/// Bytes of snapshots that are taken for comparison, on average for each call. So the states are
/// compared after every call if they are small, and less often if they are large.
const COMPARED_BYTES_PER_CALL: usize = 2048;

/// One call of the service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Call {
    pub(crate) action: Action,
    pub(crate) context: QueryContext,
    /// Maximum length of the reply.
    pub(crate) reply_max: usize,
}

/// The reason for a call of the service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    Write(Bytes),
    Read(Bytes),
    Timer(u64),
    SessionOpened(ClientId),
    SessionClosed(ClientId, SessionEnd),
}

impl Action {
    /// Calls the service. Only requests write to `reply`.
    pub(super) fn execute(&self, machine: &mut dyn Machine, context: &mut Context<'_>, reply: &mut Reply) -> Answer {
        match self {
            Self::Write(request) => machine.apply(context, request, reply),
            Self::Read(request) => machine.query(context, request, reply),
            Self::Timer(id) => machine.timer(*id, context),
            Self::SessionOpened(client) => machine.session_opened(*client, context),
            Self::SessionClosed(client, reason) => machine.session_closed(*client, *reason, context),
        }
        if matches!(self, Self::Write(_) | Self::Read(_)) { Answer::of(reply) } else { Answer::None }
    }
}

/// Result of a [`Call`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Done {
    pub(crate) answer: Answer,
    /// Messages to clients.
    pub(crate) messages: Vec<(ClientId, Bytes)>,
}

/// Reply to a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Answer {
    Reply(Bytes),
    /// An error of the service.
    Error(Bytes),
    /// The reason why the service has not executed the request.
    Refused(Bytes),
    /// The reply was too long for its client.
    TooLong,
    /// The call was no request.
    None,
}

impl Answer {
    pub(super) fn of(reply: &Reply) -> Self {
        if reply.overflowed() {
            return Self::TooLong;
        }
        let bytes = Bytes::copy_from_slice(reply.as_bytes());
        if reply.refused() {
            return Self::Refused(bytes);
        }
        if reply.failed() { Self::Error(bytes) } else { Self::Reply(bytes) }
    }
}

/// State of a replica: that of the service, and its timers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct State {
    pub(crate) service: Bytes,
    pub(crate) timers: Timers,
}

/// A replica: one process of a node, or a copy outside the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Replica {
    pub(crate) node: u16,
    /// Whether its state comes from a snapshot.
    pub(crate) is_restored: bool,
}

impl Replica {
    /// A copy of the service that is not part of the cluster.
    pub(super) const fn copy(is_restored: bool) -> Self {
        Self { node: 0, is_restored }
    }
}

impl fmt::Display for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node {
            0 => write!(f, "a new copy")?,
            node => write!(f, "n{node}")?,
        }
        if self.is_restored { write!(f, " (restored from a snapshot)") } else { Ok(()) }
    }
}

/// A mistake of the service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Finding {
    /// A call in the same log has different results on two replicas.
    Results { call: Call, by: [Replica; 2], found: [Done; 2] },
    /// Two replicas have different states after the same log.
    States { at: Place, by: [Replica; 2], found: [State; 2] },
    /// An invariant does not hold after a call.
    Invariant { call: Call, done: Done, name: String, state: Bytes },
    /// The service panicked.
    Panicked { call: Call, message: String },
    /// The service cannot restore its own snapshot.
    Unrestorable { at: Place, error: String },
}

impl Finding {
    /// Index of the entry that shows the mistake.
    pub(super) fn index(&self) -> LogIndex {
        match self {
            Self::Results { call, .. } | Self::Invariant { call, .. } | Self::Panicked { call, .. } => {
                call.context.index()
            }
            Self::States { at: (index, _), .. } | Self::Unrestorable { at: (index, _), .. } => *index,
        }
    }
}

/// Place of a call: index of its entry, and number among the calls with that index. Timers and
/// ended sessions come before the entry itself.
pub(crate) type Place = (LogIndex, u32);

/// The calls that the replicas of one log have executed.
#[derive(Debug, Default)]
pub(crate) struct Executed {
    /// All calls except reads.
    pub(crate) calls: BTreeMap<Place, (Call, Done, Replica)>,
    /// Reads, by the last index that each could see.
    pub(crate) reads: BTreeMap<LogIndex, Vec<(Call, Done, Replica)>>,
    /// States after some of the calls.
    pub(crate) states: BTreeMap<Place, State>,
    /// All indices at which any replica has executed a request.
    indices: BTreeMap<Bytes, BTreeSet<LogIndex>>,
    /// Unused bytes of [`COMPARED_BYTES_PER_CALL`].
    credit: usize,
    /// Length of the last state.
    state_len: usize,
    /// The first mistake.
    pub(crate) finding: Option<Finding>,
}

/// Progress of one replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    pub(super) replica: Replica,
    /// The last call, if the replica has not restored a snapshot since.
    last: Option<Place>,
    /// Whether the replica has executed another log than the others.
    has_other_log: bool,
}

impl Progress {
    pub(super) fn new(node: u16) -> Self {
        Self { replica: Replica { node, is_restored: false }, last: None, has_other_log: false }
    }

    pub(super) fn restored(&mut self) {
        (self.replica.is_restored, self.last) = (true, None);
    }
}

impl Executed {
    /// Records a call that a replica has executed. Returns whether the replica is the first one to
    /// do so.
    pub(super) fn called(
        &mut self,
        progress: &mut Progress,
        call: &Call,
        done: &Done,
        state: impl FnOnce() -> State,
    ) -> bool {
        let index = call.context.index();
        if let Action::Write(request) = &call.action
            && !matches!(done.answer, Answer::Refused(_))
        {
            self.note(index, request);
        }
        let at = match progress.last {
            Some((last, number)) if last == index => (index, number + 1),
            _ => (index, 0),
        };
        // The next call of the others must be the next one of this replica.
        let next = progress.last.and_then(|last| self.calls.range((last.0, last.1 + 1)..).next());
        progress.has_other_log |= next.is_some_and(|(next, _)| *next != at);
        progress.last = Some(at);
        let Some((known, known_done, first)) = self.calls.get(&at) else {
            // A replica that is ahead has executed nothing here.
            progress.has_other_log |= self.calls.last_key_value().is_some_and(|(last, _)| *last > at);
            if !progress.has_other_log {
                self.calls.insert(at, (call.clone(), done.clone(), progress.replica));
                self.keep_state(at, state);
            }
            return !progress.has_other_log;
        };
        progress.has_other_log |= known != call;
        if progress.has_other_log || self.finding.is_some() {
            return false;
        }
        let by = [*first, progress.replica];
        if known_done != done {
            let found = [known_done.clone(), done.clone()];
            self.finding = Some(Finding::Results { call: call.clone(), by, found });
        } else if let Some(known) = self.states.get(&at) {
            let found = state();
            if *known != found {
                self.finding = Some(Finding::States { at, by, found: [known.clone(), found] });
            }
        }
        false
    }

    /// Records a read that a replica has executed.
    pub(super) fn read(&mut self, progress: &Progress, call: Call, done: Done) {
        let index = call.context.index();
        if let Action::Read(request) = &call.action {
            self.note(index, request);
        }
        if progress.has_other_log {
            return;
        }
        let reads = self.reads.entry(index).or_default();
        match reads.iter().find(|(known, ..)| *known == call) {
            Some((_, known, first)) if *known != done => {
                let (by, found) = ([*first, progress.replica], [known.clone(), done]);
                self.finding.get_or_insert(Finding::Results { call, by, found });
            }
            Some(_) => {}
            None => reads.push((call, done, progress.replica)),
        }
    }

    fn note(&mut self, index: LogIndex, request: &Bytes) {
        self.indices.entry(request.clone()).or_default().insert(index);
    }

    fn keep_state(&mut self, at: Place, state: impl FnOnce() -> State) {
        self.credit += COMPARED_BYTES_PER_CALL;
        if self.credit >= self.state_len {
            let state = state();
            self.credit -= self.state_len;
            self.state_len = state.service.len();
            self.states.insert(at, state);
        }
    }

    /// Returns all indices at which any replica has executed a request.
    pub(crate) fn indices(&self, request: &Bytes) -> impl Iterator<Item = LogIndex> {
        self.indices.get(request).into_iter().flatten().copied()
    }

    /// Returns the answers to a request that was executed at this index.
    pub(crate) fn answers(&self, index: LogIndex, request: &Bytes) -> impl Iterator<Item = &Answer> {
        let writes = self.calls.range((index, 0)..=(index, u32::MAX)).map(|(_, call)| call);
        let reads = self.reads.get(&index).into_iter().flatten();
        let is_it =
            move |call: &Call| matches!(&call.action, Action::Write(other) | Action::Read(other) if other == request);
        writes.chain(reads).filter(move |(call, ..)| is_it(call)).map(|(_, done, _)| &done.answer)
    }
}

/// The logs of one run. All nodes of a group share one. Without replication, each process has its
/// own.
#[derive(Clone, Debug)]
pub(crate) struct Logs {
    all: Arc<Mutex<Vec<Log>>>,
    is_shared: bool,
}

/// A log that replicas share.
pub(crate) type Log = Arc<Mutex<Executed>>;

impl Logs {
    pub(crate) fn new(is_shared: bool) -> Self {
        Self { all: Arc::default(), is_shared }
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
        lock(&self.all).iter().any(|log| lock(log).finding.is_some())
    }
}

/// Locks a mutex that a panic of the service may have poisoned. Its data is complete after each
/// statement.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
