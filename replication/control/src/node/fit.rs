//! Checks that the program is compatible with the node's data and its cluster, before the node
//! votes or changes a file (protocol.md §7.11).
//!
//! The check of the data reads the journal and loads the snapshot, which the start then does again.
//! So a [`Stamp`] remembers the program that has passed, and an ordinary restart skips the check.
//! The stamp only saves time: the node core checks the stored versions at every start.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hovercraft_core::config::Mode;
use hovercraft_core::id::NodeId;
use hovercraft_core::service::{Descriptor, Incompatibility, Machine, Versions};
use r2p2::Address;

use super::rehearsal::StoredState;
use crate::client::Operator;
use crate::config::{ClusterConfig, Durability};
use crate::node::StartError;

/// Name of the stamp file, which records the last program that was compatible with the node's data.
/// The file is hidden, so that it does not count as data of the node.
const STAMP: &str = ".program";

/// The program cannot execute a version of the service that a node's stored data contains.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DataIncompatibility {
    /// The program is incompatible with the latest version of the service in the data.
    #[error(transparent)]
    Latest(Incompatibility),
    /// The program is compatible with the latest version of the service, but not with an earlier
    /// one that the node has to execute first.
    #[error(
        "the node has no snapshot of version {latest} yet, and must first execute its log with version {earlier}. \
         Run it with the previous program until `hovercraft cluster upgrade` shows that no member needs version \
         {earlier}. This program cannot execute that version: {incompatibility}"
    )]
    Earlier {
        /// The latest version of the service that the node's stored data contains.
        latest: u32,
        /// The earlier version of the service, which the program cannot execute.
        earlier: u32,
        /// Why the program cannot execute the earlier version.
        incompatibility: Incompatibility,
    },
}

impl DataIncompatibility {
    /// Checks that this program, which supports `versions`, can execute every service version
    /// recorded in the node's data. `stored` lists the recorded versions, with the latest one last.
    pub(super) fn find(versions: &Versions, stored: &[Arc<Descriptor>]) -> Result<(), Self> {
        let Some((latest, earlier)) = stored.split_last() else { return Ok(()) };
        versions.check(latest).map_err(Self::Latest)?;
        earlier.iter().try_for_each(|earlier| {
            let numbers = (latest.version(), earlier.version());
            versions.check(earlier).map_err(|incompatibility| Self::Earlier {
                latest: numbers.0,
                earlier: numbers.1,
                incompatibility,
            })
        })?;
        versions.check_log(stored).map_err(Self::Latest)
    }
}

/// A file in the data directory of a durable node that records the last program found compatible
/// with the data. A restart of the same program then skips the check.
pub(crate) struct Stamp {
    path: PathBuf,
    /// The contents that the stamp file has for this program: the fingerprint of its service, and
    /// its build id.
    text: String,
}

impl Stamp {
    /// Prepares a stamp file, which records that this program is compatible with the stored data of
    /// `node`. The file is not written yet. Returns `None` if the node keeps its data only in
    /// memory.
    pub(crate) fn new(config: &ClusterConfig, node: NodeId, versions: &Versions) -> Result<Option<Self>, StartError> {
        if config.durability() == Durability::Memory {
            return Ok(None);
        }
        crate::storage::engines()?;
        // Another executable with the same schemas may lack a migration, or restore differently.
        let text = format!("{:016x} {:016x}\n", versions.own().fingerprint(), hovercraft_platform::process::build_id());
        Ok(Some(Self { path: config.node_dir(node)?.join(STAMP), text }))
    }

    /// Whether this program was already found compatible with the node's data. A stamp file records
    /// the last program that passed that check, by its fingerprint and build id.
    fn is_present(&self) -> bool {
        let has_len = fs::metadata(&self.path).is_ok_and(|file| file.len() == self.text.len() as u64);
        has_len && fs::read(&self.path).is_ok_and(|text| text == self.text.as_bytes())
    }

    /// Writes a small file which records that this program is compatible with the node's data. If
    /// the write fails, the next start repeats the compatibility check.
    pub(crate) fn write(&self) {
        let write = || {
            let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&self.path)?;
            file.write_all(self.text.as_bytes())
        };
        if !self.is_present() {
            self.report(write());
        }
    }

    /// Removes the stamp file, so that the next start checks again whether this program is
    /// compatible with the node's data. While the file exists, a restart of the same program skips
    /// that check. Called when the node has stored a service version with which this program is
    /// incompatible.
    pub(crate) fn remove(&self) {
        self.report(fs::remove_file(&self.path));
    }

    fn report(&self, changed: io::Result<()>) {
        if let Some(error) = changed.err().filter(|error| error.kind() != ErrorKind::NotFound) {
            tracing::warn!(%error, "cannot write to {}", self.path.display());
        }
    }
}

/// Returns the versions of the service that this program can execute. Logs a warning for each part
/// of the service's Rust types whose compatibility between versions cannot be checked.
pub(crate) fn versions_of(name: &str, service: &dyn Machine) -> Result<Arc<Versions>, StartError> {
    let versions = service.versions(name).map_err(StartError::Types)?;
    for warning in versions.warnings() {
        tracing::warn!(service = name, "{warning}");
    }
    Ok(Arc::new(versions))
}

/// Checks that this program is compatible with the stored data of a durable node. The check is
/// skipped if `stamp` is `None`, if that marker file shows an earlier pass, or if the data cannot
/// be inspected. Changes no file, and returns the service in its initial state.
pub(crate) fn check_data(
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

/// Returns the `requests` addresses of the other nodes in the group of `node`, by the configuration.
fn other_nodes(config: &ClusterConfig, node: NodeId) -> Vec<Address> {
    let others = config.nodes.iter().filter(|entry| entry.node() != node && config.mode != Mode::Unreplicated);
    others.map(|entry| entry.requests).collect()
}

/// Time to wait for other nodes to report the service version in force. No node reports one before
/// the first start of a cluster.
const SERVICE_TIMEOUT: Duration = Duration::from_millis(100);

/// Asks the other configured nodes once for the service version that the cluster has in force.
/// `None` if no node reports one promptly.
pub(super) fn service_of_others(config: &ClusterConfig, node: NodeId) -> Option<Arc<Descriptor>> {
    let others = Some(other_nodes(config, node)).filter(|others| !others.is_empty())?;
    Operator::connect(&config.client_options()).ok()?.service_of(&others, SERVICE_TIMEOUT).ok()?
}
