//! The marker file that flags a node's data as stale or damaged.
//!
//! A node's data is stale if other members can prove that the node once stored more than it has
//! now. Those members may be down the next time the node starts, so the marker records what they
//! proved. It's removed when the node rejoins as a new member, or when an operator accepts the
//! stale data. See docs/internals/protocol/restart.md.
//!
//! A store that may have lost unsynced writes remembers that itself. The marker then only tells the
//! next start to ask for a new identity.
//!
//! Damaged data is marked only while the node is moving it aside. If the node crashes halfway
//! through, the marker keeps the next process from using the files that remain.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use hovercraft_admin::start::Mark;
use hovercraft_core::config::StaleStore;
use hovercraft_core::id::{Incarnation, MemberId, NodeId};
use hovercraft_core::node::Node;
use hovercraft_core::storage::{StorageError, io_error};

use crate::storage::{Safety, create_directory, data_in, sync_directory};

/// Hidden, so that it doesn't count as node data.
const MARKER_FILE: &str = ".old-copy";

// Keywords in the marker's first line.
const DAMAGED: &str = "damaged";

const SUPERSEDED: &str = "superseded";
const UNSYNCED: &str = "unsynced";

/// Keeps a running node's marker file in sync with what its core knows.
pub(crate) struct StaleStoreMark {
    directory: Option<PathBuf>,
    written: Option<StaleStore>,
}

impl StaleStoreMark {
    /// If `stale_store` is set, the file must already exist.
    pub(crate) fn new(directory: Option<PathBuf>, stale_store: Option<StaleStore>) -> Self {
        Self {
            directory,
            written: stale_store,
        }
    }

    /// Writes or removes the marker if the core's verdict on the store has changed.
    pub(crate) fn sync_with(&mut self, node: &Node) {
        let stale_store = node.stale_store();
        let Some(directory) = &self.directory else {
            return;
        };
        if stale_store == self.written {
            return;
        }

        self.written = stale_store;
        let result = match stale_store {
            Some(stale_store) => mark_stale(directory, node.me(), stale_store),
            None => remove(directory),
        };
        if let Err(error) = result {
            tracing::warn!(
                            node = %node.me().node(), %error,
                            "cannot write to {}", directory.join(MARKER_FILE).display()
            );
        }
    }
}

/// Marks the store in `directory` as stale, with a line for [`read`] and one for operators.
fn mark_stale(directory: &Path, me: MemberId, proof: StaleStore) -> io::Result<()> {
    let (evidence, finding) = match proof {
        StaleStore::RolledBack { by, stored } => (
            format!("{} {stored}", by.0),
            format!("node {by} knows that {me:?} had stored batch {stored}"),
        ),
        StaleStore::Superseded { by } => (
            format!("{} {SUPERSEDED}", by.0),
            format!("node {by} knows that {me:?} has a successor"),
        ),
        StaleStore::Unsynced => (
            UNSYNCED.to_owned(),
            format!("{me:?} may have lost unsynced writes"),
        ),
    };
    let text = format!(
        "{} {evidence}\nThe store in this directory is stale: {finding}. The node joins its group \
         as a new member, and keeps this data aside.",
        me.incarnation().0,
    );
    write_marker(directory, &text)
}

/// Marks the data in `directory` as damaged, for incarnation `of` and all earlier ones.
pub fn mark_damaged(directory: &Path, Incarnation(of): Incarnation) -> Result<(), StorageError> {
    let text = format!(
        "{of} {DAMAGED}\nThe data in this directory is damaged. The node is setting it aside."
    );
    write_marker(directory, &text).map_err(io_error)
}

fn write_marker(directory: &Path, text: &str) -> io::Result<()> {
    // Write and rename, because startup treats an incomplete marker as damage.
    let temporary = directory.join(format!("{MARKER_FILE}.new"));
    let mut file = File::create(&temporary)?;
    writeln!(file, "{text}")?;
    file.sync_all()?;
    fs::rename(temporary, directory.join(MARKER_FILE))?;
    hovercraft_platform::file::sync_directory(directory)
}

/// Reads the marker in `directory`, if there is one.
pub fn read(directory: &Path) -> Result<Option<Mark>, StorageError> {
    let bytes = match fs::read(directory.join(MARKER_FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => bytes.map_err(io_error)?,
    };

    let damaged = || {
        StorageError::Damaged(format!(
            "{} cannot be read",
            directory.join(MARKER_FILE).display()
        ))
    };
    parse_mark(&String::from_utf8_lossy(&bytes))
        .map(Some)
        .ok_or_else(damaged)
}

/// Parses the first line of a marker: `INCARNATION damaged`, `INCARNATION unsynced`,
/// `INCARNATION WITNESS superseded` or `INCARNATION WITNESS BATCH`.
fn parse_mark(text: &str) -> Option<Mark> {
    let mut fields = text.lines().next()?.split(' ');
    let incarnation = Incarnation(fields.next()?.parse().ok()?);
    let by = match fields.next()? {
        DAMAGED => return Some(Mark::damaged(incarnation)),
        UNSYNCED => return Some(Mark::stale(incarnation, StaleStore::Unsynced)),
        witness => NodeId(witness.parse().ok()?),
    };

    let proof = match fields.next()? {
        SUPERSEDED => StaleStore::Superseded { by },
        stored => StaleStore::RolledBack {
            by,
            stored: stored.parse().ok()?,
        },
    };
    Some(Mark::stale(incarnation, proof))
}

/// Removes the marker from `directory`.
pub fn remove(directory: &Path) -> io::Result<()> {
    fs::remove_file(directory.join(MARKER_FILE))?;
    hovercraft_platform::file::sync_directory(directory)
}

/// Moves the node's data into a new subdirectory named after incarnation `of`, and returns its
/// path.
pub fn set_aside(
    directory: &Path,
    of: Incarnation,
    safety: Safety,
) -> Result<PathBuf, StorageError> {
    let mut names = data_in(directory)?;
    // Move the manifest first, so that the remains of an interrupted move don't count as a store.
    names.sort_by_key(|name| name != hovercraft_storage::directory::MANIFEST);

    let path_for_attempt = |attempt: u32| {
        directory.join(format!(
            "{SET_ASIDE_PREFIX}{}{}",
            of.0,
            "-again".repeat(attempt as usize)
        ))
    };
    // An earlier attempt may have been interrupted.
    let aside = (0..)
        .map(path_for_attempt)
        .find(|path| !path.exists())
        .expect("there is always another name");

    create_directory(&aside, safety)?;
    for name in names {
        fs::rename(directory.join(&name), aside.join(&name)).map_err(io_error)?;
    }
    sync_directory(&aside)?;
    sync_directory(directory)?;
    Ok(aside)
}

const SET_ASIDE_PREFIX: &str = hovercraft_storage::directory::STALE_STORE;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_read_back_and_the_data_is_kept_aside() {
        let directory = std::env::temp_dir().join(format!(
            "hovercraft-stale-store-{:016x}",
            hovercraft_platform::entropy::random_u64()
        ));
        fs::create_dir(&directory).unwrap();
        assert_eq!(read(&directory), Ok(None));

        for proof in [
            StaleStore::RolledBack {
                by: NodeId(3),
                stored: 40,
            },
            StaleStore::Superseded { by: NodeId(3) },
            StaleStore::Unsynced,
        ] {
            mark_stale(&directory, MemberId::new(NodeId(1), Incarnation(2)), proof).unwrap();
            assert_eq!(
                read(&directory),
                Ok(Some(Mark::stale(Incarnation(2), proof)))
            );
        }

        mark_damaged(&directory, Incarnation(2)).unwrap();
        assert_eq!(read(&directory), Ok(Some(Mark::damaged(Incarnation(2)))));

        for content in ["first", "second"] {
            fs::write(directory.join("registers"), content).unwrap();
            let aside = set_aside(&directory, Incarnation(2), Safety::Written).unwrap();
            assert_eq!(
                fs::read_to_string(aside.join("registers")).unwrap(),
                content
            );
            assert_eq!(
                data_in(&directory),
                Ok(Vec::new()),
                "what is aside is no data"
            );
        }

        remove(&directory).unwrap();
        assert_eq!(read(&directory), Ok(None));
        fs::write(directory.join(MARKER_FILE), "1 2").unwrap();
        assert!(matches!(read(&directory), Err(StorageError::Damaged(_))));
        fs::remove_dir_all(&directory).unwrap();
    }
}
