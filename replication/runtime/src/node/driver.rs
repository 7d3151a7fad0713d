//! The loop of the network thread. It fulfils the driver's part of the contract in
//! [`hovercraft_core::node`].

use std::sync::Arc;
use std::time::Duration;

use hovercraft_admin::start::Startup;
use hovercraft_config::ClusterConfig;
use hovercraft_core::service::{Machine, Versions};
use hovercraft_core::storage::Stored;
use hovercraft_platform::thread::run_soon;
use r2p2::Instant;

use super::data;
use super::error::{RunError, StartError};
use super::group::Group;
use super::local::LocalReplica;
use super::process::{Endpoint, ExtraCounters, Process};
use super::role_watch::Publisher;
use super::stamp::Stamp;
use super::stopper::Stopper;
use crate::storage::DiskStorage;

/// Longest time that a stopping node waits for a quorum to confirm its latest state hash, which
/// also covers its last replies to clients.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(100);

/// The parts of a starting node that exist before it knows its identity as a cluster member.
pub struct Parts {
    /// The configuration of the cluster.
    pub config: ClusterConfig,
    /// The service, in its initial state.
    pub service: Box<dyn Machine>,
    /// The versions of the service that this program can execute.
    pub versions: Arc<Versions>,
    /// The stamp of a durable node, which is written once its data is loaded.
    pub stamp: Option<Stamp>,
    /// The keys and the sockets.
    pub endpoint: Endpoint,
    /// Tells the program about the node's role and readiness.
    pub publisher: Publisher,
    /// Brings the application's local reads. Pass a clone of the same handle at every start.
    pub local: LocalReplica,
    /// Tells the node when to stop.
    pub stopper: Stopper,
    /// Returns the counters that the program adds to each status report, such as those of its log
    /// output.
    pub process_counters: ExtraCounters,
}

/// The event loop of the network thread. Each iteration reads the sockets, lets this node's replica
/// handle the input, and waits.
pub struct Driver {
    /// The sockets and the journal of the node. This field is declared first so that it is dropped
    /// first: other members then learn of a stop before `group` frees its memory.
    process: Process,
    group: Group,
    stopper: Stopper,
    phase: Phase,
}

/// Progress of the node's shutdown. The `Instant` in a variant is the deadline of that phase.
#[derive(Clone, Copy)]
enum Phase {
    Running,
    /// Before it stops, the node waits for a quorum to confirm its latest state hash, which covers
    /// the replies to the writes that it has executed.
    Confirming(Instant),
    /// The node is transferring leadership, and waits until another node leads.
    Resigning(Instant),
}

impl Driver {
    /// Loads the node's data, and starts all its threads but the network thread. `store` is the
    /// opened WAL of a durable node, with its contents.
    ///
    /// # Errors
    /// The error says why the node cannot start, and what to do about it.
    pub fn new(
        parts: Parts,
        startup: Startup,
        store: Option<(DiskStorage, Stored)>,
    ) -> Result<Self, StartError> {
        let Parts {
            config,
            service,
            versions,
            stamp,
            mut endpoint,
            publisher,
            local,
            stopper,
            process_counters,
        } = parts;
        let member = startup.identity.member;
        let boot_id = startup.identity.boot_id;

        let (data, journal) = data::load(&config, member.node(), store)?;
        stamp.iter().for_each(Stamp::write);

        let tables = data
            .2
            .as_ref()
            .map(|(_, tables)| Arc::clone(tables.activity()));
        let group = Group::start(
            &config,
            startup,
            data,
            (service, versions, stamp),
            publisher,
            local,
            &mut endpoint,
        )?;
        let process = Process::start(
            endpoint,
            &config,
            member,
            boot_id,
            journal,
            tables,
            process_counters,
        )?;
        Ok(Self {
            process,
            group,
            stopper,
            phase: Phase::Running,
        })
    }

    /// Runs until the node is asked to stop or fails.
    pub fn run(mut self, realtime: bool) -> Result<(), RunError> {
        // Other nodes wait for this thread's votes and acknowledgements.
        run_soon(realtime);
        let result = self.turns();
        if let Err(error) = &result {
            tracing::error!(node = %self.group.me().node(), %error, "the node stops because of an error");
        }
        result.and(self.process.finish()).and(self.group.finish())
    }

    fn turns(&mut self) -> Result<(), RunError> {
        while !self.may_stop()? {
            let process = &mut self.process;
            let group = &mut self.group;
            // Poll process exits before reading the sockets, but deliver them after the packets.
            // This way, everything that a process sent is handled before its exit.
            let ended = process.ended_peers();
            let unread = process.receive(!ended.is_empty(), !group.is_leader())?;
            let began = process.received_at();
            group.deliver(
                began,
                process.client_datagrams(),
                process.peer_datagrams(),
                ended,
            );
            let now = group.advance(began, process)?;

            let sleeps = !unread.from_clients && !unread.from_peers && group.may_sleep();
            let deadline = sleeps.then(|| match self.phase {
                Phase::Running => group.deadline(),
                Phase::Confirming(until) | Phase::Resigning(until) => group.deadline().min(until),
            });
            let waited = process.wait(deadline, group.can_bodies_wait(now));
            group.resume();
            waited?;
        }
        Ok(())
    }

    /// Advances a requested shutdown, and returns whether the node may stop now. The node first
    /// persists a hash of its latest results, against which it can check the log replay after a
    /// restart. It then transfers leadership if it is the leader. Each step has a deadline.
    fn may_stop(&mut self) -> Result<bool, RunError> {
        if !self.stopper.is_requested() {
            return Ok(false);
        }
        let now = self.process.now();
        loop {
            self.phase = match self.phase {
                Phase::Running => Phase::Confirming(now + CONFIRMATION_TIMEOUT),
                Phase::Confirming(until) => {
                    if !self.group.store_last_hash(now, &mut self.process)? && now < until {
                        return Ok(false);
                    }
                    Phase::Resigning(self.group.resign(now, &mut self.process))
                }
                Phase::Resigning(until) => return Ok(!self.group.is_leader() || now >= until),
            };
        }
    }
}
