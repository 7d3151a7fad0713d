//! Random walks: sequences of calls on one replica, without a cluster.
//!
//! Most bugs in a service need no faults, only the right calls in the right order, and a cluster
//! spends nearly all of its time on the protocol. A walk records its calls through [`Observed`] and
//! [replays](replay) them as a run does, so both make the same checks.
//! See docs/internals/simulation.md#walks.

use std::collections::BTreeSet;
use std::mem::discriminant;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use history::linearizability::BUDGET_DEFAULT;
use history::subject::{Exercised, Received};
use hovercraft_core::service::{AgreedClock, Effects, Machine, Timeline, ViewOffer};
use hovercraft_core::{
    Class, ClientId, Context, Limits, LogIndex, QueryContext, Reply, SessionEnd, UnixTime,
};
use r2p2::Instant;
use r2p2::client::Outcome;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::age::Age;
use super::executed::{Finding, Logs, lock};
use super::exercised::exercised_by;
use super::explain::describe;
use super::observed::{Observed, snapshot_of};
use super::operation::Operation;
use super::plan::{Generator, Plan, SimulatedClient};
use super::replay::replay;
use super::shortest::{minimize, panic_location};
use crate::panics;
use crate::probe::{Action, Call, CallOutput, CallResult};
use crate::streams::{scramble, stream};
use crate::swarm::options::Options;
use crate::swarm::verdict::Verdict;

const STEPS: RangeInclusive<u32> = 10..=100;

/// Keeps a timer that is always due from crowding out the requests.
const TIMERS_IN_A_ROW_MAX: u32 = 8;

/// The longest pauses between two calls, in milliseconds: from a hiccup to a day.
const PAUSES_MS: [u64; 5] = [10, 1_000, 60_000, 3_600_000, 86_400_000];

/// A walk doesn't wait for a timer beyond this, about 30 years, so that dates can't overflow.
const HORIZON: Instant = Instant::from_nanos(1_000_000_000_000_000_000);

/// 2030-01-01T00:00:00Z, as in the harness.
const START_DATE: UnixTime = UnixTime::from_nanos(1_893_456_000_000_000_000);

/// How often shrinking tries a list of steps if the failure depends on luck, such as the order of a
/// `HashMap`.
const FLAKY_ATTEMPTS: u32 = 8;

const SHRINK_TRIALS_MAX: u32 = 2_000;

/// Takes walks with the new build of a service, starting from its initial state.
pub(crate) struct Walker {
    plan: Arc<Plan>,
}

impl Walker {
    pub(crate) fn new(plan: &Plan) -> Self {
        let plan = Plan {
            old: None,
            ..plan.clone()
        };
        Self {
            plan: Arc::new(plan),
        }
    }

    pub(crate) fn walk(&self, seed: u64) -> Walk {
        Walk::take(&self.plan, seed, wander)
    }
}

/// A finished walk.
pub(crate) struct Walk {
    plan: Arc<Plan>,
    seed: u64,
    logs: Logs,
    trace: Trace,
    /// Ignored if the log has a finding, which is only explained once the walk has been shrunk.
    verdict: Verdict,
}

impl Walk {
    fn take(plan: &Arc<Plan>, seed: u64, drive: impl FnOnce(&mut Replica<'_>)) -> Self {
        let logs = Logs::new(true);
        let mut trace = Trace::default();
        let verdict = panics::catch(|| {
            drive(&mut Replica::new(plan, seed, &logs, &mut trace));
            judge(plan, seed, &logs, &trace.operations)
        });

        Self {
            plan: Arc::clone(plan),
            seed,
            logs,
            trace,
            verdict: verdict.unwrap_or_else(Verdict::Panic),
        }
    }

    pub(crate) fn seed(&self) -> u64 {
        self.seed
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.logs.have_failed() || self.verdict != Verdict::Clean
    }

    pub(crate) fn exercised(&self) -> Exercised {
        panics::catch(|| exercised_by(&self.plan, &self.logs)).unwrap_or_default()
    }

    /// Returns the walk with the fewest of these steps that fails in the same way.
    pub(crate) fn shrink(self) -> Self {
        let attempts = match self.finding() {
            Some(Finding::Results { .. } | Finding::States { .. }) => FLAKY_ATTEMPTS,
            _ => 1,
        };

        let mut shortest = None;
        let mut trials = 0;
        minimize(self.trace.steps.clone(), |steps| {
            trials += 1;
            if trials > SHRINK_TRIALS_MAX {
                return None;
            }
            let mut walks = (0..attempts).map(|_| self.repeat(steps));
            let Some(walk) = walks.find(|walk| walk.fails_like(&self)) else {
                return Some(false);
            };
            shortest = Some(walk);
            Some(true)
        });
        shortest.unwrap_or(self)
    }

    /// Explains the failure.
    pub(crate) fn verdict(&self) -> Verdict {
        for log in self.logs.all() {
            let log = lock(&log);
            if let Some(finding) = &log.finding {
                // A walk has no cluster that could have caused a difference.
                let violation = panics::catch(|| describe(&self.plan, &log, finding, || true));
                return violation.map_or_else(Verdict::Panic, Verdict::Safety);
            }
        }
        self.verdict.clone()
    }

    /// Returns a line for each call, restart and long pause.
    pub(crate) fn transcript(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let mut previous = Instant::ZERO;
        for (position, line) in self.trace.lines.iter().enumerate() {
            let Line::Call {
                call,
                overdue,
                output,
            } = line
            else {
                lines.push("(the replica restarts from a snapshot)".to_owned());
                continue;
            };
            // The first request of a client implies this.
            let is_last = position + 1 == self.trace.lines.len();
            if matches!(call.action, Action::SessionOpened(_)) && !is_last {
                continue;
            }

            let now = call.context.now();
            let pause = now.since(previous).as_secs();
            previous = now;
            if pause > 0 && !lines.is_empty() {
                lines.push(format!("({pause} s pass)"));
            }

            let overdue = overdue.map(|id| format!(" (while timer {id} is overdue)"));
            let result = match output {
                Some(output) => self.plan.new.formatters.output(output),
                None => "panics".to_owned(),
            };
            lines.push(format!(
                "{}{} -> {result}",
                self.plan.call_text(call),
                overdue.unwrap_or_default()
            ));
        }
        lines
    }

    fn repeat(&self, steps: &[WalkStep]) -> Self {
        Self::take(&self.plan, self.seed, |replica| {
            for step in steps {
                replica.execute(step.clone());
            }
        })
    }

    fn finding(&self) -> Option<Finding> {
        let logs = self.logs.all();
        logs.iter().find_map(|log| lock(log).finding.clone())
    }

    fn fails_like(&self, other: &Self) -> bool {
        match (self.finding(), other.finding()) {
            (
                Some(Finding::Panicked { message, .. }),
                Some(Finding::Panicked { message: known, .. }),
            ) => panic_location(&message) == panic_location(&known),
            (Some(found), Some(known)) => discriminant(&found) == discriminant(&known),
            (None, None) => self.verdict.kind() == other.verdict.kind(),
            _ => false,
        }
    }
}

/// Replays a walk's log on fresh copies of the service, and checks its replies against the models.
fn judge(plan: &Plan, seed: u64, logs: &Logs, operations: &[Operation]) -> Verdict {
    for log in logs.all() {
        let mut log = lock(&log);
        if log.finding.is_none() {
            log.finding = replay(plan, &log, &mut stream(seed, "restores", 0));
        }
    }

    let indices: Vec<_> = operations.iter().map(|it| it.index).collect();
    plan.models
        .iter()
        .map(|model| model(operations, &indices, BUDGET_DEFAULT))
        .find(|verdict| matches!(verdict, Verdict::Safety(_)))
        .unwrap_or(Verdict::Clean)
}

/// One step of a walk.
///
/// A step keeps its index and time when others are removed. Tokens, ids and deadlines derive from
/// those, so later requests that mention them stay valid.
#[derive(Clone)]
struct WalkStep {
    /// The index before this one is free for opening the sender's session.
    index: LogIndex,
    now: Instant,
    kind: StepKind,
}

#[derive(Clone)]
enum StepKind {
    Request {
        client: usize,
        /// `None` for an anonymous client.
        session: Option<ClientId>,
        request: Bytes,
    },
    /// Fires the first timer that is due, if any.
    Timer,
    EndSession(ClientId, SessionEnd),
    Restart,
}

/// The record of a walk, which outlives a panic of the service.
#[derive(Default)]
struct Trace {
    steps: Vec<WalkStep>,
    lines: Vec<Line>,
    operations: Vec<Operation>,
}

enum Line {
    Call {
        call: Box<Call>,
        overdue: Option<u64>,
        /// `None` if the call panicked.
        output: Option<CallOutput>,
    },
    Restart,
}

/// Executes steps.
struct Replica<'a> {
    plan: &'a Arc<Plan>,
    seed: u64,
    logs: &'a Logs,
    trace: &'a mut Trace,
    service: Observed,
    effects: Effects,
    sessions: BTreeSet<ClientId>,
    last_index: LogIndex,
}

impl<'a> Replica<'a> {
    fn new(plan: &'a Arc<Plan>, seed: u64, logs: &'a Logs, trace: &'a mut Trace) -> Self {
        Self {
            plan,
            seed,
            logs,
            trace,
            service: start_service(plan, logs),
            effects: Effects::default(),
            sessions: BTreeSet::new(),
            last_index: 0,
        }
    }

    fn next_index(&self) -> LogIndex {
        self.trace.steps.last().map_or(0, |step| step.index) + 2
    }

    fn append(&mut self, now: Instant, kind: StepKind) -> Option<Bytes> {
        let index = self.next_index();
        self.execute(WalkStep { index, now, kind })
    }

    /// Executes `step` unless the walk has failed, and returns the reply to a request.
    fn execute(&mut self, step: WalkStep) -> Option<Bytes> {
        if self.logs.have_failed() {
            return None;
        }
        self.trace.steps.push(step.clone());

        let WalkStep { index, now, kind } = step;
        let context = self.context(index, now);
        match kind {
            StepKind::Request {
                client,
                session,
                request,
            } => {
                if let Some(session) = session
                    && self.sessions.insert(session)
                {
                    let context = self.context(index - 1, now);
                    self.call(Action::SessionOpened(session), context);
                }
                return self.request(client, session, request, context);
            }
            StepKind::Timer => {
                let id = self.effects.timers.take_due(now)?;
                self.call(Action::Timer(id), context);
            }
            StepKind::EndSession(session, reason) => {
                if self.sessions.remove(&session) {
                    self.call(Action::SessionClosed(session, reason), context);
                }
            }
            StepKind::Restart => self.restart(),
        }
        None
    }

    fn request(
        &mut self,
        client: usize,
        session: Option<ClientId>,
        request: Bytes,
        mut context: QueryContext,
    ) -> Option<Bytes> {
        let now = context.now();
        let is_read = self.plan.new.class_of(&request) == Class::Read;
        let action = if is_read {
            // A read has no entry of its own.
            context = self.context(self.last_index, now);
            Action::Read(request.clone())
        } else {
            Action::Write(request.clone())
        };

        let key = self.plan.keys.of(client);
        context = context.with_client_key(key.number());
        if key.is_operator() {
            context = context.with_operator_rights();
        }
        if let Some(session) = session {
            context = context.with_client(session);
        }

        let (outcome, reply) = match self.call(action, context) {
            CallResult::Reply(reply) => (Outcome::Ok(reply.clone()), Some(reply)),
            CallResult::Refused(_) => return None,
            // It was executed, which is all that a model needs to know.
            _ => (Outcome::ReplyGone, None),
        };
        self.trace.operations.push(Operation {
            client,
            has_session: true,
            age: Age::New,
            version: context.version(),
            is_read,
            request,
            submitted_at: now,
            end: Some((now + Duration::from_nanos(1), outcome)),
            index: Some(context.index()),
            receipt: None,
        });
        reply
    }

    fn call(&mut self, action: Action, context: QueryContext) -> CallResult {
        let call = Call {
            action,
            context,
            reply_max: context.reply_max(),
        };
        let overdue = match call.action {
            Action::Timer(_) => None,
            _ => self.due_timer(context.now()),
        };
        self.trace.lines.push(Line::Call {
            call: Box::new(call.clone()),
            overdue,
            output: None,
        });

        let mut reply = Reply::new(call.reply_max);
        let result = if let Action::Read(request) = &call.action {
            let short = Some((&context, &mut reply));
            match self.service.view_or_query(request, short) {
                Some(ViewOffer::View(view)) => view(request, &context, &mut reply),
                Some(ViewOffer::Later(_)) => self.service.query(request, &context, &mut reply),
                None => {}
            }
            CallResult::of(&reply)
        } else {
            self.last_index = context.index();
            let context = &mut Context::new(context, &mut self.effects);
            call.action.execute(&mut self.service, context, &mut reply)
        };

        let messages = std::mem::take(&mut self.effects.messages);
        if let Some(Line::Call { output, .. }) = self.trace.lines.last_mut() {
            *output = Some(CallOutput {
                result: result.clone(),
                messages,
            });
        }
        result
    }

    fn restart(&mut self) {
        self.trace.lines.push(Line::Restart);
        let snapshot = snapshot_of(&self.service)
            .unwrap_or_else(|error| panic!("the service cannot write a snapshot: {error}"));
        self.service = start_service(self.plan, self.logs);
        // An error becomes the log's finding, which ends the walk.
        _ = self.service.restore_from(&mut &snapshot[..]);
    }

    fn due_timer(&self, now: Instant) -> Option<u64> {
        let (deadline, id) = self.effects.timers.iter().next()?;
        (deadline <= now).then_some(id)
    }

    fn context(&self, index: LogIndex, now: Instant) -> QueryContext {
        let clock = AgreedClock {
            zero: START_DATE,
            floor: UnixTime::EPOCH,
        };
        QueryContext::at(index)
            .with_time(now)
            .with_version(self.plan.new.version())
            .with_clock(clock)
            .with_timeline(Timeline::default().next(1, Instant::ZERO, START_DATE))
            .with_seed(scramble(self.seed ^ index))
    }
}

fn start_service(plan: &Arc<Plan>, logs: &Logs) -> Observed {
    let mut service = Observed::new(Arc::clone(plan), Age::New, logs, 1);
    service.set_active_version(plan.new.versions().own());
    service
}

struct Client {
    state: SimulatedClient,
    generator: Generator,
    is_anonymous: bool,
    session: Option<ClientId>,
}

impl Client {
    fn new(
        plan: &Plan,
        options: &Options,
        number: usize,
        received: Arc<Mutex<Received>>,
        rng: &mut SmallRng,
    ) -> Self {
        let state = SimulatedClient {
            number,
            keys: plan.keys.clone(),
            has_session: true,
            age: Age::New,
            version: plan.new.version(),
            sent: 0,
            last_reply: None,
            received,
            details: stream(options.seed, "details", number as u64),
        };
        Self {
            state,
            generator: plan.generator(Age::New, options, number),
            is_anonymous: rng.random_bool(0.1),
            session: None,
        }
    }
}

fn deliver_events(plan: &Plan, lines: &[Line], clients: &[Client]) {
    for line in lines {
        let Line::Call {
            output: Some(output),
            ..
        } = line
        else {
            continue;
        };
        for (session, event) in &output.messages {
            if let Some(client) = clients.iter().find(|it| it.session == Some(*session)) {
                client.state.on_event(plan, event);
            }
        }
    }
}

/// Generates steps and executes them. Each depends on the ones before, because generators see
/// replies and time skips ahead to the timers.
fn wander(replica: &mut Replica<'_>) {
    let plan = replica.plan;
    let rng = &mut stream(replica.seed, "walk", 0);
    let options = Options::generate(replica.seed);
    let request_max = Limits::default().request_max;

    // With more clients than keys, some share one, like the processes of an application.
    let count = rng.random_range(2..=plan.keys.all().len() + 2);
    let received = Arc::default();
    let mut clients: Vec<_> = (0..count)
        .map(|number| Client::new(plan, &options, number, Arc::clone(&received), rng))
        .collect();

    let are_timers_late: bool = rng.random();
    let mut now = Instant::ZERO;
    // A service may wait for the leases of an earlier cluster before it grants any.
    if rng.random() {
        now += Duration::from_secs(86_400);
    }

    let mut delivered_lines = 0;
    for _ in 0..rng.random_range(STEPS) {
        now += Duration::from_micros(rng.random_range(1..2_000));
        for _ in 0..TIMERS_IN_A_ROW_MAX {
            if replica.due_timer(now).is_none() || (are_timers_late && rng.random()) {
                break;
            }
            replica.append(now, StepKind::Timer);
        }

        deliver_events(plan, &replica.trace.lines[delivered_lines..], &clients);
        delivered_lines = replica.trace.lines.len();

        let client = &mut clients[rng.random_range(0..count)];
        match rng.random_range(0..100) {
            0..84 => {
                let request = (client.generator)(rng, &mut client.state);
                client.state.sent += 1;
                // A client library wouldn't send it.
                if request.len() > request_max {
                    continue;
                }
                if !client.is_anonymous && client.session.is_none() {
                    // As in a cluster, the id is the index that opens the session.
                    client.session = Some(ClientId(replica.next_index() - 1));
                }
                let kind = StepKind::Request {
                    client: client.state.number,
                    session: client.session,
                    request,
                };
                if let Some(reply) = replica.append(now, kind) {
                    client.state.on_reply(plan, reply);
                }
            }
            84..90 => {
                // The next step is up to 2 ms later, so it comes just before or after the deadline.
                let deadline = replica.effects.timers.next().filter(|at| *at < HORIZON);
                if let Some(deadline) = deadline {
                    now += deadline.since(now + Duration::from_micros(500));
                }
            }
            90..94 => {
                let longest = PAUSES_MS[rng.random_range(0..PAUSES_MS.len())];
                now += Duration::from_millis(rng.random_range(1..=longest));
            }
            94..98 => {
                let Some(session) = client.session.take() else {
                    continue;
                };
                let reasons = [SessionEnd::Closed, SessionEnd::Expired, SessionEnd::Evicted];
                let reason = reasons[rng.random_range(0..reasons.len())];
                replica.append(now, StepKind::EndSession(session, reason));
            }
            _ => _ = replica.append(now, StepKind::Restart),
        }

        if replica.logs.have_failed() {
            return;
        }
    }
}
