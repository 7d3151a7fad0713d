//! The [`file_system`](hovercraft_core::file_system) traits on a simulated disk.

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

pub(super) const DATABASE_FILE: &str = "db";

/// One process's view of the disk. Every call fails once that process has ended.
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

    fn apply_change<T>(
        &self,
        change: Change,
        apply: impl FnOnce(&mut Machine) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut machine = self.shared.lock_for_change();
        machine.inject_faults(self.number, change)?;
        apply(&mut machine)
    }

    fn find(&self, path: &Path) -> io::Result<Inode> {
        self.read(|machine| machine.tree().find(path))
    }

    fn create(&self, path: &Path, item: Item) -> io::Result<Inode> {
        self.apply_change(Change::Allocate, |machine| {
            machine.tree().create(path, item)
        })
    }

    fn find_or_create(&self, path: &Path, item: Item) -> io::Result<Inode> {
        self.find(path).or_else(|_| self.create(path, item))
    }

    fn open_handle(&self, inode: Inode) -> Handle {
        self.shared.lock().open_handle(inode);
        Handle {
            process: self.clone(),
            inode,
        }
    }
}

impl FileSystem for Process {
    fn kind(&self, path: &Path) -> Option<Kind> {
        let kind = self.read(|machine| {
            let inode = machine.tree().find(path)?;
            Ok(match machine.tree().item(inode) {
                Item::Directory => Kind::Directory,
                Item::File(_) | Item::Database(_) => Kind::File,
            })
        });
        kind.ok()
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
        Ok(Box::new(self.open_handle(inode?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.apply_change(Change::Other, |machine| {
            machine.tree().rename(from, Some(to))
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.apply_change(Change::Other, |machine| machine.tree().rename(path, None))
    }

    fn space(&self, _: &Path) -> Option<DiskSpace> {
        self.shared.lock().space()
    }

    fn create_directory(&self, path: &Path) -> Result<(), StorageError> {
        self.find_or_create(path, Item::Directory)
            .map_err(io_error)?;
        // Fails if the path already existed as a file.
        self.list(path).map_err(io_error)?;
        Ok(())
    }

    fn sync_directory(&self, path: &Path) -> Result<(), StorageError> {
        self.apply_change(Change::Other, |machine| {
            machine.tree().sync_directory(path)?;
            machine.drop_unreachable();
            Ok(())
        })
        .map_err(io_error)
    }

    fn check_trusted(&self, _: &Path) -> Result<(), StorageError> {
        Ok(())
    }

    fn lock(&self, directory: &Path) -> Result<Box<dyn Debug + Send>, StorageError> {
        let inode = self.find(directory).map_err(io_error)?;
        match self.shared.lock().lock_directory(inode) {
            Some(lock) => Ok(Box::new(lock)),
            None => Err(StorageError::InUse(directory.to_owned())),
        }
    }

    fn open_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError> {
        self.create_directory(directory)?;
        let empty = Item::Database(Values::default());
        let inode = self
            .find_or_create(&directory.join(DATABASE_FILE), empty)
            .map_err(io_error)?;
        Ok(Arc::new(self.open_handle(inode)))
    }

    fn copy_database(&self, directory: &Path) -> Result<Arc<dyn Database>, StorageError> {
        let values = match self.find(&directory.join(DATABASE_FILE)) {
            Ok(inode) => self
                .read(|machine| machine.tree().values(inode).cloned())
                .map_err(io_error)?,
            Err(error) if error.kind() == ErrorKind::NotFound => Values::default(),
            Err(error) => return Err(io_error(error)),
        };

        let scratch = Self::current(&Shared::new(0));
        let path = Path::new("/").join(DATABASE_FILE);
        let inode = scratch
            .create(&path, Item::Database(values))
            .map_err(io_error)?;
        Ok(Arc::new(scratch.open_handle(inode)))
    }

    fn kernel_boot_id(&self) -> Option<String> {
        Some(self.shared.lock().boots().to_string())
    }

    fn spawn(&self, job: Box<dyn FnOnce() + Send>) -> io::Result<Box<dyn Background>> {
        Ok(self.shared.spawn(job))
    }
}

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
            .close_handle(self.process.number, self.inode);
    }
}

impl File for Handle {
    fn size(&self) -> io::Result<u64> {
        self.process
            .read(|machine| Ok(machine.tree().contents(self.inode)?.bytes().len() as u64))
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.process.read(|machine| {
            let contents = machine.tree().contents(self.inode)?;
            if !contents.is_readable(offset as usize..offset as usize + buffer.len()) {
                return Err(io::Error::other("a bad sector"));
            }
            let rest = contents.bytes().get(offset as usize..).unwrap_or_default();
            buffer.copy_from_slice(rest.get(..buffer.len()).ok_or(ErrorKind::UnexpectedEof)?);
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
            machine.tree().contents(self.inode)?.drop_cache(offsets);
            Ok(())
        });
    }
}

impl Database for Handle {
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, StorageError> {
        self.process
            .read(|machine| Ok(machine.tree().values(self.inode)?.get(key)))
            .map_err(io_error)
    }

    fn put(&self, values: &[(&str, Vec<u8>)]) -> Result<(), StorageError> {
        let put = |machine: &mut Machine| {
            machine.tree().values(self.inode)?.put(values);
            Ok(())
        };
        self.process
            .apply_change(Change::Overwrite, put)
            .map_err(io_error)
    }

    fn sync(&self) -> Result<(), StorageError> {
        let sync = |machine: &mut Machine| {
            machine.tree().values(self.inode)?.sync();
            Ok(())
        };
        self.process
            .apply_change(Change::Other, sync)
            .map_err(io_error)
    }
}
