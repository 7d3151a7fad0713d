//! A typed service that executes the steps in its requests, and reports all that they return.
//!
//! The scenarios don't depend on the `hovercraft` crate, so this spells out the
//! [marks](hovercraft_core::service::marks) that `#[hovercraft::service]` would insert.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_core::service::marks::{Field, touch};
use hovercraft_core::service::table::MigratingTable;
use hovercraft_core::service::{Alarms, Effects, Needs, ParallelService};
use hovercraft_core::{Class, ClientId, Context, QueryContext, Service};
use serde::{Deserialize, Serialize};
use simulator::check::PLANNED_PANIC;
use simulator::streams::scramble;

use super::messages::{
    Answer, Fired, JAMMED, KEYS, Pair, Picture, Report, Request, Results, Step, Time, row_key,
    steps_of_timer,
};

/// With `IS_MARKED`, a write is a method that returns a `Result`. Without, it's a transaction.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Interpreter<const IS_MARKED: bool> {
    hash: u64,
    map: BTreeMap<u64, u64>,
    list: Vec<u64>,
    is_jammed: bool,
    rows: MigratingTable<String, u32, u64>,
    alarms: Alarms<u64>,
    /// The first client writes and gets all events, and the second reads.
    clients: Vec<ClientId>,
    fired: Vec<Fired>,
}

impl<const IS_MARKED: bool> Interpreter<IS_MARKED> {
    fn run(
        &mut self,
        steps: &[Step],
        results: &mut Results,
        context: &mut Context<'_, Pair>,
    ) -> Result<(), ()> {
        for step in steps {
            let result = match *step {
                Step::Note => {
                    Field::of(|it: &Self| &it.hash)
                        .assign(&self.hash, |it: &mut Self| &mut it.hash);
                    for result in results.iter().flatten() {
                        self.hash = scramble(self.hash ^ result);
                    }
                    Some(self.hash)
                }
                Step::Insert(Pair { key, value }) => {
                    let field = Field::of(|it: &Self| &it.map).with_key(&key);
                    field.change_owned(&self.map, &key, |it: &mut Self| &mut it.map);
                    self.map.insert(key, value)
                }
                Step::Remove(ref key) => {
                    let field = Field::of(|it: &Self| &it.map).with_key(&key);
                    field.change_borrowed(&self.map, &key, |it: &mut Self| &mut it.map);
                    self.map.remove(key)
                }
                Step::Push(value) => {
                    Field::of(|it: &Self| &it.list).call("push");
                    self.list.push(value);
                    None
                }
                Step::Put(Pair { key, value }) => {
                    Field::of(|it: &Self| &it.rows).call("put");
                    let old = self.rows.get(&row_key(key));
                    self.rows.put(&row_key(key), &value);
                    context.wake(&key);
                    old
                }
                Step::Delete(key) => self.rows.delete(&row_key(key)),
                Step::Refill(len) => {
                    touch();
                    let rows = (0..len).map(|key| (row_key(key), key as u32));
                    self.rows = MigratingTable::new(rows.collect());
                    self.rows.migrate(context);
                    None
                }
                Step::Sum => Some(self.rows.iter().map(|(_, row)| row).sum()),
                Step::SetTimer(id, delay) => {
                    Some(context.set_timer(id, context.now() + delay).is_ok().into())
                }
                Step::CancelTimer(id) => Some(context.cancel_timer(id).into()),
                Step::AskTimer(id) => {
                    let is_overdue = context.is_timer_overdue(id);
                    results.push(Some(is_overdue.into()));
                    Some(context.is_timer_pending(id).into())
                }
                Step::SetAlarm(key, delay) => {
                    self.alarms.set(&key, context.wall_clock() + delay, context);
                    Some(self.alarms.is_due(&key, context).into())
                }
                Step::CancelAlarm(key) => Some(self.alarms.cancel(&key).into()),
                Step::Send(key) => {
                    let value = self.hash;
                    context.send(self.clients[0], &Pair { key, value });
                    None
                }
                Step::Draw => Some(draw(context)),
                Step::Jam(is_jammed) => {
                    touch();
                    self.is_jammed = is_jammed;
                    None
                }
                Step::Attempt(ref steps) => {
                    let result = context
                        .restoring_transaction(self, |it, context| it.run(steps, results, context));
                    Some(result.is_ok().into())
                }
                Step::Fail => return Err(()),
                Step::Panic => panic!("{PLANNED_PANIC}"),
            };
            results.push(result);
        }
        Ok(())
    }

    fn picture(&self, context: &QueryContext) -> Picture {
        let alarm = |key| (self.alarms.get(&key), self.alarms.is_due(&key, context));
        let rows = self.rows.iter().take(KEYS as usize);
        Picture {
            hash: self.hash,
            map: self.map.clone().into_iter().collect(),
            list: self.list.clone(),
            is_jammed: self.is_jammed,
            rows: (self.rows.len(), rows.collect()),
            alarms: (self.alarms.len(), (0..KEYS).map(alarm).collect()),
        }
    }
}

impl<const IS_MARKED: bool> Service for Interpreter<IS_MARKED> {
    type Request = Request;
    type Reply = Answer;
    type Event = Pair;

    const VERSION: u32 = 3;
    const IS_MARKED: bool = IS_MARKED;

    fn classify(request: &Request) -> Class {
        match request {
            Request::Run { .. } => Class::Write,
            Request::Await { .. } => Class::Read,
        }
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_, Pair>) -> Answer {
        let Request::Run { steps, known } = request else {
            return self.query(request, context);
        };
        assert_eq!(
            draw(context),
            draw(&mut Context::new(**context, &mut Effects::default())),
            "a call that is repeated gets other ids or random numbers"
        );

        let mut report = Report {
            fired: self.fired[known..].to_vec(),
            state: self.picture(context),
            is_migrated: self.rows.is_complete(),
            time: time_of(context),
            results: Results::new(),
        };
        let run = |it: &mut Self, context: &mut Context<'_, Pair>| {
            it.run(&steps, &mut report.results, context)
        };
        _ = if IS_MARKED {
            context.fallible_method(self, run)
        } else {
            context.transaction(self, run)
        };
        Answer::Ran(Box::new(report))
    }

    fn query(&self, request: Request, context: &QueryContext) -> Answer {
        let Request::Await { key, row, deadline } = request else {
            unreachable!("all other requests are writes")
        };
        let reader = Some(self.clients[1]);
        assert_eq!(context.client(), reader, "a read sees the wrong client");

        let found = self.rows.get(&row_key(key));
        let has_passed = context.has_passed(deadline);
        if found == row && !has_passed {
            context.wait_for(&key);
        }
        Answer::Awaited {
            row: found,
            alarm: self.alarms.get(&key),
            has_passed,
        }
    }

    fn read_view(&self, request: &Request) -> Option<Self> {
        match request {
            Request::Await { key: 0 | 1, .. } => Some(Self {
                rows: self.rows.read_view()?,
                alarms: self.alarms.read_view()?,
                clients: self.clients.clone(),
                ..Self::default()
            }),
            _ => None,
        }
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_, Pair>) {
        touch();
        let alarms = self.alarms.take_due(id, context);
        self.rows.migrate(context);
        let mut results = Results::new();
        _ = self.run(&steps_of_timer(id), &mut results, context);

        let is_jammed = self.is_jammed && (id == JAMMED || alarms.contains(&JAMMED));
        self.fired.push(Fired {
            id,
            time: time_of(context),
            alarms,
            results,
        });
        assert!(!is_jammed, "{PLANNED_PANIC}");
    }

    fn session_opened(&mut self, client: ClientId, _: &mut Context<'_, Pair>) {
        touch();
        self.clients.push(client);
    }
}

impl ParallelService for Interpreter<true> {
    const PARTITIONS: usize = 2;

    fn cost(_: &Request) -> Duration {
        Duration::from_micros(100)
    }

    fn needs(_: &Request) -> Needs {
        Needs::one(1)
    }
}

fn draw(context: &mut Context<'_, Pair>) -> u64 {
    context.new_id() as u64 ^ context.random().bits()
}

fn time_of(context: &QueryContext) -> Time {
    Time {
        now: context.now(),
        wall_clock: context.wall_clock(),
    }
}
