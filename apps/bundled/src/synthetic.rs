//! A benchmark service whose requests specify their own class, CPU time and reply size.

use std::ops::Sub;
use std::time::{Duration, Instant};

use hovercraft::service::{
    BoxError, Bytes, Bytewise, Needs, Parallel, ParallelMachine, Reply, StateMachine,
};
use hovercraft::{Class, ClientId, Context, QueryContext, SessionEnd};

/// A synthetic request, which can be padded to any size.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Request {
    /// Whether this is a write, which every replica executes.
    pub write: bool,
    /// The partition to access, below 64. Different partitions can run in parallel.
    pub partition: u8,
    /// CPU time to consume, in nanoseconds, up to [`CPU_NS_MAX`].
    pub cpu_ns: u32,
    /// Size of the reply in bytes.
    pub reply_len: u32,
}

/// Size of an unpadded request in bytes.
pub const REQUEST_LEN: usize = 9;

impl Request {
    /// Encodes the request, padded to at least `len` bytes.
    pub fn encode(&self, len: usize) -> Bytes {
        let mut bytes = Vec::with_capacity(len.max(REQUEST_LEN));
        bytes.push(self.partition << 1 | u8::from(self.write));
        bytes.extend_from_slice(&self.cpu_ns.to_be_bytes());
        bytes.extend_from_slice(&self.reply_len.to_be_bytes());
        bytes.resize(len.max(REQUEST_LEN), 0);
        bytes.into()
    }

    /// Decodes a request, or returns `None` if it's too short.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let &[header, c0, c1, c2, c3, r0, r1, r2, r3] = bytes.first_chunk::<REQUEST_LEN>()?;
        Some(Self {
            write: header & 1 == 1,
            partition: header >> 1,
            cpu_ns: u32::from_be_bytes([c0, c1, c2, c3]).min(CPU_NS_MAX),
            reply_len: u32::from_be_bytes([r0, r1, r2, r3]),
        })
    }
}

/// Caps a request's CPU time, in nanoseconds, so that one datagram can't stall a group for long.
pub const CPU_NS_MAX: u32 = 100_000_000;

/// The most CPU time that [`spin`] counts between two clock reads. A read takes tens of
/// nanoseconds, so a longer gap means the thread was preempted or throttled.
const CLOCK_GAP_MAX: Duration = Duration::from_micros(2);

/// Busy-waits until the calling thread has run for `cpu_time`.
///
/// Counting loop iterations would need calibration and vary with CPU speed. Reading the thread's
/// CPU clock is a system call, which costs as much as a short request.
fn spin<T: Copy + Sub<Output = Duration>>(cpu_time: Duration, mut now: impl FnMut() -> T) {
    if cpu_time.is_zero() {
        return;
    }

    let mut remaining = cpu_time;
    let mut previous = now();
    while !remaining.is_zero() {
        let current = now();
        let elapsed = (current - previous).min(CLOCK_GAP_MAX);
        remaining = remaining.saturating_sub(elapsed);
        previous = current;
    }
}

/// The synthetic service.
pub type Synthetic = Parallel<Partition, Bytewise>;

/// One partition of the service. Its only state is a write count.
#[derive(Clone, Debug, Default)]
pub struct Partition {
    writes: u64,
}

/// Replies are copied from here, so that a benchmark doesn't measure an allocation of ours.
static FILLER: [u8; 4096] = [0xa5; 4096];

impl Partition {
    /// Consumes the CPU time that the request asks for, and writes a reply of the requested size.
    fn execute(request: &[u8], reply: &mut Reply) {
        let Some(request) = Request::decode(request) else {
            reply.write(b"a synthetic request has at least 9 bytes");
            return;
        };

        #[expect(
            clippy::disallowed_methods,
            reason = "the clock affects neither the state nor the reply"
        )]
        spin(Duration::from_nanos(request.cpu_ns.into()), Instant::now);

        let len = (request.reply_len as usize).min(reply.remaining());
        for start in (0..len).step_by(FILLER.len()) {
            reply.write(&FILLER[..FILLER.len().min(len - start)]);
        }
    }
}

impl ParallelMachine for Partition {
    const PARTITIONS: usize = 64;

    fn cost(request: &[u8]) -> Duration {
        Duration::from_nanos(Request::decode(request).map_or(0, |request| request.cpu_ns.into()))
    }

    fn needs(request: &[u8]) -> Needs {
        Needs::one(Request::decode(request).map_or(0, |request| request.partition.into()))
    }

    fn session_needs(_: ClientId, _: Option<SessionEnd>) -> Needs {
        Needs::NONE
    }
}

impl StateMachine for Partition {
    fn classify(request: &[u8]) -> Class {
        match Request::decode(request) {
            Some(request) if request.write => Class::Write,
            _ => Class::Read,
        }
    }

    fn apply(&mut self, request: &Bytes, _: &mut Context<'_>, reply: &mut Reply) {
        self.writes += 1;
        Self::execute(request, reply);
    }

    fn query(&self, request: &Bytes, _: &QueryContext, reply: &mut Reply) {
        Self::execute(request, reply);
    }

    /// Shorter reads stay in the log's flow, where the leader balances them between the nodes.
    fn read_view(&self, request: &[u8]) -> Option<Self> {
        (Self::cost(request) >= Duration::from_millis(1)).then(|| self.clone())
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.writes)
    }

    fn snapshot(&self) -> Vec<u8> {
        self.writes.to_be_bytes().to_vec()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        let bytes = snapshot
            .try_into()
            .map_err(|_| "a synthetic snapshot must be 8 bytes")?;
        self.writes = u64::from_be_bytes(bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_defines_its_class_and_reply_size() {
        let request = Request {
            write: true,
            partition: 63,
            cpu_ns: 10,
            reply_len: 100,
        };
        let bytes = request.encode(24);
        assert_eq!(bytes.len(), 24);
        assert_eq!(Request::decode(&bytes), Some(request));
        assert_eq!(Synthetic::classify(&bytes), Class::Write);
        let mut reply = Reply::new(1000);
        Partition::execute(&bytes, &mut reply);
        assert_eq!(reply.as_bytes().len(), 100);
    }

    #[test]
    fn a_short_request_is_a_read_that_returns_an_error() {
        assert_eq!(Synthetic::classify(&[1; REQUEST_LEN - 1]), Class::Read);
        let mut reply = Reply::new(1000);
        Partition::execute(&[], &mut reply);
        assert!(reply.as_bytes().starts_with(b"a synthetic"));
    }

    #[test]
    fn a_reply_is_truncated_at_the_limit() {
        let request = Request {
            write: false,
            partition: 63,
            cpu_ns: 0,
            reply_len: u32::MAX,
        };
        let mut reply = Reply::new(10);
        Partition::execute(&request.encode(0), &mut reply);
        assert_eq!(reply.as_bytes().len(), 10);
        assert!(!reply.overflowed());
    }

    /// Spins on a clock whose nth reading takes `interval(n)`, and returns the clock's final value.
    fn time_to_spin(cpu_time: Duration, interval: impl Fn(u32) -> Duration) -> Duration {
        let mut readings = 0;
        let mut time = Duration::ZERO;
        spin(cpu_time, || {
            time += interval(readings);
            readings += 1;
            time
        });
        time
    }

    #[test]
    fn a_request_takes_its_cpu_time_on_fast_and_slow_cpus() {
        let cpu_time = Duration::from_micros(100);
        for reading in [20, 100, 1000].map(Duration::from_nanos) {
            assert_eq!(time_to_spin(cpu_time, |_| reading), reading + cpu_time);
        }
    }

    #[test]
    fn a_pause_of_the_thread_does_not_count_as_cpu_time() {
        let cpu_time = Duration::from_micros(100);
        let reading = Duration::from_nanos(20);
        let pause = Duration::from_millis(9);
        let elapsed = time_to_spin(
            cpu_time,
            |number| if number == 10 { pause } else { reading },
        );
        assert_eq!(elapsed - pause, reading + cpu_time - CLOCK_GAP_MAX);
    }

    #[test]
    fn a_request_without_cpu_time_reads_no_clock() {
        assert_eq!(
            time_to_spin(Duration::ZERO, |_| Duration::from_nanos(20)),
            Duration::ZERO
        );
    }

    #[test]
    fn the_computing_time_is_bounded() {
        let bytes = Request {
            write: false,
            partition: 63,
            cpu_ns: u32::MAX,
            reply_len: 0,
        }
        .encode(0);
        assert_eq!(Request::decode(&bytes).unwrap().cpu_ns, CPU_NS_MAX);
    }
}
