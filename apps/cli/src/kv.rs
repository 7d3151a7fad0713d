//! `hovercraft kv`: a command-line client for the key-value store.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use clap::Subcommand;
use hovercraft::Class;
use hovercraft::client::{LastError, Notification};
use hovercraft::command::{
    ClientArgs, Connection, Failure, from_hex, read_stdin, say, tell, to_hex,
};
use hovercraft_commands::command::{
    EXIT_FAILED, SECOND, has_stdout_failed, parse_duration, say_value, set_quota,
};
use hovercraft_config::text;
use hovercraft_core::applier::MESSAGE_BYTES_MAX;
use hovercraft_kv::{Change, CodecError, Request, Response};
use serde_json::{Value, json};

/// Read, write and watch keys in a key-value cluster.
///
/// Keys and values are raw bytes, exactly as typed. A value of `-` is read from standard input.
/// With --hex, keys and values are read and printed in hexadecimal. A key can have up to 1,024
/// bytes, and a value up to 61,440. Lists escape them, so a newline appears as `\n` and a backslash
/// as `\\`. `get` writes the exact bytes to a file or pipe.
///
/// Every command is executed at most once, even if it's retransmitted. If no reply arrives in time,
/// the command reports that the outcome is unknown.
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
    /// Read and print keys and values in hexadecimal.
    #[arg(long, global = true)]
    hex: bool,
    /// Print the result as a JSON object; binary data appears as {"hex": "00ff"}.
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
        /// Delete the value after this many seconds, unless it's replaced first.
        #[arg(long, value_name = "SECONDS", value_parser = parse_ttl)]
        ttl: Option<Duration>,
    },
    /// Delete the value of a key; exit code 1 if it has none.
    Del {
        /// The key.
        key: OsString,
    },
    /// Compare and swap a value; exit code 1 if it isn't the expected one.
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
    /// Add to a decimal number and print the sum; a missing key counts as 0.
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
        /// Start of the range, inclusive [default: the first key].
        #[arg(long)]
        from: Option<OsString>,
        /// End of the range, exclusive [default: unbounded].
        #[arg(long)]
        to: Option<OsString>,
        /// Maximum number of keys to print, at least 1.
        #[arg(
            long,
            value_name = "N",
            default_value_t = 1000,
            value_parser = clap::value_parser!(u64).range(1..)
        )]
        limit: u64,
    },
    /// Print changes to keys as they happen, until Ctrl-C.
    ///
    /// Each line shows the kind of change (set, del or expired), the key and, for `set`, the new
    /// value. Every change is printed once, in execution order. Exits with code 1 if changes were
    /// missed because this process fell behind or lost contact with the cluster for a minute.
    Watch {
        /// Only keys with this prefix [default: all keys].
        #[arg(default_value = "")]
        prefix: OsString,
    },
    /// Print the store's size and quota; with an argument, set the quota first.
    ///
    /// Above the quota, all writes except deletes are rejected. See
    /// `hovercraft cluster quota --help`.
    Quota {
        /// The new quota in MiB. Requires an operator key.
        #[arg(value_name = "MIB")]
        mebibytes: Option<u32>,
    },
}

/// The cluster drops a watch after this long without contact.
const WATCH_EXPIRY: Duration = Duration::from_secs(60);

const RESCAN_ADVICE: &str =
    "Read the current values with `hovercraft kv scan`, then restart the watch.";

fn parse_ttl(text: &str) -> Result<Duration, String> {
    parse_duration(text, SECOND, Duration::from_millis(1)..=Duration::MAX)
}

pub(crate) fn run(args: Args) -> Result<ExitCode, Failure> {
    let Args {
        client,
        hex,
        json,
        command,
    } = args;

    // Report invalid arguments before contacting the cluster.
    let mut request = command.into_request(hex)?;
    // The quota is set separately, so the request below only reads it.
    if let Request::Quota { bytes } = &mut request
        && let Some(bytes) = bytes.take()
    {
        set_quota(&client, bytes)?;
    }
    // Decoding checks the length limits.
    Request::decode(&request.encode()).map_err(too_long)?;

    let format = OutputFormat { hex, json };
    let is_watch = matches!(request, Request::Watch { .. });
    let connection = client.connect_with(|options| {
        options.service = Some(hovercraft_bundled::KV.to_owned());
        options.session_expiry = if is_watch { Some(WATCH_EXPIRY) } else { None };
    })?;
    let mut store = Store { connection, format };

    if is_watch {
        return store.watch(&request).map_err(Failure::ending_stream);
    }
    if let Request::Scan { start, end, limit } = request {
        return store.scan(start, end, limit);
    }

    let response = store.call(&request)?;
    store.format.print_response(response)
}

impl KvCommand {
    fn into_request(self, hex: bool) -> Result<Request, Failure> {
        let parse_bytes = |text: OsString| -> Result<Bytes, Failure> {
            if hex {
                from_hex(&text.to_string_lossy()).map(Bytes::from)
            } else {
                Ok(text.into_vec().into())
            }
        };
        let value = |text: OsString| -> Result<Bytes, Failure> {
            if text == "-" {
                read_value_from_stdin(hex)
            } else {
                parse_bytes(text)
            }
        };

        Ok(match self {
            Self::Get { key } => Request::Get {
                key: parse_bytes(key)?,
            },
            Self::Set {
                key,
                value: text,
                ttl: None,
            } => Request::Set {
                key: parse_bytes(key)?,
                value: value(text)?,
            },
            Self::Set {
                key,
                value: text,
                ttl: Some(ttl),
            } => Request::SetFor {
                key: parse_bytes(key)?,
                value: value(text)?,
                ttl,
            },
            Self::Del { key } => Request::Del {
                key: parse_bytes(key)?,
            },
            Self::Cas {
                key,
                expected,
                new,
                absent,
            } => {
                let (expect, new) = match (expected, new) {
                    // With `--absent`, clap puts the new value in the `expected` position.
                    (Some(new), None) if absent => (None, new),
                    _ if absent => {
                        return Err(Failure::usage(
                            "with --absent, cas takes two arguments: KEY NEW",
                        ));
                    }
                    (Some(expected), Some(new)) => (Some(parse_bytes(expected)?), new),
                    _ => {
                        return Err(Failure::usage(
                            "cas takes three arguments: KEY EXPECTED NEW",
                        ));
                    }
                };
                Request::Cas {
                    key: parse_bytes(key)?,
                    expect,
                    new: value(new)?,
                }
            }
            Self::Incr { key, by } => Request::Incr {
                key: parse_bytes(key)?,
                delta: by,
            },
            Self::Scan {
                prefix: Some(prefix),
                limit,
                ..
            } => {
                let start = parse_bytes(prefix)?;
                let end = prefix_end(&start);
                Request::Scan { start, end, limit }
            }
            Self::Scan {
                prefix: None,
                from,
                to,
                limit,
            } => {
                let start = from.map(parse_bytes).transpose()?.unwrap_or_default();
                Request::Scan {
                    start,
                    end: to.map(parse_bytes).transpose()?,
                    limit,
                }
            }
            Self::Watch { prefix } => Request::Watch {
                prefix: parse_bytes(prefix)?,
            },
            Self::Quota { mebibytes } => Request::Quota {
                bytes: mebibytes.map(|count| u64::from(count) << 20),
            },
        })
    }
}

/// The smallest key greater than every key that starts with `prefix`, if there is one.
fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let last_below_max = prefix.iter().rposition(|&byte| byte != 0xff)?;
    let mut end = prefix[..=last_below_max].to_vec();
    end[last_below_max] += 1;
    Some(end.into())
}

#[derive(Clone, Copy)]
struct OutputFormat {
    hex: bool,
    json: bool,
}

impl OutputFormat {
    fn to_text(self, bytes: &[u8]) -> String {
        if self.hex {
            to_hex(bytes)
        } else {
            text::escape_bytes(bytes)
        }
    }

    fn to_json(self, bytes: &[u8]) -> Value {
        if self.hex {
            return to_hex(bytes).into();
        }

        match std::str::from_utf8(bytes) {
            Ok(text) => text.into(),
            Err(_) => json!({ "hex": to_hex(bytes) }),
        }
    }

    fn show_pair(self, key: &[u8], value: &[u8]) -> String {
        if self.json {
            format!("[{},{}]", self.to_json(key), self.to_json(value))
        } else {
            format!("{}\t{}", self.to_text(key), self.to_text(value))
        }
    }

    fn print_response(self, response: Response) -> Result<ExitCode, Failure> {
        match response {
            Response::Stored => self.print_success("ok", json!({ "stored": true })),
            Response::Swapped => self.print_success("ok", json!({ "swapped": true })),
            Response::Number(sum) => self.print_success(&sum.to_string(), json!({ "value": sum })),
            Response::Usage { used, quota } => {
                self.print_success(
                    &format!("{used} of {quota} bytes"),
                    json!({ "used": used, "quota": quota }),
                );
            }
            Response::Deleted(true) => self.print_success("ok", json!({ "deleted": true })),
            Response::Deleted(false) => {
                return Ok(self.print_failure("the key has no value", json!({ "deleted": false })));
            }
            Response::Mismatch(found) => {
                let why = match &found {
                    Some(found) => format!("not swapped: the value is {}", self.to_text(found)),
                    None => "not swapped: the key has no value".to_owned(),
                };
                let found = found.map(|found| self.to_json(&found));
                return Ok(self.print_failure(&why, json!({ "swapped": false, "found": found })));
            }
            Response::Value(None) => {
                return Ok(self.print_failure("the key has no value", json!({ "value": null })));
            }
            Response::Value(Some(value)) if self.json || self.hex => {
                self.print_success(
                    &self.to_text(&value),
                    json!({ "value": self.to_json(&value) }),
                );
            }
            // Print the raw bytes, so that the output can be redirected to a file.
            Response::Value(Some(value)) => say_value(&value),
            _ => return Err(unexpected_reply()),
        }
        Ok(ExitCode::SUCCESS)
    }

    fn print_change(self, change: Change) {
        let (kind, key, value) = match change {
            Change::Set { key, value } => ("set", key, Some(value)),
            Change::Deleted(key) => ("del", key, None),
            Change::Expired(key) => ("expired", key, None),
        };
        if self.json {
            let value = value.map(|value| self.to_json(&value));
            say(json!({ "change": kind, "key": self.to_json(&key), "value": value }));
        } else {
            let value = value
                .map(|value| format!("\t{}", self.to_text(&value)))
                .unwrap_or_default();
            say(format_args!("{kind}\t{}{value}", self.to_text(&key)));
        }
    }

    fn print_success(self, line: &str, value: Value) {
        if self.json { say(value) } else { say(line) }
    }

    fn print_failure(self, why: &str, value: Value) -> ExitCode {
        if self.json {
            say(value);
        }
        tell(why);
        EXIT_FAILED.into()
    }
}

struct Store {
    connection: Connection,
    format: OutputFormat,
}

impl Store {
    fn call(&mut self, request: &Request) -> Result<Response, Failure> {
        let class = if request.is_read() {
            Class::Read
        } else {
            Class::Write
        };
        let reply = self.connection.call_as(class, &request.encode())?;

        match Response::decode(&reply) {
            Ok(Response::Error(why)) => Err(Failure::new(why).means("Nothing was changed.")),
            Ok(response) => Ok(response),
            Err(_) => Err(unexpected_reply()),
        }
    }

    /// Starts a watch and prints changes until stdout closes. Fails if a change may have been
    /// missed.
    fn watch(&mut self, request: &Request) -> Result<ExitCode, Failure> {
        let Response::Watching = self.call(request)? else {
            return Err(unexpected_reply());
        };
        tell("watching; stop with Ctrl-C");

        while !has_stdout_failed() {
            match self.connection.next_event(WATCH_EXPIRY)? {
                Some(Notification::Event { body, .. }) => {
                    let change = Change::decode(&body).map_err(|_| unexpected_reply())?;
                    self.format.print_change(change);
                }
                Some(Notification::Unreadable { .. }) => return Err(unexpected_reply()),
                Some(Notification::Missed { count }) => return Err(missed_changes(count)),
                Some(Notification::ContactLost { silence }) => {
                    return Err(self.contact_lost(silence));
                }
                Some(Notification::SessionEnded) => return Err(self.session_ended()),
                Some(_) | None => {}
            }
        }
        Ok(ExitCode::SUCCESS)
    }

    fn contact_lost(&self, silence: Duration) -> Failure {
        let error = self.connection.last_error();
        Failure::new(format!("the watch lost contact with the cluster: {error}"))
            .means(format!(
                "No node has confirmed it for {} s, so changes may be missing.",
                silence.as_secs()
            ))
            .todo(RESCAN_ADVICE)
    }

    fn session_ended(&self) -> Failure {
        if let LastError::Key(refusal) = self.connection.last_error() {
            return Failure::new(refusal)
                .means("The watch has ended, and later changes are missing.");
        }

        Failure::new("the cluster ended the watch, and later changes are missing")
            .means(format!(
                "The session has ended. That happens if the cluster cannot reach this process for \
                 {WATCH_EXPIRY:?}, has too many clients, or was restored or recovered."
            ))
            .todo(RESCAN_ADVICE)
    }

    /// Prints up to `limit` entries, fetching them page by page because replies are limited in
    /// size.
    fn scan(
        &mut self,
        mut start: Bytes,
        end: Option<Bytes>,
        limit: u64,
    ) -> Result<ExitCode, Failure> {
        let format = self.format;
        // As text, because a tree of JSON values takes ten times the memory.
        let mut json_pages = Vec::new();
        let mut remaining = limit;
        let mut has_more = true;
        while has_more && remaining > 0 && !has_stdout_failed() {
            let request = Request::Scan {
                start: start.clone(),
                end: end.clone(),
                limit: remaining,
            };
            let Response::Page(page) = self.call(&request)? else {
                return Err(unexpected_reply());
            };
            remaining = remaining.saturating_sub(page.pairs.len() as u64);

            let pairs = page.pairs.iter();
            let pairs = Vec::from_iter(pairs.map(|(key, value)| format.show_pair(key, value)));
            match (pairs.is_empty(), format.json) {
                (true, _) => {}
                (false, true) => json_pages.push(pairs.join(",")),
                (false, false) => say(pairs.join("\n")),
            }
            has_more = page.next.is_some();
            start = page.next.unwrap_or_default();
        }

        if format.json {
            let pairs = json_pages.join(",");
            say(format_args!(r#"{{"more":{has_more},"pairs":[{pairs}]}}"#));
        } else if has_more && !has_stdout_failed() {
            let next = format.to_text(&start);
            tell(format_args!(
                "stopped after {limit} keys: continue with --from {next}, or raise --limit"
            ));
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn missed_changes(count: u64) -> Failure {
    Failure::new(format!("changes are missing (at least {count})"))
        .means(format!(
            "The cluster discarded them. It keeps at most {} MiB of unacknowledged \
             changes, and none larger than `limits.reply_max`.",
            MESSAGE_BYTES_MAX >> 20
        ))
        .todo(RESCAN_ADVICE)
}

fn too_long(error: CodecError) -> Failure {
    let advice = match error {
        CodecError::KeyTooLong(_) => "Use a shorter key.",
        _ => "Split the value over several keys.",
    };
    Failure::new(error)
        .means("The command was not sent.")
        .todo(advice)
}

fn unexpected_reply() -> Failure {
    Failure::new("the reply is not from a key-value store")
        .means("The cluster runs a different service, or a different version of this one.")
        .todo("Check the `service` column of `hovercraft status`; start the cluster with --app kv.")
}

fn read_value_from_stdin(hex: bool) -> Result<Bytes, Failure> {
    let input = read_stdin()?;
    if hex {
        let digits = text::decode(&input)
            .map_err(|error| Failure::usage(format!("cannot read standard input: {error}")))?;
        from_hex(digits).map(Bytes::from)
    } else {
        Ok(input.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_the_next_greater_key() {
        assert_eq!(prefix_end(b"ab"), Some(Bytes::from_static(b"ac")));
        assert_eq!(prefix_end(b"a\xff\xff"), Some(Bytes::from_static(b"b")));
        assert_eq!(prefix_end(b"\xff"), None);
        assert_eq!(prefix_end(b""), None);
    }

    #[test]
    fn bytes_are_printed_as_text_if_possible() {
        let plain = OutputFormat {
            hex: false,
            json: false,
        };
        assert_eq!(plain.to_text("größe".as_bytes()), "größe");
        assert_eq!(plain.to_text(b"a\tb\xff"), "a\\tb\\xff");
        assert_eq!(plain.to_text(b"a\\tb"), r"a\\tb");
        assert_eq!(plain.to_text("é\u{202e}".as_bytes()), r"é\u{202e}");
        assert_eq!(OutputFormat { hex: true, ..plain }.to_text(b"\x00"), "00");
        assert_eq!(plain.to_json(b"a\tb"), json!("a\tb"));
        assert_eq!(plain.to_json(b"\x00\xff"), json!({ "hex": "00ff" }));
    }
}
