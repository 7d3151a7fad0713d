//! Backups with the real command, while the cluster has faults and changes its members.
//!
//! A backup of the leader must have every write that was acknowledged before the command began.
//! Every backup must hold the state that the replicas had at its index. A backup that fails is
//! repeated, and must succeed after the faults.

use hovercraft_admin::operator::{BackupError, Copied, OperatorError};
use hovercraft_core::snapshot::{MemorySnapshotStore, SnapshotStore as _};
use hovercraft_core::{LogIndex, NodeId};
use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::World;
use crate::checkers::Violation;
use crate::swarm::terminal::{Purpose, Terminal, UNLIMITED};

/// Share of the backups that are taken from an explicitly named node instead of the leader.
const FROM_ANY_NODE: f64 = 0.2;

/// The scheduled backups of a run.
#[derive(Debug)]
pub(crate) struct Backups {
    terminal: Terminal<Result<(Copied, MemorySnapshotStore), BackupError>>,
    /// Index of the last entry that the running backup must contain.
    promised: LogIndex,
}

impl Default for Backups {
    fn default() -> Self {
        Self {
            terminal: Terminal::new(Purpose::Backups),
            promised: 0,
        }
    }
}

impl Backups {
    /// Begins a backup, unless one runs.
    pub(crate) fn begin(&mut self, world: &mut World, rng: &mut SmallRng) {
        if !self.terminal.is_busy() {
            let from = world
                .running()
                .choose(rng)
                .copied()
                .filter(|_| rng.random_bool(FROM_ANY_NODE));
            self.start(world, from);
        }
    }

    fn start(&mut self, world: &mut World, from: Option<u16>) {
        self.promised = if from.is_none() {
            world.clients().acknowledged()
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

    /// Aborts the running backup.
    pub(crate) fn interrupt(&mut self, world: &mut World) {
        self.terminal.interrupt(world);
    }

    /// Describes the backup that is not finished, if any.
    pub(crate) fn unfinished(&self) -> Option<String> {
        self.terminal
            .is_busy()
            .then(|| "a backup is not finished".to_owned())
    }

    /// Polls the running backup, and checks it when it is complete.
    pub(crate) fn act(&mut self, world: &mut World) {
        let what = match self.terminal.poll(world) {
            None => return,
            Some(Ok((Copied { info, from, .. }, _))) if info.index < self.promised => format!(
                "the backup of {from} ends with entry {}, but entry {} was acknowledged before it \
                 began",
                info.index, self.promised
            ),
            Some(Ok((Copied { info, from, .. }, mut snapshot_store))) => match snapshot_store
                .open(info.id)
            {
                Ok(Some(backup)) => return drop(world.cluster_mut().check_backup(from.0, backup)),
                other => format!("the backup of {from} cannot be opened: {other:?}"),
            },
            Some(Err(error)) if is_exempt(&error) => return self.start(world, None),
            Some(Err(error)) => format!("`cluster backup` fails: {error}"),
        };
        world.report(Violation::RecipeFails { what });
    }
}

/// Returns whether injected faults can explain this backup error. The operator then retries the
/// backup. `Waiting` is the same as `NoReply`, except that a node outside the cluster has answered.
pub fn is_exempt(error: &BackupError) -> bool {
    matches!(
        error,
        BackupError::NoLeader(_)
            | BackupError::NoSuchNode
            | BackupError::NotTaken(_)
            | BackupError::Operator(
                OperatorError::NoReply { .. }
                    | OperatorError::Waiting(_)
                    | OperatorError::Refused { .. }
            )
    )
}
