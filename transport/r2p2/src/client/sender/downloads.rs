//! A server sends only the first packets of a long response unasked. This module requests, or
//! *pulls*, the rest. See docs/internals/protocol/wire.md#multi-packet-messages.
//!
//! A *download* fetches one response in *passes*. Each pass moves a cursor from the first packet to
//! the last, and requests those that are missing. A missing packet before the cursor must be in
//! flight or lost, so the download needs no per-packet state.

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

const STALLED_PASSES_MAX: u32 = 2;
/// How long to wait for a server that reports our pulls as queued. Its disk may hang.
const QUEUED_MAX: Duration = Duration::from_secs(1);

/// Incomplete responses.
///
/// Older operations are served first.
#[derive(Debug, Default)]
pub(crate) struct Downloads {
    by_request: BTreeMap<RequestId, Download>,
    packets_in_flight: usize,
}

#[derive(Debug)]
struct Download {
    from: Address,
    header: Header,
    started_at: Instant,
    last_packet_at: Instant,
    last_activity_at: Instant,
    is_marked: bool,
    cursor: u16,
    /// Leading packets that the server sends unprompted. 0 after the first pass.
    unsolicited_packets: u16,
    packets_this_pass: usize,
    packets_in_flight: usize,
    received_since_sample: usize,
    timed_pull: Option<TimedPull>,
    stalled_passes: u32,
}

#[derive(Debug)]
struct TimedPull {
    first_packet: u16,
    sent_at: Instant,
}

/// The state of a download when its request's timer fires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DownloadState {
    /// Packets are arriving or waiting for window space. Check again after this long.
    Moving(Duration),
    /// `lost` packets of the last `pass` timed out, so a new pass starts. Check again after `wait`.
    Stalled {
        pass: Flight,
        lost: usize,
        wait: Duration,
    },
    /// There is no download, so the request must be retransmitted.
    Ended,
}

impl Downloads {
    pub(super) const fn packets_in_flight(&self) -> usize {
        self.packets_in_flight
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.by_request.is_empty()
    }

    #[inline]
    pub(crate) fn started_at(&self, id: RequestId) -> Option<Instant> {
        self.by_request.get(&id).map(|download| download.started_at)
    }

    /// Returns whether the server reported a standing queue. That queue delays pulls too, and
    /// pulling fewer packets wouldn't help.
    pub(super) fn is_marked(&self, id: RequestId) -> bool {
        self.by_request
            .get(&id)
            .is_some_and(|download| download.is_marked)
    }

    /// Starts a download if necessary. Returns a congestion sample about once per round trip.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        id: RequestId,
        from: Address,
        header: &Header,
    ) -> Option<Flight> {
        let is_same_response = |download: &Download| {
            download.from == from
                && download.header.extensions.entry_index == header.extensions.entry_index
        };
        // Several nodes may answer. Stick with the first for as long as it makes progress.
        match self.by_request.get(&id) {
            Some(download) if is_same_response(download) => {}
            Some(download) if download.stalled_passes == 0 => return None,
            _ => {
                self.remove(id);
                self.by_request
                    .insert(id, Download::new(now, from, *header));
            }
        }

        let download = self.by_request.get_mut(&id)?;
        download.last_activity_at = now;
        download.last_packet_at = now;
        download.stalled_passes = 0;
        download.is_marked |= header
            .extensions
            .timing
            .is_some_and(|timing| timing.mark != Mark::NONE);

        let packet = if header.first { 0 } else { header.order };
        if packet < download.unsolicited_packets {
            download.packets_this_pass += 1;
        } else if packet < download.cursor && download.packets_in_flight > 0 {
            download.packets_in_flight -= 1;
            download.received_since_sample += 1;
            self.packets_in_flight -= 1;
        }

        let timed = download
            .timed_pull
            .take_if(|timed| (timed.first_packet..download.cursor).contains(&packet))?;
        Some(Flight {
            sent_at: timed.sent_at,
            packets: std::mem::take(&mut download.received_since_sample),
        })
    }

    /// Allows another pass, because the server is only busy. Returns `false` if we've waited long
    /// enough.
    pub(super) fn on_pull_queued(&mut self, now: Instant, id: RequestId) -> bool {
        match self.by_request.get_mut(&id) {
            Some(download) if now.since(download.last_packet_at) < QUEUED_MAX => {
                download.stalled_passes = download.stalled_passes.min(STALLED_PASSES_MAX - 1);
                true
            }
            _ => false,
        }
    }

    pub(super) fn send_pulls(
        &mut self,
        now: Instant,
        congestion: &mut Congestion,
        cx: &mut Context,
    ) {
        while let allowance @ 1.. = congestion.pull_allowance(now, self.packets_in_flight)
            && let Some((server, response, pull)) = self.next_pull(now, allowance, &cx.reassembler)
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
            if written.is_ok() {
                cx.counters.pulls_sent += 1;
            }
        }
    }

    /// Returns the next pull of at most `packets_max` packets, with the server and response that it
    /// is for.
    fn next_pull(
        &mut self,
        now: Instant,
        packets_max: usize,
        reassembler: &Reassembler,
    ) -> Option<(Address, Header, Pull)> {
        self.by_request.values_mut().find_map(|download| {
            let pull = Pull::of(download.unpulled_packets(reassembler)?.take(packets_max))?;
            let first = pull.packets().next()?;
            let last = pull.packets().next_back()?;
            let count = pull.packets().count();

            // Don't time a repeated pass, because a packet could be answering an older pull.
            if download.stalled_passes == 0 {
                download.timed_pull.get_or_insert(TimedPull {
                    first_packet: first,
                    sent_at: now,
                });
            }
            download.cursor = last.saturating_add(1);
            download.last_activity_at = now;
            download.packets_this_pass += count;
            download.packets_in_flight += count;
            self.packets_in_flight += count;
            Some((download.from, download.header, pull))
        })
    }

    /// Restarts or abandons a download that has been idle for `wait`, which doubles with each
    /// fruitless pass.
    pub(super) fn check_progress(
        &mut self,
        now: Instant,
        id: RequestId,
        wait: Duration,
        reassembler: &mut Reassembler,
    ) -> DownloadState {
        let Some(download) = self.by_request.get_mut(&id) else {
            return DownloadState::Ended;
        };
        // A long reply on a slow link can take longer than the reassembler keeps a partial message.
        reassembler.renew(now, download.from, &download.header);

        let wait = wait * (1 << download.stalled_passes);
        let idle = now.since(download.last_activity_at);
        let has_unpulled = download
            .unpulled_packets(reassembler)
            .map(|mut missing| missing.next().is_some());
        match has_unpulled {
            // The download is only waiting for window space.
            Some(true) if download.packets_in_flight == 0 => DownloadState::Moving(wait),
            Some(_) if idle < wait => DownloadState::Moving(wait - idle),
            Some(_) if download.stalled_passes < STALLED_PASSES_MAX => {
                let lost = download.count_lost(reassembler);
                self.packets_in_flight -= download.packets_in_flight;
                DownloadState::Stalled {
                    pass: download.restart(),
                    lost,
                    wait: wait * 2,
                }
            }
            // The server may have died or evicted the reply, or our own reassembler has dropped it.
            // Retransmitting the request gets a new one.
            _ => {
                self.remove(id);
                DownloadState::Ended
            }
        }
    }

    #[inline]
    pub(super) fn remove(&mut self, id: RequestId) {
        if let Some(download) = self.by_request.remove(&id) {
            self.packets_in_flight -= download.packets_in_flight;
        }
    }

    pub(super) fn check(&self, is_outstanding: impl Fn(RequestId) -> bool) -> Result<(), String> {
        let pulled: usize = self
            .by_request
            .values()
            .map(|download| download.packets_in_flight)
            .sum();
        invariant!(
            pulled == self.packets_in_flight,
            "{pulled} packets are pulled, but the total is {}",
            self.packets_in_flight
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
        Self {
            from,
            header,
            started_at: now,
            last_packet_at: now,
            last_activity_at: now,
            is_marked: false,
            cursor: UNASKED_PACKETS,
            unsolicited_packets: UNASKED_PACKETS,
            packets_this_pass: 0,
            packets_in_flight: 0,
            received_since_sample: 0,
            timed_pull: None,
            stalled_passes: 0,
        }
    }

    /// Missing packets not yet pulled in this pass, or `None` if the response was evicted.
    fn unpulled_packets<'a>(
        &self,
        reassembler: &'a Reassembler,
    ) -> Option<impl Iterator<Item = u16> + use<'a>> {
        let arrived = reassembler.received_packets(self.from, &self.header)?;
        Some(arrived.missing(self.cursor))
    }

    fn count_lost(&self, reassembler: &Reassembler) -> usize {
        let Some(arrived) = reassembler.received_packets(self.from, &self.header) else {
            return 0;
        };
        arrived
            .missing(0)
            .take_while(|packet| *packet < self.cursor)
            .count()
    }

    fn restart(&mut self) -> Flight {
        self.cursor = 0;
        self.unsolicited_packets = 0;
        self.packets_in_flight = 0;
        self.timed_pull = None;
        self.stalled_passes += 1;
        Flight {
            sent_at: self.last_activity_at,
            packets: std::mem::take(&mut self.packets_this_pass),
        }
    }
}
