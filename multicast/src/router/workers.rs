use std::collections::VecDeque;
use std::time::Duration;

use r2p2::{Address, Instant};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::Choice;

/// Identifies one registration of a worker. It changes after a restart or eviction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WorkerRef {
    pub(super) address: Address,
    /// Unique across all addresses.
    number: u64,
}

#[derive(Debug)]
struct Worker {
    id: WorkerRef,
    epoch: u64,
    unanswered: usize,
    heard: Instant,
    /// `Workers::turn` when this worker was last chosen, used to break ties.
    chosen: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Registration {
    Known,
    New,
    /// Stale, because a newer process has registered at the same address.
    Replaced,
    Full,
}

#[derive(Debug)]
pub(super) struct Workers {
    choice: Choice,
    bound: usize,
    limit: usize,
    /// In order of registration.
    all: Vec<Worker>,
    /// The last `limit` processes that were replaced, oldest first.
    replaced: VecDeque<Process>,
    next_number: u64,
    turn: u64,
    rng: SmallRng,
}

/// One run of a worker.
#[derive(PartialEq, Eq, Debug)]
struct Process {
    address: Address,
    epoch: u64,
}

impl Workers {
    pub(super) fn new(choice: Choice, bound: usize, limit: usize, seed: u64) -> Self {
        Self {
            choice,
            bound: bound.max(1),
            limit,
            all: Vec::new(),
            replaced: VecDeque::new(),
            next_number: 0,
            turn: 0,
            rng: SmallRng::seed_from_u64(seed),
        }
    }

    /// Adds a plain server, which is never evicted.
    pub(super) fn add_server(&mut self, address: Address) {
        if let Registration::New = self.register(Instant::FAR_FUTURE, address, 0) {
            tracing::debug!(server = %address, "server added");
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Address, usize)> {
        self.all
            .iter()
            .map(|worker| (worker.id.address, worker.unanswered))
    }

    /// Returns the worker's address, or `None` if this registration is no longer current.
    pub(super) fn address(&self, worker: WorkerRef) -> Option<Address> {
        self.all
            .iter()
            .find(|known| known.id == worker)
            .map(|known| known.id.address)
    }

    /// Adds the worker process identified by `address` and `epoch`, replacing an earlier process at
    /// the same address.
    pub(super) fn register(&mut self, now: Instant, address: Address, epoch: u64) -> Registration {
        let existing = self
            .all
            .iter()
            .position(|worker| worker.id.address == address);
        if let Some(index) = existing {
            if self.all[index].epoch == epoch {
                return Registration::Known;
            }

            // A late registration must not displace the process that replaced it. If this is in
            // fact the live process, it registers again once the other one is evicted.
            if self.replaced.contains(&Process { address, epoch }) {
                return Registration::Replaced;
            }

            // The worker restarted and lost its requests.
            if self.replaced.len() >= self.limit {
                self.replaced.pop_front();
            }
            let previous = self.all.remove(index);
            self.replaced.push_back(Process {
                address,
                epoch: previous.epoch,
            });
        } else if self.all.len() >= self.limit {
            return Registration::Full;
        }

        let id = WorkerRef {
            address,
            number: self.next_number,
        };
        self.next_number += 1;
        self.all.push(Worker {
            id,
            epoch,
            unanswered: 0,
            heard: now,
            chosen: 0,
        });
        Registration::New
    }

    /// Records a packet from `address`, and returns whether that's a worker.
    pub(super) fn mark_heard(&mut self, now: Instant, address: Address) -> bool {
        let worker = self
            .all
            .iter_mut()
            .find(|worker| worker.id.address == address);
        let Some(worker) = worker else {
            return false;
        };

        worker.heard = worker.heard.max(now);
        true
    }

    /// Removes a worker, and returns whether it was registered. `epoch` must match, because a
    /// process's last message can arrive after its successor's first.
    pub(super) fn remove(&mut self, address: Address, epoch: u64) -> bool {
        let before = self.all.len();
        self.all
            .retain(|worker| worker.id.address != address || worker.epoch != epoch);
        self.all.len() < before
    }

    /// Evicts the workers not heard from for `silence`, and returns their addresses.
    pub(super) fn evict_silent(&mut self, now: Instant, silence: Duration) -> Vec<Address> {
        let is_silent = |worker: &Worker| worker.heard + silence <= now;
        let evicted = self
            .all
            .iter()
            .filter(|worker| is_silent(worker))
            .map(|worker| worker.id.address)
            .collect();
        self.all.retain(|worker| !is_silent(worker));
        evicted
    }

    pub(super) fn next_eviction(&self, silence: Duration) -> Option<Instant> {
        self.all.iter().map(|worker| worker.heard + silence).min()
    }

    pub(super) fn any_free(&self) -> bool {
        self.all.iter().any(|worker| self.is_free(worker))
    }

    fn is_free(&self, worker: &Worker) -> bool {
        self.choice != Choice::Jbsq
            || worker.unanswered < self.bound
            || mutated!(RouterIgnoresBound)
    }

    /// Picks a worker for the next request. Ties go to the worker that was chosen least recently.
    pub(super) fn choose(&mut self) -> Option<WorkerRef> {
        let index = match self.choice {
            Choice::Random if self.all.is_empty() => None,
            Choice::Random => Some(self.rng.random_range(0..self.all.len())),
            Choice::RoundRobin => self.min_free_by_key(|worker| (0, worker.chosen)),
            Choice::Jbsq | Choice::ShortestQueue => {
                self.min_free_by_key(|worker| (worker.unanswered, worker.chosen))
            }
        }?;

        self.turn += 1;
        let worker = &mut self.all[index];
        worker.chosen = self.turn;
        Some(worker.id)
    }

    fn min_free_by_key(&self, key: impl Fn(&Worker) -> (usize, u64)) -> Option<usize> {
        self.all
            .iter()
            .enumerate()
            .filter(|(_, worker)| self.is_free(worker))
            .min_by_key(|(_, worker)| key(worker))
            .map(|(index, _)| index)
    }

    /// Checks that addresses are unique, loads match the credits, and no eviction falls before the
    /// router's next `timeout`.
    pub(super) fn check(
        &self,
        timeout: Instant,
        silence: Duration,
        credits_of: impl Fn(WorkerRef) -> usize,
    ) -> Result<(), String> {
        for (index, worker) in self.all.iter().enumerate() {
            let Worker {
                id,
                unanswered,
                heard,
                ..
            } = worker;
            invariant!(
                self.all[..index]
                    .iter()
                    .all(|other| other.id.address != id.address),
                "{id:?} shares its address"
            );
            invariant!(
                *unanswered == credits_of(*id),
                "{id:?} counts {unanswered} of {} requests",
                credits_of(*id)
            );
            invariant!(
                timeout <= *heard + silence,
                "the eviction of {id:?} has no timer"
            );
        }
        Ok(())
    }

    pub(super) fn add_request(&mut self, worker: WorkerRef) {
        if let Some(known) = self.all.iter_mut().find(|known| known.id == worker) {
            known.unanswered += 1;
        }
    }

    /// A no-op if the worker has since left, restarted or been evicted.
    pub(super) fn finish_request(&mut self, worker: WorkerRef) {
        if let Some(known) = self.all.iter_mut().find(|known| known.id == worker) {
            verify!(known.unanswered > 0, "each credit returns once");
            known.unanswered = known.unanswered.saturating_sub(1);
        }
    }
}
