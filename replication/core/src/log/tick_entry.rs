//! The contents of a tick entry: an entry without a request, with which the leader advances time
//! and maintains sessions (docs/internals/protocol/services.md#timers).

use bytes::{Buf, BufMut, Bytes};
use hovercraft_multicast::message::NUMBER_MAX;
use r2p2::Address;

use crate::service::{SessionEnd, UnixTime};

/// Maximum number of client session updates, such as keep-alives, in one log entry. An entry with
/// that many still fits in a message between nodes.
pub const UPDATES_MAX: usize = 256;

/// The contents of a tick entry (a log entry without a request). Even an empty one carries the
/// leader's timestamp, which advances the replicated clock so that timers fire and sessions expire.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TickEntry {
    /// A correction of the cluster's time of day: the Unix time that corresponds to 0 on the
    /// monotonic clock that timestamps log entries. `None` if this entry makes no correction.
    pub clock: Option<UnixTime>,
    /// Whether an operator has allowed the correction in `clock` to set the cluster's time of day
    /// back.
    pub goes_back: bool,
    /// Clients' keep-alives, acknowledgements and session ends; at most [`UPDATES_MAX`]. They are
    /// strictly sorted by session id, and then by the id of the client's authentication key.
    pub updates: Vec<SessionUpdate>,
}

/// A client keeps its session alive, acknowledges messages, or ends the session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionUpdate {
    /// Id of the session.
    pub client: u64,
    /// Id of the authentication key with which the client has sent this update; 0 if no keys are
    /// used. The update takes effect only if that key owns the session.
    pub key: u32,
    /// The client's application has consumed all messages from the service up to this number.
    pub acknowledged: u64,
    /// The reason for the end of the session, as reported to the service; `None` if this update
    /// does not end the session. The reason is `Expired` if the client abandons the session, and
    /// otherwise `Closed`.
    pub end: Option<SessionEnd>,
    /// Address of the client, to which the reply and later messages are sent.
    pub address: Address,
    /// The client's request id, repeated in the reply.
    pub rid: u16,
    /// The number that the client gave to this session update (a keep-alive, acknowledgement or end
    /// of session). It has 31 bits, and is repeated in the reply.
    pub number: u32,
}

/// The possible values of [`SessionUpdate::end`], which says whether and why a session ends. A
/// value's index in this array is its encoding, both in log entries and in the requests of clients.
pub(crate) const ENDS: [Option<SessionEnd>; 3] =
    [None, Some(SessionEnd::Closed), Some(SessionEnd::Expired)];

/// Flag in the encoded wall-clock time of a tick entry (a log entry that advances time). It is the
/// highest bit, and stores [`TickEntry::goes_back`].
const GOES_BACK: u64 = 1 << 63;

const HEAD_LEN: usize = 8;
const UPDATE_LEN: usize = 45;

impl TickEntry {
    /// Encodes the contents, in network byte order.
    pub fn emit(&self) -> Bytes {
        let mut to = Vec::with_capacity(HEAD_LEN + self.updates.len() * UPDATE_LEN);
        to.put_u64(
            self.clock.unwrap_or_default().as_nanos() | if self.goes_back { GOES_BACK } else { 0 },
        );
        for update in &self.updates {
            to.put_u64(update.client);
            to.put_u64(update.acknowledged);
            to.put_slice(&update.address.ipv6().octets());
            to.put_u16(update.address.port());
            to.put_u16(update.rid);
            to.put_u32(update.number);
            to.put_u32(update.key);
            to.put_u8(
                ENDS.iter()
                    .position(|end| *end == update.end)
                    .unwrap_or_default() as u8,
            );
        }
        verify!(
            Self::parse(&to).is_none_or(|parsed| parsed.updates == self.updates),
            "the encoding has all updates"
        );
        to.into()
    }

    /// Decodes the body of a tick entry, a log entry that carries the time and session updates
    /// instead of a request. Never panics. Returns `None` if a value is out of range, or the
    /// updates are not sorted.
    pub fn parse(mut bytes: &[u8]) -> Option<Self> {
        let head = bytes.try_get_u64().ok()?;
        let clock = Some(head & !GOES_BACK)
            .filter(|clock| *clock > 0)
            .map(UnixTime::from_nanos);
        let goes_back = head & GOES_BACK != 0;
        let (updates, rest) = bytes.as_chunks::<UPDATE_LEN>();
        if !rest.is_empty() || updates.len() > UPDATES_MAX {
            return None;
        }
        let updates = updates
            .iter()
            .map(|bytes| SessionUpdate::parse(bytes))
            .collect::<Option<Vec<_>>>()?;
        updates
            .is_sorted_by(|a, b| (a.client, a.key) < (b.client, b.key))
            .then_some(Self {
                clock,
                goes_back,
                updates,
            })
    }
}

impl SessionUpdate {
    fn parse(mut bytes: &[u8]) -> Option<Self> {
        let client = bytes.try_get_u64().ok()?;
        let acknowledged = bytes.try_get_u64().ok()?;
        let ip = bytes.try_get_u128().ok()?.into();
        let address = Address::v6(ip, bytes.try_get_u16().ok()?);
        let rid = bytes.try_get_u16().ok()?;
        let number = bytes.try_get_u32().ok()?;
        let key = bytes.try_get_u32().ok()?;
        let end = *ENDS.get(usize::from(bytes.try_get_u8().ok()?))?;
        let is_valid = client > 0 && client.max(acknowledged) < NUMBER_MAX;
        is_valid.then_some(Self {
            client,
            key,
            acknowledged,
            end,
            address,
            rid,
            number,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    fn update(client: u64) -> SessionUpdate {
        let address = Address::v4(Ipv4Addr::new(10, 0, 0, 7), 4000);
        SessionUpdate {
            client,
            key: 7,
            acknowledged: 3,
            end: ENDS[client as usize % 3],
            address,
            rid: 9,
            number: u32::MAX >> 1,
        }
    }

    #[test]
    fn contents_are_decoded_unchanged() {
        let clock = Some(UnixTime::from_nanos(1_800_000_000_000_000_000));
        let full = TickEntry {
            clock,
            goes_back: true,
            updates: (1..=UPDATES_MAX as u64).map(update).collect(),
        };
        for tick_entry in [full, TickEntry::default()] {
            assert_eq!(TickEntry::parse(&tick_entry.emit()), Some(tick_entry));
        }
    }

    #[test]
    fn too_many_unordered_and_unknown_updates_are_refused() {
        let parse = |clients: &[u64]| {
            let updates = clients.iter().map(|client| update(*client)).collect();
            TickEntry::parse(
                &TickEntry {
                    updates,
                    ..TickEntry::default()
                }
                .emit(),
            )
        };
        let many: Vec<u64> = (1..=UPDATES_MAX as u64 + 1).collect();
        assert!(parse(&many[1..]).is_some());
        for wrong in [&many[..], &[3, 2], &[2, 2], &[0], &[NUMBER_MAX]] {
            assert_eq!(parse(wrong), None);
        }
        let bytes = TickEntry {
            updates: vec![update(1)],
            ..TickEntry::default()
        }
        .emit();
        assert_eq!(TickEntry::parse(&bytes[..bytes.len() - 1]), None);
    }

    proptest! {
        #[test]
        fn any_bytes_are_safe(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            if let Some(tick_entry) = TickEntry::parse(&bytes) {
                prop_assert_eq!(tick_entry.emit(), bytes);
            }
        }
    }
}
