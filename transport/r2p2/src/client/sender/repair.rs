use std::time::Duration;

use crate::client::congestion::{Congestion, Flight};
use crate::client::context::Datagram;
use crate::client::request::{AckReport, NextStep, Request};
use crate::wire::{MissingPackets, UNASKED_PACKETS};

/// Limits the pause between rounds, because servers forget an incomplete request after 1 s.
const ROUND_PAUSE_MAX: Duration = Duration::from_millis(400);

#[derive(Clone, Copy, Debug)]
pub(super) enum Repair {
    Nothing,
    Now,
    /// Arm the request's timer with this delay.
    After(Duration),
}

impl Repair {
    /// Applies an ACK, and decides when to retransmit. Returns `None` if the ACK is unusable.
    pub(super) fn plan(
        request: &mut Request,
        datagram: &Datagram<'_>,
        congestion: &mut Congestion,
    ) -> Option<Self> {
        let &Datagram {
            now,
            arrived_at: arrived,
            from,
            header,
            payload,
        } = datagram;
        let ack = MissingPackets::parse(header, payload)?;
        // The timestamp is an echo from the network. One from the future would mark packets as lost
        // that have only just been sent.
        let is_plausible = ack
            .inquired_at
            .is_none_or(|at| (request.first_sent()..=now).contains(&at));
        if request.is_backing_off() || !is_plausible {
            return None;
        }

        let claim = request.claim();
        let wait = request.retransmit_timeout();
        let upload = request.upload_mut()?;
        let round = upload.latest_round();
        let AckReport {
            inquired_at: inquired,
            newly_lost: lost,
            next,
        } = upload.on_ack(ack.inquired_at, &ack.missing, ack.end);
        let pause_min = if upload.is_stuck() {
            wait.min(ROUND_PAUSE_MAX / 2)
        } else {
            Duration::ZERO
        };

        if let Some(claim) = claim
            && lost > 0
        {
            // A late ACK may refer to the initial transmission rather than the latest round.
            let packets = round
                .packets
                .max(upload.packets().min(UNASKED_PACKETS).into());
            congestion.on_packets_lost(now, claim, Flight { packets, ..round }, lost);
        }
        // Only sample the RTT of an inquiry that was sent with the round. Others may have queued
        // behind the whole request, which isn't a standing queue.
        if inquired == Some(round.sent_at) {
            congestion.on_flight_ended(now, from, round, Some(arrived), 0);
        }

        let inquired_at = ack.inquired_at.unwrap_or(round.sent_at);
        let pause = match next {
            NextStep::Nothing => return Some(Self::Nothing),
            NextStep::Round => congestion
                .pause_between_rounds(now.since(inquired_at))
                .max(pause_min)
                .min(ROUND_PAUSE_MAX),
            NextStep::AwaitReply => match claim {
                Some(claim) => congestion
                    .extend_reply_wait(now, from, claim, inquired_at)
                    .max(wait / 2),
                None => wait / 2,
            },
        };
        if pause.is_zero() {
            Some(Self::Now)
        } else {
            Some(Self::After(pause))
        }
    }
}
