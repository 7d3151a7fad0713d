//! The snapshot format.
//!
//! A snapshot has three parts, with all integers in network byte order:
//!
//! 1. Head: format version (u16), applied index (u64), has-hash flag (u8), state hash (u64).
//! 2. Sections, each a kind (u16), a length (u64) and a payload:
//!    - 1: [`Settings::emit`]
//!    - 2: [`SessionTable::snapshot`]
//!    - 3: wall clock, timers and unacknowledged events
//!    - 4: reply hash (u64), the build's service version (u32) and its complement
//!    - 5: `Numbering::to_numbers`, present only after a bundle or callback
//!    - 6: the session callbacks that wait for another try, if any: time, client and kind (u64s)
//!    - 0: end of sections, with no length
//! 3. Service state, in blocks prefixed with their length (u32). An empty block ends it, so the
//!    service can read to EOF and truncation is still detected.
//!
//! If the service has [tables](crate::checkpoint), format version 8 and their rows come first,
//! except in a checkpoint.

use std::fmt;
use std::io::{self, Read, Write};

use r2p2::Instant;

use super::numbering::Numbering;
use super::unacknowledged::Unacknowledged;
use crate::checkpoint::Store;
use crate::checkpoint::stream::{self, Destination, Image};
use crate::id::LogIndex;
use crate::log::settings::Settings;
use crate::panics::catch;
use crate::restore::{RestoreError, read_array, read_error, read_exactly};
use crate::service::table::ByteTable;
use crate::service::table::scope;
use crate::service::{AgreedClock, Descriptor, Machine, SnapshotView, Timers, UnixTime};
use crate::session::fields::{FieldReader, write_u64s};
use crate::session::{SessionTable, SnapshotError};
use crate::snapshot::blocks::{BlockReader, BlockWriter};
use crate::snapshot::{SnapshotRequest, SnapshotStoreEvent};
use crate::storage::StorageError;

pub(crate) const VERSION: u16 = 7;

const SECTION_END: u16 = 0;
const SECTION_SETTINGS: u16 = 1;
const SECTION_SESSIONS: u16 = 2;
const SECTION_PENDING: u16 = 3;
const SECTION_HASHES: u16 = 4;
const SECTION_NUMBERING: u16 = 5;
const SECTION_RETRIES: u16 = 6;

/// The replicated state at one index, which another thread can write out while the node runs.
///
/// The service's part comes from [`view`](crate::StateMachine::view) and may share memory with the
/// live service.
pub struct Frozen {
    head: Head,
    /// `Err` holds the panic message if `view` panicked.
    service: Result<Box<dyn SnapshotView>, String>,
    tables: Vec<Image>,
    store_version: StoreVersion,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct StoreVersion {
    /// See [`ApplyReport::table_growth`](super::ApplyReport::table_growth).
    pub(super) growth: u64,
    /// How often the whole state had been replaced, for example by a snapshot.
    pub(super) generation: u64,
}

pub(super) struct Head {
    pub(super) sections: Sections,
    pub(super) hash: Option<u64>,
    pub(super) build_version: u32,
}

pub(super) struct Sections {
    pub(super) applied: LogIndex,
    pub(super) numbering: Numbering,
    pub(super) settings: Settings,
    pub(super) sessions: SessionTable,
    pub(super) clock: AgreedClock,
    pub(super) timers: Timers,
    pub(super) retries: Timers,
    pub(super) unacknowledged: Unacknowledged,
    pub(super) replies_hash: u64,
}

impl Frozen {
    pub(super) fn new(head: Head, service: &dyn Machine, origin: StoreVersion) -> Self {
        let (service, tables) = scope::collect(|| catch(|| service.view()));
        Self {
            head,
            service,
            tables: tables.into_iter().map(Image::freeze).collect(),
            store_version: origin,
        }
    }

    /// Whether to save this state as a checkpoint in `store` rather than as a snapshot file, which
    /// is the case once any table has been written to.
    pub fn belongs_in(&self, store: &Store) -> bool {
        self.store_version.growth > 0 || store.checkpoint().is_some()
    }

    /// Writes a checkpoint to `store`, blocking until it is synced, and frees the saved table
    /// changes.
    ///
    /// A full disk or a serialization failure is reported in the event. All errors are fatal.
    pub fn save(
        self,
        store: &Store,
        wanted: &SnapshotRequest,
    ) -> Result<SnapshotStoreEvent, StorageError> {
        let StoreVersion { growth, generation } = self.store_version;
        match store.commit(wanted, generation, |to| self.write_without_tables(to)) {
            Ok(Some((info, state_len))) => Ok(SnapshotStoreEvent::Saved {
                info,
                growth,
                state_len,
            }),
            Ok(None) => Ok(SnapshotStoreEvent::NotSaved(None)),
            Err(error) => SnapshotStoreEvent::from_save_error(error),
        }
    }

    /// Writes everything but the tables, and returns the tables.
    fn write_without_tables(self, to: &mut dyn Write) -> io::Result<Vec<Image>> {
        self.head.write(to)?;

        let mut blocks = BlockWriter::new(to);
        let write = || {
            self.service
                .and_then(|view| catch(|| view.write(&mut blocks)))
        };
        let (result, late_tables) = if self.tables.is_empty() {
            (write(), Vec::new())
        } else {
            scope::collect(write)
        };

        result.unwrap_or_else(|panic| {
            Err(io::Error::other(format!("the service panicked: {panic}")))
        })?;
        // Only the tables that `view` encoded were frozen. One that shows up now isn't among them,
        // so the snapshot would refer to a table that it doesn't contain.
        if !late_tables.is_empty() {
            return Err(io::Error::other(
                "tables were encoded after `view` returned; encode all of them inside `view`",
            ));
        }

        blocks.finish()?;
        Ok(self.tables)
    }

    /// Index of the last applied entry.
    pub fn applied(&self) -> LogIndex {
        self.head.sections.applied
    }
}

impl SnapshotView for Frozen {
    fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
        catch(|| stream::write(&self.tables, to)).map_err(io::Error::other)??;
        self.write_without_tables(to).map(drop)
    }
}

impl fmt::Debug for Frozen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Frozen")
            .field("applied", &self.applied())
            .finish_non_exhaustive()
    }
}

impl Head {
    fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        let Self {
            sections,
            hash,
            build_version,
        } = self;

        to.write_all(&VERSION.to_be_bytes())?;
        to.write_all(&sections.applied.to_be_bytes())?;
        to.write_all(&[u8::from(hash.is_some())])?;
        to.write_all(&hash.unwrap_or(0).to_be_bytes())?;

        write_section(to, SECTION_SETTINGS, |to| {
            to.write_all(&sections.settings.emit())
        })?;
        write_section(to, SECTION_SESSIONS, |to| sections.sessions.write(to))?;
        write_section(to, SECTION_PENDING, |to| sections.write_pending(to))?;

        let hashes = [
            &sections.replies_hash.to_be_bytes()[..],
            &build_version.to_be_bytes(),
            &(!build_version).to_be_bytes(),
        ];
        write_section(to, SECTION_HASHES, |to| to.write_all(&hashes.concat()))?;

        // The numbering is omitted if the reader can derive it from the applied index.
        let numbers = sections.numbering.to_numbers();
        let derived = Numbering::without_bundles(sections.applied, sections.settings.timeline);
        if numbers != derived.to_numbers() {
            write_section(to, SECTION_NUMBERING, |to| {
                write_u64s(to, numbers.iter().copied())
            })?;
        }
        if !sections.retries.is_empty() {
            write_section(to, SECTION_RETRIES, |to| {
                let retries = sections.retries.stored();
                write_u64s(
                    to,
                    retries.flat_map(|(due, id, kind)| [due.as_nanos(), id, kind]),
                )
            })?;
        }
        to.write_all(&SECTION_END.to_be_bytes())
    }

    /// Decodes the head that follows the format `version`.
    ///
    /// Safe to call on arbitrary bytes.
    pub(super) fn read(
        (version, from): (u16, &mut dyn Read),
        applied_min: LogIndex,
        check_compatible: impl FnOnce(&Descriptor) -> Result<(), RestoreError>,
    ) -> Result<Self, RestoreError> {
        if version != VERSION {
            return Err(SnapshotError::Version {
                found: version,
                expected: VERSION,
            }
            .into());
        }

        let applied = u64::from_be_bytes(read_array(from)?);
        let [has_hash] = read_array(from)?;
        let hash = u64::from_be_bytes(read_array(from)?);
        let mut hash = match has_hash {
            0 => None,
            1 => Some(hash),
            _ => return Err(damaged("the state hash flag is neither 0 nor 1")),
        };
        // Going back would undo writes that reads on this replica have already shown.
        if applied < applied_min {
            guard!("snapshot-older-than-applied");
            return Err(RestoreError::Stale {
                found: applied,
                applied: applied_min,
            });
        }

        let settings = Settings::parse(&read_section(from, SECTION_SETTINGS)?)
            .ok_or(damaged("the settings cannot be read"))?;
        check_compatible(&settings.service)?;
        let sessions = stream_section(from, SECTION_SESSIONS, |from| {
            SessionTable::read(settings.sessions, from)
        })?;
        let (clock, timers, unacknowledged) = stream_section(from, SECTION_PENDING, read_pending)?;

        let mut hashes = io::Cursor::new(read_section(from, SECTION_HASHES)?);
        let replies_hash = u64::from_be_bytes(read_array(&mut hashes)?);
        let build_version = u32::from_be_bytes(read_array(&mut hashes)?);
        let complement = u32::from_be_bytes(read_array(&mut hashes)?);
        // A corrupt version would silently disable the state hash check.
        if build_version != !complement {
            return Err(damaged("the build's service version cannot be read"));
        }

        let mut numbering = Numbering::without_bundles(applied, settings.timeline);
        let mut kind = u16::from_be_bytes(read_array(from)?);
        if kind == SECTION_NUMBERING {
            let len = u64::from_be_bytes(read_array(from)?);
            let bytes = read_exactly(from, len)?;
            let (words, rest) = bytes.as_chunks();
            let numbers: Vec<u64> = words.iter().copied().map(u64::from_be_bytes).collect();
            numbering = Numbering::from_numbers(&numbers, settings.timeline)
                .filter(|numbering| rest.is_empty() && numbering.last() >= applied)
                .ok_or(damaged("the last operation number cannot be read"))?;
            if numbers.len() > Numbering::LEN_MAX {
                // An earlier build's hash covers the token offsets that we have just merged.
                hash = None;
            }
            kind = u16::from_be_bytes(read_array(from)?);
        }
        let mut retries = Timers::default();
        if kind == SECTION_RETRIES {
            let len = u64::from_be_bytes(read_array(from)?);
            let bytes = read_exactly(from, len)?;
            for retry in bytes.as_chunks().0.as_chunks().0 {
                let [due, id, kind] = retry.map(u64::from_be_bytes);
                retries
                    .load((Instant::from_nanos(due), id, kind))
                    .map_err(|_| damaged("too many callbacks wait for another try"))?;
            }
            kind = u16::from_be_bytes(read_array(from)?);
        }
        if kind != SECTION_END {
            return Err(damaged("it contains an unknown section"));
        }

        let sections = Sections {
            applied,
            numbering,
            settings,
            sessions,
            clock,
            timers,
            retries,
            unacknowledged,
            replies_hash,
        };
        Ok(Self {
            sections,
            hash,
            build_version,
        })
    }
}

impl Sections {
    pub(super) fn empty(settings: Settings) -> Self {
        Self {
            applied: 0,
            numbering: Numbering::without_bundles(0, settings.timeline),
            sessions: SessionTable::new(settings.sessions),
            settings,
            clock: AgreedClock::default(),
            timers: Timers::default(),
            retries: Timers::default(),
            unacknowledged: Unacknowledged::default(),
            replies_hash: 0,
        }
    }

    fn write_pending(&self, to: &mut dyn Write) -> io::Result<()> {
        let Self {
            clock,
            timers,
            unacknowledged,
            ..
        } = self;
        write_u64s(
            to,
            [
                clock.zero.as_nanos(),
                clock.floor.as_nanos(),
                timers.stored_len() as u64,
            ],
        )?;
        write_u64s(
            to,
            timers
                .stored()
                .flat_map(|(due, id, _)| [due.as_nanos(), id]),
        )?;
        unacknowledged.write(to)
    }
}

/// Reads the agreed clock from a snapshot's state, without needing its service.
///
/// The clock follows the tables and the sessions, so this skips over every row and briefly loads
/// the sessions.
pub fn read_clock(state: &mut dyn Read) -> Result<AgreedClock, RestoreError> {
    let ((), version) = read_up_to_head(state, stream::skip)?;
    let head = Head::read((version, state), 0, |_| Ok(()))?;
    Ok(head.sections.clock)
}

pub(super) fn read_tables(
    from: &mut dyn Read,
    to: &Destination,
) -> Result<(Vec<ByteTable>, u16), RestoreError> {
    read_up_to_head(from, |from| stream::read(from, to))
}

/// Passes a snapshot's tables, if it has any, to `consume`, and reads the version that follows.
fn read_up_to_head<T: Default>(
    from: &mut dyn Read,
    consume: impl FnOnce(&mut dyn Read) -> Result<T, RestoreError>,
) -> Result<(T, u16), RestoreError> {
    match u16::from_be_bytes(read_array(from)?) {
        stream::VERSION => {
            let tables = consume(from)?;
            let version = u16::from_be_bytes(read_array(from)?);
            Ok((tables, version))
        }
        version => Ok((T::default(), version)),
    }
}

/// Restores `service` from `tables` and the last part of a snapshot, which it must consume
/// entirely.
pub(super) fn read_service(
    (tables, from): (Vec<ByteTable>, &mut dyn Read),
    service: &mut dyn Machine,
) -> Result<(), RestoreError> {
    let mut blocks = BlockReader::new(from);
    let restored = catch(|| scope::provide(tables, || service.restore_from(&mut blocks)));
    let restored = restored.unwrap_or_else(|panic| Err(format!("it panicked: {panic}")));
    // A failed read is the cause of whatever the service has reported, so it goes first.
    if let Some(error) = blocks.error {
        return Err(read_error(&error));
    }
    restored.map_err(RestoreError::Service)?;

    // Unread bytes mean that `restore` and `view` disagree about the format, so the state can't be
    // trusted even though the service reported success.
    let mut probe = [0];
    let unread = blocks
        .read(&mut probe)
        .map_err(|error| read_error(&error))?;
    if unread != 0 {
        return Err(RestoreError::Service(
            "it did not read all bytes".to_owned(),
        ));
    }

    let trailing = from.read(&mut probe).map_err(|error| read_error(&error))?;
    if trailing != 0 {
        return Err(damaged("there are bytes after the end"));
    }
    Ok(())
}

fn damaged(reason: &'static str) -> RestoreError {
    SnapshotError::Damaged(reason).into()
}

/// Writes a section.
///
/// Calls `write` twice, first to measure the length, because buffering would double the memory use.
fn write_section(
    to: &mut dyn Write,
    kind: u16,
    write: impl Fn(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let mut len = ByteCounter(0);
    write(&mut len)?;

    to.write_all(&kind.to_be_bytes())?;
    to.write_all(&len.0.to_be_bytes())?;
    write(to)
}

struct ByteCounter(u64);

impl Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn read_pending(
    from: &mut FieldReader<'_>,
) -> Result<(AgreedClock, Timers, Unacknowledged), SnapshotError> {
    let zero = UnixTime::from_nanos(from.u64()?);
    let floor = UnixTime::from_nanos(from.u64()?);

    let mut timers = Timers::default();
    for _ in 0..from.u64()? {
        let due = Instant::from_nanos(from.u64()?);
        let id = from.u64()?;
        timers
            .load((due, id, 0))
            .map_err(|_| SnapshotError::Damaged("there are too many timers"))?;
    }

    let unacknowledged = Unacknowledged::read(from)?;
    if !from.is_at_end() {
        return Err(SnapshotError::Truncated);
    }
    Ok((AgreedClock { zero, floor }, timers, unacknowledged))
}

fn read_section(from: &mut dyn Read, kind: u16) -> Result<Vec<u8>, RestoreError> {
    let len = read_section_len(from, kind)?;
    read_exactly(from, len)
}

fn stream_section<T>(
    from: &mut dyn Read,
    kind: u16,
    read: impl FnOnce(&mut FieldReader<'_>) -> Result<T, SnapshotError>,
) -> Result<T, RestoreError> {
    let len = read_section_len(from, kind)?;
    let mut fields = FieldReader::new(from, len);
    let section = read(&mut fields);
    match fields.into_error() {
        Some(error) => Err(read_error(&error)),
        None => Ok(section?),
    }
}

fn read_section_len(from: &mut dyn Read, kind: u16) -> Result<u64, RestoreError> {
    if u16::from_be_bytes(read_array(from)?) != kind {
        return Err(damaged("a section is missing"));
    }
    Ok(u64::from_be_bytes(read_array(from)?))
}
