//! Incomplete responses, and the pulls with which the client requests their packets
//! (docs/internals/protocol/wire.md#multi-packet-messages).
//!
//! A *download* tracks one response to an operation. It asks for the missing packets in *passes*
//! from the first to the last. So all missing packets before its cursor are in flight or lost, and
//! it needs no state for each packet. When no packet arrives for a timeout, the next pass begins.
//!
//! The reassembler knows which packets are missing, and `Congestion` how many may be in flight.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::client::congestion::{Congestion, Flight};
use crate::client::context::Context;
use crate::client::ids::RequestId;
use crate::client::outcome::Target;
use crate::message::{MessageHead, write_packets};
use crate::reassembly::Reassembler;
use crate::wire::{Extensions, Header, Mark, MessageType, Policy, Pull, UNASKED_PACKETS};
use crate::{Address, Instant};

/// Number of successive passes (rounds of requests for a response's missing packets) that bring no
/// packet, after which the client gives the download up.
const FRUITLESS_PASSES_MAX: u32 = 2;

/// The multi-packet responses that a client is receiving. Older operations get their packets first.
#[derive(Debug, Default)]
pub(crate) struct Downloads {
    by_request: BTreeMap<RequestId, Download>,
    /// Number of requested packets in flight for all responses: the sum of [`Download::pulled`].
    pulled: usize,
}

#[derive(Debug)]
struct Download {
    from: Address,
    /// Header of any packet of the response.
    header: Header,
    /// Arrival time of the first packet of the response.
    began: Instant,
    /// Last time at which a new packet of the response arrived, or the client requested packets of
    /// it.
    active: Instant,
    /// Whether a packet of this response had a congestion mark, which says that the request met a
    /// standing queue in the server.
    is_marked: bool,
    cursor: u16,
    /// Number of packets at the start of the response that the server sends without being asked. It
    /// is reset to 0 when the download stalls and the client starts over to request all missing
    /// packets.
    unasked: u16,
    /// Number of response packets requested in the client's current pass over the missing packets,
    /// plus those that the server delivered without being asked.
    asked: usize,
    /// Number of packets that the client has requested in the current pass over the missing
    /// packets, and that have not arrived.
    pulled: usize,
    /// Number of requested packets that have arrived since the last [`Flight`] was reported to
    /// congestion control.
    arrived: usize,
    /// The pull (request for packets) whose round trip is being measured: the number of its first
    /// packet, and the time at which it was sent.
    timed: Option<(u16, Instant)>,
    /// Number of passes over the missing packets that have begun since a new packet last arrived.
    fruitless: u32,
}

/// The state of the reception of a multi-packet reply, at the moment when the operation's
/// retransmission timer fires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Progress {
    /// Packets of the multi-packet reply are arriving, or the client waits for room in the
    /// congestion window to request more. The operation's timer is due again after this time.
    Moving(Duration),
    /// No packet of the multi-packet reply has arrived for a whole timeout. `pass` describes the
    /// packets requested in the current round, and `lost` is how many of them are missing. The
    /// client starts requesting those again, and the timer next fires after `wait`.
    Stalled {
        pass: Flight,
        lost: usize,
        wait: Duration,
    },
    /// The client is no longer fetching the packets of a long reply to this request. Only a
    /// retransmission of the request can bring a reply.
    Ended,
}

impl Downloads {
    /// Returns the number of packets that the client has requested from servers and that are still
    /// in flight.
    pub(super) const fn pulled(&self) -> usize {
        self.pulled
    }

    /// Returns whether no response is incomplete.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.by_request.is_empty()
    }

    /// Returns when the first packet of the response to request `id` arrived, if that response has
    /// several packets.
    #[inline]
    pub(crate) fn began(&self, id: RequestId) -> Option<Instant> {
        self.by_request.get(&id).map(|download| download.began)
    }

    /// Returns whether the response to request `id` reports a persistent queue in the server. If
    /// so, the client's requests for the remaining packets of that response are delayed by the same
    /// queue. Requesting fewer packets at a time would not reduce that delay.
    pub(super) fn is_marked(&self, id: RequestId) -> bool {
        self.by_request
            .get(&id)
            .is_some_and(|download| download.is_marked)
    }

    /// Records the arrival of a new packet of a multi-packet response that is still incomplete.
    /// Used only for operations that belong to a session. About once per round trip, returns a
    /// sample for congestion control that covers the packets received since the previous sample.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        id: RequestId,
        from: Address,
        header: &Header,
    ) -> Option<Flight> {
        let is_same = |download: &Download| {
            (download.from, download.header.extensions.entry_index)
                == (from, header.extensions.entry_index)
        };
        // Several nodes may answer. The first one is followed for as long as it delivers.
        match self.by_request.get(&id) {
            Some(download) if is_same(download) => {}
            Some(download) if download.fruitless == 0 => return None,
            _ => {
                self.remove(id);
                self.by_request
                    .insert(id, Download::new(now, from, *header));
            }
        }
        let download = self.by_request.get_mut(&id)?;
        (download.active, download.fruitless) = (now, 0);
        let packet = if header.first { 0 } else { header.order };
        download.is_marked |= header
            .extensions
            .timing
            .is_some_and(|timing| timing.mark != Mark::NONE);
        download.asked += usize::from(packet < download.unasked);
        if (download.unasked..download.cursor).contains(&packet) && download.pulled > 0 {
            (download.pulled, download.arrived, self.pulled) =
                (download.pulled - 1, download.arrived + 1, self.pulled - 1);
        }
        let (_, sent) = download
            .timed
            .take_if(|(first, _)| (*first..download.cursor).contains(&packet))?;
        Some(Flight {
            sent,
            packets: std::mem::take(&mut download.arrived),
        })
    }

    /// Requests missing packets of incomplete responses from the servers, while the congestion
    /// window has room.
    pub(super) fn send_pulls(
        &mut self,
        now: Instant,
        congestion: &mut Congestion,
        cx: &mut Context,
    ) {
        while let room @ 1.. = congestion.room_to_pull(now, self.pulled)
            && let Some((server, response, pull)) = self.next_pull(now, room, &cx.reassembler)
        {
            let Extensions {
                session,
                entry_index,
                cluster,
                ..
            } = response.extensions;
            let extensions = Extensions {
                session,
                entry_index,
                cluster,
                ..Extensions::default()
            };
            let head = MessageHead {
                kind: MessageType::Request,
                policy: Policy::Fixed,
                rid: response.rid,
                extensions,
            };
            let mut emit = |packet| cx.output.send(Target::Address(server), packet);
            let written = write_packets(&head, &pull.emit(), cx.config.packet_max, &mut emit);
            cx.counters.pulls_sent += u64::from(written.is_ok());
        }
    }

    /// Prepares the next `Pull`, a message that asks a server for at most `room` missing packets of
    /// a response. Returns the server's address, a packet header of that response, and the `Pull`.
    /// Returns `None` if there is nothing to ask for.
    fn next_pull(
        &mut self,
        now: Instant,
        room: usize,
        reassembler: &Reassembler,
    ) -> Option<(Address, Header, Pull)> {
        self.by_request.values_mut().find_map(|download| {
            let pull = Pull::of(download.missing(reassembler)?.take(room))?;
            let first = pull.packets().next()?;
            let last = pull.packets().next_back()?;
            let count = pull.packets().count();
            // In the first round trip of a later pass, a packet may answer an earlier pull.
            if download.fruitless == 0 {
                download.timed.get_or_insert((first, now));
            }
            (download.cursor, download.active, download.asked) =
                (last.saturating_add(1), now, download.asked + count);
            (download.pulled, self.pulled) = (download.pulled + count, self.pulled + count);
            Some((download.from, download.header, pull))
        })
    }

    /// Checks whether the multi-packet response to the request `id` is still arriving, after the
    /// request's timer has fired. Restarts or ends the download if it has stalled for longer than
    /// `wait`, the retransmission timeout. That limit doubles with each fruitless restart.
    pub(super) fn judge(
        &mut self,
        now: Instant,
        id: RequestId,
        wait: Duration,
        reassembler: &mut Reassembler,
    ) -> Progress {
        let Some(download) = self.by_request.get_mut(&id) else {
            return Progress::Ended;
        };
        reassembler.renew(now, download.from, &download.header);
        let wait = wait * (1 << download.fruitless);
        let idle = now.since(download.active);
        match download
            .missing(reassembler)
            .map(|mut missing| missing.next().is_some())
        {
            Some(true) if download.pulled == 0 => return Progress::Moving(wait),
            Some(_) if idle < wait => return Progress::Moving(wait - idle),
            Some(_) if download.fruitless < FRUITLESS_PASSES_MAX => {
                let asked = reassembler
                    .arrived(download.from, &download.header)
                    .map(|arrived| arrived.missing(0))
                    .into_iter()
                    .flatten();
                let lost = asked.take_while(|packet| *packet < download.cursor).count();
                let pass = Flight {
                    sent: download.active,
                    packets: std::mem::take(&mut download.asked),
                };
                self.pulled -= std::mem::take(&mut download.pulled);
                (download.cursor, download.unasked, download.timed) = (0, 0, None);
                download.fruitless += 1;
                return Progress::Stalled {
                    pass,
                    lost,
                    wait: wait * 2,
                };
            }
            _ => {}
        }
        self.remove(id);
        Progress::Ended
    }

    /// Ends the download of an operation, if it has one.
    #[inline]
    pub(super) fn remove(&mut self, id: RequestId) {
        self.pulled -= self
            .by_request
            .remove(&id)
            .map_or(0, |download| download.pulled);
    }

    /// Checks the invariants of the multi-packet replies that are being received. The count of
    /// requested packets in flight must equal the sum over these replies. `is_outstanding` must be
    /// true for the request of each reply.
    pub(super) fn check(&self, is_outstanding: impl Fn(RequestId) -> bool) -> Result<(), String> {
        let pulled: usize = self
            .by_request
            .values()
            .map(|download| download.pulled)
            .sum();
        invariant!(
            pulled == self.pulled,
            "{pulled} pulled packets count as {}",
            self.pulled
        );
        invariant!(
            self.by_request.keys().all(|id| is_outstanding(*id)),
            "a download outlives its operation"
        );
        Ok(())
    }
}

impl Download {
    const fn new(now: Instant, from: Address, header: Header) -> Self {
        let cursor = UNASKED_PACKETS;
        let unasked = UNASKED_PACKETS;
        Self {
            from,
            header,
            began: now,
            active: now,
            is_marked: false,
            cursor,
            unasked,
            asked: 0,
            pulled: 0,
            arrived: 0,
            timed: None,
            fruitless: 0,
        }
    }

    /// Returns the numbers of the missing packets that the current pass over the response has not
    /// requested yet. `None` if the reassembler has dropped the response.
    fn missing<'a>(
        &self,
        reassembler: &'a Reassembler,
    ) -> Option<impl Iterator<Item = u16> + use<'a>> {
        Some(
            reassembler
                .arrived(self.from, &self.header)?
                .missing(self.cursor),
        )
    }
}
