//! Tries the start of a node without starting it, and without changing a file.
//!
//! It calls the functions of the real start, except those that write and those that change the
//! group. Whether the group admits the node therefore shows only at the start.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use hovercraft_core::applier::{Applier, RestoreError};
use hovercraft_core::id::{GroupId, NodeId};
use hovercraft_core::node::{Node, service_of_snapshot};
use hovercraft_core::service::{Class, Descriptor, IntoStateMachine, Machine, Versions};
use hovercraft_core::snapshot::{Opened, SnapshotInfo, SnapshotStore as _};
use hovercraft_core::storage::StorageError;
use r2p2_udp::Clock;

use super::fit::{DataIncompatibility, service_of_others};
use super::restore::SNAPSHOTS;
use super::{own_entry, stale_store, with_snapshot};
use crate::config::{ClusterConfig, Durability, NodeEntry};
use crate::metrics::MetricsListener;
use crate::node::StartError;
use crate::node::on_service_stack;
use crate::node::process::{open_sockets, protectors};
use crate::storage::snapshot_store::FileSnapshotStore;
use crate::storage::{DiskStorage, Tables, data_in, files};
use crate::trusted;

/// A fresh instance of a service, used only to test whether the program can load a node's stored
/// state.
#[derive(Debug)]
pub struct TrialService(Box<dyn Machine>);

impl TrialService {
    /// Wraps a service, which must be in its initial state.
    pub fn new<Kind, S: IntoStateMachine<Kind>>(service: S) -> Self {
        Self(service.into_state_machine().into())
    }
}

/// The stored data against which a node's start is tested: the state that the service must load,
/// and the service versions that the program must be able to execute.
#[derive(Debug, Default)]
pub struct StoredState {
    /// The snapshots of a durable node or of a backup; the trial loads the newest. `None` also if a
    /// snapshot is damaged or the tables are lost.
    snapshots: Option<FileSnapshotStore>,
    /// The service's on-disk tables and their checkpoint (the state last saved with them). Set if
    /// the node restarts from that checkpoint instead of loading a snapshot.
    tables: Option<(Tables, SnapshotInfo)>,
    /// The versions of the service in the node's newest snapshot and in the log after it, oldest
    /// first.
    stored: Vec<Arc<Descriptor>>,
    /// The service version that the running cluster currently executes, if a node has reported it.
    running: Option<Arc<Descriptor>>,
    lost_data: Option<String>,
}

impl StoredState {
    /// The state of a node that is restored from this backup.
    ///
    /// # Errors
    /// If the backup cannot be read.
    pub fn of_backup(mut backup: FileSnapshotStore) -> Result<Self, StorageError> {
        let stored = Vec::from_iter(open_newest(&mut backup)?.and_then(|opened| service_of_snapshot(&opened.meta)));
        Ok(Self { snapshots: Some(backup), stored, ..Self::default() })
    }

    /// Creates the stored state for a trial start of a node that has no data and joins a running
    /// cluster. `in_force` describes the service version that the cluster runs.
    pub fn of_cluster(in_force: Arc<Descriptor>) -> Self {
        Self { running: Some(in_force), ..Self::default() }
    }

    /// Reads the data of a durable node, and changes no file.
    pub(super) fn of_node(config: &ClusterConfig, node: NodeId) -> Result<Self, StartError> {
        let path = config.node_dir(node)?;
        let Some((identity, stored, mut journal)) = DiskStorage::inspect(&files(), &path, GroupId(config.group), node)?
        else {
            return Ok(Self::default());
        };
        let mut snapshots = FileSnapshotStore::inspect(&files(), &path.join(SNAPSHOTS))?;
        let tables = Tables::inspect(&path.join(SNAPSHOTS), identity.boot_id)?;
        let stored = with_snapshot(stored, &mut snapshots, &tables)?;
        let is_intact = stored.damaged_snapshots.is_empty();
        let newest = stored.snapshot.as_ref().map(|(info, _)| *info);
        let tables = newest.filter(|info| info.is_checkpoint()).map(|info| (tables, info));
        let membership = identity.membership;
        let node_config = config.node_config(identity.member, identity.boot_id, membership);
        // The core only restores its log. It gets no request, so it classifies none.
        let core = Node::restart(Clock::new().now(), node_config, |_, _| Class::Write, stored, &mut journal)?;
        Ok(Self {
            snapshots: is_intact.then_some(snapshots),
            tables,
            stored: core.consensus().log().services(),
            running: None,
            lost_data: core.lost_data(),
        })
    }

    /// Describes the stored data that cannot be read, if any. The node would have to fetch it from
    /// other members.
    pub fn lost_data(&self) -> Option<&str> {
        self.lost_data.as_deref()
    }

    /// Returns the active version of the service: the one that the running cluster reports, or else
    /// the latest in the node's data. `None` if neither names one.
    pub fn in_force(&self) -> Option<Arc<Descriptor>> {
        self.running.as_ref().or(self.stored.last()).cloned()
    }

    /// Tests whether a node could start from this stored state with `service`, whose name is
    /// `name`. Returns the description of the service's version.
    ///
    /// The service must be compatible with the service versions in the stored data, and with the
    /// version that the cluster runs. The test also loads the state into the service, upgrades the
    /// state to the service's version, and discards the result. This needs as much memory as a
    /// running node.
    ///
    /// # Errors
    /// Returns a message that explains why a node with this service would fail to start, would
    /// stop, or would halt at the upgrade.
    pub fn try_with(
        &mut self,
        config: &ClusterConfig,
        node: NodeId,
        name: &str,
        TrialService(service): TrialService,
    ) -> Result<Arc<Descriptor>, String> {
        let versions = service.versions(name)?;
        let own = Arc::clone(versions.own());
        self.running
            .iter()
            .try_for_each(|running| versions.check(running))
            .map_err(|incompatibility| incompatibility.to_string())?;
        DataIncompatibility::find(&versions, &self.stored).map_err(|incompatibility| incompatibility.to_string())?;
        if let Some(source) = self.open().map_err(|error| error.to_string())? {
            let trial = || {
                let mut applier = source.applier(Applier::new(service, config.applier_config(node)));
                source.restore(&mut applier).map_err(|error| error.to_string())?;
                let failed = |error| format!("the change of the state to version {} fails: {error}", own.version());
                applier.try_upgrade(&own).map_err(failed)
            };
            on_service_stack(trial).map_err(|error| StartError::Thread(error).to_string())??;
        }
        Ok(own)
    }

    /// Tests whether `service` could start from this stored data. `versions` are the service
    /// versions that it can execute, and must be compatible with the versions that the data
    /// requires. The service must also be able to load the stored state. Returns the service in its
    /// initial state.
    pub(super) fn check_start(
        &mut self,
        config: &ClusterConfig,
        node: NodeId,
        service: Box<dyn Machine>,
        versions: &Versions,
    ) -> Result<Box<dyn Machine>, StartError> {
        DataIncompatibility::find(versions, &self.stored)?;
        let Some(source) = self.open()? else { return Ok(service) };
        tracing::info!(%node, "the program has changed; trying to load the snapshot before the start");
        let applier = source.applier(Applier::new(service, config.applier_config(node)));
        let trial = || applier.try_snapshot(|applier| source.restore(applier));
        on_service_stack(trial).map_err(StartError::Thread)?.map_err(StartError::Restore)
    }

    fn open(&mut self) -> Result<Option<Source>, StorageError> {
        match self.tables.clone() {
            Some((tables, info)) => Ok(Some(Source::Checkpoint(tables, info))),
            None => Ok(self.snapshots.as_mut().map_or(Ok(None), open_newest)?.map(Source::Snapshot)),
        }
    }
}

/// The snapshot or checkpoint from which a trial run loads the service's state.
enum Source {
    Snapshot(Opened),
    Checkpoint(Tables, SnapshotInfo),
}

impl Source {
    /// Prepares `applier`, which runs the service, for [`Self::restore`]. If the state comes from
    /// the node's on-disk tables, the applier is set to read them. If it comes from a snapshot, the
    /// applier discards the tables' contents, which may not fit into memory.
    fn applier(&self, applier: Applier) -> Applier {
        match self {
            Self::Snapshot(_) => applier.without_pairs(),
            Self::Checkpoint(tables, _) => applier.with_store(Arc::clone(tables.store())),
        }
    }

    fn restore(self, applier: &mut Applier) -> Result<(), RestoreError> {
        match self {
            Self::Snapshot(mut opened) => applier.restore(&mut opened.state),
            Self::Checkpoint(_, info) => applier.resume(&info),
        }
    }
}

fn open_newest(snapshot_store: &mut FileSnapshotStore) -> Result<Option<Opened>, StorageError> {
    snapshot_store.list().last().map_or(Ok(None), |newest| snapshot_store.open(newest.id))
}

/// Performs a dry run of the start of `node`. Returns the state with which it would start, and the
/// first error in each of its keys, ports and data. An invalid configuration ends the run at once.
pub fn rehearse(config: &ClusterConfig, node: NodeId) -> (StoredState, Vec<StartError>) {
    let entry = match own_entry(config, node) {
        Ok(entry) => entry,
        Err(error) => return (StoredState::default(), vec![error]),
    };
    let mut errors = Vec::from_iter(keys(config, &entry).err());
    errors.extend(ports(config, &entry).err());
    let mut state = data(config, &entry).map_err(|error| errors.push(error)).unwrap_or_default();
    // A client would create a missing key file.
    if config.insecure || matches!(config.key_source().peek(), Ok(Some(_))) {
        state.running = service_of_others(config, node);
    }
    (state, errors)
}

fn keys(config: &ClusterConfig, entry: &NodeEntry) -> Result<(), StartError> {
    config.key_source().peek()?.map(|keys| protectors(config, entry, &keys)).transpose()?;
    Ok(())
}

fn ports(config: &ClusterConfig, entry: &NodeEntry) -> Result<(), StartError> {
    let _sockets = open_sockets(config, entry, Clock::new(), None)?;
    entry.metrics.map(MetricsListener::bind).transpose()?;
    Ok(())
}

fn data(config: &ClusterConfig, entry: &NodeEntry) -> Result<StoredState, StartError> {
    if config.durability() == Durability::Memory {
        return Ok(StoredState::default());
    }
    let path = config.node_dir(entry.node())?;
    crate::storage::check_trusted(&path).or_else(only_untrusted)?;
    check_writable(&path)?;
    if data_in(&path)?.is_empty() {
        crate::storage::check_disk_size(&path)?;
    }
    stale_store::read(&path)?;
    StoredState::of_node(config, entry.node())
}

/// Passes on an error only if it says that another user can change the data. [`check_writable`]
/// reports all other errors, because it can name the file.
fn only_untrusted(error: StorageError) -> Result<(), StorageError> {
    if matches!(error, StorageError::Untrusted(_)) { Err(error) } else { Ok(()) }
}

/// Checks that this user can create the data directory, or write to it and to the data in it.
pub(super) fn check_writable(path: &Path) -> Result<(), StorageError> {
    let failed = |path: &Path, error| StorageError::Io(format!("cannot write to {}: {error}", path.display()));
    trusted::check_creatable(path).map_err(|error| failed(path, error))?;
    for path in data_in(path)?.into_iter().map(|name| path.join(name)) {
        if fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir()) {
            check_writable(&path)?;
        } else if !path.to_string_lossy().ends_with(crate::storage::snapshot_store::SNAPSHOT_SUFFIX) {
            trusted::check_writable(&path).map_err(|error| failed(&path, error))?;
        }
    }
    Ok(())
}
