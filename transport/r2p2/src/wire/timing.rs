use std::fmt;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::MessageType;
use super::extension::timing_offset;
use super::packet::field;
use crate::Instant;

/// An ECN-like congestion signal that gives the approximate delay of a standing queue.
///
/// It takes 6 bits, to fit in a log entry's flags. Each step multiplies the delay by √2.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Mark(u8);

/// `ROOTS[n]` is ⌊√(2^n)⌋, for converting a `Mark` to microseconds.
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
    /// No standing queue.
    pub const NONE: Self = Self(0);

    /// Encodes a queueing delay in excess of the target.
    #[inline]
    pub fn of(excess: Option<Duration>) -> Self {
        let Some(excess) = excess else {
            return Self::NONE;
        };
        let micros = excess.as_micros().clamp(1, 1 << 31) as u64;
        Self(1 + (micros * micros).ilog2() as u8)
    }

    /// Returns the queueing delay in excess of the target, if any.
    #[inline]
    pub fn excess(self) -> Option<Duration> {
        let step = self.0.checked_sub(1)?;
        Some(Duration::from_micros(ROOTS[usize::from(step)].into()))
    }

    /// Decodes the low 6 bits of `bits`.
    pub const fn from_bits(bits: u8) -> Self {
        Self(bits & 0x3f)
    }

    /// Encodes the mark in 6 bits.
    pub const fn to_bits(self) -> u8 {
        self.0
    }
}

/// Signs of overload that a client reports in a request's [`Mark`]. Only used for monitoring.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Pressure {
    /// Bit 0: the client recently saw a standing queue in the network.
    pub in_network: bool,
    /// Bit 1: the latest operation was queued in the client for a long time.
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

const HELD_BITS: u32 = 26;
const HELD_MAX: u32 = (1 << HELD_BITS) - 1;

/// The extension that carries congestion signals. See docs/internals/protocol/flow-control.md.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// In a request, the time [left](Self::left). In a response, the [hold time](Self::held) (low
    /// 26 bits) and the [load](Self::load) (high 6 bits).
    pub micros: u32,
    /// In a request, the client's [`Pressure`] and [`Retry`](super::Retry). In a response, the
    /// standing queue that the request met in the servers.
    pub mark: Mark,
}

impl Timing {
    /// Creates a request's timing. `left` saturates at 71 minutes.
    #[inline]
    pub fn of_request(left: Duration, pressure: Pressure) -> Self {
        Self {
            micros: u32::try_from(left.as_micros()).unwrap_or(u32::MAX),
            mark: pressure.into(),
        }
    }

    /// Creates a response's timing, which [`stamp`] must complete on departure.
    #[inline]
    pub const fn of_response(arrived: Instant, mark: Mark) -> Self {
        Self {
            micros: wrapping_micros(arrived).wrapping_neg(),
            mark,
        }
    }

    /// Returns the time until the client abandons the request.
    #[inline]
    pub const fn left(self) -> Duration {
        Duration::from_micros(self.micros as u64)
    }

    /// Returns how long the server held the request since its first packet, saturating at 67 s.
    #[inline]
    pub const fn held(self) -> Duration {
        Duration::from_micros((self.micros & HELD_MAX) as u64)
    }

    /// Returns the approximate recent queueing delay in the server's client sockets.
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
        if let Some(excess) = self.mark.excess() {
            write!(f, " queue {} µs", excess.as_micros())?;
        }
        Ok(())
    }
}

/// Completes a response's [`Timing`] with the departure time and `load`. Other packets are returned
/// unchanged.
///
/// Call this once per packet, as late as possible. The code that builds responses has no clock, so
/// it can't account for execution and batching delays.
#[inline]
pub fn stamp(now: Instant, load: Mark, packet: Bytes) -> Bytes {
    let Some(offset) = response_header(&packet).and_then(timing_offset) else {
        return packet;
    };

    let mut packet = BytesMut::from(packet);
    if let Some(micros) = packet[offset..].first_chunk_mut() {
        // The field holds the negated arrival time, so adding `now` yields the hold time.
        let held = u32::from_be_bytes(*micros)
            .wrapping_add(wrapping_micros(now))
            .min(HELD_MAX);
        *micros = (u32::from(load.0) << HELD_BITS | held).to_be_bytes();
    }
    packet.freeze()
}

/// Returns the header of `packet` if it is a response.
///
/// We wrote the packet ourselves, so it needs no validation.
#[inline]
fn response_header(packet: &[u8]) -> Option<&[u8]> {
    if packet.get(field::TYPE_POLICY)? >> 4 != MessageType::Response as u8 {
        return None;
    }
    packet.get(..packet[field::HEADER_SIZE].into())
}

const fn wrapping_micros(time: Instant) -> u32 {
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
