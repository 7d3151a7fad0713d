//! Command output: lines, tables and errors.
//!
//! No line can control the terminal, whatever it quotes, because [`say`] and [`tell`] escape it.
//! They can't tell a quoted newline from one of the layout, so pass a user's text through
//! [`text::escape`] first. [`Table`] does that for its cells.

use std::fmt;
use std::io::{self, ErrorKind, IsTerminal, Read, StdoutLock, Write};
use std::process::ExitCode;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hex::FromHexError;
use hovercraft_config::text;
use hovercraft_control::admin::OperatorError;
use hovercraft_control::log_output;
use hovercraft_core::admin::RefusalReason;
use hovercraft_core::reasons::KEYS_FULL;
use hovercraft_runtime::client::{CallError, CallErrorKind, ConnectError, Executed};
use textwrap::WordSplitter;
use textwrap::core::display_width;

use crate::naming::with_binary_name;

/// The exit code for a failed command or check.
pub const EXIT_FAILED: u8 = 1;
/// Invalid arguments or configuration. Matches clap's code.
pub(crate) const EXIT_USAGE: u8 = 2;
/// `EX_TEMPFAIL` in sysexits.h. A supervisor should keep restarting the node, with a backoff.
const EXIT_DISK_FULL: u8 = 75;
/// `EX_CONFIG` in sysexits.h. The systemd unit doesn't restart the node.
const EXIT_INCOMPATIBLE: u8 = 78;

/// A command's error: what happened, what it means, and what to do.
#[derive(Clone, Debug)]
pub struct Failure {
    code: u8,
    what: String,
    /// Whether `what` may contain a client's text. It's escaped for people, but not for `--json`.
    is_quoting: bool,
    note: Option<String>,
    advice: Option<String>,
    ends_stream: bool,
    is_interrupted: bool,
}

impl Failure {
    /// Creates an error with the message `what` and exit code 1.
    pub fn new(what: impl fmt::Display) -> Self {
        Self {
            code: EXIT_FAILED,
            what: what.to_string(),
            is_quoting: false,
            note: None,
            advice: None,
            ends_stream: false,
            is_interrupted: false,
        }
    }

    /// Creates an error for invalid arguments or configuration, with exit code 2.
    pub fn usage(what: impl fmt::Display) -> Self {
        Self {
            code: EXIT_USAGE,
            ..Self::new(what)
        }
    }

    /// Creates an error for a command that was stopped by a signal such as Ctrl-C, with exit
    /// code 1.
    pub fn interrupted() -> Self {
        Self {
            is_interrupted: true,
            ..Self::new("interrupted")
        }
    }

    /// For a binary that's incompatible with its data or cluster, which a restart won't fix.
    pub(crate) fn incompatible(what: impl fmt::Display) -> Self {
        Self {
            code: EXIT_INCOMPATIBLE,
            ..Self::new(what)
        }
    }

    pub(crate) fn disk_full(what: impl fmt::Display) -> Self {
        Self {
            code: EXIT_DISK_FULL,
            ..Self::new(what)
        }
    }

    /// Marks the message as one line that may contain a client's text, as a panic message does.
    pub(crate) fn quoting(self) -> Self {
        Self {
            is_quoting: true,
            ..self
        }
    }

    /// Adds the consequence, such as whether the command was executed.
    #[must_use]
    pub fn means(mut self, note: impl fmt::Display) -> Self {
        self.note = Some(note.to_string());
        self
    }

    /// Adds advice on what to do.
    #[must_use]
    pub fn todo(mut self, advice: impl fmt::Display) -> Self {
        self.advice = Some(advice.to_string());
        self
    }

    /// Puts `subject` in front of the message.
    pub(crate) fn about(self, subject: impl fmt::Display) -> Self {
        Self {
            what: format!("{subject}: {}", self.what),
            ..self
        }
    }

    /// Adds an alternative to the advice.
    pub(crate) fn or_else(self, alternative: impl fmt::Display) -> Self {
        let advice = match &self.advice {
            Some(advice) => format!("{advice} {alternative}"),
            None => alternative.to_string(),
        };
        self.todo(advice)
    }

    /// Makes `--json` print the failure even after earlier output, so that the reader of a stream
    /// can tell that it was cut short.
    #[doc(hidden)]
    #[must_use]
    pub fn ending_stream(self) -> Self {
        Self {
            ends_stream: true,
            ..self
        }
    }

    /// Returns the first line of the message, which says what happened.
    pub fn what(&self) -> &str {
        &self.what
    }

    /// Returns whether this error was created by [`interrupted`](Self::interrupted).
    pub fn is_interrupted(&self) -> bool {
        self.is_interrupted
    }

    /// Prints the failure for `--json`, unless the command has already printed its result.
    pub(crate) fn say_as_json(&self) {
        if self.ends_stream || !HAS_OUTPUT.load(Ordering::Relaxed) {
            say(serde_json::json!({ "error": self.what }));
        }
    }

    /// Prints the failure to stderr and returns its exit code.
    pub fn report(&self) -> ExitCode {
        tell(self);
        ExitCode::from(self.code)
    }
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Self {
        Self::new(format!("cannot create a client: {error}"))
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        use CallErrorKind as Kind;

        let reason = error.reason();
        let failure = match error.kind() {
            Kind::Refused | Kind::PermissionDenied | Kind::OverQuota => {
                Self::new(format!("the cluster refused the command: {reason}"))
            }
            Kind::Service => Self::new(format!("the service reported an error: {reason}")),
            _ => Self::new(reason),
        };
        let failure = failure.quoting().means(match error.executed() {
            Executed::No => "The command was not executed.",
            Executed::Maybe => {
                "The outcome is unknown: the command may have been executed, or may still be."
            }
            Executed::Yes => "The command was executed.",
        });

        if let Some(diagnosis) = error.diagnosis() {
            return failure.todo(format!("Observed: {diagnosis}."));
        }
        let advice = match error.kind() {
            // This reason includes its remedy.
            Kind::Overloaded if error.reason() == KEYS_FULL => return failure,
            Kind::Overloaded => "`hovercraft doctor` shows whether the cluster is overloaded.",
            Kind::PermissionDenied => "Ask an operator for a key with write permission.",
            Kind::OverQuota => {
                "Try again once `hovercraft cluster quota` shows that usage is below the quota."
            }
            Kind::Refused => {
                "Check that this binary matches the service and version shown by `hovercraft \
                 status`."
            }
            Kind::SessionExpired | Kind::ClusterReplaced => {
                "Read the state before retrying a write."
            }
            Kind::ReplyLost => "Read the state instead of retrying the command.",
            _ => return failure,
        };
        failure.todo(advice)
    }
}

#[doc(hidden)]
impl From<OperatorError> for Failure {
    fn from(error: OperatorError) -> Self {
        let failure = Self::new(&error);
        match error {
            OperatorError::NoReply { .. } => failure
                .means("The nodes are not running, do not know this key, or have left the cluster.")
                .todo("Start the cluster, or add a current member to the configuration."),
            OperatorError::Refused(refusal) => match refusal.reason {
                RefusalReason::InvalidCommand => Self::usage(failure.what()),
                RefusalReason::NoQuorum => failure.todo(
                    "Read the logs of the nodes that are down, bring them back, and try again.",
                ),
                RefusalReason::Busy | RefusalReason::NotLeader => failure
                    .means("The command was retried until it timed out.")
                    .todo("Check `hovercraft status`, and try again later."),
                _ => failure,
            },
            OperatorError::Unready { .. } => failure.todo(
                "If these nodes are catching up, raise --timeout. `hovercraft status` shows their \
                 progress under `applied`, and snapshot transfers with --counters. Otherwise, read \
                 their logs.",
            ),
            OperatorError::NotYet { .. } | OperatorError::Undecided(_) => {
                failure.todo("Check `hovercraft status`, or try again. It is safe to retry.")
            }
            _ => failure,
        }
    }
}

impl std::error::Error for Failure {}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_quoting {
            write!(f, "error: {}", text::escape(&self.what))?;
        } else {
            // Indented, a newline in a file name can't start what looks like another message.
            write!(f, "error: {}", self.what.trim_end().replace('\n', "\n  "))?;
        }
        for detail in [&self.note, &self.advice].into_iter().flatten() {
            write!(f, "\n  {}", detail.replace('\n', "\n  "))?;
        }
        Ok(())
    }
}

pub(crate) const LAST_LINES_TIMEOUT: Duration = Duration::from_millis(500);

static STDOUT_ERROR: OnceLock<io::Error> = OnceLock::new();

static HAS_OUTPUT: AtomicBool = AtomicBool::new(false);

/// Prints a line to stdout. Write errors are reported on exit.
///
/// Control characters other than newlines and tabs are escaped as in JSON, so that text from the
/// cluster can't control the terminal. [`say_bytes`] writes them as they are.
pub fn say(line: impl fmt::Display) {
    let line = text::escape_output(line.to_string());
    write_stdout(|stdout| writeln!(stdout, "{}", with_binary_name(&line)));
}

/// Writes raw bytes to stdout. Write errors are reported on exit.
pub fn say_bytes(bytes: &[u8]) {
    write_stdout(|stdout| stdout.write_all(bytes));
}

/// Writes a raw value to stdout. On a terminal, escapes it like [`say`], and ends the line.
pub fn say_value(bytes: &[u8]) {
    if !io::stdout().is_terminal() {
        return say_bytes(bytes);
    }

    say_bytes(text::escape_output(bytes).as_bytes());
    if bytes.last() != Some(&b'\n') {
        say("");
    }
}

/// Reads all of standard input.
pub fn read_stdin() -> Result<Vec<u8>, Failure> {
    let mut input = Vec::new();
    io::stdin()
        .read_to_end(&mut input)
        .map_err(|error| Failure::new(format!("cannot read standard input: {error}")))?;
    Ok(input)
}

fn write_stdout(write: impl FnOnce(&mut StdoutLock<'static>) -> io::Result<()>) {
    HAS_OUTPUT.store(true, Ordering::Relaxed);
    if has_stdout_failed() {
        return;
    }

    let mut stdout = io::stdout().lock();
    if let Err(error) = write(&mut stdout).and_then(|()| stdout.flush()) {
        _ = STDOUT_ERROR.set(error);
    }
}

/// Whether a write to stdout has failed, making further output pointless.
pub fn has_stdout_failed() -> bool {
    STDOUT_ERROR.get().is_some()
}

/// Prints a line to stderr, escaped like [`say`]. Never blocks once [`log_output::start`] has been
/// called.
pub fn tell(line: impl fmt::Display) {
    let line = text::escape_output(line.to_string());
    log_output::write_or_print(format!("{}\n", with_binary_name(&line)));
}

/// Prints text to stderr without a newline, to show progress on a terminal.
pub fn tell_progress(text: impl fmt::Display) {
    _ = write!(io::stderr().lock(), "{text}");
}

/// Reports any write error, flushes the log, and returns the process's exit code.
///
/// A closed pipe (`hovercraft status | head -1`) isn't an error: the reader has seen enough.
pub(crate) fn finish(code: ExitCode) -> ExitCode {
    let code = match STDOUT_ERROR.get() {
        Some(error) if error.kind() != ErrorKind::BrokenPipe => {
            Failure::new(format!("cannot write to standard output: {error}"))
                .means(
                    "The output is incomplete. The command itself was carried out, unless other \
                     messages say otherwise.",
                )
                .report()
        }
        _ => code,
    };
    log_output::flush(LAST_LINES_TIMEOUT);
    code
}

/// Returns the terminal's width in columns, or 100 without a terminal.
pub fn terminal_width() -> usize {
    for stream in [libc::STDOUT_FILENO, libc::STDERR_FILENO] {
        // SAFETY: an all-zero `winsize` is valid.
        let mut size: libc::winsize = unsafe { std::mem::zeroed() };
        // SAFETY: the kernel writes only to `size`.
        let result = unsafe { libc::ioctl(stream, libc::TIOCGWINSZ, &raw mut size) };
        if result == 0 && size.ws_col > 0 {
            return size.ws_col.into();
        }
    }
    100
}

/// Wraps `text` at spaces to `width` columns.
///
/// A line continues below what follows its last run of several spaces, or else its indent. This
/// keeps wrapped text in a table's last column.
pub(crate) fn wrap_text(text: &str, width: usize) -> String {
    let wrap_line = |line: &str| {
        let indent = line.len() - line.trim_start_matches(' ').len();
        let last_column = line.trim_end().rfind("  ").map(|gap| gap + 2);
        let (head, tail) = line.split_at(last_column.unwrap_or(indent));
        let margin = " ".repeat(display_width(head));
        if display_width(line) <= width || margin.len() >= width {
            return line.to_owned();
        }

        let options = textwrap::Options::new(width)
            .initial_indent(head)
            .subsequent_indent(&margin)
            .word_splitter(WordSplitter::NoHyphenation)
            .break_words(false);
        textwrap::fill(tail, options)
    };
    Vec::from_iter(text.split('\n').map(wrap_line)).join("\n")
}

/// A text table that sizes columns to their content and right-aligns numbers.
#[derive(Debug)]
pub struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates a table with these column names.
    pub fn new(heading: &[&str]) -> Self {
        Self {
            rows: vec![heading.iter().map(|&name| name.to_owned()).collect()],
        }
    }

    /// Adds a row, which may have fewer cells than there are columns. Its text is escaped.
    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        let escape = |cell| text::escape(cell).to_string();
        self.rows.push(cells.into_iter().map(escape).collect());
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column: usize| {
            self.rows
                .iter()
                .filter_map(|row| row.get(column))
                .map(|cell| cell.chars().count())
                .max()
                .unwrap_or(0)
        };
        let widths: Vec<usize> = (0..columns).map(width).collect();

        for (number, row) in self.rows.iter().enumerate() {
            let mut line = String::new();
            for (cell, &width) in row.iter().zip(&widths) {
                let is_number = cell.starts_with(|first: char| first.is_ascii_digit());
                let cell = if is_number {
                    format!("{cell:>width$}")
                } else {
                    format!("{cell:<width$}")
                };
                line.push_str(&cell);
                line.push_str("  ");
            }
            if number > 0 {
                writeln!(f)?;
            }
            write!(f, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

/// Encodes bytes as hexadecimal.
pub fn to_hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// Decodes hexadecimal, ignoring whitespace. Fails on any other character, or an odd number of
/// digits.
pub fn from_hex(text: &str) -> Result<Vec<u8>, Failure> {
    hex::decode(text.replace(char::is_whitespace, "")).map_err(|error| {
        let what = match error {
            FromHexError::OddLength if text.is_ascii() => "has an odd number of digits",
            _ => "is not hexadecimal",
        };
        Failure::usage(format!("{text:?} {what}"))
            .todo("With --hex, write two hexadecimal digits per byte, such as 00ff7a.")
    })
}

/// Formats a duration compactly: 96 µs, 1.3 ms, 12 s.
pub fn format_duration(time: Duration) -> String {
    format_scaled(time.as_micros() as f64, 1000.0, &["µs", "ms", "s"])
}

/// Formats a size compactly: 1.5 GiB, 120 MiB.
pub fn format_size(bytes: u64) -> String {
    format_scaled(bytes as f64, 1024.0, &["B", "KiB", "MiB", "GiB", "TiB"])
}

fn format_scaled(mut number: f64, step: f64, units: &[&str]) -> String {
    let mut unit = 0;
    while number >= step && unit + 1 < units.len() {
        number /= step;
        unit += 1;
    }

    let decimals = if unit > 0 && number < 10.0 { 1 } else { 0 };
    format!("{number:.decimals$} {}", units[unit])
}

/// Formats a count with its noun: 1 thread, 2 threads.
pub fn pluralize(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a number with commas as thousands separators.
pub fn group_digits(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_round_trip() {
        assert_eq!(from_hex("00 fF7a").expect("hex"), [0, 0xff, 0x7a]);
        assert_eq!(to_hex(&[0, 0xff, 0x7a]), "00ff7a");
        assert_eq!(from_hex("").expect("hex"), Vec::<u8>::new());
        assert!(
            from_hex("0")
                .expect_err("odd")
                .to_string()
                .contains("odd number")
        );
        assert!(
            from_hex("0g")
                .expect_err("not hex")
                .to_string()
                .contains("not hexadecimal")
        );
    }

    #[test]
    fn digits_are_grouped_by_thousands() {
        assert_eq!(group_digits(0), "0");
        assert_eq!(group_digits(999), "999");
        assert_eq!(group_digits(1000), "1,000");
        assert_eq!(group_digits(12_345_678), "12,345,678");
    }

    #[test]
    fn nouns_follow_their_number() {
        assert_eq!(
            (pluralize(1, "thread"), pluralize(2, "thread")),
            ("1 thread".to_owned(), "2 threads".to_owned())
        );
    }

    #[test]
    fn long_lines_are_wrapped_under_their_text() {
        let text = "  --nodes <N>   Number of nodes, 1 to 9\n\n    a paragraph of some words";
        assert_eq!(
            wrap_text(text, 30),
            "  --nodes <N>   Number of\n                nodes, 1 to 9\n\n    a paragraph of some \
             words"
        );
        assert_eq!(
            wrap_text("\x1b[1mone\x1b[0m two", 7),
            "\x1b[1mone\x1b[0m two"
        );
        assert_eq!(
            wrap_text("\x1b[1mone\x1b[0m two", 6),
            "\x1b[1mone\x1b[0m\ntwo"
        );
        assert_eq!(wrap_text("unbreakable", 4), "unbreakable");
    }

    #[test]
    fn columns_are_aligned() {
        let mut table = Table::new(&["node", "role", "last"]);
        table.row(["n1".into(), "leader".into(), "12345".into()]);
        table.row(["n10".into(), "follower".into(), "7".into()]);
        table.row(["n3".into(), "unreachable".into()]);
        let text = "node  role         last\nn1    leader       12345\nn10   follower         \
                    7\nn3    unreachable";
        assert_eq!(table.to_string(), text);
    }

    #[test]
    fn a_cell_stays_in_its_row_and_column() {
        let mut table = Table::new(&["lock", "owner"]);
        table.row(["a\nb".into(), "x".into()]);
        table.row([r"a\nb".into(), "y".into()]);
        assert_eq!(table.to_string(), "lock   owner\na\\nb   x\na\\\\nb  y");
    }

    #[test]
    fn escaped_json_keeps_its_value() {
        let value = serde_json::json!(["\x1b\x7f\u{9b}\u{202e}\n", "\\\u{2028}"]);
        let shown = text::escape_output(value.to_string());
        assert!(shown.is_ascii(), "{shown}");
        assert_eq!(shown.parse::<serde_json::Value>().unwrap(), value);
    }

    #[test]
    fn a_service_error_is_escaped_for_people_only() {
        let failure = Failure::from(CallError::from_failure(b"a\nb\\n"));
        assert!(failure.what().ends_with("a\nb\\n"));
        let shown = failure.to_string();
        assert!(
            shown.lines().next().unwrap().ends_with(r"a\nb\\n"),
            "{shown}"
        );
    }

    #[test]
    fn a_failure_prints_what_happened_its_meaning_and_what_to_do() {
        let failure = Failure::new("it broke")
            .means("nothing was written")
            .todo("try again");
        assert_eq!(
            failure.to_string(),
            "error: it broke\n  nothing was written\n  try again"
        );
    }
}
