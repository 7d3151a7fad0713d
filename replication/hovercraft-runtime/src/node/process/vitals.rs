//! Measures processor time, memory and free disk space, for status reports and for the node core's
//! budget of disk space.

use std::path::PathBuf;
use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use hovercraft_core::storage::DiskSpace;
use hovercraft_platform::process;
use r2p2::Instant;
use r2p2_udp::wall_time;

use crate::metrics::{ProcessCounters, ProcessGauges, SpaceGauges, of_part};
use crate::storage::files;

/// Interval between two measurements of the free disk space. The node core plans its use of the
/// disk with them.
const INTERVAL: Duration = Duration::from_millis(100);

/// Measures processor time, memory and free disk space for status reports. A separate thread asks
/// for the free space, because a failing disk may block that call.
pub(super) struct Vitals {
    /// Delivers the newest measurement of the disk space, once.
    rooms: Receiver<DiskSpace>,
    room: Option<DiskSpace>,
    /// The channel whose closing ends the thread.
    _stop: Sender<()>,
}

impl Vitals {
    /// Starts to measure the free space of `directory`, the data directory of a durable node.
    /// Without one, starts no thread.
    pub(super) fn spawn(directory: Option<PathBuf>) -> io::Result<Self> {
        let ((newest, rooms), (stop, stopped)) = (bounded(1), bounded(0));
        let room = directory.as_ref().and_then(|directory| files().room(directory));
        room.into_iter().for_each(|room| _ = newest.try_send(room));
        let vitals = Self { rooms: rooms.clone(), room, _stop: stop };
        if let Some(directory) = directory {
            thread::Builder::new().name("disk-space".to_owned()).spawn(move || {
                while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if let Some(room) = files().room(&directory) {
                        _ = rooms.try_recv();
                        _ = newest.try_send(room);
                    }
                }
            })?;
        }
        Ok(vitals)
    }

    /// Returns the free space and the size of the disk, if they were measured since the last call.
    pub(super) fn take_room(&mut self) -> Option<DiskSpace> {
        self.rooms.try_recv().ok().inspect(|room| self.room = Some(*room))
    }

    pub(super) fn counters(&self, now: Instant) -> impl Iterator<Item = (String, u64)> {
        let counters = ProcessCounters { cpu_us: process::own_time().as_micros() as u64 };
        let gauges = ProcessGauges {
            time_us: wall_time(),
            uptime_us: now.as_nanos() / 1000,
            resident_memory_bytes: process::own_memory(),
        };
        let space = self.room.map(|room| SpaceGauges { available_bytes: room.available, size_bytes: room.size });
        let space = of_part("disk", space.into_iter().flat_map(|space| space.iter()));
        of_part("process", counters.iter().chain(gauges.iter())).chain(space)
    }
}
