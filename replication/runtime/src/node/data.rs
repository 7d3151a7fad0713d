//! Loads a starting node's log, snapshots and tables.

use std::path::PathBuf;

use hovercraft_config::ClusterConfig;
use hovercraft_core::checkpoint::{DurableSnapshotStore, load_newest};
use hovercraft_core::id::NodeId;
use hovercraft_core::snapshot::{MemorySnapshotStore, SnapshotStore};
use hovercraft_core::storage::{StorageError, Stored};
use hovercraft_storage::directory::{DISPUTED_STATE, SNAPSHOTS};
use hovercraft_storage::space::free_at_start;

use super::error::StartError;
use crate::storage::snapshot_store::FileSnapshotStore;
use crate::storage::{DiskStorage, DiskWal, Tables};

pub(super) struct LoadedData {
    pub(super) stored: Stored,
    pub(super) snapshot_store: Box<dyn SnapshotStore>,
    pub(super) durable: Option<DurableStorage>,
}

pub(super) struct DurableStorage {
    pub(super) wal: DiskWal,
    pub(super) tables: Tables,
    /// Where to keep a state that the node gives up in a dispute.
    pub(super) disputed_state: PathBuf,
}

/// Opens the snapshots and tables that go with the `loaded` WAL, or keeps snapshots in memory if
/// there is none.
pub(super) fn load(
    config: &ClusterConfig,
    node: NodeId,
    loaded: Option<(DiskStorage, Stored)>,
) -> Result<(LoadedData, Option<DiskStorage>), StartError> {
    let Some((mut wal, mut stored)) = loaded else {
        let data = LoadedData {
            stored: Stored::default(),
            snapshot_store: Box::new(MemorySnapshotStore::new()),
            durable: None,
        };
        return Ok((data, None));
    };

    let path = config.node_dir(node)?.join(SNAPSHOTS);
    let mut snapshot_store = FileSnapshotStore::open(wal.files(), &path)?;
    let tables = Tables::open(&path, wal.identity().boot_id, config.limits.cache_bytes())?;
    load_newest(&mut snapshot_store, tables.store(), &mut stored)?;
    free_at_start(&mut wal, &mut snapshot_store, tables.store(), &mut stored)?;

    // Fail now if the disk is full. The core would stop too, but only after the service has loaded
    // its state and the WAL has grown. The exception is a received snapshot that replaces the log,
    // because the first batch then frees the WAL.
    let frees_wal = stored
        .snapshot
        .as_ref()
        .is_some_and(|(info, _)| stored.log.is_replaced_by((info.index, info.term)));
    if !frees_wal && wal.space().is_some_and(|space| space.shortfall_for(0) > 0) {
        // Report any damage that kept compaction from freeing space.
        tables.store().scrub()?;
        return Err(StorageError::Full("the free space is below the floor".into()).into());
    }

    let snapshot = stored.snapshot.as_ref().map_or(0, |(info, _)| info.index);
    let entries = stored.log.last() - stored.log.base().0;
    tracing::info!(%node, entries, snapshot, "loaded the stored log");

    let snapshot_store = DurableSnapshotStore::new(snapshot_store, tables.store());
    let data = LoadedData {
        stored,
        snapshot_store: Box::new(snapshot_store),
        durable: Some(DurableStorage {
            wal: wal.wal(),
            tables,
            disputed_state: config.node_dir(node)?.join(DISPUTED_STATE),
        }),
    };
    Ok((data, Some(wal)))
}
