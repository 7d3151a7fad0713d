//! Tries the start of a node without starting it, and without changing a file.
//!
//! It calls the functions of the real start, except those that write and those that change the
//! group. Whether the group admits the node therefore shows only at the start.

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

use super::fit::{check_writable, own_entry};
use super::stored_state::StoredState;
use crate::admin::Operator;
use crate::metrics::MetricsListener;

/// Performs a dry run of the start of `node`. Returns the state with which it would start, and the
/// first error in each of its keys, datapath, ports and data. An invalid configuration ends the run
/// at once. A datapath that bypasses the kernel stays attached until the process exits.
pub fn rehearse(config: &ClusterConfig, node: NodeId) -> (StoredState, Vec<StartError>) {
    let entry = match own_entry(config, node) {
        Ok(entry) => entry,
        Err(error) => return (StoredState::default(), vec![error]),
    };
    let mut errors = Vec::from_iter(keys(config, &entry).err());
    let provider = config
        .attach_datapath(&entry.advertised())
        .map_err(|error| errors.push(error.into()))
        .unwrap_or_default();
    errors.extend(ports(config, &entry, &provider).err());
    let mut state = data(config, &entry)
        .map_err(|error| errors.push(error))
        .unwrap_or_default();
    // A client would create a missing key file.
    if config.insecure || matches!(config.key_source().peek(), Ok(Some(_))) {
        state.set_running(service_of_others(config, node));
    }
    (state, errors)
}

fn keys(config: &ClusterConfig, entry: &NodeEntry) -> Result<(), StartError> {
    config
        .key_source()
        .peek()?
        .map(|keys| protectors(config, entry, &keys))
        .transpose()?;
    Ok(())
}

fn ports(config: &ClusterConfig, entry: &NodeEntry, provider: &Provider) -> Result<(), StartError> {
    let _sockets = open_sockets(config, entry, provider, Clock::new(), None)?;
    entry.metrics.map(MetricsListener::bind).transpose()?;
    Ok(())
}

fn data(config: &ClusterConfig, entry: &NodeEntry) -> Result<StoredState, StartError> {
    if config.durability() == Durability::Memory {
        return Ok(StoredState::default());
    }
    let path = config.node_dir(entry.node())?;
    storage::check_trusted(&path).or_else(only_untrusted)?;
    check_writable(&path)?;
    if data_in(&path)?.is_empty() {
        storage::check_disk_size(&path)?;
    }
    stale_store::read(&path)?;
    StoredState::of_node(config, entry.node())
}

/// Passes on an error only if it says that another user can change the data. [`check_writable`]
/// reports all other errors, because it can name the file.
fn only_untrusted(error: StorageError) -> Result<(), StorageError> {
    if matches!(error, StorageError::Untrusted(_)) {
        Err(error)
    } else {
        Ok(())
    }
}

/// Returns the `requests` addresses of the other nodes in the group of `node`, by the
/// configuration.
fn other_nodes(config: &ClusterConfig, node: NodeId) -> Vec<Address> {
    let others = config
        .nodes
        .iter()
        .filter(|entry| entry.node() != node && config.mode != Mode::Unreplicated);
    others.map(|entry| entry.requests).collect()
}

/// Time to wait for other nodes to report the service version in force. No node reports one before
/// the first start of a cluster.
const SERVICE_TIMEOUT: Duration = Duration::from_millis(100);

/// Asks the other configured nodes once for the service version that the cluster has in force.
/// `None` if no node reports one promptly.
fn service_of_others(config: &ClusterConfig, node: NodeId) -> Option<Arc<Descriptor>> {
    let others = Some(other_nodes(config, node)).filter(|others| !others.is_empty())?;
    Operator::connect(&config.client_options())
        .ok()?
        .service_of(&others, SERVICE_TIMEOUT)
        .ok()?
}
