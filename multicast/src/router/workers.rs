//! The workers and the number of their unanswered requests.

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::{Address, Instant};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::Choice;

/// Identifies one registration of a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WorkerRef {
    pub(super) address: Address,
    /// Serial number of the registration, counted over all addresses.
    number: u64,
}

#[derive(Debug)]
struct Worker {
    me: WorkerRef,
    epoch: u64,
    /// Number of its unanswered requests.
    unanswered: usize,
    heard: Instant,
    /// Value of `Workers::turn` when it was last chosen.
    chosen: u64,
}

/// Effect of a registration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Registration {
    Known,
    New,
    /// A later process has replaced the sender.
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
    /// Address and epoch of the processes that a successor has replaced, oldest first. There are at
    /// most `limit`.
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

    /// Adds a worker that is never evicted.
    pub(super) fn add_server(&mut self, address: Address) {
        if let Registration::New = self.register(Instant::FAR_FUTURE, address, 0) {
            tracing::debug!(server = %address, "server added");
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Address, usize)> {
        self.all.iter().map(|worker| (worker.me.address, worker.unanswered))
    }

    /// Returns the address of a worker, if this registration is still current.
    pub(super) fn address(&self, worker: WorkerRef) -> Option<Address> {
        self.all.iter().find(|known| known.me == worker).map(|known| known.me.address)
    }

    pub(super) fn register(&mut self, now: Instant, address: Address, epoch: u64) -> Registration {
        let known = self.all.iter().position(|worker| worker.me.address == address);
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
            self.replaced.push_back((address, self.all.remove(index).epoch));
        } else if self.all.len() >= self.limit {
            return Registration::Full;
        }
        let me = WorkerRef { address, number: self.next_number };
        self.next_number += 1;
        self.all.push(Worker { me, epoch, unanswered: 0, heard: now, chosen: 0 });
        Registration::New
    }

    /// Records a packet from `address`, and returns whether a worker has that address.
    pub(super) fn heard(&mut self, now: Instant, address: Address) -> bool {
        let worker = self.all.iter_mut().find(|worker| worker.me.address == address);
        worker.map(|worker| worker.heard = worker.heard.max(now)).is_some()
    }

    /// Removes the worker at `address` if it has registered with `epoch`, and returns whether it
    /// has. The last message of a process may arrive after the first one of its successor.
    pub(super) fn remove(&mut self, address: Address, epoch: u64) -> bool {
        let before = self.all.len();
        self.all.retain(|worker| (worker.me.address, worker.epoch) != (address, epoch));
        self.all.len() < before
    }

    /// Removes the workers that were silent for `silence`, and returns their addresses.
    pub(super) fn pop_silent(&mut self, now: Instant, silence: Duration) -> Vec<Address> {
        let silent = |worker: &Worker| worker.heard + silence <= now;
        let gone = self.all.iter().filter(|worker| silent(worker)).map(|worker| worker.me.address).collect();
        self.all.retain(|worker| !silent(worker));
        gone
    }

    pub(super) fn next_silent(&self, silence: Duration) -> Option<Instant> {
        self.all.iter().map(|worker| worker.heard + silence).min()
    }

    /// Returns whether [`choose`](Self::choose) would return a worker.
    pub(super) fn any_free(&self) -> bool {
        self.all.iter().any(|worker| self.is_free(worker))
    }

    fn is_free(&self, worker: &Worker) -> bool {
        self.choice != Choice::Jbsq || worker.unanswered < self.bound || mutated!(RouterIgnoresBound)
    }

    /// Returns the worker for the next request.
    pub(super) fn choose(&mut self) -> Option<(WorkerRef, Address)> {
        let chosen = match self.choice {
            Choice::Random if self.all.is_empty() => None,
            Choice::Random => Some(self.rng.random_range(0..self.all.len())),
            Choice::RoundRobin => self.least(|worker| (0, worker.chosen)),
            Choice::Jbsq | Choice::ShortestQueue => self.least(|worker| (worker.unanswered, worker.chosen)),
        }?;
        self.turn += 1;
        let worker = &mut self.all[chosen];
        worker.chosen = self.turn;
        Some((worker.me, worker.me.address))
    }

    fn least(&self, key: impl Fn(&Worker) -> (usize, u64)) -> Option<usize> {
        let free = self.all.iter().enumerate().filter(|(_, worker)| self.is_free(worker));
        free.min_by_key(|(_, worker)| key(worker)).map(|(index, _)| index)
    }

    /// Checks that each worker has an address of its own, counts its credits, and cannot become
    /// silent before the router's next `timeout`.
    pub(super) fn check(
        &self,
        timeout: Instant,
        silence: Duration,
        credits_of: impl Fn(WorkerRef) -> usize,
    ) -> Result<(), String> {
        for (at, Worker { me, unanswered, heard, .. }) in self.all.iter().enumerate() {
            invariant!(self.all[..at].iter().all(|other| other.me.address != me.address), "{me:?} shares its address");
            invariant!(*unanswered == credits_of(*me), "{me:?} counts {unanswered} of {} requests", credits_of(*me));
            invariant!(timeout <= *heard + silence, "the silence of {me:?} has no timer");
        }
        Ok(())
    }

    /// Adds an unanswered request to a worker.
    pub(super) fn burden(&mut self, worker: WorkerRef) {
        if let Some(known) = self.all.iter_mut().find(|known| known.me == worker) {
            known.unanswered += 1;
        }
    }

    /// Removes an unanswered request from a worker. Has no effect if the worker has registered
    /// again.
    pub(super) fn relieve(&mut self, worker: WorkerRef) {
        if let Some(known) = self.all.iter_mut().find(|known| known.me == worker) {
            verify!(known.unanswered > 0, "each credit returns once");
            known.unanswered = known.unanswered.saturating_sub(1);
        }
    }
}
