//! Reasons for refusing to parse a packet.

/// Reason why received bytes are not a valid R2P2 packet. Each reason has a stable
/// [`index`](Self::index) and [`name`](Self::name) for counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ParseError {
    /// The packet is shorter than a header.
    #[error("the packet has {len} bytes, fewer than a header")]
    Truncated {
        /// Length of the packet in bytes.
        len: usize,
    },
    /// The first byte is not [`MAGIC`](super::MAGIC), so this is not R2P2.
    #[error("the first byte is {0:#04x} instead of 0xcc")]
    BadMagic(u8),
    /// The header size is less than the fixed part, or more than the packet.
    #[error("invalid header size {header_size} in a packet of {len} bytes")]
    BadHeaderSize {
        /// Header size that the packet states.
        header_size: u8,
        /// Length of the packet in bytes.
        len: usize,
    },
    /// The message type is not one of docs/internals/protocol/wire.md#header.
    #[error("unknown message type {0}")]
    UnknownType(u8),
    /// The policy is not one of docs/internals/protocol/wire.md#header.
    #[error("unknown policy {0}")]
    UnknownPolicy(u8),
    /// The packet has flags that are not defined.
    #[error("unknown flags {0:#04x}")]
    BadFlags(u8),
    /// The header's `order` field contradicts the flags. As a packet count, it must be 1 in a
    /// single packet, and more than 1 in the first of several packets. As the index of a later
    /// packet, it is never 0. Control messages have a single packet.
    #[error("invalid packet order {order} with flags {flags:#04x}")]
    BadOrder {
        /// Flags of the packet: 0x80 first, 0x40 last.
        flags: u8,
        /// The header's order field: the message's number of packets in a first packet, and the
        /// packet's index in any other.
        order: u16,
    },
    /// An extension extends beyond the header, or a known extension has the wrong length.
    #[error("extension {kind} has an invalid length of {len} bytes")]
    BadExtension {
        /// Type of the extension.
        kind: u8,
        /// Length that the extension states, or 0 if the length byte is missing.
        len: u8,
    },
    /// The packet has a known extension twice.
    #[error("extension {0} occurs twice")]
    RepeatedExtension(u8),
    /// The reply status is not one of [`ReplyStatus`](super::ReplyStatus).
    #[error("unknown reply status {0}")]
    UnknownStatus(u8),
    /// The body of a FEEDBACK has an invalid length or content.
    #[error("malformed FEEDBACK body of {len} bytes")]
    BadFeedback {
        /// Length of the body in bytes.
        len: usize,
    },
}

impl ParseError {
    /// Number of distinct reasons why a packet can fail to parse.
    pub const COUNT: usize = Self::NAMES.len();

    pub(crate) const NAMES: [&'static str; 11] = [
        "packets_refused_truncated",
        "packets_refused_bad_magic",
        "packets_refused_bad_header_size",
        "packets_refused_unknown_type",
        "packets_refused_unknown_policy",
        "packets_refused_bad_flags",
        "packets_refused_bad_order",
        "packets_refused_bad_extension",
        "packets_refused_repeated_extension",
        "packets_refused_unknown_status",
        "packets_refused_bad_feedback",
    ];

    /// Returns the reason's index, which is less than [`COUNT`](Self::COUNT).
    pub const fn index(&self) -> usize {
        match self {
            Self::Truncated { .. } => 0,
            Self::BadMagic(_) => 1,
            Self::BadHeaderSize { .. } => 2,
            Self::UnknownType(_) => 3,
            Self::UnknownPolicy(_) => 4,
            Self::BadFlags(_) => 5,
            Self::BadOrder { .. } => 6,
            Self::BadExtension { .. } => 7,
            Self::RepeatedExtension(_) => 8,
            Self::UnknownStatus(_) => 9,
            Self::BadFeedback { .. } => 10,
        }
    }

    /// Returns the reason's name for counters.
    pub const fn name(&self) -> &'static str {
        Self::NAMES[self.index()]
    }
}

/// Number of malformed packets by reason.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ParseErrors([u64; ParseError::COUNT]);

impl ParseErrors {
    /// Increments the count of this reason.
    pub fn count(&mut self, error: &ParseError) {
        if let Some(count) = self.0.get_mut(error.index()) {
            *count += 1;
        }
    }

    /// Returns every reason's name and count, in a fixed order.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        ParseError::NAMES.into_iter().zip(self.0)
    }
}
