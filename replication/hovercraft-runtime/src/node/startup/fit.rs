//! Checks that the program fits the node's data and its cluster, before the node votes or changes
//! a file (protocol.md §7.11).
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

/// Name of the stamp in the node's data directory. The file is hidden, so that it does not count as
/// data of the node.
const STAMP: &str = ".program";

/// The program cannot execute a version of the service that a node's stored data contains.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DataIncompatibility {
    /// The program does not fit the latest version in the data.
    #[error(transparent)]
    Latest(Incompatibility),
    /// The program fits the latest version, but the node has to execute an earlier one first.
    #[error(
        "the node has no snapshot of version {latest} yet, and must first execute its log with version {earlier}. \
         Run it with the previous program until `hovercraft cluster upgrade` shows that no member needs version \
         {earlier}. This program cannot execute that version: {incompatibility}"
    )]
    Earlier {
        /// The latest version in the data.
        latest: u32,
        /// The earlier version.
        earlier: u32,
        /// Why the program cannot execute the earlier version.
        incompatibility: Incompatibility,
    },
}

impl DataIncompatibility {
    /// Checks that a program can execute all `stored` versions, of which the last is the latest.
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

/// A file in the data directory of a durable node that names the last program that fitted the data.
pub(crate) struct Stamp {
    path: PathBuf,
    /// The contents for this program.
    text: String,
}

impl Stamp {
    /// The stamp of this program for `node`; `None` if the node is not durable.
    pub(crate) fn new(config: &ClusterConfig, node: NodeId, versions: &Versions) -> Result<Option<Self>, StartError> {
        if config.durability() == Durability::Memory {
            return Ok(None);
        }
        crate::storage::engines()?;
        // Another executable with the same schemas may lack a migration, or restore differently.
        let text = format!("{:016x} {:016x}\n", versions.own().fingerprint(), hovercraft_platform::process::build_id());
        Ok(Some(Self { path: config.node_dir(node)?.join(STAMP), text }))
    }

    /// Whether the stamp file exists, and has the fingerprint and the build id of this program.
    fn is_present(&self) -> bool {
        let has_len = fs::metadata(&self.path).is_ok_and(|file| file.len() == self.text.len() as u64);
        has_len && fs::read(&self.path).is_ok_and(|text| text == self.text.as_bytes())
    }

    /// Notes that this program fits the data. After a failure the next start checks again.
    pub(crate) fn write(&self) {
        let write = || {
            let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&self.path)?;
            file.write_all(self.text.as_bytes())
        };
        if !self.is_present() {
            self.report(write());
        }
    }

    /// Notes that the node has stored a version that this program does not fit.
    pub(crate) fn remove(&self) {
        self.report(fs::remove_file(&self.path));
    }

    fn report(&self, changed: io::Result<()>) {
        if let Some(error) = changed.err().filter(|error| error.kind() != ErrorKind::NotFound) {
            tracing::warn!(%error, "cannot write to {}", self.path.display());
        }
    }
}

/// Returns what the program can execute, and logs the parts of its types that cannot be checked.
pub(crate) fn versions_of(name: &str, service: &dyn Machine) -> Result<Arc<Versions>, StartError> {
    let versions = service.versions(name).map_err(StartError::Types)?;
    for warning in versions.warnings() {
        tracing::warn!(service = name, "{warning}");
    }
    Ok(Arc::new(versions))
}

/// Checks the stored data of a durable node, unless the `stamp` names this program. Changes no
/// file, and returns the service in its initial state.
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

/// Time for which the other nodes may take to name their service. None answers before the first start
/// of a cluster.
const SERVICE_TIMEOUT: Duration = Duration::from_millis(100);

/// Asks the other nodes of the configuration once for the service in force; `None` if none names it
/// at once.
pub(super) fn service_of_others(config: &ClusterConfig, node: NodeId) -> Option<Arc<Descriptor>> {
    let others = Some(other_nodes(config, node)).filter(|others| !others.is_empty())?;
    Operator::connect(&config.client_options()).ok()?.service_of(&others, SERVICE_TIMEOUT).ok()?
}
