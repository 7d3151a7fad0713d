//! The file below redb, with a checksum for each page: [`CheckedPages`].
//!
//! redb checks its own checksums only in a repair. In ordinary reads a flipped bit changes a value
//! or hides a key, and this replica would answer differently from the others.
//!
//! | place in the file | contents |
//! |---|---|
//! | every 1025th page, from the first on | the CRC-32 of each of the next 1024 pages, with its number |
//! | the other pages | the pages of redb |
//!
//! A crash may separate a page from its checksum. That is harmless, because redb overwrites only
//! pages that no commit needs. Its header is the exception, so the header's checksum lies in the
//! same sector.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;

use hovercraft_runtime::storage::Activity;

const PAGE: usize = 4096;
const SUM_LEN: usize = 4;
/// Number of pages whose checksums fill one page.
const GROUP: u64 = (PAGE / SUM_LEN) as u64;
/// Length of the sector that has redb's header at its beginning, and a checksum at its end.
const HEADER_LEN: usize = 512;

/// Number of bytes after which a commit syncs its pages so far. The journal's syncs on the same
/// disk would otherwise wait for a whole checkpoint.
const SYNC_EVERY: u64 = 2 << 20;
/// Pause between two attempts to write to a full disk.
const FULL_PAUSE: Duration = Duration::from_millis(200);

/// The facts about a file that its engine and its pages share.
#[derive(Debug, Default)]
pub(super) struct Condition {
    is_open: AtomicBool,
    damage: OnceLock<String>,
}

impl Condition {
    /// Sets whether redb has the file open. While it opens or closes it, a full disk is an error.
    pub(super) fn set_open(&self, is_open: bool) {
        self.is_open.store(is_open, Ordering::Relaxed);
    }

    /// The first failed read. redb reports all later calls alike, also after a failed write, which
    /// leaves the file intact.
    pub(super) fn damage(&self) -> Option<&String> {
        self.damage.get()
    }
}

/// See the [module](self).
#[derive(Debug)]
pub(super) struct CheckedPages {
    file: File,
    activity: Arc<Activity>,
    unsynced: AtomicU64,
    condition: Arc<Condition>,
    /// The pages that redb has written, by number, if the file must not change. It writes a few
    /// even when it is only opened and closed.
    withheld: Option<Mutex<BTreeMap<u64, Vec<u8>>>>,
}

impl CheckedPages {
    pub(super) fn new(file: File, activity: &Arc<Activity>, is_read_only: bool, condition: &Arc<Condition>) -> Self {
        let withheld = is_read_only.then(Mutex::default);
        Self {
            file,
            activity: Arc::clone(activity),
            unsynced: AtomicU64::new(0),
            condition: Arc::clone(condition),
            withheld,
        }
    }

    /// Fills `to` with the pages from `first` on, which belong to one group.
    fn read_run(&self, first: u64, to: &mut [u8]) -> io::Result<()> {
        let mut sums = vec![0; to.len() / PAGE * SUM_LEN];
        self.file.read_exact_at(to, place_of(first))?;
        self.file.read_exact_at(&mut sums, place_of_sum(first))?;
        let mut pages = (first..).zip(to.chunks(PAGE)).zip(sums.chunks(SUM_LEN));
        pages.try_for_each(|((number, page), stated)| check(number, page, stated))
    }

    fn read_checked(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let withheld = self.withheld.as_ref().map(|pages| pages.lock().unwrap_or_else(PoisonError::into_inner));
        let withheld = |number| withheld.as_ref()?.get(&number);
        if offset == 0 {
            let mut header = withheld(0).cloned().map_or_else(|| self.read_header(), Ok)?;
            header.resize(len, 0);
            return Ok(header);
        }
        let mut bytes = vec![0; len];
        let longest = if self.withheld.is_some() { 1 } else { GROUP };
        self.activity.time_read(|| {
            runs(offset, len, longest)?.try_for_each(|(first, run)| match withheld(first) {
                Some(page) => {
                    bytes[run].copy_from_slice(page);
                    Ok(())
                }
                None => self.read_run(first, &mut bytes[run]),
            })
        })?;
        Ok(bytes)
    }

    fn read_header(&self) -> io::Result<Vec<u8>> {
        let mut header = vec![0; HEADER_LEN];
        self.file.read_exact_at(&mut header, place_of(0))?;
        let stated = header.split_off(HEADER_LEN - SUM_LEN);
        check(0, &header, &stated).map(|()| header)
    }

    /// Writes bytes, and waits while the disk is full. After an error redb would refuse even reads
    /// until it is opened again.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        let mut has_warned = false;
        loop {
            match self.file.write_all_at(bytes, at) {
                Err(error)
                    if is_full(&error)
                        && self.condition.is_open.load(Ordering::Relaxed)
                        && !self.activity.is_interrupted() => {}
                written => return written,
            }
            if !std::mem::replace(&mut has_warned, true) {
                self.activity.count_full_disk();
                tracing::warn!(
                    "the disk has no room for the tables. Nothing is lost, and the node continues when it has"
                );
            }
            thread::park_timeout(FULL_PAUSE);
        }
    }
}

impl redb::StorageBackend for CheckedPages {
    fn len(&self) -> io::Result<u64> {
        let pages = self.file.metadata()?.len() / PAGE as u64;
        Ok((pages - pages.div_ceil(GROUP + 1)) * PAGE as u64)
    }

    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.read_checked(offset, len).inspect_err(|error| _ = self.condition.damage.get_or_init(|| error.to_string()))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let pages = len.div_ceil(PAGE as u64);
        if self.withheld.is_some() {
            return Ok(());
        }
        self.file.set_len((pages + pages.div_ceil(GROUP)) * PAGE as u64)?;
        // redb refuses a file that is shorter than its header says, and writes that before its
        // sync.
        self.file.sync_data()
    }

    fn sync_data(&self, _: bool) -> io::Result<()> {
        self.unsynced.store(0, Ordering::Relaxed);
        if self.withheld.is_some() { Ok(()) } else { self.file.sync_data() }
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if let Some(withheld) = &self.withheld {
            let pages = (offset / PAGE as u64..).zip(bytes.chunks(PAGE).map(<[u8]>::to_vec));
            withheld.lock().unwrap_or_else(PoisonError::into_inner).extend(pages);
            return Ok(());
        }
        if offset == 0 && bytes.len() <= HEADER_LEN - SUM_LEN {
            let mut header = bytes.to_vec();
            header.resize(HEADER_LEN - SUM_LEN, 0);
            header.extend(sum(0, &header));
            return self.write_at(&header, place_of(0));
        }
        for (first, run) in runs(offset, bytes.len(), GROUP)? {
            let sums = (first..).zip(bytes[run.clone()].chunks(PAGE)).flat_map(|(number, page)| sum(number, page));
            self.write_at(&Vec::from_iter(sums), place_of_sum(first))?;
            self.write_at(&bytes[run], place_of(first))?;
        }
        self.activity.count_written(bytes.len());
        if self.unsynced.fetch_add(bytes.len() as u64, Ordering::Relaxed) >= SYNC_EVERY {
            self.sync_data(false)?;
        }
        Ok(())
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Divides `len` bytes from redb's `offset` on into runs that cross no multiple of `longest` pages.
/// Returns the number of the first page of each, and its place among the bytes.
fn runs(offset: u64, len: usize, longest: u64) -> io::Result<impl Iterator<Item = (u64, std::ops::Range<usize>)>> {
    if offset == 0 || !offset.is_multiple_of(PAGE as u64) || !len.is_multiple_of(PAGE) {
        return Err(io::Error::new(ErrorKind::InvalidData, format!("{len} bytes at {offset} are no whole pages")));
    }
    let mut done = 0;
    Ok(std::iter::from_fn(move || {
        let (first, start) = ((offset + done as u64) / PAGE as u64, done);
        done = len.min(start + (longest - first % longest) as usize * PAGE);
        (start < len).then_some((first, start..done))
    }))
}

/// Offset in the file of redb's page with this number.
fn place_of(number: u64) -> u64 {
    (number + number / GROUP + 1) * PAGE as u64
}

fn place_of_sum(number: u64) -> u64 {
    number / GROUP * (GROUP + 1) * PAGE as u64 + number % GROUP * SUM_LEN as u64
}

/// The checksum of zeros is zero, because that is what an extended file contains.
fn sum(number: u64, page: &[u8]) -> [u8; SUM_LEN] {
    if page.iter().all(|byte| *byte == 0) {
        return [0; SUM_LEN];
    }
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&number.to_be_bytes());
    hasher.update(page);
    hasher.finalize().to_be_bytes()
}

fn check(number: u64, page: &[u8], stated: &[u8]) -> io::Result<()> {
    if sum(number, page) == stated {
        return Ok(());
    }
    let what = format!("the page at byte {} does not match its checksum", place_of(number));
    Err(io::Error::new(ErrorKind::InvalidData, what))
}
