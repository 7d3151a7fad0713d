//! Reads that don't return (docs/internals/protocol/hangs.md#reads).

use hovercraft_multicast::message::{Reader, Writer};

use super::MessageError;

/// The read that occupies a member's service. Members exchange this while any of them is stuck.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Occupation {
    /// Whether the sender's service keeps up with the log.
    pub is_free: bool,
    /// Whether the sender wants to restart, in order to give up on a read.
    pub wants_restart: bool,
    /// Hashes of the names of the methods in which the sender is stuck.
    pub methods: Vec<u64>,
}

impl Occupation {
    /// Limits [`methods`](Self::methods). Only a service with partitions can be stuck in several.
    pub const METHODS_MAX: usize = 16;

    pub(super) fn emit(&self, to: &mut Writer) {
        to.u8(u8::from(self.is_free));
        to.u8(u8::from(self.wants_restart));
        to.u32(self.methods.len() as u32);
        for method in &self.methods {
            to.u64(*method);
        }
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let is_free = from.bool()?;
        let wants_restart = from.bool()?;
        let count = from.list_len(Self::METHODS_MAX, size_of::<u64>(), "methods")?;
        Ok(Self {
            is_free,
            wants_restart,
            methods: (0..count).map(|_| from.u64()).collect::<Result<_, _>>()?,
        })
    }
}
