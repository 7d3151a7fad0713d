//! Loads the data with which a node starts: its log, its snapshots and its tables.

use hovercraft_config::ClusterConfig;
use hovercraft_core::id::NodeId;
use hovercraft_core::snapshot::{MemorySnapshotStore, SnapshotStore};
use hovercraft_core::storage::{StorageError, Stored};
use hovercraft_core::table::{DurableSnapshotStore, load_newest};
use hovercraft_storage::directory::SNAPSHOTS;
use hovercraft_storage::space::free_at_start;

use super::error::StartError;
use crate::storage::snapshot_store::FileSnapshotStore;
use crate::storage::{DiskJournal, DiskStorage, Tables};

/// The data with which a node starts: its stored state, its snapshot store, and for a durable node
/// the reader of its journal and its tables.
pub(super) type Data = (
    Stored,
    Box<dyn SnapshotStore>,
    Option<(DiskJournal, Tables)>,
);

/// Opens the snapshots and tables of a node, and combines them with its `loaded` journal. Returns
/// this data, and the journal's writer. Without a journal, the data is empty, and the snapshot
/// store is in memory.
pub(super) fn load(
    config: &ClusterConfig,
    node: NodeId,
    loaded: Option<(DiskStorage, Stored)>,
) -> Result<(Data, Option<DiskStorage>), StartError> {
    let Some((mut journal, mut stored)) = loaded else {
        return Ok((
            (
                Stored::default(),
                Box::new(MemorySnapshotStore::new()),
                None,
            ),
            None,
        ));
    };
    let path = config.node_dir(node)?.join(SNAPSHOTS);
    let mut snapshot_store = FileSnapshotStore::open(journal.files(), &path, journal.safety())?;
    let tables = Tables::open(
        &path,
        journal.identity().boot_id,
        config.limits.cache_bytes(),
    )?;
    load_newest(&mut snapshot_store, tables.store(), &mut stored)?;
    free_at_start(
        &mut journal,
        &mut snapshot_store,
        tables.store(),
        &mut stored,
    )?;
    // The core would stop too, but only after the service has loaded its state and the WAL has
    // grown. It does run if a received snapshot replaces the log, because its first batch then
    // frees the WAL.
    let frees_wal = stored
        .snapshot
        .as_ref()
        .is_some_and(|(info, _)| stored.log.is_replaced_by((info.index, info.term)));
    if !frees_wal
        && journal
            .space()
            .is_some_and(|space| space.missing_for(0) > 0)
    {
        // Reports any damage that has kept the merge from freeing space.
        tables.store().scrub()?;
        return Err(StorageError::Full("the free space is below the floor".into()).into());
    }
    let snapshot = stored.snapshot.as_ref().map_or(0, |(info, _)| info.index);
    tracing::info!(%node, entries = stored.log.last() - stored.log.base().0, snapshot, "loaded the stored log");
    let snapshot_store = DurableSnapshotStore::new(snapshot_store, tables.store());
    Ok((
        (
            stored,
            Box::new(snapshot_store),
            Some((journal.journal(), tables)),
        ),
        Some(journal),
    ))
}
