//! Checks that run before a node votes or modifies any files. See
//! docs/internals/protocol/upgrades.md#rolling-upgrade.
//!
//! To check that this build can use the stored data, the node has to read its WAL and snapshot an
//! extra time. To avoid that cost on ordinary restarts, a [`Stamp`] records which build passed the
//! check, and the same build skips it from then on. Skipping is safe, because the core still checks
//! the stored versions on every start.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use hovercraft_config::{ClusterConfig, Durability, NodeEntry, trusted};
use hovercraft_core::id::NodeId;
use hovercraft_core::service::{Machine, Versions};
use hovercraft_core::storage::{StorageError, io_error_in};
use hovercraft_platform::machine::kernel_boot_id;
use hovercraft_runtime::node::{Stamp, StartError};
use hovercraft_runtime::storage::data_in;
use hovercraft_storage::snapshot_store::SNAPSHOT_SUFFIX;

use super::stored_state::StoredState;

pub(super) fn validated_entry(
    config: &ClusterConfig,
    node: NodeId,
) -> Result<NodeEntry, StartError> {
    config.validate()?;
    config.check_unreplicated_storage()?;
    config.check_node_host_name(node)?;
    if config.durability() == Durability::Os && kernel_boot_id().is_none() {
        return Err(StartError::NoKernelBootId);
    }
    let entry = config
        .entry(node)
        .ok_or_else(|| config.no_such_node(node))?;
    Ok(*entry)
}

/// Returns a warning if `node` runs in memory although its data directory holds data.
pub fn ignored_data_warning(config: &ClusterConfig, node: NodeId) -> Option<String> {
    if config.durability() != Durability::Memory {
        return None;
    }
    let path = config.node_dir(node).ok()?;
    if data_in(&path).ok()?.is_empty() {
        return None;
    }
    Some(format!(
        "{} holds data, but `durability = \"memory\"` ignores it; remove that setting, or move \
         the directory aside",
        path.display()
    ))
}

pub(super) fn versions_of(name: &str, service: &dyn Machine) -> Result<Arc<Versions>, StartError> {
    let versions = service.versions(name).map_err(StartError::Types)?;
    for warning in versions.warnings() {
        tracing::warn!(service = name, "{warning}");
    }
    Ok(Arc::new(versions))
}

/// Checks that this build can load a durable node's data, and returns the service in its initial
/// state.
pub(super) fn check_data(
    config: &ClusterConfig,
    node: NodeId,
    stamp: Option<&Stamp>,
    service: Box<dyn Machine>,
    versions: &Versions,
) -> Result<Box<dyn Machine>, StartError> {
    if stamp.is_none_or(Stamp::is_present) {
        return Ok(service);
    }

    match StoredState::of_node(config, node) {
        Ok(mut state) => state.check_start(config, node, service, versions),
        // Don't fail the start. Startup reports damaged data itself, and unlike this check it needs
        // no temporary directory.
        Err(error) => {
            tracing::debug!(%node, %error, "cannot check the stored data before starting");
            Ok(service)
        }
    }
}

/// Checks that this user can create the data directory, or write to it and its contents.
pub(super) fn check_writable(path: &Path) -> Result<(), StorageError> {
    let failed =
        |path: &Path, error| io_error_in(format_args!("cannot write to {}", path.display()), error);
    trusted::check_creatable(path).map_err(|error| failed(path, error))?;

    for path in data_in(path)?.into_iter().map(|name| path.join(name)) {
        if fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir()) {
            check_writable(&path)?;
        } else if !path.to_string_lossy().ends_with(SNAPSHOT_SUFFIX) {
            trusted::check_writable(&path).map_err(|error| failed(&path, error))?;
        }
    }
    Ok(())
}
