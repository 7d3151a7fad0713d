//! The thread that sends a workload's requests.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_commands::output::Failure;
use hovercraft_config::ClientOptions;
use hovercraft_core::service::BoxError;
use hovercraft_kv::Request;
use hovercraft_measure::latencies::Latencies;
use hovercraft_runtime::client::{CallErrorKind, PipelinedClient};
use r2p2::Instant;

use super::workload::{Requests, Shape, Workload};

/// Operations are submitted in bursts so that they share requests. Otherwise the cost of the
/// datagrams would hide that of the tables.
const BURST_EVERY: Duration = Duration::from_millis(40);
/// Writes in flight during the fill.
const FILL_WINDOW: usize = 256;
/// How long a watcher consumes events before it dies and the next one starts.
const WATCHER_LIFE: Duration = Duration::from_secs(15);
/// Dead watchers at any time, so that their sessions linger for a minute, as with `kv watch`.
const DEAD_WATCHERS: u32 = 4;
/// How many bytes of a wrong reply the report shows.
const SHOWN_REPLY_LEN_MAX: usize = 64;

/// The operations that completed in an interval.
#[derive(Default)]
pub(super) struct Tally {
    /// Latencies of successful operations, measured from when they were due.
    pub(super) latencies: Latencies,
    /// Operations without a reply, or with a wrong one.
    pub(super) failed: u64,
    /// Why the first of those failed.
    pub(super) first_error: Option<String>,
}

impl Tally {
    fn count_failure(&mut self, describe: impl FnOnce() -> String) {
        self.failed += 1;
        self.first_error.get_or_insert_with(describe);
    }
}

#[derive(Default)]
struct Shared {
    tally: Mutex<Tally>,
    filled: AtomicU64,
    is_stopping: AtomicBool,
}
impl Shared {
    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Fills the state, and then sends operations at a constant rate.
pub(super) struct Load {
    shared: Arc<Shared>,
    fill_len: u64,
    thread: Option<JoinHandle<Result<(), BoxError>>>,
}

impl Load {
    pub(super) fn start(workload: Workload, shape: Shape, options: ClientOptions) -> Self {
        // The fill overloads the cluster, which would refuse ordered writes.
        let options = ClientOptions {
            ordered: false,
            ..options
        };
        let shared = Arc::<Shared>::default();
        let requests = Requests::new(workload, shape);
        let fill_len = requests.fill_len();

        let driver_shared = Arc::clone(&shared);
        let thread = thread::spawn(move || {
            let client = PipelinedClient::connect(&options)?;
            let mut driver = Driver {
                workload,
                requests,
                client,
                shared: driver_shared,
            };
            driver.fill()?;
            driver.run(shape.rate, &options)
        });
        Self {
            shared,
            fill_len,
            thread: Some(thread),
        }
    }

    /// Progress of the fill, from 0 to 1.
    pub(super) fn filled(&self) -> f64 {
        self.shared.filled.load(Ordering::Relaxed) as f64 / self.fill_len as f64
    }

    pub(super) fn take_tally(&self) -> Tally {
        std::mem::take(&mut self.shared.tally())
    }

    /// Returns the thread's error, if it has failed.
    pub(super) fn check(&mut self) -> Result<(), Failure> {
        let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) else {
            return Ok(());
        };
        let result = thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        result.map_err(|error| Failure::new(format!("the load failed: {error}")))
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}

struct Driver {
    workload: Workload,
    requests: Requests,
    client: PipelinedClient,
    shared: Arc<Shared>,
}

impl Driver {
    fn is_stopping(&self) -> bool {
        self.shared.is_stopping.load(Ordering::Relaxed)
    }

    fn fill(&mut self) -> Result<(), BoxError> {
        let mut numbers = 0..self.requests.fill_len();
        let mut in_flight = BTreeMap::new();
        while (!numbers.is_empty() || !in_flight.is_empty()) && !self.is_stopping() {
            for number in numbers.by_ref().take(FILL_WINDOW - in_flight.len()) {
                let request = self.requests.fill(number);
                in_flight.insert(self.client.submit(&request)?, request);
            }

            for completion in self.client.wait(BURST_EVERY)? {
                let request = in_flight
                    .remove(&completion.ticket)
                    .expect("each ticket completes once");
                match completion.result {
                    Ok(_) => _ = self.shared.filled.fetch_add(1, Ordering::Relaxed),
                    // The fill saturates the cluster on purpose, so retry.
                    Err(error) if is_transient(error.kind()) => {
                        in_flight.insert(self.client.submit(&request)?, request);
                    }
                    other => {
                        return Err(format!("cannot write the initial data: {other:?}").into());
                    }
                }
            }
        }
        Ok(())
    }

    fn run(&mut self, rate: f64, options: &ClientOptions) -> Result<(), BoxError> {
        let mut watchers = match self.workload {
            Workload::Watchers => Some(Watchers::new(options)?),
            _ => None,
        };
        let mut due_times = BTreeMap::new();
        let mut burst_at = self.client.now();
        let mut owed = 0.0;

        while !self.is_stopping() {
            while burst_at <= self.client.now() {
                owed += rate * BURST_EVERY.as_secs_f64();
                while owed >= 1.0 {
                    owed -= 1.0;
                    let (class, request) = self.requests.next();
                    match self.client.submit_as(class, &request) {
                        Ok(ticket) => _ = due_times.insert(ticket, burst_at),
                        Err(error) => self.shared.tally().count_failure(|| error.to_string()),
                    }
                }
                burst_at += BURST_EVERY;
            }
            if let Some(watchers) = &mut watchers {
                watchers.poll(self.client.now())?;
            }

            let completions = self.client.wait(burst_at.since(self.client.now()))?;
            let mut tally = self.shared.tally();
            for completion in completions {
                let due = due_times
                    .remove(&completion.ticket)
                    .expect("each ticket completes once");
                match completion.result {
                    Ok(reply) if self.workload.accepts(&reply) => {
                        tally.latencies.record(self.client.now().since(due));
                    }
                    Ok(reply) => tally.count_failure(|| describe_wrong_reply(&reply)),
                    Err(error) => tally.count_failure(|| error.to_string()),
                }
            }
        }
        Ok(())
    }
}

fn describe_wrong_reply(reply: &Bytes) -> String {
    let len = reply.len();
    let start = reply.slice(..len.min(SHOWN_REPLY_LEN_MAX));
    format!("a wrong reply of {len} bytes, starting with {start:?}")
}

fn is_transient(kind: CallErrorKind) -> bool {
    matches!(
        kind,
        CallErrorKind::Timeout | CallErrorKind::Overloaded | CallErrorKind::Unavailable
    )
}

/// Clients that watch all keys. Only the newest is polled, so to the cluster the others look like
/// killed processes.
struct Watchers {
    options: ClientOptions,
    clients: VecDeque<PipelinedClient>,
    next_at: Instant,
}

impl Watchers {
    /// Starts with the steady-state number of dead watchers, so that the first minute is no cheaper
    /// than the rest.
    fn new(options: &ClientOptions) -> Result<Self, BoxError> {
        let mut watchers = Self {
            options: options.clone(),
            clients: VecDeque::new(),
            next_at: Instant::ZERO,
        };
        for lives in 1..=DEAD_WATCHERS {
            watchers.add(WATCHER_LIFE * lives)?;
        }
        Ok(watchers)
    }

    /// Starts a watcher whose session expires `expiry` after it dies.
    fn add(&mut self, expiry: Duration) -> Result<(), BoxError> {
        let options = ClientOptions {
            session_expiry: Some(expiry),
            ..self.options.clone()
        };
        let mut client = PipelinedClient::<Bytes>::connect(&options)?;
        let watch = Request::Watch {
            prefix: Bytes::new(),
        };
        client.submit(&watch.encode())?;

        // Dead watchers are never polled again, so wait for the watch to be established.
        while client.outstanding() > 0 {
            for completion in client.wait(BURST_EVERY)? {
                if completion.result.is_err() {
                    return Err(format!("cannot start a watch: {:?}", completion.result).into());
                }
            }
        }

        self.clients.push_front(client);
        self.clients.truncate(2 + DEAD_WATCHERS as usize);
        Ok(())
    }

    fn poll(&mut self, now: Instant) -> Result<(), BoxError> {
        if now >= self.next_at {
            self.next_at = now + WATCHER_LIFE;
            self.add(WATCHER_LIFE * DEAD_WATCHERS)?;
        }

        let alive = &mut self.clients[0];
        alive.poll()?;
        while alive.poll_event().is_some() {}
        Ok(())
    }
}
