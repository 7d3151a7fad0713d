use std::collections::VecDeque;

use bytes::Bytes;

use crate::wire::{Answered, BASE_PACKET_MAX, Feedback, SEAL_LEN, write_answered};

/// Number of earlier reports repeated in each packet, to mask packet loss.
pub const REPEATED: usize = 16;
/// Maximum number of reports per packet.
pub const ITEMS_MAX: usize = (BASE_PACKET_MAX - SEAL_LEN - Answered::HEADER_LEN) / Feedback::LEN;
/// Maximum number of reports awaiting [`Outbox::flush`]. Beyond it the oldest are dropped, and
/// their credits are only released at the deadline.
pub const FRESH_MAX: usize = 4096;

const _: () = assert!(REPEATED < ITEMS_MAX);

/// Batches a server's reports of answered requests into FEEDBACK packets.
#[derive(Debug)]
pub struct Outbox {
    epoch: u64,
    count: u64,
    recent: VecDeque<Feedback>,
    unsent: usize,
    dropped: u64,
}

impl Outbox {
    /// Creates an empty outbox.
    ///
    /// `epoch` identifies its numbering, so it must be unique among all past and present outboxes
    /// at the same address.
    pub const fn new(epoch: u64) -> Self {
        Self {
            epoch,
            count: 0,
            recent: VecDeque::new(),
            unsent: 0,
            dropped: 0,
        }
    }

    /// Records that a request was answered or refused.
    pub fn answered(&mut self, feedback: Feedback) {
        self.count += 1;
        self.recent.push_back(feedback);
        if self.unsent < FRESH_MAX {
            self.unsent += 1;
        } else {
            self.dropped += 1;
        }

        while self.recent.len() > self.unsent + REPEATED {
            self.recent.pop_front();
        }
    }

    /// Returns whether any reports are waiting for [`flush`](Self::flush).
    pub const fn has_unsent(&self) -> bool {
        self.unsent > 0
    }

    /// Emits packets for all unsent reports, if any.
    pub fn flush(&mut self, emit: &mut dyn FnMut(Bytes)) {
        while self.unsent > 0 {
            let repeated = (self.recent.len() - self.unsent).min(REPEATED);
            let new_items = self.unsent.min(ITEMS_MAX - repeated);
            let start = self.recent.len() - self.unsent - repeated;

            self.unsent -= new_items;
            let count = self.count - self.unsent as u64;
            let answered = Answered {
                epoch: self.epoch,
                count,
                registers: false,
                leaves: false,
            };
            let items = self.recent.range(start..start + repeated + new_items);
            emit(write_answered(&answered, items));
        }

        let excess = self.recent.len().saturating_sub(REPEATED);
        self.recent.drain(..excess);
    }

    /// Builds the packet that registers a worker with its router, or deregisters it if `leaves` is
    /// set.
    ///
    /// Workers send it at startup, periodically, and at shutdown.
    pub fn registration(&self, leaves: bool) -> Bytes {
        let sent = self.recent.len() - self.unsent;
        let repeated = sent.min(REPEATED);
        let answered = Answered {
            epoch: self.epoch,
            count: self.count - self.unsent as u64,
            registers: !leaves,
            leaves,
        };
        write_answered(&answered, self.recent.range(sent - repeated..sent))
    }

    /// Returns the number of reports dropped because more than [`FRESH_MAX`] were waiting.
    pub const fn dropped(&self) -> u64 {
        self.dropped
    }
}
