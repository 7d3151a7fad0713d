//! Passes the output of a Redis server process to the node's log.
//!
//! A thread drains the server's pipe at all times. It never waits for standard error, because
//! [`log_output`](hovercraft_control::log_output) drops and counts the lines that do not fit into
//! its queue. Scripts can write any bytes at any rate, so lines are truncated, escaped and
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

/// Maximum number of bytes that the node logs of each line of the Redis server's output.
const LINE_LEN_MAX: u64 = 1024;

/// Maximum number of lines of the Redis server's output that the node logs in one [`PERIOD`]. This
/// is enough for a crash report, and leaves half of the logger's queue for the node's own lines.
const LINES_MAX: usize = log_output::LINES_MAX / 2;
const PERIOD: Duration = Duration::from_secs(10);

/// Substrings of harmless warnings from the Redis server. Lines that contain one of them are not
/// logged.
const EXPECTED: [&str; 6] = [
    // The service lowers `maxmemory` around a command.
    "the new maxmemory value",
    // The node no longer needs the RDB file, and has removed its directory.
    "in server root dir unknown",
    // Redis 7.0 writes these at every start.
    "Redis is starting",
    "just started",
    "Configuration loaded",
    "Server initialized",
];

/// Substring of the warning about the kernel's memory overcommit. Each server repeats it at its
/// start, and each restore or recovery starts a new server, so this process logs it only once.
const OVERCOMMIT: &str = "vm.overcommit_memory";
static HAS_LOGGED_OVERCOMMIT: AtomicBool = AtomicBool::new(false);

/// Number of the server's last output lines that an error message quotes.
const LAST_LINES: usize = 3;

/// Maximum time to wait for the Redis server's output pipe to close. A limit is needed because a
/// process that is writing a snapshot keeps the pipe open.
const END_TIMEOUT: Duration = Duration::from_secs(1);

/// The thread that reads the output of one server. It ends when all writers have closed the pipe.
#[derive(Debug)]
pub(super) struct Output {
    last_lines: Receiver<VecDeque<String>>,
}

impl Output {
    /// Starts the thread, and returns the server's end of the pipe.
    pub(super) fn start() -> io::Result<(Self, PipeWriter)> {
        let (reader, writer) = io::pipe()?;
        let (sender, last_lines) = mpsc::channel();
        let forward = move || {
            let clock = Clock::new();
            let log = |line: &str| tracing::warn!(target: "redis_server", "{line}");
            _ = sender.send(forward(BufReader::new(reader), || clock.now(), log));
        };
        thread::Builder::new()
            .name("redis-log".to_owned())
            .spawn(forward)?;
        Ok((Self { last_lines }, writer))
    }

    /// Returns the last lines of a server that has ended.
    pub(super) fn last_lines(&self) -> Vec<String> {
        self.last_lines
            .recv_timeout(END_TIMEOUT)
            .unwrap_or_default()
            .into()
    }
}

/// Logs lines until the input ends, and returns the last ones.
fn forward(
    mut from: impl BufRead,
    mut now: impl FnMut() -> Instant,
    mut log: impl FnMut(&str),
) -> VecDeque<String> {
    let mut last = VecDeque::new();
    let mut began = now();
    let mut count = 0_usize;
    loop {
        let line = next_line(&mut from);
        let now = now();
        if line.is_none() || now.since(began) >= PERIOD {
            if count > LINES_MAX {
                log(&format!(
                    "dropped {} lines of the Redis server",
                    count - LINES_MAX
                ));
            }
            (began, count) = (now, 0);
        }
        let Some(line) = line else { return last };
        if line.is_empty() || EXPECTED.iter().any(|part| line.contains(part)) {
            continue;
        }
        if line.contains(OVERCOMMIT) && HAS_LOGGED_OVERCOMMIT.swap(true, Ordering::Relaxed) {
            continue;
        }
        count += 1;
        if count <= LINES_MAX {
            log(&line);
        } else if count == LINES_MAX + 1 {
            log(&format!(
                "the Redis server has written {LINES_MAX} lines within {PERIOD:?}; dropping \
                 further ones"
            ));
        }
        last.push_back(line);
        last.drain(..last.len().saturating_sub(LAST_LINES));
    }
}

fn next_line(from: &mut impl BufRead) -> Option<String> {
    let mut line = Vec::new();
    from.by_ref()
        .take(LINE_LEN_MAX)
        .read_until(b'\n', &mut line)
        .ok()
        .filter(|len| *len > 0)?;
    let is_cut = !line.ends_with(b"\n") && from.skip_until(b'\n').ok()? > 1;
    let mut text = String::with_capacity(line.len());
    for byte in line.trim_ascii_end() {
        match byte {
            b' '..=b'~' => text.push(char::from(*byte)),
            _ => text.extend(byte.escape_ascii().map(char::from)),
        }
    }
    Some(if is_cut { text + " [cut]" } else { text })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the log for an input whose lines come at this interval.
    fn logged(input: &str, interval: Duration) -> Vec<String> {
        let mut lines = Vec::new();
        let mut time = Instant::ZERO;
        let now = || {
            time += interval;
            time
        };
        let last = forward(input.as_bytes(), now, |line| lines.push(line.to_owned()));
        assert!(last.len() <= LAST_LINES);
        lines
    }

    #[test]
    fn lines_are_cut_and_escaped() {
        let longest = "x".repeat(LINE_LEN_MAX as usize);
        let input = format!(
            "{longest}\n{longest}y\n\n# WARNING: the new maxmemory value set\n'a'\r\x1b[2J\u{9b}"
        );
        let expected = [
            &longest,
            &format!("{longest} [cut]"),
            r"'a'\r\x1b[2J\xc2\x9b",
        ];
        assert_eq!(logged(&input, Duration::ZERO), expected);
    }

    #[test]
    fn a_later_server_does_not_repeat_the_overcommit_warning() {
        let input = "# WARNING To fix this issue add 'vm.overcommit_memory = 1'\nother\n";
        // The server of another test may already have been the first.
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
            ["dropped 1 lines of the Redis server"]
        );

        let lines = logged(&"a\n".repeat(1000), PERIOD / 1000);
        assert_eq!(
            lines[LINES_MAX + 1..],
            [
                &format!("dropped {} lines of the Redis server", 999 - LINES_MAX),
                "a"
            ]
        );
    }
}
