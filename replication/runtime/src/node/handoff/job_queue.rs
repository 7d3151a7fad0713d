//! The queue between a thread that hands out jobs and its workers.

use std::collections::VecDeque;

use super::sync::{AtomicU64, Condvar, Mutex, Ordering};

/// Jobs that wait for a worker, and finished jobs. A free worker takes the oldest waiting job.
///
/// One queue for all workers keeps a job from waiting behind a long one while a worker is free. Its
/// owner limits the number of jobs. No lock is held while a job runs.
#[derive(Debug)]
pub struct JobQueue<T> {
    waiting: Mutex<Waiting<T>>,
    has_job: Condvar,
    /// Number of waiting jobs, as a hint for workers that poll without the lock.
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
    /// Adds a job. This makes a system call only if a worker has to wake up.
    pub fn push(&self, job: T) {
        let mut waiting = self.waiting.lock().expect(UNPOISONED);
        waiting.jobs.push_back(job);
        self.len.store(waiting.jobs.len() as u64, Ordering::Relaxed);
        // Polling workers take the first jobs. Each further job wakes one sleeper.
        let wakes =
            (1..=waiting.sleepers).contains(&waiting.jobs.len().saturating_sub(waiting.pollers));
        drop(waiting);
        if wakes {
            self.has_job.notify_one();
        }
    }

    /// Waits for a job, without sleeping as long as `may_poll` returns true.
    /// Returns `None` once the queue is closed.
    pub fn take(&self, mut may_poll: impl FnMut() -> bool) -> Option<T> {
        let mut polls = true;
        let mut waiting = self.waiting.lock().expect(UNPOISONED);
        while !waiting.is_closed {
            if let Some(job) = waiting.jobs.pop_front() {
                self.len.store(waiting.jobs.len() as u64, Ordering::Relaxed);
                return Some(job);
            }
            if polls {
                waiting.pollers += 1;
                drop(waiting);
                polls = std::iter::repeat_with(&mut may_poll)
                    .take_while(|may| *may)
                    .any(|_| self.len.load(Ordering::Relaxed) > 0);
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

    /// Hands back a finished job. Returns whether the worker must wake the thread that collects
    /// finished jobs.
    #[must_use = "without a wake-up the owner may never collect the job"]
    pub fn finish(&self, job: T) -> bool {
        let mut finished = self.finished.lock().expect(UNPOISONED);
        finished.push(job);
        finished.len() == 1
    }

    /// Moves all jobs that the worker threads have finished into `to`.
    pub fn collect(&self, to: &mut Vec<T>) {
        to.append(&mut self.finished.lock().expect(UNPOISONED));
    }

    /// Makes the workers end after their present jobs.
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

    /// Two workers each take up to `share` jobs. If a wake-up is lost, loom reports a deadlock.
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
