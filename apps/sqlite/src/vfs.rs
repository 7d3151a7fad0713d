//! A SQLite VFS that provides deterministic files, time and randomness for one request.
//!
//! Writes are buffered in memory until the request succeeds, so a failed request changes nothing,
//! and the journal and temporary files never reach a disk.

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::{c_char, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Mutex, Once, PoisonError};
use std::{mem, ptr, slice};

use hovercraft::QueryContext;
use hovercraft::service::Bytes;
use rusqlite::ffi::{self, SQLITE_OK, sqlite3_file, sqlite3_vfs};

/// Page size in bytes.
pub const PAGE_SIZE: usize = 4096;
/// Maximum pages written per request, including the journal and temporary files.
pub const WRITTEN_PAGES_MAX: usize = 16 << 10;
/// The Unix epoch as a Julian day number in milliseconds, which is how SQLite counts time.
const UNIX_EPOCH_MS: i64 = 210_866_760_000_000;
const MAIN_DB: usize = 0;

/// A file's in-memory state during a request.
#[derive(Debug, Default)]
pub struct File {
    /// Size of the whole file in bytes.
    pub length: u64,
    /// The pages written by this request, by page number.
    pub written: BTreeMap<u64, Vec<u8>>,
}

/// Looks up a database page as it was before the request.
pub type PageLookup<'a> = &'a dyn Fn(u64) -> Option<Bytes>;

struct System {
    stored: PageLookup<'static>,
    context: QueryContext,
    files: Vec<File>,
    written_pages: usize,
    /// A panic caught in a callback, such as from a failed disk read.
    panic: Option<Box<dyn Any + Send>>,
}

thread_local!(static SYSTEM: RefCell<Option<System>> = const { RefCell::new(None) });

/// Runs `work` against a database of `length` bytes whose pages come from `stored`, and returns its
/// result along with the changes to the database.
///
/// The time and random seed come from `context`. SQLite only takes its seed from the default VFS,
/// so this one installs itself as the default, and nothing else in the process may use SQLite.
///
/// # Panics
///
/// Resumes any panic from `stored` once SQLite has returned.
pub fn run<T>(
    stored: PageLookup<'_>,
    length: u64,
    context: &QueryContext,
    work: impl FnOnce() -> T,
) -> (T, File) {
    // SQLite's random number generator is global, and tests run several nodes in one process.
    static LOCK: Mutex<()> = Mutex::new(());
    static INSTALLED: Once = Once::new();
    let _guard = LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    INSTALLED.call_once(install);

    // SAFETY: the extended reference only lives in `SYSTEM`, which is cleared below even if `work`
    // panics.
    let stored = unsafe { mem::transmute::<PageLookup<'_>, PageLookup<'static>>(stored) };
    let files = vec![File {
        length,
        ..File::default()
    }];
    SYSTEM.set(Some(System {
        stored,
        context: *context,
        files,
        written_pages: 0,
        panic: None,
    }));

    // SAFETY: these are the documented arguments for forcing a reseed.
    unsafe { ffi::sqlite3_randomness(0, ptr::null_mut()) };
    let result = catch_unwind(AssertUnwindSafe(work));

    let mut system = SYSTEM
        .take()
        .expect("only this function removes the system");
    match (system.panic, result) {
        (Some(panic), _) | (None, Err(panic)) => resume_unwind(panic),
        (None, Ok(result)) => (result, system.files.swap_remove(MAIN_DB)),
    }
}

/// Runs the body of a VFS callback.
///
/// A panic must not unwind through C, so it's saved for [`run`] and reported to SQLite as an I/O
/// error.
fn with_system(body: impl FnOnce(&mut System) -> c_int) -> c_int {
    SYSTEM.with_borrow_mut(|system| {
        let system = match system {
            Some(system) if system.panic.is_none() => system,
            _ => return ffi::SQLITE_IOERR,
        };
        catch_unwind(AssertUnwindSafe(|| body(system))).unwrap_or_else(|panic| {
            system.panic = Some(panic);
            ffi::SQLITE_IOERR
        })
    })
}

impl System {
    /// Includes this request's writes. Missing pages read as zeros.
    fn page(&self, file: usize, number: u64) -> Vec<u8> {
        if let Some(page) = self.files[file].written.get(&number) {
            return page.clone();
        }
        if file == MAIN_DB
            && let Some(page) = (self.stored)(number)
        {
            return page.into();
        }
        vec![0; PAGE_SIZE]
    }

    /// Fills `buffer` from `offset` up to the end of the file, and returns a SQLite result code.
    fn read(&self, file: usize, mut offset: u64, buffer: &mut [u8]) -> c_int {
        let available = self.files[file].length.saturating_sub(offset);
        let len = available.min(buffer.len() as u64) as usize;
        let (mut unfilled, past_eof) = buffer.split_at_mut(len);

        while !unfilled.is_empty() {
            let page = self.page(file, offset / PAGE_SIZE as u64);
            let offset_in_page = offset as usize % PAGE_SIZE;
            let chunk_len = unfilled.len().min(PAGE_SIZE - offset_in_page);

            let (chunk, tail) = unfilled.split_at_mut(chunk_len);
            chunk.copy_from_slice(&page[offset_in_page..][..chunk_len]);
            offset += chunk_len as u64;
            unfilled = tail;
        }

        if past_eof.is_empty() {
            SQLITE_OK
        } else {
            ffi::SQLITE_IOERR_SHORT_READ
        }
    }

    /// Buffers a write page by page, and returns a SQLite result code.
    fn write(&mut self, file: usize, mut offset: u64, mut data: &[u8]) -> c_int {
        while !data.is_empty() {
            let page_number = offset / PAGE_SIZE as u64;
            let offset_in_page = offset as usize % PAGE_SIZE;
            if !self.files[file].written.contains_key(&page_number) {
                self.written_pages += 1;
            }
            if self.written_pages > WRITTEN_PAGES_MAX {
                return ffi::SQLITE_FULL;
            }

            let (chunk, tail) = data.split_at(data.len().min(PAGE_SIZE - offset_in_page));
            let mut page = if chunk.len() == PAGE_SIZE {
                vec![0; PAGE_SIZE]
            } else {
                self.page(file, page_number)
            };
            page[offset_in_page..][..chunk.len()].copy_from_slice(chunk);

            offset += chunk.len() as u64;
            data = tail;
            let file = &mut self.files[file];
            file.written.insert(page_number, page);
            file.length = file.length.max(offset);
        }
        SQLITE_OK
    }
}

/// An open file. SQLite allocates `szOsFile` bytes for it and passes them to every method.
#[repr(C)]
struct Handle {
    base: sqlite3_file,
    file: usize,
}

/// Returns an open file's index in [`System::files`].
///
/// # Safety
///
/// `handle` must have been initialized by [`open`].
unsafe fn file_index(handle: *mut sqlite3_file) -> usize {
    // SAFETY: `open` wrote a `Handle` here.
    unsafe { (*handle.cast::<Handle>()).file }
}

fn install() {
    let vfs = Box::leak(Box::new(sqlite3_vfs {
        iVersion: 2,
        szOsFile: size_of::<Handle>() as c_int,
        mxPathname: 64,
        zName: c"hovercraft".as_ptr(),
        xOpen: Some(open),
        xDelete: Some(delete),
        xAccess: Some(access),
        xFullPathname: Some(full_path),
        xRandomness: Some(randomness),
        xCurrentTimeInt64: Some(current_time),
        // SAFETY: the remaining fields are nullable pointers and optional functions, which SQLite
        // only needs for extensions and lock waits.
        ..unsafe { mem::zeroed() }
    }));

    // SAFETY: the VFS is never freed, and this `test_control` operation takes one integer.
    unsafe {
        assert_eq!(
            ffi::sqlite3_vfs_register(vfs, 1),
            SQLITE_OK,
            "SQLite cannot be initialised"
        );
        // Time zones differ between machines and bypass the VFS, so make 'localtime' an error.
        ffi::sqlite3_test_control(ffi::SQLITE_TESTCTRL_LOCALTIME_FAULT, 1 as c_int);
    }
}

/// Locks and syncs are no-ops, because each file has one connection and durability comes from the
/// replicated log.
static METHODS: ffi::sqlite3_io_methods = ffi::sqlite3_io_methods {
    iVersion: 1,
    xClose: Some(return_zero),
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(no_op),
    xFileSize: Some(file_size),
    xLock: Some(no_op),
    xUnlock: Some(no_op),
    xCheckReservedLock: Some(is_reserved),
    xFileControl: Some(file_control),
    xSectorSize: Some(return_zero),
    xDeviceCharacteristics: Some(return_zero),
    // SAFETY: the remaining fields are optional functions from later versions.
    ..unsafe { mem::zeroed() }
};

unsafe extern "C" fn open(
    _: *mut sqlite3_vfs,
    _: *const c_char,
    handle: *mut sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    with_system(|system| {
        let file = if flags & ffi::SQLITE_OPEN_MAIN_DB != 0 {
            MAIN_DB
        } else {
            system.files.push(File::default());
            system.files.len() - 1
        };

        // SAFETY: `handle` points to `szOsFile` aligned bytes, and `out_flags` is null or writable.
        unsafe {
            handle.cast::<Handle>().write(Handle {
                base: sqlite3_file { pMethods: &METHODS },
                file,
            });
            if !out_flags.is_null() {
                out_flags.write(flags);
            }
        }
        SQLITE_OK
    })
}

unsafe extern "C" fn read(
    handle: *mut sqlite3_file,
    buffer: *mut c_void,
    count: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: SQLite only passes open handles.
    let file = unsafe { file_index(handle) };
    // SAFETY: the buffer is `count` bytes long, and zeroing it makes it initialized.
    let buffer = unsafe {
        buffer.cast::<u8>().write_bytes(0, count as usize);
        slice::from_raw_parts_mut(buffer.cast(), count as usize)
    };
    with_system(|system| system.read(file, offset as u64, buffer))
}

unsafe extern "C" fn write(
    handle: *mut sqlite3_file,
    data: *const c_void,
    count: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: SQLite only passes open handles.
    let file = unsafe { file_index(handle) };
    // SAFETY: `data` is `count` bytes long.
    let data = unsafe { slice::from_raw_parts(data.cast(), count as usize) };
    with_system(|system| system.write(file, offset as u64, data))
}

unsafe extern "C" fn truncate(handle: *mut sqlite3_file, length: i64) -> c_int {
    // SAFETY: SQLite only passes open handles.
    let file = unsafe { file_index(handle) };
    with_system(|system| {
        system.files[file].length = length as u64;
        SQLITE_OK
    })
}

unsafe extern "C" fn file_size(handle: *mut sqlite3_file, length: *mut i64) -> c_int {
    // SAFETY: SQLite only passes open handles.
    let file = unsafe { file_index(handle) };
    // SAFETY: SQLite passes a valid output pointer.
    with_system(|system| unsafe { write_output(length, system.files[file].length as i64) })
}

unsafe extern "C" fn current_time(_: *mut sqlite3_vfs, now: *mut i64) -> c_int {
    with_system(|system| {
        let unix_ms = (system.context.wall_clock().as_nanos() / 1_000_000) as i64;
        // SAFETY: SQLite passes a valid output pointer.
        unsafe { write_output(now, UNIX_EPOCH_MS + unix_ms) }
    })
}

/// Repeats the request's seed, so that `random()` is the same on every node.
unsafe extern "C" fn randomness(_: *mut sqlite3_vfs, count: c_int, buffer: *mut c_char) -> c_int {
    with_system(|system| {
        let seed = system.context.seed().to_le_bytes();
        for offset in 0..count as usize {
            // SAFETY: the buffer is `count` bytes long.
            unsafe {
                buffer
                    .add(offset)
                    .write(seed[offset % seed.len()] as c_char)
            };
        }
        count
    })
}

unsafe extern "C" fn full_path(
    _: *mut sqlite3_vfs,
    _: *const c_char,
    _: c_int,
    path: *mut c_char,
) -> c_int {
    // SAFETY: `path` is longer than `mxPathname` bytes.
    unsafe { write_output(path.cast(), *b"main\0") }
}

/// No file exists, because no journal outlives its request.
unsafe extern "C" fn access(
    _: *mut sqlite3_vfs,
    _: *const c_char,
    _: c_int,
    exists: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes a valid output pointer.
    unsafe { write_output(exists, 0) }
}

unsafe extern "C" fn is_reserved(_: *mut sqlite3_file, is_reserved: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a valid output pointer.
    unsafe { write_output(is_reserved, 0) }
}

/// Stores `value` in an output parameter and returns `SQLITE_OK`.
///
/// # Safety
///
/// `out` must be valid for writes.
unsafe fn write_output<T>(out: *mut T, value: T) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { out.write(value) };
    SQLITE_OK
}

extern "C" fn delete(_: *mut sqlite3_vfs, _: *const c_char, _: c_int) -> c_int {
    SQLITE_OK
}

extern "C" fn file_control(_: *mut sqlite3_file, _: c_int, _: *mut c_void) -> c_int {
    ffi::SQLITE_NOTFOUND
}

extern "C" fn no_op(_: *mut sqlite3_file, _: c_int) -> c_int {
    SQLITE_OK
}

/// Zero means success for `xClose`, the default for `xSectorSize`, and no special features for
/// `xDeviceCharacteristics`.
extern "C" fn return_zero(_: *mut sqlite3_file) -> c_int {
    0
}
