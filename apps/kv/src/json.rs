//! The requests, replies and changes of the store as JSON, for the commands `http`, `call` and
//! `cluster log`. Nodes never see this form.

use std::fmt;
use std::ops::Deref;

use bytes::{Buf, Bytes};
use hovercraft_commands::any_app::JsonForm;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::codec::{self, Change, Field, Request, Response, collect};

/// The JSON encoding of the key-value store's requests, replies and changes.
#[derive(Debug)]
pub struct Json;

/// A key or a value: a string if it is UTF-8, and otherwise an array of its bytes.
#[derive(Debug)]
pub struct Text(Bytes);

/// The store's [`Response`] in a form for JSON: keys and values are [`Text`] instead of raw bytes.
#[derive(Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant is that of `Response`")]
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

/// A [`Change`] with its bytes as [`Text`].
#[derive(Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant is that of `Change`")]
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
        let encoded = collect(|to| request.write(to));
        // Only decoding checks the lengths of keys and values.
        Request::decode(&encoded)
            .map(|_| encoded)
            .map_err(|error| error.to_string())
    }

    fn decode_reply(reply: &Bytes) -> Result<Reply, String> {
        Ok(
            match Response::decode(reply).map_err(|error| error.to_string())? {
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
                Response::Error(why) => Reply::Error(why),
            },
        )
    }

    fn decode_event(event: &Bytes) -> Result<Event, String> {
        Ok(
            match Change::decode(event).map_err(|error| error.to_string())? {
                Change::Set { key, value } => Event::Set {
                    key: Text(key),
                    value: Text(value),
                },
                Change::Deleted(key) => Event::Deleted(Text(key)),
                Change::Expired(key) => Event::Expired(Text(key)),
            },
        )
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

impl Field for Text {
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
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(self) {
            Ok(text) => to.serialize_str(text),
            Err(_) => to.serialize_bytes(self),
        }
    }
}

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_bytes(TextVisitor)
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

    fn visit_seq<A: SeqAccess<'de>>(self, mut bytes: A) -> Result<Text, A::Error> {
        std::iter::from_fn(|| bytes.next_element::<u8>().transpose())
            .collect::<Result<_, _>>()
            .map(Text)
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
