//! What may overtake a long request, and the scheduler's limits. The simulator checks the results.

use super::calls::counted;
use super::*;
use crate::service::{Bytewise, Needs, Parallel, ParallelMachine};

/// A request's length selects its partition. `read` and `set` are long.
impl ParallelMachine for Text {
    const PARTITIONS: usize = 2;

    fn cost(request: &[u8]) -> Duration {
        if request == b"read" || request.starts_with(b"set") {
            TICK
        } else {
            Duration::ZERO
        }
    }

    fn needs(request: &[u8]) -> Needs {
        Needs::one(request.len() as u64)
    }
}

#[test]
fn only_independent_requests_overtake_a_long_write() {
    let mut node = Driven::new();
    assert!(
        ["set ab", "append c", "append xy"]
            .iter()
            .all(|body| node.offer(body))
    );
    assert_eq!(node.answers, ["xy"]);
    assert_eq!(
        (node.applier.applied(), node.applier.state_hash()),
        (0, None)
    );
    assert!(!node.push(Work::Digest));
    node.finish(0);
    assert_eq!(node.applier.take_digest().unwrap().index, 3);
    assert_eq!(node.answers, ["xy", "ab", "abc"]);
    assert!(node.applier.applied() == 3 && node.applier.is_idle());
    assert_eq!(counted(&node.applier, "request"), [3, 0, 3, 0, 0, 0]);
}

#[test]
fn a_scheduled_read_moves_to_a_view_and_frees_its_partition() {
    let mut node = Driven::new();
    assert!(node.offer("set ab") && node.offer("read") && node.offer("append c"));
    node.finish(0);
    assert_eq!(node.answers, ["ab", "abc"]);
    assert!(node.applier.applied() == 3 && node.jobs.is_empty());

    let mut read = node.read.take().unwrap();
    read.run();
    node.applier
        .finish_slow_read(*read, &mut collect(&mut node.answers));
    assert_eq!(node.answers, ["ab", "abc", "ab"]);
}

#[test]
fn the_window_at_the_limit_and_one_past_it() {
    let mut node = Driven::new();
    assert!(node.offer("set ab") && (1..WINDOW_MAX).all(|_| node.offer("append xy")));
    assert!(!node.offer("append xy") && node.applier.counters().waits_for_full_window == 1);
    node.finish(0);
    assert!(node.queue.is_empty());
}

#[test]
fn without_overlap_a_long_write_is_executed_in_its_turn() {
    let mut node = Driven::new();
    node.queue = WorkQueue::new(Overlap::None);
    assert!(node.offer("set ab") && node.offer("append xy"));
    assert_eq!(node.answers, ["ab", "xy"]);
    assert!(node.applier.applied() == 2 && node.jobs.is_empty());
}

#[test]
fn an_ordered_write_starts_beside_its_predecessor() {
    let mut node = Driven::new();
    node.offer_entry(node.group.open_entry(1, 7));
    node.offer_ordered((1, 1, 0), "set ab");
    node.offer_ordered((2, 1, 1), "set abc");
    assert_eq!(node.jobs.len(), 2);
}

/// The first write is above the window when it retires, but its successor no longer is.
#[test]
fn a_predecessor_that_is_not_recorded_lets_no_write_start() {
    let mut node = Driven::new();
    node.offer_entry(node.group.open_entry(1, 7));
    node.offer("set ab");
    node.offer_ordered((9000, 1, 0), "append c");
    node.offer_ordered((8999, 8999, 0), "append d");
    node.offer_ordered((9001, 8999, 1), "set xy");
    while !node.jobs.is_empty() {
        node.finish(0);
    }
    assert_eq!(node.applier.counters().entries_ignored_early, 1);
}

/// An applier whose jobs finish only when the test says so.
struct Driven {
    applier: Applier,
    queue: WorkQueue,
    group: Group,
    jobs: std::collections::VecDeque<Box<Job>>,
    read: Option<Box<SlowRead>>,
    answers: Vec<Bytes>,
}

impl Driven {
    fn new() -> Self {
        let applier = Applier::new(
            Parallel::<Text, Bytewise>::default(),
            ApplierConfig {
                workers: 2,
                ..config(1)
            },
        );
        Self {
            applier,
            queue: WorkQueue::new(Overlap::Full),
            group: Group::new(),
            jobs: Default::default(),
            read: None,
            answers: Vec::new(),
        }
    }

    /// Returns `false` if the scheduler can't accept the request yet.
    fn offer(&mut self, body: &str) -> bool {
        self.offer_entry(self.group.request(1, None, body))
    }

    /// Offers a write in session 1.
    fn offer_ordered(&mut self, (seq, first_unacked, after): (u64, u64, u16), body: &str) {
        let (mut entry, body) = self.group.request(1, Some((1, seq, first_unacked)), body);
        entry.request.after = after;
        assert!(self.offer_entry((entry, body)));
    }

    fn offer_entry(&mut self, (entry, body): (Entry, Bytes)) -> bool {
        let work = Work::Apply(Committed {
            index: self.group.index + 1,
            entry,
            body,
            received: Instant::ZERO,
            replayed: false,
            part: Part::WHOLE,
        });
        self.group.index += 1;
        self.push(work)
    }

    fn push(&mut self, work: Work) -> bool {
        self.queue.push(work);
        self.run_until_blocked();
        self.queue.is_empty()
    }

    fn finish(&mut self, position: usize) {
        let mut job = self.jobs.remove(position).unwrap();
        job.run();
        self.applier.complete(job, &mut collect(&mut self.answers));
        self.run_until_blocked();
    }

    fn run_until_blocked(&mut self) {
        let send = &mut collect(&mut self.answers);
        loop {
            match self.queue.poll(&mut self.applier, send).unwrap() {
                Step::Execute => {
                    let result = self
                        .queue
                        .execute(&mut self.applier, send, &mut |_, _, _| true);
                    result.unwrap();
                }
                Step::Scheduler(SchedulerAction::Dispatch(job)) => self.jobs.push_back(job),
                Step::Scheduler(SchedulerAction::Read(read)) => self.read = Some(read),
                Step::Idle => return,
                _ => {}
            }
            assert_eq!(self.applier.check(), Ok(()));
        }
    }
}

fn collect(replies: &mut Vec<Bytes>) -> impl FnMut(Address, Bytes) {
    |to, packet| replies.push(receive(1, to, &packet).body.into())
}
