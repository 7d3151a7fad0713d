//! Lossy log output that never blocks or crashes the process.
//!
//! Standard error may be a stalled pipe, a full disk or a closed terminal. A blocked write would
//! stop heartbeats, and `eprintln!` panics on failure, so lines go through a bounded queue to a
//! dedicated thread. Lines that can't be written are dropped and [counted](counters).
//!
//! The `hovercraft` binary logs this way, and applications can too, with a [`LogWriter`].

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::panic;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Once, OnceLock};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use hovercraft_config::text;
use hovercraft_runtime::metrics::with_prefix;
use r2p2_udp::Clock;

/// Maximum number of queued lines.
pub const LINES_MAX: usize = 1024;
/// Maximum line length in bytes. Longer lines are truncated.
pub const LINE_LEN_MAX: usize = 16 << 10;
const PANIC_TIMEOUT: Duration = Duration::from_millis(500);

static QUEUE: OnceLock<Sender<Item>> = OnceLock::new();
static WRITTEN: AtomicU64 = AtomicU64::new(0);
static DROPPED: AtomicU64 = AtomicU64::new(0);

enum Item {
    Line(Vec<u8>),
    /// Acknowledged once all earlier lines have been handled.
    Flush(Sender<()>),
}

/// Writes log lines to standard error without ever blocking the thread that logs.
///
/// A node calls your `tracing` subscriber on its own threads. With the usual writer, a log reader
/// that stalls therefore stops the node at its next line, and a cluster may be unable to elect a
/// leader. This writer passes the lines to a background thread instead. Once 1,024 are waiting, it
/// drops further ones, and later notes in the log how many are missing. Lines are truncated to
/// 16 KiB.
///
/// ```text
/// tracing_subscriber::fmt().with_writer(LogWriter::stderr()).init();
/// LogWriter::capture_panics();
///
/// // Run the application, and before it exits:
/// LogWriter::drain(Duration::from_secs(1));
/// ```
///
/// Each value collects one line, and queues it when it is flushed or dropped.
#[derive(Debug)]
pub struct LogWriter {
    line: Vec<u8>,
}

impl LogWriter {
    /// Starts the background thread, unless it is running, and returns a function that creates a
    /// writer for each line. Such a function is a `MakeWriter` for `tracing_subscriber`.
    pub fn stderr() -> fn() -> Self {
        // A thread that the first line started would inherit the priority and CPU of a node's.
        start_thread();
        || Self { line: Vec::new() }
    }

    /// Replaces the process's panic hook with one that writes through the background thread.
    ///
    /// The default hook blocks on standard error too, and a node keeps running after a panic in its
    /// service. This hook also escapes control characters, so that a message that quotes a request
    /// stays on one line. Don't call this if you have a hook of your own that logs through
    /// `tracing`.
    pub fn capture_panics() {
        start();
    }

    /// Waits up to `timeout` until the queued lines have been written. Call this before the process
    /// exits, or its last lines may be lost.
    pub fn drain(timeout: Duration) {
        flush(timeout);
    }
}

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // One byte past the limit tells the queue that the line was truncated.
        let space = LINE_LEN_MAX + 1 - self.line.len();
        self.line
            .extend_from_slice(&bytes[..bytes.len().min(space)]);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if !self.line.is_empty() {
            write(std::mem::take(&mut self.line));
        }
        Ok(())
    }
}

impl Drop for LogWriter {
    fn drop(&mut self) {
        _ = self.flush();
    }
}

/// Starts the output thread and routes panic messages through it. Idempotent.
pub fn start() {
    start_thread();
    escape_panics();
}

/// If the thread can't be spawned, all lines are dropped and counted.
fn start_thread() {
    let (queue, receiver) = bounded(LINES_MAX);
    if QUEUE.set(queue).is_err() {
        return;
    }

    let output = move || {
        hovercraft_platform::capabilities::drop_in_helper_thread();
        run_output_loop(&receiver, Output::new(io::stderr()));
    };
    _ = thread::Builder::new().name("log".to_owned()).spawn(output);
}

/// Replaces the default panic hook, which prints a message as it is, although it may quote a
/// request. Doesn't start the output thread. Idempotent.
pub fn escape_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(set_panic_hook);
}

fn set_panic_hook() {
    panic::set_hook(Box::new(|info| {
        hovercraft_core::note_panic_location(info);
        let thread = thread::current();
        let name = thread.name().unwrap_or("<unnamed>");
        let backtrace = Backtrace::capture();
        let backtrace = match backtrace.status() {
            BacktraceStatus::Captured => format!("stack backtrace:\n{backtrace}"),
            _ => String::new(),
        };
        // The standard library puts the message on the line after the location.
        let panic = format!("thread '{name}' {info}").replacen(":\n", ": ", 1);
        write_or_print(format!("{}\n{backtrace}", text::escape(panic)));
        if name == "main" {
            flush(PANIC_TIMEOUT);
        }
    }));
}

/// Whether the output thread has been started.
pub fn is_started() -> bool {
    QUEUE.get().is_some()
}

/// Queues a newline-terminated `line`, or writes it directly if there is no output thread.
pub fn write_or_print(line: String) {
    if is_started() {
        write(line.into_bytes());
    } else {
        _ = io::stderr().write_all(line.as_bytes());
    }
}

/// Queues a newline-terminated `line` without blocking. Drops it if the queue is full or the output
/// thread hasn't been started.
pub fn write(mut line: Vec<u8>) {
    if line.len() > LINE_LEN_MAX {
        line.truncate(LINE_LEN_MAX - 1);
        line.push(b'\n');
    }

    let is_queued = QUEUE
        .get()
        .is_some_and(|queue| queue.try_send(Item::Line(line)).is_ok());
    if !is_queued {
        DROPPED.fetch_add(1, Ordering::Relaxed);
    }
}

/// Waits up to `timeout` for the queue to drain. Call this before exiting.
pub fn flush(timeout: Duration) {
    let Some(queue) = QUEUE.get() else { return };
    let (ack_tx, ack_rx) = bounded(1);
    let clock = Clock::new();
    let deadline = clock.now() + timeout;
    if queue.send_timeout(Item::Flush(ack_tx), timeout).is_ok() {
        _ = ack_rx.recv_timeout(deadline.since(clock.now()));
    }
}

r2p2::counters! {
    /// This process's log output counters.
    pub struct LogCounters;

    /// Log lines written to standard error.
    lines_written,
    /// Log lines dropped because standard error was closed, blocked or full.
    lines_dropped,
}

/// Returns the number of lines written and dropped so far.
pub fn counters() -> LogCounters {
    LogCounters {
        lines_written: WRITTEN.load(Ordering::Relaxed),
        lines_dropped: DROPPED.load(Ordering::Relaxed),
    }
}

pub(crate) fn named_counters() -> Vec<(String, u64)> {
    with_prefix("log", counters().iter()).collect()
}

fn run_output_loop<W: Write + AsRawFd>(lines: &Receiver<Item>, mut output: Output<W>) {
    for item in lines {
        match item {
            Item::Line(line) => {
                let is_written = output.write_line(&line, DROPPED.load(Ordering::Relaxed));
                let counter = if is_written { &WRITTEN } else { &DROPPED };
                counter.fetch_add(1, Ordering::Relaxed);
            }
            // The waiter may have timed out.
            Item::Flush(done) => _ = done.send(()),
        }
    }
}

struct Output<W> {
    writer: W,
    reported_drops: u64,
    /// Whether the last line was only partly written.
    is_torn: bool,
}

impl<W: Write + AsRawFd> Output<W> {
    fn new(to: W) -> Self {
        Self {
            writer: to,
            reported_drops: 0,
            is_torn: false,
        }
    }

    /// Writes `line`, after a note about any newly dropped lines. `dropped` is the running total.
    fn write_line(&mut self, line: &[u8], dropped: u64) -> bool {
        let missing = dropped - self.reported_drops;
        if missing > 0 {
            let newline = if self.is_torn { "\n" } else { "" };
            let note = format!(
                "{newline}[{missing} log lines are missing here: they could not be written]\n"
            );
            if !self.write_bytes(note.as_bytes()) {
                return false;
            }
            self.reported_drops = dropped;
        }
        self.write_bytes(line)
    }

    /// Writes all of `bytes`, or returns `false` on failure.
    fn write_bytes(&mut self, mut bytes: &[u8]) -> bool {
        while !bytes.is_empty() {
            match self.writer.write(bytes) {
                Ok(0) => return false,
                Ok(len) => {
                    self.is_torn = len < bytes.len();
                    bytes = &bytes[len..];
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // Another process made the shared terminal or pipe non-blocking.
                Err(error) if error.kind() == ErrorKind::WouldBlock => wait_writable(&self.writer),
                Err(_) => return false,
            }
        }
        true
    }
}

fn wait_writable(to: &impl AsRawFd) {
    const TIMEOUT_MS: libc::c_int = 1000;

    let mut interest = libc::pollfd {
        fd: to.as_raw_fd(),
        events: libc::POLLOUT,
        revents: 0,
    };
    // SAFETY: `interest` is a single valid `pollfd`.
    unsafe { libc::poll(&raw mut interest, 1, TIMEOUT_MS) };
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// A writer that follows a script of results, and then accepts everything.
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

        assert!(
            !output.write_line(b"first\n", 0),
            "only a part of the line fits"
        );
        assert!(!output.write_line(b"second\n", 1));
        assert!(output.write_line(b"third\n", 2));
        assert!(output.write_line(b"fourth\n", 2));

        let written = String::from_utf8(output.writer.written).unwrap();
        let note = "[2 log lines are missing here: they could not be written]";
        assert_eq!(written, format!("fi\n{note}\nthird\nfourth\n"));
    }

    #[test]
    fn a_writer_collects_a_line_up_to_its_limit() {
        let mut writer = LogWriter { line: Vec::new() };
        for _ in 0..3 {
            writer.write_all(&[b'x'; LINE_LEN_MAX]).unwrap();
        }
        assert_eq!(std::mem::take(&mut writer.line).len(), LINE_LEN_MAX + 1);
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
