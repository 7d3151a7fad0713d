//! Wraps the service to record its calls and check its invariants.
//!
//! The wrapper can also simulate a replica with damaged state. The damage changes the state hash,
//! and spreads to replicas that restore a snapshot of that state. It never changes a reply, so
//! replies from damaged replicas can be checked like any others.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use bytes::Bytes;
use hovercraft_core::applier::Applier;
use hovercraft_core::reasons::{KEY_REUSED, KEYS_FULL};
use hovercraft_core::service::data::{Data, Detail};
use hovercraft_core::service::table::{Summary, UNREADABLE};
use hovercraft_core::service::{
    Descriptor, Effects, KeyUsage, Machine, MethodTable, Metrics, Partitions, ShortRead,
    SnapshotView, Timers, Versions, ViewOffer, time_use,
};
use hovercraft_core::{Class, ClientId, Context, QueryContext, Reply, SessionEnd};

use super::age::Age;
use super::executed::{Finding, Log, Logs, ReplicaCursor, State, lock};
use super::plan::Plan;
use crate::panics;
use crate::probe::{Action, Call, CallOutput, CallResult, Probe, RecordedCall, RecordedCalls};

/// Message of a panic that a request triggers on purpose, which doesn't count as a service bug.
pub const PLANNED_PANIC: &str = "the request asks for a panic";

pub(crate) struct Observed {
    machine: Box<dyn Machine>,
    plan: Arc<Plan>,
    /// `None` for a [twin](crate::twin::Twin), which executes calls out of order.
    log: Option<Log>,
    progress: ReplicaCursor,
    recorded_calls: RefCell<RecordedCalls>,
    is_damaged: bool,
    next_write_damages: Cell<bool>,
}

impl Observed {
    pub(crate) const PROBE: Probe = Probe {
        take_calls: |applier| Self::of(applier).map(Self::take_calls),
        is_damaged: Self::is_damaged,
    };

    /// `node` is 0 for a twin, whose calls aren't recorded.
    pub(crate) fn new(plan: Arc<Plan>, age: Age, logs: &Logs, node: u16) -> Self {
        let progress = ReplicaCursor::new(plan.replica(node, age));
        let machine = plan.build(age).machine();
        let log = if node > 0 {
            Some(logs.log_for_new_replica())
        } else {
            None
        };
        Self {
            machine,
            plan,
            log,
            progress,
            recorded_calls: RefCell::default(),
            is_damaged: false,
            next_write_damages: Cell::new(false),
        }
    }

    pub(crate) fn of(applier: &Applier) -> Option<&Self> {
        (applier.service() as &dyn Any).downcast_ref()
    }

    pub(crate) fn is_damaged(applier: &Applier) -> bool {
        Self::of(applier).is_some_and(|service| service.is_damaged)
    }

    fn take_calls(&self) -> RecordedCalls {
        self.recorded_calls.take()
    }

    /// A no-op if the service has no state hash, since no replica could notice the damage.
    pub(crate) fn set_next_write_damages(&self, damages: bool) {
        self.next_write_damages
            .set(damages && self.machine.state_hash().is_some());
    }

    fn execute_and_record(&mut self, action: Action, context: &mut Context<'_>, reply: &mut Reply) {
        let Some(log) = &self.log else {
            action.execute(&mut *self.machine, context, reply);
            return;
        };

        let call = Call {
            action,
            context: **context,
            reply_max: reply.remaining(),
        };
        let earlier_events = context.effects().messages.len();
        let answer = reporting_panics(log, &call, || {
            call.action.execute(&mut *self.machine, context, reply)
        });
        let done = CallOutput {
            result: answer,
            messages: context.effects().messages[earlier_events..].to_vec(),
        };
        self.record(call, done, context);
    }

    fn record(&mut self, call: Call, done: CallOutput, context: &Context<'_>) {
        let Some(log) = &self.log else { return };

        let state = || state_of(&*self.machine, context.effects(), context.version());
        let is_first = lock(log).record_call(&mut self.progress, &call, &done, state);
        self.check_refusal(log, &call, &done);
        // Once is enough, because other checks ensure that all replicas have this state.
        if is_first {
            self.check_invariants(log, &call, &done);
            lock(log).has_set_timer |= !context.effects().timers.is_empty();
        }

        let next_timer = context.effects().timers.iter().next();
        self.recorded_calls.get_mut().completed.push(RecordedCall {
            call,
            output: done,
            next_timer,
            expiry: None,
        });
    }

    /// Reports a wrong refusal. A `Service` may only refuse requests that the active version can't
    /// decode, or that reuse an idempotency key. A refused write must still be ordered as a write,
    /// so that the refusal is cached.
    fn check_refusal(&self, log: &Log, call: &Call, done: &CallOutput) {
        let active = || self.plan.build_of(call.context.version());
        let is_wrong = match (&done.result, &call.action) {
            (CallResult::Refused(reason), Action::Write(request)) => {
                reason != KEY_REUSED && reason != KEYS_FULL && active().can_decode(request)
            }
            (CallResult::Refused(_), Action::Read(request)) => {
                let new = &self.plan.new;
                let is_new_write = new.can_decode(request) && new.class_of(request) == Class::Write;
                active().can_decode(request) || (is_new_write && !self.plan.changes_interface())
            }
            _ => false,
        };

        if is_wrong {
            let finding = Finding::Refused {
                call: call.clone(),
                done: done.clone(),
                by: self.progress.replica,
            };
            lock(log).finding.get_or_insert(finding);
        }
    }

    fn check_invariants(&self, log: &Log, call: &Call, done: &CallOutput) {
        for invariant in &self.plan.build(self.progress.replica.age()).invariants {
            let name = match panics::catch(|| (invariant.holds)(&*self.machine)) {
                Err(message) if message.starts_with(UNREADABLE) => continue,
                Ok(true) => continue,
                Ok(false) => invariant.name.clone(),
                Err(message) => format!("{}: {message}", invariant.name),
            };
            let state = snapshot_of(&*self.machine).ok();
            let finding = Finding::Invariant {
                call: call.clone(),
                done: done.clone(),
                name,
                state,
            };
            lock(log).finding.get_or_insert(finding);
            return;
        }
    }
}

impl Machine for Observed {
    fn version(&self) -> u32 {
        self.machine.version()
    }

    /// Calls are recorded one at a time, so none may start ahead of its log position.
    fn in_flight_max(&self) -> usize {
        0
    }

    fn begin(&mut self, _: &Bytes, _: &QueryContext, _: Class) -> bool {
        false
    }

    fn versions(&self, name: &str) -> Result<Versions, String> {
        self.machine.versions(name)
    }

    fn methods(&self) -> MethodTable {
        self.machine.methods()
    }

    fn set_active_version(&mut self, active: &Descriptor) {
        self.machine.set_active_version(active);
    }

    fn upgrade(&mut self, to: &Descriptor, context: &mut Context<'_>) -> Result<(), String> {
        let earlier_events = context.effects().messages.len();
        let migrated = migrate(&mut *self.machine, to, context);
        if let Some(log) = &self.log {
            let state = migrated.clone().and_then(|()| snapshot_of(&*self.machine));
            lock(log).record_migration(&self.progress, context, state);
        }
        migrated?;

        let call = Call {
            action: Action::Upgrade,
            context: **context,
            reply_max: 0,
        };
        let done = CallOutput {
            result: CallResult::None,
            messages: context.effects().messages[earlier_events..].to_vec(),
        };
        self.record(call, done, context);
        Ok(())
    }

    fn classifier(&self) -> fn(u32, &[u8]) -> Class {
        self.machine.classifier()
    }

    fn quota_filter(&self) -> fn(u32, &[u8]) -> bool {
        self.machine.quota_filter()
    }

    fn repeat_reply(&self, request: &[u8], context: &QueryContext, reply: &mut Reply) -> bool {
        let is_repeated = self.machine.repeat_reply(request, context, reply);
        if is_repeated && let Some(log) = &self.log {
            lock(log).record_repetition(request, CallResult::of(reply));
        }
        is_repeated
    }

    fn has_rolled_back(&self) -> bool {
        self.machine.has_rolled_back()
    }

    fn omit(&mut self, request: &Bytes, context: &QueryContext) {
        self.machine.omit(request, context);
    }

    fn record_busy_time(&mut self, duration: std::time::Duration) {
        self.machine.record_busy_time(duration);
    }

    fn key_usage(&self) -> KeyUsage {
        self.machine.key_usage()
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        self.execute_and_record(Action::Write(request.clone()), context, reply);
        self.is_damaged |= self.next_write_damages.take();
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        let Some(log) = &self.log else {
            self.machine.query(request, context, reply);
            return;
        };

        let call = Call {
            action: Action::Read(request.clone()),
            context: *context,
            reply_max: reply.remaining(),
        };
        self.recorded_calls.borrow_mut().has_unfinished_read = true;
        let ((), expiry) = time_use::observe(&mut { *context }, |context| {
            reporting_panics(log, &call, || self.machine.query(request, context, reply));
        });
        let done = CallOutput {
            result: CallResult::of(reply),
            messages: Vec::new(),
        };

        self.check_refusal(log, &call, &done);
        let mut recorded = self.recorded_calls.borrow_mut();
        recorded.has_unfinished_read = false;
        recorded.completed.push(RecordedCall {
            call: call.clone(),
            output: done.clone(),
            next_timer: None,
            expiry,
        });
        let uses_time = expiry == Some(r2p2::Instant::ZERO);
        lock(log).record_read(&self.progress, call, done, uses_time);
    }

    /// Executes a slow read twice: now on the state itself, which is the call that gets recorded,
    /// and later on its view, which must give the same result.
    fn view_or_query(&self, request: &Bytes, short: ShortRead<'_>) -> Option<ViewOffer> {
        let (log, context, reply) = match (&self.log, short) {
            (Some(log), Some((context, reply))) => (log, context, reply),
            (_, short) => return self.machine.view_or_query(request, short),
        };
        let Some(offer) = self.machine.view_or_query(request, None) else {
            self.query(request, context, reply);
            return None;
        };

        let call = Call {
            action: Action::Read(request.clone()),
            context: *context,
            reply_max: reply.remaining(),
        };
        let mut expected = Reply::new(call.reply_max);
        self.query(request, context, &mut expected);
        let ViewOffer::View(view) = offer else {
            return Some(offer);
        };

        let log = Arc::clone(log);
        Some(ViewOffer::View(Box::new(move |request, context, reply| {
            reporting_panics(&log, &call, || view(request, context, reply));
            let found = [&expected, &*reply].map(|reply| CallOutput {
                result: CallResult::of(reply),
                messages: Vec::new(),
            });
            if found[0] != found[1] {
                lock(&log)
                    .finding
                    .get_or_insert(Finding::WrongView { call, found });
                // Otherwise the protocol's checkers would blame the node for this reply.
                *reply = expected;
            }
        })))
    }

    fn prefetch(&self, request: &Bytes) {
        self.machine.prefetch(request);
    }

    fn prefetch_timer(&self, id: u64) {
        self.machine.prefetch_timer(id);
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        self.execute_and_record(Action::Timer(id), context, &mut Reply::new(0));
    }

    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
        self.execute_and_record(Action::SessionOpened(client), context, &mut Reply::new(0));
    }

    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        self.execute_and_record(
            Action::SessionClosed(client, reason),
            context,
            &mut Reply::new(0),
        );
    }

    fn state_hash(&self) -> Option<u64> {
        self.machine
            .state_hash()
            .map(|hash| hash ^ u64::from(self.is_damaged))
    }

    fn metrics(&self, metrics: &mut Metrics) {
        self.machine.metrics(metrics);
    }

    fn tables(&self, is_needed: bool) -> Option<Summary> {
        self.machine.tables(is_needed).map(|tables| Summary {
            hash: tables.hash ^ u64::from(self.is_damaged),
            ..tables
        })
    }

    fn plain_fields(&self) -> Option<Vec<u8>> {
        self.machine.plain_fields()
    }

    fn data(&self, detail: Detail, context: &QueryContext) -> Result<Data<'_>, String> {
        self.machine.data(detail, context)
    }

    fn partitions(&mut self) -> Option<&mut dyn Partitions> {
        self.machine.partitions()
    }

    fn wake_alarms(&mut self, context: &QueryContext, timers: &mut Timers) {
        self.machine.wake_alarms(context, timers);
        if let Some(log) = &self.log {
            lock(log).record_correction(&self.progress, context);
        }
    }

    fn view(&self) -> Box<dyn SnapshotView> {
        Box::new(View {
            is_damaged: self.is_damaged,
            service: self.machine.view(),
        })
    }

    fn restore_from(&mut self, from: &mut dyn Read) -> Result<(), String> {
        self.progress.mark_restored();
        let mut is_damaged = [0];
        from.read_exact(&mut is_damaged)
            .map_err(|error| error.to_string())?;
        self.is_damaged = is_damaged != [0];

        let mut source = ErrorTrackingReader {
            from,
            has_failed: false,
        };
        let restored = restore(&mut *self.machine, &mut source);
        if let Some(log) = &self.log
            && let Err(error) = &restored
            && !source.has_failed
        {
            let finding = Finding::Unrestorable {
                from: None,
                by: self.progress.replica,
                error: error.clone(),
            };
            lock(log).finding.get_or_insert(finding);
        }
        restored
    }
}

/// Tracks read errors, which are the disk's fault rather than the service's.
struct ErrorTrackingReader<'a> {
    from: &'a mut dyn Read,
    has_failed: bool,
}

impl Read for ErrorTrackingReader<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.from.read(to).inspect_err(|_| self.has_failed = true)
    }
}

struct View {
    is_damaged: bool,
    service: Box<dyn SnapshotView>,
}

impl SnapshotView for View {
    fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&[self.is_damaged.into()])?;
        self.service.write(to)
    }
}

pub(super) fn state_of(
    machine: &dyn Machine,
    effects: &Effects,
    version: u32,
) -> Result<State, String> {
    Ok(State {
        service: snapshot_of(machine)?,
        timers: effects.timers.clone(),
        version,
    })
}

/// Takes a snapshot.
///
/// Like `restore` and `migrate`, turns a panic of the service into an error.
pub(super) fn snapshot_of(machine: &dyn Machine) -> Result<Bytes, String> {
    let mut state = Vec::new();
    panics::catch(|| machine.view().write(&mut state))?.map_err(|error| error.to_string())?;
    Ok(state.into())
}

pub(super) fn restore(machine: &mut dyn Machine, from: &mut dyn Read) -> Result<(), String> {
    panics::catch(|| machine.restore_from(from))?
}

pub(super) fn migrate(
    machine: &mut dyn Machine,
    to: &Descriptor,
    context: &mut Context<'_>,
) -> Result<(), String> {
    panics::catch(|| machine.upgrade(to, context))?
}

/// Records a service panic before resuming it, because only here do we know which call caused it.
fn reporting_panics<R>(log: &Log, call: &Call, execute: impl FnOnce() -> R) -> R {
    catch_unwind(AssertUnwindSafe(execute)).unwrap_or_else(|panic| {
        match panics::last_message() {
            // A disk failure, not a service bug.
            _ if panic.downcast_ref() == Some(&UNREADABLE) => {}
            message if message.starts_with(PLANNED_PANIC) => lock(log).record_halt(call),
            message => {
                _ = lock(log).finding.get_or_insert(Finding::Panicked {
                    call: call.clone(),
                    message,
                })
            }
        }
        resume_unwind(panic)
    })
}
