//! Snapshots on demand, and backups: copies of a snapshot from a running node.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_core::admin::{AdminCommand, AdminReply, ChunkReport, Overview, RefusalReason, SnapshotsReport};
use hovercraft_core::id::{LogIndex, NodeId};
use hovercraft_core::node::StatusReport;
use hovercraft_core::snapshot::{Archive, Sealed, SnapshotInfo};
use hovercraft_core::storage::StorageError;
use r2p2::client::{Outcome, Ticket};
use r2p2::{Address, Instant};

use super::operator::{Operator, OperatorError, PATIENCE};

/// Maximum number of chunks requested at a time. It is lower than the number that a node reads at
/// once, so that other nodes can read too.
const CHUNKS_IN_FLIGHT_MAX: usize = 16;
/// Silence of the node after which a backup chooses its node again.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// Time after which a backup gives up if it finds no node to copy from. The caller's time limit
/// cannot serve for this, because it has to be long enough to copy a large state.
const SEARCH_MAX: Duration = Duration::from_secs(10);

/// A snapshot that was copied, and its origin.
#[derive(Clone, Debug)]
pub struct Copied {
    /// Index and id of the copied snapshot.
    pub info: SnapshotInfo,
    /// The node that has taken the snapshot.
    pub from: NodeId,
    /// The status that the source node reported when it was chosen.
    pub status: StatusReport,
}

/// Reason why a backup failed. The partial copy is discarded.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The node does not answer or refuses.
    #[error(transparent)]
    Operator(#[from] OperatorError),
    /// The copy cannot be stored.
    #[error("cannot store the backup: {0}")]
    Storage(#[from] StorageError),
    /// The requested node is no member.
    #[error("there is no such node in this cluster; `hovercraft cluster members` lists the nodes")]
    NoSuchNode,
    /// No node is known to have all acknowledged writes.
    #[error(
        "{0}, so no node is known to have all acknowledged writes; start the missing nodes, or choose a node with \
         --from"
    )]
    NoLeader(String),
    /// The node has not taken a snapshot in time.
    #[error("the node at {0} has not taken a snapshot in time; read its log, or wait longer with --timeout SECONDS")]
    NotTaken(Address),
    /// The time limit has passed during the copy.
    #[error("only {0} % of the backup were copied in time; wait longer with --timeout SECONDS")]
    Incomplete(u64),
    /// The copy differs from the snapshot that the node announced.
    #[error("the copy received from {0} differs from the snapshot that the node announced; try again")]
    Damaged(Address),
}

impl BackupError {
    /// Whether a change of the leader or a restart of the node may have caused the error.
    fn may_pass(&self) -> bool {
        match self {
            Self::Operator(OperatorError::Refused { refusal, .. }) => {
                matches!(refusal.reason, RefusalReason::Busy | RefusalReason::Other)
            }
            Self::Operator(OperatorError::NoAnswer { .. }) | Self::NoLeader(_) | Self::NotTaken(_) => true,
            _ => false,
        }
    }
}

impl Operator {
    /// Makes `node` begin a snapshot; with `None`, all members. Returns one result for each asked
    /// node, except for a node that is removed meanwhile.
    ///
    /// # Errors
    /// [`OperatorError::NoAnswer`] if no node answers within `patience`.
    pub fn begin_snapshots(
        &mut self,
        node: Option<NodeId>,
        patience: Duration,
    ) -> Result<BTreeMap<NodeId, Result<(), OperatorError>>, OperatorError> {
        let end = self.now() + patience;
        let is_open = |result: &Result<(), OperatorError>| match result {
            Err(OperatorError::NoAnswer { .. }) => true,
            Err(OperatorError::Refused { refusal, .. }) => refusal.reason == RefusalReason::Busy,
            _ => false,
        };
        let mut results = BTreeMap::new();
        loop {
            let overview = self.overview(end.since(self.now()).max(PATIENCE))?;
            let membership = &overview.members().membership;
            results.retain(|node, result| !is_open(result) || membership.awaited.contains(node));
            for (id, member) in membership.members.iter().filter(|(id, _)| node.is_none_or(|node| id.node() == node)) {
                if results.get(&id.node()).is_none_or(is_open) {
                    let result = self.command_to(member.addresses.requests, &AdminCommand::Snapshot, PATIENCE);
                    results.insert(id.node(), result.map(|_| ()));
                }
            }
            if !results.values().any(is_open) || self.now() >= end {
                return Ok(results);
            }
            self.pause()?;
        }
    }

    /// Makes a node take a snapshot, and copies the snapshot into `archive`.
    ///
    /// The node `from` contributes everything that it has executed so far. With `None` the leader
    /// contributes every write that was acknowledged before this call, and the next leader takes
    /// over if it fails.
    ///
    /// Every chunk is checked when it arrives, and the whole snapshot at the end. `progress` is
    /// called with the number of copied chunks and the total. The node continues to work.
    ///
    /// # Errors
    /// Why the backup failed, or was not complete after `patience`. It also fails if it has no node
    /// to copy from for 10 seconds.
    pub fn backup(
        &mut self,
        from: Option<NodeId>,
        archive: &mut dyn Archive,
        patience: Duration,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<Copied, BackupError> {
        let end = self.now() + patience;
        let mut search_end = end.min(self.now() + SEARCH_MAX);
        loop {
            let overview = self.overview(search_end.since(self.now()).max(PATIENCE));
            let copied = overview.map_err(BackupError::from).and_then(|overview| {
                let copied = self.attempt_backup(source(&overview, from)?, from.is_none(), archive, end, &mut progress);
                search_end = end.min(self.now() + SEARCH_MAX);
                copied
            });
            match copied {
                Ok(copied) => return Ok(copied),
                Err(error) if error.may_pass() && self.now() < search_end => self.pause()?,
                Err(error) => {
                    archive.abandon()?;
                    return Err(error);
                }
            }
        }
    }

    fn attempt_backup(
        &mut self,
        (node, address, status): (NodeId, Address, &StatusReport),
        wants_all: bool,
        archive: &mut dyn Archive,
        end: Instant,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Copied, BackupError> {
        // A follower may answer a client before the leader has executed the entry, or even knows
        // that it is committed. But the leader has every such entry in its log.
        let wanted = if wants_all && status.halted.is_none() { status.last } else { status.applied };
        let kept = self.snapshots(address)?;
        let info = match archive.receiving().filter(|begun| kept.contains(begun)) {
            Some(begun) => begun,
            None => self.take_snapshot(address, status, wanted, end)?,
        };
        archive.begin(info)?;
        let mut waiting = Vec::new();
        let copied = self.copy(address, info, archive, end, &mut waiting, progress);
        for ticket in waiting {
            self.client.cancel(ticket);
        }
        copied?;
        match archive.seal()? {
            Sealed::Whole(info) => Ok(Copied { info, from: node, status: status.clone() }),
            Sealed::Missing(_) | Sealed::Another | Sealed::NothingBegun => Err(BackupError::Damaged(address)),
        }
    }

    fn snapshots(&mut self, address: Address) -> Result<Vec<SnapshotInfo>, OperatorError> {
        let answer = self.ask_one(address, &AdminCommand::Snapshots, SILENCE_MAX)?;
        Ok(SnapshotsReport::decode(&answer).ok_or(OperatorError::Unreadable { address })?.snapshots)
    }

    /// Returns a snapshot that contains the entry `wanted`, from the node that has reported
    /// `chosen`. Fails in a later term, in which that entry may no longer exist.
    fn take_snapshot(
        &mut self,
        address: Address,
        chosen: &StatusReport,
        wanted: LogIndex,
        end: Instant,
    ) -> Result<SnapshotInfo, BackupError> {
        let mut asked_at: Option<Instant> = None;
        loop {
            let kept = self.snapshots(address)?;
            if let Some(newest) = kept.last().filter(|newest| newest.index >= wanted) {
                return Ok(*newest);
            }
            // A node that restarts forgets the command.
            if asked_at.is_none_or(|at| self.now().since(at) >= SILENCE_MAX) {
                let status = self.status(address, SILENCE_MAX)?;
                if status.applied >= wanted || status.halted.is_some() {
                    self.command_to(address, &AdminCommand::Snapshot, SILENCE_MAX)?;
                    asked_at = Some(self.now());
                } else if (status.term, &status.role) != (chosen.term, &chosen.role) {
                    return Err(BackupError::NotTaken(address));
                }
            }
            if self.now() >= end {
                return Err(BackupError::NotTaken(address));
            }
            self.pause()?;
        }
    }

    /// Copies the chunks that the archive lacks. Leaves the unanswered requests in `waiting`.
    fn copy(
        &mut self,
        address: Address,
        info: SnapshotInfo,
        archive: &mut dyn Archive,
        end: Instant,
        waiting: &mut Vec<Ticket>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), BackupError> {
        let (mut next, mut heard_at) = (0, self.now());
        while let Some(first) = archive.missing(0) {
            progress(first, info.chunks());
            if self.now() >= end {
                return Err(BackupError::Incomplete(first * 100 / info.chunks().max(1)));
            }
            while let Some(number) = archive.missing(next).filter(|_| waiting.len() < CHUNKS_IN_FLIGHT_MAX) {
                let command = AdminCommand::Chunk { id: info.id, number };
                waiting.push(self.client.submit_admin(address, command.encode()).map_err(OperatorError::from)?);
                next = number + 1;
            }
            if waiting.is_empty() {
                // The archive has refused a chunk.
                return Err(BackupError::Damaged(address));
            }
            for completion in self.client.wait(PATIENCE).map_err(OperatorError::Socket)? {
                let Some(at) = waiting.iter().position(|ticket| *ticket == completion.ticket) else { continue };
                waiting.swap_remove(at);
                let Outcome::Ok(answer) = completion.outcome else {
                    return Err(OperatorError::NoAnswer { asked: vec![address] }.into());
                };
                if let Some(AdminReply::Refused(refusal)) = AdminReply::decode(&answer) {
                    return Err(OperatorError::Refused { command: "backup", refusal }.into());
                }
                let report = ChunkReport::decode(answer).ok_or(OperatorError::Unreadable { address })?;
                archive.receive(&report.chunk)?;
                heard_at = self.now();
            }
            if self.now().since(heard_at) >= SILENCE_MAX {
                return Err(OperatorError::NoAnswer { asked: vec![address] }.into());
            }
        }
        progress(info.chunks(), info.chunks());
        Ok(())
    }
}

/// The node from which a backup is copied, with its address and its report.
fn source(overview: &Overview, from: Option<NodeId>) -> Result<(NodeId, Address, &StatusReport), BackupError> {
    let node = match from {
        Some(node) => node,
        None => NodeId(overview.leader().map_err(BackupError::NoLeader)?.node as u16),
    };
    let (_, member) = overview.members().membership.of_node(node).ok_or(BackupError::NoSuchNode)?;
    let address = member.addresses.requests;
    Ok((node, address, overview.status(node).ok_or(OperatorError::NoAnswer { asked: vec![address] })?))
}
