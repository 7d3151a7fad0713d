//! Input that waits for a node, because the node is busy or paused.

use std::mem::take;

use hovercraft_core::MemberId;
use r2p2::Instant;

use crate::addresses::PEER_PORT;
use crate::network::{Full, Socket, Sockets};
use crate::world::datagram::Datagram;
use crate::world::time::event_queue::Notice;

/// Input that waits for a node: the datagrams in its sockets, and the local signals that have
/// arrived while it was paused.
#[derive(Default)]
pub(super) struct Backlog {
    is_paused: bool,
    /// The datagrams, with the times of their arrival.
    sockets: Sockets<(Datagram, Instant)>,
    /// Whether the node is processing a datagram.
    is_reading: bool,
    /// Time until which the last batch occupies the processor.
    busy_until: Instant,
    /// Changes with each process, so that a new process does not finish a read of an old one.
    generation: u64,
    /// For each kind of [`Notice`], whether one waits.
    notices: [bool; 2],
    /// Members whose processes have ended, with the boot ids of those processes.
    exits: Vec<(MemberId, u64)>,
}

impl Backlog {
    pub(super) fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Pauses the node. Returns `false` if it is paused already.
    pub(super) fn pause(&mut self) -> bool {
        !std::mem::replace(&mut self.is_paused, true)
    }

    /// Resumes the node. Returns `false` if it was not paused.
    pub(super) fn resume(&mut self) -> bool {
        take(&mut self.is_paused)
    }

    /// Discards everything, because the process has ended.
    pub(super) fn clear(&mut self) {
        *self = Self {
            generation: self.generation + 1,
            ..Self::default()
        };
    }

    /// Returns whether a datagram that arrives now need not wait for a pause or for other
    /// datagrams.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_paused && self.sockets.is_empty()
    }

    /// Puts a datagram that arrives `now` into its socket, which holds at most `bytes_max` bytes.
    #[expect(clippy::result_large_err, reason = "the caller gets its argument back")]
    pub(super) fn push(
        &mut self,
        now: Instant,
        datagram: Datagram,
        bytes_max: usize,
    ) -> Result<(), Full<Datagram>> {
        let socket = if datagram.address.port() == PEER_PORT {
            Socket::Peers
        } else {
            Socket::Clients
        };
        self.sockets
            .push(socket, datagram.wire().len(), (datagram, now), bytes_max)
            .map_err(|Full((datagram, _))| Full(datagram))
    }

    /// Begins a read, if the node is ready and a datagram waits. Returns the argument for
    /// [`end_read`](Self::end_read).
    pub(super) fn begin_read(&mut self) -> Option<u64> {
        let begins = !self.is_paused && !self.is_reading && !self.sockets.is_empty();
        self.is_reading |= begins;
        begins.then_some(self.generation)
    }

    /// Returns whether a read has begun and not ended.
    pub(super) fn is_reading(&self) -> bool {
        self.is_reading
    }

    /// Keeps the processor busy, so that no read begins before `until`.
    pub(super) fn occupy(&mut self, until: Instant) {
        self.busy_until = until;
    }

    /// Returns the earliest time at which a read can begin.
    pub(super) fn busy_until(&self) -> Instant {
        self.busy_until
    }

    /// Ends a read. Returns whether the node takes datagrams now. A paused node begins another read
    /// when it resumes.
    pub(super) fn end_read(&mut self, generation: u64) -> bool {
        let is_current = generation == self.generation;
        self.is_reading &= !is_current;
        is_current && !self.is_paused
    }

    /// Takes the next datagram, and returns it with the time of its arrival.
    pub(super) fn pop(&mut self) -> Option<(Datagram, Instant)> {
        self.sockets.pop()
    }

    /// If the node is paused, stores `notice` for later. Returns whether the node is paused.
    pub(super) fn defer(&mut self, notice: Notice) -> bool {
        self.notices[notice as usize] |= self.is_paused;
        self.is_paused
    }

    /// Clears a `notice` that was stored during a pause. Returns whether it had been stored.
    pub(super) fn take_deferred(&mut self, notice: Notice) -> bool {
        take(&mut self.notices[notice as usize])
    }

    /// If the node is paused, stores the notification that a member's process has exited. Returns
    /// whether the node is paused.
    pub(super) fn defer_exit(&mut self, member: MemberId, boot_id: u64) -> bool {
        self.exits
            .extend(self.is_paused.then_some((member, boot_id)));
        self.is_paused
    }

    /// Takes the exits of which the node was notified during a pause, as members with boot ids.
    pub(super) fn take_exits(&mut self) -> Vec<(MemberId, u64)> {
        take(&mut self.exits)
    }
}

#[cfg(test)]
mod tests {
    use r2p2::server::Via;

    use super::*;
    use crate::addresses::{member, peer_address};
    use crate::flight::Party;

    fn push(backlog: &mut Backlog) {
        let end = (Party::Node(1), peer_address(1));
        assert!(
            backlog
                .push(
                    Instant::ZERO,
                    Datagram::new(Instant::ZERO, end, end, Via::Unicast, "a".into()),
                    usize::MAX
                )
                .is_ok()
        );
    }

    #[test]
    fn input_waits_during_a_pause() {
        let mut backlog = Backlog::default();
        assert!(
            !backlog.defer(Notice::Synced)
                && !backlog.resume()
                && backlog.pause()
                && !backlog.pause()
        );
        push(&mut backlog);
        assert!(backlog.defer(Notice::SnapshotStoreDone) && backlog.defer_exit(member(2), 7));
        assert_eq!(backlog.begin_read(), None);
        assert!(
            backlog.resume()
                && backlog.take_deferred(Notice::SnapshotStoreDone)
                && !backlog.take_deferred(Notice::Synced)
        );
        assert_eq!(backlog.take_exits(), [(member(2), 7)]);
        assert!(matches!(backlog.pop(), Some((_, Instant::ZERO))));
        push(&mut backlog);
        assert!(backlog.pop().is_some());
    }

    #[test]
    fn a_new_process_does_not_finish_the_read_of_an_old_one() {
        let mut backlog = Backlog::default();
        push(&mut backlog);
        let old = backlog.begin_read().unwrap();
        backlog.clear();
        assert!(backlog.is_idle());
        push(&mut backlog);
        let new = backlog.begin_read().unwrap();
        assert!(!backlog.end_read(old) && backlog.begin_read().is_none() && backlog.end_read(new));
    }
}
