use r2p2::wire::KeyEpochs;

use super::{MessageError, Reader, Writer};
use crate::Format;
use crate::id::{LogIndex, Term};

// Lengths in bytes.
const FIXED_LEN: usize = 54;
const HEARTBEAT_LEN: usize = 2 * 4 + 2;
const REJECT_LEN: usize = 3 * 8;

// The first byte says what is being answered (1 is a Heartbeat), and may carry `HAS_DISK_SIZE`.
const REPLY_TO_APPEND: u8 = 0;
const REPLY_TO_HEARTBEAT_COPY: u8 = 2;
const HAS_DISK_SIZE: u8 = 1 << 3;

// The second byte holds these flags, with the format above them.
const HAS_REJECT: u8 = 1 << 0;
const HAS_ARRIVED: u8 = 1 << 1;
const FORMAT_SHIFT: u8 = 2;

/// A follower's reply to an Append or Heartbeat.
///
/// If `arm` is nonzero it goes to the aggregator, which the leader sends its own acknowledgements
/// to as well.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AppendAck {
    /// The highest index for which the follower has accepted an Append in this term. The leader
    /// sends its persisted index.
    pub matched: LogIndex,
    /// Highest applied index.
    pub applied: LogIndex,
    /// Highest index known to be committed.
    pub commit: LogIndex,
    /// The arm id from the Append, or 0 if there is no aggregator.
    ///
    /// An armed acknowledgement never answers a Heartbeat or rejects an Append.
    pub arm: u64,
    /// The latest membership epoch in the sender's log, committed or not. The acknowledgement only
    /// counts towards that membership. 0 unless armed.
    pub epoch: u64,
    /// Proves to other members that the sender acknowledged `matched`; the aggregator can relay it
    /// but not forge it. 0 unless armed and authenticated.
    pub tag: u64,
    /// The sender's wall clock, in nanoseconds since 1970. The lowest bit is set if it's refusing
    /// to follow a clock jump. 0 if armed.
    pub clock: u64,
    /// The service version in the sender's build, or 0 if not given.
    pub version: u32,
    /// The newest format the sender supports. Only valid if `fingerprint` is nonzero.
    pub format: Format,
    /// A hash of the service's name, version and schemas. 0 if armed, or while the sender doesn't
    /// agree to a version change.
    pub fingerprint: u64,
    /// Whether this answers a Heartbeat, which lets the leader retransmit a lost probe.
    pub heartbeat: bool,
    /// Whether this answers a Heartbeat's unicast copy, with no multicast Heartbeat received since
    /// the last reply.
    pub answers_unicast_copy: bool,
    /// Recent mean wait of entries for the disk, in microseconds. Heartbeat replies only.
    pub disk_wait_us: u32,
    /// Recent mean wait of entries for the service, in microseconds. Heartbeat replies only.
    pub service_wait_us: u32,
    /// The epochs whose client keys the sender accepts. Heartbeat replies only.
    pub key_epochs: KeyEpochs,
    /// File system size in bytes, for the default quota. Heartbeat replies from durable nodes only.
    pub disk_size: Option<u64>,
    /// The last index of a catch-up Append received since the previous acknowledgement, though
    /// perhaps not yet appended. 0 if there was none, or if armed.
    pub arrived: LogIndex,
    /// Set if the Append conflicts with the follower's log or would leave a gap.
    pub reject: Option<Reject>,
}

/// Where an Append failed to match.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reject {
    /// The `prev` index of the rejected Append.
    pub index: LogIndex,
    /// An index at which the logs may match, for the leader to retry from.
    pub hint: LogIndex,
    /// The follower's term at `hint`.
    pub hint_term: Term,
}

impl AppendAck {
    /// Returns the encoded length in bytes.
    #[inline]
    pub fn encoded_len(&self) -> usize {
        let mut len = FIXED_LEN;
        if self.heartbeat {
            len += HEARTBEAT_LEN;
        }
        if self.reject.is_some() {
            len += REJECT_LEN;
        }
        if self.arrived > 0 {
            len += size_of::<LogIndex>();
        }
        if self.disk_size.is_some() {
            len += size_of::<u64>();
        }
        len
    }

    /// Writes the fields.
    pub fn emit(&self, writer: &mut Writer) {
        let mut reply_kind = u8::from(self.heartbeat) + u8::from(self.answers_unicast_copy);
        if self.disk_size.is_some() {
            reply_kind |= HAS_DISK_SIZE;
        }
        writer.u8(reply_kind);

        let mut flags = (self.format.number() - 1) << FORMAT_SHIFT;
        if self.reject.is_some() {
            flags |= HAS_REJECT;
        }
        if self.arrived > 0 {
            flags |= HAS_ARRIVED;
        }
        writer.u8(flags);

        for number in [self.matched, self.applied, self.commit, self.arm] {
            writer.u64(number);
        }
        writer.u32(self.version);
        if self.arm != 0 {
            writer.u64(self.epoch);
            writer.u64(self.tag);
        } else {
            writer.u64(self.clock);
            writer.u64(self.fingerprint);
        }

        if self.heartbeat {
            writer.u32(self.disk_wait_us);
            writer.u32(self.service_wait_us);
            writer.u16(self.key_epochs.to_bits());
        }
        if let Some(reject) = self.reject {
            for number in [reject.index, reject.hint, reject.hint_term] {
                writer.u64(number);
            }
        }
        if self.arrived > 0 {
            writer.u64(self.arrived);
        }
        if let Some(size) = self.disk_size {
            writer.u64(size);
        }
    }

    /// Parses the fields.
    pub fn parse(reader: &mut Reader<'_>) -> Result<Self, MessageError> {
        let first_byte = reader.u8()?;
        let reply_kind = first_byte & !HAS_DISK_SIZE;
        let has_disk_size = first_byte & HAS_DISK_SIZE != 0;
        let heartbeat = reply_kind != REPLY_TO_APPEND;
        let of_copy = reply_kind == REPLY_TO_HEARTBEAT_COPY;
        if reply_kind > REPLY_TO_HEARTBEAT_COPY || (!heartbeat && has_disk_size) {
            return Err(MessageError::BadValue("heartbeat"));
        }

        let flags = reader.u8()?;
        let format =
            Format::new((flags >> FORMAT_SHIFT) + 1).expect("any six bits are a valid format");
        let has_reject = flags & HAS_REJECT != 0;
        let has_arrived = flags & HAS_ARRIVED != 0;

        let mut ack = Self {
            matched: reader.term_or_index()?,
            applied: reader.term_or_index()?,
            commit: reader.term_or_index()?,
            arm: reader.u64()?,
            version: reader.u32()?,
            format,
            heartbeat,
            answers_unicast_copy: of_copy,
            ..Self::default()
        };

        if ack.arm != 0 {
            if heartbeat || has_reject || has_arrived {
                return Err(MessageError::BadValue("acknowledgement with an arm id"));
            }
            ack.epoch = reader.u64()?;
            ack.tag = reader.u64()?;
        } else {
            ack.clock = reader.u64()?;
            ack.fingerprint = reader.u64()?;
        }

        if heartbeat {
            ack.disk_wait_us = reader.u32()?;
            ack.service_wait_us = reader.u32()?;
            ack.key_epochs = KeyEpochs::from_bits(reader.u16()?);
        }
        if has_reject {
            ack.reject = Some(Reject {
                index: reader.term_or_index()?,
                hint: reader.term_or_index()?,
                hint_term: reader.term_or_index()?,
            });
        }
        if has_arrived {
            ack.arrived = reader.term_or_index()?;
            if ack.arrived == 0 {
                return Err(MessageError::BadValue(
                    "index of an Append that has arrived",
                ));
            }
        }
        if has_disk_size {
            ack.disk_size = Some(reader.u64()?);
        }
        Ok(ack)
    }
}
