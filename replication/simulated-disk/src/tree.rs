//! Visible and durable directory entries.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Component, Path};

use rand::RngExt;
use rand::rngs::SmallRng;

use super::contents::{Contents, Values};
use super::faults::Loss;

pub(super) type Inode = u64;
/// A parent directory and a name within it.
type Name = (Inode, String);

const ROOT: Inode = 0;

#[derive(Clone, Debug)]
pub(super) enum Item {
    Directory,
    File(Contents),
    Database(Values),
}

#[derive(Clone, Debug)]
struct Change {
    inode: Inode,
    from: Option<Name>,
    to: Option<Name>,
}

impl Change {
    /// No-op if an earlier change that this one depends on was lost.
    fn apply(&self, names: &mut BTreeMap<Name, Inode>) {
        if let Some(from) = &self.from {
            if names.get(from) != Some(&self.inode) {
                return;
            }
            names.remove(from);
        }
        if let Some(to) = &self.to {
            names.insert(to.clone(), self.inode);
        }
    }

    fn names(&self) -> impl Iterator<Item = &Name> {
        self.from.iter().chain(&self.to)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Tree {
    items: BTreeMap<Inode, Item>,
    next_inode: Inode,
    names: BTreeMap<Name, Inode>,
    durable: BTreeMap<Name, Inode>,
    /// The changes from `durable` to `names`, in order.
    unsynced: Vec<Change>,
}

impl Tree {
    pub(super) fn new() -> Self {
        Self {
            items: BTreeMap::from([(ROOT, Item::Directory)]),
            next_inode: ROOT + 1,
            names: BTreeMap::new(),
            durable: BTreeMap::new(),
            unsynced: Vec::new(),
        }
    }

    pub(super) fn find(&self, path: &Path) -> io::Result<Inode> {
        let mut inode = ROOT;
        for component in path.components() {
            if let Component::Normal(name) = component {
                let name = (inode, name.to_string_lossy().into_owned());
                inode = *self.names.get(&name).ok_or(ErrorKind::NotFound)?;
            }
        }
        Ok(inode)
    }

    pub(super) fn item(&mut self, inode: Inode) -> &mut Item {
        self.items
            .get_mut(&inode)
            .expect("an inode exists while it has a name or is open")
    }

    pub(super) fn contents(&mut self, inode: Inode) -> io::Result<&mut Contents> {
        if let Item::File(contents) = self.item(inode) {
            Ok(contents)
        } else {
            Err(ErrorKind::IsADirectory.into())
        }
    }

    pub(super) fn values(&mut self, inode: Inode) -> io::Result<&mut Values> {
        if let Item::Database(values) = self.item(inode) {
            Ok(values)
        } else {
            Err(ErrorKind::InvalidData.into())
        }
    }

    pub(super) fn all_contents(&mut self) -> impl Iterator<Item = &mut Contents> {
        self.items.values_mut().filter_map(|item| {
            if let Item::File(contents) = item {
                Some(contents)
            } else {
                None
            }
        })
    }

    pub(super) fn sizes(&self) -> impl Iterator<Item = (&str, u64)> {
        self.names
            .iter()
            .filter_map(|((_, name), inode)| match &self.items[inode] {
                Item::File(contents) => Some((&name[..], contents.bytes().len() as u64)),
                Item::Directory | Item::Database(_) => None,
            })
    }

    pub(super) fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let directory = self.find_directory(path)?;
        Ok(self
            .names
            .keys()
            .filter(|(parent, _)| *parent == directory)
            .map(|(_, name)| name.clone())
            .collect())
    }

    pub(super) fn create(&mut self, path: &Path, item: Item) -> io::Result<Inode> {
        let inode = self.next_inode;
        let to = self.resolve_name(path)?;
        self.next_inode += 1;
        self.items.insert(inode, item);
        self.record_change(Change {
            inode,
            from: None,
            to: Some(to),
        });
        Ok(inode)
    }

    /// Unlinks `from` if `to` is `None`.
    pub(super) fn rename(&mut self, from: &Path, to: Option<&Path>) -> io::Result<()> {
        let to = to.map(|to| self.resolve_name(to)).transpose()?;
        self.record_change(Change {
            inode: self.find(from)?,
            from: Some(self.resolve_name(from)?),
            to,
        });
        Ok(())
    }

    /// Persists a directory's changes, along with the earlier ones they depend on.
    pub(super) fn sync_directory(&mut self, path: &Path) -> io::Result<()> {
        let directory = self.find_directory(path)?;

        // Walk backwards, so that each change pulls in earlier ones to the same names.
        let mut needed_names = BTreeSet::new();
        let (mut persisted, pending): (Vec<Change>, Vec<Change>) =
            self.unsynced.drain(..).rev().partition(|change| {
                let should_persist = change
                    .names()
                    .any(|name| name.0 == directory || needed_names.contains(name));
                if should_persist {
                    needed_names.extend(change.names().cloned());
                }
                should_persist
            });

        while let Some(change) = persisted.pop() {
            change.apply(&mut self.durable);
        }
        self.unsynced.extend(pending.into_iter().rev());
        Ok(())
    }

    pub(super) fn lose_power(&mut self, loss: Loss, rng: &mut SmallRng) {
        for change in self.unsynced.drain(..) {
            if loss == Loss::Random && rng.random() {
                change.apply(&mut self.durable);
            }
        }
        self.names.clone_from(&self.durable);
        self.drop_unreachable(&BTreeMap::new());

        for item in self.items.values_mut() {
            match item {
                Item::Directory => {}
                Item::File(contents) => contents.lose_power(loss, rng),
                Item::Database(values) => values.lose_power(loss, rng),
            }
        }
    }

    pub(super) fn write_back(&mut self) {
        for change in self.unsynced.drain(..) {
            change.apply(&mut self.durable);
        }

        for item in self.items.values_mut() {
            match item {
                Item::Directory => {}
                Item::File(contents) => contents.sync(),
                Item::Database(values) => values.sync(),
            }
        }
    }

    pub(super) fn drop_unreachable(&mut self, open: &BTreeMap<Inode, usize>) {
        let changed = self.unsynced.iter().map(|change| &change.inode);
        let used: BTreeSet<&Inode> = self
            .durable
            .values()
            .chain(changed)
            .chain(open.keys())
            .chain([&ROOT])
            .collect();
        self.items.retain(|inode, _| used.contains(inode));
    }

    fn find_directory(&self, path: &Path) -> io::Result<Inode> {
        let inode = self.find(path)?;
        if matches!(self.items[&inode], Item::Directory) {
            Ok(inode)
        } else {
            Err(ErrorKind::NotADirectory.into())
        }
    }

    fn resolve_name(&self, path: &Path) -> io::Result<Name> {
        let (parent, name) = path
            .parent()
            .zip(path.file_name())
            .ok_or(ErrorKind::InvalidInput)?;
        Ok((
            self.find_directory(parent)?,
            name.to_string_lossy().into_owned(),
        ))
    }

    fn record_change(&mut self, change: Change) {
        change.apply(&mut self.names);
        self.unsynced.push(change);
    }
}
