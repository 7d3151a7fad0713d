//! The start of a node: it checks its program, determines its identity, and loads its data. Also
//! the commands that try a start, and that prepare one from a backup.

mod boot_marker;
mod fit;
mod identity;
mod old_copy;
mod rehearsal;
mod restore;
mod survey;

use hovercraft_core::id::NodeId;
use hovercraft_core::snapshot::{Archive, MemoryArchive};
use hovercraft_core::storage::{Storage, Stored};

pub use boot_marker::BootMarkerError;
pub(super) use boot_marker::BootMarkers;
pub use fit::DataMisfit;
pub(super) use fit::{Stamp, check_data, versions_of};
pub(super) use identity::{Startup, determine};
pub(super) use old_copy::OldCopyMark;
pub use rehearsal::{StoredState, TrialService, rehearse};
pub use restore::{RestoreNodeError, check_restore, restore};

use super::error::StartError;
use crate::config::{ClusterConfig, NodeEntry};
use crate::storage::DiskStorage;
use crate::storage::archive::FileArchive;

/// Checks the configuration for the start of `node`, and returns its entry.
pub(super) fn own_entry(config: &ClusterConfig, node: NodeId) -> Result<NodeEntry, StartError> {
    config.validate()?;
    config.check_own_name(node)?;
    Ok(*config.entry(node).ok_or_else(|| config.no_such_node(node))?)
}

/// Adds the newest snapshot of a node to the contents of its journal.
fn with_snapshot(mut stored: Stored, archive: &mut FileArchive) -> Result<Stored, StartError> {
    if let Some(newest) = archive.list().last() {
        stored.snapshot = archive.open(newest.id)?.map(|opened| (opened.info, opened.meta));
    }
    Ok(stored)
}

/// Returns the log and the newest snapshot of a node, and the archive of its snapshots. Without a
/// journal, both are empty, and the archive is in memory.
pub(super) fn load(
    config: &ClusterConfig,
    node: NodeId,
    journal: Option<&mut DiskStorage>,
) -> Result<(Stored, Box<dyn Archive>), StartError> {
    let Some(journal) = journal else { return Ok((Stored::default(), Box::new(MemoryArchive::new()))) };
    let mut archive = FileArchive::open(&config.node_dir(node)?.join(restore::SNAPSHOTS), journal.safety())?;
    let stored = with_snapshot(journal.load()?, &mut archive)?;
    let snapshot = stored.snapshot.as_ref().map_or(0, |(info, _)| info.index);
    tracing::info!(%node, entries = stored.records.len(), snapshot, "loaded the stored log");
    Ok((stored, Box::new(archive)))
}
