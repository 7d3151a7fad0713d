//! The traits of [`file_system`](hovercraft_core::file_system) for one process on a simulated disk.

use std::fmt::Debug;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use hovercraft_core::file_system::{Access, Background, Database, File, FileSystem, Kind};
use hovercraft_core::storage::{DiskSpace, StorageError, io_error};

use super::contents::{Contents, Values};
use super::machine::{Change, Machine, Shared};
use super::tree::{Inode, Item};

/// Name of the file of a database in its directory.
const DATABASE_FILE: &str = "db";

/// The file system as one process sees it. All calls fail once that process has ended.
#[derive(Clone, Debug)]
pub(super) struct Process {
    shared: Shared,
    number: u64,
}

impl Process {
    pub(super) fn current(shared: &Shared) -> Self {
        Self {
            shared: shared.clone(),
            number: shared.lock().process(),
        }
    }

    fn read<T>(&self, read: impl FnOnce(&mut Machine) -> io::Result<T>) -> io::Result<T> {
        let mut machine = self.shared.lock();
        machine.check_alive(self.number)?;
        read(&mut machine)
    }

    fn change<T>(
        &self,
        change: Change,
        make: impl FnOnce(&mut Machine) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut machine = self.shared.lock_for_change();
        machine.admit(self.number, change)?;
        make(&mut machine)
    }

    fn find(&self, path: &Path) -> io::Result<Inode> {
        self.read(|machine| machine.tree().find(path))
    }

    fn create(&self, path: &Path, item: Item) -> io::Result<Inode> {
        self.change(Change::Allocate, |machine| {
            machine.tree().create(path, item)
        })
    }

    fn find_or_create(&self, path: &Path, item: Item) -> io::Result<Inode> {
        self.find(path).or_else(|_| self.create(path, item))
    }

    fn handle(&self, inode: Inode) -> Handle {
        self.shared.lock().open(inode);
        Handle {
            process: self.clone(),
            inode,
        }
    }
}

fn converted<T>(result: io::Result<T>) -> Result<T, StorageError> {
    result.map_err(io_error)
}

impl FileSystem for Process {
    fn kind(&self, path: &Path) -> Option<Kind> {
        let is_directory = self.read(|machine| {
            let inode = machine.tree().find(path)?;
            Ok(matches!(machine.tree().item(inode), Item::Directory))
        });
        is_directory.ok().map(|is_directory| {
            if is_directory {
                Kind::Directory
            } else {
                Kind::File
            }
        })
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        self.read(|machine| machine.tree().list(directory))
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn File>> {
        let empty = Item::File(Contents::default());
        let inode = match access {
            Access::Read => self.find(path),
            Access::Write => self.find_or_create(path, empty),
            Access::Replace => self.create(path, empty),
        };
        Ok(Box::new(self.handle(inode?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(Change::Other, |machine| {
            machine.tree().rename(from, Some(to))
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.change(Change::Other, |machine| machine.tree().rename(path, None))
    }

    fn space(&self, _: &Path) -> Option<DiskSpace> {
        self.shared.lock().room()
    }

    fn create_directory(&self, path: &Path) -> Result<(), StorageError> {
        converted(
            self.find_or_create(path, Item::Directory)
                .and_then(|_| self.list(path)),
        )
        .map(drop)
    }

    fn sync_directory(&self, path: &Path) -> Result<(), StorageError> {
        converted(self.change(Change::Other, |machine| {
            machine.tree().sync_directory(path).map(|()| machine.free())
        }))
    }

    /// Always succeeds, because a simulated machine has no other users.
    fn check_trusted(&self, _: &Path) -> Result<(), StorageError> {
        Ok(())
    }

    fn lock(&self, directory: &Path) -> Result<Box<dyn Debug + Send>, StorageError> {
        let inode = converted(self.find(directory))?;
        let lock = self.shared.lock().lock_directory(inode);
        Ok(Box::new(lock.ok_or_else(|| {
            StorageError::InUse(directory.to_owned())
        })?))
    }

    fn open_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError> {
        self.create_directory(directory)?;
        let inode = self.find_or_create(
            &directory.join(DATABASE_FILE),
            Item::Database(Values::default()),
        );
        Ok(Arc::new(self.handle(converted(inode)?)))
    }

    fn copy_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError> {
        let values = match self.find(&directory.join(DATABASE_FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Values::default()),
            found => {
                found.and_then(|inode| self.read(|machine| machine.tree().values(inode).cloned()))
            }
        };
        let scratch = Self::current(&Shared::new(0));
        let inode = scratch.create(
            &Path::new("/").join(DATABASE_FILE),
            Item::Database(converted(values)?),
        );
        Ok(Arc::new(scratch.handle(converted(inode)?)))
    }

    fn spawn(&self, job: Box<dyn FnOnce() + Send>) -> io::Result<Box<dyn Background>> {
        Ok(self.shared.spawn(job))
    }
}

/// An open file or database.
#[derive(Debug)]
struct Handle {
    process: Process,
    inode: Inode,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.process
            .shared
            .lock()
            .close(self.process.number, self.inode);
    }
}

impl File for Handle {
    fn size(&self) -> io::Result<u64> {
        self.process
            .read(|machine| Ok(machine.tree().contents(self.inode)?.bytes().len() as u64))
    }

    fn read_exact_at(&self, to: &mut [u8], at: u64) -> io::Result<()> {
        self.process.read(|machine| {
            let contents = machine.tree().contents(self.inode)?;
            if !contents.is_readable(at as usize..at as usize + to.len()) {
                return Err(io::Error::other("a bad sector"));
            }
            let rest = contents.bytes().get(at as usize..).unwrap_or_default();
            to.copy_from_slice(rest.get(..to.len()).ok_or(ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn write_all_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.process
            .shared
            .lock_for_change()
            .write(self.process.number, self.inode, bytes, at)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.process
            .shared
            .lock_for_change()
            .sync_file(self.process.number, self.inode)
    }

    fn bypass_cache(&self, offsets: Range<u64>) {
        let offsets = offsets.start as usize..offsets.end as usize;
        _ = self.process.read(|machine| {
            machine
                .tree()
                .contents(self.inode)
                .map(|file| file.drop_cache(offsets))
        });
    }
}

impl Database for Handle {
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, StorageError> {
        converted(
            self.process
                .read(|machine| Ok(machine.tree().values(self.inode)?.get(key))),
        )
    }

    fn put(&self, values: &[(&str, Vec<u8>)]) -> Result<(), StorageError> {
        let put = |machine: &mut Machine| {
            machine
                .tree()
                .values(self.inode)
                .map(|database| database.put(values))
        };
        converted(self.process.change(Change::Overwrite, put))
    }

    fn sync(&self) -> Result<(), StorageError> {
        converted(self.process.change(Change::Other, |machine| {
            machine.tree().values(self.inode).map(Values::sync)
        }))
    }
}
