//! Remembers which build passed the compatibility check on a node's data.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_core::id::NodeId;
use hovercraft_core::service::Versions;

use super::error::StartError;

/// Hidden, so that it doesn't count as node data.
const STAMP_FILE: &str = ".program";

/// A file in a durable node's data directory that records the last build found compatible with the
/// data, so that restarting it can skip the check.
pub struct Stamp {
    path: PathBuf,
    text: String,
}

impl Stamp {
    /// Prepares this build's stamp without writing it. Returns `None` for an in-memory node.
    pub fn new(
        config: &ClusterConfig,
        node: NodeId,
        versions: &Versions,
    ) -> Result<Option<Self>, StartError> {
        if config.durability() == Durability::Memory {
            return Ok(None);
        }
        // Fail early if this build has no storage engines.
        crate::storage::engines()?;

        // Include the build id, because a build with the same schemas may lack a migration or
        // restore differently.
        let text = format!(
            "{:016x} {:016x}\n",
            versions.own().fingerprint(),
            hovercraft_platform::process::build_id()
        );
        Ok(Some(Self {
            path: config.node_dir(node)?.join(STAMP_FILE),
            text,
        }))
    }

    /// Returns whether this build has already been found compatible.
    pub fn is_present(&self) -> bool {
        let has_same_len =
            fs::metadata(&self.path).is_ok_and(|file| file.len() == self.text.len() as u64);
        has_same_len && fs::read(&self.path).is_ok_and(|text| text == self.text.as_bytes())
    }

    /// Writes the stamp unless it is present. If that fails, the next start just repeats the check.
    pub(crate) fn write(&self) {
        let write = || {
            let mut file = File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&self.path)?;
            file.write_all(self.text.as_bytes())
        };
        if !self.is_present() {
            self.warn_on_error(write());
        }
    }

    /// Forces the check on the next start, after the node has stored an incompatible service
    /// version.
    pub(crate) fn remove(&self) {
        self.warn_on_error(fs::remove_file(&self.path));
    }

    fn warn_on_error(&self, result: io::Result<()>) {
        if let Err(error) = result
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot write to {}", self.path.display());
        }
    }
}
