//! Creates a node's files from a backup.

use std::io::{self, Write};
use std::path::Path;

use hovercraft_core::backup::{RestoreRefusal, Restored};
use hovercraft_core::checkpoint::{Store, peek_tables};
use hovercraft_core::file_system::Files;
use hovercraft_core::id::{ClusterId, GroupId, NodeId, Term};
use hovercraft_core::membership::Membership;
use hovercraft_core::service::SnapshotView;
use hovercraft_core::service::table::EngineFiles;
use hovercraft_core::snapshot::{Opened, SnapshotInfo, SnapshotRequest, SnapshotStore};
use hovercraft_core::storage::{HardState, Identity, Persist, StorageError};

use crate::directory::SNAPSHOTS;
use crate::snapshot_store::FileSnapshotStore;
use crate::{DiskStorage, StoreConfig};

/// An error from [`restore`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RestoreError {
    /// The directory already holds a node's data or an earlier restore, and was left unchanged.
    HasData,
    /// The node cannot start from this backup.
    Refused(RestoreRefusal),
    /// Reading or writing failed. A node refuses to start from the partly written directory.
    Storage(StorageError),
}

/// Opens the table files in a directory.
pub type OpenTables<'a> = dyn Fn(&Path) -> Box<dyn EngineFiles> + 'a;

/// Whether a restore into `path` would overwrite data. Fails if it holds unrelated files.
pub fn has_data(
    files: &Files,
    path: &Path,
    group: GroupId,
    node: NodeId,
) -> Result<bool, StorageError> {
    Ok(files.kind(&path.join(SNAPSHOTS)).is_some()
        || DiskStorage::inspect(files, path, group, node)?.is_some())
}

/// Creates the data of `node` in `path` from `backup`, as a member of a new group.
pub fn restore(
    path: &Path,
    (group, node): (GroupId, NodeId),
    initial_membership: &Membership,
    backup: Opened,
    (config, tables): (&StoreConfig, &OpenTables<'_>),
) -> Result<SnapshotInfo, RestoreError> {
    if has_data(config.files(), path, group, node).map_err(RestoreError::Storage)?
        && !mutated!(RestoreOverwrites)
    {
        guard!("restore-over-data");
        return Err(RestoreError::HasData);
    }

    let Restored {
        member,
        membership,
        meta,
        term,
    } = Restored::new(node, initial_membership, &backup.info, &backup.meta)
        .map_err(RestoreError::Refused)?;
    let identity = Identity {
        group,
        member,
        boot_id: config.boot_id(),
        // The cluster id comes from the snapshot.
        cluster: ClusterId::UNKNOWN,
        membership,
    };

    let snapshot = Opened { meta, ..backup };
    write_files(path, identity, term, snapshot, config, tables).map_err(RestoreError::Storage)
}

fn write_files(
    path: &Path,
    identity: Identity,
    term: Term,
    mut snapshot: Opened,
    config: &StoreConfig,
    tables: &OpenTables<'_>,
) -> Result<SnapshotInfo, StorageError> {
    let has_tables = peek_tables(&mut snapshot)?;
    let Opened {
        info,
        meta,
        mut state,
    } = snapshot;
    let first_batch = Persist {
        number: 1,
        hard_state: Some(HardState { term, vote: None }),
        compacted: Some((info.index, info.term)),
        first: info.index + 1,
        ..Persist::default()
    };

    // Write the snapshot first: after a crash, a node refuses a directory without a WAL, but would
    // start from an empty state given a WAL without a snapshot.
    let mut snapshot_store = FileSnapshotStore::open(config.files(), &path.join(SNAPSHOTS))?;
    let restored = if has_tables {
        let wanted = SnapshotRequest {
            index: info.index,
            term: info.term,
            meta,
        };
        Store::open(tables(&path.join(SNAPSHOTS)), identity.boot_id)?
            .restore(&wanted, &mut state)?
    } else {
        snapshot_store.put(info.index, info.term, &meta, Box::new(CopiedState(state)))?
    };

    DiskStorage::create_with(path, identity, Some(&first_batch), config)?;
    Ok(restored)
}

struct CopiedState(Box<dyn io::Read + Send>);

impl SnapshotView for CopiedState {
    fn write(mut self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
        io::copy(&mut self.0, to).map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use hovercraft_core::id::{Incarnation, MemberId};
    use hovercraft_core::membership::Addresses;
    use hovercraft_core::snapshot::{CHUNK_LEN, MemorySnapshotStore};
    use hovercraft_core::storage::Storage;

    use super::*;
    use crate::Safety;
    use crate::backups::Backup;
    use hovercraft_simulated_disk::{Loss, SimulatedDisk, Trap};

    const N1: MemberId = MemberId::new(NodeId(1), Incarnation(1));
    const STATE: [u8; 2 * CHUNK_LEN] = [7; 2 * CHUNK_LEN];

    /// Crashes `work` at each of its changes, with and without power loss, then calls `check` with
    /// the files and whether `work` succeeded.
    fn crash_everywhere(
        work: impl Fn(&Files) -> Result<(), StorageError>,
        check: impl Fn(&Files, bool),
    ) {
        for changes in 0.. {
            let disk = SimulatedDisk::new(0);
            disk.set_trap(Some((Trap::Crash, changes)));
            let is_done = work(&disk.files()).is_ok();

            for seed in 0..16 {
                let copy = disk.copy(seed);
                if seed > 0 {
                    copy.lose_power(if seed == 1 {
                        Loss::Everything
                    } else {
                        Loss::Random
                    });
                }
                check(&copy.files(), is_done);
            }

            if !disk.has_crashed() {
                assert!(is_done && changes > 8, "{changes} changes");
                return;
            }
        }
    }

    fn source() -> (MemorySnapshotStore, SnapshotInfo) {
        let mut source = MemorySnapshotStore::new();
        let info = source.put(9, 3, b"meta", Box::new(STATE.to_vec())).unwrap();
        (source, info)
    }

    fn state_in(mut snapshot_store: FileSnapshotStore) -> Vec<u8> {
        let mut state = Vec::new();
        snapshot_store
            .open(source().1.id)
            .unwrap()
            .unwrap()
            .state
            .read_to_end(&mut state)
            .unwrap();
        state
    }

    #[test]
    fn a_backup_is_complete_or_absent_after_a_crash() {
        let path = Path::new("/backups/monday");
        let back_up = |files: &Files| {
            let (mut source, info) = source();
            let mut snapshot_store = FileSnapshotStore::open(files, path)?;
            snapshot_store.begin(info)?;
            for number in 0..info.chunks() {
                snapshot_store.receive(&source.read(info.id, number)?.unwrap())?;
            }
            snapshot_store.seal()?;
            Backup::list(files, path)?[0].write_label(files, "kv", 5)
        };

        crash_everywhere(back_up, |files, is_done| {
            let found = Backup::list(files, path).unwrap().pop();
            assert!(
                !is_done || found.as_ref().and_then(Backup::written_us) == Some(5),
                "{found:?}"
            );
            assert!(
                found.is_none()
                    || state_in(FileSnapshotStore::inspect(files, path).unwrap()) == STATE
            );
        });
    }

    #[test]
    fn a_node_starts_from_a_complete_restore_or_not_at_all() {
        let path = Path::new("/data/n1");
        let address = "127.0.0.1:1".parse().unwrap();
        let first = Membership::from_voters([(
            N1,
            Addresses {
                peers: address,
                requests: address,
                group_requests: None,
            },
        )]);
        let config = |files: &Files| {
            StoreConfig::new(files.clone(), Safety::Synced, 1).with_segment_bytes(4096)
        };

        let work = |files: &Files| {
            let (mut source, info) = source();
            let config = config(files);
            let identity = Identity {
                group: GroupId(1),
                member: N1,
                boot_id: config.boot_id(),
                cluster: ClusterId::UNKNOWN,
                membership: first.clone(),
            };
            let snapshot = source.open(info.id)?.unwrap();
            write_files(path, identity, 5, snapshot, &config, &|_| {
                panic!("there are no tables")
            })
            .map(drop)
        };

        crash_everywhere(work, |files, is_done| {
            match DiskStorage::open(path, GroupId(1), N1.node(), &config(files)) {
                Ok(Some(mut store)) => {
                    let stored = store.load().unwrap();
                    assert_eq!(
                        (stored.number, stored.hard_state.term, stored.log.base()),
                        (1, 5, (9, 3))
                    );
                    assert_eq!(
                        state_in(FileSnapshotStore::inspect(files, &path.join(SNAPSHOTS)).unwrap()),
                        STATE
                    );
                }
                Ok(None) => assert!(!is_done && files.kind(&path.join(SNAPSHOTS)).is_none()),
                Err(error) => assert!(
                    !is_done && matches!(error, StorageError::NotAStore(_)),
                    "{error}"
                ),
            }
        });
    }
}
