use super::NUMBER_MAX;

/// Why an internal message is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MessageError {
    /// The message is cut short.
    #[error("the message ends inside a field")]
    Truncated,
    /// Bytes follow the end of the message.
    #[error("{0} bytes follow the end of the message")]
    TrailingBytes(usize),
    /// The sender uses a different wire version.
    #[error(
        "the sender uses version {theirs} of the internal messages, this node uses {ours}; \
         upgrade the older one"
    )]
    Version {
        /// The message's version.
        theirs: u8,
        /// This build's version.
        ours: u8,
    },
    /// The message kind is unknown.
    #[error("unknown message kind {0}")]
    UnknownKind(u8),
    /// A field has an invalid value.
    #[error("invalid value of the {0}")]
    BadValue(&'static str),
}

/// Encodes consecutive fields.
#[derive(Debug)]
pub struct Writer(Vec<u8>);

impl Writer {
    /// Creates a writer with `headroom` leading zero bytes and capacity for `len` more.
    #[inline]
    pub fn with_headroom(headroom: usize, len: usize) -> Self {
        let mut bytes = Vec::with_capacity(headroom + len);
        bytes.resize(headroom, 0);
        Self(bytes)
    }

    /// Writes one byte.
    #[inline]
    pub fn u8(&mut self, value: u8) {
        self.0.push(value);
    }

    /// Writes two bytes.
    #[inline]
    pub fn u16(&mut self, value: u16) {
        self.0.extend_from_slice(&value.to_be_bytes());
    }

    /// Writes four bytes.
    #[inline]
    pub fn u32(&mut self, value: u32) {
        self.0.extend_from_slice(&value.to_be_bytes());
    }

    /// Writes eight bytes.
    #[inline]
    pub fn u64(&mut self, value: u64) {
        self.0.extend_from_slice(&value.to_be_bytes());
    }

    /// Writes sixteen bytes.
    #[inline]
    pub fn u128(&mut self, value: u128) {
        self.0.extend_from_slice(&value.to_be_bytes());
    }

    /// Writes `bytes` unchanged.
    #[inline]
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Returns the written bytes.
    #[inline]
    pub fn finish(self) -> Vec<u8> {
        self.0
    }
}

/// Decodes consecutive fields, with bounds checks.
#[derive(Debug)]
pub struct Reader<'a> {
    unread: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of `bytes`.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { unread: bytes }
    }

    /// Returns the number of unread bytes.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.unread.len()
    }

    /// Reads the next `len` bytes.
    #[inline]
    pub fn slice(&mut self, len: usize) -> Result<&'a [u8], MessageError> {
        self.unread.split_off(..len).ok_or(MessageError::Truncated)
    }

    /// Reads the next `N` bytes.
    #[inline]
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], MessageError> {
        let slice = self.slice(N)?;
        slice.try_into().map_err(|_| MessageError::Truncated)
    }

    /// Reads one byte.
    #[inline]
    pub fn u8(&mut self) -> Result<u8, MessageError> {
        Ok(self.array::<1>()?[0])
    }

    /// Reads a one-byte flag, which must be 0 or 1.
    #[inline]
    pub fn bool(&mut self) -> Result<bool, MessageError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(MessageError::BadValue("flag")),
        }
    }

    /// Reads two bytes.
    #[inline]
    pub fn u16(&mut self) -> Result<u16, MessageError> {
        Ok(u16::from_be_bytes(self.array()?))
    }

    /// Reads four bytes.
    #[inline]
    pub fn u32(&mut self) -> Result<u32, MessageError> {
        Ok(u32::from_be_bytes(self.array()?))
    }

    /// Reads eight bytes.
    #[inline]
    pub fn u64(&mut self) -> Result<u64, MessageError> {
        Ok(u64::from_be_bytes(self.array()?))
    }

    /// Reads sixteen bytes.
    #[inline]
    pub fn u128(&mut self) -> Result<u128, MessageError> {
        Ok(u128::from_be_bytes(self.array()?))
    }

    /// Skips a two-byte length and that many zero bytes, and returns the length.
    #[inline]
    pub fn padding(&mut self) -> Result<u16, MessageError> {
        let len = self.u16()?;
        let padding = self.slice(len.into())?;
        if padding.iter().any(|byte| *byte != 0) {
            return Err(MessageError::BadValue("padding"));
        }
        Ok(len)
    }

    /// Reads a term or index, which must be below [`NUMBER_MAX`].
    #[inline]
    pub fn term_or_index(&mut self) -> Result<u64, MessageError> {
        let number = self.u64()?;
        if number >= NUMBER_MAX {
            return Err(MessageError::BadValue("term or index"));
        }
        Ok(number)
    }

    /// Reads a list's length, and checks it against `max` and the remaining bytes so that a sender
    /// can't force a large allocation.
    #[inline]
    pub fn list_len(
        &mut self,
        max: usize,
        item_len_min: usize,
        name: &'static str,
    ) -> Result<usize, MessageError> {
        let count = self.u32()? as usize;
        if count > max {
            return Err(MessageError::BadValue(name));
        }
        if count > self.remaining() / item_len_min {
            return Err(MessageError::Truncated);
        }
        Ok(count)
    }

    /// Checks that no bytes are left.
    #[inline]
    pub fn expect_end(&self) -> Result<(), MessageError> {
        match self.remaining() {
            0 => Ok(()),
            len => Err(MessageError::TrailingBytes(len)),
        }
    }
}
