//! A dry run of node startup. It changes neither files nor the group, so it can't tell whether the
//! group would admit the node.

use std::sync::Arc;
use std::time::Duration;

use hovercraft_config::{ClusterConfig, Durability, NodeEntry};
use hovercraft_core::config::Mode;
use hovercraft_core::id::NodeId;
use hovercraft_core::service::Descriptor;
use hovercraft_core::storage::StorageError;
use hovercraft_runtime::node::{StartError, open_sockets, protectors, stale_store};
use hovercraft_runtime::storage::{self, data_in};
use r2p2::Address;
use r2p2_udp::{Clock, Provider};

use super::preflight::{check_writable, validated_entry};
use super::stored_state::StoredState;
use crate::admin::Operator;
use crate::metrics::MetricsListener;

/// Checks `node`'s keys, datapath, ports and data without starting it. Returns its stored state,
/// and the first error from each check.
///
/// If the configuration is invalid, nothing else is checked. A kernel-bypass datapath stays
/// attached until the process exits.
pub fn dry_run(config: &ClusterConfig, node: NodeId) -> (StoredState, Vec<StartError>) {
    let entry = match validated_entry(config, node) {
        Ok(entry) => entry,
        Err(error) => return (StoredState::default(), vec![error]),
    };

    let mut errors = Vec::from_iter(check_keys(config, &entry).err());
    let provider = match config.attach_datapath(&entry.advertised()) {
        Ok(provider) => provider,
        Err(error) => {
            errors.push(error.into());
            Provider::default()
        }
    };
    errors.extend(check_ports(config, &entry, &provider).err());
    let mut state = match check_data(config, &entry) {
        Ok(state) => state,
        Err(error) => {
            errors.push(error);
            StoredState::default()
        }
    };

    // Ask the peers only if the key file exists, because connecting would create it.
    if config.insecure || matches!(config.key_source().peek(), Ok(Some(_))) {
        state.set_cluster_version(active_version_of_peers(config, node));
    }
    (state, errors)
}

fn check_keys(config: &ClusterConfig, entry: &NodeEntry) -> Result<(), StartError> {
    if let Some(keys) = config.key_source().peek()? {
        protectors(config, entry, &keys)?;
    }
    Ok(())
}

fn check_ports(
    config: &ClusterConfig,
    entry: &NodeEntry,
    provider: &Provider,
) -> Result<(), StartError> {
    let _sockets = open_sockets(config, entry, provider, Clock::new(), None)?;
    if let Some(address) = entry.metrics {
        MetricsListener::bind(address)?;
    }
    Ok(())
}

/// Checks that the node's data directory is usable, and reads what it contains.
fn check_data(config: &ClusterConfig, entry: &NodeEntry) -> Result<StoredState, StartError> {
    if config.durability() == Durability::Memory {
        return Ok(StoredState::default());
    }

    let path = config.node_dir(entry.node())?;
    // Leave other errors to `check_writable`, which can name the file.
    if let Err(error @ StorageError::Untrusted(_)) = storage::check_trusted(&path) {
        return Err(error.into());
    }
    check_writable(&path)?;
    if data_in(&path)?.is_empty() {
        storage::check_disk_size(&path)?;
    }
    stale_store::read(&path)?;
    StoredState::of_node(config, entry.node())
}

/// How long to wait for peers to report the active version. None will before the cluster's first
/// start.
const SERVICE_TIMEOUT: Duration = Duration::from_millis(100);

fn active_version_of_peers(config: &ClusterConfig, node: NodeId) -> Option<Arc<Descriptor>> {
    let peers: Vec<Address> = config
        .nodes
        .iter()
        .filter(|entry| entry.node() != node)
        .map(|entry| entry.requests)
        .collect();
    if peers.is_empty() || config.mode == Mode::Unreplicated {
        return None;
    }

    let mut operator = Operator::connect(&config.client_options()).ok()?;
    operator.service_of(&peers, SERVICE_TIMEOUT).ok()?
}
