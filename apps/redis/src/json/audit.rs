//! Formats writes and their replies for `cluster log`.

use bytes::Bytes;
use hovercraft::service::decode;
use hovercraft_commands::audit::hex;
use serde_json::{Value, json};

use super::value;
use crate::moving::step::{ImportStep, STEP};
use crate::notice::{MAGIC, Notice};
use crate::request::{Job, PIECE, Part, Piece, Request};
use crate::resp::Command;

const REDACTED: &str = "(redacted)";

pub(super) fn format_request(request: &Bytes) -> Option<Value> {
    match &request[..] {
        [PIECE, piece @ ..] => {
            let Piece {
                connection,
                offset,
                bytes,
            } = decode(piece).ok()?;
            let piece = format_fragment(&bytes);
            Some(json!({ "connection": connection, "offset": offset, "piece": piece }))
        }
        [STEP, ..] => {
            let (_, _token, step) = decode::<(u8, u64, ImportStep)>(request).ok()?;
            Some(import_step(&step))
        }
        _ => {
            // Parse as an operator to show the commands as sent. The reply shows any denials.
            let request = Request::parse(request, true)?;
            Some(request.parts.iter().map(format_part).collect())
        }
    }
}

pub(super) fn format_reply(reply: &[u8]) -> Option<Value> {
    // Only the last piece of a large write has a reply.
    if reply.is_empty() {
        return Some(Value::Null);
    }

    let mut answers = Vec::new();
    for (notice, output) in Notice::parse_all(reply.strip_prefix(MAGIC)?) {
        if let Notice::Done { connection, .. } = notice {
            let replies = value::parse_replies(output).map_or_else(|| hex(output), Value::from);
            answers.push(json!({ "connection": connection, "replies": replies }));
        }
    }
    Some(answers.into())
}

/// Formats one connection's share of a request.
fn format_part(part: &Part) -> Value {
    let commands: Value = part.job.commands().iter().map(format_command).collect();
    let mut object = match &part.job {
        Job::Commands(_) => json!({ "db": part.mode.db, "commands": commands }),
        Job::Transaction(_, watched) => {
            let watched: Value = watched
                .iter()
                .map(|watched| value::from_bytes(&watched.key))
                .collect();
            json!({
                "db": part.mode.db,
                "commands": commands,
                "transaction": true,
                "watched": watched,
            })
        }
        Job::Unblock { connection, .. } => {
            json!({ "commands": [["CLIENT", "UNBLOCK", connection.to_string()]] })
        }
        Job::Watch(_) => json!({ "internal": "watch" }),
        Job::Leave => json!({ "internal": "leave" }),
        Job::Collect => json!({ "internal": "collect" }),
        Job::Report(..) => json!({ "internal": "report" }),
    };
    object["connection"] = part.connection.into();
    object
}

fn format_command(command: &Command) -> Value {
    let mut words: Vec<Value> = command.arguments().map(value::from_bytes).collect();
    // `CONFIG SET` is the only way for a password to reach the log, because `AUTH`, `HELLO`, `ACL`
    // and `MIGRATE` never leave the front end.
    if command.name == "config|set" {
        for [name, value] in words[2..].as_chunks_mut().0 {
            let name = name.as_str().unwrap_or_default().to_ascii_lowercase();
            if name.ends_with("pass") || name.ends_with("auth") {
                *value = REDACTED.into();
            }
        }
    }
    words.into()
}

fn import_step(step: &ImportStep) -> Value {
    match step {
        ImportStep::Begin { .. } => json!({ "import": "begin" }),
        ImportStep::Resume => json!({ "import": "resume" }),
        ImportStep::Upload { offset, bytes } => {
            json!({ "import": "upload", "offset": offset, "piece": format_fragment(bytes) })
        }
        ImportStep::Load(_) => json!({ "import": "load" }),
        ImportStep::Stream { bytes, .. } => {
            json!({ "import": "stream", "piece": format_fragment(bytes) })
        }
        ImportStep::Finish => json!({ "import": "finish" }),
        ImportStep::Abort => json!({ "import": "abort" }),
    }
}

/// Formats a partial command. Unlike hex, escapes keep command and key names searchable.
fn format_fragment(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

#[cfg(test)]
mod tests {
    use hovercraft::service::encode;

    use super::*;
    use crate::request::{Mode, Watched};
    use crate::resp::{Blob, Pipeline};

    fn shown(job: Job) -> Value {
        let part = Part {
            connection: 5,
            mode: Mode {
                db: 2,
                ..Mode::default()
            },
            job,
            output_len: 0,
        };
        format_request(&encode(&Request {
            is_write: true,
            parts: vec![part],
            origin: None,
        }))
        .unwrap()
    }

    #[test]
    fn commands_are_shown_as_words() {
        let commands = vec![
            Command::from_arguments(&[b"SET", b"k", b"\xff"]),
            Command::from_arguments(&[b"FLUSHALL"]),
        ];
        let words = json!([["SET", "k", { "hex": "ff" }], ["FLUSHALL"]]);
        let pipeline = Job::Commands(Pipeline::Many(commands.clone()));
        assert_eq!(
            shown(pipeline),
            json!([{ "connection": 5, "db": 2, "commands": words }])
        );

        let watched = Watched {
            db: 2,
            key: Blob(b"k".to_vec()),
            index: 1,
            existed: true,
        };
        assert_eq!(
            shown(Job::Transaction(commands, vec![watched])),
            json!([{
                "connection": 5,
                "db": 2,
                "commands": words,
                "transaction": true,
                "watched": ["k"],
            }])
        );
    }

    #[test]
    fn passwords_are_not_shown() {
        let set = Command::from_arguments(&[
            b"config",
            b"set",
            b"RequirePass",
            b"a",
            b"maxmemory",
            b"1",
            b"masterauth",
            b"b",
        ]);
        assert_eq!(
            shown(Job::Commands(Pipeline::One(set)))[0]["commands"],
            json!([[
                "config",
                "set",
                "RequirePass",
                REDACTED,
                "maxmemory",
                "1",
                "masterauth",
                REDACTED
            ]])
        );
    }

    #[test]
    fn pieces_stay_searchable() {
        let bytes = Blob(b"\xff$8\r\nFLUSHALL\r\n".to_vec());
        let piece = encode(&(
            PIECE,
            Piece {
                connection: 5,
                offset: 7,
                bytes,
            },
        ));
        assert_eq!(
            format_request(&piece),
            Some(json!({ "connection": 5, "offset": 7, "piece": r"\xff$8\r\nFLUSHALL\r\n" }))
        );
        assert_eq!(
            format_request(&encode(&(STEP, 9_u64, ImportStep::Abort))),
            Some(json!({ "import": "abort" }))
        );
        assert_eq!(format_request(&Bytes::from_static(b"\x01\xff")), None);
    }

    #[test]
    fn a_reply_lists_the_results_of_each_connection() {
        let mut bytes = MAGIC.to_vec();
        Notice::Digest.emit(b"12345678", |part| bytes.extend_from_slice(part));
        Notice::Done {
            connection: 5,
            answered: 2,
        }
        .emit(b"+OK\r\n-ERR no\r\n", |part| bytes.extend_from_slice(part));
        assert_eq!(
            format_reply(&bytes),
            Some(json!([{ "connection": 5, "replies": ["OK", { "error": "ERR no" }] }]))
        );
    }
}
