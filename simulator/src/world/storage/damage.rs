//! Damage that disks, file systems and operators do to a node's files.
//!
//! Any [`Effect`] can hit any part of any file. Most of a file is unused or unremarkable, though,
//! so damage is aimed at headers, trailers, votes and recent batches.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};

use hovercraft_core::file_system::PAGE;
use hovercraft_core::snapshot::{CHUNK_LEN, SnapshotInfo, SnapshotStore as _};
use hovercraft_core::storage::{Identity, Stored};
use hovercraft_simulated_disk::SimulatedDisk;
use hovercraft_storage::directory::{MANIFEST, segment_path};
use hovercraft_storage::snapshot_store::{FileSnapshotStore, RECEIVING, SNAPSHOT_SUFFIX};
use hovercraft_storage::{DiskStorage, DiskWal, Safety, StoreConfig};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::data_dir::{DATA_DIR, TRAILER_LEN, snapshot_dir, snapshot_path};
use crate::addresses::first_incarnation;

const ATTEMPTS: u32 = 16;
const SECTOR: usize = 512;
const SEGMENT_HEADER_LEN: usize = 64;
const SNAPSHOT_HEADER_LEN: usize = 40;
/// A snapshot's chunk and its checksum.
const SLOT_LEN: usize = CHUNK_LEN + 8;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Effect {
    FlippedBit,
    Zeros,
    /// The bytes are those of an earlier version of the file.
    LostWrite,
    /// The bytes repeat those from elsewhere in the same directory.
    RepeatedWrite,
    /// The bytes are those of a similar file of another node.
    MisdirectedWrite,
    /// Reads of the page fail.
    BadSector,
    Truncated,
    Missing,
    /// The whole file is an earlier version.
    OlderFile,
    /// The whole file comes from another node's directory.
    ForeignFile,
}

/// The effects on ordinary files, repeated for weight.
const FILE_EFFECTS: [Effect; 16] = {
    use Effect::*;
    [
        FlippedBit,
        FlippedBit,
        FlippedBit,
        FlippedBit,
        Zeros,
        Zeros,
        LostWrite,
        LostWrite,
        RepeatedWrite,
        MisdirectedWrite,
        MisdirectedWrite,
        BadSector,
        Truncated,
        Missing,
        OlderFile,
        ForeignFile,
    ]
};

/// One fault that has hit a file.
#[derive(Debug)]
pub(super) struct Damage {
    path: PathBuf,
    offsets: Range<usize>,
    effect: Effect,
}

impl Damage {
    pub(super) fn effect(&self) -> Effect {
        self.effect
    }

    /// Whether this makes a page unreadable that has any of the file's bytes up to `offset`.
    pub(super) fn hides_up_to(&self, path: &Path, offset: usize) -> bool {
        let page = |offset: usize| offset as u64 / PAGE;
        self.effect == Effect::BadSector
            && self.path == path
            && page(self.offsets.start) <= page(offset)
    }

    pub(super) fn is_in_manifest(&self) -> bool {
        self.path.ends_with(MANIFEST)
    }

    pub(super) fn is_in_segment(&self) -> bool {
        self.path.to_string_lossy().contains("segment")
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} in {}", self.effect, self.path.display())?;
        if !self.offsets.is_empty() {
            write!(f, " at {:?}", self.offsets)?;
        }
        Ok(())
    }
}

/// Picks and applies damage, given what a disk held while it was intact.
pub(super) struct Damager<'a> {
    identity: &'a Identity,
    stored: &'a Stored,
    wal: &'a DiskWal,
    /// An earlier state of the same disk.
    earlier: Option<&'a SimulatedDisk>,
}

impl<'a> Damager<'a> {
    pub(super) fn new(
        identity: &'a Identity,
        stored: &'a Stored,
        wal: &'a DiskWal,
        earlier: Option<&'a SimulatedDisk>,
    ) -> Self {
        Self {
            identity,
            stored,
            wal,
            earlier,
        }
    }

    /// Applies up to three faults to `disk`.
    pub(super) fn damage(&self, disk: &SimulatedDisk, rng: &mut SmallRng) -> Vec<Damage> {
        let count = [1, 1, 1, 2, 2, 3][rng.random_range(0..6)];
        let mut all: Vec<Damage> = Vec::new();
        // Earlier faults may leave nothing to damage.
        for _ in 0..ATTEMPTS {
            // A second fault in the manifest would only replace the first.
            if rng.random_ratio(1, 8) && !all.iter().any(Damage::is_in_manifest) {
                all.extend(self.damage_manifest(disk, rng));
            } else {
                all.extend(self.damage_file(disk, rng));
            }
            if all.len() == count {
                break;
            }
        }
        all
    }

    /// The manifest is a database, whose files the simulator doesn't model.
    fn damage_manifest(&self, disk: &SimulatedDisk, rng: &mut SmallRng) -> Option<Damage> {
        use Effect::{FlippedBit, ForeignFile, Missing, OlderFile, Truncated};

        let path = Path::new(DATA_DIR).join(MANIFEST);
        let replace_from = |source: &SimulatedDisk| {
            let other = source.edit_database(&path, |values| values.clone())?;
            disk.edit_database(&path, |values| *values = other)
        };
        let effects = [
            FlippedBit,
            OlderFile,
            OlderFile,
            ForeignFile,
            Truncated,
            Missing,
            Missing,
        ];
        let effect = *effects.choose(rng)?;
        match effect {
            FlippedBit => disk.edit_database(&path, |values| {
                if let Some(value) = values.values_mut().choose(rng) {
                    flip_bit(value, rng);
                }
            }),
            OlderFile => replace_from(self.earlier?),
            ForeignFile => replace_from(&self.foreign_store()),
            Truncated => disk.edit_database(&path, |values| values.clear()),
            _ => disk.files().remove(&path).ok(),
        }?;
        Some(Damage {
            path,
            offsets: 0..0,
            effect,
        })
    }

    /// Returns `None` if the chosen fault isn't possible, or changes nothing.
    fn damage_file(&self, disk: &SimulatedDisk, rng: &mut SmallRng) -> Option<Damage> {
        let (path, part) = self.pick_part(disk, rng)?;
        let before = disk.read(&path)?;
        let mut offsets = widen(part, before.len(), rng)?;
        let effect = *FILE_EFFECTS.choose(rng)?;

        let mut bytes = before.clone();
        match effect {
            Effect::FlippedBit => flip_bit(&mut bytes[offsets.clone()], rng),
            Effect::Zeros => bytes[offsets.clone()].fill(0),
            Effect::LostWrite => {
                let earlier = self.earlier?.read(&path).unwrap_or_default();
                offsets = changed_sector(&earlier, &before, rng)?;
                overwrite(&mut bytes, offsets.clone(), &earlier, offsets.start);
            }
            Effect::RepeatedWrite => {
                let (other_path, other) = self.pick_part(disk, rng)?;
                let source = disk.read(&other_path)?;
                let other = widen(other, source.len(), rng)?;
                offsets.end = before.len().min(offsets.start + other.len());
                overwrite(&mut bytes, offsets.clone(), &source, other.start);
            }
            Effect::MisdirectedWrite => {
                let foreign = self.foreign_file(disk, &path)?;
                overwrite(&mut bytes, offsets.clone(), &foreign, offsets.start);
            }
            Effect::BadSector => disk.make_unreadable(&path, offsets.start as u64),
            Effect::Truncated => bytes.truncate(offsets.start),
            Effect::Missing => disk.files().remove(&path).ok()?,
            Effect::OlderFile => bytes = self.earlier?.read(&path)?,
            Effect::ForeignFile => bytes = self.foreign_file(disk, &path)?,
        }

        if bytes != before {
            disk.edit(&path, |stored| *stored = bytes);
        } else if !matches!(effect, Effect::BadSector | Effect::Missing) {
            return None;
        }
        Some(Damage {
            path,
            offsets,
            effect,
        })
    }

    fn pick_part(
        &self,
        disk: &SimulatedDisk,
        rng: &mut SmallRng,
    ) -> Option<(PathBuf, Range<usize>)> {
        let log = &self.stored.log;
        let len_of = |path: &Path| disk.read(path).map(|bytes| bytes.len());
        let (path, batch) = match rng.random_range(0..14) {
            0..3 => self.wal.locate(log.last())?,
            3..6 => {
                let age = rng.random_range(0..=log.last() - log.base().0);
                let age_max = 1 << rng.random_range(1..10);
                self.wal.locate(log.last() - age.min(age_max))?
            }
            6 | 7 => {
                let batches = self.wal.locate_vote(self.stored.hard_state);
                batches.into_iter().choose(rng)?
            }
            8..10 => {
                let mut segments = list(disk, Path::new(DATA_DIR), "segment");
                let path = if rng.random() {
                    segments.pop()?
                } else {
                    segments.into_iter().choose(rng)?
                };
                let start = match rng.random_range(0..5) {
                    0 | 1 => 0,
                    2 | 3 => SEGMENT_HEADER_LEN,
                    _ => rng.random_range(0..=len_of(&path)?) / SECTOR * SECTOR,
                };
                return Some((path, start..start + SEGMENT_HEADER_LEN));
            }
            10..13 => {
                let snapshots = list(disk, &snapshot_dir(), SNAPSHOT_SUFFIX);
                let path = snapshots.into_iter().choose(rng)?;
                let len = len_of(&path)?;
                let trailer = len.checked_sub(TRAILER_LEN as usize)?;
                let part = match rng.random_range(0..4) {
                    0 => 0..SNAPSHOT_HEADER_LEN,
                    1 => trailer..len,
                    _ => {
                        let slots = (SNAPSHOT_HEADER_LEN..trailer).step_by(SLOT_LEN);
                        let start = slots.choose(rng)?;
                        start..trailer.min(start + SLOT_LEN)
                    }
                };
                return Some((path, part));
            }
            _ => return Some((Path::new(DATA_DIR).join("bookmark"), 0..usize::MAX)),
        };
        Some((path, batch.start as usize..batch.end as usize))
    }

    /// The file that another node has in place of the one at `path`.
    fn foreign_file(&self, disk: &SimulatedDisk, path: &Path) -> Option<Vec<u8>> {
        if !path.starts_with(snapshot_dir()) {
            let first_segment = segment_path(Path::new(DATA_DIR), 1);
            return self.foreign_store().read(&first_segment);
        }
        let snapshots = FileSnapshotStore::inspect(&disk.files(), path).ok()?;
        foreign_snapshot(snapshots.list().first()?)
    }

    fn foreign_store(&self) -> SimulatedDisk {
        let identity = Identity {
            member: first_incarnation(self.identity.member.node().0 % 3 + 1),
            boot_id: !self.identity.boot_id,
            ..self.identity.clone()
        };
        let disk = SimulatedDisk::new(0);
        let config = StoreConfig::new(disk.files(), Safety::Synced, identity.boot_id)
            .with_segment_bytes(PAGE);
        DiskStorage::create(Path::new(DATA_DIR), identity, &config).expect("the disk has no fault");
        disk
    }
}

/// Damages the first chunk of the snapshot that is being received.
pub(super) fn damage_received(
    disk: &SimulatedDisk,
    info: &SnapshotInfo,
    rng: &mut SmallRng,
) -> Option<()> {
    let path = snapshot_dir().join(RECEIVING);
    let mut bytes = disk.read(&path)?;
    let slot = bytes.get_mut(SNAPSHOT_HEADER_LEN..SNAPSHOT_HEADER_LEN + info.chunk_len(0) + 8)?;
    if rng.random() {
        overwrite(
            slot,
            0..slot.len(),
            &foreign_snapshot(info)?,
            SNAPSHOT_HEADER_LEN,
        );
    } else {
        flip_bit(slot, rng);
    }
    disk.edit(&path, |stored| *stored = bytes);
    Some(())
}

/// The file of another snapshot with the same index and length. Its chunks match their checksums,
/// so only the snapshot's id tells them apart.
fn foreign_snapshot(info: &SnapshotInfo) -> Option<Vec<u8>> {
    let disk = SimulatedDisk::new(0);
    disk.files().create_directory(Path::new(DATA_DIR)).ok()?;
    let mut snapshots = FileSnapshotStore::open(&disk.files(), &snapshot_dir()).ok()?;
    // The stream starts with the length of the metadata.
    let state = vec![0x5a_u8; (info.len as usize).checked_sub(size_of::<u32>())?];
    let foreign = snapshots
        .put(info.index, info.term, &[], Box::new(state))
        .ok()?;
    disk.read(&snapshot_path(&foreign))
}

/// Extends `part` to whole sectors, whole pages or the end of the file, or leaves it as it is.
fn widen(part: Range<usize>, len: usize, rng: &mut SmallRng) -> Option<Range<usize>> {
    let end = part.end.min(len);
    let align = |unit: usize| part.start / unit * unit..end.next_multiple_of(unit).min(len);
    let offsets = match rng.random_range(0..8) {
        0..4 => part.start..end,
        4 | 5 => align(SECTOR),
        6 => align(PAGE as usize),
        _ => part.start..len,
    };
    (!offsets.is_empty()).then_some(offsets)
}

/// Picks a sector that has been written since `earlier`, often the last one.
fn changed_sector(earlier: &[u8], current: &[u8], rng: &mut SmallRng) -> Option<Range<usize>> {
    let mut earlier = earlier.to_vec();
    earlier.resize(current.len(), 0);
    let mut changed = (0..current.len())
        .step_by(SECTOR)
        .map(|start| start..current.len().min(start + SECTOR))
        .filter(|sector| earlier[sector.clone()] != current[sector.clone()]);
    if rng.random() {
        changed.next_back()
    } else {
        changed.choose(rng)
    }
}

/// Fills `offsets` with the bytes of `source` from `from` on, and with zeros beyond its end.
fn overwrite(bytes: &mut [u8], offsets: Range<usize>, source: &[u8], from: usize) {
    for (byte, at) in bytes[offsets].iter_mut().zip(from..) {
        *byte = source.get(at).copied().unwrap_or(0);
    }
}

fn flip_bit(bytes: &mut [u8], rng: &mut SmallRng) {
    bytes[rng.random_range(0..bytes.len())] ^= 1 << rng.random_range(0..8);
}

/// The files in `directory` whose names contain `pattern`, sorted by name.
fn list(disk: &SimulatedDisk, directory: &Path, pattern: &str) -> Vec<PathBuf> {
    let names = disk.files().list(directory).unwrap_or_default();
    let matching = names.iter().filter(|name| name.contains(pattern));
    matching.map(|name| directory.join(name)).collect()
}

#[cfg(test)]
mod tests {
    use hovercraft_core::checkpoint::{Store, load_newest};

    use super::*;
    use crate::engine::{ReadFault, table_files};

    #[test]
    fn a_scrub_and_a_start_both_reject_a_snapshot_with_a_chunk_of_another() {
        let disk = SimulatedDisk::new(0);
        let files = disk.files();
        files.create_directory(Path::new(DATA_DIR)).unwrap();
        let mut snapshots = FileSnapshotStore::open(&files, &snapshot_dir()).unwrap();
        let state = Box::new(vec![1_u8; 2 * CHUNK_LEN]);
        let info = snapshots.put(7, 3, b"meta", state).unwrap();

        let scrub_in_steps = |snapshots: &mut FileSnapshotStore| {
            (0..info.chunks()).try_for_each(|number| snapshots.scrub(info.id, number, 1))
        };
        scrub_in_steps(&mut snapshots).unwrap();

        let foreign = foreign_snapshot(&info).unwrap();
        let start = SNAPSHOT_HEADER_LEN + SLOT_LEN;
        disk.edit(&snapshot_path(&info), |bytes| {
            overwrite(bytes, start..start + SLOT_LEN, &foreign, start);
        });
        assert!(snapshots.read(info.id, 1).is_ok(), "the chunk is intact");
        scrub_in_steps(&mut snapshots).unwrap_err();

        let engine_files = table_files(&files, &snapshot_dir(), &ReadFault::default());
        let tables = Store::open(engine_files, 1).unwrap();
        let mut stored = Stored::default();
        load_newest(&mut snapshots, &tables, &mut stored).unwrap();
        assert_eq!(stored.snapshot, None);
        assert_eq!(stored.damaged_snapshots, [info]);
    }
}
