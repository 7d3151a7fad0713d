use std::cell::RefCell;
use std::collections::VecDeque;

use prerequisites::{is_full_sweep, sample};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::mixing::mix;
use crate::service::{BoxError, SessionEnd};

#[test]
fn requests_in_flight_change_neither_state_nor_answers() {
    let mut deepest = 0;
    for seed in sample(0..200, 20) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let log = random_log(&mut rng);
        let [plain, pipelined] = [1, 20].map(|lookahead| {
            let mut config = config(1);
            config.settings.sessions.seq_window = 16;
            config.settings.sessions.session_expiry = 30 * TICK;
            let mut applier = Applier::new(Remote::default(), config);
            let mut packets = Vec::new();
            for (at, work) in log.iter().enumerate() {
                applier.look_ahead(log[at..].iter().take(rng.random_range(0..lookahead)));
                assert_eq!(applier.check(), Ok(()));
                let remote = applier.service().downcast::<Remote>();
                deepest = deepest.max(remote.in_flight.borrow().len());
                applier
                    .handle(work.clone(), &mut |_, packet| packets.push(packet))
                    .unwrap();
            }
            (applier.snapshot(), packets)
        });
        assert!(plain == pipelined, "seed {seed}");
    }
    assert!(deepest <= Remote::IN_FLIGHT_MAX);
    if is_full_sweep() {
        assert_eq!(deepest, Remote::IN_FLIGHT_MAX);
    }
}

/// Generates a log with duplicates, fenced requests, seqs above the window, skips and timers.
fn random_log(rng: &mut SmallRng) -> Vec<Work> {
    let mut group = Group::new();
    let mut log = Vec::new();
    for index in 1..100_u64 {
        group.time += TICK;
        let client = if rng.random_ratio(1, 20) { 2 } else { 1 };
        let session = (
            client,
            index + rng.random_range(0..10),
            (index + 2).saturating_sub(rng.random_range(0..20)),
        );
        let body = if rng.random_ratio(1, 20) {
            "timer"
        } else {
            ["read", "write", "write"][rng.random_range(0..3)]
        };
        let (entry, body) = match index {
            1 | 2 => group.open_entry(1, index),
            _ if index % 12 == 0 => {
                let body = TickEntry {
                    timers_max: 1,
                    ..TickEntry::default()
                }
                .emit();
                (Entry::tick(NodeId(1), body.len(), group.time), body)
            }
            _ => group.request(rng.random_range(1..=2), Some(session), body),
        };

        if rng.random_ratio(1, 30) {
            log.push(Work::Skip(index, Skip::FIRST));
        }
        log.push(Work::Apply(Committed {
            part: Part::WHOLE,
            index,
            entry,
            body,
            received: Instant::ZERO,
            replayed: rng.random_ratio(1, 10),
        }));
    }
    log
}

/// Executes each request as soon as it begins, like an out-of-process service.
#[derive(Default)]
struct Remote {
    history: u64,
    in_flight: RefCell<VecDeque<u64>>,
}

impl Remote {
    fn after(&self, context: &QueryContext) -> u64 {
        mix(&[self.history, mix_bytes(format!("{context:?}").as_bytes())])
    }
}

impl StateMachine for Remote {
    const IN_FLIGHT_MAX: usize = 6;

    fn classify(request: &[u8]) -> Class {
        Text::classify(request)
    }

    fn begin(&mut self, request: &Bytes, context: &QueryContext, class: Class) -> bool {
        if request == "timer" {
            return false;
        }
        let result = self.after(context);
        self.in_flight.get_mut().push_back(result);
        if class == Class::Write {
            self.history = result;
        }
        true
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        if request == "timer" {
            context
                .set_timer(context.index(), context.now() + 4 * TICK)
                .unwrap();
            return;
        }
        if self.in_flight.get_mut().is_empty() {
            self.begin(request, context, Class::Write);
        }
        self.query(request, context, reply);
    }

    fn query(&self, _: &Bytes, context: &QueryContext, reply: &mut Reply) {
        let begun = self.in_flight.borrow_mut().pop_front();
        let result = begun.unwrap_or_else(|| self.after(context));
        reply.write(&result.to_be_bytes());
    }

    fn timer(&mut self, _: u64, context: &mut Context<'_>) {
        self.history = self.after(context);
    }

    fn session_closed(&mut self, _: ClientId, _: SessionEnd, context: &mut Context<'_>) {
        self.history = self.after(context);
    }

    fn snapshot(&self) -> Vec<u8> {
        self.history.to_be_bytes().to_vec()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        unreachable!("the test restores nothing")
    }
}
