//! The workers and the number of their unanswered requests.

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::{Address, Instant};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::Choice;

/// Identifies one registration of a worker, a server to which the router distributes requests. A
/// worker that registers after a restart or an eviction gets a different value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WorkerRef {
    pub(super) address: Address,
    /// Serial number of this registration of a worker (a server behind the router). One counter
    /// serves all workers' addresses.
    number: u64,
}

#[derive(Debug)]
struct Worker {
    me: WorkerRef,
    epoch: u64,
    /// Number of requests that were forwarded to this worker and are not answered yet.
    unanswered: usize,
    heard: Instant,
    /// Value of the counter `Workers::turn` when this worker was last chosen. Among equally loaded
    /// workers, the one with the lowest value is chosen next.
    chosen: u64,
}

/// Outcome of a backend server's (worker's) attempt to register with the router.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Registration {
    Known,
    New,
    /// The backend server's registration with the router is outdated: a later process at the same
    /// address has replaced the one that sent it.
    Replaced,
    Full,
}

#[derive(Debug)]
pub(super) struct Workers {
    choice: Choice,
    bound: usize,
    limit: usize,
    /// All workers in the order of registration.
    all: Vec<Worker>,
    /// Address and epoch (the id of one run) of the servers behind the router that a newer process
    /// has replaced, oldest first. There are at most `limit`.
    replaced: VecDeque<(Address, u64)>,
    next_number: u64,
    turn: u64,
    rng: SmallRng,
}

impl Workers {
    pub(super) fn new(choice: Choice, bound: usize, limit: usize, seed: u64) -> Self {
        let rng = SmallRng::seed_from_u64(seed);
        Self {
            choice,
            bound: bound.max(1),
            limit,
            all: Vec::new(),
            replaced: VecDeque::new(),
            next_number: 0,
            turn: 0,
            rng,
        }
    }

    /// Adds a backend server that the router never removes for being silent.
    pub(super) fn add_server(&mut self, address: Address) {
        if let Registration::New = self.register(Instant::FAR_FUTURE, address, 0) {
            tracing::debug!(server = %address, "server added");
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Address, usize)> {
        self.all
            .iter()
            .map(|worker| (worker.me.address, worker.unanswered))
    }

    /// Returns the address of a server behind the router, or `None` if the registration that
    /// `worker` refers to has ended.
    pub(super) fn address(&self, worker: WorkerRef) -> Option<Address> {
        self.all
            .iter()
            .find(|known| known.me == worker)
            .map(|known| known.me.address)
    }

    pub(super) fn register(&mut self, now: Instant, address: Address, epoch: u64) -> Registration {
        let known = self
            .all
            .iter()
            .position(|worker| worker.me.address == address);
        if let Some(index) = known {
            if self.all[index].epoch == epoch {
                return Registration::Known;
            }
            // A registration of a process may arrive after that of its successor. If this sender is
            // the later process after all, it registers again when the other one has been evicted.
            if self.replaced.contains(&(address, epoch)) {
                return Registration::Replaced;
            }
            // The worker has restarted and has lost its requests.
            if self.replaced.len() >= self.limit {
                self.replaced.pop_front();
            }
            self.replaced
                .push_back((address, self.all.remove(index).epoch));
        } else if self.all.len() >= self.limit {
            return Registration::Full;
        }
        let me = WorkerRef {
            address,
            number: self.next_number,
        };
        self.next_number += 1;
        self.all.push(Worker {
            me,
            epoch,
            unanswered: 0,
            heard: now,
            chosen: 0,
        });
        Registration::New
    }

    /// Notes that a packet has arrived from `address`. Returns whether a worker (a server behind
    /// this router) has that address.
    pub(super) fn heard(&mut self, now: Instant, address: Address) -> bool {
        let worker = self
            .all
            .iter_mut()
            .find(|worker| worker.me.address == address);
        worker
            .map(|worker| worker.heard = worker.heard.max(now))
            .is_some()
    }

    /// Removes the worker (a server behind the router) at `address` if it registered with `epoch`,
    /// and returns whether it was removed. The epoch tells the processes at one address apart: the
    /// last message of one may arrive after the first message of its successor.
    pub(super) fn remove(&mut self, address: Address, epoch: u64) -> bool {
        let before = self.all.len();
        self.all
            .retain(|worker| (worker.me.address, worker.epoch) != (address, epoch));
        self.all.len() < before
    }

    /// Removes the workers (the servers behind this router) that have sent nothing for the time
    /// `silence`, and returns their addresses.
    pub(super) fn pop_silent(&mut self, now: Instant, silence: Duration) -> Vec<Address> {
        let silent = |worker: &Worker| worker.heard + silence <= now;
        let gone = self
            .all
            .iter()
            .filter(|worker| silent(worker))
            .map(|worker| worker.me.address)
            .collect();
        self.all.retain(|worker| !silent(worker));
        gone
    }

    pub(super) fn next_silent(&self, silence: Duration) -> Option<Instant> {
        self.all.iter().map(|worker| worker.heard + silence).min()
    }

    /// Returns whether any worker (a server behind the router) can take another request, so that
    /// [`choose`](Self::choose) would return one.
    pub(super) fn any_free(&self) -> bool {
        self.all.iter().any(|worker| self.is_free(worker))
    }

    fn is_free(&self, worker: &Worker) -> bool {
        self.choice != Choice::Jbsq
            || worker.unanswered < self.bound
            || mutated!(RouterIgnoresBound)
    }

    /// Chooses the backend server (worker) for the next request by the configured load-balancing
    /// policy. Returns `None` if no server is available.
    pub(super) fn choose(&mut self) -> Option<(WorkerRef, Address)> {
        let chosen = match self.choice {
            Choice::Random if self.all.is_empty() => None,
            Choice::Random => Some(self.rng.random_range(0..self.all.len())),
            Choice::RoundRobin => self.least(|worker| (0, worker.chosen)),
            Choice::Jbsq | Choice::ShortestQueue => {
                self.least(|worker| (worker.unanswered, worker.chosen))
            }
        }?;
        self.turn += 1;
        let worker = &mut self.all[chosen];
        worker.chosen = self.turn;
        Some((worker.me, worker.me.address))
    }

    fn least(&self, key: impl Fn(&Worker) -> (usize, u64)) -> Option<usize> {
        let free = self
            .all
            .iter()
            .enumerate()
            .filter(|(_, worker)| self.is_free(worker));
        free.min_by_key(|(_, worker)| key(worker))
            .map(|(index, _)| index)
    }

    /// Checks the router's records of its backend servers (workers). No two workers may share an
    /// address. Each worker's count of unanswered requests must equal what `credits_of` returns for
    /// it. No worker may have been silent for `silence` before `timeout`, the router's next timer.
    pub(super) fn check(
        &self,
        timeout: Instant,
        silence: Duration,
        credits_of: impl Fn(WorkerRef) -> usize,
    ) -> Result<(), String> {
        for (
            at,
            Worker {
                me,
                unanswered,
                heard,
                ..
            },
        ) in self.all.iter().enumerate()
        {
            invariant!(
                self.all[..at]
                    .iter()
                    .all(|other| other.me.address != me.address),
                "{me:?} shares its address"
            );
            invariant!(
                *unanswered == credits_of(*me),
                "{me:?} counts {unanswered} of {} requests",
                credits_of(*me)
            );
            invariant!(
                timeout <= *heard + silence,
                "the silence of {me:?} has no timer"
            );
        }
        Ok(())
    }

    /// Adds an unanswered request to a worker.
    pub(super) fn burden(&mut self, worker: WorkerRef) {
        if let Some(known) = self.all.iter_mut().find(|known| known.me == worker) {
            known.unanswered += 1;
        }
    }

    /// Decrements the count of unanswered requests of `worker`, a server behind the router. Has no
    /// effect if that server has since left, restarted or been evicted.
    pub(super) fn relieve(&mut self, worker: WorkerRef) {
        if let Some(known) = self.all.iter_mut().find(|known| known.me == worker) {
            verify!(known.unanswered > 0, "each credit returns once");
            known.unanswered = known.unanswered.saturating_sub(1);
        }
    }
}
