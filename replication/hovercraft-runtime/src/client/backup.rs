//! Backups: copies of a snapshot from a running node.

use std::time::Duration;

use hovercraft_core::admin::{AdminCommand, AdminReply, ChunkReport, SnapshotsReport};
use hovercraft_core::snapshot::{Archive, Sealed, SnapshotInfo};
use hovercraft_core::storage::StorageError;
use r2p2::Address;
use r2p2::client::Outcome;

use super::operator::{Operator, OperatorError};

/// Maximum number of chunks requested at a time. It is lower than the number that a node reads at
/// once, so that other nodes can read too.
const CHUNKS_IN_FLIGHT_MAX: u64 = 16;

/// Reason why a backup failed. The partial copy is discarded.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The node does not answer or refuses.
    #[error(transparent)]
    Operator(#[from] OperatorError),
    /// The copy cannot be stored.
    #[error("cannot store the backup: {0}")]
    Storage(#[from] StorageError),
    /// The node has not taken a snapshot in time.
    #[error(
        "the node at {0} has not taken a snapshot in time because it is busy or its disk is full; check its log and \
         try again"
    )]
    NotTaken(Address),
    /// The copy differs from the snapshot that the node announced.
    #[error("the copy received from {0} differs from the snapshot that the node announced; try again")]
    Damaged(Address),
}

impl Operator {
    /// Makes the node at `address` take a snapshot of everything that it has executed so far, and
    /// copies the snapshot into `archive`.
    ///
    /// Every chunk is checked when it arrives, and the whole snapshot at the end. `progress` is
    /// called with the number of copied chunks and the total. The node continues to work.
    /// `patience` limits the time for the snapshot and for each chunk.
    ///
    /// # Errors
    /// Why the backup failed.
    pub fn backup(
        &mut self,
        address: Address,
        archive: &mut dyn Archive,
        patience: Duration,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<SnapshotInfo, BackupError> {
        let executed = self.status(address, patience)?.applied;
        self.command_to(address, &AdminCommand::Snapshot, patience)?;
        let end = self.now() + patience;
        let info = loop {
            let answer = self.ask_one(address, &AdminCommand::Snapshots, patience)?;
            let report = SnapshotsReport::decode(&answer).ok_or(OperatorError::Unreadable { address })?;
            if let Some(newest) = report.snapshots.last().filter(|newest| newest.index >= executed) {
                break *newest;
            }
            if self.now() >= end {
                return Err(BackupError::NotTaken(address));
            }
            self.pause()?;
        };
        archive.begin(info)?;
        let copied = self.copy(address, info, archive, patience, &mut progress);
        if copied.is_err() {
            archive.abandon()?;
        }
        copied?;
        match archive.seal()? {
            Sealed::Whole(info) => Ok(info),
            Sealed::Missing(_) | Sealed::Another | Sealed::NothingBegun => Err(BackupError::Damaged(address)),
        }
    }

    fn copy(
        &mut self,
        address: Address,
        info: SnapshotInfo,
        archive: &mut dyn Archive,
        patience: Duration,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), BackupError> {
        let (mut waiting, mut next, mut copied) = (Vec::new(), 0, 0);
        while copied < info.chunks() {
            while next < info.chunks() && (waiting.len() as u64) < CHUNKS_IN_FLIGHT_MAX {
                let command = AdminCommand::Chunk { id: info.id, number: next };
                let ticket = self.client.submit_admin(address, command.encode()).map_err(OperatorError::from)?;
                waiting.push((ticket, self.now() + patience));
                next += 1;
            }
            for completion in self.client.wait(patience).map_err(OperatorError::Socket)? {
                let Some(at) = waiting.iter().position(|(ticket, _)| *ticket == completion.ticket) else { continue };
                waiting.swap_remove(at);
                let Outcome::Ok(answer) = completion.outcome else {
                    return Err(OperatorError::NoAnswer { asked: vec![address] }.into());
                };
                if let Some(AdminReply::Refused(refusal)) = AdminReply::decode(&answer) {
                    return Err(OperatorError::Refused { command: "backup", refusal }.into());
                }
                let report = ChunkReport::decode(answer).ok_or(OperatorError::Unreadable { address })?;
                archive.receive(&report.chunk)?;
                copied += 1;
                progress(copied, info.chunks());
            }
            let now = self.now();
            if waiting.iter().any(|(_, end)| now >= *end) {
                return Err(OperatorError::NoAnswer { asked: vec![address] }.into());
            }
        }
        Ok(())
    }
}
