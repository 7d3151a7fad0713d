use std::time::Duration;

use super::slot::SLOT_COST;
use crate::wire::{Header, Sack};

/// Limits of a [`Reassembler`](super::Reassembler).
///
/// At a limit, the oldest incomplete message is evicted, since it's the most likely to have lost a
/// packet. The global limits evict from client keys with at least average usage first. Limits are
/// raised if necessary to hold one empty message for one nanosecond.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReassemblyLimits {
    /// Maximum body length in bytes.
    pub message_max: usize,
    /// Maximum body length of a request that opens a session, if above `message_max`.
    pub opening_max: usize,
    /// Maximum number of incomplete messages per address and port.
    pub slots_per_peer: usize,
    /// Maximum number of incomplete messages overall.
    pub slots_max: usize,
    /// Memory limit in bytes, including overhead. A growing buffer can need twice its message's
    /// length, so this should be at least 2 × `message_max`.
    pub bytes_max: usize,
    /// Lifetime of an incomplete message, which should allow for a retransmission. Restarts while
    /// missing packets are being requested.
    pub age_max: Duration,
}

impl Default for ReassemblyLimits {
    fn default() -> Self {
        Self {
            message_max: 1 << 20,
            opening_max: 0,
            slots_per_peer: 64,
            slots_max: 4096,
            bytes_max: 64 << 20,
            age_max: Duration::from_secs(1),
        }
    }
}

impl ReassemblyLimits {
    #[inline]
    pub(super) fn len_max(&self, header: &Header) -> usize {
        let special_max = match header.extensions.session {
            Some(session) if session.client == 0 => self.opening_max,
            // The application's limit doesn't apply to updates and SACKs.
            Some(session) if session.seq == 0 => Sack::LEN_MAX,
            _ => 0,
        };
        self.message_max.max(special_max)
    }

    pub(super) fn sanitized(self) -> Self {
        Self {
            slots_per_peer: self.slots_per_peer.max(1),
            slots_max: self.slots_max.max(1),
            bytes_max: self.bytes_max.max(SLOT_COST),
            age_max: self.age_max.max(Duration::from_nanos(1)),
            ..self
        }
    }
}
