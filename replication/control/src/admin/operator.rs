//! Administration of a group over a socket. [`hovercraft_admin::operator`] makes all decisions.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use hovercraft_admin::operator::{
    self, Accepted, BackupError, ConfiguredNode, Copied, InitError, OperatorError, TransferError,
};
use hovercraft_admin::operator::{Overview, StopVerdict};
use hovercraft_archive::{ArchiveError, Archiver, ArchiverError};
use hovercraft_core::admin::{AdminCommand, MembersReport};
use hovercraft_core::config::Mode;
use hovercraft_core::id::NodeId;
use hovercraft_core::membership::Addresses;
use hovercraft_core::node::StatusReport;
use hovercraft_core::service::Descriptor;
use hovercraft_core::snapshot::SnapshotStore;
use r2p2::Address;

use hovercraft_config::ClientOptions;
use hovercraft_config::{ClusterConfig, NodeEntry};
use hovercraft_runtime::client::ConnectError;
use hovercraft_runtime::client::Connection;

/// Sends administrative commands to a group and reads the status of its nodes. Each method blocks
/// until the method of the same name in [`operator::Operator`] has ended.
///
/// It learns the members from any running node in [`ClientOptions::nodes`], and the leader from any
/// node that answers.
#[derive(Debug)]
pub struct Operator {
    core: operator::Operator<Connection>,
}

impl Operator {
    /// Opens a socket and sends nothing yet.
    ///
    /// # Errors
    /// Why no socket can be opened, and what to do about it.
    pub fn connect(options: &ClientOptions) -> Result<Self, ConnectError> {
        Ok(Self {
            core: operator::Operator::new(Connection::open(&options.for_reports())?),
        })
    }

    /// Lets the next command choose its cluster again; see [`operator::Operator::forget_cluster`].
    pub fn forget_cluster(&mut self) {
        self.core.forget_cluster();
    }

    /// Returns another cluster of the group that has answered; see
    /// [`operator::Operator::ignored_cluster`].
    pub const fn ignored_cluster(&self) -> Option<(hovercraft_core::ClusterId, Address)> {
        self.core.ignored_cluster()
    }

    /// Initializes a new cluster from the waiting nodes of `config`. The nodes in `without` need
    /// not reply.
    ///
    /// # Errors
    /// See [`operator::Operator::init`].
    pub fn init(
        &mut self,
        config: &ClusterConfig,
        without: &[NodeId],
        timeout: Duration,
    ) -> Result<MembersReport, InitError> {
        if config.mode == Mode::Unreplicated {
            // Such nodes have no group, and serve as soon as they run.
            return Ok(self.members(timeout)?);
        }
        let node = |entry: &NodeEntry| ConfiguredNode {
            node: entry.node(),
            address: entry.requests,
            joins: entry.join,
        };
        finish(self.core.init(
            &config.nodes.iter().map(node).collect::<Vec<_>>(),
            without,
            timeout,
        ))
    }

    /// Returns the status of the node whose `requests` address is `address`.
    ///
    /// # Errors
    /// See [`operator::Operator::status`].
    pub fn status(
        &mut self,
        address: Address,
        timeout: Duration,
    ) -> Result<StatusReport, OperatorError> {
        finish(self.core.status(address, timeout))
    }

    /// Asks the nodes at `addresses` at once, and returns the reports that arrive within `timeout`.
    ///
    /// # Errors
    /// See [`operator::Operator::statuses`].
    pub fn statuses(
        &mut self,
        addresses: &[Address],
        timeout: Duration,
    ) -> Result<Vec<StatusReport>, OperatorError> {
        finish(self.core.statuses(addresses, timeout))
    }

    /// Returns the newest membership that any node reports within `timeout`.
    ///
    /// # Errors
    /// See [`operator::Operator::members`].
    pub fn members(&mut self, timeout: Duration) -> Result<MembersReport, OperatorError> {
        finish(self.core.members(timeout))
    }

    /// Returns the membership that the node at `address` reports.
    ///
    /// # Errors
    /// See [`operator::Operator::members_of`].
    pub fn members_of(
        &mut self,
        address: Address,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        finish(self.core.members_of(address, timeout))
    }

    /// Returns the membership that the leader reports.
    ///
    /// # Errors
    /// See [`operator::Operator::members_by_leader`].
    pub fn members_by_leader(&mut self, timeout: Duration) -> Result<MembersReport, OperatorError> {
        finish(self.core.members_by_leader(timeout))
    }

    /// Returns the description of the service version that is in force on the leader.
    ///
    /// # Errors
    /// See [`operator::Operator::service`].
    pub fn service(&mut self, timeout: Duration) -> Result<Arc<Descriptor>, OperatorError> {
        finish(self.core.service(timeout))
    }

    /// Asks `nodes` which version of the service is active in their cluster, and returns the newest
    /// one that they report.
    ///
    /// # Errors
    ///
    /// See [`operator::Operator::service_of`].
    pub(crate) fn service_of(
        &mut self,
        nodes: &[Address],
        timeout: Duration,
    ) -> Result<Option<Arc<Descriptor>>, OperatorError> {
        finish(self.core.service_of(nodes, timeout))
    }

    /// Repeats a command until a leader accepts it.
    ///
    /// # Errors
    /// See [`operator::Operator::command`].
    pub fn command(
        &mut self,
        command: &AdminCommand,
        timeout: Duration,
    ) -> Result<Accepted, OperatorError> {
        finish(self.core.command(command, timeout))
    }

    /// Sends a command to the node at `address`.
    ///
    /// # Errors
    /// See [`operator::Operator::command_to`].
    pub fn command_to(
        &mut self,
        address: Address,
        command: &AdminCommand,
        timeout: Duration,
    ) -> Result<Accepted, OperatorError> {
        finish(self.core.command_to(address, command, timeout))
    }

    /// Repeats a command until `done` returns true for the reported membership.
    ///
    /// # Errors
    /// See [`operator::Operator::carry_out`].
    pub fn carry_out(
        &mut self,
        command: &AdminCommand,
        timeout: Duration,
        done: impl FnMut(&MembersReport) -> bool,
    ) -> Result<MembersReport, OperatorError> {
        finish(self.core.carry_out(command, timeout, done))
    }

    /// Repeats a command until `done` returns true for the status of the leader.
    ///
    /// # Errors
    /// See [`operator::Operator::settle`].
    pub fn settle(
        &mut self,
        command: &AdminCommand,
        timeout: Duration,
        done: impl FnMut(&StatusReport) -> bool,
    ) -> Result<(), OperatorError> {
        finish(self.core.settle(command, timeout, done))
    }

    /// Adds a node before it is started.
    ///
    /// # Errors
    /// See [`operator::Operator::add`].
    pub fn add(
        &mut self,
        node: NodeId,
        addresses: Addresses,
        learner: bool,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        finish(self.core.add(node, addresses, learner, timeout))
    }

    /// Removes a node, whether it runs or not.
    ///
    /// # Errors
    /// See [`operator::Operator::remove`].
    pub fn remove(
        &mut self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        finish(self.core.remove(node, timeout))
    }

    /// Transfers the leadership. Returns the former leader, and a report that names the new one.
    ///
    /// # Errors
    /// See [`operator::Operator::transfer`].
    pub fn transfer(
        &mut self,
        to: Option<NodeId>,
        timeout: Duration,
    ) -> Result<(NodeId, MembersReport), TransferError> {
        finish(self.core.transfer(to, timeout))
    }

    /// Skips the operation of the entry at `index` on which the service has panicked.
    ///
    /// # Errors
    /// See [`operator::Operator::skip`].
    pub fn skip(&mut self, index: u64, timeout: Duration) -> Result<(), OperatorError> {
        finish(self.core.skip(index, timeout))
    }

    /// Holds back an upgrade: the current version of the service stays in force, even when all
    /// members run a newer program.
    ///
    /// # Errors
    /// See [`operator::Operator::hold_upgrade`].
    pub fn hold_upgrade(&mut self, timeout: Duration) -> Result<(), OperatorError> {
        finish(self.core.hold_upgrade(timeout))
    }

    /// Ends the hold on an upgrade, so that the version of the service can change. It changes even
    /// if the nodes in `without` are down.
    ///
    /// # Errors
    /// See [`operator::Operator::release_upgrade`].
    pub fn release_upgrade(
        &mut self,
        without: &[NodeId],
        timeout: Duration,
    ) -> Result<(), OperatorError> {
        finish(self.core.release_upgrade(without, timeout))
    }

    /// Returns the status of the node at `address` once its view of the leader is stable, or `None`
    /// after `timeout`. See [`operator::Operator::steady_status`].
    ///
    /// # Errors
    /// If the node does not answer.
    pub fn steady_status(
        &mut self,
        address: Address,
        timeout: Duration,
    ) -> Result<Option<StatusReport>, OperatorError> {
        finish(self.core.steady_status(address, timeout))
    }

    /// Tells `node` to continue as the only member after a majority of the cluster was lost.
    /// Returns the node's membership report once it is the leader, or `None` after `timeout`. See
    /// [`operator::Operator::recover`].
    ///
    /// # Errors
    /// If the node does not answer, or refuses the command.
    pub fn recover(
        &mut self,
        node: NodeId,
        address: Address,
        timeout: Duration,
    ) -> Result<Option<MembersReport>, OperatorError> {
        finish(self.core.recover(node, address, timeout))
    }

    /// Waits for a moment, so that the caller does not retry a request at once.
    ///
    /// # Errors
    /// See [`operator::Operator::pause`].
    pub fn pause(&mut self) -> Result<(), OperatorError> {
        finish(self.core.pause())
    }

    /// Asks for the members, and then each of them for its status.
    ///
    /// # Errors
    /// See [`operator::Operator::overview`].
    pub fn overview(&mut self, timeout: Duration) -> Result<Overview, OperatorError> {
        finish(self.core.overview(timeout))
    }

    /// Waits until `node` is ready; with `None`, until all members are.
    ///
    /// # Errors
    /// See [`operator::Operator::wait_ready`].
    pub fn wait_ready(
        &mut self,
        node: Option<NodeId>,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        finish(self.core.wait_ready(node, timeout))
    }

    /// Returns whether the other voters keep a majority if `node` stops now.
    ///
    /// # Errors
    /// See [`operator::Operator::can_stop`].
    pub fn can_stop(
        &mut self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<StopVerdict, OperatorError> {
        finish(self.core.can_stop(node, timeout))
    }

    /// Makes `node` begin a snapshot; with `None`, all members.
    ///
    /// # Errors
    /// See [`operator::Operator::begin_snapshots`].
    pub fn begin_snapshots(
        &mut self,
        node: Option<NodeId>,
        timeout: Duration,
    ) -> Result<BTreeMap<NodeId, Result<(), OperatorError>>, OperatorError> {
        finish(self.core.begin_snapshots(node, timeout))
    }

    /// Makes a node take a snapshot, and copies the snapshot into `snapshot_store`.
    ///
    /// # Errors
    /// See [`operator::Operator::backup`].
    pub fn backup(
        &mut self,
        from: Option<NodeId>,
        snapshot_store: &mut dyn SnapshotStore,
        timeout: Duration,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<Copied, BackupError> {
        finish(
            self.core
                .backup(from, snapshot_store, timeout, &mut progress),
        )
    }

    /// Returns the time on this operator's clock.
    pub fn now(&self) -> r2p2::Instant {
        self.core.now()
    }

    /// Lets `archiver` take one step with this operator.
    ///
    /// # Errors
    /// See [`Archiver::step`].
    pub fn step_archiver(&mut self, archiver: &mut Archiver) -> Result<(), ArchiverError> {
        finish(archiver.step(&mut self.core))
    }

    /// Lets `archiver` fetch and write the last entries.
    ///
    /// # Errors
    /// See [`Archiver::finish`].
    pub fn finish_archiver(&mut self, archiver: &mut Archiver) -> Result<(), ArchiveError> {
        finish(archiver.finish(&mut self.core))
    }
}

/// Runs the future of an operator command to completion. One poll is enough, because the connection
/// blocks instead of returning `Pending`.
pub(crate) fn finish<R>(command: impl Future<Output = R>) -> R {
    match pin!(command).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("a command waits only for its connection, which blocks"),
    }
}
