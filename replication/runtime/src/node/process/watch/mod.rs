//! Detects immediately when the process of another member ends
//! (docs/internals/protocol/elections.md#leader-dies).
//!
//! Members keep idle TCP connections to each other, at the addresses that they also use for UDP.
//! When a process ends for any reason, its system closes these connections, and no process listens
//! at its address any more. A connection that merely breaks is opened again. If a whole machine or
//! link fails, nothing is closed; the node core detects that by the missing heartbeats.
//!
//! # A thread with its own file descriptors
//! When a process is killed, Linux first frees its memory and then closes its files. With 150 MiB
//! of memory, that delays the close by 17 ms. But the threads of the process end one by one, and
//! only the last one frees the memory. So the connections belong to this thread alone, which has
//! nothing else to do and ends quickly. That needs
//! the datapath `linux`, whose waker uses one known descriptor.

mod connections;
mod hello;

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

use connections::{Connections, Counters, PeerProcess};
pub(super) use hello::Hello;
use r2p2::Address;

use crate::metrics::{WatchCounters, of_part};
use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use hovercraft_core::id::MemberId;
use hovercraft_core::membership::Membership;

use hovercraft_platform::thread::{run_soon, unshare_descriptors};
use r2p2_seal::Secret;
use r2p2_udp::{Clock, Waker};

/// Maximum number of reports of ended peer processes that wait for the network thread. Further
/// reports are dropped, and the node detects those processes by their silence.
const ENDED_QUEUE_MAX: usize = 64;

/// The network thread's handle of the thread that detects when the processes of other members end.
pub(super) struct Watch {
    /// Channel that tells the watcher thread which members to watch, and their addresses. Closing
    /// it ends the thread.
    members: Option<Sender<Vec<(MemberId, Address)>>>,
    /// Wakes the thread.
    wake_up: UnixStream,
    /// The watcher thread's end of the `wake_up` socket pair. It is kept here so that its file
    /// descriptor stays open, because the thread's separate descriptor table uses the same number.
    _thread_wake_up: Arc<UnixStream>,
    ended: Receiver<PeerProcess>,
    counters: Arc<Counters>,
    /// The thread, until it has been joined.
    thread: Option<JoinHandle<()>>,
}

impl Watch {
    /// Starts the thread that detects, through idle TCP connections, when another member's process
    /// exits. It listens on the local `address`, which the other members reach as `own`. Unless
    /// `secrets` is empty, connecting peers must prove that they are members.
    pub(super) fn spawn(
        hello: Hello,
        secrets: Vec<Secret>,
        own: Address,
        address: Address,
        clock: Clock,
        waker: Waker,
        realtime: bool,
    ) -> io::Result<Self> {
        let (wake_up, thread_wake_up) = UnixStream::pair()?;
        thread_wake_up.set_nonblocking(true)?;
        let thread_wake_up = Arc::new(thread_wake_up);
        let (members, to_watch) = unbounded();
        let (tell, ended) = bounded(ENDED_QUEUE_MAX);
        let (started, start_result) = bounded(1);
        let counters = Arc::new(Counters::default());
        let wake_up_there = Arc::clone(&thread_wake_up);
        let counts = Arc::clone(&counters);
        let work = move || {
            run_soon(realtime);
            if let Some(event) = waker.descriptor() {
                // SAFETY: this thread uses only these two descriptors and those that it opens, and
                // never logs.
                unsafe { unshare_descriptors(&[wake_up_there.as_fd(), event]) };
            }
            let tell = |ended: PeerProcess| {
                counts.ended.fetch_add(1, Ordering::Relaxed);
                _ = tell.try_send(ended);
                waker.wake();
            };
            // If polling is not available, the node can detect ended processes only by their
            // silence.
            match Connections::new(hello, secrets, own, address, clock, &wake_up_there, &counts) {
                Ok(connections) => {
                    _ = started.send(connections.listen_error());
                    connections.watch(&to_watch, tell);
                }
                Err(error) => _ = started.send(Some(error.to_string())),
            }
        };
        let thread = thread::Builder::new()
            .name(format!("{}-watch", hello.member.node()))
            .spawn(work)?;
        if let Ok(Some(listen_error)) = start_result.recv() {
            tracing::warn!(
                node = %hello.member.node(),
                listen_error,
                "cannot listen for TCP connections at {address}, so other nodes notice the end of \
                 this process only by its silence; `ss -ltnp 'sport = :{}'` shows whether another \
                 program uses the port",
                address.port()
            );
        }
        Ok(Self {
            members: Some(members),
            wake_up,
            _thread_wake_up: thread_wake_up,
            ended,
            counters,
            thread: Some(thread),
        })
    }

    /// Updates the members to watch.
    pub(super) fn set_members(&mut self, members: &Membership) {
        let all = members
            .members
            .iter()
            .map(|(id, member)| (*id, member.addresses.peers))
            .collect();
        if let Some(members) = &self.members {
            _ = members.send(all);
            self.wake();
        }
    }

    /// Returns the processes that have ended since the last call.
    pub(super) fn ended(&self) -> impl Iterator<Item = PeerProcess> {
        self.ended.try_iter()
    }

    pub(super) fn counters(&self) -> Vec<(String, u64)> {
        let Counters {
            connections,
            broken,
            ended,
            refused,
        } = &*self.counters;
        let value = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = WatchCounters {
            connections_identified: value(connections),
            connections_broken: value(broken),
            processes_ended: value(ended),
            connections_refused: value(refused),
        };
        of_part("watch", counters.iter()).collect()
    }

    fn wake(&self) {
        // If the buffer is full, the thread already has a wake-up pending.
        _ = (&self.wake_up).write(&[0]);
    }
}

impl Drop for Watch {
    /// Closes all connections, which tells the other members that this node has stopped.
    fn drop(&mut self) {
        self.members = None;
        self.wake();
        if let Some(thread) = self.thread.take() {
            // A panic in this thread does not matter any more, because the node has stopped.
            _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests;
