//! A job queue whose workers wait for a job without polling.
//!
//! A worker that finds no job is registered, and gets an event when there is one. The event is only
//! a *hint* to ask again, and never carries the job, because events are lost when a session ends.
//!
//! 1. **Look for a job and register in the same write.** If these were separate calls, a job could
//!    arrive between them, and no worker would be woken.
//! 2. **Wake one worker for each job,** wherever a job becomes ready. Waking all of them would be
//!    correct too, but a thousand idle workers would then send a thousand writes for every job.
//! 3. **Pass the hint on if a worker disappears,** because it may crash after it was woken, while
//!    others still wait.
//! 4. **Lease the job,** so that it returns to the queue if its worker crashes, or never gets the
//!    reply to `take`. The lease belongs to a token rather than to the session, because a busy
//!    worker's session may expire. Timers can be late, so `finish` also checks `is_timer_overdue`.
//! 5. **In the worker, ask again after anything that ends the wait.** `Missed` means that the hint
//!    may have been dropped, and after `SessionEnded` the service has forgotten the worker. A hint
//!    that arrives before `next_event` is called stays queued.
//!
//! `session_expiry` keeps the session alive while the worker waits, and reveals a crash within
//! seconds. `WAIT_MAX` is a last resort for a woken worker that keeps its session but never asks.
//!
//! ```console
//! $ cargo run --release --example jobs -- up
//! $ cargo run --release --example jobs -- work FILE    # the cluster's configuration
//! $ cargo run --release --example jobs -- call submit task=resize
//! ```

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use hovercraft::client::Notification;
use hovercraft::{ClientId, ClusterConfig, Context, SessionEnd, Table};
use serde::{Deserialize, Serialize};

/// How long a worker has for a job.
const LEASE: Duration = Duration::from_secs(60);
/// A larger task might fit in a request, but not in the reply that hands it out.
const TASK_BYTES_MAX: usize = 1024;

/// How soon the cluster notices that a waiting worker has crashed.
const SESSION_EXPIRY: Duration = Duration::from_secs(5);
/// How long a worker waits before it asks again without a hint.
const WAIT_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Default, Serialize, Deserialize)]
struct Jobs {
    /// The tasks that need a worker, by job id.
    ready: Table<u64, String>,
    /// The jobs that workers have taken. Each has a timer with its id.
    leased: Table<u64, Job>,
    /// Workers that found no job.
    waiting: BTreeSet<ClientId>,
    /// Workers that we have sent a hint, and that haven't asked again yet.
    woken: BTreeSet<ClientId>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Job {
    id: u64,
    task: String,
    /// Distinguishes this lease from others of the same job.
    token: u64,
}

#[derive(PartialEq, Debug, Serialize, Deserialize)]
enum Hint {
    JobReady,
}

#[derive(PartialEq, Debug, Serialize, Deserialize)]
enum Error {
    TaskTooLarge,
    TooManyLeases,
    LeaseLost,
}

#[hovercraft::service]
impl Jobs {
    type Event = Hint;

    /// Adds a job, and returns its id.
    pub fn submit(&mut self, task: String, context: &mut Context<'_, Hint>) -> Result<u64, Error> {
        if task.len() > TASK_BYTES_MAX {
            return Err(Error::TaskTooLarge);
        }
        let id = context.token();
        self.ready.put(&id, &task);
        self.wake_workers(context);
        Ok(id)
    }

    /// Leases the oldest job. If there is none, the caller gets a hint when that changes.
    #[over_quota]
    pub fn take(&mut self, context: &mut Context<'_, Hint>) -> Result<Option<Job>, Error> {
        let oldest = self.ready.iter().next();
        let token = context.token();
        let job = oldest.map(|(id, task)| Job { id, task, token });
        if let Some(job) = &job {
            context
                .set_timer(job.id, context.now() + LEASE)
                .map_err(|_| Error::TooManyLeases)?;
            self.ready.delete(&job.id);
            self.leased.put(&job.id, job);
        }

        if let Some(worker) = context.client() {
            self.forget(worker);
            if job.is_none() {
                self.waiting.insert(worker);
            }
        }
        Ok(job)
    }

    /// Removes a job that is done, unless its lease has ended.
    #[over_quota]
    pub fn finish(
        &mut self,
        id: u64,
        token: u64,
        context: &mut Context<'_, Hint>,
    ) -> Result<(), Error> {
        let is_holder = self.leased.get(&id).is_some_and(|job| job.token == token);
        if !is_holder || context.is_timer_overdue(id) {
            return Err(Error::LeaseLost);
        }
        self.leased.delete(&id);
        context.cancel_timer(id);
        Ok(())
    }

    /// Returns the number of workers that are waiting for a job.
    pub fn idle_workers(&self) -> usize {
        self.waiting.len()
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_, Hint>) {
        if let Some(job) = self.leased.delete(&id) {
            self.ready.put(&id, &job.task);
            self.wake_workers(context);
        }
    }

    fn session_closed(&mut self, worker: ClientId, _: SessionEnd, context: &mut Context<'_, Hint>) {
        self.forget(worker);
        self.wake_workers(context);
    }

    /// Wakes one worker for each job, as long as any are waiting.
    fn wake_workers(&mut self, context: &mut Context<'_, Hint>) {
        while (self.woken.len() as u64) < self.ready.len()
            && let Some(worker) = self.waiting.pop_first()
        {
            self.woken.insert(worker);
            context.send(worker, &Hint::JobReady);
        }
    }

    fn forget(&mut self, worker: ClientId) {
        self.waiting.remove(&worker);
        self.woken.remove(&worker);
    }
}

fn connect(config: &ClusterConfig) -> anyhow::Result<JobsClient> {
    let mut options = config.client_options();
    options.session_expiry = Some(SESSION_EXPIRY);
    Ok(JobsClient::connect(&options)?)
}

/// Blocks until this worker has a job.
fn next_job(jobs: &mut JobsClient) -> anyhow::Result<Job> {
    loop {
        let wait = match jobs.take() {
            Ok(Ok(Some(job))) => return Ok(job),
            Ok(Ok(None)) => WAIT_MAX,
            // After a failure we may not be registered, so no hint may come.
            Ok(Err(_)) => RETRY_PAUSE,
            Err(error) if error.is_transient() => RETRY_PAUSE,
            Err(error) => return Err(error.into()),
        };

        // The worker asks again, however the wait ends.
        match jobs.next_event(wait)? {
            None | Some(Notification::Event { .. }) => {}
            Some(other) => eprintln!("a hint may have been lost: {other:?}"),
        }
    }
}

fn work(config_file: &str) -> anyhow::Result<ExitCode> {
    let mut jobs = connect(&ClusterConfig::load(config_file)?)?;
    loop {
        let job = next_job(&mut jobs)?;
        println!("working on {}", job.task);
        match jobs.finish(job.id, job.token) {
            Ok(Ok(())) => {}
            failure => eprintln!("job {} may run again: {failure:?}", job.id),
        }
    }
}

fn main() -> anyhow::Result<ExitCode> {
    match &Vec::from_iter(std::env::args())[..] {
        [_, command, config_file] if command == "work" => work(config_file),
        _ => Ok(hovercraft::main("jobs", Jobs::default)),
    }
}

#[cfg(test)]
mod tests {
    use hovercraft::config::{FanOut, LocalPorts};
    use hovercraft::testing::{Harness, Session};
    use hovercraft::{Node, NodeId};

    use super::*;

    fn take(jobs: &mut Harness<Jobs>, worker: Session) -> Option<Job> {
        jobs.in_session(worker).take().unwrap().unwrap()
    }

    /// Two workers wait, and then one job arrives.
    fn one_job_for_two() -> (JobsClient<Harness<Jobs>>, [Session; 2]) {
        let mut jobs = JobsClient::from(Harness::new(Jobs::default));
        let workers = [jobs.connect(), jobs.connect()];
        for worker in workers {
            assert!(take(&mut jobs, worker).is_none());
        }
        jobs.submit("resize".to_owned()).unwrap().unwrap();
        (jobs, workers)
    }

    #[test]
    fn a_job_wakes_one_worker() {
        let (mut jobs, [ada, bob]) = one_job_for_two();
        assert_eq!(jobs.events(ada), [Hint::JobReady]);
        assert!(jobs.events(bob).is_empty());

        let job = take(&mut jobs, ada).expect("ada gets the job");
        assert_eq!(jobs.finish(job.id, job.token), Ok(Ok(())));
        assert_eq!(jobs.next_timer(), None);
        assert!(jobs.events(bob).is_empty());
    }

    #[test]
    fn the_hint_of_a_lost_worker_goes_to_the_next() {
        let (mut jobs, [ada, bob]) = one_job_for_two();
        jobs.expire(ada);
        assert_eq!(jobs.events(bob), [Hint::JobReady]);
    }

    #[test]
    fn a_worker_that_comes_too_late_waits_again() {
        let (mut jobs, [ada, bob]) = one_job_for_two();
        assert!(take(&mut jobs, bob).is_some());
        assert!(take(&mut jobs, ada).is_none());

        jobs.submit("crop".to_owned()).unwrap().unwrap();
        assert_eq!(jobs.events(ada), [Hint::JobReady, Hint::JobReady]);
    }

    #[test]
    fn a_lease_ends_at_its_deadline_even_if_its_timer_is_late() {
        let (mut jobs, [ada, bob]) = one_job_for_two();
        let first = take(&mut jobs, ada).expect("ada gets the job");
        jobs.advance(LEASE);
        assert_eq!(
            jobs.finish(first.id, first.token),
            Ok(Err(Error::LeaseLost))
        );

        assert_eq!(jobs.events(bob), [Hint::JobReady]);
        let second = take(&mut jobs, bob).expect("bob gets the job");
        assert_eq!(
            jobs.finish(first.id, first.token),
            Ok(Err(Error::LeaseLost))
        );
        assert_eq!(jobs.finish(second.id, second.token), Ok(Ok(())));
    }

    #[test]
    fn a_task_has_a_limit() {
        let mut jobs = JobsClient::from(Harness::new(Jobs::default));
        assert!(jobs.submit("x".repeat(TASK_BYTES_MAX)).unwrap().is_ok());
        let reply = jobs.submit("x".repeat(TASK_BYTES_MAX + 1));
        assert_eq!(reply, Ok(Err(Error::TaskTooLarge)));
    }

    #[test]
    fn no_worker_sleeps_while_a_job_has_none_under_faults() {
        hovercraft::simulator::check(Jobs::default)
            .invariant(|jobs| {
                jobs.waiting.is_empty() || jobs.woken.len() as u64 >= jobs.ready.len()
            })
            .invariant(|jobs| jobs.waiting.is_disjoint(&jobs.woken))
            .runs(prerequisites::sample_size(50, 3));
    }

    #[test]
    fn a_waiting_worker_of_a_real_cluster_gets_the_next_job() -> anyhow::Result<()> {
        let directory = std::env::temp_dir().join(format!("jobs-example-{}", std::process::id()));
        let mut config = ClusterConfig::local(1, &LocalPorts::free(1)?);
        config.fan_out = FanOut::Unicast;
        config.data_dir = Some(directory.clone());
        let node = Node::spawn(&config, NodeId(1), "jobs", Jobs::default)?;
        hovercraft::init(&config, Duration::from_secs(10))?;

        let mut worker = connect(&config)?;
        let working = std::thread::spawn(move || next_job(&mut worker));
        let mut producer = connect(&config)?;
        while producer.idle_workers()? == 0 && !working.is_finished() {}

        let id = producer.submit("resize".to_owned())?;
        assert_eq!(Ok(working.join().unwrap()?.id), id);
        node.blocking_shutdown()?;
        Ok(std::fs::remove_dir_all(directory)?)
    }
}
