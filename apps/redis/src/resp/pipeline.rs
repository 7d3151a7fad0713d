//! A connection's consecutive commands.

use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::command::Command;

/// A list of commands that doesn't allocate in the common case of just one.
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
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self[..].serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Pipeline {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(Self::Many)
    }
}
