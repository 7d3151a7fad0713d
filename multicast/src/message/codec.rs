//! Reader and writer for the fixed layouts.

use super::NUMBER_MAX;

/// Reason why bytes are not a valid internal message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MessageError {
    /// The message ends inside a field.
    #[error("the message ends inside a field")]
    Truncated,
    /// Bytes follow the end of the message.
    #[error("{0} bytes follow the end of the message")]
    TrailingBytes(usize),
    /// The sender uses another version of the wire format of internal messages than this program.
    #[error(
        "the sender uses version {theirs} of the internal messages, this node uses {ours}; \
         upgrade the older one"
    )]
    Version {
        /// Version of the message.
        theirs: u8,
        /// Version of the internal message format that this program uses.
        ours: u8,
    },
    /// The kind of the message is unknown.
    #[error("unknown message kind {0}")]
    UnknownKind(u8),
    /// A field has an invalid value.
    #[error("invalid value of the {0}")]
    BadValue(&'static str),
}

/// Writer of consecutive fields.
#[derive(Debug)]
pub struct Writer(Vec<u8>);

impl Writer {
    /// Creates a writer whose buffer starts with `room` zero bytes, and has capacity for `len` more
    /// bytes.
    #[inline]
    pub fn behind(room: usize, len: usize) -> Self {
        let mut bytes = Vec::with_capacity(room + len);
        bytes.resize(room, 0);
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

/// Reader of consecutive fields. It never reads beyond the end.
#[derive(Debug)]
pub struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of `bytes`.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    /// Returns the number of bytes that were not read yet.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.bytes.len() - self.at
    }

    /// Reads the next `len` bytes.
    ///
    /// # Errors
    /// [`MessageError::Truncated`] if fewer bytes are left. This applies to all methods below.
    #[inline]
    pub fn slice(&mut self, len: usize) -> Result<&'a [u8], MessageError> {
        let slice = self.bytes[self.at..]
            .get(..len)
            .ok_or(MessageError::Truncated)?;
        self.at += len;
        Ok(slice)
    }

    /// Reads the next `N` bytes.
    ///
    /// # Errors
    /// See [`slice`](Self::slice).
    #[inline]
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], MessageError> {
        let slice = self.slice(N)?;
        slice.try_into().map_err(|_| MessageError::Truncated)
    }

    /// Reads one byte.
    ///
    /// # Errors
    /// See [`slice`](Self::slice).
    #[inline]
    pub fn u8(&mut self) -> Result<u8, MessageError> {
        Ok(self.array::<1>()?[0])
    }

    /// Reads a flag: one byte with the value 0 or 1.
    ///
    /// # Errors
    /// [`MessageError::BadValue`] for other values. See also [`slice`](Self::slice).
    #[inline]
    pub fn bool(&mut self) -> Result<bool, MessageError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(MessageError::BadValue("flag")),
        }
    }

    /// Reads two bytes.
    ///
    /// # Errors
    /// See [`slice`](Self::slice).
    #[inline]
    pub fn u16(&mut self) -> Result<u16, MessageError> {
        Ok(u16::from_be_bytes(self.array()?))
    }

    /// Reads four bytes.
    ///
    /// # Errors
    /// See [`slice`](Self::slice).
    #[inline]
    pub fn u32(&mut self) -> Result<u32, MessageError> {
        Ok(u32::from_be_bytes(self.array()?))
    }

    /// Reads eight bytes.
    ///
    /// # Errors
    /// See [`slice`](Self::slice).
    #[inline]
    pub fn u64(&mut self) -> Result<u64, MessageError> {
        Ok(u64::from_be_bytes(self.array()?))
    }

    /// Reads sixteen bytes.
    ///
    /// # Errors
    /// See [`slice`](Self::slice).
    #[inline]
    pub fn u128(&mut self) -> Result<u128, MessageError> {
        Ok(u128::from_be_bytes(self.array()?))
    }

    /// Reads padding: a two-byte length, followed by that number of zero bytes. Returns the length.
    ///
    /// # Errors
    /// [`MessageError::BadValue`] if a padding byte is not zero. See also [`slice`](Self::slice).
    #[inline]
    pub fn padding(&mut self) -> Result<u16, MessageError> {
        let len = self.u16()?;
        self.slice(len.into())?
            .iter()
            .all(|byte| *byte == 0)
            .then_some(len)
            .ok_or(MessageError::BadValue("padding"))
    }

    /// Reads a term or an index, which must be less than [`NUMBER_MAX`].
    ///
    /// # Errors
    /// [`MessageError::BadValue`] for greater values. See also [`slice`](Self::slice).
    #[inline]
    pub fn number(&mut self) -> Result<u64, MessageError> {
        let number = self.u64()?;
        if number < NUMBER_MAX {
            Ok(number)
        } else {
            Err(MessageError::BadValue("term or index"))
        }
    }

    /// Reads and validates the number of items in a list, so that a sender cannot cause a large
    /// allocation.
    ///
    /// # Errors
    /// `BadValue(name)` if the number exceeds `max`. `Truncated` if the rest of the message is too
    /// short for that many items of `item_len_min` bytes.
    #[inline]
    pub fn count(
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
    ///
    /// # Errors
    /// [`MessageError::TrailingBytes`] if there are any.
    #[inline]
    pub fn end(&self) -> Result<(), MessageError> {
        match self.remaining() {
            0 => Ok(()),
            more => Err(MessageError::TrailingBytes(more)),
        }
    }
}
