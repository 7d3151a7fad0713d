//! Values of the process and its disk, for status reports.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use hovercraft_platform::file::disk_space;
use hovercraft_platform::process;
use r2p2::Instant;
use r2p2_udp::wall_time;

use crate::metrics::{ProcessCounters, ProcessGauges, SpaceGauges, of_part};

/// Interval between two measurements of the free disk space.
const INTERVAL: Duration = Duration::from_secs(1);

/// Measures processor time, memory and free disk space for status reports. A separate thread asks
/// for the free space, because a failing disk may block that call.
pub(super) struct Vitals {
    /// Delivers the newest measurement of the disk space, once.
    spaces: Receiver<SpaceGauges>,
    space: Option<SpaceGauges>,
    /// The channel whose closing ends the thread.
    _stop: Sender<()>,
}

impl Vitals {
    /// Starts to measure the free space of `directory`, the data directory of a durable node.
    /// Without one, starts no thread.
    pub(super) fn spawn(directory: Option<PathBuf>) -> io::Result<Self> {
        let look = |directory: &Path| {
            disk_space(directory).ok().map(|(available_bytes, size_bytes)| SpaceGauges { available_bytes, size_bytes })
        };
        let ((newest, spaces), (stop, stopped)) = (bounded(1), bounded(0));
        let vitals = Self { spaces: spaces.clone(), space: directory.as_deref().and_then(look), _stop: stop };
        if let Some(directory) = directory {
            thread::Builder::new().name("disk-space".to_owned()).spawn(move || {
                while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if let Some(space) = look(&directory) {
                        _ = spaces.try_recv();
                        _ = newest.try_send(space);
                    }
                }
            })?;
        }
        Ok(vitals)
    }

    pub(super) fn counters(&mut self, now: Instant) -> impl Iterator<Item = (String, u64)> {
        self.space = self.spaces.try_recv().ok().or(self.space);
        let counters = ProcessCounters { cpu_us: process::own_time().as_micros() as u64 };
        let gauges = ProcessGauges {
            time_us: wall_time(),
            uptime_us: now.as_nanos() / 1000,
            resident_memory_bytes: process::own_memory(),
        };
        let space = of_part("disk", self.space.into_iter().flat_map(|space| space.iter()));
        of_part("process", counters.iter().chain(gauges.iter())).chain(space)
    }
}
