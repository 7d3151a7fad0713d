//! [`Pipeline`]: successive commands of a connection.

use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::command::Command;

/// A sequence of commands. Most clients send one command at a time, and that case needs no
/// allocation.
#[derive(Debug)]
pub(crate) enum Pipeline {
    One(Command),
    Many(Vec<Command>),
}

impl Deref for Pipeline {
    type Target = [Command];

    fn deref(&self) -> &[Command] {
        match self {
            Self::One(command) => std::slice::from_ref(command),
            Self::Many(commands) => commands,
        }
    }
}

impl DerefMut for Pipeline {
    fn deref_mut(&mut self) -> &mut [Command] {
        match self {
            Self::One(command) => std::slice::from_mut(command),
            Self::Many(commands) => commands,
        }
    }
}

impl Serialize for Pipeline {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self[..].serialize(to)
    }
}

impl<'de> Deserialize<'de> for Pipeline {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Vec::deserialize(from).map(Self::Many)
    }
}
