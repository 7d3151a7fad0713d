//! `hovercraft kv`: command-line client of a key-value cluster.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use clap::Subcommand;
use hovercraft::Class;
use hovercraft::client::{Event, LastError};
use hovercraft::command::{
    ClientArgs, Connection, Failure, from_hex, read_stdin, say, tell, to_hex,
};
use hovercraft_commands::command::{EXIT_FAILED, has_stdout_failed, say_value, set_quota};
use hovercraft_core::applier::MESSAGE_BYTES_MAX;
use hovercraft_kv::{Change, CodecError, Request, Response};
use serde_json::{Value, json};

/// Read, write and watch keys of a key-value cluster: get, set, del, cas, incr, scan, watch, quota.
///
/// Keys and values are bytes, taken exactly as typed. The value `-` is read from standard input.
/// With --hex, keys and values are written and printed as hexadecimal digits.
///
/// Every command is executed at most once, even if it has to be retransmitted. If there is no reply
/// in time, the outcome is unknown, and the command says so.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit codes: 0 success, 1 the key has no value, or the command failed or has an \
                  unknown outcome, 2 invalid arguments.\n\nExamples:\n  hovercraft kv set \
                  greeting hello\n  hovercraft kv get greeting\n  hovercraft kv cas greeting \
                  hello 'good day'    only if the value is hello\n  hovercraft kv cas --absent \
                  greeting hello      only if the key has no value\n  hovercraft kv incr visits\n  \
                  hovercraft kv scan --prefix gr\n  hovercraft kv set --ttl 60 session/7 active    \
                  deleted after a minute\n  hovercraft kv watch session/                   print \
                  every change of these keys\n  hovercraft kv set icon - < icon.png\n  hovercraft \
                  kv get icon > copy.png"
)]
pub(crate) struct Args {
    #[command(flatten)]
    client: ClientArgs,
    /// Read and print keys and values as hexadecimal digits.
    #[arg(long, global = true)]
    hex: bool,
    /// Print the result as one JSON object; bytes that are not text appear as {"hex": "00ff"}.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: KvCommand,
}

#[derive(Subcommand, Debug)]
enum KvCommand {
    /// Print the value of a key; exit code 1 if it has none.
    Get {
        /// The key.
        key: OsString,
    },
    /// Set the value of a key.
    Set {
        /// The key.
        key: OsString,
        /// The value; `-` reads it from standard input.
        #[arg(allow_hyphen_values = true)]
        value: OsString,
        /// Delete the value after this time in seconds, unless it is replaced before.
        #[arg(long, value_name = "SECONDS", value_parser = parse_ttl)]
        ttl: Option<Duration>,
    },
    /// Delete the value of a key; exit code 1 if it has none.
    Del {
        /// The key.
        key: OsString,
    },
    /// Replace a value if it equals the expected one (compare and swap); exit code 1 if it does
    /// not.
    Cas {
        /// The key.
        key: OsString,
        /// The expected value; omit it with --absent.
        #[arg(allow_hyphen_values = true, required_unless_present = "absent")]
        expected: Option<OsString>,
        /// The new value; `-` reads it from standard input.
        #[arg(allow_hyphen_values = true)]
        new: Option<OsString>,
        /// Expect that the key has no value.
        #[arg(long)]
        absent: bool,
    },
    /// Add to a decimal number and print the sum; a key without a value counts as 0.
    Incr {
        /// The key.
        key: OsString,
        /// The number to add; may be negative.
        #[arg(allow_negative_numbers = true, default_value_t = 1)]
        by: i64,
    },
    /// Print keys and their values, in key order.
    Scan {
        /// Only keys with this prefix.
        #[arg(long, conflicts_with_all = ["from", "to"])]
        prefix: Option<OsString>,
        /// First key of the range [default: the first of all].
        #[arg(long)]
        from: Option<OsString>,
        /// End of the range: the first key that is not printed [default: no end].
        #[arg(long)]
        to: Option<OsString>,
        /// Maximum number of pairs, at least 1.
        #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
        limit: u64,
    },
    /// Print every later change of keys once, until Ctrl-C.
    ///
    /// Each line has a word (set, del or expired), the key, and the new value after `set`. Changes
    /// are printed in the order in which the cluster has executed them. Exit code 1 if some are
    /// missing, because this process has had no contact with the cluster for a minute, or because
    /// it did not keep up.
    Watch {
        /// Only keys with this prefix [default: all keys].
        #[arg(default_value = "")]
        prefix: OsString,
    },
    /// Print how many bytes the store has, and its quota; with an argument, set the quota first.
    ///
    /// Above the quota, all writes except deletes are refused. See
    /// `hovercraft cluster quota --help`.
    Quota {
        /// The new quota in mebibytes. Setting it needs an operator's key.
        #[arg(value_name = "MIB")]
        mebibytes: Option<u32>,
    },
}

/// Time without contact after which the cluster forgets a watch.
const WATCH_EXPIRY: Duration = Duration::from_secs(60);

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let seconds = text
        .parse()
        .ok()
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    seconds
        .filter(|ttl| *ttl >= Duration::from_millis(1))
        .ok_or_else(|| "expected seconds, at least 0.001".to_owned())
}

pub(crate) fn run(args: Args) -> Result<ExitCode, Failure> {
    let Args {
        client,
        hex,
        json,
        command,
    } = args;
    // Invalid arguments are reported before the cluster is contacted.
    let mut request = command.into_request(hex)?;
    if let Request::Quota { bytes } = &mut request
        && let Some(bytes) = bytes.take()
    {
        set_quota(&client, bytes)?;
    }
    Request::decode(&request.encode()).map_err(too_long)?;
    let format = OutputFormat { hex, json };
    let is_watch = matches!(request, Request::Watch { .. });
    let connection = client.connect_with(|options| {
        options.service = Some(hovercraft_bundled::KV.to_owned());
        options.session_expiry = is_watch.then_some(WATCH_EXPIRY);
    })?;
    let mut store = Store { connection, format };
    if is_watch {
        return store.watch(&request).map_err(Failure::ending_stream);
    }
    if let Request::Scan { start, end, limit } = request {
        return store.scan(start, end, limit);
    }
    let response = store.ask(&request)?;
    store.format.tell_result(response)
}

impl KvCommand {
    fn into_request(self, hex: bool) -> Result<Request, Failure> {
        let bytes = |text: OsString| -> Result<Bytes, Failure> {
            if hex {
                from_hex(&text.to_string_lossy()).map(Bytes::from)
            } else {
                Ok(text.into_vec().into())
            }
        };
        let value = |text: OsString| -> Result<Bytes, Failure> {
            if text == "-" {
                read_value(hex)
            } else {
                bytes(text)
            }
        };
        Ok(match self {
            Self::Get { key } => Request::Get { key: bytes(key)? },
            Self::Set {
                key,
                value: text,
                ttl: None,
            } => Request::Set {
                key: bytes(key)?,
                value: value(text)?,
            },
            Self::Set {
                key,
                value: text,
                ttl: Some(ttl),
            } => Request::SetFor {
                key: bytes(key)?,
                value: value(text)?,
                ttl,
            },
            Self::Del { key } => Request::Del { key: bytes(key)? },
            Self::Cas {
                key,
                expected,
                new,
                absent,
            } => {
                let (expect, new) = match (absent, expected, new) {
                    (true, Some(new), None) => (None, new),
                    (false, Some(expected), Some(new)) => (Some(bytes(expected)?), new),
                    (true, _, _) => {
                        return Err(Failure::usage(
                            "with --absent, cas takes two arguments: KEY NEW",
                        ));
                    }
                    (false, _, _) => {
                        return Err(Failure::usage(
                            "cas takes three arguments: KEY EXPECTED NEW",
                        ));
                    }
                };
                Request::Cas {
                    key: bytes(key)?,
                    expect,
                    new: value(new)?,
                }
            }
            Self::Incr { key, by } => Request::Incr {
                key: bytes(key)?,
                delta: by,
            },
            Self::Scan {
                prefix: Some(prefix),
                limit,
                ..
            } => {
                let start = bytes(prefix)?;
                let end = after_prefix(&start);
                Request::Scan { start, end, limit }
            }
            Self::Scan {
                prefix: None,
                from,
                to,
                limit,
            } => {
                let start = from.map(bytes).transpose()?.unwrap_or_default();
                Request::Scan {
                    start,
                    end: to.map(bytes).transpose()?,
                    limit,
                }
            }
            Self::Watch { prefix } => Request::Watch {
                prefix: bytes(prefix)?,
            },
            Self::Quota { mebibytes } => Request::Quota {
                bytes: mebibytes.map(|count| u64::from(count) << 20),
            },
        })
    }
}

/// The first key after all keys with this prefix. `None` if there is no such key.
fn after_prefix(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|&byte| byte != 0xff)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end.into())
}

/// Output format.
#[derive(Clone, Copy)]
struct OutputFormat {
    hex: bool,
    json: bool,
}

impl OutputFormat {
    /// Bytes as text: unchanged if they are printable, else escaped; hexadecimal digits with --hex.
    fn text(self, bytes: &[u8]) -> String {
        match std::str::from_utf8(bytes) {
            _ if self.hex => to_hex(bytes),
            Ok(text) if !text.chars().any(char::is_control) => text.to_owned(),
            _ => bytes.escape_ascii().to_string(),
        }
    }

    /// Bytes as JSON: a string if they are text or with --hex, else `{"hex": "00ff"}`.
    fn value(self, bytes: &[u8]) -> Value {
        match std::str::from_utf8(bytes) {
            _ if self.hex => to_hex(bytes).into(),
            Ok(text) => text.into(),
            Err(_) => json!({ "hex": to_hex(bytes) }),
        }
    }

    /// Prints the result of a command, and returns its exit code.
    fn tell_result(self, response: Response) -> Result<ExitCode, Failure> {
        match response {
            Response::Stored => self.done("ok", json!({ "stored": true })),
            Response::Swapped => self.done("ok", json!({ "swapped": true })),
            Response::Number(sum) => self.done(&sum.to_string(), json!({ "value": sum })),
            Response::Usage { used, quota } => {
                self.done(
                    &format!("{used} of {quota} bytes"),
                    json!({ "used": used, "quota": quota }),
                );
            }
            Response::Deleted(true) => self.done("ok", json!({ "deleted": true })),
            Response::Deleted(false) => {
                return Ok(self.not_done("the key has no value", json!({ "deleted": false })));
            }
            Response::Mismatch(found) => {
                let why = match &found {
                    Some(found) => format!("not swapped: the value is {}", self.text(found)),
                    None => "not swapped: the key has no value".to_owned(),
                };
                let found = found.map(|found| self.value(&found));
                return Ok(self.not_done(&why, json!({ "swapped": false, "found": found })));
            }
            Response::Value(None) => {
                return Ok(self.not_done("the key has no value", json!({ "value": null })));
            }
            Response::Value(Some(value)) if self.json || self.hex => {
                self.done(&self.text(&value), json!({ "value": self.value(&value) }));
            }
            // Unchanged, so that the output can be redirected into a file.
            Response::Value(Some(value)) => say_value(&value),
            _ => return Err(unexpected_reply()),
        }
        Ok(ExitCode::SUCCESS)
    }

    fn print_change(self, change: Change) {
        let (what, key, value) = match change {
            Change::Set { key, value } => ("set", key, Some(value)),
            Change::Deleted(key) => ("del", key, None),
            Change::Expired(key) => ("expired", key, None),
        };
        if self.json {
            let value = value.map(|value| self.value(&value));
            say(json!({ "change": what, "key": self.value(&key), "value": value }));
        } else {
            let value = value
                .map(|value| format!("\t{}", self.text(&value)))
                .unwrap_or_default();
            say(format_args!("{what}\t{}{value}", self.text(&key)));
        }
    }

    fn done(self, line: &str, value: Value) {
        if self.json { say(value) } else { say(line) }
    }

    fn not_done(self, why: &str, value: Value) -> ExitCode {
        if self.json {
            say(value);
        }
        tell(why);
        EXIT_FAILED.into()
    }
}

/// A connection to the store, with the output format.
struct Store {
    connection: Connection,
    format: OutputFormat,
}

impl Store {
    fn ask(&mut self, request: &Request) -> Result<Response, Failure> {
        let class = if request.is_read() {
            Class::Read
        } else {
            Class::Write
        };
        match Response::decode(&self.connection.call_as(class, &request.encode())?) {
            Ok(Response::Error(why)) => Err(Failure::new(why).means("Nothing was changed.")),
            Ok(response) => Ok(response),
            Err(_) => Err(unexpected_reply()),
        }
    }

    /// Prints every change of the watched keys.
    fn watch(&mut self, request: &Request) -> Result<ExitCode, Failure> {
        const SCAN: &str =
            "Read the present values with `hovercraft kv scan`, and watch the keys again.";
        let Response::Watching = self.ask(request)? else {
            return Err(unexpected_reply());
        };
        tell("watching; stop with Ctrl-C");
        while !has_stdout_failed() {
            match self.connection.next_event(WATCH_EXPIRY)? {
                Some(Event::Message { body, .. }) => {
                    self.format
                        .print_change(Change::decode(&body).map_err(|_| unexpected_reply())?);
                }
                Some(Event::Unreadable { .. }) => return Err(unexpected_reply()),
                Some(Event::Missed { count }) => {
                    return Err(
                        Failure::new(format!("changes are missing (at least {count})"))
                            .means(format!(
                                "The cluster no longer had them. It keeps the newest {} MiB of \
                                 the changes that its watchers have not confirmed, and no change \
                                 that is longer than `limits.reply_max`.",
                                MESSAGE_BYTES_MAX >> 20
                            ))
                            .todo(SCAN),
                    );
                }
                Some(Event::ContactLost { silence }) => {
                    return Err(Failure::new(format!(
                        "the watch has lost the cluster: {}",
                        self.connection.last_error()
                    ))
                    .means(format!(
                        "No node has confirmed it for {} s, so changes may be missing.",
                        silence.as_secs()
                    ))
                    .todo(SCAN));
                }
                Some(Event::SessionEnded) => {
                    if let LastError::Key(refusal) = self.connection.last_error() {
                        return Err(Failure::new(refusal)
                            .means("The watch has ended, and later changes are missing."));
                    }
                    return Err(Failure::new(
                        "the cluster has ended the watch, and later changes are missing",
                    )
                    .means(format!(
                        "The session of this process has ended. That happens if the cluster \
                         cannot reach it for {WATCH_EXPIRY:?}, has too many clients, or was \
                         restored or recovered."
                    ))
                    .todo(SCAN));
                }
                Some(_) | None => {}
            }
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Prints the pairs page by page, because the size of a reply is limited.
    fn scan(
        &mut self,
        mut start: Bytes,
        end: Option<Bytes>,
        limit: u64,
    ) -> Result<ExitCode, Failure> {
        let format = self.format;
        let mut pairs = Vec::new();
        let mut left = limit;
        let mut more = true;
        while more && left > 0 {
            let request = Request::Scan {
                start: start.clone(),
                end: end.clone(),
                limit: left,
            };
            let Response::Page(page) = self.ask(&request)? else {
                return Err(unexpected_reply());
            };
            left = left.saturating_sub(page.pairs.len() as u64);
            for (key, value) in page.pairs {
                if format.json {
                    pairs.push(json!([format.value(&key), format.value(&value)]));
                } else {
                    say(format_args!(
                        "{}\t{}",
                        format.text(&key),
                        format.text(&value)
                    ));
                }
            }
            more = page.next.is_some();
            start = page.next.unwrap_or_default();
        }
        if format.json {
            say(json!({ "pairs": pairs, "more": more }));
        } else if more {
            let next = format.text(&start);
            tell(format_args!(
                "stopped after {limit} pairs: continue with --from {next}, or raise --limit"
            ));
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Reports a key or value that the store would refuse; nothing is sent.
fn too_long(error: CodecError) -> Failure {
    Failure::new(error)
        .means("The command was not sent.")
        .todo("Use a shorter key, or split the value over several keys.")
}

fn unexpected_reply() -> Failure {
    Failure::new("the reply is not one of a key-value store")
        .means("The cluster runs another service, or another version of this program.")
        .todo("Check the column `service` of `hovercraft status`; start the cluster with --app kv.")
}

fn read_value(hex: bool) -> Result<Bytes, Failure> {
    let input = read_stdin()?;
    if hex {
        from_hex(&String::from_utf8_lossy(&input)).map(Bytes::from)
    } else {
        Ok(input.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_the_next_greater_key() {
        assert_eq!(after_prefix(b"ab"), Some(Bytes::from_static(b"ac")));
        assert_eq!(after_prefix(b"a\xff\xff"), Some(Bytes::from_static(b"b")));
        assert_eq!(after_prefix(b"\xff"), None);
        assert_eq!(after_prefix(b""), None);
    }

    #[test]
    fn bytes_are_printed_as_text_if_possible() {
        let plain = OutputFormat {
            hex: false,
            json: false,
        };
        assert_eq!(plain.text("größe".as_bytes()), "größe");
        assert_eq!(plain.text(b"a\tb\xff"), "a\\tb\\xff");
        assert_eq!(OutputFormat { hex: true, ..plain }.text(b"\x00"), "00");
        assert_eq!(plain.value(b"a\tb"), json!("a\tb"));
        assert_eq!(plain.value(b"\x00\xff"), json!({ "hex": "00ff" }));
    }
}
