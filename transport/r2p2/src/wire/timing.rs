//! The extension *timing*, which carries the signals of congestion control
//! (docs/internals/protocol/flow-control.md).

use std::fmt;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::MessageType;
use super::extension::timing_offset;
use super::packet::field;
use crate::Instant;

/// A congestion signal, similar to ECN. It says that a message has waited in a persistent queue,
/// and roughly how long the delay of that queue is.
///
/// The value has 6 bits, so that it fits in the flags of a log entry. The scale is logarithmic:
/// each increment multiplies the delay by √2.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Mark(u8);

/// `ROOTS[n]` is the square root of 2^n, rounded down. The table converts a `Mark`, a queueing
/// delay on a logarithmic scale, to microseconds.
const ROOTS: [u32; 64] = {
    let mut roots = [0; 64];
    let mut step = 0;
    while step < roots.len() {
        roots[step] = (1_u64 << step).isqrt() as u32;
        step += 1;
    }
    roots
};

impl Mark {
    /// The congestion mark of a request that has met no standing (persistent) queue.
    pub const NONE: Self = Self(0);

    /// Returns the congestion mark for a queue whose delay exceeds the target delay by `excess`.
    /// `None` gives the value for no congestion.
    #[inline]
    pub fn of(excess: Option<Duration>) -> Self {
        excess.map_or(Self::NONE, |excess| {
            let micros = excess.as_micros().clamp(1, 1 << 31) as u64;
            Self(1 + (micros * micros).ilog2() as u8)
        })
    }

    /// Returns the queueing delay in excess of the target delay that this congestion signal
    /// reports, or `None` if it reports no queue.
    #[inline]
    pub fn excess(self) -> Option<Duration> {
        self.0
            .checked_sub(1)
            .map(|step| Duration::from_micros(ROOTS[usize::from(step)].into()))
    }

    /// Decodes a congestion mark from the lowest 6 bits of `bits`.
    pub const fn from_bits(bits: u8) -> Self {
        Self(bits & 0x3f)
    }

    /// Encodes this congestion mark as a number below 64, for the packet header.
    pub const fn to_bits(self) -> u8 {
        self.0
    }
}

/// The signs of overload that a client reports in the congestion [`Mark`] of a request. The servers
/// use these signs only to inform their operators.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Pressure {
    /// Whether the client has recently seen a persistent queue in the network. In a request, this
    /// flag is bit 0 of the header's congestion field.
    pub in_network: bool,
    /// Whether the client's latest operation waited for a long time inside the client before it was
    /// sent. In a request, this flag is bit 1 of the header's congestion field.
    pub in_client: bool,
}

impl From<Pressure> for Mark {
    fn from(pressure: Pressure) -> Self {
        Self(u8::from(pressure.in_network) | u8::from(pressure.in_client) << 1)
    }
}

impl From<Mark> for Pressure {
    fn from(mark: Mark) -> Self {
        Self {
            in_network: mark.0 & 1 != 0,
            in_client: mark.0 & 2 != 0,
        }
    }
}

/// Number of low bits of `Timing::micros` that, in a response, contain the time that the request
/// has spent in the server.
const HELD_BITS: u32 = 26;
const HELD_MAX: u32 = (1 << HELD_BITS) - 1;

/// Header extension with the signals of congestion control, such as the client's remaining timeout
/// or the time spent in the server. It is in the first packet of a request and of its response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// In a request, the time in µs until the client gives up. In a response, the low 26 bits give
    /// the time that the request [spent in the server](Self::held). The high 6 bits then give the
    /// server's [load](Self::load).
    pub micros: u32,
    /// Congestion signal. In a request, it is the client's [`Pressure`]: whether its operations are
    /// queueing in the network or in the client. In a response, it is the length of any persistent
    /// queue that the request met in the servers.
    pub mark: Mark,
}

impl Timing {
    /// Creates the timing header extension for a request. `left` is the time until the client gives
    /// up, and is capped at 71 minutes.
    #[inline]
    pub fn of_request(left: Duration, pressure: Pressure) -> Self {
        Self {
            micros: u32::try_from(left.as_micros()).unwrap_or(u32::MAX),
            mark: pressure.into(),
        }
    }

    /// Returns the timing of the response to a request that arrived at `arrived`. The value is
    /// complete only after [`stamp`] has added the time of the response's departure.
    #[inline]
    pub const fn of_response(arrived: Instant, mark: Mark) -> Self {
        Self {
            micros: micros_of(arrived).wrapping_neg(),
            mark,
        }
    }

    /// Returns the time until the client of a request gives up.
    #[inline]
    pub const fn left(self) -> Duration {
        Duration::from_micros(self.micros as u64)
    }

    /// Returns the time for which the server of a response has held the request, from its first
    /// packet on. More than 67 s count as 67 s.
    #[inline]
    pub const fn held(self) -> Duration {
        Duration::from_micros((self.micros & HELD_MAX) as u64)
    }

    /// Returns the load that the server reports in a response: roughly the time for which datagrams
    /// of clients have lately queued in its sockets.
    #[inline]
    pub fn load(self) -> Duration {
        Mark::from_bits((self.micros >> HELD_BITS) as u8)
            .excess()
            .unwrap_or_default()
    }
}

impl fmt::Display for Timing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "timing {} µs", self.micros)?;
        self.mark.excess().map_or(Ok(()), |excess| {
            write!(f, " queue {} µs", excess.as_micros())
        })
    }
}

/// Completes the [`Timing`] of a response with its departure time `now` and the server's `load`.
/// Returns any other packet unchanged.
///
/// The I/O layer calls this once for each packet to a client, as late as possible. The code that
/// builds a response reads no clock, so it cannot know how long execution and batching have delayed
/// the response.
#[inline]
pub fn stamp(now: Instant, load: Mark, packet: Bytes) -> Bytes {
    let Some(at) = response_header(&packet).and_then(timing_offset) else {
        return packet;
    };
    let mut packet = BytesMut::from(packet);
    if let Some(micros) = packet[at..].first_chunk_mut() {
        let held = u32::from_be_bytes(*micros)
            .wrapping_add(micros_of(now))
            .min(HELD_MAX);
        *micros = (u32::from(load.0) << HELD_BITS | held).to_be_bytes();
    }
    packet.freeze()
}

/// Returns the header of `packet` if it is a response. This server has written the packet, so it
/// needs no validation.
#[inline]
fn response_header(packet: &[u8]) -> Option<&[u8]> {
    if packet.get(field::TYPE_POLICY)? >> 4 != MessageType::Response as u8 {
        return None;
    }
    packet.get(..packet[field::HEADER_SIZE].into())
}

/// Returns the lowest 32 bits of a time in µs.
const fn micros_of(time: Instant) -> u32 {
    (time.as_nanos() / 1000) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::write_response;
    use crate::wire::{Extensions, Header, Packet, Session};

    #[test]
    fn a_mark_keeps_its_excess_within_a_factor_of_one_and_a_half() {
        for micros in [1, 3, 700, 2000, 99_999, 1 << 31] {
            let mark = Mark::from_bits(Mark::of(Some(Duration::from_micros(micros))).to_bits());
            let kept = mark.excess().unwrap().as_micros() as u64;
            assert!(
                kept <= micros && kept * 3 >= micros * 2,
                "{micros} became {kept}"
            );
        }
        assert_eq!(Mark::of(Some(Duration::MAX)).to_bits(), 63);
        assert_eq!(
            (
                Mark::of(None).excess(),
                Mark::of(Some(Duration::ZERO)).to_bits()
            ),
            (None, 1)
        );
    }

    #[test]
    fn the_stamp_gives_the_time_since_the_arrival_also_when_the_microseconds_wrap() {
        let arrived = Instant::ZERO + Duration::from_micros(u64::from(u32::MAX) - 5);
        let session = Some(Session {
            client: 1,
            seq: 2,
            first_unacked: 2,
        });
        let timing = Some(Timing::of_response(arrived, Mark::NONE));
        let mut stamped = Vec::new();
        write_response(
            7,
            Extensions {
                session,
                timing,
                ..Extensions::default()
            },
            &[0xd; 200],
            150,
            &mut |packet| {
                let packet = stamp(arrived + Duration::from_micros(70), Mark::NONE, packet);
                let packet = Packet::new_checked(&packet[..]).unwrap();
                assert!(packet.payload().iter().all(|byte| *byte == 0xd));
                stamped.push(
                    Header::parse(&packet)
                        .unwrap()
                        .extensions
                        .timing
                        .map(|timing| timing.micros),
                );
            },
        )
        .unwrap();
        assert_eq!(stamped, [Some(70), None]);
    }
}
