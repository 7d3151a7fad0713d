//! The two files through which a durable node's runs learn about each other's calls.
//!
//! Both are hidden, so that no release or tool takes them for data.
//!
//! - `.calls` is never synced. It has the [page](super::page)'s lines, then what the run knew at
//!   its start, then the names of the methods, and it begins with the offsets of those parts.
//! - `.given-up` is synced, and exists only while the node has given up on a call.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;

use hovercraft_core::applier::{
    CallHistory, CallId, FinishedCalls, GivenUp, Interruption, LastRun, Running,
};
use hovercraft_core::id::NodeId;
use hovercraft_core::storage::{StorageError, Stored, io_error_at};
use hovercraft_platform::file::sync_directory;
use hovercraft_platform::mapping::{Line, Lines};
use prost::Message as _;

use super::page::{Layout, Page, Unfinished};

const PAGE_FILE: &str = ".calls";
const PROMISE_FILE: &str = ".given-up";

/// Ends the file's first line. A build with another layout must use another value.
const MAGIC: [u8; 8] = *b"calls v1";
/// Where the page's header has no words of its own.
const HEAD_OFFSET: usize = 32;

const DROPPABLE: &str = "unfinished";
const UNCERTAIN: &str = "perhaps-finished";

/// What the files must belong to in order to count.
#[derive(Clone, Copy, Debug)]
pub(super) struct Owner<'a> {
    pub(super) node: NodeId,
    pub(super) directory: &'a Path,
    /// The store's boot id, which changes when the node starts over without its data.
    pub(super) store: u64,
    pub(super) kernel_boot_id: Option<&'a str>,
    pub(super) build: u64,
}

/// What a starting node has concluded from its earlier runs.
#[derive(Debug, Default)]
pub(in crate::node::group) struct Verdicts {
    pub(in crate::node::group) given_up: Vec<GivenUp>,
    /// The method of a read in which the last two runs have died.
    pub(in crate::node::group) fatal_read: Option<String>,
}

#[derive(prost::Message)]
struct Start {
    #[prost(fixed64, tag = "1")]
    store: u64,
    #[prost(string, tag = "2")]
    kernel_boot_id: String,
    #[prost(fixed64, tag = "3")]
    build: u64,
    #[prost(uint64, tag = "4")]
    forgotten_through: u64,
    /// Pairs of numbers, of which the first is the bound for all earlier calls.
    #[prost(uint64, repeated, tag = "5")]
    finished: Vec<u64>,
    /// Pairs of numbers.
    #[prost(uint64, repeated, tag = "6")]
    died_in: Vec<u64>,
    /// The methods of the reads in which the run before has died.
    #[prost(string, repeated, tag = "7")]
    died_in_reads: Vec<String>,
}

struct Found {
    layout: Layout,
    lines: Vec<Line>,
    start: Start,
    methods: Vec<String>,
}

/// Judges the previous run, syncs the node's promises, and creates the page for a new run.
pub(super) fn open(
    owner: Owner<'_>,
    layout: Layout,
    stored: &Stored,
) -> Result<(Option<Page>, CallHistory, Verdicts), StorageError> {
    let path = owner.directory.join(PAGE_FILE);
    let found = fs::read(&path).ok().and_then(|bytes| parse(&bytes));
    let found = found.filter(|found| found.start.store == owner.store);
    let kernel_boot_id = owner.kernel_boot_id.unwrap_or_default();
    let is_other_boot = |found: &Found| found.start.kernel_boot_id != kernel_boot_id;
    let has_moved = found.as_ref().is_some_and(is_other_boot);
    let found = found.filter(|_| !has_moved);

    let died_in_reads = found.as_ref().map(|found| found.report_deaths(owner.node));
    let died_in_reads = died_in_reads.unwrap_or_default();
    let fatal_read = found.as_ref().and_then(|found| {
        let is_repeated = |method: &&String| found.start.died_in_reads.contains(method);
        let is_same_build = found.start.build == owner.build;
        died_in_reads
            .iter()
            .find(is_repeated)
            .filter(|_| is_same_build)
    });
    let fatal_read = fatal_read.cloned();

    let mut last_run = found.map(|found| found.into_last_run(owner.build));
    // Without a boot id, any restart may have been a reboot, which leaves an outdated page.
    if let Some(last_run) = last_run.as_mut().filter(|_| kernel_boot_id.is_empty()) {
        last_run.history.forgotten_through = stored.log.last();
    }

    let promise_path = owner.directory.join(PROMISE_FILE);
    let failed = |error| io_error_at(&promise_path, error);
    let promised = match fs::read(&promise_path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        bytes => String::from_utf8_lossy(&bytes.map_err(failed)?).into_owned(),
    };
    let (history, given_up) =
        CallHistory::start(last_run, parse_promises(&promised, owner), stored);
    let promises = emit_promises(&given_up, owner);
    if promises != promised {
        store_promises(&promise_path, &promises).map_err(failed)?;
        sync_directory(owner.directory).map_err(failed)?;
    }

    let (before, later) = history.finished.parts();
    let start = Start {
        store: owner.store,
        kernel_boot_id: kernel_boot_id.to_owned(),
        build: owner.build,
        forgotten_through: history.forgotten_through,
        finished: to_numbers([before].into_iter().chain(later)),
        died_in: to_numbers(history.died_in.iter().copied()),
        died_in_reads,
    };
    let page = match create(&path, layout, &start) {
        Ok(page) => Some(page),
        Err(error) => {
            tracing::warn!(
                node = %owner.node, %error,
                "cannot create {}, so this node cannot give up on a write that hangs or kills it",
                path.display()
            );
            // The old page would hide the calls that this run finishes.
            remove(&path).map_err(|error| io_error_at(&path, error))?;
            None
        }
    };
    // The disk may return to the machine that wrote the old page, which would still trust it.
    if has_moved {
        sync_directory(owner.directory).map_err(|error| io_error_at(&path, error))?;
    }

    let verdicts = Verdicts {
        given_up,
        fatal_read,
    };
    Ok((page, history, verdicts))
}

/// Returns whether the last run of the node in `directory` ended inside a call of its service,
/// without having been asked to stop.
pub fn has_died_in_call(directory: &Path) -> bool {
    let bytes = fs::read(directory.join(PAGE_FILE)).ok();
    let found = bytes.and_then(|bytes| parse(&bytes));
    found.is_some_and(|found| found.fatal_calls().next().is_some())
}

/// Creates a new file, because a thread of the previous run may still have the old one mapped.
fn create(path: &Path, layout: Layout, start: &Start) -> io::Result<Page> {
    let start = start.encode_to_vec();
    let mut bytes = vec![0; layout.lines() * size_of::<Line>()];
    let numbers = [layout.slots, layout.has_ring.into(), start.len()];
    let head = numbers.map(|number| (number as u64).to_le_bytes());
    bytes[HEAD_OFFSET..][..24].copy_from_slice(head.as_flattened());
    bytes[HEAD_OFFSET + 24..][..8].copy_from_slice(&MAGIC);
    bytes.extend(start);

    let (mut file, temporary) = create_beside(path)?;
    file.write_all(&bytes)?;
    let lines = Lines::of_file(&file, layout.lines())?;
    fs::rename(temporary, path)?;
    Ok(Page::new(lines, layout, Some((file, bytes.len() as u64))))
}

fn create_beside(path: &Path) -> io::Result<(File, PathBuf)> {
    let temporary = path.with_added_extension("new");
    remove(&temporary)?;
    let mut options = File::options();
    options.read(true).write(true).create_new(true).mode(0o600);
    Ok((options.open(&temporary)?, temporary))
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn parse(bytes: &[u8]) -> Option<Found> {
    let (words, _) = bytes.as_chunks::<8>();
    let [slots, has_ring, start_len, MAGIC] = *words.get(HEAD_OFFSET / 8..)?.first_chunk()? else {
        return None;
    };
    let layout = Layout {
        slots: u16::try_from(u64::from_le_bytes(slots)).ok()?.into(),
        has_ring: has_ring != [0; 8],
    };
    let (page, rest) = bytes.split_at_checked(layout.lines() * size_of::<Line>())?;
    let (start, methods) = rest.split_at_checked(u64::from_le_bytes(start_len).try_into().ok()?)?;

    let to_line = |words: &[[u8; 8]; 8]| words.map(|word| AtomicU64::new(u64::from_ne_bytes(word)));
    let (lines, _) = page.as_chunks().0.as_chunks();
    Some(Found {
        layout,
        lines: lines.iter().map(to_line).collect(),
        start: Start::decode(start).ok()?,
        methods: String::from_utf8_lossy(methods)
            .lines()
            .map(str::to_owned)
            .collect(),
    })
}

impl Found {
    /// The calls in which the run has died. One that was asked to stop may leave calls unfinished.
    fn fatal_calls(&self) -> impl Iterator<Item = Unfinished> {
        let calls = self.layout.unfinished(&self.lines);
        calls.filter(|_| !Layout::is_stopping(&self.lines))
    }

    /// Logs the calls in which the run has died, and returns the methods of the reads among them.
    fn report_deaths(&self, node: NodeId) -> Vec<String> {
        let mut reads = Vec::new();
        for call in self.fatal_calls() {
            let method = self.methods.get(call.method).cloned().unwrap_or_default();
            tracing::warn!(
                %node, method, entry = super::entry_of(call.running),
                "the previous process died while the service was in this call"
            );
            if call.running == Running::Read {
                reads.push(method);
            }
        }
        reads
    }

    fn into_last_run(self, build: u64) -> LastRun {
        let mut finished = FinishedCalls::default();
        let mut calls = to_calls(&self.start.finished);
        calls.next().inspect(|call| finished.insert_before(*call));
        calls.for_each(|call| finished.insert(call));
        self.layout.add_finished(&self.lines, &mut finished);

        let interrupted = self.layout.unfinished(&self.lines).filter_map(|it| {
            let Running::Write(call) = it.running else {
                return None;
            };
            let interruption = if it.is_overdue {
                Interruption::Overdue
            } else if Layout::is_stopping(&self.lines) {
                Interruption::Stop
            } else {
                Interruption::Death
            };
            Some((call, interruption))
        });
        LastRun {
            history: CallHistory {
                finished,
                forgotten_through: self.start.forgotten_through,
                died_in: to_calls(&self.start.died_in).collect(),
            },
            interrupted: interrupted.collect(),
            is_same_build: self.start.build == build,
        }
    }
}

fn to_numbers(calls: impl Iterator<Item = CallId>) -> Vec<u64> {
    calls.flat_map(|it| [it.index, it.call.into()]).collect()
}

fn to_calls(numbers: &[u64]) -> impl Iterator<Item = CallId> {
    numbers.as_chunks().0.iter().map(|&[index, call]| CallId {
        index,
        call: call as u32,
    })
}

/// Returns a line for each call: `STORE BUILD ENTRY CALL unfinished|perhaps-finished`.
fn emit_promises(calls: &[GivenUp], owner: Owner<'_>) -> String {
    let prefix = promise_prefix(owner);
    let line = |it: &GivenUp| {
        let state = if it.may_have_finished {
            UNCERTAIN
        } else {
            DROPPABLE
        };
        format!("{prefix}{} {} {state}\n", it.call.index, it.call.call)
    };
    calls.iter().map(line).collect()
}

/// Leaves out the promises of other builds and stores.
fn parse_promises(text: &str, owner: Owner<'_>) -> Vec<GivenUp> {
    let prefix = promise_prefix(owner);
    let parse = |line: &str| {
        let mut words = line.strip_prefix(&prefix)?.split(' ');
        let call = CallId {
            index: words.next()?.parse().ok()?,
            call: words.next()?.parse().ok()?,
        };
        Some(GivenUp {
            call,
            may_have_finished: words.next() != Some(DROPPABLE),
        })
    };
    text.lines().filter_map(parse).collect()
}

fn promise_prefix(owner: Owner<'_>) -> String {
    format!("{:016x} {:016x} ", owner.store, owner.build)
}

fn store_promises(path: &Path, text: &str) -> io::Result<()> {
    if text.is_empty() {
        return remove(path);
    }
    let (mut file, temporary) = create_beside(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(temporary, path)
}
