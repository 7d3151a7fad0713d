use std::sync::Arc;
use std::thread;

use hovercraft_config::ClusterConfig;
use hovercraft_core::applier::{Applier, RestoreError};
use hovercraft_core::checkpoint::load_newest;
use hovercraft_core::id::{GroupId, NodeId};
use hovercraft_core::node::{Node, service_of_snapshot};
use hovercraft_core::service::{Class, Descriptor, Incompatibility, Machine, Versions};
use hovercraft_core::snapshot::{Opened, SnapshotInfo, SnapshotStore as _};
use hovercraft_core::storage::StorageError;
use hovercraft_runtime::node::{DataIncompatibility, StartError, service_thread};
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;
use hovercraft_runtime::storage::{DiskStorage, Tables, files};
use hovercraft_storage::directory::SNAPSHOTS;
use r2p2_udp::Clock;

use super::factory::ServiceFactory;

/// A throwaway service instance for [`StoredState::try_with`].
#[derive(Debug)]
pub struct TrialService(Box<dyn Machine>);

impl TrialService {
    /// Creates the service and acquires its resources, as a starting node would.
    pub fn new(factory: &ServiceFactory, config: &ClusterConfig) -> Result<Self, String> {
        factory.create(config).map(Self)
    }
}

/// The state that a service must be able to load, and the versions that it must support.
#[derive(Debug, Default)]
pub struct StoredState {
    /// `None` if there is no data, a snapshot is damaged or the tables are lost.
    snapshots: Option<FileSnapshotStore>,
    /// Set if the node restarts from its on-disk tables instead of a snapshot.
    checkpoint: Option<Checkpoint>,
    /// The service versions in the newest snapshot and the log after it, oldest first.
    stored_versions: Vec<Arc<Descriptor>>,
    /// The running cluster's active version, if a node has reported it.
    cluster_version: Option<Arc<Descriptor>>,
    lost_data: Option<String>,
    has_found_damage: bool,
    flaw: Option<Incompatibility>,
}

#[derive(Clone, Debug)]
struct Checkpoint {
    tables: Tables,
    info: SnapshotInfo,
}

impl StoredState {
    /// Returns the state of a node restored from `backup`.
    pub fn of_backup(mut backup: FileSnapshotStore) -> Result<Self, StorageError> {
        let newest = open_newest(&mut backup)?;
        let stored = Vec::from_iter(newest.and_then(|opened| service_of_snapshot(&opened.meta)));
        Ok(Self {
            snapshots: Some(backup),
            stored_versions: stored,
            ..Self::default()
        })
    }

    /// Returns the state of an empty node joining a cluster whose active version is `active`.
    pub fn of_cluster(active: Arc<Descriptor>) -> Self {
        Self {
            cluster_version: Some(active),
            ..Self::default()
        }
    }

    /// Reads a durable node's data without modifying it.
    pub(super) fn of_node(config: &ClusterConfig, node: NodeId) -> Result<Self, StartError> {
        let path = config.node_dir(node)?;
        let Some((identity, mut stored, mut wal)) =
            DiskStorage::inspect(&files(), &path, GroupId(config.group), node)?
        else {
            return Ok(Self::default());
        };

        let mut snapshots = FileSnapshotStore::inspect(&files(), &path.join(SNAPSHOTS))?;
        let tables = Tables::inspect(&path.join(SNAPSHOTS), identity.boot_id)?;
        load_newest(&mut snapshots, tables.store(), &mut stored)?;
        let is_intact = stored.damaged_snapshots.is_empty();
        let checkpoint = match &stored.snapshot {
            Some((info, _)) if info.is_checkpoint() => Some(Checkpoint {
                tables,
                info: *info,
            }),
            _ => None,
        };

        let membership = identity.membership;
        let node_config = config.node_config(identity.member, identity.boot_id, membership);
        // We only need the core's log, so the classifier is never called.
        let core = Node::restart(
            Clock::new().now(),
            node_config,
            |_, _| Class::Write,
            stored,
            &mut wal,
        )?;

        Ok(Self {
            snapshots: if is_intact { Some(snapshots) } else { None },
            checkpoint,
            stored_versions: core.consensus().log().services(),
            cluster_version: None,
            lost_data: core.lost_data(),
            has_found_damage: false,
            flaw: None,
        })
    }

    pub(super) fn set_cluster_version(&mut self, running: Option<Arc<Descriptor>>) {
        self.cluster_version = running;
    }

    /// Describes any unreadable data, which the node would have to fetch from its peers.
    pub fn lost_data(&self) -> Option<&str> {
        self.lost_data.as_deref()
    }

    /// Returns whether [`try_with`](Self::try_with) has failed because the state is damaged.
    pub const fn has_found_damage(&self) -> bool {
        self.has_found_damage
    }

    /// Returns the [flaw](Versions::check_flawless) of the service that
    /// [`try_with`](Self::try_with) has tried last.
    pub const fn flaw(&self) -> Option<&Incompatibility> {
        self.flaw.as_ref()
    }

    /// Returns the active version according to the running cluster, or else the stored data.
    pub fn active_version(&self) -> Option<Arc<Descriptor>> {
        self.cluster_version
            .as_ref()
            .or(self.stored_versions.last())
            .cloned()
    }

    /// Checks that a node could start from this state with `service`, and returns the service's
    /// version.
    ///
    /// This loads and upgrades the state, so it needs as much memory as a running node.
    pub fn try_with(
        &mut self,
        config: &ClusterConfig,
        node: NodeId,
        name: &str,
        TrialService(service): TrialService,
    ) -> Result<Arc<Descriptor>, String> {
        let versions = service.versions(name)?;
        let own_version = Arc::clone(versions.own());
        self.flaw = versions.check_flawless().err();
        if let Some(running) = &self.cluster_version {
            versions.check(running).map_err(|error| error.to_string())?;
        }
        DataIncompatibility::check(&versions, &self.stored_versions)
            .map_err(|error| error.to_string())?;

        let Some(source) = self.open_source().map_err(|error| error.to_string())? else {
            return Ok(own_version);
        };
        let trial = || {
            let mut applier =
                source.prepare_applier(Applier::new(service, config.applier_config(node)));
            source.restore(&mut applier).map_err(|error| {
                self.has_found_damage |= error.is_damage();
                error.to_string()
            })?;
            applier.try_upgrade(&own_version).map_err(|error| {
                format!(
                    "cannot upgrade the state to version {}: {error}",
                    own_version.version()
                )
            })
        };
        on_service_stack(trial).map_err(|error| StartError::Thread(error).to_string())??;
        Ok(own_version)
    }

    /// Checks that `service` supports the stored versions and can load the state. Returns it in its
    /// initial state.
    pub(super) fn check_start(
        &mut self,
        config: &ClusterConfig,
        node: NodeId,
        service: Box<dyn Machine>,
        versions: &Versions,
    ) -> Result<Box<dyn Machine>, StartError> {
        DataIncompatibility::check(versions, &self.stored_versions)?;
        let Some(source) = self.open_source()? else {
            return Ok(service);
        };

        tracing::info!(%node, "the build has changed; test-loading the snapshot before starting");
        let applier = source.prepare_applier(Applier::new(service, config.applier_config(node)));
        let trial = || applier.try_snapshot(|applier| source.restore(applier));
        on_service_stack(trial)
            .map_err(StartError::Thread)?
            .map_err(StartError::Restore)
    }

    fn open_source(&mut self) -> Result<Option<Source>, StorageError> {
        if let Some(checkpoint) = &self.checkpoint {
            return Ok(Some(Source::Checkpoint(checkpoint.clone())));
        }
        let Some(snapshots) = &mut self.snapshots else {
            return Ok(None);
        };
        Ok(open_newest(snapshots)?.map(Source::Snapshot))
    }
}

enum Source {
    Snapshot(Opened),
    Checkpoint(Checkpoint),
}

impl Source {
    /// Prepares `applier` for [`Self::restore`].
    ///
    /// A snapshot's table rows are discarded, because they may not fit in memory.
    fn prepare_applier(&self, applier: Applier) -> Applier {
        match self {
            Self::Snapshot(_) => applier.without_rows(),
            Self::Checkpoint(checkpoint) => {
                applier.with_store(Arc::clone(checkpoint.tables.store()))
            }
        }
    }

    fn restore(self, applier: &mut Applier) -> Result<(), RestoreError> {
        match self {
            Self::Snapshot(mut opened) => applier.restore(&mut opened.state),
            Self::Checkpoint(checkpoint) => applier.resume(&checkpoint.info),
        }
    }
}

fn open_newest(snapshot_store: &mut FileSnapshotStore) -> Result<Option<Opened>, StorageError> {
    match snapshot_store.list().last() {
        Some(newest) => snapshot_store.open(newest.id),
        None => Ok(None),
    }
}

/// Runs `work` to completion on a thread with the large stack that service code needs.
pub(super) fn on_service_stack<T: Send>(work: impl FnOnce() -> T + Send) -> std::io::Result<T> {
    thread::scope(|scope| {
        let thread = service_thread("trial".to_owned()).spawn_scoped(scope, work)?;
        Ok(thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
