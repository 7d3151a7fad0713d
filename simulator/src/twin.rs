//! Checks parallel execution against a sequential replica.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use hovercraft_core::NodeId;
use hovercraft_core::applier::{
    Applier, ApplierConfig, ApplyPanic, Job, LocalAnswer, LocalReadId, LocalReply, Overlap,
    SchedulerAction, SlowRead, StateDigest, Step, Transmit, VIEWS_PER_WORKER, Work, WorkQueue,
};
use hovercraft_core::service::Machine;
use r2p2::Address;
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::bundles;
use crate::checkers::{Result, Violation, self_check};

/// An applier with parallel workers that shadows a sequential *original*.
///
/// The twin lags by a random amount, and its jobs finish in random order. It must still reach the
/// same hashes and snapshots, and send the same replies, though possibly reordered or bundled
/// differently.
#[derive(Debug)]
pub struct Twin {
    applier: Applier,
    backlog: WorkQueue,
    /// Dispatched jobs, of which the first `workers` count as running.
    jobs: VecDeque<Box<Job>>,
    slow_reads: VecDeque<Box<SlowRead>>,
    workers: usize,
    rng: SmallRng,
    /// Chance per step that a running job finishes.
    finish_probability: f64,
    /// Chance that new work triggers processing of the backlog. Low values fill the scheduler's
    /// window.
    advance_probability: f64,
    expected: PendingResults,
}

/// Results from the original that the twin has yet to reproduce.
#[derive(Debug)]
struct PendingResults {
    node: NodeId,
    packets: BTreeMap<(Address, Bytes), usize>,
    digests: VecDeque<StateDigest>,
    /// The request ids of the reads that the original ran on views.
    slow_rids: BTreeSet<u16>,
    local_replies: BTreeMap<LocalReadId, LocalReply>,
    first_difference: Option<String>,
    /// Packets that only the twin sent, collected after the original's service panics.
    early_packets: Option<Vec<Bytes>>,
}

impl Twin {
    /// Creates a twin with `config.workers` workers.
    pub fn new(service: Box<dyn Machine>, config: ApplierConfig, mut rng: SmallRng) -> Self {
        let expected = PendingResults {
            node: config.me,
            packets: BTreeMap::new(),
            digests: VecDeque::new(),
            slow_rids: BTreeSet::new(),
            local_replies: BTreeMap::new(),
            first_difference: None,
            early_packets: None,
        };

        let workers = config.workers;
        let finish_probability = [0.05, 0.3, 0.7][rng.random_range(0..3)];
        let advance_probability = [0.5, 0.1][rng.random_range(0..2)];
        Self {
            applier: Applier::new(service, config),
            backlog: WorkQueue::new(Overlap::Full),
            jobs: VecDeque::new(),
            slow_reads: VecDeque::new(),
            workers,
            rng,
            finish_probability,
            advance_probability,
            expected,
        }
    }

    /// The parallel applier.
    pub fn applier(&self) -> &Applier {
        &self.applier
    }

    /// Expects the twin to send the same `packets` as the original.
    ///
    /// Leave out packets sent in response to a pull, because the twin may not have sent the reply
    /// that prompted the pull yet.
    pub fn expect_packets(&mut self, packets: &[(Address, Bytes)]) {
        for (to, packet) in packets {
            for single in bundles::comparable_packets(packet.clone()) {
                *self.expected.packets.entry((*to, single)).or_default() += 1;
            }
        }
    }

    /// Accepts any reply to a slow read of the original, because either applier may have to wait
    /// for a view, and then reads a later state.
    pub(crate) fn expect_slow_read(&mut self, rid: u16) {
        self.expected.slow_rids.insert(rid);
    }

    /// Expects the same result for a local read.
    pub fn expect_local_reply(&mut self, reply: &LocalReply) {
        self.expected.local_replies.insert(reply.id, reply.clone());
    }

    /// Queues work that the original has executed, with its state digest, if any. Call
    /// [`expect_packets`](Self::expect_packets) first. Fails if the twin has diverged so far.
    pub fn enqueue(&mut self, work: Work, digest: Option<StateDigest>) -> Result {
        self.expected.digests.extend(digest);
        self.backlog.push(work);

        // Sometimes let work pile up into a batch.
        if self.rng.random_bool(self.advance_probability) {
            self.advance(self.finish_probability);
        }
        if digest.is_some() {
            self_check::check_applier(self.expected.node, &self.applier)?;
        }
        self.expected.take_verdict(self.workers)
    }

    /// Queues an entry at or after the one that made the original's service panic. The twin may now
    /// send replies that the original didn't.
    pub fn enqueue_after_panic(&mut self, work: Work) {
        self.expected.early_packets.get_or_insert_default();
        self.backlog.push(work);
    }

    /// Drains the replies to requests that only the twin executed ahead of a panic. Call this after
    /// [`catch_up`](Self::catch_up); from then on, the two must agree again.
    pub fn take_early_packets(&mut self) -> Vec<Bytes> {
        self.expected.early_packets.take().unwrap_or_default()
    }

    /// Finishes all work and fails on the first difference from the original. Compares the whole
    /// state, or only the packets sent if the twin's service has panicked.
    pub fn catch_up(&mut self, original: &Applier) -> Result {
        self.advance(1.0);

        if !self.backlog.is_empty() || !self.applier.is_idle() {
            self.expected.record_difference(format!(
                "it is stuck after entry {}",
                self.applier.applied()
            ));
        } else if original.halt().is_some() && self.applier.halt() != original.halt() {
            self.expected.record_difference(format!(
                "it halts at {:?} instead of {:?}",
                self.applier.halt(),
                original.halt()
            ));
        } else if self.applier.halted().is_none() {
            if let Some(((to, packet), _)) = self.expected.packets.pop_first() {
                self.expected
                    .record_difference(format!("it has not sent {packet:?} to {to}"));
            }
            if let Some((id, _)) = self.expected.local_replies.pop_first() {
                self.expected
                    .record_difference(format!("it has not answered {id:?}"));
            }
            if self.applier.snapshot() != original.snapshot() {
                self.expected.record_difference(format!(
                    "its state differs after entry {}",
                    original.applied()
                ));
            }
        }

        self.expected.take_verdict(self.workers)
    }

    /// Replaces the twin's state with a snapshot of the original's. Call this after
    /// [`catch_up`](Self::catch_up).
    pub fn install_state(&mut self, original: &Applier) {
        self.applier
            .restore(&mut &original.snapshot()[..])
            .expect("a frozen state can be restored");
    }

    /// Works through the backlog, finishing running jobs at random.
    ///
    /// Whenever the applier has to wait, a job finishes with `finish_probability` and otherwise
    /// this returns, so 1.0 completes all work.
    fn advance(&mut self, finish_probability: f64) {
        loop {
            let progressed = self.step().unwrap_or_else(|panic| {
                if self.expected.early_packets.is_none() {
                    // Logging an error fails a swarm run.
                    tracing::error!("with {} workers: {panic}", self.workers);
                }
                true
            });
            self.compare_results();

            // Jobs rarely finish while the scheduler is busy, so that several are in flight
            // together.
            let probability = if progressed {
                self.finish_probability / 8.0
            } else {
                finish_probability
            };
            // Keep a view free, because a read that waited for one would see a later state.
            if self.slow_reads.len() >= VIEWS_PER_WORKER
                || (!self.slow_reads.is_empty() && self.rng.random_bool(probability))
            {
                self.finish_slow_read();
            } else if !self.jobs.is_empty() && self.rng.random_bool(probability) {
                self.finish_random_job();
            } else if !progressed {
                break;
            }
        }

        self.applier.flush(&mut |to, packet| {
            if bundles::is_for_client(&packet) {
                self.expected.match_packet(to, packet);
            }
        });
    }

    fn compare_results(&mut self) {
        if let Some(digest) = self.applier.take_digest() {
            let original_digest = self.expected.digests.pop_front();
            if original_digest != Some(digest) {
                self.expected
                    .record_difference(format!("its hash differs after entry {}", digest.index));
            }
        }

        self.applier.take_executed_reads();
        for reply in self.applier.take_local_replies() {
            self.expected.match_local_reply(&reply);
        }
    }

    fn finish_slow_read(&mut self) {
        let mut read = self.slow_reads.pop_front().expect("a read is running");
        read.run();
        self.applier.finish_slow_read(*read, &mut |to, packet| {
            self.expected.match_packet(to, packet)
        });
    }

    fn finish_random_job(&mut self) {
        let position = self.rng.random_range(0..self.jobs.len().min(self.workers));
        let mut job = self
            .jobs
            .remove(position)
            .expect("the position is in the queue");
        job.run();
        self.applier.complete(job, &mut |to, packet| {
            self.expected.match_packet(to, packet)
        });
    }

    /// Feeds the applier or steps its scheduler, and returns whether that made progress.
    fn step(&mut self) -> std::result::Result<bool, ApplyPanic> {
        let send = &mut |to, packet| self.expected.match_packet(to, packet);
        match self.backlog.poll(&mut self.applier, send)? {
            Step::Execute => {
                // Replies to pulls aren't compared, so discard them.
                let first = self.backlog.first();
                let is_pull = first.is_some_and(|first| matches!(first.work, Work::Pull { .. }));
                let send: &mut Transmit<'_> = if is_pull { &mut |_, _| () } else { send };
                self.backlog
                    .execute(&mut self.applier, send, &mut |_, _, _| true)?;
            }
            Step::Scheduler(SchedulerAction::Dispatch(job)) => self.jobs.push_back(job),
            Step::Scheduler(SchedulerAction::Read(read)) => self.slow_reads.push_back(read),
            Step::Scheduler(_) | Step::Scheduled(..) | Step::Split => {}
            Step::Idle => return Ok(false),
            step => unreachable!("a twin has no snapshot store: {step:?}"),
        }

        Ok(true)
    }
}

impl PendingResults {
    fn match_packet(&mut self, to: Address, packet: Bytes) {
        for single in bundles::comparable_packets(packet) {
            self.match_operation(to, single);
        }
    }

    fn match_operation(&mut self, to: Address, packet: Bytes) {
        let key = (to, packet.clone());
        if let Some(count) = self.packets.remove(&key) {
            if count > 1 {
                self.packets.insert(key, count - 1);
            }
        } else if let Some(early) = &mut self.early_packets {
            early.push(packet);
        } else if !self.is_for_slow_read(&packet) {
            self.record_difference(format!("only it sends {packet:?} to {to}"));
        }
    }

    fn is_for_slow_read(&self, packet: &Bytes) -> bool {
        bundles::operations(packet).any(|(header, _)| self.slow_rids.contains(&header.rid))
    }

    fn match_local_reply(&mut self, found: &LocalReply) {
        let expected = self.local_replies.remove(&found.id);
        // Metrics need not be deterministic.
        let is_comparable = !matches!(found.result, Ok(LocalAnswer::Metrics(_)));
        if is_comparable && expected.as_ref() != Some(found) {
            self.record_difference(format!("it answers {found:?} instead of {expected:?}"));
        }
    }

    fn record_difference(&mut self, what: String) {
        self.first_difference.get_or_insert(what);
    }

    fn take_verdict(&mut self, workers: usize) -> Result {
        match self.first_difference.take() {
            Some(what) => Err(Violation::WorkersDiffer {
                node: self.node,
                workers,
                what,
            }),
            None => Ok(()),
        }
    }
}
