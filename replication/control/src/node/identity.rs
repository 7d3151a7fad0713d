//! The I/O shell for [`hovercraft_admin::start`], which determines a starting node's identity.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_admin::BoxFuture;
use hovercraft_admin::operator::Transport;
use hovercraft_admin::start::{
    self, DataDirState, Host, Refusal, Socket, Start, StartConfig, Startup, Write,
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
use hovercraft_runtime::node::{Endpoint, LocalReplica, StartError, WaitingSockets, stale_store};
use hovercraft_runtime::storage::{self, DiskStorage, Safety, store_config};
use hovercraft_storage::directory::MANIFEST;
use r2p2::{Address, Instant};

use super::preflight::check_writable;
use crate::admin::block_on;

/// How long a waiting node blocks on members' replies before checking its own sockets.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often a waiting node checks whether data has appeared in its directory.
const DATA_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A starting node that has read its data directory but has no member identity yet.
pub(super) struct UnidentifiedNode {
    start: StartConfig,
    found: DataDirState,
    files: Files,
}

struct Files {
    /// `None` for an in-memory node.
    directory: Option<Directory>,
    store: Result<Option<(DiskStorage, Stored)>, StorageError>,
    /// Whether there was no store at startup, not even a partial one.
    was_empty: bool,
}

struct Directory {
    path: PathBuf,
    safety: Safety,
}

impl UnidentifiedNode {
    /// Gathers what the node knows at startup: its configuration and, if it's durable, the contents
    /// of its data directory.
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
            initial_membership: config.initial_membership(),
            configured: config
                .nodes
                .iter()
                .map(|entry| (entry.node(), entry.addresses()))
                .collect(),
            join: entry.join,
            learner: entry.learner,
            versions: Arc::clone(versions),
            boot_id: entropy::random_u64().max(UNCLAIMED + 1),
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
                found: DataDirState::default(),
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
            // sled can't open a database whose creation was interrupted. There is no WAL yet, so
            // start over.
            (Data::Damaged { .. }, _) if has_only_manifest(&path) => {
                std::fs::remove_dir_all(path.join(MANIFEST)).map_err(io_error)?;
                find()
            }
            found => found,
        };

        match &store {
            // Never set aside data that belongs to another process, node or version, even if it's
            // marked as stale.
            Err(
                error @ (StorageError::InUse(_)
                | StorageError::Foreign { .. }
                | StorageError::Version { .. }),
            ) => {
                return Err(error.clone().into());
            }
            // Check now that we can store an identity, rather than fail after being assigned one.
            Ok(None) => {
                storage::check_disk_size(&path)?;
                storage::create_directory(&path, Safety::Synced)?;
                check_writable(&path)?;
            }
            _ => {}
        }

        let found = match stale_store::read(&path) {
            // A stale-store mark forbids voting with this data, even if the mark itself is
            // unreadable.
            Err(StorageError::Damaged(what)) => DataDirState {
                data: Data::Damaged { owner: None, what },
                mark: None,
            },
            mark => DataDirState { data, mark: mark? },
        };
        let was_empty = !path.join(MANIFEST).exists();
        Ok(Self {
            start,
            found,
            files: Files {
                directory: Some(Directory { path, safety }),
                store,
                was_empty,
            },
        })
    }

    /// Returns the node's identity if it can start without waiting for one.
    pub(super) fn resume(&self) -> Result<Option<Startup>, StartError> {
        start::resume(&self.start, &self.found)
            .or_else(|refusal| self.files.refusal_to_result(refusal))
    }

    /// Waits for an identity, polling `should_keep_waiting` every few milliseconds.
    ///
    /// Returns `None` if `should_keep_waiting` cancels the wait.
    pub(super) fn wait_for_identity(
        &mut self,
        config: &ClusterConfig,
        endpoint: &mut Endpoint,
        local: &LocalReplica,
        should_keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<Option<Startup>, StartError> {
        let mut host = WaitingHost {
            node: self.start.node,
            files: &mut self.files,
            connection: Connection::open(&config.client_options().for_reports())?,
            sockets: WaitingSockets::new(config, endpoint, local).map_err(StartError::Thread)?,
            should_keep_waiting,
            is_stopping: false,
            next_data_check: Instant::ZERO,
            has_seen_data: false,
        };

        let found = std::mem::take(&mut self.found);
        match block_on(Start::new(&self.start, &mut host).run(found)) {
            Ok(startup) => Ok(Some(startup)),
            Err(refusal) => self.files.refusal_to_result(refusal),
        }
    }

    /// Returns the open WAL and its contents, if any. Call this once the identity is known.
    pub(super) fn into_store(self) -> Result<Option<(DiskStorage, Stored)>, StorageError> {
        self.files.store
    }
}

impl Files {
    /// Converts a refusal to an error, or to `Ok(None)` if the node was just asked to stop.
    fn refusal_to_result(&self, refusal: Refusal) -> Result<Option<Startup>, StartError> {
        Err(match refusal {
            Refusal::Stopped => match &self.directory {
                Some(directory) if self.has_data_appeared() => {
                    StartError::DataAppeared(directory.path.clone())
                }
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

    fn has_data_appeared(&self) -> bool {
        self.was_empty
            && self
                .directory
                .as_ref()
                .is_some_and(|directory| directory.path.join(MANIFEST).exists())
    }

    /// Applies a change to the data directory on behalf of the start procedure.
    fn write(&mut self, node: NodeId, write: Write) -> Result<(), StartError> {
        let Some(Directory { path, safety }) = &self.directory else {
            return Ok(());
        };

        match write {
            Write::Mark(incarnation) => stale_store::mark_damaged(path, incarnation)?,
            Write::SetAside(incarnation) => {
                self.store = Ok(None);
                let aside = stale_store::set_aside(path, incarnation, *safety)?;
                tracing::warn!(
                    %node,
                    "the previous data of the node is in {}, and is no longer used",
                    aside.display()
                );
            }
            Write::Store(identity) => {
                if self.has_data_appeared() {
                    return Err(StartError::DataAppeared(path.clone()));
                }
                // Incarnations start at 1.
                let was_member = identity.member.incarnation().0 > 1;
                if was_member && stale_store::read(path)?.is_none() {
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

fn has_only_manifest(path: &Path) -> bool {
    let is_manifest = |entry: io::Result<std::fs::DirEntry>| {
        entry.is_ok_and(|entry| entry.file_name() == MANIFEST)
    };
    std::fs::read_dir(path).is_ok_and(|mut entries| entries.all(is_manifest))
}

/// A waiting node's files and sockets. Its async methods block, so they finish on the first poll.
struct WaitingHost<'a> {
    node: NodeId,
    files: &'a mut Files,
    connection: Connection,
    sockets: WaitingSockets<'a>,
    should_keep_waiting: &'a mut dyn FnMut() -> bool,
    is_stopping: bool,
    next_data_check: Instant,
    has_seen_data: bool,
}

impl Transport for WaitingHost<'_> {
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
            self.is_stopping = !(self.should_keep_waiting)();

            if self.now() >= self.next_data_check {
                // If data has appeared, stop at the following check, to give a restore time to
                // finish.
                self.is_stopping |= self.has_seen_data;
                self.has_seen_data = self.files.has_data_appeared();
                self.next_data_check = self.now() + DATA_CHECK_INTERVAL;
            }

            self.sockets.read()?;
            Ok(completions)
        })
    }
}

impl Host for WaitingHost<'_> {
    fn addresses(&self) -> Addresses {
        self.sockets.addresses()
    }

    fn receive(&mut self) -> Option<(Socket, Address, Bytes)> {
        let (socket, from, packet) = self.sockets.take()?;

        // Don't tell `cluster init` that we have no data when we're about to restart with some.
        if socket != Socket::Peers && self.files.has_data_appeared() {
            return None;
        }
        Some((socket, from, packet))
    }

    fn send(&mut self, socket: Socket, to: Address, packet: Bytes) {
        self.sockets.send(socket, to, packet);
    }

    fn take_status_request(&mut self) -> bool {
        self.sockets.take_status_request()
    }

    fn answer_status(&mut self, status: &StatusReport) {
        self.sockets.answer_status(status);
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    fn write(&mut self, write: Write) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move { Ok(self.files.write(self.node, write)?) })
    }
}
