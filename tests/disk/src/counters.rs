use std::iter::Sum;
use std::ops::Sub;
use std::time::Duration;

/// The I/O that a disk has completed. One I/O has at most 256 KiB.
///
/// Subtract two readings to measure an interval, and sum the readings of several disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Number of reads.
    pub reads: u64,
    /// Their total size.
    pub bytes_read: u64,
    /// Number of writes.
    pub writes: u64,
    /// Their total size.
    pub bytes_written: u64,
    /// Number of requests to flush the write cache, even if there is none.
    pub flushes: u64,
    /// The sum of all reads' latencies.
    pub read_time: Duration,
    /// How long at least one read was in flight.
    pub time_reading: Duration,
}

impl Counters {
    /// Returns the mean number of reads in flight while there was at least one, or NaN.
    pub fn reads_in_flight(&self) -> f64 {
        self.read_time.div_duration_f64(self.time_reading)
    }
}

impl Sub for Counters {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        Self {
            reads: self.reads - earlier.reads,
            bytes_read: self.bytes_read - earlier.bytes_read,
            writes: self.writes - earlier.writes,
            bytes_written: self.bytes_written - earlier.bytes_written,
            flushes: self.flushes - earlier.flushes,
            read_time: self.read_time - earlier.read_time,
            time_reading: self.time_reading - earlier.time_reading,
        }
    }
}

impl Sum for Counters {
    fn sum<I: Iterator<Item = Self>>(disks: I) -> Self {
        disks.fold(Self::default(), |total, disk| Self {
            reads: total.reads + disk.reads,
            bytes_read: total.bytes_read + disk.bytes_read,
            writes: total.writes + disk.writes,
            bytes_written: total.bytes_written + disk.bytes_written,
            flushes: total.flushes + disk.flushes,
            read_time: total.read_time + disk.read_time,
            time_reading: total.time_reading + disk.time_reading,
        })
    }
}
