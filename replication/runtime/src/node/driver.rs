//! The network thread's event loop, which implements the driver contract in
//! [`hovercraft_core::node`].

use std::sync::Arc;
use std::time::Duration;

use hovercraft_admin::start::Startup;
use hovercraft_config::ClusterConfig;
use hovercraft_core::service::{Machine, Versions};
use hovercraft_core::storage::Stored;
use hovercraft_platform::thread::minimize_wake_latency;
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

/// How long a stopping node waits in [`Phase::Confirming`].
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(100);

/// The parts of a node that exist before its identity is known.
pub struct DriverParts {
    /// The cluster configuration.
    pub config: ClusterConfig,
    /// The service, in its initial state.
    pub service: Box<dyn Machine>,
    /// The service versions that this build can execute.
    pub versions: Arc<Versions>,
    /// A durable node's stamp, written once its data is loaded.
    pub stamp: Option<Stamp>,
    /// The keys and sockets.
    pub endpoint: Endpoint,
    /// Publishes the node's role and readiness to the application.
    pub publisher: Publisher,
    /// The source of local reads. Pass a clone of the same handle on every start.
    pub local: LocalReplica,
    /// Signals the node to stop.
    pub stopper: Stopper,
    /// Extra counters for each status report, such as those of the log output.
    pub process_counters: ExtraCounters,
}

/// The network thread's event loop.
pub struct Driver {
    /// Declared first so that it's dropped first, and peers learn of the stop before `group` frees
    /// its memory.
    process: Process,
    group: Group,
    stopper: Stopper,
    phase: Phase,
}

/// Shutdown progress, with the deadline of each phase.
#[derive(Clone, Copy)]
enum Phase {
    Running,
    /// Waiting for a quorum to confirm the latest state hash, which covers our last replies.
    Confirming(Instant),
    /// Waiting for another node to take over as leader.
    Resigning(Instant),
}

impl Driver {
    /// Loads the node's data and starts all threads except the network thread. `store` is a durable
    /// node's open WAL and its contents.
    pub fn new(
        parts: DriverParts,
        startup: Startup,
        store: Option<(DiskStorage, Stored)>,
    ) -> Result<Self, StartError> {
        let DriverParts {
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

        let (data, wal) = data::load(&config, member.node(), store)?;
        if let Some(stamp) = &stamp {
            stamp.write();
        }

        let table_activity = data
            .durable
            .as_ref()
            .map(|durable| Arc::clone(durable.tables.activity()));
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
            wal,
            table_activity,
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
        // Peers wait on this thread's votes and acknowledgements.
        minimize_wake_latency(realtime);

        let result = self.run_turns();
        if let Err(error) = &result {
            tracing::error!(
                node = %self.group.me().node(), %error,
                "the node is stopping because of an error"
            );
        }
        result.and(self.process.finish()).and(self.group.finish())
    }

    /// Runs turns until shutdown is complete.
    fn run_turns(&mut self) -> Result<(), RunError> {
        while !self.advance_shutdown()? {
            let process = &mut self.process;
            let group = &mut self.group;

            // Poll for peer exits before reading the sockets, but deliver them after the packets,
            // so that everything a peer sent is handled before its exit.
            let exited_peers = process.take_exited_peers();
            // Read every socket if a peer has exited. Only a follower expects Appends.
            let unread = process.receive(!exited_peers.is_empty(), !group.is_leader())?;
            let received_at = process.received_at();
            group.deliver(
                received_at,
                process.client_datagrams(),
                process.peer_datagrams(),
                exited_peers,
            );
            let now = group.advance(received_at, process)?;

            let may_sleep = !unread.from_clients && !unread.from_peers && group.may_sleep();
            let deadline = match self.phase {
                _ if !may_sleep => None,
                Phase::Running => Some(group.deadline()),
                Phase::Confirming(until) | Phase::Resigning(until) => {
                    Some(group.deadline().min(until))
                }
            };
            let wait_result = process.wait(deadline, group.can_bodies_wait(now));
            group.resume();
            wait_result?;
        }
        Ok(())
    }

    /// Advances a requested shutdown, and returns whether it's complete.
    ///
    /// The node first persists a hash of its latest results, to verify the replay after a restart,
    /// and then hands over leadership.
    fn advance_shutdown(&mut self) -> Result<bool, RunError> {
        if !self.stopper.is_requested() {
            return Ok(false);
        }

        let now = self.process.now();
        loop {
            self.phase = match self.phase {
                Phase::Running => Phase::Confirming(now + CONFIRMATION_TIMEOUT),
                Phase::Confirming(deadline) => {
                    let is_done = self.group.store_last_hash(now, &mut self.process)?;
                    if !is_done && now < deadline {
                        return Ok(false);
                    }
                    Phase::Resigning(self.group.resign(now, &mut self.process))
                }
                Phase::Resigning(deadline) => return Ok(!self.group.is_leader() || now >= deadline),
            };
        }
    }
}
