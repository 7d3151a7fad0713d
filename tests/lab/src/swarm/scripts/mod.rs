//! A phase that compares a typed service with a [model] of everything that its context offers.
//!
//! The other phases compare replicas with each other, which can't reveal a wrong answer that they
//! all share. Here one client sends random scripts, one at a time, so the model knows the order of
//! all calls. Scripts change fields, rows, timers and alarms, send events, and fail or panic, also
//! within transactions. In between, the nodes restart, their clocks jump, and reads wait for news.

mod generate;
mod interpreter;
mod messages;
mod model;

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::Class;
use hovercraft_core::client::Notification;
use hovercraft_core::reasons::WRITE_FAILED;
use hovercraft_core::service::{IntoStateMachine, Parallel, decode_sent, encode_request};
use r2p2::client::{NotExecuted, Outcome, Waiting};
use rand::RngExt;
use simulator::checkers::Violation;
use simulator::recording::RecordingConfig;
use simulator::streams::stream;
use simulator::swarm::options::Sampler;
use simulator::swarm::{Options, STALL_LIMIT, StallTimer, Verdict};
use simulator::world::Program;

use crate::scenario::Scenario;
use generate::{FAR, Mix};
use interpreter::Interpreter;
use messages::{Answer, KEYS, Pair, Request, Step};
use model::{Checked, Model, compare};

/// Fraction of runs that include this phase.
const SHARE: f64 = 0.15;
const ROUNDS: usize = 4;
const SCRIPTS_PER_ROUND: usize = 12;

/// The client that sends the scripts and gets the events.
const WRITER: usize = 0;
const READER: usize = 1;

const MS: Duration = Duration::from_millis(1);
/// Bound on the delay of a timer, an alarm or news in a healthy cluster.
const DELAY_BOUND: Duration = Duration::from_millis(500);
/// How long a read may wait for news. Well above [`DELAY_BOUND`].
const WAIT: Duration = Duration::from_secs(1);
/// Bound on the time to recover, or to retry a timer that has panicked.
const RECOVERY_BOUND: Duration = Duration::from_secs(35);

/// Options of the phase with scripts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scripts {
    kind: Kind,
    nodes: u16,
    /// Whether the nodes have disks. If not, none restarts.
    is_durable: bool,
    /// Whether writes, timers and alarms may panic.
    panics: bool,
}

/// How the service is written, which decides how its calls are rolled back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Marked,
    Handwritten,
    Partitioned,
}

impl Scripts {
    /// Generates the options, if the run includes this phase.
    pub(super) fn draw(draw: Sampler) -> Option<Self> {
        use Kind::{Handwritten, Marked, Partitioned};
        if !draw.chance("scripts", SHARE) {
            return None;
        }
        let kind = *draw.pick("interpreter", &[Marked, Marked, Handwritten, Partitioned]);
        Some(Self {
            kind,
            nodes: *draw.pick("nodes with scripts", &[1, 1, 1, 3]),
            is_durable: draw.chance("scripts on disks", 0.5),
            // A partitioned service would reload its state, as in the phase with failed calls.
            panics: kind != Partitioned && draw.chance("scripts that panic", 0.7),
        })
    }

    /// Runs the phase. Its world is stored in `slot`, so that it's still available after a panic.
    pub(super) fn run(
        &self,
        options: &Options,
        recording: Option<RecordingConfig>,
        slot: &mut Option<Scenario>,
    ) -> Verdict {
        let mut rng = stream(options.seed, "phase with scripts", 0);
        let setup = Scenario::cluster(self.nodes).clients(2).with(|config| {
            config.seed = rng.random();
            config.recording = recording;
            config.collect = true;
            config.may_halt = true;
            config.node.durable = self.is_durable;
            config.node.timing.tick = 5 * MS;
            let snapshots = &mut config.node.limits.snapshots;
            *snapshots = snapshots.with_checkpoints_after(1 << 24, rng.random_range(5..40));
            config.timer_delay = [Duration::ZERO, 5 * MS][rng.random_range(0..2)];
            config.sessions.session_expiry = 10 * STALL_LIMIT;
            config.client.timeout = 2 * STALL_LIMIT;
            config.client.direct_reads = true;
        });

        let mut phase = Phase {
            options: *self,
            world: slot.insert(setup.of_programs(vec![self.kind.program()])),
            model: Model::default(),
            known: 0,
            is_migrated: true,
        };
        let stall = phase.run().err();
        let stall = stall.map(|what| format!("in the phase with scripts, {what}"));
        super::verdict_on(phase.world, stall)
    }
}

impl fmt::Display for Scripts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, {} nodes", self.kind, self.nodes)?;
        let features = [(self.is_durable, "durable"), (self.panics, "panics")];
        let mut names = features.iter().filter(|(is_on, _)| *is_on);
        names.try_for_each(|(_, name)| write!(f, ", {name}"))
    }
}

impl Kind {
    fn program(self) -> Program {
        match self {
            Self::Marked => Program::new(|| Interpreter::<true>::default().into_state_machine()),
            Self::Handwritten => {
                Program::new(|| Interpreter::<false>::default().into_state_machine())
            }
            Self::Partitioned => {
                Program::new(|| Parallel::<Interpreter<true>>::default().into_state_machine())
            }
        }
    }
}

/// Unless the world has a violation, the error says what timed out.
type Waited<T = ()> = Result<T, String>;

struct Phase<'a> {
    options: Scripts,
    world: &'a mut Scenario,
    model: Model,
    /// How many of the timers' calls the model has seen.
    known: usize,
    is_migrated: bool,
}

impl Phase<'_> {
    fn run(&mut self) -> Waited {
        self.world.client_mut(WRITER).listen();
        for _ in 0..ROUNDS {
            let mix = Mix::random(self.options.panics, self.world.rng());
            for _ in 0..SCRIPTS_PER_ROUND {
                let script = mix.script(self.world.rng());
                self.call(&script)?;
                let pause = self.world.pick(&[0, 0, 1, 5]);
                self.world.run_for(pause * MS);
            }

            match self.world.rng().random_range(0..4) {
                0 | 1 if self.options.is_durable => self.restart(),
                0 | 2 => self.await_news()?,
                _ => self.move_clocks(),
            }
            self.await_overdue()?;
        }

        self.call(&[Step::Jam(false)])?;
        self.shift_clocks(FAR.as_nanos() as i64);
        self.await_overdue()?;
        let is_idle = |phase: &Self| phase.model.is_idle() && phase.is_migrated;
        self.poll(
            RECOVERY_BOUND,
            "a timer, alarm or migration remains",
            is_idle,
        )?;
        self.call(&[Step::Sum])?;
        self.check_events()
    }

    /// Runs a script, and checks its reply.
    fn call(&mut self, steps: &[Step]) -> Waited {
        let request = encode(&Request::Run {
            steps: steps.to_vec(),
            known: self.known,
        });
        self.world.client_mut(WRITER).submit(Class::Write, request);
        let outcome = self.outcome(WRITER, RECOVERY_BOUND)?;

        let checked = match (answer_in(&outcome), &outcome, panics(steps)) {
            (Some(Answer::Ran(report)), _, false) => {
                self.known += report.fired.len();
                self.is_migrated = report.is_migrated;
                self.model.check(steps, &report)
            }
            (_, Outcome::NotExecuted(NotExecuted::Refused(why)), true) if why == WRITE_FAILED => {
                Ok(())
            }
            _ => Err(format!("the outcome is {outcome:?}")),
        };
        self.require(checked.map_err(|what| format!("{what} (script: {steps:?})")))
    }

    fn restart(&mut self) {
        let down = self.world.pick(&[Duration::ZERO, 50 * MS]);
        self.world.restart_all(down);
    }

    /// Lets the time of day jump to the far alarms, or stand still for a while.
    fn move_clocks(&mut self) {
        let nanos = self.world.pick(&[FAR.as_nanos() as i64, -150_000_000]);
        self.shift_clocks(nanos);
    }

    fn shift_clocks(&mut self, nanos: i64) {
        for id in self.world.all() {
            self.world.host_mut(id).settings_mut().time_of_day_error += nanos;
        }
        // The leader has to hear of the clocks.
        self.world.run_for(30 * MS);
    }

    /// Checks that a waiting read is answered when its row changes or its deadline passes, and not
    /// before.
    fn await_news(&mut self) -> Waited {
        self.call(&[])?;
        let key = self.world.rng().random_range(0..KEYS);
        let old_row = self.model.row(key);
        let old_alarm = self.model.alarm(key);
        let expires = self.world.chance(0.5);
        let deadline = self.model.time().now + if expires { 50 * MS } else { STALL_LIMIT };

        let request = encode(&Request::Await {
            key,
            row: old_row,
            deadline,
        });
        let waiting = Waiting {
            duration: WAIT,
            last_reply: None,
        };
        let mut reader = self.world.client_mut(READER);
        reader.submit_waiting(request, waiting);
        self.world.run_for(20 * MS);
        self.call(&[Step::Put(Pair {
            key: if expires { KEYS } else { key },
            value: old_row.map_or(0, |row| row + 1),
        })])?;

        let outcome = self.outcome(READER, DELAY_BOUND)?;
        self.call(&[])?;
        let is_right = matches!(
            answer_in(&outcome),
            Some(Answer::Awaited { row, alarm, has_passed })
                if row == self.model.row(key)
                    && [old_alarm, self.model.alarm(key)].contains(&alarm)
                    && has_passed == expires
                    && has_passed == (deadline <= self.model.time().now)
        );
        self.require(is_right.then_some(()).ok_or_else(|| {
            let answer = answer_in(&outcome);
            format!("a read that waits for row {key} or {deadline:?} gets {answer:?}")
        }))
    }

    /// Waits for the timers and alarms that are due now.
    fn await_overdue(&mut self) -> Waited {
        self.call(&[])?;
        let time = self.model.time();
        let has_fired = |phase: &Self| !phase.model.has_overdue(time);
        self.poll(DELAY_BOUND, "a timer or alarm is overdue", has_fired)
    }

    /// Sends empty scripts, at growing intervals, until their reports show that `is_done`.
    fn poll(&mut self, bound: Duration, what: &str, is_done: impl Fn(&Self) -> bool) -> Waited {
        let timer = StallTimer::start(self.world, bound);
        let mut pause = 10 * MS;
        while !is_done(self) {
            timer.check(self.world, what)?;
            self.world.run_for(pause);
            pause += pause / 2;
            self.call(&[])?;
        }
        Ok(())
    }

    /// Checks that exactly the events of successful calls arrive, and that an old client could
    /// read them.
    fn check_events(&mut self) -> Waited {
        let expected = self.model.events().to_vec();
        let expected = Vec::from_iter(expected.into_iter().map(|it| Ok((it.key, it))));
        let mut found = Vec::new();
        let timer = StallTimer::start(self.world, RECOVERY_BOUND);
        loop {
            self.world.run_for(10 * MS);
            for (_, notification) in self.world.client_mut(WRITER).take_events() {
                if let Notification::Event { body, .. } = notification {
                    let old = decode_sent::<u64>(&body);
                    found.push(old.and_then(|key| Ok((key, decode_sent::<Pair>(&body)?))));
                }
            }
            if found.len() >= expected.len() || !expected.starts_with(&found) {
                return self.require(compare("the list of events", &found, &expected));
            }
            timer.check(self.world, "an event is missing")?;
        }
    }

    /// Waits for the outcome of the client's only operation.
    fn outcome(&mut self, client: usize, bound: Duration) -> Waited<Outcome> {
        StallTimer::start(self.world, bound).wait(self.world, |world| {
            let is_waiting = world.client(client).outstanding() > 0;
            is_waiting.then(|| format!("client {client} has no reply"))
        })?;
        let completion = self.world.client_mut(client).take_completions().pop();
        let (_, completion) = completion.expect("the operation has ended");
        Ok(completion.outcome)
    }

    fn require(&mut self, checked: Checked) -> Waited {
        checked.inspect_err(|what| {
            let what = format!("the service differs from its model: {what}");
            self.world.report(Violation::InvalidReply { what });
        })
    }
}

/// Whether a script panics. A step that fails is the last of its list, so it skips no others.
fn panics(steps: &[Step]) -> bool {
    steps.iter().any(|step| match step {
        Step::Attempt(steps) => panics(steps),
        other => *other == Step::Panic,
    })
}

fn encode(request: &Request) -> Bytes {
    encode_request(request).expect("scripts are not nested deeply")
}

fn answer_in(outcome: &Outcome) -> Option<Answer> {
    let Outcome::Ok(reply) = outcome else {
        return None;
    };
    decode_sent(reply).ok()
}
