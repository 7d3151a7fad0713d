use std::collections::VecDeque;
use std::time::Duration;

use r2p2::{Address, Instant};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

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
    in_flight: usize,
    last_heard_at: Instant,
    /// `Workers::turn` when this worker was last chosen, used to break ties.
    last_chosen_turn: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Registration {
    AlreadyRegistered,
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
    registered: Vec<Worker>,
    /// The last `limit` processes that were replaced, oldest first.
    replaced: VecDeque<Process>,
    next_number: u64,
    turn: u64,
    rng: SmallRng,
}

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
            registered: Vec::new(),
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
        self.registered
            .iter()
            .map(|worker| (worker.id.address, worker.in_flight))
    }

    /// Returns the worker's address, or `None` if this registration is no longer current.
    pub(super) fn address(&self, worker: WorkerRef) -> Option<Address> {
        self.registered
            .iter()
            .find(|known| known.id == worker)
            .map(|known| known.id.address)
    }

    /// Adds the worker process identified by `address` and `epoch`, replacing an earlier process at
    /// the same address.
    pub(super) fn register(&mut self, now: Instant, address: Address, epoch: u64) -> Registration {
        let existing = self
            .registered
            .iter()
            .position(|worker| worker.id.address == address);
        if let Some(index) = existing {
            if self.registered[index].epoch == epoch {
                return Registration::AlreadyRegistered;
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
            let previous = self.registered.remove(index);
            self.replaced.push_back(Process {
                address,
                epoch: previous.epoch,
            });
        } else if self.registered.len() >= self.limit {
            return Registration::Full;
        }

        let id = WorkerRef {
            address,
            number: self.next_number,
        };
        self.next_number += 1;
        self.registered.push(Worker {
            id,
            epoch,
            in_flight: 0,
            last_heard_at: now,
            last_chosen_turn: 0,
        });
        Registration::New
    }

    /// Records a packet from `address`, and returns whether that's a worker.
    pub(super) fn mark_heard(&mut self, now: Instant, address: Address) -> bool {
        let worker = self
            .registered
            .iter_mut()
            .find(|worker| worker.id.address == address);
        let Some(worker) = worker else {
            return false;
        };

        worker.last_heard_at = worker.last_heard_at.max(now);
        true
    }

    /// Removes a worker, and returns whether it was registered. `epoch` must match, because a
    /// process's last message can arrive after its successor's first.
    pub(super) fn remove(&mut self, address: Address, epoch: u64) -> bool {
        let before = self.registered.len();
        self.registered
            .retain(|worker| worker.id.address != address || worker.epoch != epoch);
        self.registered.len() < before
    }

    pub(super) fn evict_silent(&mut self, now: Instant, silence: Duration) -> Vec<Address> {
        let is_silent = |worker: &Worker| worker.last_heard_at + silence <= now;
        let evicted = self
            .registered
            .iter()
            .filter(|worker| is_silent(worker))
            .map(|worker| worker.id.address)
            .collect();
        self.registered.retain(|worker| !is_silent(worker));
        evicted
    }

    pub(super) fn next_eviction(&self, silence: Duration) -> Option<Instant> {
        self.registered
            .iter()
            .map(|worker| worker.last_heard_at + silence)
            .min()
    }

    pub(super) fn has_free_worker(&self) -> bool {
        self.registered.iter().any(|worker| self.is_free(worker))
    }

    fn is_free(&self, worker: &Worker) -> bool {
        self.choice != Choice::Jbsq || worker.in_flight < self.bound || mutated!(RouterIgnoresBound)
    }

    /// Picks a worker for the next request. Ties go to the worker that was chosen least recently.
    pub(super) fn choose(&mut self) -> Option<WorkerRef> {
        let index = match self.choice {
            Choice::Random if self.registered.is_empty() => None,
            Choice::Random => Some(self.rng.random_range(0..self.registered.len())),
            Choice::RoundRobin => self.min_free_by_key(|worker| (0, worker.last_chosen_turn)),
            Choice::Jbsq | Choice::ShortestQueue => {
                self.min_free_by_key(|worker| (worker.in_flight, worker.last_chosen_turn))
            }
        }?;

        self.turn += 1;
        let worker = &mut self.registered[index];
        worker.last_chosen_turn = self.turn;
        Some(worker.id)
    }

    fn min_free_by_key(&self, key: impl Fn(&Worker) -> (usize, u64)) -> Option<usize> {
        self.registered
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
        for (index, worker) in self.registered.iter().enumerate() {
            let Worker {
                id,
                in_flight: unanswered,
                last_heard_at: heard,
                ..
            } = worker;
            invariant!(
                self.registered[..index]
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
        if let Some(known) = self.registered.iter_mut().find(|known| known.id == worker) {
            known.in_flight += 1;
        }
    }

    /// A no-op if the worker has since left, restarted or been evicted.
    pub(super) fn finish_request(&mut self, worker: WorkerRef) {
        if let Some(known) = self.registered.iter_mut().find(|known| known.id == worker) {
            verify!(known.in_flight > 0, "each credit returns once");
            known.in_flight = known.in_flight.saturating_sub(1);
        }
    }
}
