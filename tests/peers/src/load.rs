//! The closed loop that drives every system: tokio tasks that each await one operation at a time.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// An operation fails after this long.
pub const TIMEOUT: Duration = Duration::from_secs(30);
const FILL_IN_FLIGHT: u64 = 1024;

/// Settings shared by all runs.
#[derive(clap::Args, Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Workload {
    /// Number of connections that share the operations in flight.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u16).range(1..=512)
    )]
    pub connections: u16,
    /// Number of threads in a remote client.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u16).range(1..=64)
    )]
    pub load_threads: u16,
    /// Warm-up before each measurement, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 200)]
    pub warm_up_ms: u64,
}

/// The contents of a store. The records have 16-byte keys, and are accessed uniformly.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Data {
    pub records: u64,
    /// Size of a value in bytes.
    pub value_size: u16,
}

impl Data {
    /// Values are random, because SQLite skips writes that change nothing, and Redis compresses
    /// its snapshots.
    pub fn value(self, rng: &mut SmallRng) -> Vec<u8> {
        let mut value = vec![0; self.value_size.into()];
        rng.fill_bytes(&mut value);
        value
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    Write,
    Read,
}

impl Operation {
    pub const ALL: [Self; 2] = [Self::Write, Self::Read];

    pub fn plural(self) -> &'static str {
        match self {
            Self::Write => "Writes",
            Self::Read => "Reads",
        }
    }
}

/// The load of one run.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Load {
    pub workload: Workload,
    pub data: Data,
    pub operation: Operation,
    pub in_flight: u16,
    /// Duration of the measurement, after the warm-up.
    pub duration_ms: u64,
}

impl Load {
    /// Number of connections that have an operation in flight.
    pub fn connections(&self) -> u16 {
        self.workload.connections.min(self.in_flight)
    }
}

/// The result of one run.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize, Debug)]
pub struct Measurement {
    /// Successful operations per second.
    pub rate: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    /// Number of operations that failed or timed out.
    pub failed: u64,
}

/// A connection to a key-value store, shared by its clones.
pub trait Store: Clone + Send + 'static {
    fn put(&mut self, key: String, value: Vec<u8>) -> impl Future<Output = Result<()>> + Send;

    /// Reads a record, and returns whether it exists.
    fn get(&mut self, key: String) -> impl Future<Output = Result<bool>> + Send;
}

pub fn key(record: u64) -> String {
    format!("user{record:012}")
}

/// Creates all records.
pub async fn fill(store: &impl Store, data: Data) -> Result<()> {
    let mut writers = JoinSet::new();
    for first in 0..FILL_IN_FLIGHT {
        let mut store = store.clone();
        writers.spawn(async move {
            let mut rng: SmallRng = rand::make_rng();
            for record in (first..data.records).step_by(FILL_IN_FLIGHT as usize) {
                timeout(TIMEOUT, store.put(key(record), data.value(&mut rng))).await??;
            }
            Ok(())
        });
    }
    writers.join_all().await.into_iter().collect()
}

/// Keeps `load.in_flight` operations in flight, spread evenly over `connections`.
pub async fn run(connections: &[impl Store], load: Load) -> Result<Measurement> {
    let tally = Arc::new(Mutex::new(Tally::new(load, Instant::now())));
    let mut callers = JoinSet::new();
    for store in connections.iter().cycle().take(load.in_flight.into()) {
        callers.spawn(call_repeatedly(store.clone(), load, tally.clone()));
    }

    // Waiting for all callers also keeps the next run from inheriting a backlog.
    callers.join_all().await;
    Ok(tally.lock().unwrap().measurement())
}

async fn call_repeatedly(mut store: impl Store, load: Load, tally: Arc<Mutex<Tally>>) {
    // With a fixed seed, a run would find its records cached by the run before it.
    let mut rng: SmallRng = rand::make_rng();
    loop {
        let start = Instant::now();
        let result = call(&mut store, &load, &mut rng).await;
        let end = Instant::now();
        if tally.lock().unwrap().record(result, start, end) == Phase::Over {
            return;
        }

        // A call that never waits must not starve the other tasks.
        tokio::task::coop::consume_budget().await;
    }
}

async fn call(store: &mut impl Store, load: &Load, rng: &mut SmallRng) -> Result<()> {
    let record = rng.random_range(0..load.data.records);
    match load.operation {
        Operation::Write => timeout(TIMEOUT, store.put(key(record), load.data.value(rng))).await?,
        Operation::Read => {
            let exists = timeout(TIMEOUT, store.get(key(record))).await??;
            ensure!(exists, "the record {} is missing", key(record));
            Ok(())
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    WarmUp,
    Measuring,
    Over,
}

/// The outcomes of the operations of one run.
///
/// A phase lasts a whole number of *laps* of `in_flight` completions each. A system may answer them
/// all in one burst, so a fixed interval could count too many or none.
struct Tally {
    load: Load,
    phase: Phase,
    phase_start: Instant,
    /// Duration of the measurement, once it is over.
    measured: Duration,
    /// Completed operations, in any phase.
    ended: u64,
    /// Failed operations, in any phase.
    failed: u64,
    /// Latencies of the operations that succeeded during the measurement.
    latencies_ns: Histogram<u64>,
}

impl Tally {
    fn new(load: Load, now: Instant) -> Self {
        Self {
            load,
            phase: Phase::WarmUp,
            phase_start: now,
            measured: Duration::ZERO,
            ended: 0,
            failed: 0,
            latencies_ns: Histogram::new_with_max(2 * TIMEOUT.as_nanos() as u64, 3)
                .expect("the bounds are valid"),
        }
    }

    /// Counts an operation, and returns the phase that follows it.
    fn record(&mut self, result: Result<()>, start: Instant, end: Instant) -> Phase {
        match result {
            Ok(()) if self.phase == Phase::Measuring => {
                self.latencies_ns
                    .saturating_record((end - start).as_nanos() as u64);
            }
            Ok(()) => {}
            Err(error) => {
                if self.failed == 0 {
                    eprintln!("an operation failed: {error:#}");
                }
                self.failed += 1;
            }
        }

        self.ended += 1;
        if self.ended.is_multiple_of(self.load.in_flight.into()) {
            self.end_lap(end);
        }
        self.phase
    }

    fn end_lap(&mut self, now: Instant) {
        let elapsed = now - self.phase_start;
        match self.phase {
            Phase::WarmUp if elapsed >= Duration::from_millis(self.load.workload.warm_up_ms) => {
                self.phase = Phase::Measuring;
                self.phase_start = now;
            }
            Phase::Measuring if elapsed >= Duration::from_millis(self.load.duration_ms) => {
                self.phase = Phase::Over;
                self.measured = elapsed;
            }
            _ => {}
        }
    }

    fn measurement(&self) -> Measurement {
        let quantile_us = |quantile| self.latencies_ns.value_at_quantile(quantile) as f64 / 1e3;
        Measurement {
            rate: self.latencies_ns.len() as f64 / self.measured.as_secs_f64(),
            p50_us: quantile_us(0.5),
            p99_us: quantile_us(0.99),
            failed: self.failed,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tokio::time::sleep;

    use super::*;

    const WRITES: Load = Load {
        workload: Workload {
            connections: 2,
            load_threads: 1,
            warm_up_ms: 0,
        },
        data: Data {
            records: 3000,
            value_size: 24,
        },
        operation: Operation::Write,
        in_flight: 8,
        duration_ms: 20,
    };

    #[derive(Default)]
    struct Seen {
        keys: BTreeSet<String>,
        in_flight: u16,
        in_flight_max: u16,
    }

    #[derive(Clone, Default)]
    struct Fake(Arc<Mutex<Seen>>);

    impl Store for Fake {
        async fn put(&mut self, key: String, _: Vec<u8>) -> Result<()> {
            self.0.lock().unwrap().in_flight += 1;
            sleep(Duration::from_millis(1)).await;

            let mut seen = self.0.lock().unwrap();
            seen.in_flight_max = seen.in_flight_max.max(seen.in_flight);
            seen.in_flight -= 1;
            seen.keys.insert(key);
            Ok(())
        }

        async fn get(&mut self, key: String) -> Result<bool> {
            Ok(self.0.lock().unwrap().keys.contains(&key))
        }
    }

    #[tokio::test]
    async fn connections_share_the_operations_in_flight_and_none_is_left() {
        let stores = [Fake::default(), Fake::default()];
        run(&stores, WRITES).await.unwrap();

        for store in stores {
            let seen = store.0.lock().unwrap();
            assert_eq!((seen.in_flight_max, seen.in_flight), (4, 0));
        }
    }

    #[tokio::test]
    async fn reads_fail_until_the_store_is_filled() {
        let stores = [Fake::default()];
        let reads = Load {
            operation: Operation::Read,
            in_flight: 1,
            ..WRITES
        };
        let empty = run(&stores, reads).await.unwrap();
        assert!(empty.failed > 0 && empty.rate == 0.0, "{empty:?}");

        fill(&stores[0], WRITES.data).await.unwrap();
        assert_eq!(stores[0].0.lock().unwrap().keys.len(), 3000);
        assert_eq!(run(&stores, reads).await.unwrap().failed, 0);
    }

    #[test]
    fn bursts_that_are_rarer_than_the_duration_give_the_true_rate() {
        let start = Instant::now();
        let mut tally = Tally::new(WRITES, start);
        let second = Duration::from_secs(1);
        for burst in 1..=3 {
            let end = start + second * burst;
            for _ in 0..8 {
                tally.record(Ok(()), end - second, end);
            }
        }

        assert_eq!(tally.phase, Phase::Over);
        assert_eq!(tally.measurement().rate, 8.0);
    }
}
