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
use hovercraft_core::service::data::{DataQuery, DataReport};
use hovercraft_core::snapshot::SnapshotStore;
use r2p2::Address;

use hovercraft_config::ClientOptions;
use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_runtime::client::ConnectError;
use hovercraft_runtime::client::Connection;

/// A blocking administration client for a group.
///
/// It discovers the members through any running node in [`ClientOptions::nodes`]. See the methods
/// of [`operator::Operator`] for details and errors.
#[derive(Debug)]
pub struct Operator {
    core: operator::Operator<Connection>,
}

impl Operator {
    /// Opens a socket, without sending anything yet.
    pub fn connect(options: &ClientOptions) -> Result<Self, ConnectError> {
        let connection = Connection::open(&options.for_reports())?;
        Ok(Self {
            core: operator::Operator::new(connection),
        })
    }

    /// Lets the next command pick its cluster again.
    pub fn forget_cluster(&mut self) {
        self.core.forget_cluster();
    }

    /// Also looks for the cluster at these addresses.
    pub fn add_member_addresses(&mut self, members: &[Address]) {
        self.core.add_member_addresses(members);
    }

    /// Returns a different cluster that also answered for this group, if any.
    pub const fn ignored_cluster(&self) -> Option<(hovercraft_core::ClusterId, Address)> {
        self.core.ignored_cluster()
    }

    /// Creates a cluster from the waiting nodes in `config`. Those in `without` need not reply.
    pub fn init(
        &mut self,
        config: &ClusterConfig,
        without: &[NodeId],
        timeout: Duration,
    ) -> Result<MembersReport, InitError> {
        if config.mode == Mode::Unreplicated {
            // Unreplicated nodes serve as soon as they start.
            return Ok(self.members(timeout)?);
        }

        let deadline = self.now() + timeout;
        let mut config = config.clone();
        while !config.names.is_empty()
            && self.now() < deadline
            && self.misses_a_founder(&config, without)
        {
            // The names of new containers can be missing or outdated for as long as DNS caches
            // them.
            config.look_up_again(None);
        }

        let timeout = deadline.since(self.now());
        let nodes: Vec<_> = config
            .nodes
            .iter()
            .map(|entry| ConfiguredNode {
                node: entry.node(),
                address: entry.requests,
                joins: entry.join,
                may_be_in_memory: config.durability == Some(Durability::Memory),
            })
            .collect();
        block_on(self.core.init(&nodes, without, timeout))
    }

    /// Whether `cluster init` would have to wait for a node that doesn't answer at its address.
    fn misses_a_founder(&mut self, config: &ClusterConfig, without: &[NodeId]) -> bool {
        const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

        let founders = config.nodes.iter();
        let founders = founders.filter(|entry| !entry.join && !without.contains(&entry.node()));
        let addresses: Vec<_> = founders.map(|entry| entry.requests).collect();
        let reports = self.statuses(&addresses, QUERY_TIMEOUT);
        self.forget_cluster();

        // A node with data, or an error, makes the command fail whatever the others say.
        reports.is_ok_and(|reports| {
            reports.len() < addresses.len() && reports.iter().all(|it| it.boot_id.is_some())
        })
    }

    /// Returns the status of the node at `address`.
    pub fn status(
        &mut self,
        address: Address,
        timeout: Duration,
    ) -> Result<StatusReport, OperatorError> {
        block_on(self.core.status(address, timeout))
    }

    /// Queries `addresses` concurrently, and returns the reports that arrive within `timeout`.
    pub fn statuses(
        &mut self,
        addresses: &[Address],
        timeout: Duration,
    ) -> Result<Vec<StatusReport>, OperatorError> {
        block_on(self.core.statuses(addresses, timeout))
    }

    /// Returns the latest membership that any node reports within `timeout`.
    pub fn members(&mut self, timeout: Duration) -> Result<MembersReport, OperatorError> {
        block_on(self.core.members(timeout))
    }

    /// Returns the membership according to the node at `address`.
    pub fn members_of(
        &mut self,
        address: Address,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        block_on(self.core.members_of(address, timeout))
    }

    /// Returns the membership according to the leader.
    pub fn members_by_leader(&mut self, timeout: Duration) -> Result<MembersReport, OperatorError> {
        block_on(self.core.members_by_leader(timeout))
    }

    /// Returns the service's active version according to the leader.
    pub fn service(&mut self, timeout: Duration) -> Result<Arc<Descriptor>, OperatorError> {
        block_on(self.core.service(timeout))
    }

    pub(crate) fn service_of(
        &mut self,
        nodes: &[Address],
        timeout: Duration,
    ) -> Result<Option<Arc<Descriptor>>, OperatorError> {
        block_on(self.core.service_of(nodes, timeout))
    }

    /// Returns whether any node has seen the client key `key` in use, or `None` if none can tell.
    pub fn is_key_used(
        &mut self,
        key: u64,
        timeout: Duration,
    ) -> Result<Option<bool>, OperatorError> {
        block_on(self.core.is_key_used(key, timeout))
    }

    /// Asks the leader for a part of the service's state.
    pub fn data(
        &mut self,
        query: &DataQuery,
        timeout: Duration,
    ) -> Result<DataReport, OperatorError> {
        block_on(self.core.data(query, timeout))
    }

    /// Retries `command` until a leader accepts it.
    pub fn command(
        &mut self,
        command: &AdminCommand,
        timeout: Duration,
    ) -> Result<Accepted, OperatorError> {
        block_on(self.core.command(command, timeout))
    }

    /// Sends `command` to the node at `address`.
    pub fn command_to(
        &mut self,
        address: Address,
        command: &AdminCommand,
        timeout: Duration,
    ) -> Result<Accepted, OperatorError> {
        block_on(self.core.command_to(address, command, timeout))
    }

    /// Retries `command` until the membership satisfies `done`.
    pub fn command_until(
        &mut self,
        command: &AdminCommand,
        timeout: Duration,
        done: impl FnMut(&MembersReport) -> bool,
    ) -> Result<MembersReport, OperatorError> {
        block_on(self.core.command_until(command, timeout, done))
    }

    /// Retries `command` until the leader's status satisfies `done`.
    pub fn command_until_status(
        &mut self,
        command: &AdminCommand,
        timeout: Duration,
        done: impl FnMut(&StatusReport) -> bool,
    ) -> Result<(), OperatorError> {
        block_on(self.core.command_until_status(command, timeout, done))
    }

    /// Adds a node that hasn't started yet.
    pub fn add(
        &mut self,
        node: NodeId,
        addresses: Addresses,
        learner: bool,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        block_on(self.core.add(node, addresses, learner, timeout))
    }

    /// Removes a node, whether or not it's running.
    pub fn remove(
        &mut self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        block_on(self.core.remove(node, timeout))
    }

    /// Transfers leadership. Returns the old leader, and a report showing the new one.
    pub fn transfer(
        &mut self,
        to: Option<NodeId>,
        timeout: Duration,
    ) -> Result<(NodeId, MembersReport), TransferError> {
        block_on(self.core.transfer(to, timeout))
    }

    /// Skips the operation at `index`, on which the service panicked.
    pub fn skip(&mut self, index: u64, timeout: Duration) -> Result<(), OperatorError> {
        block_on(self.core.skip(index, timeout))
    }

    /// Pins the active version, even once all members run a newer build.
    pub fn hold_upgrade(&mut self, timeout: Duration) -> Result<(), OperatorError> {
        block_on(self.core.hold_upgrade(timeout))
    }

    /// Lets a held upgrade proceed, even if the nodes in `without` are down.
    pub fn release_upgrade(
        &mut self,
        without: &[NodeId],
        timeout: Duration,
    ) -> Result<(), OperatorError> {
        block_on(self.core.release_upgrade(without, timeout))
    }

    /// Returns a node's status once its view of the leader is stable, or `None` on timeout.
    pub fn steady_status(
        &mut self,
        address: Address,
        timeout: Duration,
    ) -> Result<Option<StatusReport>, OperatorError> {
        block_on(self.core.steady_status(address, timeout))
    }

    /// Makes `node` the only member after the loss of a majority. Returns its membership once it
    /// leads, or `None` on timeout.
    pub fn recover(
        &mut self,
        node: NodeId,
        address: Address,
        timeout: Duration,
    ) -> Result<Option<MembersReport>, OperatorError> {
        block_on(self.core.recover(node, address, timeout))
    }

    /// Waits briefly before a retry.
    pub fn pause(&mut self) -> Result<(), OperatorError> {
        block_on(self.core.pause())
    }

    /// Fetches the membership and each member's status.
    pub fn overview(&mut self, timeout: Duration) -> Result<Overview, OperatorError> {
        block_on(self.core.overview(timeout))
    }

    /// Waits until `node` is ready, or all members if `None`.
    pub fn wait_ready(
        &mut self,
        node: Option<NodeId>,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        block_on(self.core.wait_ready(node, timeout))
    }

    /// Checks whether the other voters would keep a majority if `node` stopped now.
    pub fn can_stop(
        &mut self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<StopVerdict, OperatorError> {
        block_on(self.core.can_stop(node, timeout))
    }

    /// Starts a snapshot on `node`, or on all members if `None`.
    pub fn begin_snapshots(
        &mut self,
        node: Option<NodeId>,
        timeout: Duration,
    ) -> Result<BTreeMap<NodeId, Result<(), OperatorError>>, OperatorError> {
        block_on(self.core.begin_snapshots(node, timeout))
    }

    /// Takes a snapshot on a node and copies it into `snapshot_store`.
    pub fn backup(
        &mut self,
        from: Option<NodeId>,
        snapshot_store: &mut dyn SnapshotStore,
        timeout: Duration,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<Copied, BackupError> {
        block_on(
            self.core
                .backup(from, snapshot_store, timeout, &mut progress),
        )
    }

    /// Returns the current time on the operator's clock.
    pub fn now(&self) -> r2p2::Instant {
        self.core.now()
    }

    /// Runs [`Archiver::step`].
    pub fn step_archiver(&mut self, archiver: &mut Archiver) -> Result<(), ArchiverError> {
        block_on(archiver.step(&mut self.core))
    }

    /// Runs [`Archiver::finish`].
    pub fn finish_archiver(&mut self, archiver: &mut Archiver) -> Result<(), ArchiveError> {
        block_on(archiver.finish(&mut self.core))
    }
}

/// Runs an operator future to completion. One poll is enough, because the connection blocks instead
/// of returning `Pending`.
pub(crate) fn block_on<R>(command: impl Future<Output = R>) -> R {
    match pin!(command).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("a command waits only for its connection, which blocks"),
    }
}
