//! [`Twin`]: a replica that executes on parallel workers, and must agree with a replica that
//! executes sequentially.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use hovercraft_core::NodeId;
use hovercraft_core::applier::{
    Applier, ApplierConfig, ApplyPanic, Job, LocalAnswer, LocalReadId, LocalReply, Route,
    StateDigest, Step, Work,
};
use hovercraft_core::service::Machine;
use r2p2::Address;
use rand::Rng;
use rand::rngs::SmallRng;

use crate::bundles;
use crate::checkers::{Result, Violation, self_check};

/// An applier with parallel workers, which gets the same work as a sequential *original* applier.
///
/// It lags behind by a random amount, and its jobs end in random order. It must send exactly the
/// packets of the original, in any order, and reach the same hashes and snapshots. Only the way in
/// which replies share packets may differ.
#[derive(Debug)]
pub struct Twin {
    applier: Applier,
    backlog: VecDeque<Work>,
    /// Dispatched jobs. The first `workers` of them count as running; the others wait.
    jobs: VecDeque<Box<Job>>,
    workers: usize,
    rng: SmallRng,
    /// Probability that a running job ends in one step of the twin.
    haste: f64,
    /// Probability that the twin processes its backlog when it receives work. A low value fills the
    /// scheduler's window.
    diligence: f64,
    expected: Expected,
}

/// The results of the original applier that the twin has yet to reproduce.
#[derive(Debug)]
struct Expected {
    node: NodeId,
    packets: BTreeMap<(Address, Bytes), usize>,
    digests: VecDeque<StateDigest>,
    local_replies: BTreeMap<LocalReadId, LocalReply>,
    difference: Option<String>,
    /// After a panic of the original's service: the packets that only the twin has sent.
    early: Option<Vec<Bytes>>,
}

impl Twin {
    /// Creates a twin with `config.workers` workers.
    pub fn new(service: Box<dyn Machine>, config: ApplierConfig, mut rng: SmallRng) -> Self {
        let (backlog, jobs, packets, digests) = Default::default();
        let expected = Expected {
            node: config.me,
            packets,
            digests,
            local_replies: BTreeMap::new(),
            difference: None,
            early: None,
        };
        let workers = config.workers;
        let haste = [0.05, 0.3, 0.7][rng.random_range(0..3)];
        let diligence = [0.5, 0.1][rng.random_range(0..2)];
        Self {
            applier: Applier::new(service, config),
            backlog,
            jobs,
            workers,
            rng,
            haste,
            diligence,
            expected,
        }
    }

    /// The applier with workers.
    pub fn applier(&self) -> &Applier {
        &self.applier
    }

    /// Records packets that the original has sent, which the twin must send too. Packets for a
    /// client's pull must be left out: a real pull follows a reply, but the twin may not have sent
    /// that reply yet.
    pub fn expect(&mut self, packets: &[(Address, Bytes)]) {
        for (to, packet) in packets {
            for alone in bundles::packets(packet.clone()) {
                *self.expected.packets.entry((*to, alone)).or_default() += 1;
            }
        }
    }

    /// Records the result of a local read on the original, which the twin must reproduce.
    pub fn expect_local(&mut self, reply: &LocalReply) {
        self.expected.local_replies.insert(reply.id, reply.clone());
    }

    /// Queues work that the original has executed. `digest` is the state digest that this work has
    /// caused, if any. All packets of the work must already have been passed to `expect`.
    ///
    /// # Errors
    /// The twin has got a different result, for this or earlier work.
    pub fn follow(&mut self, work: Work, digest: Option<StateDigest>) -> Result {
        self.expected.digests.extend(digest);
        self.backlog.push_back(work);
        // Work also comes in batches.
        if self.rng.random_bool(self.diligence) {
            self.advance(self.haste);
        }
        if digest.is_some() {
            self_check::applier(self.expected.node, &self.applier)?;
        }
        self.expected.verdict(self.workers)
    }

    /// Queues the entry on which the original's service has panicked, or a later entry. The twin
    /// may then send replies that the original has not sent.
    pub fn follow_halted(&mut self, work: Work) {
        self.expected.early.get_or_insert_default();
        self.backlog.push_back(work);
    }

    /// Returns the replies that only the twin has sent, because it executed their requests ahead of
    /// a panic. Call it after the twin has [caught up](Self::catch_up). From then on the twin must
    /// agree with the original again.
    pub fn take_early_packets(&mut self) -> Vec<Bytes> {
        self.expected.early.take().unwrap_or_default()
    }

    /// Finishes all work, and compares the whole state. After a panic of the twin's service, only
    /// the packets that it has sent are compared.
    ///
    /// # Errors
    /// The first difference.
    pub fn catch_up(&mut self, original: &Applier) -> Result {
        self.advance(1.0);
        if !self.backlog.is_empty() || !self.applier.is_idle() {
            self.expected.differs(format!(
                "it is stuck after entry {}",
                self.applier.applied()
            ));
        } else if original.halt().is_some() && self.applier.halt() != original.halt() {
            self.expected.differs(format!(
                "it halts at {:?} instead of {:?}",
                self.applier.halt(),
                original.halt()
            ));
        } else if self.applier.halted().is_none() {
            if let Some(((to, packet), _)) = self.expected.packets.pop_first() {
                self.expected
                    .differs(format!("it has not sent {packet:?} to {to}"));
            }
            if let Some((id, _)) = self.expected.local_replies.pop_first() {
                self.expected.differs(format!("it has not answered {id:?}"));
            }
            if self.applier.snapshot() != original.snapshot() {
                self.expected.differs(format!(
                    "it has another state after entry {}",
                    original.applied()
                ));
            }
        }
        self.expected.verdict(self.workers)
    }

    /// Installs the state of the original, after the twin has [caught up](Self::catch_up).
    ///
    /// # Panics
    /// If the service cannot restore its snapshot.
    pub fn install(&mut self, original: &Applier) {
        self.applier
            .restore(&mut &original.snapshot()[..])
            .expect("a frozen state can be restored");
    }

    fn advance(&mut self, haste: f64) {
        loop {
            let has_moved = self.step().unwrap_or_else(|panic| {
                if self.expected.early.is_none() {
                    // A logged error fails a run of the swarm.
                    tracing::error!("with {} workers: {panic}", self.workers);
                }
                true
            });
            if let Some(found) = self.applier.take_digest()
                && self.expected.digests.pop_front() != Some(found)
            {
                self.expected
                    .differs(format!("it has another hash after entry {}", found.index));
            }
            self.applier.take_executed_reads();
            self.applier
                .take_local_replies()
                .for_each(|reply| self.expected.answered_locally(&reply));
            if !self.jobs.is_empty()
                && self
                    .rng
                    .random_bool(if has_moved { self.haste / 8.0 } else { haste })
            {
                let position = self.rng.random_range(0..self.jobs.len().min(self.workers));
                let mut job = self
                    .jobs
                    .remove(position)
                    .expect("the position is in the queue");
                job.run();
                self.applier
                    .complete(job, &mut |to, packet| self.expected.sent(to, packet));
            } else if !has_moved {
                return self.applier.flush(&mut |to, packet| {
                    if bundles::has_replies(&packet) {
                        self.expected.sent(to, packet);
                    }
                });
            }
        }
    }

    /// Takes one scheduling or execution step. Returns whether there was anything to do.
    fn step(&mut self) -> std::result::Result<bool, ApplyPanic> {
        let send = &mut |to, packet| self.expected.sent(to, packet);
        self.applier.look_ahead(&self.backlog);
        let route = self.applier.route(self.backlog.iter());
        match (
            route,
            (route != Route::Wait)
                .then(|| self.backlog.pop_front())
                .flatten(),
        ) {
            (Route::Schedule(plan), Some(work)) => _ = self.applier.schedule(work, plan),
            (Route::Split, Some(Work::Apply(bundle))) => {
                let operations: Vec<_> = bundle.split().map(Work::Apply).collect();
                operations
                    .into_iter()
                    .rev()
                    .for_each(|operation| self.backlog.push_front(operation));
            }
            (_, Some(pull @ Work::Pull { .. })) => _ = self.applier.handle(pull, &mut |_, _| ())?,
            (_, Some(work)) => _ = self.applier.handle(work, send)?,
            (_, None) => match self.applier.step(send)? {
                Some(Step::Dispatch(job)) => self.jobs.push_back(job),
                step => return Ok(step.is_some()),
            },
        }

        Ok(true)
    }
}

impl Expected {
    fn sent(&mut self, to: Address, packet: Bytes) {
        bundles::packets(packet)
            .into_iter()
            .for_each(|alone| self.sent_alone(to, alone));
    }

    fn sent_alone(&mut self, to: Address, packet: Bytes) {
        let sent = (to, packet);
        match self.packets.remove(&sent) {
            None => match &mut self.early {
                Some(early) => early.push(sent.1),
                None => self.differs(format!("only it sends {:?} to {to}", sent.1)),
            },
            Some(1) => {}
            Some(count) => _ = self.packets.insert(sent, count - 1),
        }
    }

    fn answered_locally(&mut self, found: &LocalReply) {
        let expected = self.local_replies.remove(&found.id);
        // Metrics need not be deterministic.
        let is_comparable = !matches!(found.result, Ok(LocalAnswer::Metrics(_)));
        if is_comparable && expected.as_ref() != Some(found) {
            self.differs(format!("it answers {found:?} instead of {expected:?}"));
        }
    }

    fn differs(&mut self, what: String) {
        self.difference.get_or_insert(what);
    }

    fn verdict(&mut self, workers: usize) -> Result {
        self.difference.take().map_or(Ok(()), |what| {
            Err(Violation::WorkersDiffer {
                node: self.node,
                workers,
                what,
            })
        })
    }
}
