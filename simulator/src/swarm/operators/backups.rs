//! Runs the real backup command during faults and membership changes.
//!
//! A backup must match the replicas' state at its index and, if taken from the leader, include
//! every write acknowledged before it started. Failed backups are retried, and must succeed once
//! the faults end.

use hovercraft_admin::operator::{BackupError, Copied, OperatorError};
use hovercraft_core::snapshot::{MemorySnapshotStore, SnapshotStore as _};
use hovercraft_core::{LogIndex, NodeId};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::World;
use crate::checkers::Violation;
use crate::swarm::terminal::{Purpose, Terminal, UNLIMITED};

const SPECIFIC_NODE_SHARE: f64 = 0.2;

#[derive(Debug)]
pub(crate) struct Backups {
    terminal: Terminal<Result<(Copied, MemorySnapshotStore), BackupError>>,
    required_index: LogIndex,
}

impl Default for Backups {
    fn default() -> Self {
        Self {
            terminal: Terminal::new(Purpose::Backups),
            required_index: 0,
        }
    }
}

impl Backups {
    pub(crate) fn begin(&mut self, world: &mut World, rng: &mut SmallRng) {
        if self.terminal.is_busy() {
            return;
        }

        let from = match world.running().choose(rng) {
            Some(&id) if rng.random_bool(SPECIFIC_NODE_SHARE) => Some(id),
            _ => None,
        };
        self.start(world, from);
    }

    /// Starts a backup of node `from`, or of the leader, in which case it must include every
    /// acknowledged write.
    fn start(&mut self, world: &mut World, from: Option<u16>) {
        // Only a backup of the leader must include every acknowledged write.
        self.required_index = if from.is_none() {
            world.clients().highest_acknowledged()
        } else {
            0
        };

        self.terminal
            .start(world, "backup", from, async move |operator| {
                let mut snapshot_store = MemorySnapshotStore::new();
                let copied = operator
                    .backup(
                        from.map(NodeId),
                        &mut snapshot_store,
                        UNLIMITED,
                        &mut |_, _| {},
                    )
                    .await?;
                Ok((copied, snapshot_store))
            });
    }

    pub(crate) fn interrupt(&mut self, world: &mut World) {
        self.terminal.interrupt(world);
    }

    pub(crate) fn unfinished(&self) -> Option<String> {
        if !self.terminal.is_busy() {
            return None;
        }
        Some("a backup is not finished".to_owned())
    }

    pub(crate) fn act(&mut self, world: &mut World) {
        let what = match self.terminal.poll(world) {
            None => return,
            Some(Ok((Copied { info, from, .. }, _))) if info.index < self.required_index => {
                format!(
                    "the backup of {from} ends with entry {}, but entry {} was acknowledged before \
                     it started",
                    info.index, self.required_index
                )
            }
            Some(Ok((Copied { info, from, .. }, mut store))) => match store.open(info.id) {
                Ok(Some(backup)) => {
                    _ = world.cluster_mut().check_backup(from.0, backup);
                    return;
                }
                other => format!("the backup of {from} cannot be opened: {other:?}"),
            },
            Some(Err(error)) if is_explained_by_faults(&error) => {
                self.start(world, None);
                return;
            }
            Some(Err(error)) => format!("`cluster backup` failed: {error}"),
        };
        world.report(Violation::RecipeFails { what });
    }
}

/// Returns whether injected faults can explain `error`.
pub fn is_explained_by_faults(error: &BackupError) -> bool {
    matches!(
        error,
        BackupError::NoLeader(_)
            | BackupError::NoSuchNode
            | BackupError::NotTaken(_)
            | BackupError::Unwritable(_)
            | BackupError::Operator(
                OperatorError::NoReply { .. }
                    | OperatorError::Waiting(_)
                    | OperatorError::Refused { .. }
            )
    )
}
