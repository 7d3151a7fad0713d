//! The boot marker: a file that a memory-mode node creates when it starts (protocol.md §7.5).
//!
//! A process that keeps its log in memory loses its vote and its acknowledgements when it ends. A
//! new process with the same identity could vote twice in one term. So each process first creates a
//! file that only one process can create, and a node that finds the file does not start under that
//! identity. No process ever removes the marker, because the identity stays used.
//!
//! Beside the marker, the node keeps the newest membership that it knows. If the whole group has
//! stopped, a restarted node then knows which members may still have the state
//! ([`hovercraft_core::start`]).

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use hovercraft_core::id::{GroupId, Incarnation, MemberId, NodeId};
use hovercraft_core::membership::Membership;
use r2p2::Address;

use crate::trusted::{self, Untrusted};

/// Reason why a node cannot create its boot marker.
#[derive(Debug, thiserror::Error)]
pub enum BootMarkerError {
    /// Another process has already used this identity.
    #[error(
        "another process has just started as node {member:?} of group {} and created {}; stop one of the two \
         processes",
        group.0,
        path.display()
    )]
    AlreadyStarted {
        /// The identity.
        member: MemberId,
        /// The group.
        group: GroupId,
        /// Path of the existing marker.
        path: PathBuf,
    },
    /// The system does not permit creating the marker.
    #[error(
        "cannot {action} {}: {source}; a node in memory mode must create its boot marker there (protocol.md §7.5), \
         so make the directory writable or set `runtime_dir` to another one",
        path.display()
    )]
    Unwritable {
        /// The action that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// Error from the operating system.
        source: io::Error,
    },
    /// The record of the newest membership cannot be parsed.
    #[error(
        "{} is damaged, so the node does not know which members may still have the state; if the configuration lists \
         all members of the group, remove the file and start the node again",
        path.display()
    )]
    DamagedMembership {
        /// The file.
        path: PathBuf,
    },
    /// Another user could remove or forge the boot marker (protocol.md §7.5).
    #[error("`runtime_dir` cannot be trusted: {0}")]
    Untrusted(Untrusted),
}

/// The files that memory-mode processes of one node leave in a directory.
///
/// Their names contain the node's own address, because two clusters on one machine may have the
/// same group number.
#[derive(Clone, Debug)]
pub(crate) struct BootMarkers {
    pub(super) directory: PathBuf,
    pub(super) group: GroupId,
    pub(super) node: NodeId,
    /// Address of the node for messages of its peers.
    pub(super) address: Address,
}

impl BootMarkers {
    fn prefix(&self) -> String {
        format!("group-{}-node-{}-at-{}", self.group.0, self.node.0, self.address)
    }

    fn membership_path(&self) -> PathBuf {
        self.directory.join(format!("{}.members", self.prefix()))
    }

    /// Creates the directory if it is missing, and checks that no other user can have written the
    /// files of this node. The directory itself may be a sticky one.
    pub(super) fn prepare(&self) -> Result<(), BootMarkerError> {
        let directory = &self.directory;
        trusted::create_directory(directory).map_err(failed("use the directory", directory))?;
        let files = fs::read_dir(directory).map_err(failed("read", directory))?.flatten();
        let mut own = files.filter(|file| file.file_name().to_string_lossy().starts_with(&self.prefix()));
        own.try_for_each(|file| trusted::check(&file.path()).map(drop).map_err(failed("read", &file.path())))
    }

    /// Returns the highest incarnation that has a marker.
    pub(super) fn last_incarnation(&self) -> Option<Incarnation> {
        let prefix = format!("{}-incarnation-", self.prefix());
        let names = fs::read_dir(&self.directory).into_iter().flatten().flatten().map(|entry| entry.file_name());
        let started =
            names.filter_map(|name| name.to_str()?.strip_prefix(&prefix)?.strip_suffix(".lived")?.parse().ok());
        started.max().map(Incarnation)
    }

    /// Creates the marker of `incarnation`, and the directory if it is missing.
    pub(super) fn create(&self, incarnation: Incarnation, boot_id: u64) -> Result<(), BootMarkerError> {
        let directory = &self.directory;
        self.prepare()?;
        let path = directory.join(format!("{}-incarnation-{}.lived", self.prefix(), incarnation.0));
        let mut file = match OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                let member = MemberId::new(self.node, incarnation);
                return Err(BootMarkerError::AlreadyStarted { member, group: self.group, path });
            }
            Err(error) => return Err(failed("create", &path)(error)),
        };
        // The text only explains the file to people. Nodes check only whether it exists.
        let _ = writeln!(
            file,
            "boot marker of node {}, incarnation {}, in hovercraft group {}, created by process {} with boot id \
             {boot_id:016x}",
            self.node.0,
            incarnation.0,
            self.group.0,
            std::process::id(),
        );
        Ok(())
    }

    /// Checks that a marker could be created and that the membership can be read. Changes no file.
    pub(super) fn rehearse(&self) -> Result<(), BootMarkerError> {
        trusted::rehearse_directory(&self.directory).map_err(failed("use the directory", &self.directory))?;
        if self.directory.exists() {
            self.prepare()?;
        }
        self.membership().map(|_| ())
    }

    /// Returns the newest membership that an earlier process of this node has known.
    pub(super) fn membership(&self) -> Result<Option<Membership>, BootMarkerError> {
        let path = self.membership_path();
        let mut bytes = Vec::new();
        match trusted::open(&path).and_then(|mut file| file.read_to_end(&mut bytes)) {
            Ok(_) => match Membership::parse(&bytes) {
                Some(membership) => Ok(Some(membership)),
                None => Err(BootMarkerError::DamagedMembership { path }),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("read", &path)(error)),
        }
    }

    /// Replaces the recorded membership. After a power failure, the file has the old or the new
    /// one.
    ///
    /// A failure empties the file, so that the next start refuses it. With an outdated membership,
    /// that start could miss running members, and begin an empty cluster beside them.
    pub(crate) fn write_membership(&self, membership: &Membership) -> Result<(), BootMarkerError> {
        let path = self.membership_path();
        let new = path.with_extension("members-new");
        let write = || {
            // A killed process may have left the file.
            _ = fs::remove_file(&new);
            let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
            file.write_all(&membership.emit())?;
            file.sync_all()?;
            fs::rename(&new, &path)
        };
        let empty = |_: &io::Error| _ = OpenOptions::new().write(true).truncate(true).open(&path);
        let sync_name = |()| path.parent().map_or(Ok(()), |directory| fs::File::open(directory)?.sync_all());
        write().inspect_err(empty).and_then(sync_name).map_err(failed("write", &path))
    }
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BootMarkerError + use<> {
    let path = path.to_owned();
    move |source| {
        source
            .downcast()
            .map_or_else(|source| BootMarkerError::Unwritable { action, path, source }, BootMarkerError::Untrusted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::system::entropy::draw;
    use hovercraft_core::membership::Addresses;

    fn markers(directory: &Path, group: u32, node: u16, port: u16) -> BootMarkers {
        let address = Address::v4(std::net::Ipv4Addr::LOCALHOST, port);
        let (directory, group, node) = (directory.to_owned(), GroupId(group), NodeId(node));
        BootMarkers { directory, group, node, address }
    }

    #[test]
    fn an_identity_is_marked_only_once() {
        let directory = std::env::temp_dir().join(format!("hovercraft-boot-marker-{:016x}", draw()));
        let node = markers(&directory, 1, 7, 7402);
        node.create(Incarnation(1), 5).unwrap();
        let again = node.create(Incarnation(1), 6).unwrap_err();
        assert!(matches!(again, BootMarkerError::AlreadyStarted { .. }), "{again}");
        for part in ["n7", "incarnation-1.lived"] {
            assert!(again.to_string().contains(part), "{again}");
        }
        node.create(Incarnation(2), 7).unwrap();
        assert_eq!(node.last_incarnation(), Some(Incarnation(2)));
        for other in [(2, 7, 7402), (1, 8, 7402), (1, 7, 740)] {
            let other = markers(&directory, other.0, other.1, other.2);
            assert_eq!(other.last_incarnation(), None, "{other:?}");
            other.create(Incarnation(1), 8).unwrap();
        }
        fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn the_newest_membership_is_kept_beside_the_marker() {
        let directory = std::env::temp_dir().join(format!("hovercraft-boot-marker-{:016x}", draw()));
        let node = markers(&directory, 1, 7, 7402);
        assert_eq!(node.membership().unwrap(), None);
        node.create(Incarnation(1), 5).unwrap();
        for epoch in [3, 4] {
            let addresses = Addresses { peers: node.address, requests: node.address, group_requests: None };
            let voter = (MemberId::new(NodeId(7), Incarnation(1)), addresses);
            let membership = Membership { epoch, ..Membership::of_voters([voter]) };
            node.write_membership(&membership).unwrap();
            assert_eq!(node.membership().unwrap(), Some(membership));
        }
        fs::write(node.membership_path(), "?").unwrap();
        assert!(node.membership().unwrap_err().to_string().contains("damaged"));
        fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn an_unwritable_directory_is_reported_with_a_remedy() {
        let error = markers(Path::new("/dev/null/x"), 1, 1, 7402).create(Incarnation(1), 1).unwrap_err();
        assert!(error.to_string().contains("set `runtime_dir`"), "{error}");
    }
}
