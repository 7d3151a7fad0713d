//! Log output that may be lost, but never delays or ends the process.
//!
//! Standard error can be a pipe that nothing reads any more, a full disk, or a closed terminal. A
//! thread that logs must not notice any of this: a blocked write would stop heartbeats, and
//! `eprintln!` panics if a write fails. Therefore all lines go through a bounded queue to a thread
//! of their own. A line that does not fit into the queue or cannot be written is dropped and
//! counted ([`counters`]). When standard error works again, the next line is preceded by the number
//! of lines that are missing.
//!
//! The program `hovercraft` uses this for all of its processes. Other programs can do the same:
//!
//! ```text
//! hovercraft_control::log_output::start();
//! tracing_subscriber::fmt().with_writer(hovercraft_control::log_output::line).init();
//! ```

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::panic;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use hovercraft_runtime::metrics::of_part;
use r2p2_udp::Clock;

/// Maximum number of lines that wait to be written.
pub const LINES_MAX: usize = 1024;
/// Maximum length of a line in bytes. The rest of a longer one is cut off.
pub const LINE_LEN_MAX: usize = 16 << 10;
/// Time for which a panic of the main thread waits until its message is written.
const PANIC_TIMEOUT: Duration = Duration::from_millis(500);

static QUEUE: OnceLock<Sender<Item>> = OnceLock::new();
static WRITTEN: AtomicU64 = AtomicU64::new(0);
static DROPPED: AtomicU64 = AtomicU64::new(0);

enum Item {
    Line(Vec<u8>),
    /// Asks the log thread to signal on this channel when it has handled all earlier lines.
    Flush(Sender<()>),
}

/// Starts the thread that writes to standard error, and sends the messages of panics through it.
/// Further calls have no effect.
///
/// If the system permits no further thread, all lines are dropped and counted.
pub fn start() {
    let (queue, lines) = bounded(LINES_MAX);
    if QUEUE.set(queue).is_err() {
        return;
    }
    let output = move || {
        hovercraft_platform::capabilities::drop_in_helper_thread();
        write_all(&lines, Output::new(io::stderr()));
    };
    _ = thread::Builder::new().name("log".to_owned()).spawn(output);
    panic::set_hook(Box::new(|info| {
        let thread = thread::current();
        let name = thread.name().unwrap_or("<unnamed>");
        let backtrace = Backtrace::capture();
        let backtrace = match backtrace.status() {
            BacktraceStatus::Captured => format!("stack backtrace:\n{backtrace}"),
            _ => String::new(),
        };
        write(format!("thread '{name}' {info}\n{backtrace}").into_bytes());
        if name == "main" {
            flush(PANIC_TIMEOUT);
        }
    }));
}

/// Whether [`start`] was called.
pub fn is_started() -> bool {
    QUEUE.get().is_some()
}

/// Queues `line`, which ends with a newline, for standard error. Never blocks. The line is dropped
/// if the queue is full or `start` was not called.
pub fn write(mut line: Vec<u8>) {
    if line.len() > LINE_LEN_MAX {
        line.truncate(LINE_LEN_MAX - 1);
        line.push(b'\n');
    }
    if QUEUE
        .get()
        .is_none_or(|queue| queue.try_send(Item::Line(line)).is_err())
    {
        DROPPED.fetch_add(1, Ordering::Relaxed);
    }
}

/// Waits until all lines so far were written or dropped, but for at most `timeout`. For the end of
/// a process.
pub fn flush(timeout: Duration) {
    let Some(queue) = QUEUE.get() else { return };
    let (done, flushed) = bounded(1);
    let clock = Clock::new();
    let deadline = clock.now() + timeout;
    if queue.send_timeout(Item::Flush(done), timeout).is_ok() {
        _ = flushed.recv_timeout(deadline.since(clock.now()));
    }
}

r2p2::counters! {
    /// Counters of the log output of this process.
    pub struct LogCounters;

    /// Log lines written to standard error.
    lines_written,
    /// Log lines dropped because standard error was closed, blocked or full.
    lines_dropped,
}

/// Number of lines written and dropped by this process.
pub fn counters() -> LogCounters {
    LogCounters {
        lines_written: WRITTEN.load(Ordering::Relaxed),
        lines_dropped: DROPPED.load(Ordering::Relaxed),
    }
}

/// Returns the [`counters`] with the names that they have in status reports.
pub(crate) fn named_counters() -> Vec<(String, u64)> {
    of_part("log", counters().iter()).collect()
}

fn write_all<W: Write + AsRawFd>(lines: &Receiver<Item>, mut output: Output<W>) {
    for item in lines {
        match item {
            Item::Line(line) => {
                let is_written = output.put(&line, DROPPED.load(Ordering::Relaxed));
                (if is_written { &WRITTEN } else { &DROPPED }).fetch_add(1, Ordering::Relaxed);
            }
            // The process that waits for this may have given up.
            Item::Flush(done) => _ = done.send(()),
        }
    }
}

/// The place to which lines are written.
struct Output<W> {
    to: W,
    /// Number of dropped lines that a notice in the output has already reported.
    mentioned: u64,
    /// Whether the last line was written only in part.
    is_torn: bool,
}

impl<W: Write + AsRawFd> Output<W> {
    fn new(to: W) -> Self {
        Self {
            to,
            mentioned: 0,
            is_torn: false,
        }
    }

    /// Writes a line. `dropped` is the number of lines that were dropped so far. Returns whether
    /// the whole line was written.
    fn put(&mut self, line: &[u8], dropped: u64) -> bool {
        let missing = dropped - self.mentioned;
        if missing > 0 {
            let newline = if self.is_torn { "\n" } else { "" };
            let note = format!(
                "{newline}[{missing} log lines are missing here: they could not be written]\n"
            );
            if !self.put_bytes(note.as_bytes()) {
                return false;
            }
            self.mentioned = dropped;
        }
        self.put_bytes(line)
    }

    fn put_bytes(&mut self, mut bytes: &[u8]) -> bool {
        while !bytes.is_empty() {
            match self.to.write(bytes) {
                Ok(0) => return false,
                Ok(len) => {
                    self.is_torn = len < bytes.len();
                    bytes = &bytes[len..];
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // Another process has made the shared terminal or pipe non-blocking.
                Err(error) if error.kind() == ErrorKind::WouldBlock => wait_writable(&self.to),
                Err(_) => return false,
            }
        }
        true
    }
}

fn wait_writable(to: &impl AsRawFd) {
    let mut interest = libc::pollfd {
        fd: to.as_raw_fd(),
        events: libc::POLLOUT,
        revents: 0,
    };
    // SAFETY: `interest` is one valid element, which the kernel only updates.
    unsafe { libc::poll(&raw mut interest, 1, 1000) };
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Accepts as many bytes as scripted in each call, and everything after that.
    #[derive(Default)]
    struct Script {
        calls: VecDeque<Result<usize, ErrorKind>>,
        written: Vec<u8>,
    }

    impl Write for Script {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let len = self
                .calls
                .pop_front()
                .unwrap_or(Ok(bytes.len()))
                .map_err(io::Error::from)?
                .min(bytes.len());
            self.written.extend_from_slice(&bytes[..len]);
            Ok(len)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl AsRawFd for Script {
        fn as_raw_fd(&self) -> i32 {
            -1
        }
    }

    #[test]
    fn lost_lines_are_mentioned_when_the_output_works_again() {
        let calls = [
            Ok(2),
            Err(ErrorKind::StorageFull),
            Err(ErrorKind::BrokenPipe),
            Err(ErrorKind::Interrupted),
        ];
        let mut output = Output::new(Script {
            calls: calls.into(),
            ..Script::default()
        });
        assert!(!output.put(b"first\n", 0), "only a part of the line fits");
        assert!(!output.put(b"second\n", 1));
        assert!(output.put(b"third\n", 2));
        assert!(output.put(b"fourth\n", 2));
        let written = String::from_utf8(output.to.written).unwrap();
        let note = "[2 log lines are missing here: they could not be written]";
        assert_eq!(written, format!("fi\n{note}\nthird\nfourth\n"));
    }

    #[test]
    fn a_blocked_output_never_blocks_the_threads_that_log() {
        let (queue, lines) = bounded(2);
        assert!(
            queue.try_send(Item::Line(vec![])).is_ok()
                && queue.try_send(Item::Line(vec![])).is_ok()
        );
        assert!(
            queue.try_send(Item::Line(vec![])).is_err(),
            "one past the limit"
        );
        drop(lines);
        let before = counters().lines_dropped;
        write(b"not started\n".to_vec());
        assert!(counters().lines_dropped > before || is_started());
    }
}
