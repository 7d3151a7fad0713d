//! Determines the identity with which a node starts. [`hovercraft_admin::start`] makes all
//! decisions; this module reads the files for it, and carries out its writes and its datagrams.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_admin::BoxFuture;
use hovercraft_admin::operator::Transport;
use hovercraft_admin::start::{
    self, Found, Host, Refusal, Socket, Start, StartConfig, Startup, Write,
};
use hovercraft_config::{ClusterConfig, Durability, NodeEntry};
use hovercraft_core::client::{Completion, Endpoint as ClientEndpoint};
use hovercraft_core::config::Mode;
use hovercraft_core::id::{GroupId, NodeId};
use hovercraft_core::membership::{Addresses, UNCLAIMED};
use hovercraft_core::node::StatusReport;
use hovercraft_core::service::{BoxError, Versions};
use hovercraft_core::storage::{Data, Storage as _, StorageError, Stored, io_error};
use hovercraft_platform::entropy;
use hovercraft_platform::process::build_id;
use hovercraft_runtime::client::Connection;
use hovercraft_runtime::node::{Endpoint, StartError, WaitingSockets, stale_store};
use hovercraft_runtime::storage::{self, DiskStorage, Safety, store_config};
use hovercraft_storage::directory::MANIFEST;
use r2p2::{Address, Instant};

use super::fit::check_writable;
use crate::admin::finish;

/// Longest time for which a waiting node blocks for the replies of the members. It reads its own
/// sockets in between.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Interval at which a waiting node checks whether data has appeared in its data directory.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// A starting node that has read its data directory, but does not know its identity as a cluster
/// member yet.
pub(super) struct Unidentified {
    start: StartConfig,
    found: Found,
    files: Files,
}

/// The data directory of a starting node.
struct Files {
    /// The data directory, and whether writes to it are synced. `None` if the node keeps its data
    /// in memory.
    directory: Option<(PathBuf, Safety)>,
    /// The store in the directory, if there is one, and its contents; or why it cannot be loaded.
    store: Result<Option<(DiskStorage, Stored)>, StorageError>,
    /// Whether the directory had no store at the start, not even an unfinished one.
    was_empty: bool,
}

impl Unidentified {
    /// Reads what earlier processes have left in the data directory, and loads the store of a
    /// durable node. `versions` are the service versions that this program can execute.
    pub(super) fn read(
        config: &ClusterConfig,
        entry: &NodeEntry,
        versions: &Arc<Versions>,
    ) -> Result<Self, StartError> {
        let group = GroupId(config.group);
        let node = entry.node();
        let durability = config.durability();
        let start = StartConfig {
            group,
            node,
            name: config.names.host_of(node),
            is_replicated: config.mode != Mode::Unreplicated,
            first: config.first_membership(),
            configured: config
                .nodes
                .iter()
                .map(|entry| (entry.node(), entry.addresses()))
                .collect(),
            join: entry.join,
            learner: entry.learner,
            versions: Arc::clone(versions),
            boot_id: entropy::draw().max(UNCLAIMED + 1),
            status: StatusReport {
                mode: config.mode.name().to_owned(),
                durability: durability.name().to_owned(),
                build: build_id(),
                ..StatusReport::default()
            },
        };
        if durability == Durability::Memory {
            let files = Files {
                directory: None,
                store: Ok(None),
                was_empty: true,
            };
            return Ok(Self {
                start,
                found: Found::default(),
                files,
            });
        }
        let path = config.node_dir(node)?;
        let safety = if durability == Durability::Sync {
            Safety::Synced
        } else {
            Safety::Written
        };
        storage::check_trusted(&path)?;
        let find = || DiskStorage::find(&path, group, node, &store_config(safety));
        let (data, store) = match find() {
            // sled cannot open a database whose creation was interrupted. No journal had been
            // begun.
            (Data::Damaged { .. }, _) if has_only_manifest(&path) => {
                std::fs::remove_dir_all(path.join(MANIFEST)).map_err(io_error)?;
                find()
            }
            found => found,
        };
        match &store {
            // No mark permits this node to set aside the data of another process, node or version.
            Err(
                error @ (StorageError::InUse(_)
                | StorageError::Foreign { .. }
                | StorageError::Version { .. }),
            ) => {
                return Err(error.clone().into());
            }
            // The node must not learn that it cannot store its identity only when it gets one.
            Ok(None) => {
                storage::check_disk_size(&path)?;
                storage::create_directory(&path, Safety::Synced)
                    .and_then(|()| check_writable(&path))?
            }
            _ => {}
        }
        let found = match stale_store::read(&path) {
            // Every mark forbids a vote with this data, also one that cannot be read.
            Err(StorageError::Damaged(what)) => Found {
                data: Data::Damaged { owner: None, what },
                mark: None,
            },
            mark => Found { data, mark: mark? },
        };
        let was_empty = !path.join(MANIFEST).exists();
        Ok(Self {
            start,
            found,
            files: Files {
                directory: Some((path, safety)),
                store,
                was_empty,
            },
        })
    }

    /// Returns the node's identity as a cluster member if it can start at once. `None` if it has to
    /// wait for an identity.
    pub(super) fn resume(&self) -> Result<Option<Startup>, StartError> {
        start::resume(&self.start, &self.found).or_else(|refusal| self.files.explain(refusal))
    }

    /// Waits until the node has its identity as a member of a cluster. Returns `None` if the node
    /// is asked to stop first.
    ///
    /// `keeps_waiting` is called every few milliseconds, and returns false to end the wait.
    pub(super) fn wait(
        &mut self,
        config: &ClusterConfig,
        endpoint: &mut Endpoint,
        keeps_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<Option<Startup>, StartError> {
        let mut host = ThisHost {
            node: self.start.node,
            files: &mut self.files,
            connection: Connection::open(&config.client_options().for_reports())?,
            sockets: WaitingSockets::new(config, endpoint).map_err(StartError::Thread)?,
            keeps_waiting,
            is_stopping: false,
            look_at: Instant::ZERO,
            has_seen_data: false,
        };
        let decision =
            finish(Start::new(&self.start, &mut host).run(std::mem::take(&mut self.found)));
        decision
            .map(Some)
            .or_else(|refusal| self.files.explain(refusal))
    }

    /// Returns the opened journal (write-ahead log) and its contents, once startup has determined
    /// the node's identity. `None` if the node has no journal.
    pub(super) fn into_store(self) -> Result<Option<(DiskStorage, Stored)>, StorageError> {
        self.files.store
    }
}

impl Files {
    /// Converts the reason why the start was refused into a `StartError`. Returns `Ok(None)` if the
    /// node was merely asked to stop.
    fn explain(&self, refusal: Refusal) -> Result<Option<Startup>, StartError> {
        Err(match refusal {
            Refusal::Stopped => match &self.directory {
                Some((path, _)) if self.has_got_data() => StartError::DataAppeared(path.clone()),
                _ => return Ok(None),
            },
            Refusal::Incompatible(incompatibility) => StartError::Incompatible(incompatibility),
            Refusal::Unreadable => self
                .store
                .as_ref()
                .expect_err("only an error makes data unreadable")
                .clone()
                .into(),
            Refusal::Alone { what } => StartError::DamagedAlone(what),
            Refusal::Host(error) => *error
                .downcast()
                .expect("the writes of this host fail with a `StartError`"),
        })
    }

    /// Whether a store has appeared in the empty directory, by a restore or because a volume was
    /// mounted late.
    fn has_got_data(&self) -> bool {
        self.was_empty
            && self
                .directory
                .as_ref()
                .is_some_and(|(path, _)| path.join(MANIFEST).exists())
    }

    fn write(&mut self, node: NodeId, write: Write) -> Result<(), StartError> {
        let Some((path, safety)) = &self.directory else {
            return Ok(());
        };
        match write {
            Write::Mark(incarnation) => stale_store::set_damaged(path, incarnation)?,
            Write::SetAside(incarnation) => {
                // This closes the files of the copy.
                self.store = Ok(None);
                let aside = stale_store::set_aside(path, incarnation, *safety)?;
                tracing::warn!(
                    %node,
                    "the previous data of the node is in {}; nothing uses it any more", aside.display()
                );
            }
            Write::Store(identity) => {
                if self.has_got_data() {
                    return Err(StartError::DataAppeared(path.clone()));
                }
                if identity.member.incarnation().0 > 1 && stale_store::read(path)?.is_none() {
                    tracing::warn!(
                        node = %identity.member.node(),
                        "this node was a member before, and has rejoined with the empty data \
                         directory {}. If you did not expect that, check that its volume is \
                         mounted",
                        path.display()
                    );
                }
                let mut store = DiskStorage::create(path, identity, &store_config(*safety))?;
                let stored = store.load()?;
                self.store = Ok(Some((store, stored)));
            }
            Write::RemoveMark => stale_store::remove(path).map_err(io_error)?,
        }
        Ok(())
    }
}

/// Whether the manifest is the only entry of a data directory.
fn has_only_manifest(path: &Path) -> bool {
    let is_manifest = |entry: io::Result<std::fs::DirEntry>| {
        entry.is_ok_and(|entry| entry.file_name() == MANIFEST)
    };
    std::fs::read_dir(path).is_ok_and(|mut entries| entries.all(is_manifest))
}

/// The files and sockets with which a node waits to become a cluster member. Its async methods
/// block, so their futures are ready at the first poll.
struct ThisHost<'a> {
    node: NodeId,
    files: &'a mut Files,
    connection: Connection,
    sockets: WaitingSockets<'a>,
    keeps_waiting: &'a mut dyn FnMut() -> bool,
    is_stopping: bool,
    /// Time at which this node next checks whether its data directory contains data. The next
    /// field, `has_seen_data`, holds the result of the last check.
    look_at: Instant,
    has_seen_data: bool,
}

impl Transport for ThisHost<'_> {
    fn now(&self) -> Instant {
        Transport::now(&self.connection)
    }

    fn lend_endpoint(&mut self, call: &mut dyn FnMut(&mut ClientEndpoint, Instant)) {
        self.connection.lend_endpoint(call);
    }

    fn completions(&mut self, timeout: Duration) -> BoxFuture<'_, io::Result<Vec<Completion>>> {
        Box::pin(async move {
            let completions = self
                .connection
                .completions(timeout.min(POLL_INTERVAL))
                .await?;
            self.is_stopping = !(self.keeps_waiting)();
            if self.now() >= self.look_at {
                // A restore needs a moment to complete the store that it has begun.
                self.is_stopping |=
                    std::mem::replace(&mut self.has_seen_data, self.files.has_got_data());
                self.look_at = self.now() + LOOK_INTERVAL;
            }
            self.sockets.read().map(|()| completions)
        })
    }
}

impl Host for ThisHost<'_> {
    fn addresses(&self) -> Addresses {
        self.sockets.addresses()
    }

    fn receive(&mut self) -> Option<(Socket, Address, Bytes)> {
        // A node that is about to restart with new data must not tell `cluster init` that it has
        // none.
        self.sockets
            .take()
            .filter(|(socket, ..)| *socket == Socket::Peers || !self.files.has_got_data())
    }

    fn send(&mut self, socket: Socket, to: Address, packet: Bytes) {
        self.sockets.send(socket, to, packet);
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    fn write(&mut self, write: Write) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move { Ok(self.files.write(self.node, write)?) })
    }
}
