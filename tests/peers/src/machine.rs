//! A description of the machine, for the report.

use std::fs::{self, File};
use std::io::Write;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::Result;
use serde::Serialize;

use crate::servers;

/// Number of appends that [`sync_ms`] measures.
const SYNCS: usize = 51;
/// How long [`settle`] observes the CPUs at a time.
const SETTLE_SAMPLE: Duration = Duration::from_millis(100);
const SETTLE_SAMPLES_MAX: u32 = 20;
/// CPU time of a quiet sample, in ticks of 10 ms. Idle clusters still exchange heartbeats.
const QUIET_TICKS: u64 = 3;

#[derive(Serialize, Debug)]
pub struct Machine {
    cpu: String,
    cores: usize,
    kernel: String,
    /// One-minute load average before the benchmark.
    load: String,
    /// Median time to append and sync 4 KiB, on the nodes' file system.
    sync_ms: f64,
}

impl Machine {
    pub fn this() -> Result<Self> {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let or_unknown = |text: Option<&str>| text.unwrap_or("unknown").trim().to_owned();
        let cpuinfo = read("/proc/cpuinfo");
        let cpu = cpuinfo
            .lines()
            .find_map(|line| Some(line.strip_prefix("model name")?.split_once(':')?.1));

        Ok(Self {
            cpu: or_unknown(cpu),
            cores: thread::available_parallelism()?.get(),
            kernel: or_unknown(read("/proc/sys/kernel/osrelease").lines().next()),
            load: or_unknown(read("/proc/loadavg").split_whitespace().next()),
            sync_ms: sync_ms()?,
        })
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            cpu,
            cores,
            kernel,
            load,
            sync_ms,
        } = self;
        write!(
            f,
            "{cpu}, {cores} cores, kernel {kernel}, load average {load}; a sync takes \
             {sync_ms:.2} ms"
        )
    }
}

/// Waits briefly for the CPUs to become idle, so that one system's merges and snapshots don't slow
/// down the next.
pub async fn settle() {
    // The first line sums all CPUs, and starts with the user, nice and system times.
    let busy_ticks = || -> u64 {
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        let times = stat.split_whitespace().skip(1).take(3);
        times.flat_map(str::parse::<u64>).sum()
    };
    for _ in 0..SETTLE_SAMPLES_MAX {
        let before = busy_ticks();
        tokio::time::sleep(SETTLE_SAMPLE).await;
        if busy_ticks() <= before + QUIET_TICKS {
            return;
        }
    }
}

/// Measures the disk, which dominates the durable rows. This also reveals if `$TMPDIR` is in
/// memory.
fn sync_ms() -> Result<f64> {
    let directory = servers::scratch()?;
    let mut file = File::create(directory.path().join("probe"))?;
    let mut times = Vec::new();
    for _ in 0..SYNCS {
        let start = Instant::now();
        file.write_all(&[1; 4096])?;
        file.sync_data()?;
        times.push(start.elapsed());
    }

    times.sort();
    Ok(times[SYNCS / 2].as_secs_f64() * 1e3)
}
