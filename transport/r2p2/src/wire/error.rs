/// Why a datagram isn't a valid R2P2 packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ParseError {
    /// The packet is shorter than a header.
    #[error("the packet has {len} bytes, fewer than a header")]
    Truncated {
        /// Packet length in bytes.
        len: usize,
    },
    /// The first byte isn't [`MAGIC`](super::MAGIC).
    #[error("the first byte is {0:#04x} instead of 0xcc")]
    BadMagic(u8),
    /// The header size is below the minimum or exceeds the packet.
    #[error("invalid header size {header_size} in a packet of {len} bytes")]
    BadHeaderSize {
        /// The stated header size.
        header_size: u8,
        /// Packet length in bytes.
        len: usize,
    },
    /// The message type is unknown.
    #[error("unknown message type {0}")]
    UnknownType(u8),
    /// The routing policy is unknown.
    #[error("unknown policy {0}")]
    UnknownPolicy(u8),
    /// Undefined flags are set.
    #[error("unknown flags {0:#04x}")]
    BadFlags(u8),
    /// The `order` field contradicts the flags, or a control message spans several packets.
    #[error("invalid packet order {order} with flags {flags:#04x}")]
    BadOrder {
        /// 0x80 for first, 0x40 for last.
        flags: u8,
        /// The packet count in a first packet, otherwise the index.
        order: u16,
    },
    /// An extension overruns the header or has the wrong length for its type.
    #[error("extension {kind} has an invalid length of {len} bytes")]
    BadExtension {
        /// The extension type.
        kind: u8,
        /// The stated length, or 0 if missing.
        len: u8,
    },
    /// A known extension occurs twice.
    #[error("extension {0} occurs twice")]
    RepeatedExtension(u8),
    /// The [`ReplyStatus`](super::ReplyStatus) is unknown.
    #[error("unknown reply status {0}")]
    UnknownStatus(u8),
    /// A FEEDBACK body is malformed.
    #[error("malformed FEEDBACK body of {len} bytes")]
    BadFeedback {
        /// Body length in bytes.
        len: usize,
    },
}

impl ParseError {
    /// Number of distinct reasons.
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

    /// Returns a stable index below [`COUNT`](Self::COUNT).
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

    /// Returns the name of this reason's counter.
    pub const fn name(&self) -> &'static str {
        Self::NAMES[self.index()]
    }
}

/// Malformed packets, counted by reason.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ParseErrors([u64; ParseError::COUNT]);

impl ParseErrors {
    /// Counts one error.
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
