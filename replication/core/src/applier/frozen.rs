//! The format of snapshots of the replicated state.
//!
//! A snapshot consists of three parts. Numbers are in network byte order.
//!
//! 1. Head: format version u16, applied index u64, whether there is a state hash u8, the state hash
//!    u64.
//! 2. Sections: kind u16, length u64, and as many bytes. Kind 1 is [`Settings::emit`], and kind 2
//!    is [`SessionTable::snapshot`]. Kind 3 has the agreed time of day, the timers and the
//!    unacknowledged messages. Kind 4 has the hash of all replies to writes u64, and the service
//!    version of the program u32 with its complement. Kind 5 exists only after a bundle or a
//!    callback, and has the u64 values of `Numbering::to_numbers`. Kind 0 ends the sections,
//!    without a length.
//! 3. Service: blocks of length u32 and as many bytes. The last block is empty.
//!
//! If the service has tables, the format version 8 and their pairs ([`crate::table`]) precede all
//! this. A checkpoint has the three parts alone.
//!
//! The empty block marks the end of the service's part. So a service may read until the end, and a
//! truncated part is never taken for a complete one.

use std::fmt;
use std::io::{self, Read, Write};

use r2p2::Instant;

use super::numbering::Numbering;
use super::unacknowledged::Unacknowledged;
use crate::id::LogIndex;
use crate::log::settings::Settings;
use crate::panics::catch;
use crate::restore::{RestoreError, array, read_error, read_exactly};
use crate::service::table::scope;
use crate::service::{
    AgreedClock, Descriptor, Machine, PartitionTokens, SnapshotView, Timers, UnixTime,
};
use crate::session::fields::{FieldReader, write_u64s};
use crate::session::{SessionTable, SnapshotError};
use crate::snapshot::blocks::{BlockReader, BlockWriter};
use crate::snapshot::{SnapshotStoreEvent, SnapshotWanted};
use crate::storage::StorageError;
use crate::table::stream::{self, Destination, Image};
use crate::table::{ByteTable, Store};

/// Version of the snapshot format.
pub(crate) const VERSION: u16 = 7;

const SECTION_END: u16 = 0;
const SECTION_SETTINGS: u16 = 1;
const SECTION_SESSIONS: u16 = 2;
const SECTION_PENDING: u16 = 3;
const SECTION_HASHES: u16 = 4;
const SECTION_NUMBERING: u16 = 5;

/// A copy of the replicated state at one log index. Another thread can write it out as a snapshot
/// while the node keeps running.
///
/// The service's part of the copy comes from [`view`](crate::StateMachine::view), and may share
/// memory with the live service.
pub struct Frozen {
    head: Head,
    /// The service's state at the time of the copy. If the service panicked while providing it, the
    /// error has the panic message.
    service: Result<Box<dyn SnapshotView>, String>,
    tables: Vec<Image>,
    /// Two counters at the time of this copy of the state. The first counts the bytes of changes to
    /// the service's tables since this node started. The second counts how often the whole state
    /// was replaced. See [`Frozen::origin`].
    origin: (u64, u64),
}

/// The part of a snapshot that precedes the state of the service.
pub(super) struct Head {
    pub(super) sections: Sections,
    /// Hash of the whole state; `None` if the service has no state hash.
    pub(super) hash: Option<u64>,
    /// The service version built into the program that computed the state hash `hash`.
    pub(super) program: u32,
}

/// The replicated state except for the service's own state, as it is written to a snapshot or read
/// from one.
pub(super) struct Sections {
    pub(super) applied: LogIndex,
    pub(super) numbering: Numbering,
    pub(super) tokens: PartitionTokens,
    pub(super) settings: Settings,
    pub(super) sessions: SessionTable,
    pub(super) clock: AgreedClock,
    pub(super) timers: Timers,
    pub(super) unacknowledged: Unacknowledged,
    /// Running sum of the hashes of all replies to writes, and of the service's messages to
    /// clients, since the first entry.
    pub(super) replies_hash: u64,
}

impl Frozen {
    pub(super) fn new(head: Head, service: &dyn Machine, origin: (u64, u64)) -> Self {
        let (service, tables) = scope::collect(|| catch(|| service.view()));
        Self {
            head,
            service,
            tables: tables.into_iter().map(Image::of).collect(),
            origin,
        }
    }

    /// Returns two counters as of this copy of the state. The first is the bytes of changes to the
    /// service's tables since this node started (their [growth](super::ApplyReport::table_growth)).
    /// The second is how often the whole state had been replaced, for example by a snapshot.
    pub(crate) fn origin(&self) -> (u64, u64) {
        self.origin
    }

    /// Whether this state belongs in a checkpoint of `store` instead of a snapshot file. It does
    /// from the first write to a table on.
    pub fn belongs_in(&self, store: &Store) -> bool {
        let (growth, _) = self.origin;
        growth > 0 || store.checkpoint().is_some()
    }

    /// Writes a checkpoint of this state to `store`, and then frees the memory of the saved table
    /// changes. It blocks until the checkpoint is synced. Returns the event for the node core.
    ///
    /// # Errors
    /// The node must stop after any error. A full disk, or a service that cannot write its fields,
    /// is reported in the returned event and not as an error.
    pub fn save(
        self,
        store: &Store,
        wanted: &SnapshotWanted,
    ) -> Result<SnapshotStoreEvent, StorageError> {
        let (growth, generation) = self.origin();
        match store.commit(wanted, generation, |to| self.write_without_tables(to)) {
            Ok(Some(info)) => Ok(SnapshotStoreEvent::Saved { info, growth }),
            Ok(None) => Ok(SnapshotStoreEvent::NotSaved(None)),
            Err(error) => SnapshotStoreEvent::of_failed_save(error),
        }
    }

    /// Writes a snapshot without the service's key-value tables, and returns those tables. It
    /// writes the header, the framework's state (such as sessions and settings) and the service's
    /// remaining state. A panic of the service becomes an error.
    fn write_without_tables(self, to: &mut dyn Write) -> io::Result<Vec<Image>> {
        self.head.write(to)?;
        let mut blocks = BlockWriter::new(to);
        let write = || {
            self.service
                .and_then(|view| catch(|| view.write(&mut blocks)))
        };
        let (written, late) = if self.tables.is_empty() {
            (write(), Vec::new())
        } else {
            scope::collect(write)
        };
        written.unwrap_or_else(|panic| {
            Err(io::Error::other(format!("the service panicked: {panic}")))
        })?;
        if !late.is_empty() {
            return Err(io::Error::other(
                "it encodes some tables after `view` has returned; encode all within `view`",
            ));
        }
        blocks.finish().map(|()| self.tables)
    }

    /// Index of the last entry that the state contains.
    pub fn applied(&self) -> LogIndex {
        self.head.sections.applied
    }
}

impl SnapshotView for Frozen {
    /// Writes the whole snapshot. A panic of the service becomes an error.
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
            program,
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
            &program.to_be_bytes(),
            &(!program).to_be_bytes(),
        ];
        write_section(to, SECTION_HASHES, |to| to.write_all(&hashes.concat()))?;
        let numbers = sections.numbering.to_numbers(&sections.tokens);
        let plain = Numbering::plain(sections.applied, sections.settings.timeline);
        if numbers != plain.to_numbers(&PartitionTokens::default()) {
            write_section(to, SECTION_NUMBERING, |to| {
                write_u64s(to, numbers.iter().copied())
            })?;
        }
        to.write_all(&SECTION_END.to_be_bytes())
    }

    /// Reads the header of a snapshot, up to where the service's state begins. The caller has
    /// already read the format `version`. It is safe to call with arbitrary bytes.
    ///
    /// Fails if the snapshot's last log index is below `applied_min`. Also fails if `check_fit`
    /// refuses the snapshot's service version.
    pub(super) fn read(
        (version, from): (u16, &mut dyn Read),
        applied_min: LogIndex,
        check_fit: impl FnOnce(&Descriptor) -> Result<(), RestoreError>,
    ) -> Result<Self, RestoreError> {
        use SnapshotError as Bad;
        if version != VERSION {
            return Err(Bad::Version {
                found: version,
                expected: VERSION,
            }
            .into());
        }
        let applied = u64::from_be_bytes(array(from)?);
        let [has_hash] = array(from)?;
        let hash = u64::from_be_bytes(array(from)?);
        if has_hash > 1 {
            return Err(Bad::Damaged("the flag for the state hash is neither 0 nor 1").into());
        }
        if applied < applied_min {
            guard!("snapshot-older-than-applied");
            return Err(RestoreError::Stale {
                found: applied,
                applied: applied_min,
            });
        }
        let settings = Settings::parse(&read_section(from, SECTION_SETTINGS)?);
        let settings = settings.ok_or(Bad::Damaged("the settings cannot be read"))?;
        check_fit(&settings.service)?;
        let sessions = stream_section(from, SECTION_SESSIONS, |from| {
            SessionTable::read(settings.sessions, from)
        })?;
        let (clock, timers, unacknowledged) = stream_section(from, SECTION_PENDING, read_pending)?;
        let mut hashes = io::Cursor::new(read_section(from, SECTION_HASHES)?);
        let replies_hash = u64::from_be_bytes(array(&mut hashes)?);
        let [program, complement] =
            [array(&mut hashes)?, array(&mut hashes)?].map(u32::from_be_bytes);
        // Damage here must not turn the check of the state hash off.
        if program != !complement {
            return Err(Bad::Damaged("the version of the program cannot be read").into());
        }
        let mut numbering = Numbering::plain(applied, settings.timeline);
        let mut tokens = PartitionTokens::default();
        let mut kind = u16::from_be_bytes(array(from)?);
        if kind == SECTION_NUMBERING {
            let len = u64::from_be_bytes(array(from)?);
            let bytes = read_exactly(from, len)?;
            let (words, rest) = bytes.as_chunks();
            let numbers: Vec<u64> = words.iter().copied().map(u64::from_be_bytes).collect();
            (numbering, tokens) = Numbering::from_numbers(&numbers, settings.timeline)
                .filter(|(numbering, _)| rest.is_empty() && numbering.last() >= applied)
                .ok_or(Bad::Damaged(
                    "the number of the last operation cannot be read",
                ))?;
            kind = u16::from_be_bytes(array(from)?);
        }
        if kind != SECTION_END {
            return Err(Bad::Damaged("it has a section that this program does not know").into());
        }
        let sections = Sections {
            applied,
            numbering,
            tokens,
            settings,
            sessions,
            clock,
            timers,
            unacknowledged,
            replies_hash,
        };
        Ok(Self {
            sections,
            hash: (has_hash == 1).then_some(hash),
            program,
        })
    }
}

impl Sections {
    /// The state before the first log entry.
    pub(super) fn empty(settings: Settings) -> Self {
        let sessions = SessionTable::new(settings.sessions);
        let (clock, timers, unacknowledged) = Default::default();
        let numbering = Numbering::plain(0, settings.timeline);
        Self {
            applied: 0,
            numbering,
            tokens: PartitionTokens::default(),
            settings,
            sessions,
            clock,
            timers,
            unacknowledged,
            replies_hash: 0,
        }
    }

    /// Encodes the agreed time of day, the timers and the unacknowledged messages.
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
                timers.len() as u64,
            ],
        )?;
        write_u64s(to, timers.iter().flat_map(|(at, id)| [at.as_nanos(), id]))?;
        unacknowledged.write(to)
    }
}

/// Reads the service's key-value tables at the start of a snapshot, if it has any. Also returns the
/// format version of the rest of the snapshot, which follows the tables.
pub(super) fn read_tables(
    from: &mut dyn Read,
    to: &Destination,
) -> Result<(Vec<ByteTable>, u16), RestoreError> {
    match u16::from_be_bytes(array(from)?) {
        stream::VERSION => Ok((stream::read(from, to)?, u16::from_be_bytes(array(from)?))),
        version => Ok((Vec::new(), version)),
    }
}

/// Replaces the state of `service` by `tables` and by the service's part of a snapshot. That part
/// is read from `from`, which must have no bytes after it.
pub(super) fn read_service(
    (tables, from): (Vec<ByteTable>, &mut dyn Read),
    service: &mut dyn Machine,
) -> Result<(), RestoreError> {
    let mut blocks = BlockReader::new(from);
    let restored = catch(|| scope::provide(tables, || service.restore_from(&mut blocks)));
    let restored = restored.unwrap_or_else(|panic| Err(format!("it panicked: {panic}")));
    if let Some(error) = blocks.error {
        return Err(read_error(&error));
    }
    restored.map_err(RestoreError::Service)?;
    let mut after = [0];
    if blocks
        .read(&mut after)
        .map_err(|error| read_error(&error))?
        != 0
    {
        return Err(RestoreError::Service(
            "it did not read all bytes".to_owned(),
        ));
    }
    if from.read(&mut after).map_err(|error| read_error(&error))? != 0 {
        return Err(SnapshotError::Damaged("there are bytes after the end").into());
    }
    Ok(())
}

/// Calls `write` twice: to measure the section, and to write it. Buffering it would take as much
/// memory as the state that it contains.
fn write_section(
    to: &mut dyn Write,
    kind: u16,
    write: impl Fn(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let mut len = Length(0);
    write(&mut len)?;

    to.write_all(&kind.to_be_bytes())?;
    to.write_all(&len.0.to_be_bytes())?;
    write(to)
}

/// Counts the bytes that are written to it.
struct Length(u64);

impl Write for Length {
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
        let at = Instant::from_nanos(from.u64()?);
        let id = from.u64()?;
        timers
            .set(id, at)
            .map_err(|_| SnapshotError::Damaged("there are too many timers"))?;
    }

    let unacknowledged = Unacknowledged::read(from)?;
    if !from.is_at_end() {
        return Err(SnapshotError::Truncated);
    }
    Ok((AgreedClock { zero, floor }, timers, unacknowledged))
}

/// Returns the contents of the next section, which must be of this `kind`.
fn read_section(from: &mut dyn Read, kind: u16) -> Result<Vec<u8>, RestoreError> {
    let len = read_section_len(from, kind)?;
    read_exactly(from, len)
}

/// Decodes the next section, which must be of this `kind`, without buffering it.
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
    if u16::from_be_bytes(array(from)?) != kind {
        return Err(SnapshotError::Damaged("a section is missing").into());
    }
    Ok(u64::from_be_bytes(array(from)?))
}
