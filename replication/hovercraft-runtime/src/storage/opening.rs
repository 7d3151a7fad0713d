//! Creating, opening and loading a store.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use hovercraft_core::id::{GroupId, MemberId, NodeId};
use hovercraft_core::membership::Membership;
use hovercraft_core::storage::{StorageError, Stored, io_error};

use super::directory::{
    create_directory, lock, names_in, parent, registers_path, remove_segment, segment_path, segments_in, sync_directory,
};
use super::identity::Identity;
use super::record::{self, SEGMENT_HEADER_LEN, SegmentHeader};
use super::registers::{LOG_FILE, Register, Registers, ScratchCopy};
use super::replay::Replay;
use super::segment::{self, Segment};
use super::terms::Terms;
use super::{DiskStorage, FIRST_SEGMENT, Safety, SealedSegment};
use crate::system::entropy;

/// The state in which the last process has left the journal.
struct JournalEnd {
    /// Salt of the last segment, and the offset after its last complete batch.
    salt: u64,
    at: u64,
    /// Whether an incomplete batch follows.
    is_torn: bool,
    /// Value of [`Register::Safe`].
    safe: u64,
    /// Segments whose files are left over.
    unregistered: Vec<u64>,
}

impl DiskStorage {
    /// Opens the store of `node` in `path`. Returns `None` if the directory is empty or missing.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn open(path: &Path, group: GroupId, node: NodeId, safety: Safety) -> Result<Option<Self>, StorageError> {
        Self::open_with(path, group, node, safety, |registers| Registers::open(registers, safety))
    }

    /// Reads the store of `node` in `path` with the checks of [`open`](Self::open) and of loading
    /// it, but changes none of its files.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn inspect(path: &Path, group: GroupId, node: NodeId) -> Result<Option<(Identity, Stored)>, StorageError> {
        let scratch = ScratchCopy::default();
        let of_copy = |registers: &Path| Registers::open(scratch.fill(registers)?, Safety::Written);
        let Some(mut store) = Self::open_with(path, group, node, Safety::Written, of_copy)? else { return Ok(None) };
        let (stored, _) = store.read_journal()?;
        Ok(Some((store.identity.clone(), stored)))
    }

    fn open_with(
        path: &Path,
        group: GroupId,
        node: NodeId,
        safety: Safety,
        open_registers: impl FnOnce(&Path) -> Result<Registers, StorageError>,
    ) -> Result<Option<Self>, StorageError> {
        if names_in(path)?.is_empty() {
            return Ok(None);
        }
        let (has_registers, segments) = (registers_path(path).exists(), segments_in(path)?);
        if !has_registers && segments.is_empty() {
            let old = old_version(path)?;
            return Err(old.map_or(StorageError::NotAStore(path.to_owned()), |found| StorageError::Version {
                found,
                known: record::VERSION,
            }));
        }
        let lock = lock(path)?;
        if has_registers {
            let registers = open_registers(&registers_path(path))?;
            if let Some(identity) = registers.identity()? {
                check_owner(path, &identity, group, node)?;
                return Ok(Some(Self::new(path, safety, identity, registers, lock)));
            }
        }
        // The store has no identity, so a process died while it created it. Then the journal can
        // contain nothing but the header and first batch of the first segment.
        let is_incomplete = segments.is_empty()
            || segments == [FIRST_SEGMENT] && !is_used(&segment_path(path, FIRST_SEGMENT), FIRST_SEGMENT, None)?;
        if has_registers && is_incomplete {
            Ok(None)
        } else {
            Err(StorageError::Damaged("the store's registers, which contain its identity, are missing".to_owned()))
        }
    }

    /// Creates a store in the empty directory `path`, for a member whose log begins with this
    /// membership.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn create(
        path: &Path,
        group: GroupId,
        member: MemberId,
        membership: &Membership,
        safety: Safety,
    ) -> Result<Self, StorageError> {
        create_directory(path, safety)?;
        let lock = lock(path)?;
        let identity = Identity { group, member, boot_id: entropy::draw(), membership: Some(membership.clone()) };
        // The store exists once the registers contain its identity.
        let registers = Registers::open(&registers_path(path), safety)?;
        segments_in(path)?.into_iter().try_for_each(|number| remove_segment(path, number))?;
        let mut store = Self::new(path, safety, identity, registers, lock);
        let mut current = store.new_segment(FIRST_SEGMENT, None)?;
        current.make_safe()?;
        sync_directory(path)?;
        let numbers = [(Register::First, FIRST_SEGMENT), (Register::Last, FIRST_SEGMENT), (Register::Safe, store.next)];
        store.registers.initialize(&store.identity, &numbers)?;
        sync_directory(path)?;
        // An operator may have created the directory just now. The node may lack the permission to
        // open the one above it.
        _ = sync_directory(parent(path));
        Ok(store)
    }

    /// Reads and checks the journal, and changes no file.
    fn read_journal(&mut self) -> Result<(Stored, JournalEnd), StorageError> {
        assert!(self.current.is_none(), "a store is loaded only once");
        let (first, last) = (self.registers.number(Register::First)?, self.registers.number(Register::Last)?);
        let safe = self.registers.number(Register::Safe)?;
        let mut replay = Replay::default();
        let mut bytes = Vec::new();
        let mut current = None;
        for number in first..=last {
            let path = segment_path(&self.path, number);
            read_segment(&path, number, self.safety, &mut bytes)?;
            let header = SegmentHeader::parse(&bytes, number, self.identity.boot_id)?;
            if number > first && header.first != self.next {
                return Err(StorageError::Damaged(format!("batch {} is missing", self.next)));
            }
            replay.start_segment(header.resets_log);
            if header.resets_log {
                self.sealed.iter_mut().for_each(|sealed| sealed.highest = 0);
            }
            let mut highest = 0;
            let end = segment::read(&bytes, &header, &mut |batch| {
                highest = replay.apply(batch)?.max(highest);
                Ok(())
            })?;
            self.next = end.next;
            if number < last {
                self.sealed.push_back(SealedSegment { number, highest });
                continue;
            }
            let is_torn = segment::is_torn(&bytes, &header, end)?;
            if end.next < safe {
                return Err(StorageError::Damaged(format!("batch {} is missing", end.next)));
            }
            current = Some((header.salt, end.at as u64, is_torn));
            self.highest = highest;
        }
        self.number = last;
        let (salt, at, is_torn) =
            current.ok_or_else(|| StorageError::Damaged("the journal has no segments".to_owned()))?;
        let unregistered = self.unregistered(first, last)?;
        Ok((replay.finish()?, JournalEnd { salt, at, is_torn, safe, unregistered }))
    }

    /// Loads the store. After that, it can be written.
    pub(super) fn read_all(&mut self) -> Result<Stored, StorageError> {
        let (stored, JournalEnd { salt, at, is_torn, safe, unregistered }) = self.read_journal()?;
        if is_torn {
            tracing::warn!(
                number = self.next,
                "dropped incompletely written batches at the end of the journal; no node relied on them"
            );
        }
        let current = Segment::resume(&segment_path(&self.path, self.number), salt, at, is_torn, self.safety)?;
        unregistered.into_iter().try_for_each(|number| remove_segment(&self.path, number))?;
        if self.safety == Safety::Synced {
            sync_directory(&self.path)?;
        }
        self.hard_state = stored.hard_state;
        self.boot_ids.clone_from(&stored.boot_ids);
        self.starts.clone_from(&stored.starts);
        (self.batch, self.peers) = (stored.number, stored.peers.clone());
        self.log = Terms::after(stored.base);
        self.log.put(stored.base.0 + 1, stored.records.iter().map(|record| record.term));
        self.safe = self.next;
        if self.safe > safe {
            self.registers.put(Register::Safe, self.safe)?;
        }
        self.known_safe = self.safe;
        self.current = Some(current);
        Ok(stored)
    }

    /// Numbers of the segments that are not in the registers. Those before the first segment were
    /// being removed, and those after the last one were only prepared.
    fn unregistered(&self, first: u64, last: u64) -> Result<Vec<u64>, StorageError> {
        let mut numbers = segments_in(&self.path)?;
        numbers.retain(|number| !(first..=last).contains(number));
        for &number in &numbers {
            let path = segment_path(&self.path, number);
            if number > last && is_used(&path, number, Some(self.identity.boot_id))? {
                return Err(StorageError::Damaged(format!(
                    "segment {number} contains batches, but the registers do not include it"
                )));
            }
        }
        Ok(numbers)
    }
}

/// Reads the file of a segment in the registers and syncs it if the policy requires that.
///
/// The batches of a killed process may be only in the memory of the operating system, but from now
/// on the node relies on them.
fn read_segment(path: &Path, number: u64, safety: Safety, bytes: &mut Vec<u8>) -> Result<(), StorageError> {
    bytes.clear();
    let mut read = || {
        let mut file = File::open(path)?;
        file.read_to_end(bytes)?;
        if safety == Safety::Synced { file.sync_all() } else { Ok(()) }
    };
    read().map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => StorageError::Damaged(format!("segment {number} is missing")),
        _ => io_error(&error),
    })
}

/// Whether a segment that is not in the registers contains more than its first batch. Checks that
/// it belongs to the store with `boot_id`, if that is known.
fn is_used(path: &Path, number: u64, boot_id: Option<u64>) -> Result<bool, StorageError> {
    let bytes = fs::read(path).map_err(|error| io_error(&error))?;
    let boot_id = boot_id.or_else(|| SegmentHeader::boot_id_in(&bytes)).unwrap_or(0);
    let Ok(header) = SegmentHeader::parse(&bytes, number, boot_id) else { return Ok(false) };
    let used = record::find(&bytes[SEGMENT_HEADER_LEN..], header.salt).any(|record| record.number > header.first);
    Ok(used)
}

/// Format of a store that was written before version 3. Its files had other names.
fn old_version(path: &Path) -> Result<Option<u16>, StorageError> {
    let names = names_in(path)?;
    let has = |prefix: &str| names.iter().any(|name| name.starts_with(prefix));
    Ok(if has("journal-") { Some(2) } else { names.iter().any(|name| name == LOG_FILE).then_some(1) })
}

/// Rejects the store of another node or group.
fn check_owner(path: &Path, identity: &Identity, group: GroupId, node: NodeId) -> Result<(), StorageError> {
    if identity.group == group && identity.member.node() == node {
        return Ok(());
    }
    Err(StorageError::Foreign {
        path: path.to_owned(),
        found: identity.member,
        found_group: identity.group.0,
        expected: node,
        expected_group: group.0,
    })
}
