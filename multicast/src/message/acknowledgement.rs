//! AppendAck: acknowledgement of a member.

use super::{MessageError, Reader, Writer};
use crate::Format;
use crate::id::{LogIndex, Term};

/// A follower's reply to the leader's Append or Heartbeat. If `arm` is not 0, the message goes to
/// the aggregator instead, a process that merges acknowledgements. The leader acknowledges to the
/// aggregator too.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AppendAck {
    /// Highest log index for which the follower has accepted an Append in this term, which
    /// docs/reference/glossary.md calls verified(term). If the sender is the leader, this is the
    /// highest index that it has persisted.
    pub matched: LogIndex,
    /// Highest applied index.
    pub applied: LogIndex,
    /// Highest index known to be committed.
    pub commit: LogIndex,
    /// Id of the leader's current activation of the aggregator, the process that merges
    /// acknowledgements. It is copied from the Append, and is 0 if no aggregator is used.
    ///
    /// An acknowledgement with a nonzero id goes to the aggregator instead of the leader. Such an
    /// acknowledgement never answers a heartbeat or rejects an Append.
    pub arm: u64,
    /// Version number of the latest membership in the sender's log, committed or not. The
    /// aggregator, which merges acknowledgements, counts this one only towards that membership. The
    /// field is 0 if the message goes directly to the leader (`arm` is 0).
    pub epoch: u64,
    /// Authentication tag that proves to other members that the sender has acknowledged the log up
    /// to `matched`. The aggregator, which merges acknowledgements, passes the tag on but cannot
    /// forge it. The tag is 0 in a message to the leader (`arm` is 0), and in a cluster without
    /// authentication.
    pub tag: u64,
    /// The sender's time of day, in nanoseconds since 1970. The lowest bit is set if the sender's
    /// clock has jumped and the sender refuses to follow that jump. 0 in a message to the
    /// aggregator (`arm` is not 0).
    pub clock: u64,
    /// Version of the service in the sender's program; 0 if the message does not state it.
    pub version: u32,
    /// The newest format version for messages and files that the sender's program supports. This
    /// field is valid only if `fingerprint` is not 0.
    pub format: Format,
    /// Hash of the name, version and type schemas of the sender's service. It is 0 while the sender
    /// does not agree to a change of the service's version. It is also 0 in a message to the
    /// aggregator (`arm` is not 0).
    pub fingerprint: u64,
    /// Whether this message answers a Heartbeat. If so, the leader may retransmit a lost probe, an
    /// Append that tests where the follower's log matches its own.
    pub heartbeat: bool,
    /// Whether this message answers the unicast copy of a Heartbeat. It is set only if the follower
    /// has received no multicast Heartbeat since its previous reply.
    pub of_copy: bool,
    /// Mean time for which entries have lately waited for the sender's disk, in microseconds. Only
    /// the reply to a Heartbeat carries it.
    pub disk_wait_us: u32,
    /// Mean time for which entries have lately waited for the sender's service, in microseconds.
    /// Only the reply to a Heartbeat carries it.
    pub service_wait_us: u32,
    /// Size of the sender's file system in bytes, for the default quota. Only a durable node's
    /// reply to a Heartbeat carries it.
    pub disk_size: Option<u64>,
    /// Confirms receipt of an Append that the leader sent to help this follower catch up. The value
    /// is that Append's last log index, or 0 if none has arrived since the previous
    /// acknowledgement. The follower may not have appended the entries yet. Always 0 in a message
    /// to the aggregator, the process that merges acknowledgements.
    pub arrived: LogIndex,
    /// Set if the Append did not match the follower's log, or if entries before it are missing.
    pub reject: Option<Reject>,
}

/// Position at which an Append did not match.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reject {
    /// The `prev` index of the rejected Append.
    pub index: LogIndex,
    /// Index at which the follower's log may match the leader's, as a hint for where to retry after
    /// the rejected Append.
    pub hint: LogIndex,
    /// Term of the entry at the index `hint` in the follower's log.
    pub hint_term: Term,
}

impl AppendAck {
    /// Length in bytes of this acknowledgement's encoded fields, including the optional ones that
    /// are present.
    #[inline]
    pub fn encoded_len(&self) -> usize {
        let optional = [
            (self.heartbeat, 8),
            (self.reject.is_some(), 24),
            (self.arrived > 0, 8),
            (self.disk_size.is_some(), 8),
        ];
        54 + optional
            .iter()
            .map(|(is_present, len)| usize::from(*is_present) * len)
            .sum::<usize>()
    }

    /// Writes the fields.
    pub fn emit(&self, to: &mut Writer) {
        let heartbeat = u8::from(self.heartbeat) + u8::from(self.of_copy);
        to.u8(heartbeat + 8 * u8::from(self.disk_size.is_some()));
        to.u8(u8::from(self.reject.is_some())
            + 2 * u8::from(self.arrived > 0)
            + 4 * (self.format.number() - 1));
        for number in [self.matched, self.applied, self.commit, self.arm] {
            to.u64(number);
        }
        to.u32(self.version);
        to.u64(if self.arm != 0 {
            self.epoch
        } else {
            self.clock
        });
        to.u64(if self.arm != 0 {
            self.tag
        } else {
            self.fingerprint
        });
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

    /// Parses the fields of an `AppendAck` message from `from`.
    ///
    /// # Errors
    /// [`MessageError`] if a field is missing or invalid.
    pub fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let first = from.u8()?;
        let heartbeat = first & !8;
        let has_disk_size = first & 8 != 0;
        if heartbeat > 2 || heartbeat == 0 && has_disk_size {
            return Err(MessageError::BadValue("heartbeat"));
        }
        let (heartbeat, of_copy) = (heartbeat > 0, heartbeat == 2);
        let parts = from.u8()?;
        let format = Format::new(parts / 4 + 1).expect("six bits name a format");
        let rejects = parts & 1 != 0;
        let has_arrived = parts & 2 != 0;
        let mut ack = Self {
            matched: from.number()?,
            applied: from.number()?,
            commit: from.number()?,
            arm: from.u64()?,
            epoch: 0,
            tag: 0,
            clock: 0,
            version: from.u32()?,
            format,
            fingerprint: 0,
            heartbeat,
            of_copy,
            disk_wait_us: 0,
            service_wait_us: 0,
            disk_size: None,
            arrived: 0,
            reject: None,
        };
        if ack.arm != 0 {
            if heartbeat || rejects || has_arrived {
                return Err(MessageError::BadValue("acknowledgement with an arm id"));
            }
            (ack.epoch, ack.tag) = (from.u64()?, from.u64()?);
        } else {
            (ack.clock, ack.fingerprint) = (from.u64()?, from.u64()?);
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
