//! Converts a backup of the key-value store from before 0.1.0, when it had eight partitions.
//!
//! No service in this build can load such a backup, so we rewrite its bytes. The layouts are those
//! of `applier/frozen.rs` and `checkpoint/stream.rs` in the core, and of `apps/kv`. They are
//! spelled out here because neither side can change: the result is a backup as 0.1.0 would have
//! written it.
//!
//! The result depends only on the backup, because each machine of a cluster restores on its own.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::path::Path;
use std::sync::Arc;

use bytes::BufMut;
use hovercraft_core::Settings;
use hovercraft_core::node::SnapshotMeta;
use hovercraft_core::service::{Descriptor, SnapshotView, encode};
use hovercraft_core::snapshot::{Opened, SnapshotStore as _};
use hovercraft_core::storage::{StorageError, io_error, io_error_at};
use hovercraft_platform::file::{TempDir, private_directory};
use hovercraft_runtime::storage::backups::Backup;
use hovercraft_runtime::storage::files;
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;

const PARTITIONS: usize = 8;
/// The store, like each partition, has the values, the deadlines by key, and the keys by deadline.
const TABLES: usize = 3;
const TABLES_VERSION: u16 = 8;

const SECTION_END: u16 = 0;
const SECTION_SETTINGS: u16 = 1;
const SECTION_PENDING: u16 = 3;

const PARTITION_HEADER: &[u8] = b"hcraftkv\0\0\0\x03";
const STORE_HEADER: &[u8] = b"hcraftkv\0\0\0\x04";

/// A converted backup, which is deleted when this is dropped.
pub(crate) struct Converted {
    pub(crate) backup: Backup,
    _directory: TempDir,
}

/// Returns `None` if `old` is any other backup. The rows go through `TMPDIR`, not through memory.
pub(crate) fn convert(mut old: Opened) -> Result<Option<Converted>, StorageError> {
    let Some(mut meta) = SnapshotMeta::parse(&old.meta) else {
        return Ok(None);
    };
    if Some(&*meta.settings.service) != descriptor(PARTITIONS).as_ref() {
        return Ok(None);
    }

    let directory = private_directory("hovercraft-backup-")
        .map_err(|error| io_error_at(&std::env::temp_dir(), error))?;
    let Some(state) = State::read(&mut old.state, directory.path()).map_err(storage_error)? else {
        return Ok(None);
    };
    remove_partitions(&mut meta.settings);

    let mut store = FileSnapshotStore::open(&files(), directory.path())?;
    let info = store.put(old.info.index, old.info.term, &meta.emit(), Box::new(state))?;
    Ok(Some(Converted {
        backup: Backup::open(&files(), &store.path_of(&info))?,
        _directory: directory,
    }))
}

fn storage_error(error: io::Error) -> StorageError {
    match error.kind() {
        io::ErrorKind::InvalidData => StorageError::Damaged(error.to_string()),
        _ => io_error(error),
    }
}

/// Describes version 1 of `kv`, which has no migration and no schemas.
fn descriptor(partitions: usize) -> Option<Descriptor> {
    Descriptor::parse(&encode(&("kv", 1_u32, partitions, 0_u32, None::<()>)))
}

fn remove_partitions(settings: &mut Settings) {
    settings.service = Arc::new(descriptor(0).expect("the descriptor is well-formed"));
}

struct State {
    /// The tables of partition 0, then those of partition 1, and so on.
    tables: Vec<Rows>,
    /// The data after the tables, already converted.
    rest: Vec<u8>,
}

impl State {
    /// Returns `None` for the state of another service that is also called `kv`.
    fn read(from: &mut dyn Read, directory: &Path) -> io::Result<Option<Self>> {
        if read_array::<6>(from)?[..] != tables_header(PARTITIONS * TABLES) {
            return Ok(None);
        }
        let tables = (0..PARTITIONS * TABLES).map(|_| Rows::set_aside(from, directory));
        let tables = tables.collect::<io::Result<Vec<_>>>()?;

        // Reading to the end verifies the backup's id.
        let mut rest = Vec::new();
        from.read_to_end(&mut rest)?;

        let queues = tables.iter().skip(TABLES - 1).step_by(TABLES);
        let first_deadlines = queues.filter_map(|queue| queue.next.as_ref()?.0.first_chunk());
        let earliest = first_deadlines.min().copied().map(u64::from_be_bytes);
        Ok(convert_rest(&rest, earliest).map(|rest| Self { tables, rest }))
    }
}

impl SnapshotView for State {
    fn write(mut self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&tables_header(TABLES))?;
        for table in 0..TABLES {
            let parts = self.tables.iter_mut().skip(table).step_by(TABLES);
            merge(parts.collect(), to)?;
        }
        to.write_all(&self.rest)
    }
}

fn tables_header(count: usize) -> Vec<u8> {
    [
        &TABLES_VERSION.to_be_bytes()[..],
        &(count as u32).to_be_bytes(),
    ]
    .concat()
}

/// Converts the applier's sections and the service's plain fields, given the earliest deadline.
fn convert_rest(mut from: &[u8], earliest: Option<u64>) -> Option<Vec<u8>> {
    // The state hash covered the partitions, so the head gets none.
    let mut to = from.split_off(..2 + 8)?.to_vec();
    from.split_off(..1 + 8)?;
    to.put_bytes(0, 1 + 8);

    loop {
        let kind = u16::from_be_bytes(read_array(&mut from).ok()?);
        to.put_u16(kind);
        if kind == SECTION_END {
            break;
        }
        let len = u64::from_be_bytes(read_array(&mut from).ok()?);
        let section = from.split_off(..usize::try_from(len).ok()?)?;
        let section = match kind {
            SECTION_SETTINGS => {
                let mut settings = Settings::parse(section)?;
                remove_partitions(&mut settings);
                settings.emit().to_vec()
            }
            SECTION_PENDING => with_one_timer(section, earliest)?,
            _ => section.to_vec(),
        };
        to.put_u64(section.len() as u64);
        to.put_slice(&section);
    }

    // Only the first partition's timers precede its header.
    let mut candidates = from.windows(PARTITION_HEADER.len());
    candidates.find(|bytes| *bytes == PARTITION_HEADER)?;

    // Watches are left out, because a restore ends their sessions.
    let (tables, watches) = ([0_u64, 1, 2], Vec::<()>::new());
    let fields = encode(&(tables, earliest.unwrap_or(0), watches));
    let block = [STORE_HEADER, &fields].concat();
    to.put_u32(block.len() as u32);
    to.put_slice(&block);
    to.put_u32(0);
    Some(to)
}

/// Replaces the partitions' timers with the store's only one, which has id 0.
fn with_one_timer(mut section: &[u8], due: Option<u64>) -> Option<Vec<u8>> {
    let clock = section.split_off(..2 * 8)?;
    let timers = u64::from_be_bytes(read_array(&mut section).ok()?);
    section.split_off(..usize::try_from(timers).ok()?.checked_mul(2 * 8)?)?;

    let timers = due.map_or(vec![0], |due| vec![1, due, 0]);
    let timers = Vec::from_iter(timers.into_iter().flat_map(u64::to_be_bytes));
    Some([clock, &timers, section].concat())
}

/// Writes the rows of all `parts` as one table, in key order.
fn merge(mut parts: Vec<&mut Rows>, to: &mut dyn Write) -> io::Result<()> {
    let len: u64 = parts.iter().map(|part| part.len).sum();
    to.write_all(&len.to_be_bytes())?;

    loop {
        let unfinished = parts.iter_mut().filter(|part| part.next.is_some());
        let Some(first) = unfinished.min_by(|a, b| a.next.cmp(&b.next)) else {
            return Ok(());
        };
        if let Some(row) = first.advance()? {
            write_row(&row, to)?;
        }
    }
}

/// A key and its value.
type Row = (Vec<u8>, Vec<u8>);

/// A table in an unnamed file of its own, because a backup can only be read from start to end.
struct Rows {
    file: BufReader<File>,
    len: u64,
    unread: u64,
    next: Option<Row>,
}

impl Rows {
    fn set_aside(from: &mut dyn Read, directory: &Path) -> io::Result<Self> {
        let len = u64::from_be_bytes(read_array(from)?);
        let path = directory.join("rows");
        let mut file = BufWriter::new(File::create_new(&path)?);
        fs::remove_file(&path)?;
        for _ in 0..len {
            write_row(&read_row(from)?, &mut file)?;
        }
        let mut file = file.into_inner()?;
        file.rewind()?;

        let mut rows = Self {
            file: BufReader::new(file),
            len,
            unread: len,
            next: None,
        };
        rows.advance()?;
        Ok(rows)
    }

    /// Returns the row that was next.
    fn advance(&mut self) -> io::Result<Option<Row>> {
        let row = self.next.take();
        if self.unread > 0 {
            self.unread -= 1;
            self.next = Some(read_row(&mut self.file)?);
        }
        Ok(row)
    }
}

fn read_row(from: &mut dyn Read) -> io::Result<Row> {
    let mut read_field = || -> io::Result<_> {
        let mut field = vec![0; u32::from_be_bytes(read_array(from)?) as usize];
        from.read_exact(&mut field)?;
        Ok(field)
    };
    Ok((read_field()?, read_field()?))
}

fn write_row((key, value): &Row, to: &mut dyn Write) -> io::Result<()> {
    for field in [key, value] {
        to.write_all(&(field.len() as u32).to_be_bytes())?;
        to.write_all(field)?;
    }
    Ok(())
}

fn read_array<const N: usize>(from: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}
