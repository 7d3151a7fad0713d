//! Has a node take a snapshot, and copies it.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_core::admin::{
    AdminCommand, AdminReply, Chunk, ChunkReport, Precondition, Query, RefusalReason,
    SnapshotsReport,
};
use hovercraft_core::id::{LogIndex, NodeId};
use hovercraft_core::node::StatusReport;
use hovercraft_core::snapshot::{ChunkWindow, Sealed, SnapshotInfo, SnapshotStore};
use r2p2::client::{Outcome, SubmitError, Ticket};
use r2p2::{Address, Instant};

use super::error::{BackupError, OperatorError};
use super::overview::Overview;
use super::{Operator, QUERY_TIMEOUT, Transport};
use crate::BoxFuture;

/// Maximum number of chunk requests that a backup keeps in flight.
///
/// This is below what a node can serve, leaving capacity for peers that fetch its snapshot. The
/// client running the backup must allow this many outstanding admin requests.
pub const CHUNKS_IN_FLIGHT_MAX: usize = 512;
/// How long the source may stay silent before a backup picks a source again.
pub(super) const SOURCE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a backup searches for a source. The caller's timeout won't do, because it must be long
/// enough to copy a large state.
const SOURCE_SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// A completed backup.
#[derive(Clone, Debug)]
pub struct Copied {
    /// Index and id of the copied snapshot.
    pub info: SnapshotInfo,
    /// The node that took the snapshot.
    pub from: NodeId,
    /// That node's status when it was chosen.
    pub status: StatusReport,
}

/// On-demand snapshots and backups.
impl Operator<dyn Transport + '_> {
    /// Starts a snapshot on `node`, or on all members if `None`.
    ///
    /// Returns a result for each node asked, except any removed in the meantime.
    pub async fn begin_snapshots(
        &mut self,
        node: Option<NodeId>,
        timeout: Duration,
    ) -> Result<BTreeMap<NodeId, Result<(), OperatorError>>, OperatorError> {
        let deadline = self.now() + timeout;
        let is_retryable = |result: &Result<(), OperatorError>| match result {
            Err(error) if error.is_silence() => true,
            Err(OperatorError::Refused(refusal)) => {
                matches!(
                    refusal.reason,
                    RefusalReason::Busy | RefusalReason::Outdated
                )
            }
            _ => false,
        };

        let mut results = BTreeMap::new();
        loop {
            if let Some(node) = node {
                self.choose_cluster_of(node).await?;
            }
            let overview = self
                .overview(deadline.since(self.now()).max(QUERY_TIMEOUT))
                .await?;
            let membership = &overview.members().membership;
            results
                .retain(|node, result| !is_retryable(result) || membership.awaited.contains(node));

            for (id, member) in &membership.members {
                let is_selected = node.is_none_or(|node| id.node() == node);
                if is_selected && results.get(&id.node()).is_none_or(is_retryable) {
                    let address = member.addresses.requests;
                    let result = self
                        .command_to(address, &AdminCommand::Snapshot(0), QUERY_TIMEOUT)
                        .await;
                    results.insert(id.node(), result.map(|_| ()));
                }
            }

            if !results.values().any(is_retryable) || self.now() >= deadline {
                return Ok(results);
            }
            self.pause().await?;
        }
    }

    /// Takes a snapshot on a running node and copies it into `snapshot_store`.
    ///
    /// With a `from` node, the snapshot contains everything that node has applied. With `None` it
    /// comes from the leader (or its successor, if it fails) and contains every write acknowledged
    /// before this call. If `snapshot_store` holds part of a snapshot that the node still has, that
    /// older snapshot is completed instead.
    ///
    /// Each chunk is verified on arrival, and the whole snapshot at the end. `progress` receives
    /// the number of chunks before the first missing one, and the total. It starts from 0 with each
    /// new snapshot. The node keeps serving throughout.
    ///
    /// # Errors
    /// Fails if the copy fails or is incomplete after `timeout`, or if there is no node to copy
    /// from for 10 seconds.
    pub fn backup<'a>(
        &'a mut self,
        from: Option<NodeId>,
        snapshot_store: &'a mut dyn SnapshotStore,
        timeout: Duration,
        progress: &'a mut dyn FnMut(u64, u64),
    ) -> BoxFuture<'a, Result<Copied, BackupError>> {
        Box::pin(async move {
            let deadline = self.now() + timeout;
            let mut search_deadline = deadline.min(self.now() + SOURCE_SEARCH_TIMEOUT);
            loop {
                if let Some(node) = from {
                    self.choose_cluster_of(node).await?;
                }
                let overview = self
                    .overview(search_deadline.since(self.now()).max(QUERY_TIMEOUT))
                    .await;
                let source = overview
                    .map_err(BackupError::from)
                    .and_then(|overview| BackupSource::choose(&overview, from));

                let copied = match source {
                    Ok(source) => {
                        let copied = self
                            .attempt_backup(source, snapshot_store, deadline, progress)
                            .await;
                        search_deadline = deadline.min(self.now() + SOURCE_SEARCH_TIMEOUT);
                        copied
                    }
                    Err(error) => Err(error),
                };

                match copied {
                    Ok(copied) => return Ok(copied),
                    Err(error) if error.is_transient() && self.now() < search_deadline => {
                        self.pause().await?
                    }
                    Err(error) => {
                        snapshot_store.abandon()?;
                        return Err(error);
                    }
                }
            }
        })
    }

    /// Copies a snapshot from `source`, resuming a partial copy if the node still has that
    /// snapshot.
    async fn attempt_backup(
        &mut self,
        source: BackupSource,
        snapshot_store: &mut dyn SnapshotStore,
        deadline: Instant,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Copied, BackupError> {
        let address = source.address;
        let available = self.list_snapshots(address).await?;
        let info = match snapshot_store.receiving() {
            Some(partial) if available.contains(&partial) => partial,
            _ => {
                self.take_snapshot(address, &source.status, source.min_index, deadline)
                    .await?
            }
        };
        snapshot_store.begin(info)?;

        let mut in_flight = BTreeMap::new();
        let copied = self
            .copy_chunks(
                address,
                info,
                snapshot_store,
                deadline,
                &mut in_flight,
                progress,
            )
            .await;
        for ticket in in_flight.into_keys() {
            self.cancel(ticket);
        }
        self.transport
            .with_endpoint(|endpoint, _| endpoint.set_admin_wait(Duration::ZERO));
        copied?;

        match snapshot_store.seal()? {
            Sealed::Complete(info) => Ok(Copied {
                info,
                from: source.node,
                status: source.status,
            }),
            Sealed::Missing(_) | Sealed::Invalid | Sealed::NotReceiving => {
                Err(BackupError::Damaged(address))
            }
        }
    }

    async fn list_snapshots(
        &mut self,
        address: Address,
    ) -> Result<Vec<SnapshotInfo>, OperatorError> {
        let reply = self
            .ask_one(address, Query::Snapshots.encode(), SOURCE_TIMEOUT)
            .await?;
        let report =
            SnapshotsReport::decode(&reply).ok_or(OperatorError::Unreadable { address })?;
        Ok(report.snapshots)
    }

    /// Returns a snapshot that includes entry `min_index`, asking the node to take one if needed.
    ///
    /// Fails if the node's cluster, term or role changes from `initial_status` first, as the entry
    /// may then be gone.
    async fn take_snapshot(
        &mut self,
        address: Address,
        initial_status: &StatusReport,
        min_index: LogIndex,
        deadline: Instant,
    ) -> Result<SnapshotInfo, BackupError> {
        let failures = |status: &StatusReport| {
            let mut counters = status.counters.iter();
            let failed = counters.find(|counter| counter.name == "node.snapshots_failed");
            failed.map_or(0, |counter| counter.value)
        };
        let mut failures_before = None;

        let mut last_requested_at: Option<Instant> = None;
        loop {
            let available = self.list_snapshots(address).await?;
            if let Some(newest) = available.last()
                && (newest.index >= min_index || mutated!(BackupOfAnySnapshot))
            {
                return Ok(*newest);
            }

            // Keep asking, because a node that restarts forgets the command.
            if last_requested_at.is_none_or(|at| self.now().since(at) >= SOURCE_TIMEOUT) {
                let status = self.status(address, SOURCE_TIMEOUT).await?;
                // The first failure may be that of a snapshot which was already under way.
                if failures(&status) > *failures_before.get_or_insert(failures(&status)) + 1 {
                    return Err(BackupError::Unwritable(address));
                }
                if status.applied >= min_index || status.halted.is_some() {
                    self.command_to(address, &AdminCommand::Snapshot(min_index), SOURCE_TIMEOUT)
                        .await?;
                    last_requested_at = Some(self.now());
                } else if status.cluster != initial_status.cluster
                    || status.term != initial_status.term
                    || status.role != initial_status.role
                {
                    return Err(BackupError::NotTaken(address));
                }
            }

            if self.now() >= deadline {
                return Err(BackupError::NotTaken(address));
            }
            self.pause().await?;
        }
    }

    /// Copies the missing chunks, leaving unfinished requests and their chunk numbers in
    /// `in_flight`.
    async fn copy_chunks(
        &mut self,
        address: Address,
        info: SnapshotInfo,
        snapshot_store: &mut dyn SnapshotStore,
        deadline: Instant,
        in_flight: &mut BTreeMap<Ticket, u64>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), BackupError> {
        let no_reply = || OperatorError::NoReply {
            asked: vec![address],
        };
        let mut next_chunk = 0;
        let mut last_chunk_at = self.now();
        let mut window = ChunkWindow::new(CHUNKS_IN_FLIGHT_MAX);
        let mut first_missing = 0;

        while let Some(number) = snapshot_store.next_missing(first_missing) {
            first_missing = number;
            progress(first_missing, info.chunks());
            if self.now() >= deadline {
                return Err(BackupError::Incomplete(
                    first_missing * 100 / info.chunks().max(1),
                ));
            }

            // The window runs on the endpoint's clock, because it needs the arrival times.
            let requested_at = self.transport.with_endpoint(|endpoint, now| {
                // Ignore the result, since the endpoint retransmits lost requests itself.
                window.take_overtaken(now);
                endpoint.set_admin_wait(window.round_trip() * 2);
                now
            });

            let free_slots = window
                .available()
                .min(CHUNKS_IN_FLIGHT_MAX - in_flight.len());
            for _ in 0..free_slots {
                let Some(number) = snapshot_store.next_missing(next_chunk) else {
                    break;
                };
                let request = AdminCommand::Chunk(Chunk {
                    id: info.id,
                    number,
                })
                .encode_with(Precondition::default());
                let ticket = match self.submit(address, request) {
                    Ok(ticket) => ticket,
                    Err(SubmitError::Full { .. }) if !in_flight.is_empty() => break,
                    Err(error) => return Err(OperatorError::from(error).into()),
                };
                in_flight.insert(ticket, number);
                window.on_requested(requested_at, number);
                next_chunk = number + 1;
            }
            if in_flight.is_empty() {
                // Everything was fetched, so the store must have rejected a chunk.
                return Err(BackupError::Damaged(address));
            }

            let completions = self.wait_for_completions(QUERY_TIMEOUT).await?;
            // Replies wait in the socket while we write earlier ones, which isn't congestion.
            let (now, in_socket) = self
                .transport
                .with_endpoint(|endpoint, now| (now, now.since(endpoint.last_arrival())));
            for completion in completions {
                let Some(number) = in_flight.remove(&completion.ticket) else {
                    continue;
                };
                let Outcome::Ok(reply) = completion.outcome else {
                    return Err(no_reply().into());
                };

                if let Some(AdminReply::Refused(refusal)) = AdminReply::decode(&reply) {
                    return Err(OperatorError::Refused(refusal).into());
                }
                let report =
                    ChunkReport::decode(reply).ok_or(OperatorError::Unreadable { address })?;
                window.on_received(now, number, report.held + in_socket);
                snapshot_store.receive(&report.chunk)?;
                last_chunk_at = self.now();
            }
            if self.now().since(last_chunk_at) >= SOURCE_TIMEOUT {
                return Err(no_reply().into());
            }
        }

        progress(info.chunks(), info.chunks());
        Ok(())
    }
}

struct BackupSource {
    node: NodeId,
    address: Address,
    status: StatusReport,
    /// The entry that the snapshot must include.
    min_index: LogIndex,
}

impl BackupSource {
    /// Selects `from`, or else the leader, as the node that a backup copies from.
    fn choose(overview: &Overview, from: Option<NodeId>) -> Result<Self, BackupError> {
        let node = match from {
            Some(node) => node,
            None => {
                let leader = overview.confirmed_leader().map_err(BackupError::NoLeader)?;
                NodeId(leader.node as u16)
            }
        };
        let membership = &overview.members().membership;
        let (_, member) = membership.member_of(node).ok_or(BackupError::NoSuchNode)?;
        let address = member.addresses.requests;
        let status = overview
            .status(node)
            .cloned()
            .ok_or(OperatorError::NoReply {
                asked: vec![address],
            })?;

        // A follower may answer a client before the leader has applied the entry, or even knows
        // that it's committed, but the entry is always in the leader's log. That includes a halted
        // leader: operations on either side of the panic may have been acknowledged.
        let wanted = match from {
            Some(_) => status.applied,
            None => status.last,
        };
        Ok(Self {
            node,
            address,
            status,
            min_index: wanted,
        })
    }
}
