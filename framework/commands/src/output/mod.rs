//! Command output: lines, tables and errors.
//!
//! No line can control the terminal, whatever it quotes, because [`say`] and [`tell`] escape it.
//! They can't tell a quoted newline from one of the layout, so pass a user's text through
//! [`text::escape`] first. [`Table`] does that for its cells.

mod failure;
mod layout;
mod values;

use std::fmt;
use std::io::{self, ErrorKind, IsTerminal, Read, StdoutLock, Write};
use std::process::ExitCode;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hovercraft_config::text;
use hovercraft_control::log_output;

pub(crate) use failure::EXIT_USAGE;
pub use failure::{EXIT_FAILED, Failure};
pub(crate) use layout::wrap_text;
pub use layout::{Table, terminal_width};
pub use values::{format_duration, format_size, from_hex, group_digits, pluralize, to_hex};

use crate::naming::with_binary_name;

pub(crate) const LAST_LINES_TIMEOUT: Duration = Duration::from_millis(500);

static STDOUT_ERROR: OnceLock<io::Error> = OnceLock::new();

static HAS_OUTPUT: AtomicBool = AtomicBool::new(false);

/// Prints a message to stdout, with this binary's name in the commands that it quotes. Use
/// [`say_verbatim`] for a user's data.
pub fn say(line: impl fmt::Display) {
    say_verbatim(with_binary_name(&line.to_string()));
}

/// Prints a line to stdout. Write errors are reported on exit.
///
/// Control characters other than newlines and tabs are escaped as in JSON, so that text from the
/// cluster can't control the terminal. [`say_bytes`] writes them as they are.
pub fn say_verbatim(line: impl fmt::Display) {
    say_bytes(text::escape_output(format!("{line}\n")).as_bytes());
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
    tell_verbatim(with_binary_name(&line.to_string()));
}

/// Like [`tell`], for a line with a user's data.
pub(crate) fn tell_verbatim(line: impl fmt::Display) {
    log_output::write_or_print(text::escape_output(format!("{line}\n")));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_json_keeps_its_value() {
        let value = serde_json::json!(["\x1b\x7f\u{9b}\u{202e}\n", "\\\u{2028}"]);
        let shown = text::escape_output(value.to_string());
        assert!(shown.is_ascii(), "{shown}");
        assert_eq!(shown.parse::<serde_json::Value>().unwrap(), value);
    }
}
