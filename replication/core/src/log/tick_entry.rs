//! Tick entries (docs/internals/protocol/services.md#timers).

use bytes::{Buf, BufMut, Bytes};
use hovercraft_multicast::message::NUMBER_MAX;
use r2p2::Address;

use crate::service::{SessionEnd, UnixTime};

/// Maximum number of session updates per entry, chosen so that it fits in one peer message.
pub const UPDATES_MAX: usize = 256;

/// The body of a tick entry. Even an empty tick advances log time, which expires sessions.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TickEntry {
    /// A correction to the time of day, given as the Unix time at log time 0.
    pub clock: Option<UnixTime>,
    /// Whether an operator has allowed `clock` to move the time of day backwards.
    pub may_go_back: bool,
    /// How many due timers fire with this entry, at most [`Self::TIMERS_MAX`]. No other kind of
    /// entry fires any.
    pub timers_max: u16,
    /// At most [`UPDATES_MAX`] updates, strictly ordered by session id and then client key.
    pub updates: Vec<SessionUpdate>,
}

/// A client's keep-alive, event acknowledgement or session end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionUpdate {
    /// Id of the session.
    pub client: u64,
    /// The sender's client key, or 0. The update is ignored unless this key owns the session.
    pub key: u64,
    /// The epoch of that key, in which the reply and later events are sealed.
    pub key_epoch: u8,
    /// The client has consumed all events up to this number.
    pub acknowledged: u64,
    /// Set if the update ends the session: `Expired` if the client abandons it, otherwise `Closed`.
    pub end: Option<SessionEnd>,
    /// Where to send the reply and later events.
    pub address: Address,
    /// The request id, echoed in the reply.
    pub rid: u16,
    /// The client's 31-bit number for this update, echoed in the reply.
    pub number: u32,
}

/// The values of [`SessionUpdate::end`], indexed by their encoding in entries and client requests.
pub(crate) const END_CODES: [Option<SessionEnd>; 3] =
    [None, Some(SessionEnd::Closed), Some(SessionEnd::Expired)];

const GOES_BACK_BIT: u64 = 1 << 63;

const HEAD_LEN: usize = 10;
const UPDATE_LEN: usize = 50;

impl TickEntry {
    /// The most timers that one entry can fire.
    pub const TIMERS_MAX: u16 = 1024;

    /// Encodes the contents, in network byte order.
    pub fn emit(&self) -> Bytes {
        let mut clock_word = self.clock.unwrap_or_default().as_nanos();
        if self.may_go_back {
            clock_word |= GOES_BACK_BIT;
        }

        let mut buf = Vec::with_capacity(HEAD_LEN + self.updates.len() * UPDATE_LEN);
        buf.put_u64(clock_word);
        buf.put_u16(self.timers_max);
        for update in &self.updates {
            let end_code = END_CODES.iter().position(|end| *end == update.end);
            buf.put_u64(update.client);
            buf.put_u64(update.acknowledged);
            buf.put_slice(&update.address.ipv6().octets());
            buf.put_u16(update.address.port());
            buf.put_u16(update.rid);
            buf.put_u32(update.number);
            buf.put_u64(update.key);
            buf.put_u8(update.key_epoch);
            buf.put_u8(end_code.unwrap_or_default() as u8);
        }

        verify!(
            Self::parse(&buf).is_none_or(|parsed| parsed.updates == self.updates),
            "the encoding has all updates"
        );
        buf.into()
    }

    /// Decodes and validates untrusted bytes.
    pub fn parse(mut bytes: &[u8]) -> Option<Self> {
        let clock_word = bytes.try_get_u64().ok()?;
        let clock = match clock_word & !GOES_BACK_BIT {
            0 => None,
            nanos => Some(UnixTime::from_nanos(nanos)),
        };
        let goes_back = clock_word & GOES_BACK_BIT != 0;
        let timers_max = bytes.try_get_u16().ok()?;

        let (updates, rest) = bytes.as_chunks::<UPDATE_LEN>();
        if !rest.is_empty() || updates.len() > UPDATES_MAX || timers_max > Self::TIMERS_MAX {
            return None;
        }
        let updates = updates
            .iter()
            .map(|bytes| SessionUpdate::parse(bytes))
            .collect::<Option<Vec<_>>>()?;
        if !updates.is_sorted_by(|a, b| (a.client, a.key) < (b.client, b.key)) {
            return None;
        }

        Some(Self {
            clock,
            may_go_back: goes_back,
            timers_max,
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
        let key = bytes.try_get_u64().ok()?;
        let key_epoch = bytes.try_get_u8().ok()?;
        let end = *END_CODES.get(usize::from(bytes.try_get_u8().ok()?))?;
        if client == 0 || client.max(acknowledged) >= NUMBER_MAX {
            return None;
        }

        Some(Self {
            client,
            key,
            key_epoch,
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
            key: u64::MAX - 7,
            key_epoch: 2,
            acknowledged: 3,
            end: END_CODES[client as usize % 3],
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
            may_go_back: true,
            timers_max: TickEntry::TIMERS_MAX,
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

    #[test]
    fn too_many_timers_are_refused() {
        let tick_entry = TickEntry {
            timers_max: TickEntry::TIMERS_MAX + 1,
            ..TickEntry::default()
        };
        assert_eq!(TickEntry::parse(&tick_entry.emit()), None);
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
