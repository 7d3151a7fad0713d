//! Measures CPU time, memory and free disk space.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use hovercraft_core::storage::DiskSpace;
use hovercraft_platform::process;
use r2p2::Instant;
use r2p2_udp::wall_time;

use crate::metrics::{ProcessCounters, ProcessGauges, SpaceGauges, with_prefix};
use crate::storage::{Activity, files};

const MEASURE_INTERVAL: Duration = Duration::from_millis(100);
/// Used when free space is near the floor. Otherwise the WAL retained for peers could consume a
/// small disk's whole reserve between measurements.
const INTERVAL_NEAR_FLOOR: Duration = Duration::from_millis(10);
const NEAR_FLOOR_BYTES: u64 = 128 << 20;

/// Measures resource usage. Disk space is queried on a separate thread, because a failing disk can
/// block the call.
pub(super) struct Vitals {
    /// Holds only the newest measurement.
    measurements: Receiver<Measurement>,
    last_space: Option<DiskSpace>,
    /// Dropping this stops the thread.
    _stop: Sender<()>,
}

struct Measurement {
    raw: DiskSpace,
    /// Counts the tables' working space as available, because using it must not stop the node.
    for_core: DiskSpace,
}

impl Vitals {
    /// Starts measuring a durable node's data directory. Without one, no thread is started.
    pub(super) fn spawn(disk: Option<(PathBuf, Arc<Activity>)>) -> io::Result<Self> {
        let (sender, measurements) = bounded(1);
        let (stop, stopped) = bounded(0);
        let vitals = Self {
            measurements: measurements.clone(),
            last_space: None,
            _stop: stop,
        };
        let Some((directory, tables)) = disk else {
            return Ok(vitals);
        };

        let measure = move || {
            let raw = files().space(&directory)?;
            _ = measurements.try_recv();
            _ = sender.try_send(Measurement {
                raw,
                for_core: tables.with_working_space(raw),
            });
            Some(raw)
        };

        let first = measure();
        thread::Builder::new()
            .name("disk-space".to_owned())
            .spawn(move || {
                let mut last = first;
                while stopped.recv_timeout(interval_after(last)) == Err(RecvTimeoutError::Timeout) {
                    last = measure();
                }
            })?;
        Ok(Self {
            last_space: first,
            ..vitals
        })
    }

    pub(super) fn take_disk_space(&mut self) -> Option<DiskSpace> {
        let measurement = self.measurements.try_recv().ok()?;
        self.last_space = Some(measurement.raw);
        Some(measurement.for_core)
    }

    pub(super) fn counters(&self, now: Instant) -> impl Iterator<Item = (String, u64)> {
        let counters = ProcessCounters {
            cpu_us: process::own_cpu_time().as_micros() as u64,
        };
        let gauges = ProcessGauges {
            time_us: wall_time(),
            uptime_us: now.as_nanos() / 1000,
            resident_memory_bytes: process::own_memory(),
        };
        let space = self.last_space.map(|raw| SpaceGauges {
            available_bytes: raw.available,
            size_bytes: raw.size,
        });

        let space = with_prefix("disk", space.into_iter().flat_map(|space| space.iter()));
        with_prefix("process", counters.iter().chain(gauges.iter())).chain(space)
    }
}

fn interval_after(last: Option<DiskSpace>) -> Duration {
    if last.is_some_and(|space| space.shortfall_for(NEAR_FLOOR_BYTES) > 0) {
        INTERVAL_NEAR_FLOOR
    } else {
        MEASURE_INTERVAL
    }
}
