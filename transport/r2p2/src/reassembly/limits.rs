//! Limits on incomplete messages.

use std::time::Duration;

use super::slot::SLOT_COST;
use crate::wire::{Header, Sack};

/// Limits of a [`Reassembler`](super::Reassembler). When a limit is exceeded, the oldest incomplete
/// message is dropped, because it is the most likely to have lost a packet. For `slots_max` and
/// `bytes_max`, the messages of client credentials with at least average usage go first.
///
/// Limits that are set too low are raised to a minimum. The minimums are one incomplete message,
/// the bytes needed to track an empty message, and an age of one nanosecond.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReassemblyLimits {
    /// Length limit of a message body in bytes, for messages of one or more packets. Packets of
    /// longer messages are refused with [`Reject::MessageTooLong`](super::Reject::MessageTooLong).
    pub message_max: usize,
    /// Length limit in bytes of a request that opens a session. It applies only if it is higher
    /// than `message_max`.
    pub opening_max: usize,
    /// Limit on the incomplete messages of one address and port.
    pub slots_per_peer: usize,
    /// Maximum number of incomplete messages, from all senders together.
    pub slots_max: usize,
    /// Limit on the bytes held for incomplete messages, including bookkeeping. While a message's
    /// buffer grows, it may need twice the message's length. So if this limit is below 2 ×
    /// `message_max`, it can drop messages that `message_max` allows.
    pub bytes_max: usize,
    /// Time after which an incomplete message is dropped. It counts from the first received packet,
    /// and restarts while missing packets are being requested. It should be long enough for a
    /// retransmission to fill the gaps.
    pub age_max: Duration,
}

impl Default for ReassemblyLimits {
    /// Returns the default limits. A message may have 1 MiB. There may be 64 incomplete messages
    /// per peer, and 4096 with 64 MiB in total. An incomplete message is kept for 1 s.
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
    /// Returns the length limit of the message to which this packet belongs.
    #[inline]
    pub(super) fn len_max(&self, header: &Header) -> usize {
        self.message_max.max(match header.extensions.session {
            Some(session) if session.client == 0 => self.opening_max,
            // Updates and SACKs are no requests of the application.
            Some(session) if session.seq == 0 => Sack::LEN_MAX,
            _ => 0,
        })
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
