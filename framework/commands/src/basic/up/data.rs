//! The directory in which `up` keeps a cluster's data between runs.

use std::fmt::{Debug, Display};
use std::fs;
use std::path::{Path, PathBuf};

use hovercraft_config::{NODES_MAX, trusted};
use hovercraft_core::storage::StorageError;
use hovercraft_runtime::storage::{self, Safety};

use crate::output::{Failure, pluralize, tell};

/// Shows that `up` created the directory, and holds the number of nodes.
const MARKER: &str = ".up";

/// A data directory, which stays locked against other `up` commands until this is dropped.
pub(super) struct DataDirectory {
    path: PathBuf,
    /// Whether the directory was empty when `up` first used it. Only then may `up` delete from it.
    is_ours: bool,
    _lock: Box<dyn Debug + Send>,
}

impl DataDirectory {
    /// Creates and locks the directory. Unless the user has chosen it, it must be new or ours,
    /// because our default name may belong to anything.
    pub(super) fn open(path: &Path, is_chosen: bool) -> Result<Self, Failure> {
        let path = std::path::absolute(path).map_err(|error| unusable(path, error))?;
        if path.to_str().is_none() {
            let why = "a configuration file can only hold paths that are valid UTF-8";
            return Err(unusable(&path, why));
        }

        let to_failure = |error: StorageError| match error {
            StorageError::InUse(_) => in_use(&path),
            error => unusable(&path, error.detail()),
        };
        storage::create_directory(&path, Safety::Synced).map_err(to_failure)?;
        let lock = storage::files().lock(&path).map_err(to_failure)?;

        let is_empty = storage::data_in(&path).map_err(to_failure)?.is_empty();
        let is_ours = is_empty || path.join(MARKER).is_file();
        if !is_ours && !is_chosen {
            return Err(not_ours(&path).todo(
                "Choose a directory with --data DIRECTORY, which may be this one, or use --memory.",
            ));
        }
        Ok(Self {
            path,
            is_ours,
            _lock: lock,
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn has_data(&self) -> bool {
        self.node_directories()
            .any(|node| storage::data_in(&node).is_ok_and(|names| !names.is_empty()))
    }

    /// Returns the size of the cluster whose data is here, if `up` has recorded it.
    pub(super) fn nodes(&self) -> Option<usize> {
        let text = fs::read_to_string(self.path.join(MARKER)).ok()?;
        let nodes = text.trim().parse().ok()?;
        ((1..=NODES_MAX).contains(&nodes) && self.has_data()).then_some(nodes)
    }

    /// Deletes the nodes' data. The key stays, because backups and client keys depend on it.
    pub(super) fn clear(&self) -> Result<(), Failure> {
        if !self.is_ours {
            return Err(not_ours(&self.path).todo(
                "Delete it yourself if you no longer need it, or choose another directory with \
                 --data DIRECTORY.",
            ));
        }

        // A node that was started by hand holds only its own lock. Take them all before deleting.
        let nodes: Vec<_> = self.node_directories().collect();
        let _locks = nodes
            .iter()
            .map(|node| storage::files().lock(node))
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| match error {
                StorageError::InUse(node) => in_use(&node),
                error => unusable(&self.path, error.detail()),
            })?;

        for node in &nodes {
            fs::remove_dir_all(node).map_err(|error| {
                Failure::new(format!("cannot delete {}: {error}", node.display()))
            })?;
            tell(format_args!("deleted {}", node.display()));
        }
        Ok(())
    }

    /// Records the size of a new cluster, or checks it against that of the existing one.
    pub(super) fn prepare_for(&self, nodes: usize) -> Result<(), Failure> {
        match self.nodes() {
            Some(stored) if stored != nodes => Err(Failure::usage(format!(
                "{} holds the data of a cluster with {}, not {nodes}",
                self.path.display(),
                pluralize(stored as u64, "node"),
            ))
            .todo(
                "Keep that size to continue with this data, or choose another directory with \
                 --data DIRECTORY. To delete the data and start over, add --fresh.",
            )),
            None if self.is_ours => self
                .mark(nodes)
                .map_err(|error| unusable(&self.path, error)),
            _ => Ok(()),
        }
    }

    fn mark(&self, nodes: usize) -> std::io::Result<()> {
        // The directory is usually inside a project, and holds the cluster's key.
        let ignore = self.path.join(".gitignore");
        if !ignore.exists() && !self.path.join(".git").exists() {
            trusted::write(&ignore, "*\n")?;
        }
        trusted::write(&self.path.join(MARKER), format!("{nodes}\n"))
    }

    /// Adds the way out of a failed start, if the stored data may be in the way.
    pub(super) fn suggest_fresh(&self, failure: Failure) -> Failure {
        let path = self.path.display();
        failure.or_else(if self.is_ours {
            format!("To delete the data in {path} and start over, add --fresh.")
        } else {
            format!("To start over, delete {path}, or choose another directory with --data.")
        })
    }

    fn node_directories(&self) -> impl Iterator<Item = PathBuf> {
        (1..=u8::MAX)
            .map(|id| self.path.join(format!("node-{id}")))
            .filter(|node| node.is_dir())
    }
}

fn unusable(path: &Path, why: impl Display) -> Failure {
    Failure::new(format!("cannot keep the data in {}: {why}", path.display())).todo(
        "Choose another directory with --data DIRECTORY, or use --memory for a cluster that loses \
         its data when it stops.",
    )
}

fn in_use(path: &Path) -> Failure {
    Failure::new(format!("another process is using {}", path.display()))
        .means("Nothing was changed.")
        .todo("Stop that cluster first, or choose another directory with --data DIRECTORY.")
}

fn not_ours(path: &Path) -> Failure {
    Failure::new(format!(
        "{} contains files, and is not marked as created by `hovercraft up`",
        path.display()
    ))
    .means("Nothing was changed.")
}
