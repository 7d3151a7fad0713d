use bytes::Bytes;

/// Whether a node has seen a client key in use, encoded as the word `used` or `unused`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyReport {
    /// Whether the key is among the node's [`UsedKeys`](crate::log::used_keys::UsedKeys).
    pub is_used: bool,
}

impl KeyReport {
    /// Encodes the report.
    pub fn encode(self) -> Bytes {
        Bytes::from_static(if self.is_used { b"used" } else { b"unused" })
    }

    /// Decodes a report. Returns `None` for a refusal, which is what release 0.1 sends.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        [true, false]
            .map(|is_used| Self { is_used })
            .into_iter()
            .find(|report| report.encode() == bytes)
    }
}
