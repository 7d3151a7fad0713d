//! Directory of a local cluster: configuration, logs and key. It is removed with the cluster.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use hovercraft_config::trusted::{self, own_uid};

use crate::naming::short_name;
use crate::output::Failure;
use crate::processes::Role;

/// File name of the configuration.
const CONFIG_NAME: &str = "default.toml";

/// The directory with the configuration, logs and key of one cluster that runs on this machine. It
/// is removed with the cluster.
#[derive(Debug)]
pub struct ClusterFiles {
    path: PathBuf,
    /// The directory, locked while the cluster runs. The lock disappears with the process, so no
    /// lock file can be left behind.
    lock: File,
    /// Whether the directory itself is deleted when the local cluster ends, and not only the
    /// cluster's files in it.
    created: bool,
}

impl ClusterFiles {
    /// Creates the directory if needed, and locks it. Removes the files of an earlier cluster that
    /// was killed.
    pub fn take(path: &Path) -> Result<Self, Failure> {
        let cannot = |what: &str, error: io::Error| {
            Failure::new(format!(
                "cannot {what} the directory {}: {error}",
                path.display()
            ))
            .means("The cluster keeps its configuration and logs there.")
            .todo("Choose another directory with --dir DIRECTORY.")
        };
        let created = !trusted::check(path).map_err(|error| cannot("use", error))?;
        trusted::create_directory(path).map_err(|error| cannot("create", error))?;
        let lock = File::open(path).map_err(|error| cannot("open", error))?;
        // SAFETY: the descriptor is open.
        if unsafe { libc::flock(lock.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) } != 0 {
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
        // The lock was free, so the files in the directory belong to a cluster that was killed.
        let leftover = !created && fs::symlink_metadata(path.join(CONFIG_NAME)).is_ok();
        let place = Self {
            path: path.to_owned(),
            lock,
            created: created || leftover || path == default_directory(),
        };
        place.remove_files();
        DirBuilder::new()
            .mode(0o700)
            .create(place.runtime_dir())
            .map_err(|error| cannot("write to", error))?;
        Ok(place)
    }

    /// A new directory in the system's temporary directory.
    pub fn temporary() -> Result<Self, Failure> {
        // A benchmark may run several clusters at the same time.
        static CREATED: AtomicU32 = AtomicU32::new(0);

        let prefix = format!("{}-{}-", short_name(), own_uid());
        remove_orphans(&prefix);
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        Self::take(&std::env::temp_dir().join(format!("{prefix}{}.{number}", std::process::id())))
    }

    /// Path of the cluster's configuration file.
    pub fn config(&self) -> PathBuf {
        self.path.join(CONFIG_NAME)
    }

    /// Returns the cluster's directory, which also holds the [logs](Role::log).
    pub(crate) fn directory(&self) -> &Path {
        &self.path
    }

    /// Directory that holds the key file of this local cluster.
    pub fn runtime_dir(&self) -> PathBuf {
        self.path.join("run")
    }

    /// Removes only the files of a cluster: the directory may contain others.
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
        if self.created {
            _ = fs::remove_dir(&self.path);
        }
        _ = &self.lock;
    }
}

/// Removes the temporary directories of clusters whose program was killed.
fn remove_orphans(prefix: &str) {
    for entry in fs::read_dir(std::env::temp_dir())
        .into_iter()
        .flatten()
        .flatten()
    {
        let name = entry.file_name();
        let owner = name.to_str().and_then(|name| {
            name.strip_prefix(prefix)?
                .split_once('.')?
                .0
                .parse::<u32>()
                .ok()
        });
        if owner.is_some_and(|pid| !hovercraft_platform::process::exists(pid)) {
            // Taking the directory removes its files.
            drop(ClusterFiles::take(&entry.path()));
            _ = fs::remove_dir(entry.path());
        }
    }
}

/// Default directory of the local cluster that the `up` command starts. Commands such as `kv`,
/// `status` and `cluster` look for the configuration there.
pub(crate) fn default_directory() -> PathBuf {
    std::env::temp_dir().join(format!("{}-{}", short_name(), own_uid()))
}

/// The given configuration, or that of the cluster in the default directory.
pub(crate) fn find_config(named: Option<&Path>) -> Result<PathBuf, Failure> {
    if let Some(path) = named {
        return Ok(path.to_owned());
    }
    let path = default_directory().join(CONFIG_NAME);
    if path.is_file() {
        return Ok(path);
    }
    Err(Failure::new("no cluster is running here")
        .means(format!(
            "There is no configuration of `hovercraft up` at {}.",
            path.display()
        ))
        .todo(
            "Start a cluster in another terminal with `hovercraft up`, or choose one with \
             --config FILE.",
        ))
}

/// Creates or replaces a file that only this user can read, even if its directory is open to
/// others.
pub(crate) fn create_private(path: &Path) -> io::Result<File> {
    // A file of an earlier cluster may have other permissions.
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
        let place = ClusterFiles::take(&path).expect("free");
        fs::write(place.config(), "").expect("write");
        fs::write(Role::Node(3).log(&path), "").expect("write");
        let refused = ClusterFiles::take(&path).expect_err("taken").to_string();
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
        let place = ClusterFiles::take(&path).expect("free");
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
        let place = ClusterFiles::take(&path).expect("free");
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
