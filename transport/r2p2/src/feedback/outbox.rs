//! Sending end of numbered FEEDBACK, used by nodes and workers.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::wire::{Answered, BASE_PACKET_MAX, Feedback, SEAL_LEN, write_answered};

/// Number of already reported requests that each FEEDBACK packet includes again, so that a lost
/// packet loses no report.
pub const REPEATED: usize = 16;
/// Maximum number of answered requests that one FEEDBACK packet reports to a gateway or router.
pub const ITEMS_MAX: usize = (BASE_PACKET_MAX - SEAL_LEN - Answered::HEADER_LEN) / Feedback::LEN;
/// Limit on the answered requests that wait for [`Outbox::flush`]. Beyond it the oldest ones are
/// never reported, and the gateway or router counts them as unanswered until its deadline.
pub const FRESH_MAX: usize = 4096;

const _: () = assert!(REPEATED < ITEMS_MAX);

/// Collects the requests that a server has answered, and reports them in FEEDBACK packets to a
/// gateway or router. It keeps the latest reported ones, to include them again in the next packets.
#[derive(Debug)]
pub struct Outbox {
    epoch: u64,
    /// Total number of requests that the server has answered since this outbox was created.
    count: u64,
    /// The latest answered requests, oldest first.
    recent: VecDeque<Feedback>,
    /// Number of items at the end of `recent` that were never sent.
    fresh: usize,
    untold: u64,
}

impl Outbox {
    /// Creates an empty outbox, which numbers its reports of answered requests from the beginning.
    /// `epoch` identifies that numbering. It must differ from earlier epochs whenever the numbering
    /// restarts, and between several outboxes that send from one address.
    pub const fn new(epoch: u64) -> Self {
        Self {
            epoch,
            count: 0,
            recent: VecDeque::new(),
            fresh: 0,
            untold: 0,
        }
    }

    /// Records that a request was answered or refused, so that it no longer occupies this server.
    pub fn answered(&mut self, feedback: Feedback) {
        self.count += 1;
        self.recent.push_back(feedback);
        if self.fresh < FRESH_MAX {
            self.fresh += 1;
        } else {
            self.untold += 1;
        }
        while self.recent.len() > self.fresh + REPEATED {
            self.recent.pop_front();
        }
    }

    /// Returns whether any reports of finished requests have never been sent, and so wait for
    /// [`flush`](Self::flush).
    pub const fn is_fresh(&self) -> bool {
        self.fresh > 0
    }

    /// Passes to `emit` the packets that report the requests answered since the last call. There
    /// are none if no request was answered.
    pub fn flush(&mut self, emit: &mut dyn FnMut(Bytes)) {
        while self.fresh > 0 {
            let repeated = (self.recent.len() - self.fresh).min(REPEATED);
            let fresh = self.fresh.min(ITEMS_MAX - repeated);
            let start = self.recent.len() - self.fresh - repeated;
            self.fresh -= fresh;
            let count = self.count - self.fresh as u64;
            emit(self.packet(count, start..start + repeated + fresh, false, false));
        }
        let excess = self.recent.len().saturating_sub(REPEATED);
        self.recent.drain(..excess);
    }

    /// Returns the FEEDBACK packet with which a worker (a server behind a router) registers, or
    /// deregisters if `leaves` is set. A worker sends it when it starts, periodically, and when it
    /// stops.
    pub fn registration(&self, leaves: bool) -> Bytes {
        let sent = self.recent.len() - self.fresh;
        let repeated = sent.min(REPEATED);
        self.packet(
            self.count - self.fresh as u64,
            sent - repeated..sent,
            !leaves,
            leaves,
        )
    }

    /// Returns the number of answered requests that were never reported to the gateway or router,
    /// because more than [`FRESH_MAX`] waited to be reported.
    pub const fn untold(&self) -> u64 {
        self.untold
    }

    fn packet(
        &self,
        count: u64,
        items: std::ops::Range<usize>,
        registers: bool,
        leaves: bool,
    ) -> Bytes {
        let answered = Answered {
            epoch: self.epoch,
            count,
            registers,
            leaves,
        };
        write_answered(&answered, self.recent.range(items))
    }
}
