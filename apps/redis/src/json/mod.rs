//! Redis commands and replies as JSON, for `call`, `http` and `cluster log`. Nodes never see it.

mod audit;
mod value;

use bytes::Bytes;
use hovercraft::service::encode;
use hovercraft_commands::any_app::JsonForm;
use hovercraft_commands::audit::hex;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::notice::{MAGIC, Notice};
use crate::request::{DATABASES, Job, Mode, PROBE_CONNECTION, Part, Request, Route};
use crate::resp::{Command, Pipeline, inline, write};
use crate::table::Kind;

/// Used for commands sent without a front end. Connection ids are scoped to a session.
const CONNECTION: u64 = PROBE_CONNECTION + 1;

/// The JSON form of the Redis service.
///
/// A request is a single command: a line like `GET k`, an array like `["GET", "k"]`, or either
/// wrapped in `{"db": 3, "command": …}`. Non-UTF-8 strings are written as `{"hex": …}`, and error
/// replies as `{"error": …}`.
#[derive(Debug)]
pub struct Json;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InDatabase {
    #[serde(default)]
    db: u8,
    command: Value,
}

impl JsonForm for Json {
    type Request = Value;
    type Reply = Value;
    type Event = Value;

    fn encode(request: Value) -> Result<Bytes, String> {
        let InDatabase { db, command } = match request {
            Value::Object(_) => {
                serde_json::from_value(request).map_err(|error| error.to_string())?
            }
            command => InDatabase { db: 0, command },
        };
        if db >= DATABASES {
            return Err(format!(
                "there is no database {db}; the last one is {}",
                DATABASES - 1
            ));
        }

        // There's no front end to reassemble a large reply from messages.
        let mode = Mode {
            db,
            route: Route::Reply,
            ..Mode::default()
        };
        let job = Job::Commands(Pipeline::One(parse_command(&command)?));
        let part = Part {
            connection: CONNECTION,
            mode,
            job,
            output_len: 0,
        };
        Ok(encode(&Request {
            is_write: part.writes(),
            parts: vec![part],
            origin: None,
        }))
    }

    fn decode_reply(reply: &Bytes) -> Result<Value, String> {
        let notices = reply.strip_prefix(MAGIC).ok_or("it is not a Redis reply")?;
        let (_, output) = Notice::parse_all(notices)
            .find(|(notice, _)| matches!(notice, Notice::Done { answered: 1, .. }))
            .ok_or("it is too long; send this command through `hovercraft redis`")?;
        value::parse_replies(output)
            .and_then(|mut replies| replies.pop())
            .ok_or_else(|| "it is nested too deeply".to_owned())
    }

    fn decode_event(event: &Bytes) -> Result<Value, String> {
        Ok(hex(event))
    }

    fn audit_request(request: &Bytes) -> Option<impl Serialize> {
        audit::format_request(request)
    }

    fn audit_reply(reply: &Bytes) -> Option<impl Serialize> {
        audit::format_reply(reply)
    }
}

/// Parses a line or an array of words into a command that can run without a connection.
fn parse_command(command: &Value) -> Result<Command, String> {
    let words = match command {
        Value::String(line) => inline::split(line.as_bytes()).ok_or("its quotes are unbalanced")?,
        Value::Array(words) => words
            .iter()
            .map(value::to_bytes)
            .collect::<Result<_, _>>()?,
        _ => Vec::new(),
    };
    if words.is_empty() {
        return Err(r#"expected a command, such as `GET key` or `["GET", "key"]`"#.to_owned());
    }

    let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    let command = Command::new(write::array(&words).into())?;
    match command.kind {
        Kind::Read | Kind::Unordered | Kind::Process | Kind::Write | Kind::Grow | Kind::Script => {
            Ok(command)
        }
        Kind::Refused(reason) => Err(format!("'{}' is not supported: {reason}", command.name)),
        Kind::Blocking
        | Kind::Subscription
        | Kind::Setting
        | Kind::Connection
        | Kind::Container => Err(format!(
            "'{}' needs a connection to `hovercraft redis`",
            command.name
        )),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(request: Value) -> Request {
        Request::parse(&Json::encode(request).unwrap(), false)
            .expect("the service accepts the request")
    }

    #[test]
    fn a_command_is_a_line_or_an_array() {
        for request in [
            json!(r#"SETEX "a b" 7 "\xff""#),
            json!(["SETEX", "a b", 7, { "hex": "ff" }]),
        ] {
            let request = parse(request);
            assert!(request.is_write);
            assert_eq!(
                request.parts[0].job.commands()[0].bytes,
                write::array(&[b"SETEX", b"a b", b"7", b"\xff"])
            );
        }

        let read = parse(json!({ "db": 15, "command": "GET k" }));
        assert!(!read.is_write);
        assert_eq!(read.parts[0].mode.db, 15);
    }

    #[test]
    fn a_bad_command_is_explained() {
        for (request, expected) in [
            (json!([]), "expected a command"),
            (json!("GET"), "wrong number of arguments"),
            (json!("GET 'k"), "unbalanced"),
            (json!(["GET", null]), "null"),
            (json!(["GET", { "hex": "f" }]), "hex"),
            (json!({ "db": 16, "command": "GET k" }), "no database 16"),
            (
                json!({ "database": 1, "command": "GET k" }),
                "unknown field",
            ),
            (json!("BLPOP k 0"), "needs a connection"),
            (json!("AUTH secret"), "needs a connection"),
            (json!("SHUTDOWN"), "not supported"),
        ] {
            let error = Json::encode(request).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_reply_is_the_value_alone() {
        let mut reply = MAGIC.to_vec();
        Notice::Counted(1).emit(b"keyspace_hits", |bytes| reply.extend_from_slice(bytes));
        assert!(Json::decode_reply(&reply.clone().into()).is_err());

        let done = Notice::Done {
            connection: CONNECTION,
            answered: 1,
        };
        done.emit(b"$2\r\nhi\r\n", |bytes| reply.extend_from_slice(bytes));
        assert_eq!(Json::decode_reply(&reply.into()), Ok(json!("hi")));
    }
}
