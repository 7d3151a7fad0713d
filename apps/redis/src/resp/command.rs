//! Validated commands.

use std::borrow::Borrow;
use std::ops::Deref;

use bytes::Bytes;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::parser::Parser;
use super::{read, write};
use crate::table::{DRAWS_MAX, Kind, Spec, TOO_MANY_DRAWS, is_keyword};

/// A RESP-encoded command whose name and arity match the command table.
#[derive(Clone, Debug)]
pub(crate) struct Command {
    pub(crate) bytes: Bytes,
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
}

impl Command {
    /// Looks up a RESP array of strings in the command table. The error is a reply for the client.
    pub(crate) fn new(bytes: Bytes) -> Result<Self, String> {
        let mut command = Self {
            bytes,
            name: "",
            kind: Kind::Read,
        };
        let excerpt =
            |word: &[u8]| String::from_utf8_lossy(&word[..word.len().min(128)]).into_owned();
        let (first, second) = {
            let mut arguments = command.arguments();
            (arguments.next().unwrap_or_default(), arguments.next())
        };

        let Some(spec @ &Spec { name, kind, .. }) = Spec::find(first, second) else {
            let rest: String = command
                .arguments()
                .skip(1)
                .take(8)
                .map(|word| format!("'{}' ", excerpt(word)))
                .collect();
            return Err(format!(
                "ERR unknown command '{}', with args beginning with: {rest}",
                excerpt(first)
            ));
        };
        if !spec.accepts(command.len()) {
            return Err(format!(
                "ERR wrong number of arguments for '{name}' command"
            ));
        }

        let kind = match (kind, name) {
            (Kind::Container, _) => {
                let second = excerpt(second.unwrap_or_default());
                return Err(format!(
                    "ERR unknown subcommand '{second}'. Try {} HELP.",
                    name.to_uppercase()
                ));
            }
            (_, "sort") if !command.has_keyword(2, "store") => Kind::Unordered,
            (_, "xread") if !command.has_keyword(1, "block") => Kind::Read,
            (_, "xreadgroup") if !command.has_keyword(1, "block") => Kind::Write,
            (_, "debug|protocol") if command.has_keyword(2, "push") => {
                Kind::Refused("it has two replies")
            }
            (_, "debug|sleep") if !is_fraction(command.argument(2)) => {
                Kind::Refused("a second or more would stop a replica")
            }
            (_, "srandmember" | "hrandfield" | "zrandmember")
                if read::number(command.argument(2)).is_some_and(|count| count < -DRAWS_MAX) =>
            {
                Kind::Refused(TOO_MANY_DRAWS)
            }
            _ => kind,
        };

        command.name = name;
        command.kind = kind;
        Ok(command)
    }

    pub(crate) fn parse(bytes: Bytes) -> Option<Self> {
        if Parser::default().array_len(&bytes, usize::MAX) != Ok(Some(bytes.len())) {
            return None;
        }
        Self::new(bytes).ok()
    }

    /// Returns a copy that doesn't keep the receive buffer alive.
    pub(crate) fn detached(&self) -> Self {
        Self {
            bytes: Bytes::copy_from_slice(&self.bytes),
            ..*self
        }
    }

    /// Panics if the table rejects the command.
    pub(crate) fn from_arguments(arguments: &[&[u8]]) -> Self {
        Self::new(write::array(arguments).into()).expect("the command is in the table")
    }

    /// Counts the arguments, including the name.
    pub(crate) fn len(&self) -> usize {
        read::header(&self.bytes).map_or(0, |(count, _)| count as usize)
    }

    pub(crate) fn arguments(&self) -> impl Iterator<Item = &[u8]> {
        read::strings(&self.bytes)
    }

    pub(crate) fn argument(&self, index: usize) -> &[u8] {
        self.arguments().nth(index).unwrap_or_default()
    }

    /// Searches the arguments at and after `from`.
    pub(crate) fn has_keyword(&self, from: usize, keyword: &str) -> bool {
        self.arguments()
            .skip(from)
            .any(|argument| is_keyword(argument, keyword))
    }

    /// Whether the front end patches its own values into the reply.
    pub(crate) fn needs_patching(&self) -> bool {
        matches!(self.name, "info" | "config|get")
    }

    /// Whether an error reply may echo a line break from the arguments, and so look like several
    /// replies. Lua commands can do that, and we include server commands as a precaution.
    pub(crate) fn may_split_error(&self) -> bool {
        match self.kind {
            Kind::Script | Kind::Process => true,
            _ => matches!(
                self.name,
                "evalsha_ro" | "fcall_ro" | "function|load" | "function|restore" | "script|load"
            ),
        }
    }

    /// Whether the command is operator-only, because it can stall a server or expose its memory.
    pub(crate) fn is_for_debugging(&self) -> bool {
        self.name.starts_with("debug") || matches!(self.name, "pfdebug" | "pfselftest")
    }

    pub(crate) fn is_transactional(&self) -> bool {
        matches!(
            self.kind,
            Kind::Write | Kind::Grow | Kind::Script | Kind::Blocking
        ) || !self.writes()
    }

    pub(crate) fn writes(&self) -> bool {
        !self.kind.is_read() && !matches!(self.name, "select" | "unwatch")
    }
}

fn is_fraction(number: &[u8]) -> bool {
    let number = str::from_utf8(number)
        .ok()
        .and_then(|number| number.parse::<f64>().ok());
    number.is_some_and(|number| (0.0..1.0).contains(&number))
}

/// A byte string that Serde copies in bulk rather than byte by byte.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(crate) struct Blob(pub(crate) Vec<u8>);

impl From<&[u8]> for Blob {
    fn from(bytes: &[u8]) -> Self {
        Self(bytes.to_vec())
    }
}

impl Deref for Blob {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl Borrow<[u8]> for Blob {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(deserializer).map(Self::from)
    }
}

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.bytes)
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Blob(bytes) = Blob::deserialize(deserializer)?;
        Self::parse(bytes.into()).ok_or_else(|| D::Error::custom("malformed command"))
    }
}
