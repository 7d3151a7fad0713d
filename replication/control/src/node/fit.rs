//! Checks the configuration, the data directory, and that the program is compatible with the node's
//! data, before the node votes or changes a file
//! (docs/internals/protocol/upgrades.md#rolling-upgrade).
//!
//! The check of the data reads the journal and loads the snapshot, which the start then does again.
//! So a [`Stamp`] remembers the program that has passed, and an ordinary restart skips the check.
//! The stamp only saves time: the node core checks the stored versions at every start.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use hovercraft_config::{ClusterConfig, NodeEntry, trusted};
use hovercraft_core::id::NodeId;
use hovercraft_core::service::{Machine, Versions};
use hovercraft_core::storage::{StorageError, io_error_in};
use hovercraft_runtime::node::{Stamp, StartError};
use hovercraft_runtime::storage::data_in;
use hovercraft_storage::snapshot_store::SNAPSHOT_SUFFIX;

use super::stored_state::StoredState;

/// Checks that `node` can start with this configuration, and returns the node's own entry in the
/// configured list of nodes.
pub(super) fn own_entry(config: &ClusterConfig, node: NodeId) -> Result<NodeEntry, StartError> {
    config.validate()?;
    config.check_own_name(node)?;
    Ok(*config
        .entry(node)
        .ok_or_else(|| config.no_such_node(node))?)
}

/// Returns the versions of the service that this program can execute. Logs a warning for each part
/// of the service's Rust types whose compatibility between versions cannot be checked.
pub(super) fn versions_of(name: &str, service: &dyn Machine) -> Result<Arc<Versions>, StartError> {
    let versions = service.versions(name).map_err(StartError::Types)?;
    for warning in versions.warnings() {
        tracing::warn!(service = name, "{warning}");
    }
    Ok(Arc::new(versions))
}

/// Checks that this program is compatible with the stored data of a durable node. The check is
/// skipped if `stamp` is `None`, if that marker file shows an earlier pass, or if the data cannot
/// be inspected. Changes no file, and returns the service in its initial state.
pub(super) fn check_data(
    config: &ClusterConfig,
    node: NodeId,
    stamp: Option<&Stamp>,
    (service, versions): (Box<dyn Machine>, &Versions),
) -> Result<Box<dyn Machine>, StartError> {
    if stamp.is_none_or(Stamp::is_present) {
        return Ok(service);
    }
    match StoredState::of_node(config, node) {
        Ok(mut state) => state.check_start(config, node, service, versions),
        // The start reports damaged data itself. It can also do without the temporary directory
        // that this check needs.
        Err(error) => {
            tracing::debug!(%node, %error, "the stored data cannot be checked before the start");
            Ok(service)
        }
    }
}

/// Checks that this user can create the data directory, or write to it and to the data in it.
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
