//! Decides when the client retransmits the packets that an ACK lists as missing
//! (docs/internals/protocol/wire.md#multi-packet-messages).

use std::time::Duration;

use crate::client::congestion::{Congestion, Flight};
use crate::client::context::Datagram;
use crate::client::request::{Next, Report, Request};
use crate::wire::{Lacking, UNASKED_PACKETS};

/// Longest pause between two rounds in which the client retransmits missing packets of a
/// multi-packet request. The servers forget an incomplete request after 1 s.
const ROUND_PAUSE_MAX: Duration = Duration::from_millis(400);

/// What the client does after an ACK that lists missing packets.
#[derive(Clone, Copy, Debug)]
pub(super) enum Repair {
    Nothing,
    /// Retransmit a round of the missing packets immediately.
    Now,
    /// Set the request's timer to this pause.
    After(Duration),
}

impl Repair {
    /// Passes the ACK in `datagram` to `request` and to congestion control, and returns the next
    /// step. Returns `None` if the ACK is unusable.
    pub(super) fn plan(
        request: &mut Request,
        datagram: &Datagram<'_>,
        congestion: &mut Congestion,
    ) -> Option<Self> {
        let &Datagram {
            now,
            arrived,
            from,
            header,
            payload,
        } = datagram;
        let ack = Lacking::parse(header, payload)?;
        let is_plausible = ack
            .inquired
            .is_none_or(|at| (request.first_sent()..=now).contains(&at));
        if request.is_backing_off() || !is_plausible {
            return None;
        }

        let claim = request.claim();
        let wait = request.wait();
        let upload = request.upload_mut()?;
        let (sent, packets) = upload.round();
        let Report {
            inquired,
            lost,
            next,
        } = upload.acknowledged(ack.inquired, &ack.missing, ack.end);
        let pause_min = if upload.is_stuck() {
            wait.min(ROUND_PAUSE_MAX / 2)
        } else {
            Duration::ZERO
        };

        if let Some(claim) = claim.filter(|_| lost > 0) {
            // A late ACK may be about the first copy, and not about the latest round.
            let packets = packets.max(upload.packets().min(UNASKED_PACKETS).into());
            congestion.packets_lost(now, claim, Flight { sent, packets }, lost);
        }
        // Any other inquiry may have waited behind the whole request, which is no standing queue.
        if inquired == Some(sent) {
            congestion.flight_ended(now, from, (Flight { sent, packets }, Some(arrived)), 0);
        }

        let asked = ack.inquired.unwrap_or(sent);
        let pause = match next {
            Next::Nothing => return Some(Self::Nothing),
            Next::Round => congestion
                .pause_between_rounds(now.since(asked))
                .max(pause_min)
                .min(ROUND_PAUSE_MAX),
            Next::AwaitReply => (wait / 2).max(claim.map_or(Duration::ZERO, |claim| {
                congestion.await_reply(now, from, claim, asked)
            })),
        };
        Some(if pause.is_zero() {
            Self::Now
        } else {
            Self::After(pause)
        })
    }
}
