//! Tests whether a service can load the data of a node or of a backup: [`StoredState`].

use std::sync::Arc;
use std::thread;

use hovercraft_config::ClusterConfig;
use hovercraft_core::applier::{Applier, RestoreError};
use hovercraft_core::id::{GroupId, NodeId};
use hovercraft_core::node::{Node, service_of_snapshot};
use hovercraft_core::service::{Class, Descriptor, Machine, Versions};
use hovercraft_core::snapshot::{Opened, SnapshotInfo, SnapshotStore as _};
use hovercraft_core::storage::StorageError;
use hovercraft_core::table::load_newest;
use hovercraft_runtime::node::{DataIncompatibility, StartError, service_thread};
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;
use hovercraft_runtime::storage::{DiskStorage, Tables, files};
use hovercraft_storage::directory::SNAPSHOTS;
use r2p2_udp::Clock;

use super::factory::ServiceFactory;

/// A fresh instance of a service, used only to test whether the program can load a node's stored
/// state.
#[derive(Debug)]
pub struct TrialService(Box<dyn Machine>);

impl TrialService {
    /// Creates the service with its resources, as a starting node does.
    ///
    /// # Errors
    /// Why the service cannot acquire them.
    pub fn new(factory: &ServiceFactory, config: &ClusterConfig) -> Result<Self, String> {
        factory.create(config).map(Self)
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
        let stored = Vec::from_iter(
            open_newest(&mut backup)?.and_then(|opened| service_of_snapshot(&opened.meta)),
        );
        Ok(Self {
            snapshots: Some(backup),
            stored,
            ..Self::default()
        })
    }

    /// Creates the stored state for a trial start of a node that has no data and joins a running
    /// cluster. `in_force` describes the service version that the cluster runs.
    pub fn of_cluster(in_force: Arc<Descriptor>) -> Self {
        Self {
            running: Some(in_force),
            ..Self::default()
        }
    }

    /// Reads the data of a durable node, and changes no file.
    pub(super) fn of_node(config: &ClusterConfig, node: NodeId) -> Result<Self, StartError> {
        let path = config.node_dir(node)?;
        let Some((identity, mut stored, mut journal)) =
            DiskStorage::inspect(&files(), &path, GroupId(config.group), node)?
        else {
            return Ok(Self::default());
        };
        let mut snapshots = FileSnapshotStore::inspect(&files(), &path.join(SNAPSHOTS))?;
        let tables = Tables::inspect(&path.join(SNAPSHOTS), identity.boot_id)?;
        load_newest(&mut snapshots, tables.store(), &mut stored)?;
        let is_intact = stored.damaged_snapshots.is_empty();
        let newest = stored.snapshot.as_ref().map(|(info, _)| *info);
        let tables = newest
            .filter(|info| info.is_checkpoint())
            .map(|info| (tables, info));
        let membership = identity.membership;
        let node_config = config.node_config(identity.member, identity.boot_id, membership);
        // The core only restores its log. It gets no request, so it classifies none.
        let core = Node::restart(
            Clock::new().now(),
            node_config,
            |_, _| Class::Write,
            stored,
            &mut journal,
        )?;
        Ok(Self {
            snapshots: is_intact.then_some(snapshots),
            tables,
            stored: core.consensus().log().services(),
            running: None,
            lost_data: core.lost_data(),
        })
    }

    /// Sets the service version that the running cluster executes, if a node has reported it.
    pub(super) fn set_running(&mut self, running: Option<Arc<Descriptor>>) {
        self.running = running;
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
        DataIncompatibility::find(&versions, &self.stored)
            .map_err(|incompatibility| incompatibility.to_string())?;
        if let Some(source) = self.open().map_err(|error| error.to_string())? {
            let trial = || {
                let mut applier =
                    source.applier(Applier::new(service, config.applier_config(node)));
                source
                    .restore(&mut applier)
                    .map_err(|error| error.to_string())?;
                let failed = |error| {
                    format!(
                        "the change of the state to version {} fails: {error}",
                        own.version()
                    )
                };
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
        let Some(source) = self.open()? else {
            return Ok(service);
        };
        tracing::info!(%node, "the program has changed; trying to load the snapshot before the start");
        let applier = source.applier(Applier::new(service, config.applier_config(node)));
        let trial = || applier.try_snapshot(|applier| source.restore(applier));
        on_service_stack(trial)
            .map_err(StartError::Thread)?
            .map_err(StartError::Restore)
    }

    fn open(&mut self) -> Result<Option<Source>, StorageError> {
        match self.tables.clone() {
            Some((tables, info)) => Ok(Some(Source::Checkpoint(tables, info))),
            None => Ok(self
                .snapshots
                .as_mut()
                .map_or(Ok(None), open_newest)?
                .map(Source::Snapshot)),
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
    snapshot_store
        .list()
        .last()
        .map_or(Ok(None), |newest| snapshot_store.open(newest.id))
}

/// Runs `work` on a new thread with the large stack that code of the service needs, and waits for
/// the result.
pub(super) fn on_service_stack<T: Send>(work: impl FnOnce() -> T + Send) -> std::io::Result<T> {
    thread::scope(|scope| {
        let thread = service_thread("trial".to_owned()).spawn_scoped(scope, work)?;
        Ok(thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
