use std::fmt;

use super::extension::RawExtensions;
use super::{Feedback, HEADER_LEN, Header, MAGIC, MessageType, ParseError, Policy};

/// A view of a UDP payload whose fixed header has been validated. See
/// docs/internals/protocol/wire.md#header.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Packet<T: AsRef<[u8]>> {
    bytes: T,
}

pub(super) mod field {
    use std::ops::Range;

    pub(in crate::wire) const MAGIC: usize = 0;
    pub(in crate::wire) const HEADER_SIZE: usize = 1;
    pub(in crate::wire) const TYPE_POLICY: usize = 2;
    pub(in crate::wire) const FLAGS: usize = 3;
    pub(in crate::wire) const RID: Range<usize> = 4..6;
    pub(in crate::wire) const ORDER: Range<usize> = 6..8;

    pub(in crate::wire) const FIRST: u8 = 0x80;
    pub(in crate::wire) const LAST: u8 = 0x40;
}

const _: () = assert!(field::ORDER.end == HEADER_LEN);

impl<T: AsRef<[u8]>> Packet<T> {
    /// Validates the fixed header of `bytes`. Extensions are checked by [`Header::parse`].
    pub fn new_checked(bytes: T) -> Result<Self, ParseError> {
        let packet = Self { bytes };
        packet.check()?;
        Ok(packet)
    }

    fn check(&self) -> Result<(), ParseError> {
        let bytes = self.bytes.as_ref();
        let len = bytes.len();
        let Some(&[magic, header_size, type_policy, flags, _, _, order @ ..]) =
            bytes.first_chunk::<HEADER_LEN>()
        else {
            return Err(ParseError::Truncated { len });
        };
        if magic != MAGIC {
            return Err(ParseError::BadMagic(magic));
        }

        let raw_kind = type_policy >> 4;
        let raw_policy = type_policy & 0x0F;
        let kind = MessageType::from_wire(raw_kind).ok_or(ParseError::UnknownType(raw_kind))?;
        Policy::from_wire(raw_policy).ok_or(ParseError::UnknownPolicy(raw_policy))?;
        if self.is_c_feedback() {
            return Ok(());
        }

        if usize::from(header_size) < HEADER_LEN || usize::from(header_size) > len {
            return Err(ParseError::BadHeaderSize { header_size, len });
        }
        if flags & !(field::FIRST | field::LAST) != 0 {
            return Err(ParseError::BadFlags(flags));
        }

        // `order` is the packet count in a first packet, and otherwise the index.
        let order = u16::from_be_bytes(order);
        let is_first = flags & field::FIRST != 0;
        let is_last = flags & field::LAST != 0;
        let is_valid = match (is_first, is_last) {
            (true, true) => order == 1,
            (true, false) => order > 1 && !kind.is_control(),
            (false, _) => order > 0 && !kind.is_control(),
        };
        if !is_valid {
            return Err(ParseError::BadOrder { flags, order });
        }
        Ok(())
    }

    /// Returns whether this is a FEEDBACK from the C implementation.
    ///
    /// The C implementation leaves a FEEDBACK's header size, flags, rid and order uninitialized, so
    /// we go by length and ignore those fields.
    fn is_c_feedback(&self) -> bool {
        let bytes = self.bytes.as_ref();
        bytes.len() == Feedback::PACKET_LEN
            && bytes[field::TYPE_POLICY] >> 4 == MessageType::Feedback as u8
    }

    /// Message type.
    pub fn kind(&self) -> MessageType {
        let kind = MessageType::from_wire(self.byte(field::TYPE_POLICY) >> 4);
        debug_assert!(kind.is_some(), "new_checked accepts only known types");
        kind.unwrap_or(MessageType::Drop)
    }

    /// Routing policy.
    pub fn policy(&self) -> Policy {
        let policy = Policy::from_wire(self.byte(field::TYPE_POLICY) & 0x0F);
        debug_assert!(policy.is_some(), "new_checked accepts only known policies");
        policy.unwrap_or(Policy::Fixed)
    }

    /// Header length in bytes, including extensions.
    pub fn header_len(&self) -> usize {
        if self.is_c_feedback() {
            HEADER_LEN
        } else {
            self.byte(field::HEADER_SIZE).into()
        }
    }

    /// Whether this is the first packet of its message.
    pub fn is_first(&self) -> bool {
        self.is_c_feedback() || self.byte(field::FLAGS) & field::FIRST != 0
    }

    /// Whether this is the last packet of its message.
    pub fn is_last(&self) -> bool {
        self.is_c_feedback() || self.byte(field::FLAGS) & field::LAST != 0
    }

    /// Request id.
    pub fn rid(&self) -> u16 {
        if self.is_c_feedback() {
            0
        } else {
            self.read_u16(field::RID)
        }
    }

    /// The packet count in a first packet, otherwise the packet's index.
    pub fn order(&self) -> u16 {
        if self.is_c_feedback() {
            1
        } else {
            self.read_u16(field::ORDER)
        }
    }

    /// Packet length in bytes.
    #[expect(clippy::len_without_is_empty, reason = "a packet is never empty")]
    pub fn len(&self) -> usize {
        self.bytes.as_ref().len()
    }

    pub(super) fn raw_extensions(&self) -> RawExtensions<'_> {
        RawExtensions::new(&self.bytes.as_ref()[HEADER_LEN..self.header_len()])
    }

    fn byte(&self, at: usize) -> u8 {
        self.bytes.as_ref()[at]
    }

    fn read_u16(&self, at: std::ops::Range<usize>) -> u16 {
        let bytes = &self.bytes.as_ref()[at];
        u16::from_be_bytes([bytes[0], bytes[1]])
    }
}

impl<'a, T: AsRef<[u8]> + ?Sized> Packet<&'a T> {
    /// Iterates over the extensions in wire order.
    pub fn extensions(&self) -> RawExtensions<'a> {
        RawExtensions::new(&self.bytes.as_ref()[HEADER_LEN..self.header_len()])
    }

    pub(super) fn unique_extension(&self, kind: u8) -> Result<Option<&'a [u8]>, ParseError> {
        let mut found = None;
        for extension in self.extensions() {
            let extension = extension?;
            if extension.kind == kind && found.replace(extension.value).is_some() {
                return Err(ParseError::RepeatedExtension(kind));
            }
        }
        Ok(found)
    }

    /// The whole packet, header included.
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes.as_ref()
    }

    /// This packet's part of the body.
    pub fn payload(&self) -> &'a [u8] {
        &self.bytes.as_ref()[self.header_len()..]
    }
}

impl<T: AsRef<[u8]>> fmt::Display for Packet<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let view = Packet {
            bytes: self.bytes.as_ref(),
        };
        match Header::parse(&view) {
            Ok(header) => write!(f, "{header}, length {}", view.payload().len()),
            Err(error) => write!(f, "R2P2 malformed ({error}), {} bytes", self.len()),
        }
    }
}

impl<T: AsRef<[u8]>> fmt::Debug for Packet<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
