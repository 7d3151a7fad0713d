//! Builds a stream's reads, and turns their replies into events.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use hovercraft_commands::methods::{JsonMethod, Outcome};
use hovercraft_config::text;
use r2p2::wire::Seen;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use crate::call::{Budget, Call};
use crate::problem::Problem;
use crate::sse::{encode_event, event_data};

#[derive(Clone)]
pub(crate) enum Subject {
    /// The latest result of one request.
    Value(Call),
    /// The pages of a feed, each of which moves the cursor among the arguments.
    Feed {
        method: &'static JsonMethod,
        arguments: BTreeMap<String, Box<RawValue>>,
        cursor: &'static str,
    },
}

/// A reply's meaning for a stream.
#[derive(Clone, Debug)]
pub(super) enum News {
    /// An event with this id.
    Value(String, Bytes),
    Page(Cursor, Bytes),
    /// An empty page.
    None,
    /// An event after which the stream can't go on.
    Last(Bytes),
}

/// The JSON form of a feed's cursor.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Cursor {
    number: u64,
    hash: u64,
}

#[derive(Deserialize)]
enum Page {
    Events { entries: Vec<Entry> },
    Trimmed {},
    Diverged {},
}

#[derive(Deserialize)]
struct Entry {
    cursor: Cursor,
}

impl Cursor {
    fn parse(id: &str) -> Option<Self> {
        let (number, hash) = id.split_once('-')?;
        Some(Self {
            number: number.parse().ok()?,
            hash: hash.parse().ok()?,
        })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.number, self.hash)
    }
}

impl Subject {
    /// `text` holds the arguments of `method`, or else a whole request. A feed starts after
    /// `last_id`, or else after the cursor among them, or else at its first event.
    pub(crate) fn parse(
        budget: Budget<'_>,
        method: Option<&'static JsonMethod>,
        text: Bytes,
        last_id: Option<&str>,
    ) -> Result<Self, Problem> {
        let Some((method, cursor)) = method.zip(method.and_then(JsonMethod::cursor_argument))
        else {
            return Call::parse(budget, method, text, None).map(Self::Value);
        };

        // This explains what is wrong, if the arguments aren't an object with known names.
        method.request(&text).map_err(Problem::invalid)?;
        let text = text::decode(&text).unwrap_or_default();
        let arguments: BTreeMap<String, Box<RawValue>> = match text.trim_ascii() {
            "" => BTreeMap::new(),
            text => serde_json::from_str(text).map_err(|it| Problem::invalid(it.to_string()))?,
        };
        let given = arguments.get(cursor);
        let given_id = given.and_then(|json| serde_json::from_str(json.get()).ok());
        let start = match last_id.or(given_id) {
            Some(id) => Some(Cursor::parse(id).ok_or_else(|| {
                Problem::invalid(format!(
                    "`{cursor}` and Last-Event-ID must be a cursor of the feed, such as 17-4711"
                ))
            })?),
            None => given.is_none().then(Cursor::default),
        };

        let mut feed = Self::Feed {
            method,
            arguments,
            cursor,
        };
        if let Some(start) = start {
            feed.seek(start);
        }
        Ok(feed)
    }

    pub(super) fn seek(&mut self, to: Cursor) {
        if let Self::Feed {
            arguments, cursor, ..
        } = self
        {
            let to = to_raw_value(&to).expect("two numbers are valid JSON");
            arguments.insert((*cursor).to_owned(), to);
        }
    }

    /// Returns the next read.
    pub(super) fn call(&self, budget: Budget<'_>) -> Result<Call, Problem> {
        match self {
            Self::Value(call) => Ok(call.clone()),
            Self::Feed {
                method, arguments, ..
            } => {
                let text = serde_json::to_vec(arguments).expect("each argument is valid JSON");
                Call::parse(budget, Some(method), text.into(), None)
            }
        }
    }

    /// Interprets the reply that `call` has returned.
    pub(super) fn news(
        &self,
        budget: Budget<'_>,
        call: &Call,
        reply: Bytes,
    ) -> Result<News, Problem> {
        let event = |name, id: Option<&dyn fmt::Display>, data: &[u8]| {
            budget.charge(encode_event(name, id, data))
        };
        let reply = event_data(call.codec(), reply);
        let outcome = match call.method() {
            Some(method) => method.outcome(&reply),
            None => Ok(Outcome::Value(&reply)),
        };

        Ok(
            match (
                self,
                outcome.map_err(|why| Problem::undecodable_reply(&why))?,
            ) {
                (Self::Value(_), outcome) => {
                    let id = format!("{:016x}", Seen::digest_of(&reply));
                    let event = match outcome {
                        Outcome::Value(value) => event("message", Some(&id), value)?,
                        Outcome::Error(error) => event("failed", Some(&id), error)?,
                    };
                    News::Value(id, event)
                }
                (Self::Feed { .. }, Outcome::Error(error)) => {
                    News::Last(event("failed", None, error)?)
                }
                (Self::Feed { .. }, Outcome::Value(page)) => match serde_json::from_slice(page) {
                    Ok(Page::Events { entries }) => match entries.last() {
                        Some(Entry { cursor }) => {
                            News::Page(*cursor, event("message", Some(cursor), page)?)
                        }
                        None => News::None,
                    },
                    Ok(Page::Trimmed {} | Page::Diverged {}) => {
                        News::Last(event("failed", None, page)?)
                    }
                    Err(error) => return Err(Problem::undecodable_reply(&error.to_string())),
                },
            },
        )
    }
}
