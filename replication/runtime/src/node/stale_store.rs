//! The marker file that flags a node's data as damaged, or as stale: reverted to an earlier state
//! (docs/internals/protocol/restart.md).
//!
//! For stale data, the other members have proved that the node had stored more than its data
//! contains. The file keeps this knowledge over a restart, because the members that know of the
//! later data may not run by then. It is removed when the node has joined as a new member, or when
//! an operator has let it continue from the stale data.
//!
//! Damaged data is marked only while the node sets it aside. The marker keeps the next process from
//! using the files that a crash has left.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use hovercraft_core::config::StaleStore;
use hovercraft_core::id::{Incarnation, MemberId, NodeId};
use hovercraft_core::node::Node;
use hovercraft_core::storage::{StorageError, io_error};

use crate::storage::{Safety, create_directory, data_in, sync_directory};

/// Name of the marker file that flags a node's data directory as stale or damaged. The file is
/// hidden, so that it does not count as data of the node.
const MARK: &str = ".old-copy";

/// The word written to a marker file in the node's data directory to flag the data as damaged. If
/// the data is outdated instead, the evidence for that takes the place of this word.
const DAMAGED: &str = "damaged";

/// Takes the place of the batch number if the evidence is [`StaleStore::Superseded`].
const SUPERSEDED: &str = "superseded";

/// Keeps a marker file in a running node's data directory while the node core knows that the data
/// is stale (has returned to an earlier state).
pub(crate) struct StaleStoreMark {
    /// The node's data directory; `None` if it has none.
    directory: Option<PathBuf>,
    written: Option<StaleStore>,
}

impl StaleStoreMark {
    /// Creates the handle for the marker file in `directory`, which says that the node's data is
    /// outdated or damaged. The file already exists if `stale_store` is set.
    pub(crate) fn new(directory: Option<PathBuf>, stale_store: Option<StaleStore>) -> Self {
        Self {
            directory,
            written: stale_store,
        }
    }

    /// Keeps the marker file for stale data in sync with `node`. Creates the file when the node
    /// learns that its data directory has reverted to an earlier state. Removes the file once an
    /// operator has accepted that data.
    pub(crate) fn follow(&mut self, node: &Node) {
        let stale_store = node.stale_store();
        let Some(directory) = self
            .directory
            .as_deref()
            .filter(|_| stale_store != self.written)
        else {
            return;
        };
        self.written = stale_store;
        let changed = match stale_store {
            Some(stale_store) => set(directory, node.me(), stale_store),
            None => remove(directory),
        };
        if let Err(error) = changed {
            tracing::warn!(node = %node.me().node(), %error, "cannot write to {}", directory.join(MARK).display());
        }
    }
}

fn set(directory: &Path, me: MemberId, proof: StaleStore) -> io::Result<()> {
    let (evidence, finding) = match proof {
        StaleStore::RolledBack { stored, .. } => {
            (stored.to_string(), format!("had stored batch {stored}"))
        }
        StaleStore::Superseded { .. } => (SUPERSEDED.to_owned(), "has a successor".to_owned()),
    };
    let by = proof.witness();
    let text = format!(
        "{} {} {evidence}\nThe store in this directory is stale: node {by} knows that {me:?} \
         {finding}. The node joins its group as a new member, and keeps this data aside.",
        me.incarnation().0,
        by.0,
    );
    write(directory, &text)
}

/// Writes a marker file that flags the data in `directory` as damaged. The marker applies to the
/// generation (incarnation) `of` of the node's storage, and to all earlier generations.
pub fn set_damaged(directory: &Path, Incarnation(of): Incarnation) -> Result<(), StorageError> {
    let text = format!(
        "{of} {DAMAGED}\nThe data in this directory is damaged. The node is setting it aside."
    );
    write(directory, &text).map_err(io_error)
}

fn write(directory: &Path, text: &str) -> io::Result<()> {
    // A start takes an incomplete mark for damage, so the file gets its name last.
    let new = directory.join(format!("{MARK}.new"));
    let mut file = File::create(&new)?;
    writeln!(file, "{text}")?;
    file.sync_all()?;
    fs::rename(new, directory.join(MARK))?;
    File::open(directory)?.sync_all()
}

/// Reads the file that marks the data in `directory` as stale (rolled back to an earlier state) or
/// damaged. `None` if there is no such file. Otherwise returns the data's incarnation, which
/// numbers the node's successive stores, and another member's proof that the data is stale. Damaged
/// data has no proof.
pub fn read(directory: &Path) -> Result<Option<(Incarnation, Option<StaleStore>)>, StorageError> {
    let bytes = match fs::read(directory.join(MARK)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => bytes.map_err(io_error)?,
    };
    let text = String::from_utf8_lossy(&bytes);
    let parse = || {
        let mut numbers = text.lines().next()?.split(' ');
        let incarnation = Incarnation(numbers.next()?.parse().ok()?);
        let proof = match numbers.next()? {
            DAMAGED => None,
            by => {
                let by = NodeId(by.parse().ok()?);
                Some(match numbers.next()? {
                    SUPERSEDED => StaleStore::Superseded { by },
                    stored => StaleStore::RolledBack {
                        by,
                        stored: stored.parse().ok()?,
                    },
                })
            }
        };
        Some((incarnation, proof))
    };
    let damaged =
        || StorageError::Damaged(format!("{} cannot be read", directory.join(MARK).display()));
    parse().map(Some).ok_or_else(damaged)
}

/// Removes the marker file that flags the data in `directory` as stale or damaged.
pub fn remove(directory: &Path) -> io::Result<()> {
    fs::remove_file(directory.join(MARK))?;
    File::open(directory)?.sync_all()
}

/// Moves the node's data into a new subdirectory where nothing uses it, and returns the path of
/// that subdirectory. The subdirectory is named after `of`, the generation number of the data.
pub fn set_aside(
    directory: &Path,
    of: Incarnation,
    safety: Safety,
) -> Result<PathBuf, StorageError> {
    let mut names = data_in(directory)?;
    // Without its manifest, the rest of an interrupted move does not count as a store.
    names.sort_by_key(|name| name != hovercraft_storage::directory::MANIFEST);
    let aside = |attempt: u32| {
        directory.join(format!(
            "{ASIDE}{}{}",
            of.0,
            "-again".repeat(attempt as usize)
        ))
    };
    // An earlier attempt may have been interrupted.
    let aside = (0..)
        .map(aside)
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

/// Name prefix of the directories into which a node moves its data when that data has turned out to
/// be outdated or damaged.
const ASIDE: &str = hovercraft_storage::directory::STALE_STORE;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_read_back_and_the_data_is_kept_aside() {
        let directory = std::env::temp_dir().join(format!(
            "hovercraft-stale-store-{:016x}",
            hovercraft_platform::entropy::draw()
        ));
        fs::create_dir(&directory).unwrap();
        assert_eq!(read(&directory), Ok(None));
        for proof in [
            StaleStore::RolledBack {
                by: NodeId(3),
                stored: 40,
            },
            StaleStore::Superseded { by: NodeId(3) },
        ] {
            set(&directory, MemberId::new(NodeId(1), Incarnation(2)), proof).unwrap();
            assert_eq!(read(&directory), Ok(Some((Incarnation(2), Some(proof)))));
        }
        set_damaged(&directory, Incarnation(2)).unwrap();
        assert_eq!(read(&directory), Ok(Some((Incarnation(2), None))));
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
        fs::write(directory.join(MARK), "1 2").unwrap();
        assert!(matches!(read(&directory), Err(StorageError::Damaged(_))));
        fs::remove_dir_all(&directory).unwrap();
    }
}
