use std::mem::take;

use hovercraft_core::MemberId;
use r2p2::Instant;

use crate::addresses::PEER_PORT;
use crate::network::{Full, Socket, Sockets};
use crate::world::datagram::Datagram;
use crate::world::time::event_queue::StorageCompletion;

/// The exit of another node's process.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct PeerExit {
    pub(super) member: MemberId,
    pub(super) boot_id: u64,
}

/// A thread of a node's process that can hang while the network thread keeps running.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeThread {
    /// Writes and syncs the WAL.
    Disk,
    /// Writes, reads and verifies snapshots, and reads the WAL.
    Snapshots,
    /// Runs the applier.
    Service,
}

/// A node's unread datagrams, and the local signals deferred while it's paused or a thread hangs.
#[derive(Default)]
pub(super) struct Backlog {
    is_paused: bool,
    /// Indexed by [`NodeThread`]. A hang outlasts the process, so that it can hit a replay.
    hangs: [bool; 3],
    sockets: Sockets<(Datagram, Instant)>,
    is_reading: bool,
    /// When the CPU finishes the last batch, and so the earliest start of the next read.
    busy_until: Instant,
    /// Incremented per process, so that a new one doesn't complete its predecessor's read.
    generation: u64,
    deferred_notices: [bool; 2],
    deferred_exits: Vec<PeerExit>,
}

impl Backlog {
    pub(super) fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Returns `false` if already paused.
    pub(super) fn pause(&mut self) -> bool {
        !std::mem::replace(&mut self.is_paused, true)
    }

    pub(super) fn resume(&mut self) -> bool {
        take(&mut self.is_paused)
    }

    pub(super) fn hangs(&self, thread: NodeThread) -> bool {
        self.hangs[thread as usize]
    }

    /// Returns whether that is a change.
    pub(super) fn set_hangs(&mut self, thread: NodeThread, hangs: bool) -> bool {
        std::mem::replace(&mut self.hangs[thread as usize], hangs) != hangs
    }

    pub(super) fn clear(&mut self) {
        *self = Self {
            hangs: self.hangs,
            generation: self.generation + 1,
            ..Self::default()
        };
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.is_paused && self.sockets.is_empty()
    }

    #[expect(clippy::result_large_err, reason = "the caller gets its argument back")]
    pub(super) fn push(
        &mut self,
        now: Instant,
        datagram: Datagram,
        bytes_max: usize,
    ) -> Result<(), Full<Datagram>> {
        let socket = if datagram.destination.port() == PEER_PORT {
            Socket::Peers
        } else {
            Socket::Clients
        };
        self.sockets
            .push(socket, datagram.wire().len(), (datagram, now), bytes_max)
            .map_err(|Full((datagram, _))| Full(datagram))
    }

    /// Starts a read if possible, and returns the token for [`end_read`](Self::end_read).
    pub(super) fn begin_read(&mut self) -> Option<u64> {
        if self.is_paused || self.is_reading || self.sockets.is_empty() {
            return None;
        }
        self.is_reading = true;
        Some(self.generation)
    }

    pub(super) fn is_reading(&self) -> bool {
        self.is_reading
    }

    pub(super) fn set_busy_until(&mut self, until: Instant) {
        self.busy_until = until;
    }

    pub(super) fn busy_until(&self) -> Instant {
        self.busy_until
    }

    /// Returns whether the node should handle datagrams now.
    pub(super) fn end_read(&mut self, generation: u64) -> bool {
        if generation != self.generation {
            return false;
        }
        self.is_reading = false;
        !self.is_paused
    }

    pub(super) fn pop(&mut self) -> Option<(Datagram, Instant)> {
        self.sockets.pop()
    }

    /// Returns whether `notice` was deferred.
    pub(super) fn defer(&mut self, notice: StorageCompletion) -> bool {
        let thread = match notice {
            StorageCompletion::Synced => NodeThread::Disk,
            StorageCompletion::SnapshotStoreDone => NodeThread::Snapshots,
        };
        let is_deferred = self.is_paused || self.hangs(thread);
        self.deferred_notices[notice as usize] |= is_deferred;
        is_deferred
    }

    pub(super) fn take_deferred(&mut self, notice: StorageCompletion) -> bool {
        take(&mut self.deferred_notices[notice as usize])
    }

    pub(super) fn defer_exit(&mut self, member: MemberId, boot_id: u64) -> bool {
        if self.is_paused {
            self.deferred_exits.push(PeerExit { member, boot_id });
        }
        self.is_paused
    }

    pub(super) fn take_exits(&mut self) -> Vec<PeerExit> {
        take(&mut self.deferred_exits)
    }
}

#[cfg(test)]
mod tests {
    use r2p2::server::Via;

    use super::*;
    use crate::addresses::{first_incarnation, peer_address};
    use crate::flight::Party;

    fn push(backlog: &mut Backlog) {
        let end = (Party::Node(1), peer_address(1));
        let datagram = Datagram::new(Instant::ZERO, end, end, Via::Unicast, "a".into());
        assert!(backlog.push(Instant::ZERO, datagram, usize::MAX).is_ok());
    }

    #[test]
    fn input_waits_during_a_pause() {
        let mut backlog = Backlog::default();
        assert!(!backlog.defer(StorageCompletion::Synced));
        assert!(!backlog.resume());
        assert!(backlog.pause());
        assert!(!backlog.pause());
        push(&mut backlog);
        assert!(
            backlog.defer(StorageCompletion::SnapshotStoreDone)
                && backlog.defer_exit(first_incarnation(2), 7)
        );
        assert_eq!(backlog.begin_read(), None);

        assert!(backlog.resume());
        assert!(backlog.take_deferred(StorageCompletion::SnapshotStoreDone));
        assert!(!backlog.take_deferred(StorageCompletion::Synced));
        assert_eq!(
            backlog.take_exits(),
            [PeerExit {
                member: first_incarnation(2),
                boot_id: 7
            }]
        );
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
        assert!(!backlog.end_read(old));
        assert_eq!(backlog.begin_read(), None);
        assert!(backlog.end_read(new));
    }
}
