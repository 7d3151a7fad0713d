//! Detects immediately when another member's process exits.
//!
//! Members keep idle TCP connections to each other, which the OS closes when a process exits. If a
//! whole machine or link fails, nothing is closed, and the core has to rely on missing heartbeats.
//! See docs/internals/protocol/elections.md#leader-dies.
//!
//! # A thread with its own file descriptors
//! Linux frees a killed process's memory before it closes the process's files. That would delay
//! detection, by 17 ms for 150 MiB of memory. However, only the last thread to exit frees the
//! memory. We therefore keep the connections in the private descriptor table of an idle thread,
//! which exits sooner and closes them as it does. This requires the `linux` datapath, because its
//! waker uses a single known descriptor.

mod connections;
mod hello;

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

pub(in crate::node) use connections::PeerProcess;
use connections::{Connections, Counters};
pub(super) use hello::Hello;
use r2p2::Address;

use crate::metrics::{WatchCounters, with_prefix};
use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use hovercraft_core::id::MemberId;
use hovercraft_core::membership::Membership;

use hovercraft_platform::thread::{minimize_wake_latency, unshare_descriptors};
use r2p2_seal::Secret;
use r2p2_udp::{Clock, Waker};

/// Further exit reports are dropped, leaving those peers to be detected by their silence.
const EXIT_QUEUE_MAX: usize = 64;

pub(super) struct ExitWatcher {
    /// Sends the members to watch. Closing it stops the thread.
    members: Option<Sender<Vec<(MemberId, Address)>>>,
    wake_up: UnixStream,
    /// The thread's end of `wake_up`. Kept open here because the thread's private descriptor table
    /// uses the same number.
    _thread_wake_up: Arc<UnixStream>,
    ended: Receiver<PeerProcess>,
    counters: Arc<Counters>,
    thread: Option<JoinHandle<()>>,
}

impl ExitWatcher {
    /// Starts the thread, listening on the local `address`, which peers reach as `advertised`.
    /// Peers must prove their membership unless `secrets` is empty.
    pub(super) fn spawn(
        hello: Hello,
        secrets: Vec<Secret>,
        advertised: Address,
        address: Address,
        clock: Clock,
        waker: Waker,
        realtime: bool,
    ) -> io::Result<Self> {
        let (wake_up, thread_wake_up) = UnixStream::pair()?;
        thread_wake_up.set_nonblocking(true)?;
        let thread_wake_up = Arc::new(thread_wake_up);

        let (members, member_updates) = unbounded();
        let (exit_sender, ended) = bounded(EXIT_QUEUE_MAX);
        let (started, start_result) = bounded(1);
        let counters = Arc::new(Counters::default());

        let watcher_wake_up = Arc::clone(&thread_wake_up);
        let watcher_counters = Arc::clone(&counters);
        let work = move || {
            minimize_wake_latency(realtime);
            if let Some(event) = waker.descriptor() {
                // SAFETY: this thread uses only these two descriptors and those that it opens, and
                // never logs.
                unsafe { unshare_descriptors(&[watcher_wake_up.as_fd(), event]) };
            }

            let report = |ended: PeerProcess| {
                watcher_counters.exits.fetch_add(1, Ordering::Relaxed);
                _ = exit_sender.try_send(ended);
                waker.wake();
            };
            // Without polling, exits can be detected only by silence.
            match Connections::new(
                hello,
                secrets,
                advertised,
                address,
                clock,
                &watcher_wake_up,
                &watcher_counters,
            ) {
                Ok(connections) => {
                    _ = started.send(connections.listen_error());
                    connections.watch(&member_updates, report);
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
                "cannot listen for TCP connections at {address}, so other nodes can detect this \
                 process's exit only by its silence; `ss -ltnp 'sport = :{}'` shows whether \
                 another process uses the port",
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

    pub(super) fn set_members(&mut self, members: &Membership) {
        let addresses = members
            .members
            .iter()
            .map(|(id, member)| (*id, member.addresses.peers))
            .collect();
        if let Some(members) = &self.members {
            _ = members.send(addresses);
            self.wake();
        }
    }

    pub(super) fn ended(&self) -> impl Iterator<Item = PeerProcess> {
        self.ended.try_iter()
    }

    pub(super) fn counters(&self) -> Vec<(String, u64)> {
        let Counters {
            connections,
            broken,
            exits: ended,
            refused,
        } = &*self.counters;
        let value = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = WatchCounters {
            connections_identified: value(connections),
            connections_broken: value(broken),
            processes_ended: value(ended),
            connections_refused: value(refused),
        };
        with_prefix("watch", counters.iter()).collect()
    }

    fn wake(&self) {
        // A full buffer means that a wakeup is already pending.
        _ = (&self.wake_up).write(&[0]);
    }
}

impl Drop for ExitWatcher {
    /// Closes all connections, which tells the other members that this node has stopped.
    fn drop(&mut self) {
        self.members = None;
        self.wake();
        if let Some(thread) = self.thread.take() {
            // A panic no longer matters, since the node has stopped.
            _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests;
