//! Forwards a server's output to the node's log.
//!
//! A thread reads the output continuously, so that the server's pipe doesn't fill up. The thread
//! never blocks on stderr, because [`log_output`](hovercraft_control::log_output) drops lines when
//! its queue is full. Scripts can write anything at any rate, so lines are truncated and
//! rate-limited.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, PipeWriter, Read as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use hovercraft::Instant;
use hovercraft_control::log_output;
use r2p2_udp::Clock;

const LINE_LEN_MAX: u64 = 1024;

/// Lines logged per [`PERIOD`]. Enough for a crash report, but only half of the logger's queue.
const LINES_MAX: usize = log_output::LINES_MAX / 2;
const PERIOD: Duration = Duration::from_secs(10);

/// Harmless warnings that we don't log.
const IGNORED_WARNINGS: [&str; 6] = [
    // The service lowers `maxmemory` around a command.
    "the new maxmemory value",
    // The node no longer needs the dump, and has removed its directory.
    "in server root dir unknown",
    // Redis 7.0 prints these on every start.
    "Redis is starting",
    "just started",
    "Configuration loaded",
    "Server initialized",
];

/// Every new server process repeats this warning, so we only log it once.
const OVERCOMMIT: &str = "vm.overcommit_memory";
static HAS_LOGGED_OVERCOMMIT: AtomicBool = AtomicBool::new(false);

const LAST_LINES: usize = 3;

/// How long to wait for the pipe to close, which a snapshot writer may keep open.
const END_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Output {
    last_lines: Receiver<VecDeque<String>>,
}

impl Output {
    pub(super) fn start() -> io::Result<(Self, PipeWriter)> {
        let (reader, writer) = io::pipe()?;
        let (sender, last_lines) = mpsc::channel();
        let run = move || {
            let clock = Clock::new();
            let log = |line: &str| tracing::warn!(target: "redis_server", "{line}");
            _ = sender.send(forward_lines(BufReader::new(reader), || clock.now(), log));
        };
        thread::Builder::new()
            .name("redis-log".to_owned())
            .spawn(run)?;
        Ok((Self { last_lines }, writer))
    }

    pub(super) fn last_lines(&self) -> Vec<String> {
        self.last_lines
            .recv_timeout(END_TIMEOUT)
            .unwrap_or_default()
            .into()
    }
}

fn forward_lines(
    mut reader: impl BufRead,
    mut now: impl FnMut() -> Instant,
    mut log: impl FnMut(&str),
) -> VecDeque<String> {
    let mut last_lines = VecDeque::new();
    let mut period_start = now();
    let mut lines_in_period = 0_usize;
    loop {
        let line = next_line(&mut reader);
        let now = now();
        if line.is_none() || now.since(period_start) >= PERIOD {
            if lines_in_period > LINES_MAX {
                log(&format!(
                    "dropped {} lines of Redis server output",
                    lines_in_period - LINES_MAX
                ));
            }
            period_start = now;
            lines_in_period = 0;
        }

        let Some(line) = line else { return last_lines };
        if line.is_empty() || IGNORED_WARNINGS.iter().any(|part| line.contains(part)) {
            continue;
        }
        if line.contains(OVERCOMMIT) && HAS_LOGGED_OVERCOMMIT.swap(true, Ordering::Relaxed) {
            continue;
        }

        lines_in_period += 1;
        if lines_in_period <= LINES_MAX {
            log(&line);
        } else if lines_in_period == LINES_MAX + 1 {
            log(&format!(
                "the Redis server wrote {LINES_MAX} lines within {PERIOD:?}; dropping \
                 further ones"
            ));
        }

        last_lines.push_back(line);
        last_lines.drain(..last_lines.len().saturating_sub(LAST_LINES));
    }
}

/// Reads a line, truncating it.
fn next_line(reader: &mut impl BufRead) -> Option<String> {
    let mut line = Vec::new();
    reader
        .by_ref()
        .take(LINE_LEN_MAX)
        .read_until(b'\n', &mut line)
        .ok()
        .filter(|len| *len > 0)?;
    let is_cut = !line.ends_with(b"\n") && reader.skip_until(b'\n').ok()? > 1;

    let text = String::from_utf8_lossy(line.trim_ascii_end()).into_owned();
    Some(if is_cut { text + " [cut]" } else { text })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what gets logged if lines arrive at this interval.
    fn logged(input: &str, interval: Duration) -> Vec<String> {
        let mut lines = Vec::new();
        let mut time = Instant::ZERO;
        let now = || {
            time += interval;
            time
        };
        let last = forward_lines(input.as_bytes(), now, |line| lines.push(line.to_owned()));
        assert!(last.len() <= LAST_LINES);
        lines
    }

    #[test]
    fn lines_are_cut_and_filtered() {
        let longest = "x".repeat(LINE_LEN_MAX as usize);
        let input = format!(
            "{longest}\n{longest}y\n\n# WARNING: the new maxmemory value set\n'a'\r\x1b[2J\u{9b}"
        );
        let expected = [&longest, &format!("{longest} [cut]"), "'a'\r\x1b[2J\u{9b}"];
        assert_eq!(logged(&input, Duration::ZERO), expected);
    }

    #[test]
    fn a_later_server_does_not_repeat_the_overcommit_warning() {
        let input = "# WARNING To fix this issue add 'vm.overcommit_memory = 1'\nother\n";
        // Another test's server may already have logged it.
        logged(input, Duration::ZERO);
        assert_eq!(logged(input, Duration::ZERO), ["other"]);
    }

    #[test]
    fn lines_beyond_the_limit_of_a_period_are_counted() {
        assert_eq!(
            logged(&"a\n".repeat(LINES_MAX), Duration::ZERO),
            ["a"; LINES_MAX]
        );
        let lines = logged(&"a\n".repeat(LINES_MAX + 1), Duration::ZERO);
        assert!(lines[LINES_MAX].ends_with("dropping further ones"));
        assert_eq!(
            lines[LINES_MAX + 1..],
            ["dropped 1 lines of Redis server output"]
        );

        let lines = logged(&"a\n".repeat(1000), PERIOD / 1000);
        assert_eq!(
            lines[LINES_MAX + 1..],
            [
                &format!("dropped {} lines of Redis server output", 999 - LINES_MAX),
                "a"
            ]
        );
    }
}
