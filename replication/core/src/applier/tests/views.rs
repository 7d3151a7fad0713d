//! Slow reads of a service without partitions.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::calls::counted;
use super::*;
use crate::applier::slow_reads::WAITING_MAX;
use crate::service::table::Table;
use crate::service::table::bytewise::MERGES_PER_VIEW_MAX;
use crate::service::{Service, Typed, decode, encode};
use Request::{Add, Count, CountOnClone, Fail, Time};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Rows(Table<u64, u8>);

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Request {
    Add(u64),
    Count,
    CountOnClone,
    Time,
    Fail,
}

impl Service for Rows {
    type Request = Request;
    type Reply = u64;
    type Event = ();

    fn classify(request: &Request) -> Class {
        if matches!(request, Add(_)) {
            Class::Write
        } else {
            Class::Read
        }
    }

    fn apply(&mut self, request: Request, _: &mut Context<'_>) -> u64 {
        let Add(count @ 1..) = request else {
            panic!("nothing to add")
        };
        for key in self.0.len()..self.0.len() + count {
            self.0.put(&key, &0);
        }
        0
    }

    fn query(&self, request: Request, context: &QueryContext) -> u64 {
        match request {
            Time => context.now().as_nanos(),
            Fail => panic!("asked for"),
            _ => self.0.iter().count() as u64,
        }
    }

    fn read_view(&self, request: &Request) -> Option<Self> {
        match request {
            CountOnClone => Some(self.clone()),
            _ => self.0.read_view().map(Self),
        }
    }
}

#[test]
fn writes_and_snapshots_continue_and_the_reply_is_that_of_the_reads_entry() {
    let mut node = Driven::new(1);
    let translated = Address::v4(Ipv4Addr::LOCALHOST, 9);
    node.log(Add(1));
    node.handle(Work::ReplyAt(2, translated));
    node.log(Count);
    node.now += Duration::from_secs(3600);
    node.log(Add(1));
    assert!(!node.applier.snapshot().is_empty());
    assert_eq!(
        (node.applier.applied(), node.applier.slow_reads().count()),
        (3, 1)
    );

    let reply = only(node.finish());
    assert_eq!((reply.to, decode(&reply.body)), (translated, Ok(1_u64)));
    assert!(node.applier.is_idle());
}

#[test]
fn a_read_on_a_view_is_counted_once_when_it_finishes() {
    let mut node = Driven::new(1);
    node.log(Fail);
    node.read_locally(Count);
    assert_eq!(node.applier.take_call(), None);

    node.finish();
    node.finish();
    assert_eq!(counted(&node.applier, "Fail"), [1, 1, 1, 1, 1, 0]);
    assert_eq!(counted(&node.applier, "Count"), [1, 0, 1, 0, 0, 0]);
}

#[test]
fn views_and_waiting_reads_at_their_limits_and_one_past_them() {
    let mut node = Driven::new(1);
    for _ in 0..=VIEWS_PER_WORKER + WAITING_MAX {
        node.log(Count);
    }
    node.log(Add(1));
    assert_eq!(node.applier.counters().slow_reads_dropped, 1);
    assert_eq!(
        node.finish_all(),
        [vec![0_u64; VIEWS_PER_WORKER], vec![1; WAITING_MAX]].concat()
    );
}

#[test]
fn a_read_waits_for_a_table_with_too_many_layers_and_writes_do_not() {
    for read in [Count, CountOnClone] {
        let mut node = Driven::new(8);
        for _ in 0..4 {
            node.log(Add(200));
            let usage = node.applier.apply_report().table_usage;
            node.log(read);
            assert_eq!(node.applier.apply_report().table_usage, usage);
        }
        assert_eq!(node.applier.counters().waits_for_views, 1);

        // No write follows the release of the views, so the waiting read has to merge the layers.
        node.log(Add(1));
        assert_eq!(node.finish_all(), [200, 400, 600, 801]);
    }
}

#[test]
fn a_table_merges_large_layers_in_steps_and_writes_run_in_between() {
    for pauses in [0, 1] {
        let rows = MERGES_PER_VIEW_MAX as u64 + pauses;
        let mut node = Driven::new(1);
        for _ in 0..3 {
            node.log(Add(rows));
            node.log(Count);
        }
        node.log(Add(rows));
        node.finish_all();

        node.log(Count);
        node.log(Add(1));
        assert_eq!(node.applier.counters().waits_for_views, pauses);
        for _ in 0..pauses {
            assert_eq!(node.finish(), []);
        }
        assert_eq!(node.finish_all(), [4 * rows + pauses]);
    }
}

#[test]
fn a_running_read_keeps_its_state_when_a_snapshot_is_installed() {
    let [mut node, mut leader] = [1, 1].map(Driven::new);
    for replica in [&mut node, &mut leader] {
        replica.log(Add(1));
        replica.log(Count);
    }
    leader.log(Add(1));

    let snapshot = leader.applier.snapshot();
    node.applier.restore(&mut &snapshot[..]).unwrap();
    node.log(Count);
    assert_eq!(node.finish_all(), [1, 2]);
}

#[test]
fn a_direct_read_that_uses_the_time_on_its_view_is_postponed() {
    let mut node = Driven::new(1);
    let read = DirectRead {
        wait: None,
        request: RequestHead::NONE,
        body: encode(&Time),
        received: Instant::ZERO,
        mark: Default::default(),
        number: 1,
        leader_time: Some(Instant::ZERO + TICK),
    };
    node.handle(Work::Query(read.clone()));
    assert_eq!(node.finish(), []);
    assert_eq!(
        node.applier.take_executed_reads().unwrap().postponed,
        [read]
    );
}

#[test]
fn a_logged_read_that_has_waited_needs_no_second_entry_to_fail() {
    let mut node = Driven::new(1);
    for _ in 0..=VIEWS_PER_WORKER {
        node.log_as(Class::Read, Add(1));
    }
    while !node.applier.is_idle() {
        node.finish();
    }
    // These clients have no sessions, so their error replies are counted instead of sent.
    assert_eq!(
        node.applier.counters().replies_withheld,
        VIEWS_PER_WORKER as u64 + 1
    );
}

#[test]
fn a_panic_on_a_view_fails_only_its_read() {
    let mut node = Driven::new(1);
    node.read_locally(Fail);
    node.finish();
    let result = node.applier.take_local_replies().next().unwrap().result;
    assert!(
        matches!(result, Err(LocalReadError::Failed(_))),
        "{result:?}"
    );
    node.log(Count);
    assert_eq!(node.finish_all(), [0]);
}

/// After a halt, the node replays its log, so a waiting read could see a state that is too old.
#[test]
fn a_halt_drops_the_waiting_reads_but_not_the_running_ones() {
    let mut node = Driven::new(1);
    node.log(Add(1));
    for _ in 0..=VIEWS_PER_WORKER {
        node.log(Count);
    }
    node.read_locally(Count);
    node.log(Add(0));
    node.handle(Work::Reset);

    let result = node.applier.take_local_replies().next().unwrap().result;
    assert!(
        matches!(result, Err(LocalReadError::Unavailable(_))),
        "{result:?}"
    );
    assert_eq!(node.finish_all(), [1; VIEWS_PER_WORKER]);
}

/// An applier whose slow reads run only when the test says so.
struct Driven {
    applier: Applier,
    now: Instant,
    running: VecDeque<Box<SlowRead>>,
}

impl Driven {
    fn new(workers: usize) -> Self {
        let config = ApplierConfig {
            workers,
            ..config(1)
        };
        Self {
            applier: Applier::new(Typed::<Rows>::default(), config),
            now: Instant::ZERO,
            running: VecDeque::new(),
        }
    }

    fn log(&mut self, request: Request) {
        self.log_as(Rows::classify(&request), request);
    }

    fn log_as(&mut self, class: Class, request: Request) {
        let body = encode(&request);
        let entry = Entry {
            kind: EntryKind::Request,
            read_only: class == Class::Read,
            mark: Default::default(),
            replier: NodeId(1),
            request: RequestHead {
                client: client(),
                body_len: body.len() as u32,
                ..RequestHead::NONE
            },
            time: self.now,
        };
        self.handle(Work::Apply(Committed {
            index: self.applier.applied() + 1,
            entry,
            body,
            received: self.now,
            replayed: false,
            part: Part::WHOLE,
        }));
    }

    fn read_locally(&mut self, request: Request) {
        self.handle(Work::LocalRead {
            id: LocalReadId(1),
            query: LocalQuery::Request(encode(&request)),
        });
    }

    fn handle(&mut self, work: Work) {
        self.run(Some(work));
    }

    fn run(&mut self, work: Option<Work>) {
        let mut queue: WorkQueue = WorkQueue::new(Overlap::Full);
        let is_new = work.is_some();
        queue.append(Vec::from_iter(work.map(Queued::from)));
        let send = &mut |_, _| assert!(is_new, "a read ran without a view");
        loop {
            match queue.poll(&mut self.applier, send).unwrap() {
                Step::Execute => _ = queue.execute(&mut self.applier, send, &mut |_, _, _| true),
                Step::Scheduler(SchedulerAction::Read(read)) => self.running.push_back(read),
                _ => break,
            }
        }
        assert!(queue.is_empty(), "no work waits for a read");
        assert_eq!(self.applier.check(), Ok(()));
    }

    /// Finishes the oldest read.
    fn finish(&mut self) -> Vec<Received> {
        let mut read = self.running.pop_front().expect("a read is running");
        read.run();
        let mut packets = Vec::new();
        let mut send = |to, packet: Bytes| packets.push(receive(1, to, &packet));
        self.applier.finish_slow_read(*read, &mut send);
        self.run(None);
        packets
    }

    fn finish_all(&mut self) -> Vec<u64> {
        let mut replies = Vec::new();
        while !self.applier.is_idle() {
            replies.push(decode(&only(self.finish()).body).unwrap());
        }
        replies
    }
}
