use std::net::Ipv4Addr;
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::{ClusterConfig, LocalPorts};
use hovercraft_core::StateMachine;
use hovercraft_core::applier::{Applier, ApplierConfig, Committed, Overlap, WorkQueue};
use hovercraft_core::id::LogIndex;
use hovercraft_core::log::entry::{Bundling, Entry, EntryKind, RequestHead};
use hovercraft_core::service::{BoxError, Class, Context, QueryContext, Reply};
use hovercraft_core::snapshot::MemorySnapshotStore;
use r2p2::wire::{BundleWriter, Session};
use r2p2::{Address, Digest, Instant};
use r2p2_udp::TransmitBatch;

use super::*;
use crate::metrics::telemetry::{Recorder, StageTimes};
use crate::node::group::execution::OnPanic;
use crate::node::group::execution::runner::execute_first;
use crate::node::group::snapshot_thread::SnapshotThread;
use crate::node::loopback_datapath;
use crate::node::process::Sockets;

/// Turns a hang into a failure. No passing test comes close to it.
const GUARD: Duration = Duration::from_secs(60);

#[test]
fn a_full_channel_blocks_the_network_thread_and_preserves_the_order() {
    let gate = Arc::new(Gate::default());
    let (mut sockets, mut execution) = spawn(Arc::clone(&gate));

    // Each `advance` sends one batch, so together they overflow the channel.
    let total = 3 * BATCHES_MAX as u64;
    for index in 1..=total {
        execution.push(job(Work::Apply(committed(index))));
        execution.advance(Mark::NONE).unwrap();
    }
    assert!(execution.is_channel_full && !execution.backlog.jobs.is_empty());
    assert!(
        !execution.has_work(),
        "the network thread can only wait until the apply thread has made room"
    );
    assert!(execution.take_progress().is_none());

    gate.open();
    let clock = sockets.clock();
    let mut last = 0;
    let end = clock.now() + GUARD;
    while last < total {
        execution.advance(Mark::NONE).unwrap();
        if !execution.has_work() && execution.may_sleep(&|| true) {
            sockets.wait(Some(end)).unwrap();
            execution.resume();
        }
        let applied = execution
            .take_progress()
            .map_or(last, |progress| progress.applied);
        assert!(last <= applied);
        last = applied;
        assert!(clock.now() < end, "no progress beyond entry {last}");
    }

    assert!(execution.backlog.jobs.is_empty());
    assert!(execution.finish(GUARD).unwrap());
    assert_eq!(*gate.seen.lock().unwrap(), (1..=total).collect::<Vec<_>>());
}

#[test]
fn a_report_follows_the_work_queued_before_it() {
    let gate = Arc::new(Gate::default());
    let (mut sockets, mut execution) = spawn(Arc::clone(&gate));
    for index in 1..=10 {
        execution.push(job(Work::Apply(committed(index))));
    }
    execution.advance(Mark::NONE).unwrap();

    execution.request_report();
    execution.request_report();
    execution.advance(Mark::NONE).unwrap();
    assert!(
        execution.take_report().is_none(),
        "the report has to wait for the work behind the gate"
    );

    gate.open();
    let end = sockets.clock().now() + GUARD;
    let report = loop {
        if let Some(report) = execution.take_report() {
            break report;
        }
        if execution.may_sleep(&|| false) {
            sockets.wait(Some(end)).unwrap();
            execution.resume();
        }
        assert!(sockets.clock().now() < end, "hangs");
    };
    assert_eq!(report.applied, 10);
    assert!(
        execution.take_report().is_none(),
        "two requests before the report lead to a single report"
    );
}

#[test]
fn a_panic_outside_the_service_stops_the_node() {
    let gate = Arc::new(Gate::default());
    gate.open();
    let (mut sockets, mut execution) = spawn(gate);

    // The applier panics because the first entry is missing.
    execution.push(job(Work::Apply(committed(2))));
    let end = sockets.clock().now() + GUARD;
    let error = loop {
        if let Err(error) = execution.advance(Mark::NONE) {
            break error;
        }
        if execution.may_sleep(&|| false) {
            sockets.wait(Some(end)).unwrap();
            execution.resume();
        }
        assert!(sockets.clock().now() < end, "hangs");
    };

    assert!(
        matches!(
            error,
            RunError::Panicked {
                node: NodeId(1),
                thread: "apply"
            }
        ),
        "{error}"
    );
}

#[test]
fn slow_writes_pause_their_bundle_and_the_rest_follows_in_order() {
    let gate = Arc::new(Gate::default());
    let clock = Clock::new();
    gate.open();
    let mut applier = Applier::new(
        Gated {
            gate: Arc::clone(&gate),
        },
        ApplierConfig::new(NodeId(1)),
    );
    let mut recorder = Recorder::new(NodeId(1), clock, 100);
    let mut run = |jobs: &mut WorkQueue<StageTimes>| {
        execute_first(
            &mut applier,
            jobs,
            clock,
            clock.now(),
            &mut TransmitBatch::new(),
            &mut recorder,
        )
        .unwrap()
    };
    let [opening, bundle] = session_with_bundle();
    let mut jobs = WorkQueue::new(Overlap::Full);
    jobs.append(vec![
        job(opening),
        Job {
            work: bundle,
            tag: Some(StageTimes::default()),
        },
        job(Work::Digest),
    ]);
    run(&mut jobs);

    assert!(
        run(&mut jobs).is_none(),
        "an interrupted job is not recorded yet"
    );
    assert_eq!(
        jobs.len(),
        2,
        "the coarse clock has ticked, so the bundle stays in the queue"
    );
    assert_eq!(*gate.seen.lock().unwrap(), [2]);

    let is_recorded = [(); 3].map(|()| run(&mut jobs).is_some());
    assert_eq!(is_recorded, [false, true, false]);
    assert!(jobs.is_empty());
    assert_eq!(
        (
            &*gate.seen.lock().unwrap(),
            applier.take_digest().unwrap().index
        ),
        (&vec![2, 3, 4], 2)
    );
}

#[test]
fn a_slow_write_in_the_middle_of_a_bundle_is_charged_to_its_own_method() {
    let gate = Arc::new(Gate::default());
    let clock = Clock::new();
    gate.open();
    let mut applier = Applier::new(Gated { gate }, ApplierConfig::new(NodeId(1)));
    let mut recorder = Recorder::new(NodeId(1), clock, 100);
    let mut jobs = WorkQueue::new(Overlap::Full);
    jobs.append(
        session_with_bundle_of(["fast", "slow", "fast"])
            .map(job)
            .into(),
    );

    // With a slice that doesn't end, the bundle executes in one go.
    let started_at = clock.now() + GUARD;
    let replies = &mut TransmitBatch::new();
    while !jobs.is_empty() {
        execute_first(
            &mut applier,
            &mut jobs,
            clock,
            started_at,
            replies,
            &mut recorder,
        )
        .unwrap();
    }
    assert_eq!(applier.take_call(), None, "the lap has nothing to charge");

    let counters = recorder.method_counters(&applier);
    let value = |name: &str| counters.iter().find(|(found, _)| found == name).unwrap().1;
    assert_eq!(
        ["method.calls.fast", "method.calls.slow"].map(value),
        [2, 1]
    );
    assert!(value("method.execution_us.slow") > 0, "{counters:?}");
}

#[test]
fn a_report_waits_for_the_end_of_a_paused_bundle() {
    let gate = Arc::new(Gate::default());
    gate.open();
    let (sockets, mut execution) = spawn(Arc::clone(&gate));
    for work in session_with_bundle() {
        execution.push(job(work));
    }
    execution.advance(Mark::NONE).unwrap();

    execution.request_report();
    let end = sockets.clock().now() + GUARD;
    let report = std::iter::repeat_with(|| {
        assert!(sockets.clock().now() < end, "hangs");
        std::thread::yield_now();
        execution.advance(Mark::NONE).unwrap();
        execution.take_report()
    });
    assert_eq!(
        report.flatten().next().map(|report| report.applied),
        Some(2)
    );
    assert_eq!(*gate.seen.lock().unwrap(), [2, 3, 4]);
}

fn job(work: Work) -> Job {
    work.into()
}

/// Returns an entry that opens a session, and a bundle of three slow writes in that session.
fn session_with_bundle() -> [Work; 2] {
    session_with_bundle_of(["slow"; 3])
}

fn session_with_bundle_of(requests: [&str; 3]) -> [Work; 2] {
    let [mut opening, mut bundle] = [1, 2].map(committed);
    opening.entry.kind = EntryKind::SessionOpen;
    opening.entry.request.body_len = 0;
    opening.body = Bytes::new();
    opening.entry.request.session = Some(Session {
        client: 0,
        seq: 7,
        first_unacked: 0,
    });

    let mut writer = BundleWriter::default();
    for (seq, request) in (1..).zip(requests) {
        assert!(writer.push((1, seq), None, request.as_bytes(), usize::MAX));
    }
    bundle.body = Bytes::copy_from_slice(writer.as_bytes());
    bundle.entry.request = RequestHead {
        session: Some(Session {
            client: 1,
            seq: 1,
            first_unacked: 1,
        }),
        body_len: bundle.body.len() as u32,
        bundling: Bundling::Bundle {
            count: 3,
            reads: 0,
            refused: 0,
        },
        ..bundle.entry.request
    };
    [opening, bundle].map(Work::Apply)
}

fn spawn(gate: Arc<Gate>) -> (Sockets, Threaded) {
    let clock = Clock::new();
    let sockets = Sockets::plain(loopback_datapath(clock), clock);
    let config = ClusterConfig::local(1, &LocalPorts::default());
    let replies = sockets.reply_sender(&config, &config.nodes[0], None);
    let applier = Applier::new(Gated { gate }, ApplierConfig::new(NodeId(1)));
    let snapshot_store = SnapshotThread::spawn(
        Box::new(MemorySnapshotStore::new()),
        None,
        sockets.waker(),
        NodeId(1),
    )
    .unwrap();

    let node = NodeId(1);
    let waker = sockets.waker();
    let recorder = Recorder::new(NodeId(1), clock, 100);
    let setup = ExecutionSetup {
        applier,
        snapshot_store: snapshot_store.handle(),
        local: crate::node::LocalReplica::new(),
        clock,
        waker,
        node,
        on_panic: OnPanic::Stop,
        recorder,
    };
    (sockets, Threaded::spawn(setup, replies).unwrap())
}

fn committed(index: LogIndex) -> Committed {
    let request = RequestHead {
        client: Address::v4(Ipv4Addr::LOCALHOST, 9),
        rid: 1,
        session: None,
        identity: Digest(index.into()),
        body_len: 1,
        ..RequestHead::NONE
    };
    let kind = EntryKind::Request;
    let entry = Entry {
        kind,
        read_only: false,
        mark: Default::default(),
        replier: NodeId(2),
        request,
        time: Instant::ZERO,
    };
    Committed {
        index,
        entry,
        body: Bytes::from_static(b"x"),
        received: Instant::ZERO,
        replayed: false,
        part: hovercraft_core::applier::Part::WHOLE,
    }
}

/// Blocks operations until opened, and records them.
#[derive(Default)]
struct Gate {
    open: Mutex<bool>,
    opened: Condvar,
    seen: Mutex<Vec<u64>>,
}

impl Gate {
    fn open(&self) {
        *self.open.lock().unwrap() = true;
        self.opened.notify_all();
    }
}

struct Gated {
    gate: Arc<Gate>,
}

impl StateMachine for Gated {
    const OPERATIONS: &'static [(u8, &'static str)] = &[(b's', "slow"), (b'f', "fast")];

    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    #[expect(clippy::disallowed_methods, reason = "a slice ends by the real clock")]
    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, _: &mut Reply) {
        if request == "slow" {
            std::thread::sleep(Duration::from_millis(15));
        }
        let open = self.gate.open.lock().unwrap();
        drop(
            self.gate
                .opened
                .wait_timeout_while(open, GUARD, |open| !*open)
                .unwrap(),
        );
        self.gate.seen.lock().unwrap().push(context.index());
    }

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}
