//! A local cluster's directory, which holds its configuration, logs and key.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use hovercraft_config::trusted::{self, own_uid};
use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_platform::lock::DirectoryLock;

use crate::naming::short_name;
use crate::output::Failure;
use crate::processes::Role;

const CONFIG_NAME: &str = "default.toml";

/// A local cluster's directory. Dropping it removes the cluster's files.
#[derive(Debug)]
pub struct ClusterFiles {
    path: PathBuf,
    /// `None` only during the drop.
    lock: Option<DirectoryLock>,
    remove_directory_on_drop: bool,
}

impl ClusterFiles {
    /// Creates and locks the directory, removing any files left by a cluster that was killed.
    pub fn acquire(path: &Path) -> Result<Self, Failure> {
        let io_failure = |action: &str, error: io::Error| {
            Failure::new(format!(
                "cannot {action} the directory {}: {error}",
                path.display()
            ))
            .means("The cluster keeps its configuration and logs there.")
            .todo("Choose another directory with --dir DIRECTORY.")
        };
        let is_new = !trusted::check(path).map_err(|error| io_failure("use", error))?;
        trusted::create_directory(path).map_err(|error| io_failure("create", error))?;

        let lock = File::open(path).and_then(DirectoryLock::exclusive);
        if matches!(&lock, Err(error) if error.kind() == io::ErrorKind::WouldBlock) {
            return Err(Failure::new(format!(
                "a cluster is already running in {}",
                path.display()
            ))
            .means("Two clusters cannot share a directory.")
            .todo(
                "Stop that cluster with Ctrl-C, or use another directory: --dir DIRECTORY. \
                 Clients then need --config DIRECTORY/default.toml.",
            ));
        }

        let lock = Some(lock.map_err(|error| io_failure("lock", error))?);

        // We got the lock, so any files are left over from a cluster that was killed.
        let has_leftovers = !is_new && fs::symlink_metadata(path.join(CONFIG_NAME)).is_ok();
        let files = Self {
            path: path.to_owned(),
            lock,
            remove_directory_on_drop: is_new || has_leftovers || path == default_directory(),
        };

        files.remove_files();
        DirBuilder::new()
            .mode(0o700)
            .create(files.runtime_dir())
            .map_err(|error| io_failure("write to", error))?;
        Ok(files)
    }

    /// Creates a new directory in the system's temporary directory.
    pub fn temporary() -> Result<Self, Failure> {
        // A benchmark may run several clusters at the same time.
        static CREATED: AtomicU32 = AtomicU32::new(0);

        let prefix = format!("{}-{}-", short_name(), own_uid());
        remove_orphans(&prefix);
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let name = format!("{prefix}{}.{number}", std::process::id());
        Self::acquire(&std::env::temp_dir().join(name))
    }

    /// Returns the path of the configuration file.
    pub fn config(&self) -> PathBuf {
        self.path.join(CONFIG_NAME)
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.path
    }

    /// Returns the directory that holds the key file.
    pub fn runtime_dir(&self) -> PathBuf {
        self.path.join("run")
    }

    /// Sets `config`'s durability, and keeps any data in this directory, so that it's removed too.
    pub fn keep_data_of(&self, config: &mut ClusterConfig, durability: Durability) {
        config.durability = Some(durability);
        config.data_dir = (durability != Durability::Memory).then(|| self.runtime_dir());
    }

    /// Removes the cluster's files, but no others in the directory.
    fn remove_files(&self) {
        _ = fs::remove_file(self.config());
        _ = fs::remove_dir_all(self.runtime_dir());
        let nodes = (1..=u16::from(u8::MAX)).map(Role::Node);
        for role in nodes.chain([Role::Aggregator, Role::Gateway, Role::FrontEnd("")]) {
            _ = fs::remove_file(role.log(&self.path));
        }
    }
}

impl Drop for ClusterFiles {
    fn drop(&mut self) {
        self.remove_files();
        // The lock has a file in the directory.
        self.lock = None;
        if self.remove_directory_on_drop {
            _ = fs::remove_dir(&self.path);
        }
    }
}

fn remove_orphans(prefix: &str) {
    let Ok(entries) = fs::read_dir(std::env::temp_dir()) else {
        return;
    };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let owner_pid = name.to_str().and_then(|name| {
            let (pid, _) = name.strip_prefix(prefix)?.split_once('.')?;
            pid.parse::<u32>().ok()
        });
        if owner_pid.is_some_and(|pid| !hovercraft_platform::process::exists(pid)) {
            // `acquire` removes the leftover files.
            drop(ClusterFiles::acquire(&entry.path()));
            _ = fs::remove_dir(entry.path());
        }
    }
}

pub(crate) fn default_directory() -> PathBuf {
    std::env::temp_dir().join(format!("{}-{}", short_name(), own_uid()))
}

pub(crate) fn find_config(explicit: Option<&Path>) -> Result<PathBuf, Failure> {
    if let Some(path) = explicit {
        return Ok(path.to_owned());
    }
    let path = default_directory().join(CONFIG_NAME);
    if path.is_file() {
        return Ok(path);
    }

    Err(Failure::new("no cluster is running here")
        .means(format!(
            "`hovercraft up` has not written a configuration to {}.",
            path.display()
        ))
        .todo(
            "Start a cluster in another terminal with `hovercraft up`, or choose one with \
             --config FILE.",
        ))
}

pub(crate) fn create_private(path: &Path) -> io::Result<File> {
    // An existing file may have other permissions.
    _ = fs::remove_file(path);
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_locked_once_and_removed() {
        let path =
            std::env::temp_dir().join(format!("hovercraft-test-place-{}", std::process::id()));
        let place = ClusterFiles::acquire(&path).expect("free");
        fs::write(place.config(), "").expect("write");
        fs::write(Role::Node(3).log(&path), "").expect("write");
        let refused = ClusterFiles::acquire(&path).expect_err("taken").to_string();
        assert!(refused.contains("already running"), "{refused}");
        drop(place);
        assert!(!path.exists());
    }

    #[test]
    fn an_existing_directory_and_its_files_are_kept() {
        let path =
            std::env::temp_dir().join(format!("hovercraft-test-kept-{}", std::process::id()));
        fs::create_dir(&path).expect("create");
        fs::write(path.join("thesis.txt"), "years of work").expect("write");
        let place = ClusterFiles::acquire(&path).expect("free");
        fs::write(place.config(), "").expect("write");
        drop(place);
        assert_eq!(fs::read_dir(&path).expect("still there").count(), 1);
        fs::remove_dir_all(&path).expect("tidy up");
    }

    #[test]
    fn files_of_a_killed_cluster_are_removed() {
        let path =
            std::env::temp_dir().join(format!("hovercraft-test-leftover-{}", std::process::id()));
        fs::create_dir(&path).expect("create");
        fs::create_dir(path.join("run")).expect("create");
        fs::write(path.join("run/marker"), "").expect("write");
        fs::write(path.join(CONFIG_NAME), "").expect("write");
        let place = ClusterFiles::acquire(&path).expect("free");
        assert!(!place.config().exists());
        assert_eq!(
            fs::read_dir(place.runtime_dir())
                .expect("made again")
                .count(),
            0
        );
        drop(place);
        assert!(!path.exists());
    }
}
