//! Remembers where the members are, because the configuration may name none of them any more.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use hovercraft_core::file_system::{Access, Files};
use hovercraft_core::storage::{StorageError, io_error_at};
use hovercraft_storage::Safety;
use hovercraft_storage::directory::create_directory;
use r2p2::Address;

const NAME: &str = ".members";
const TEMPORARY_NAME: &str = ".members.part";
const FILE_LEN_MAX: u64 = 16 << 10;

/// The members' `requests` addresses, stored one per line. They are only hints, since nodes must
/// still authenticate themselves, so a missing or damaged file is ignored.
#[derive(Debug)]
pub(super) struct Roster {
    files: Files,
    directory: PathBuf,
    addresses: Vec<Address>,
}

impl Roster {
    pub(super) fn load(files: &Files, directory: &Path) -> Self {
        let mut roster = Self {
            files: Arc::clone(files),
            directory: directory.to_owned(),
            addresses: Vec::new(),
        };
        roster.addresses = roster.read().unwrap_or_default();
        roster
    }

    pub(super) fn addresses(&self) -> &[Address] {
        &self.addresses
    }

    pub(super) fn update(&mut self, mut addresses: Vec<Address>) {
        addresses.sort();
        self.addresses = addresses;
        if self.read().as_ref() != Some(&self.addresses)
            && let Err(error) = self.write()
        {
            tracing::warn!(
                error = error.detail(),
                "cannot save the members' addresses; check that the configuration lists a member"
            );
        }
    }

    fn read(&self) -> Option<Vec<Address>> {
        let file = self
            .files
            .open(&self.directory.join(NAME), Access::Read)
            .ok()?;
        let mut bytes = vec![0; file.size().ok()?.min(FILE_LEN_MAX) as usize];
        file.read_exact_at(&mut bytes, 0).ok()?;
        let text = String::from_utf8(bytes).ok()?;
        text.lines().map(|line| line.parse().ok()).collect()
    }

    fn write(&self) -> Result<(), StorageError> {
        if self.files.kind(&self.directory).is_none() {
            create_directory(&self.files, &self.directory, Safety::Synced)?;
        }

        let lines: Vec<_> = self.addresses.iter().map(Address::to_string).collect();
        let [path, unfinished] = [NAME, TEMPORARY_NAME].map(|name| self.directory.join(name));
        let write = || {
            let file = self.files.open(&unfinished, Access::Replace)?;
            file.write_all_at(lines.join("\n").as_bytes(), 0)?;
            file.sync_all()?;
            self.files.rename(&unfinished, &path)
        };
        write().map_err(|error| io_error_at(&path, error))?;
        self.files.sync_directory(&self.directory)
    }
}
