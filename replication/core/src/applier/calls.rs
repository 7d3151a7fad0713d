//! Counts calls and errors by method.
//!
//! The applier has no clock, so it only remembers its latest call. The driver, which reads the
//! clock anyway, takes that call to charge it with the time spent, and to name it in the log.

use std::fmt;
use std::sync::Arc;

use r2p2::wire::ClientKey;

use super::MethodTag;
use super::beacon::{Beacon, CALLBACK_NAMES, Running, Signal};
use crate::id::LogIndex;
use crate::panics::catch;
use crate::reasons::{QUERY_PANICKED, REPLY_TOO_LARGE, WRITE_FAILED, WRITE_PRESUMED_FAILED};
use crate::service::{Machine, MethodTable, Reply};

r2p2::counters! {
    /// One method's counters since startup.
    pub struct MethodCounters;

    /// Calls of the method. Every node counts a write, but only one node counts a read.
    calls,
    /// Calls that returned an error, were refused, panicked or had too large a reply.
    errors,
    /// Calls that this node answered. Their sum over all nodes counts each call once.
    answered_calls,
    /// Errors among the calls that this node answered.
    answered_errors,
    /// Calls that panicked, hung or killed the process.
    panics,
    /// Calls that returned an error after changing a plain field, and had to be undone by decoding
    /// all plain fields again.
    rebuilds,
}

/// A method that this node has known in any version since startup.
#[derive(Clone, Debug)]
pub struct CountedMethod {
    name: String,
    tag: MethodTag,
    counters: MethodCounters,
}

impl CountedMethod {
    /// The name in the source code, or [`MethodTable::UNKNOWN`].
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The counts on this node.
    pub fn counters(&self) -> &MethodCounters {
        &self.counters
    }
}

/// A finished call, without its arguments and reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Call {
    method: usize,
    key: CallerKey,
    failure: Option<CallFailure>,
}

impl Call {
    /// The method's position in [`Applier::methods`](super::Applier::methods), which never changes.
    #[inline]
    pub fn method(&self) -> usize {
        self.method
    }

    /// Who called.
    pub fn key(&self) -> CallerKey {
        self.key
    }

    /// Why the caller got no result. A method's own `Err` is a result, not a failure.
    pub fn failure(&self) -> Option<CallFailure> {
        self.failure
    }
}

/// The number of a caller's key, which displays as `none`, `cluster` or the number.
///
/// Nodes never learn the name of a client key, because packets only carry its hash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CallerKey(pub(super) u64);

impl fmt::Display for CallerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            0 => f.write_str("none"),
            ClientKey::OWNER => f.write_str("cluster"),
            number => write!(f, "{number}"),
        }
    }
}

/// How a call failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallFailure {
    /// The node or the service refused to execute it.
    Refused,
    /// It panicked, hung or killed the process.
    Panicked,
    /// The reply exceeded the limit on size or nesting.
    ReplyTooLarge,
    /// The service [failed](Reply::fail) it.
    Service,
}

impl CallFailure {
    /// Returns the name in log lines and spans.
    pub fn name(self) -> &'static str {
        match self {
            Self::Refused => "refused",
            Self::Panicked => "panicked",
            Self::ReplyTooLarge => "reply_too_large",
            Self::Service => "service",
        }
    }

    fn of(reply: &Reply) -> Option<Self> {
        let has_prefix = |prefix: &str| reply.as_bytes().starts_with(prefix.as_bytes());
        if !reply.refused() && !reply.failed() {
            None
        } else if [QUERY_PANICKED, WRITE_FAILED, WRITE_PRESUMED_FAILED]
            .into_iter()
            .any(has_prefix)
        {
            Some(Self::Panicked)
        } else if reply.refused() {
            Some(Self::Refused)
        } else if has_prefix(REPLY_TOO_LARGE) {
            Some(Self::ReplyTooLarge)
        } else {
            Some(Self::Service)
        }
    }
}

/// The position of [`MethodTable::UNKNOWN`] among the counted methods.
const UNKNOWN: usize = 0;

#[derive(Debug)]
pub(super) struct Calls {
    /// Only grows, so that a method keeps its counters and its position across a migration. Bounded
    /// by the methods of the versions in this build.
    methods: Vec<CountedMethod>,
    active: Lookup,
    /// For reads on views from before the entry at `active_since`.
    former: Lookup,
    active_since: LogIndex,
    latest: Option<Call>,
    /// Kept apart from `latest`, which the next operation of a bundle replaces.
    latest_failed: Option<Call>,
    beacon: Option<Arc<dyn Beacon>>,
}

/// Finds the counted method for a request in one encoding.
#[derive(Clone, Debug)]
struct Lookup {
    table: MethodTable,
    /// For each of the table's names, its position among the counted methods.
    positions: Vec<usize>,
}

impl Lookup {
    /// Adds those of the table's methods that `methods` doesn't have yet.
    fn new(table: MethodTable, methods: &mut Vec<CountedMethod>) -> Self {
        let mut positions = Vec::new();
        for name in table.names() {
            let known = methods.iter().position(|method| method.name == *name);
            positions.push(known.unwrap_or(methods.len()));
            if known.is_none() {
                methods.push(CountedMethod {
                    name: name.clone(),
                    tag: MethodTag::of(name),
                    counters: MethodCounters::default(),
                });
            }
        }
        Self { table, positions }
    }

    #[inline(always)]
    fn method_of(&self, request: &[u8]) -> usize {
        let index = self.table.method_of(request);
        index.map_or(UNKNOWN, |index| self.positions[index])
    }
}

impl Calls {
    pub(super) fn new(service: &dyn Machine) -> Self {
        let mut methods = vec![CountedMethod {
            name: MethodTable::UNKNOWN.to_owned(),
            tag: MethodTag::of(MethodTable::UNKNOWN),
            counters: MethodCounters::default(),
        }];
        let active = Lookup::new(table_of(service), &mut methods);
        Self {
            methods,
            former: active.clone(),
            active,
            active_since: 0,
            latest: None,
            latest_failed: None,
            beacon: None,
        }
    }

    /// Must be called whenever the active version may have changed, because the service before a
    /// migration encodes its requests differently.
    #[cold]
    pub(super) fn follow_version(&mut self, service: &dyn Machine, index: LogIndex) {
        let table = table_of(service);
        if table != self.active.table {
            let lookup = Lookup::new(table, &mut self.methods);
            self.former = std::mem::replace(&mut self.active, lookup);
            self.active_since = index;
            self.name_methods();
        }
    }

    pub(super) fn set_beacon(&mut self, beacon: Arc<dyn Beacon>) {
        self.beacon = Some(beacon);
        self.name_methods();
    }

    fn name_methods(&self) {
        let methods = self.methods.iter().map(CountedMethod::name);
        let names = CALLBACK_NAMES.into_iter().chain(methods);
        if let Some(beacon) = &self.beacon {
            beacon.name_methods(names.map(str::to_owned).collect());
        }
    }

    /// Returns what to [show](super::beacon::show) while this thread executes `request`.
    #[inline(always)]
    pub(super) fn shown(
        &self,
        request: &[u8],
        running: impl FnOnce() -> Running,
    ) -> Option<(&dyn Beacon, Running, usize)> {
        let beacon = self.beacon.as_deref()?;
        let method = CALLBACK_NAMES.len() + self.active.method_of(request);
        Some((beacon, running(), method))
    }

    /// The same for another thread.
    pub(super) fn signal(
        &self,
        request: &[u8],
        running: impl FnOnce() -> Running,
    ) -> Option<Signal> {
        let (_, running, method) = self.shown(request, running)?;
        Some(Signal {
            beacon: Arc::clone(self.beacon.as_ref()?),
            running,
            method,
        })
    }

    /// Returns the request's first byte, if it tells methods apart.
    pub(super) fn method_byte(&self, request: &[u8]) -> Option<u8> {
        let has_methods = self.active.table.names().len() > 1;
        request.first().copied().filter(|_| has_methods)
    }

    /// Counts a call whose reply has been through `finish_reply`.
    #[inline(always)]
    pub(super) fn count(&mut self, request: &[u8], key: u64, is_replier: bool, reply: &Reply) {
        let method = self.active.method_of(request);
        let is_error = self.active.table.is_error(reply.as_bytes());
        self.add(method, key, is_replier, is_error, reply);
    }

    /// Counts a read of the state at `index`, which may have finished after a migration.
    pub(super) fn count_read_at(
        &mut self,
        index: LogIndex,
        request: &[u8],
        key: u64,
        reply: &Reply,
    ) {
        let lookup = if index < self.active_since {
            &self.former
        } else {
            &self.active
        };
        let method = lookup.method_of(request);
        let is_error = lookup.table.is_error(reply.as_bytes());
        self.add(method, key, true, is_error, reply);
    }

    #[inline(always)]
    fn add(&mut self, method: usize, key: u64, is_replier: bool, is_error: bool, reply: &Reply) {
        let counters = &mut self.methods[method].counters;
        counters.calls += 1;
        counters.answered_calls += u64::from(is_replier);
        self.latest = Some(Call {
            method,
            key: CallerKey(key),
            failure: None,
        });
        if is_error || reply.failed() || reply.refused() {
            self.mark_latest_as_error(is_replier, reply);
        } else if reply.was_rebuilt() {
            self.methods[method].counters.rebuilds += 1;
        }
    }

    #[cold]
    fn mark_latest_as_error(&mut self, is_replier: bool, reply: &Reply) {
        let Some(call) = &mut self.latest else {
            return;
        };
        let counters = &mut self.methods[call.method].counters;
        counters.errors += 1;
        counters.answered_errors += u64::from(is_replier);

        call.failure = CallFailure::of(reply);
        counters.panics += u64::from(call.failure == Some(CallFailure::Panicked));
        counters.rebuilds += u64::from(reply.was_rebuilt());
        // Otherwise every node would log a failed write, and again when it replays the entry.
        if is_replier && call.failure.is_some() {
            self.latest_failed = Some(*call);
        }
    }

    #[inline]
    pub(super) fn tag_of(&self, request: &[u8]) -> MethodTag {
        self.methods[self.active.method_of(request)].tag
    }

    pub(super) fn name_of(&self, request: &[u8]) -> &str {
        &self.methods[self.active.method_of(request)].name
    }

    #[inline]
    pub(super) fn methods(&self) -> &[CountedMethod] {
        &self.methods
    }

    #[inline]
    pub(super) fn take_latest(&mut self) -> Option<Call> {
        self.latest.take()
    }

    #[inline]
    pub(super) fn take_latest_failed(&mut self) -> Option<Call> {
        self.latest_failed.take()
    }
}

/// Tracing the schemas runs the service's `Deserialize` implementations, which may panic.
fn table_of(service: &dyn Machine) -> MethodTable {
    catch(|| service.methods()).unwrap_or_default()
}
