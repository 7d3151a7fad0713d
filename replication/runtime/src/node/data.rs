//! The start of a node: it checks its program, determines its identity, and loads its data. This
//! module also has the dry run of a start, and the restore from a backup.

mod fit;
mod identity;
mod rehearsal;
mod restore;
mod stale_store;

use hovercraft_core::id::NodeId;
use hovercraft_core::snapshot::{MemorySnapshotStore, SnapshotStore};
use hovercraft_core::storage::{StorageError, Stored};
use hovercraft_core::table::DurableSnapshotStore;
use hovercraft_core::table::load_newest;
use hovercraft_storage::space::free_at_start;

pub use fit::DataIncompatibility;
pub(super) use fit::{Stamp, check_data, versions_of};
pub(super) use identity::Unidentified;
pub use rehearsal::{StoredState, TrialService, rehearse};
pub use restore::{RestoreNodeError, check_restore, restore};
pub(super) use stale_store::StaleStoreMark;

use rehearsal::check_writable;

use super::error::StartError;
use crate::config::{ClusterConfig, NodeEntry};
use crate::storage::snapshot_store::FileSnapshotStore;
use crate::storage::{DiskJournal, DiskStorage, Tables};

/// Checks that `node` can start with this configuration, and returns the node's own entry in the
/// configured list of nodes.
pub(super) fn own_entry(config: &ClusterConfig, node: NodeId) -> Result<NodeEntry, StartError> {
    config.validate()?;
    config.check_own_name(node)?;
    Ok(*config.entry(node).ok_or_else(|| config.no_such_node(node))?)
}

/// Loads the node's newest intact saved state, from a snapshot file or from the on-disk `tables`.
/// Returns `stored`, the contents of the node's write-ahead log, with that state added.
fn with_snapshot(
    mut stored: Stored,
    snapshot_store: &mut FileSnapshotStore,
    tables: &Tables,
) -> Result<Stored, StartError> {
    load_newest(snapshot_store, tables.store(), &mut stored)?;
    Ok(stored)
}

/// The data with which a node starts: its stored state, its snapshot store, and for a durable node
/// the reader of its journal and its tables.
pub(super) type Data = (Stored, Box<dyn SnapshotStore>, Option<(DiskJournal, Tables)>);

/// Opens the snapshots and tables of a node, and combines them with its `loaded` journal. Returns
/// this data, and the journal's writer. Without a journal, the data is empty, and the snapshot
/// store is in memory.
pub(super) fn load(
    config: &ClusterConfig,
    node: NodeId,
    loaded: Option<(DiskStorage, Stored)>,
) -> Result<(Data, Option<DiskStorage>), StartError> {
    let Some((mut journal, stored)) = loaded else {
        return Ok(((Stored::default(), Box::new(MemorySnapshotStore::new()), None), None));
    };
    let path = config.node_dir(node)?.join(restore::SNAPSHOTS);
    let mut snapshot_store = FileSnapshotStore::open(journal.files(), &path, journal.safety())?;
    let tables = Tables::open(&path, journal.identity().boot_id, config.limits.cache_bytes())?;
    let mut stored = with_snapshot(stored, &mut snapshot_store, &tables)?;
    free_at_start(&mut journal, &mut snapshot_store, tables.store(), &mut stored)?;
    // The core would stop too, but only after the service has loaded its state and the WAL has grown.
    // It does run if a received snapshot replaces the log, because its first batch then frees the WAL.
    let frees_wal =
        stored.snapshot.as_ref().is_some_and(|(info, _)| stored.log.is_replaced_by((info.index, info.term)));
    if !frees_wal && journal.space().is_some_and(|space| space.missing_for(0) > 0) {
        // Reports any damage that has kept the merge from freeing space.
        tables.store().scrub()?;
        return Err(StorageError::Full("the free space is below the floor".to_owned()).into());
    }
    let snapshot = stored.snapshot.as_ref().map_or(0, |(info, _)| info.index);
    tracing::info!(%node, entries = stored.log.last() - stored.log.base().0, snapshot, "loaded the stored log");
    let snapshot_store = DurableSnapshotStore::new(snapshot_store, tables.store());
    Ok(((stored, Box::new(snapshot_store), Some((journal.journal(), tables))), Some(journal)))
}
