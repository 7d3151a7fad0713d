//! Tries the start of a node without starting it, and without changing a file.
//!
//! It calls the functions of the real start, except those that write and those that ask the group.
//! Whether the group admits the node therefore shows only at the start.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use hovercraft_core::applier::{Applier, RestoreError};
use hovercraft_core::config::Mode;
use hovercraft_core::id::{GroupId, NodeId};
use hovercraft_core::node::Node;
use hovercraft_core::service::{Class, Descriptor, IntoStateMachine, Machine};
use hovercraft_core::snapshot::Archive as _;
use hovercraft_core::storage::StorageError;
use r2p2_udp::Clock;

use super::restore::SNAPSHOTS;
use super::{identity, old_copy, own_entry, with_snapshot};
use crate::config::{ClusterConfig, Durability, NodeEntry};
use crate::metrics::MetricsListener;
use crate::node::StartError;
use crate::node::process::{guards, open_sockets};
use crate::storage::archive::FileArchive;
use crate::storage::{DiskStorage, data_in};
use crate::trusted;

/// A new copy of a service, which only tries to load a state.
#[derive(Debug)]
pub struct TrialService(Box<dyn Machine>);

impl TrialService {
    /// Takes a service in its initial state.
    pub fn new<Kind, S: IntoStateMachine<Kind>>(service: S) -> Self {
        Self(service.into_state_machine().into())
    }
}

/// The state that the service of a starting node has to load.
#[derive(Debug, Default)]
pub struct StoredState {
    /// The node's snapshots, if it is durable. The node continues from the one with the highest
    /// index.
    snapshots: Option<FileArchive>,
    /// Version of the service that the log after the snapshot needs.
    in_force: Arc<Descriptor>,
}

impl StoredState {
    /// The state of a node that is restored from this backup.
    pub fn of_backup(backup: FileArchive) -> Self {
        Self { snapshots: Some(backup), in_force: Arc::default() }
    }

    /// Loads the state into `service`, and drops both. This needs as much memory as a node does.
    ///
    /// # Errors
    /// Why a node with this service would stop.
    pub fn try_with(
        &mut self,
        config: &ClusterConfig,
        node: NodeId,
        service: TrialService,
    ) -> Result<(), RestoreError> {
        service.0.versions(self.in_force.name()).map_err(RestoreError::Service)?.check(&self.in_force)?;
        let Some(snapshots) = &mut self.snapshots else { return Ok(()) };
        let Some(newest) = snapshots.list().pop() else { return Ok(()) };
        let opened = snapshots.open(newest.id).map_err(|error| RestoreError::Read(error.to_string()))?;
        opened.map_or(Ok(()), |mut opened| {
            Applier::new(service.0, config.applier_config(node)).restore(&mut opened.state)
        })
    }
}

/// Returns the state with which `node` would start, and all reasons why it would not.
pub fn rehearse(config: &ClusterConfig, node: NodeId) -> (StoredState, Vec<StartError>) {
    let entry = match own_entry(config, node) {
        Ok(entry) => entry,
        Err(error) => return (StoredState::default(), vec![error]),
    };
    let mut errors = Vec::from_iter(keys(config, &entry).err());
    errors.extend(ports(config, &entry).err());
    let state = data(config, &entry).map_err(|error| errors.push(error)).unwrap_or_default();
    (state, errors)
}

fn keys(config: &ClusterConfig, entry: &NodeEntry) -> Result<(), StartError> {
    config.key_source().peek()?.map(|keys| guards(config, entry, &keys)).transpose()?;
    Ok(())
}

fn ports(config: &ClusterConfig, entry: &NodeEntry) -> Result<(), StartError> {
    let _sockets = open_sockets(config, entry, Clock::new(), None)?;
    entry.metrics.map(MetricsListener::bind).transpose()?;
    Ok(())
}

fn data(config: &ClusterConfig, entry: &NodeEntry) -> Result<StoredState, StartError> {
    if config.durability == Durability::Memory {
        if config.mode != Mode::Unreplicated {
            identity::boot_markers(config, entry).rehearse()?;
        }
        return Ok(StoredState::default());
    }
    let path = config.node_dir(entry.node())?;
    crate::storage::check_trusted(&path).or_else(only_untrusted)?;
    check_writable(&path)?;
    old_copy::read(&path)?;
    let Some((identity, stored)) = DiskStorage::inspect(&path, GroupId(config.group), entry.node())? else {
        return Ok(StoredState::default());
    };
    let mut snapshots = FileArchive::inspect(&path.join(SNAPSHOTS))?;
    let stored = with_snapshot(stored, &mut snapshots)?;
    let membership = identity.membership.unwrap_or_else(|| config.first_membership());
    let node_config = config.node_config(identity.member, identity.boot_id, membership);
    // The core gets no request, so it classifies none.
    let core = Node::restart(Clock::new().now(), node_config, |_, _| Class::Write, stored)?;
    Ok(StoredState { snapshots: Some(snapshots), in_force: Arc::clone(&core.consensus().settings().service) })
}

/// Passes on an error only if it says that another user can change the data. [`check_writable`]
/// reports all other errors, because it can name the file.
fn only_untrusted(error: StorageError) -> Result<(), StorageError> {
    if matches!(error, StorageError::Untrusted(_)) { Err(error) } else { Ok(()) }
}

/// Checks that this user can create the data directory, or write to it and to the data in it.
fn check_writable(path: &Path) -> Result<(), StorageError> {
    let failed = |path: &Path, error| StorageError::Io(format!("cannot write to {}: {error}", path.display()));
    trusted::check_creatable(path).map_err(|error| failed(path, error))?;
    for path in data_in(path)?.into_iter().map(|name| path.join(name)) {
        if fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir()) {
            check_writable(&path)?;
        } else if !path.to_string_lossy().ends_with(crate::storage::archive::SNAPSHOT_SUFFIX) {
            trusted::check_writable(&path).map_err(|error| failed(&path, error))?;
        }
    }
    Ok(())
}
