use super::{MessageError, Reader, Writer};
use crate::Format;
use crate::id::{LogIndex, Term};

// Lengths in bytes.
const FIXED_LEN: usize = 54;
const WAITS_LEN: usize = 2 * 4;
const REJECT_LEN: usize = 3 * 8;

// The first byte is 0, 1 for a Heartbeat reply or 2 for a reply to its unicast copy, plus this
// flag.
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
    /// The highest index for which the follower has accepted an Append in this term, *verified(T)*
    /// in docs/reference/glossary.md. The leader sends its persisted index.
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
    pub of_copy: bool,
    /// Recent mean wait of entries for the disk, in microseconds. Heartbeat replies only.
    pub disk_wait_us: u32,
    /// Recent mean wait of entries for the service, in microseconds. Heartbeat replies only.
    pub service_wait_us: u32,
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
            len += WAITS_LEN;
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
    pub fn emit(&self, to: &mut Writer) {
        let mut reply_kind = u8::from(self.heartbeat) + u8::from(self.of_copy);
        if self.disk_size.is_some() {
            reply_kind |= HAS_DISK_SIZE;
        }
        to.u8(reply_kind);

        let mut flags = (self.format.number() - 1) << FORMAT_SHIFT;
        if self.reject.is_some() {
            flags |= HAS_REJECT;
        }
        if self.arrived > 0 {
            flags |= HAS_ARRIVED;
        }
        to.u8(flags);

        for number in [self.matched, self.applied, self.commit, self.arm] {
            to.u64(number);
        }
        to.u32(self.version);
        if self.arm != 0 {
            to.u64(self.epoch);
            to.u64(self.tag);
        } else {
            to.u64(self.clock);
            to.u64(self.fingerprint);
        }

        if self.heartbeat {
            to.u32(self.disk_wait_us);
            to.u32(self.service_wait_us);
        }
        if let Some(reject) = self.reject {
            for number in [reject.index, reject.hint, reject.hint_term] {
                to.u64(number);
            }
        }
        if self.arrived > 0 {
            to.u64(self.arrived);
        }
        if let Some(size) = self.disk_size {
            to.u64(size);
        }
    }

    /// Parses the fields.
    ///
    /// # Errors
    /// If a field is missing or invalid.
    pub fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let first = from.u8()?;
        let reply_kind = first & !HAS_DISK_SIZE;
        let has_disk_size = first & HAS_DISK_SIZE != 0;
        if reply_kind > 2 || (reply_kind == 0 && has_disk_size) {
            return Err(MessageError::BadValue("heartbeat"));
        }
        let heartbeat = reply_kind > 0;
        let of_copy = reply_kind == 2;

        let flags = from.u8()?;
        let format =
            Format::new((flags >> FORMAT_SHIFT) + 1).expect("any six bits are a valid format");
        let rejects = flags & HAS_REJECT != 0;
        let has_arrived = flags & HAS_ARRIVED != 0;

        let mut ack = Self {
            matched: from.number()?,
            applied: from.number()?,
            commit: from.number()?,
            arm: from.u64()?,
            version: from.u32()?,
            format,
            heartbeat,
            of_copy,
            ..Self::default()
        };

        if ack.arm != 0 {
            if heartbeat || rejects || has_arrived {
                return Err(MessageError::BadValue("acknowledgement with an arm id"));
            }
            ack.epoch = from.u64()?;
            ack.tag = from.u64()?;
        } else {
            ack.clock = from.u64()?;
            ack.fingerprint = from.u64()?;
        }

        if heartbeat {
            ack.disk_wait_us = from.u32()?;
            ack.service_wait_us = from.u32()?;
        }
        if rejects {
            ack.reject = Some(Reject {
                index: from.number()?,
                hint: from.number()?,
                hint_term: from.number()?,
            });
        }
        if has_arrived {
            ack.arrived = from.number()?;
            if ack.arrived == 0 {
                return Err(MessageError::BadValue(
                    "index of an Append that has arrived",
                ));
            }
        }
        if has_disk_size {
            ack.disk_size = Some(from.u64()?);
        }
        Ok(ack)
    }
}
