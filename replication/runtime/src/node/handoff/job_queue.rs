//! The queue between a dispatching thread and its workers.

use std::collections::VecDeque;

use super::sync::{AtomicU64, Condvar, Mutex, Ordering};

/// A FIFO queue of jobs for workers, and a list of finished ones.
///
/// All workers share one queue, so that no job waits behind a long one while a worker is free. The
/// owner limits the number of jobs. No lock is held while a job runs.
#[derive(Debug)]
pub struct JobQueue<T> {
    waiting: Mutex<Waiting<T>>,
    has_job: Condvar,
    /// Number of waiting jobs, as a lock-free hint for polling workers.
    len: AtomicU64,
    finished: Mutex<Vec<T>>,
}

#[derive(Debug)]
struct Waiting<T> {
    jobs: VecDeque<T>,
    pollers: usize,
    sleepers: usize,
    is_closed: bool,
}

const UNPOISONED: &str = "no code panics while it holds this lock";

impl<T> Default for JobQueue<T> {
    fn default() -> Self {
        let waiting = Mutex::new(Waiting {
            jobs: VecDeque::new(),
            pollers: 0,
            sleepers: 0,
            is_closed: false,
        });
        Self {
            waiting,
            has_job: Condvar::new(),
            len: AtomicU64::new(0),
            finished: Mutex::new(Vec::new()),
        }
    }
}

impl<T> JobQueue<T> {
    /// Adds a job, making a system call only if a worker must be woken.
    pub fn push(&self, job: T) {
        let mut waiting = self.waiting.lock().expect(UNPOISONED);
        waiting.jobs.push_back(job);
        self.len.store(waiting.jobs.len() as u64, Ordering::Relaxed);

        // Each polling worker will take one job, so a sleeper is needed only for a job beyond
        // those. If such jobs outnumber the sleepers, earlier calls have already woken them all.
        let unclaimed = waiting.jobs.len().saturating_sub(waiting.pollers);
        let should_wake = (1..=waiting.sleepers).contains(&unclaimed);
        drop(waiting);

        if should_wake {
            self.has_job.notify_one();
        }
    }

    /// Waits for a job, polling while `may_poll` returns `true` and then sleeping. Returns `None`
    /// once the queue is closed.
    pub fn take(&self, mut may_poll: impl FnMut() -> bool) -> Option<T> {
        let mut should_poll = true;
        let mut waiting = self.waiting.lock().expect(UNPOISONED);
        while !waiting.is_closed {
            if let Some(job) = waiting.jobs.pop_front() {
                self.len.store(waiting.jobs.len() as u64, Ordering::Relaxed);
                return Some(job);
            }

            if should_poll {
                waiting.pollers += 1;
                drop(waiting);
                should_poll = self.poll_for_job(&mut may_poll);
                waiting = self.waiting.lock().expect(UNPOISONED);
                waiting.pollers -= 1;
                continue;
            }

            waiting.sleepers += 1;
            waiting = self.has_job.wait(waiting).expect(UNPOISONED);
            waiting.sleepers -= 1;
        }
        None
    }

    fn poll_for_job(&self, mut may_poll: impl FnMut() -> bool) -> bool {
        while may_poll() {
            if self.len.load(Ordering::Relaxed) > 0 {
                return true;
            }
        }
        false
    }

    /// Hands back a finished job, and returns whether the collector must be woken.
    #[must_use = "without a wake-up the owner may never collect the job"]
    pub fn finish(&self, job: T) -> bool {
        let mut finished = self.finished.lock().expect(UNPOISONED);
        finished.push(job);
        finished.len() == 1
    }

    /// Moves all finished jobs into `to`.
    pub fn collect(&self, to: &mut Vec<T>) {
        to.append(&mut self.finished.lock().expect(UNPOISONED));
    }

    /// Makes the workers exit after their current jobs.
    pub fn close(&self) {
        self.waiting.lock().expect(UNPOISONED).is_closed = true;
        self.has_job.notify_all();
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use std::sync::Arc;

    use loom::sync::Notify;
    use loom::thread;

    use super::*;

    /// Two workers each take up to `share` jobs. A lost wakeup shows up as a deadlock.
    fn all_jobs_return(share: usize) {
        let mut model = loom::model::Builder::new();
        model.preemption_bound = Some(2);
        model.check(move || {
            let shared = Arc::new((JobQueue::default(), Notify::new()));
            let workers = [Arc::clone(&shared), Arc::clone(&shared)].map(|shared| {
                thread::spawn(move || {
                    let mut polls = 0..1;
                    for job in
                        std::iter::from_fn(|| shared.0.take(|| polls.next().is_some())).take(share)
                    {
                        if shared.0.finish(job) {
                            shared.1.notify();
                        }
                    }
                })
            });
            let (queue, bell) = &*shared;
            let mut finished = Vec::new();
            queue.push(1);
            queue.push(2);
            while finished.len() < 2 {
                bell.wait();
                queue.collect(&mut finished);
            }
            finished.sort_unstable();
            assert_eq!(finished, [1, 2]);
            queue.close();
            workers
                .into_iter()
                .for_each(|worker| worker.join().unwrap());
        });
    }

    #[test]
    fn each_job_returns_once_and_the_workers_end() {
        all_jobs_return(usize::MAX);
    }

    #[test]
    fn no_job_waits_for_a_busy_worker_while_another_sleeps() {
        all_jobs_return(1);
    }
}
