//! The JSON format used by the `http`, `call` and `cluster log` commands. Nodes never see it.

use std::fmt;
use std::ops::Deref;

use bytes::{Buf, Bytes};
use hovercraft_commands::any_app::JsonForm;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::codec::{self, Change, Request, Response, SplitBuf, collect_bytes};

/// Converts the store's requests, replies and changes to and from JSON.
#[derive(Debug)]
pub struct Json;

/// A key or value, serialized as a string if it's valid UTF-8 and as a byte array otherwise.
#[derive(Debug)]
pub struct Text(pub(crate) Bytes);

/// The JSON form of a [`Response`].
#[derive(Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants mirror `Response`")]
pub enum Reply {
    Value(Option<Text>),
    Stored,
    Deleted(bool),
    Swapped,
    Mismatch(Option<Text>),
    Number(i64),
    Page {
        pairs: Vec<(Text, Text)>,
        next: Option<Text>,
    },
    Watching,
    Usage {
        used: u64,
        quota: u64,
    },
    Error(String),
}

/// The JSON form of a [`Change`].
#[derive(Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants mirror `Change`")]
pub enum Event {
    Set { key: Text, value: Text },
    Deleted(Text),
    Expired(Text),
}

impl JsonForm for Json {
    type Request = Request<Text>;
    type Reply = Reply;
    type Event = Event;

    fn encode(request: Request<Text>) -> Result<Bytes, String> {
        let encoded = collect_bytes(|out| request.write(out));
        // The size limits are only enforced when decoding.
        Request::decode(&encoded).map_err(|error| error.to_string())?;
        Ok(encoded)
    }

    fn decode_reply(reply: &Bytes) -> Result<Reply, String> {
        let response = Response::decode(reply).map_err(|error| error.to_string())?;
        Ok(match response {
            Response::Value(value) => Reply::Value(value.map(Text)),
            Response::Stored => Reply::Stored,
            Response::Deleted(existed) => Reply::Deleted(existed),
            Response::Swapped => Reply::Swapped,
            Response::Mismatch(found) => Reply::Mismatch(found.map(Text)),
            Response::Number(sum) => Reply::Number(sum),
            Response::Page(codec::Page { pairs, next }) => Reply::Page {
                pairs: pairs
                    .into_iter()
                    .map(|(key, value)| (Text(key), Text(value)))
                    .collect(),
                next: next.map(Text),
            },
            Response::Watching => Reply::Watching,
            Response::Usage { used, quota } => Reply::Usage { used, quota },
            Response::Error(reason) => Reply::Error(reason),
        })
    }

    fn decode_event(event: &Bytes) -> Result<Event, String> {
        let change = Change::decode(event).map_err(|error| error.to_string())?;
        Ok(match change {
            Change::Set { key, value } => Event::Set {
                key: Text(key),
                value: Text(value),
            },
            Change::Deleted(key) => Event::Deleted(Text(key)),
            Change::Expired(key) => Event::Expired(Text(key)),
        })
    }

    fn audit_request(request: &Bytes) -> Option<impl Serialize> {
        Request::read(Text(request.clone())).ok()
    }
}

impl Buf for Text {
    fn remaining(&self) -> usize {
        self.0.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.0
    }

    fn advance(&mut self, len: usize) {
        self.0.advance(len);
    }
}

impl SplitBuf for Text {
    fn split_front(&mut self, len: usize) -> Self {
        Self(self.0.split_to(len))
    }
}

impl Deref for Text {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl Serialize for Text {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(self) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => serializer.serialize_bytes(self),
        }
    }
}

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(TextVisitor)
    }
}

struct TextVisitor;

impl<'de> Visitor<'de> for TextVisitor {
    type Value = Text;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, or an array of bytes")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Text, E> {
        Ok(Text(Bytes::copy_from_slice(bytes)))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Text, A::Error> {
        let mut bytes = Vec::new();
        while let Some(byte) = seq.next_element::<u8>()? {
            bytes.push(byte);
        }
        Ok(Text(bytes.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_audited_as_the_json_that_sends_it() {
        for text in [
            r#"{"Set":{"key":"greeting","value":[255,0]}}"#,
            r#"{"SetFor":{"key":"a","value":"","ttl":{"secs":1,"nanos":5000000}}}"#,
            r#"{"Cas":{"key":[200],"expect":null,"new":"b"}}"#,
            r#"{"Incr":{"key":"a","delta":-9223372036854775807}}"#,
            r#"{"Del":{"key":"a"}}"#,
        ] {
            let request = Json::encode(serde_json::from_str(text).unwrap()).unwrap();
            assert_eq!(
                serde_json::to_string(&Json::audit_request(&request)).unwrap(),
                text
            );
            assert!(Json::audit_request(&request.slice(..request.len() - 1)).is_none());
        }
    }
}
