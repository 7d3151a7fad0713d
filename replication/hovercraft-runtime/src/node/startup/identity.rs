//! Determines the identity with which a node starts. [`hovercraft_core::start`] makes all decisions;
//! this module reads the files for it, and carries out its writes and its connections.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hovercraft_core::config::{Mode, OldCopy};
use hovercraft_core::id::{ClusterId, GroupId, MemberId};
use hovercraft_core::membership::Membership;
use hovercraft_core::operator;
use hovercraft_core::service::Versions;
use hovercraft_core::start::{self, Account, Answer, Data, Found, Host, Refusal, Start, StartConfig, Write};
use hovercraft_core::storage::{Storage as _, StorageError, Stored, io_error};
use r2p2::{Address, Instant};
use r2p2_seal::Secret;
use r2p2_udp::Clock;

use super::boot_marker::BootMarkers;
use super::fit::other_nodes;
use super::old_copy;
use super::survey::{self, Answering};
use crate::client::{Connection, Operator, finish};
use crate::config::{ClusterConfig, Durability, NodeEntry};
use crate::network::host;
use crate::node::error::{JoinGroupError, StartError};
use crate::storage::{DiskStorage, Safety, store_config};
use crate::system::entropy;

/// Identity of a starting node in its group.
pub(crate) struct Startup {
    pub(crate) member: MemberId,
    /// Number that tells this copy of the node's state from any other. It is drawn at random for
    /// each store, or for each process without a store.
    pub(crate) boot_id: u64,
    /// The membership with which the node's log begins.
    pub(crate) membership: Membership,
    /// The cluster that has added this node; unknown if it was not added just now.
    pub(crate) cluster: ClusterId,
    /// Set if the storage is an old copy, and the group has no leader that could add the node.
    pub(crate) old_copy: Option<OldCopy>,
    /// The node's boot markers. Only a replicated node in memory mode has them.
    pub(crate) markers: Option<BootMarkers>,
}

/// Determines the node's identity, and loads or creates its journal if it is durable. With
/// `secrets`, other nodes have to prove that they belong to the cluster.
///
/// A node without data first checks that its program, which has `versions`, fits the cluster.
pub(crate) fn determine(
    config: &ClusterConfig,
    entry: &NodeEntry,
    versions: &Arc<Versions>,
    secrets: &[Secret],
) -> Result<(Startup, Option<(DiskStorage, Stored)>), StartError> {
    let start_config = StartConfig {
        group: GroupId(config.group),
        node: entry.node(),
        addresses: entry.addresses(),
        first: config.first_membership(),
        configured: config.nodes.iter().map(|entry| (entry.node(), entry.addresses())).collect(),
        others: other_nodes(config, entry.node()),
        join: entry.join,
        new: entry.new,
        learner: entry.learner,
        versions: Arc::clone(versions),
        process: entropy::draw(),
        join_timeout: Duration::from_millis(config.timing.join_timeout_ms),
    };
    let (process, clock) = (start_config.process, Clock::new());
    let mut host = ThisHost { config, entry, secrets, process, clock, answering: None, store: Ok(None) };
    let found = host.read()?;
    let markers = matches!(found, Found::Memory { .. }).then(|| boot_markers(config, entry));
    let decision = finish(Start::new(&start_config, &mut host).run(found));
    let start::Startup { member, membership, cluster, old_copy, .. } = match decision {
        Ok(startup) => startup,
        Err(Refusal::Misfit(misfit)) => return Err(StartError::Misfit(misfit)),
        Err(Refusal::Unreadable) => return Err(host.store.expect_err("only an error makes data unreadable").into()),
        Err(Refusal::NotJoined(error)) => return Err(JoinGroupError::from(error).into()),
        Err(Refusal::Host(error)) => return Err(error),
    };
    let store = host.store?;
    let boot_id = store.as_ref().map_or(process, |(store, _)| store.identity().boot_id);
    Ok((Startup { member, boot_id, membership, cluster, old_copy, markers }, store))
}

/// The boot markers of a node in memory mode.
pub(super) fn boot_markers(config: &ClusterConfig, entry: &NodeEntry) -> BootMarkers {
    let (group, node) = (GroupId(config.group), entry.node());
    let directory = config.runtime_dir();
    // A node with a name must find its markers at any address.
    let named = config.names.of_node(node).and_then(|names| host::placeholder(&names.peers).ok());
    BootMarkers { directory, group, node, address: named.unwrap_or(entry.peers) }
}

/// The machine of a starting node. Its futures block, so they are ready at the first poll.
struct ThisHost<'a> {
    config: &'a ClusterConfig,
    entry: &'a NodeEntry,
    secrets: &'a [Secret],
    /// Random number of this process.
    process: u64,
    clock: Clock,
    /// Answers the surveys of other nodes, until it is dropped.
    answering: Option<Answering>,
    /// The store in the data directory, if there is one, and its contents; or why it cannot be
    /// loaded.
    store: Result<Option<(DiskStorage, Stored)>, StorageError>,
}

impl ThisHost<'_> {
    /// Reads the traces of earlier processes, and loads the store of a durable node.
    fn read(&mut self) -> Result<Found, StartError> {
        if self.config.durability == Durability::Memory {
            if self.config.mode == Mode::Unreplicated {
                return Ok(Found::Unreplicated);
            }
            let markers = boot_markers(self.config, self.entry);
            markers.prepare()?;
            return Ok(Found::Memory { last: markers.last_incarnation(), newest: markers.membership()? });
        }
        let (path, group) = (self.directory()?, GroupId(self.config.group));
        crate::storage::check_trusted(&path)?;
        let data;
        (data, self.store) = DiskStorage::find(&path, group, self.entry.node(), &store_config(self.safety()));
        // No mark permits this node to set aside the data of another process, node or version.
        if let Err(error @ (StorageError::InUse(_) | StorageError::Foreign { .. } | StorageError::Version { .. })) =
            &self.store
        {
            return Err(error.clone().into());
        }
        match old_copy::read(&path) {
            // Every mark forbids a vote with this data, also one that cannot be read.
            Err(StorageError::Damaged(what)) => {
                Ok(Found::Disk { data: Data::Damaged { owner: None, what }, mark: None })
            }
            mark => Ok(Found::Disk { data, mark: mark? }),
        }
    }

    fn directory(&self) -> Result<PathBuf, StartError> {
        Ok(self.config.node_dir(self.entry.node())?)
    }

    fn safety(&self) -> Safety {
        if self.config.durability == Durability::Sync { Safety::Synced } else { Safety::Written }
    }
}

impl Host for ThisHost<'_> {
    type Transport = Connection;
    type Error = StartError;

    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn operator(&mut self) -> Result<operator::Operator<Connection>, StartError> {
        Ok(Operator::connect(&self.config.client_options()).map_err(JoinGroupError::Connect)?.into_core())
    }

    fn listen(&mut self, account: Option<&Account>) {
        let (node, at) = (self.entry.node(), self.entry.peers);
        self.answering = None;
        match account.map(|account| Answering::start(self.entry.local(at), account, self.secrets)).transpose() {
            Ok(answering) => self.answering = answering,
            Err(error) => {
                tracing::warn!(%node, %error, "cannot listen for TCP connections at {at}, so no node can ask this one");
            }
        }
    }

    fn look_up(&mut self, recorded: &Membership) -> Vec<Address> {
        let found = self.config.names.with_members(recorded, self.entry.node()).look_up().nodes;
        let unnamed = self.config.nodes.iter().filter(|entry| !found.contains_key(&entry.node()));
        found.values().filter_map(|all| Some(all.first()?.peers)).chain(unnamed.map(|entry| entry.peers)).collect()
    }

    async fn connect(&mut self, to: Address) -> Answer {
        survey::ask(self.entry.peers.ip(), to, self.secrets)
    }

    async fn write(&mut self, write: Write) -> Result<(), StartError> {
        let (config, node) = (self.config, self.entry.node());
        match write {
            Write::BootMarker(incarnation) => boot_markers(config, self.entry).create(incarnation, self.process)?,
            Write::Membership(membership) => boot_markers(config, self.entry).write_membership(&membership)?,
            Write::Mark(incarnation) => old_copy::set_damaged(&self.directory()?, incarnation)?,
            Write::SetAside(incarnation) => {
                // This closes the files of the copy.
                self.store = Ok(None);
                let aside = old_copy::set_aside(&self.directory()?, incarnation, self.safety())?;
                tracing::warn!(
                    %node,
                    "the previous data of the node is in {}; nothing uses it any more", aside.display()
                );
            }
            Write::Store { member, membership } => {
                let (path, group) = (self.directory()?, GroupId(config.group));
                let mut store = DiskStorage::create(&path, group, member, &membership, &store_config(self.safety()))?;
                let stored = store.load()?;
                self.store = Ok(Some((store, stored)));
            }
            Write::RemoveMark => old_copy::remove(&self.directory()?).map_err(|error| io_error(&error))?,
        }
        Ok(())
    }
}
