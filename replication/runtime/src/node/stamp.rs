//! Remembers the program that has passed the check of a node's data: [`Stamp`].

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_core::id::NodeId;
use hovercraft_core::service::Versions;

use super::error::StartError;

/// Name of the stamp file, which records the last program that was compatible with the node's data.
/// The file is hidden, so that it does not count as data of the node.
const STAMP: &str = ".program";

/// A file in the data directory of a durable node that records the last program found compatible
/// with the data. A restart of the same program then skips the check.
pub struct Stamp {
    path: PathBuf,
    /// The contents that the stamp file has for this program: the fingerprint of its service, and
    /// its build id.
    text: String,
}

impl Stamp {
    /// Prepares a stamp file, which records that this program is compatible with the stored data of
    /// `node`. The file is not written yet. Returns `None` if the node keeps its data only in
    /// memory.
    pub fn new(
        config: &ClusterConfig,
        node: NodeId,
        versions: &Versions,
    ) -> Result<Option<Self>, StartError> {
        if config.durability() == Durability::Memory {
            return Ok(None);
        }
        crate::storage::engines()?;
        // Another executable with the same schemas may lack a migration, or restore differently.
        let text = format!(
            "{:016x} {:016x}\n",
            versions.own().fingerprint(),
            hovercraft_platform::process::build_id()
        );
        Ok(Some(Self {
            path: config.node_dir(node)?.join(STAMP),
            text,
        }))
    }

    /// Whether this program was already found compatible with the node's data. A stamp file records
    /// the last program that passed that check, by its fingerprint and build id.
    pub fn is_present(&self) -> bool {
        let has_len =
            fs::metadata(&self.path).is_ok_and(|file| file.len() == self.text.len() as u64);
        has_len && fs::read(&self.path).is_ok_and(|text| text == self.text.as_bytes())
    }

    /// Writes a small file which records that this program is compatible with the node's data. If
    /// the write fails, the next start repeats the compatibility check.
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
        if let Some(error) = changed
            .err()
            .filter(|error| error.kind() != ErrorKind::NotFound)
        {
            tracing::warn!(%error, "cannot write to {}", self.path.display());
        }
    }
}
