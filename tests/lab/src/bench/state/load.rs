//! Runs the load generator in the background, and counts every operation that fails.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};

use hovercraft_bench::trial::generator_failure;
use hovercraft_commands::output::Failure;
use hovercraft_measure::generator::{
    self, Ended, GeneratorError, Observer, Options, Report, Request, Requests,
};
use hovercraft_measure::latencies::Latencies;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::workload::{Dataset, Operation};

/// A running load. Dropping it abandons the operations in flight.
pub(super) struct Load {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<Result<Report, GeneratorError>>>,
}

/// The results of a load.
pub(super) struct Outcome {
    /// From when each operation was due, without the warm-up.
    pub(super) latencies: Latencies,
    /// Operations without a reply or with a wrong one, including the warm-up.
    pub(super) failed: u64,
    /// Why the first of them failed.
    pub(super) first_error: Option<String>,
}

#[derive(Default)]
struct Shared {
    succeeded: AtomicU64,
    failed: AtomicU64,
    first_error: OnceLock<String>,
    is_finishing: AtomicBool,
    is_aborted: AtomicBool,
}

impl Load {
    /// Takes options for a single thread. The requests are numbered from `first`.
    pub(super) fn start(
        options: Options,
        dataset: Dataset,
        operation: Operation,
        first: u64,
    ) -> Self {
        let shared = Arc::<Shared>::default();
        let for_thread = Arc::clone(&shared);
        let thread = thread::spawn(move || {
            let requests = |_| -> Box<dyn Requests> {
                Box::new(Checked {
                    dataset,
                    operation,
                    random: SmallRng::seed_from_u64(options.seed),
                    next: first,
                    shared: Arc::clone(&for_thread),
                })
            };
            generator::run(&options, &requests, &mut &*for_thread)
        });
        Self {
            shared,
            thread: Some(thread),
        }
    }

    /// The operations that have received a correct reply so far.
    pub(super) fn succeeded(&self) -> u64 {
        self.shared.succeeded.load(Ordering::Relaxed)
    }

    /// Whether the load has issued all its operations and seen them complete, or has broken down.
    pub(super) fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Stops issuing operations, and waits until those in flight have completed or timed out.
    pub(super) fn finish(mut self) -> Result<Outcome, Failure> {
        self.shared.is_finishing.store(true, Ordering::Relaxed);
        let thread = self.thread.take().expect("only `drop` takes it too");
        let report = thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            .map_err(generator_failure)?;

        let total = report.measured.total;
        let overrun = (total.overrun > 0).then(|| "a client's queue was full".to_owned());
        Ok(Outcome {
            latencies: total.from_due,
            failed: self.shared.failed.load(Ordering::Relaxed) + total.overrun,
            first_error: self.shared.first_error.get().cloned().or(overrun),
        })
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.is_aborted.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}

impl Observer for &Shared {
    fn should_finish(&mut self) -> bool {
        self.is_finishing.load(Ordering::Relaxed)
    }

    fn should_abort(&mut self) -> bool {
        self.is_aborted.load(Ordering::Relaxed)
    }
}

/// A request stream that checks its replies.
struct Checked {
    dataset: Dataset,
    operation: Operation,
    random: SmallRng,
    next: u64,
    shared: Arc<Shared>,
}

impl Requests for Checked {
    fn draw(&mut self) -> Request {
        let (class, body) = self
            .dataset
            .request(self.operation, self.next, &mut self.random);
        self.next += 1;
        Request {
            class,
            body,
            then: None,
        }
    }

    fn ended(&mut self, ended: &Ended<'_>) {
        let error = match ended.result {
            Ok(reply) if self.dataset.accepts(self.operation, reply) => {
                self.shared.succeeded.fetch_add(1, Ordering::Relaxed);
                return;
            }
            Ok(reply) => format!("wrong reply {:?}", reply.slice(..reply.len().min(64))),
            Err(error) => error.to_string(),
        };
        self.shared.failed.fetch_add(1, Ordering::Relaxed);
        _ = self.shared.first_error.set(error);
    }
}
