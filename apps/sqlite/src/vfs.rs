//! SQLite's view of the operating system during one request: files, the clock and random numbers.
//!
//! All writes stay in memory until the request has succeeded. So the journal and temporary files
//! never reach a disk, and a failed request changes nothing.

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

/// Length of a page in bytes.
pub const PAGE: usize = 4096;
/// Maximum number of pages that a request writes to the database, its journal and temporary files.
pub const WRITTEN_PAGES_MAX: usize = 16 << 10;
/// The Unix epoch in SQLite's time scale, which is the Julian day number in milliseconds.
const UNIX_EPOCH_MS: i64 = 210_866_760_000_000;

/// In-memory state of one of SQLite's files while a request executes: the file's length, and the
/// pages that the request has written.
#[derive(Debug, Default)]
pub struct File {
    /// Length of the whole file in bytes.
    pub length: u64,
    /// The written pages by their numbers.
    pub written: BTreeMap<u64, Vec<u8>>,
}

/// Callback that returns the database page with the given number, as it was before the current
/// request.
pub type Stored<'a> = &'a dyn Fn(u64) -> Option<Bytes>;

/// Everything that the callbacks of SQLite see during one request.
struct System {
    stored: Stored<'static>,
    context: QueryContext,
    /// The files that SQLite uses in this request. The first file is the database.
    files: Vec<File>,
    written_pages: usize,
    /// A panic that a callback has caught, such as that of a failed read of the disk.
    panic: Option<Box<dyn Any + Send>>,
}

thread_local!(static SYSTEM: RefCell<Option<System>> = const { RefCell::new(None) });

/// Calls `work` while SQLite sees a database of `length` bytes, whose pages `stored` supplies.
/// SQLite gets its time and random seed from `context`. Returns the result of `work` and the
/// changes to the database.
///
/// This VFS becomes SQLite's default VFS, because only the default one seeds SQLite's random
/// numbers. So no other code of the process may use SQLite.
///
/// # Panics
/// If `stored` has panicked. The unwinding skips the frames of SQLite, and continues from here.
pub fn run<T>(
    stored: Stored<'_>,
    length: u64,
    context: &QueryContext,
    work: impl FnOnce() -> T,
) -> (T, File) {
    // SQLite has one random number generator per process, and tests run several nodes in a process.
    static TURN: Mutex<()> = Mutex::new(());
    static INSTALLED: Once = Once::new();
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    INSTALLED.call_once(install);
    // SAFETY: only `SYSTEM` has the longer lifetime. It is emptied below, even if `work` panics.
    let stored = unsafe { mem::transmute::<Stored<'_>, Stored<'static>>(stored) };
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
    // SAFETY: these are the documented arguments that make the generator ask for a new seed.
    unsafe { ffi::sqlite3_randomness(0, ptr::null_mut()) };
    let result = catch_unwind(AssertUnwindSafe(work));
    let mut system = SYSTEM
        .take()
        .expect("only this function removes the system");
    match system.panic.map_or(result, Err) {
        Ok(result) => (result, system.files.swap_remove(0)),
        Err(panic) => resume_unwind(panic),
    }
}

/// Runs the body of a callback. A panic must not unwind through C, so SQLite gets an error instead.
fn callback(body: impl FnOnce(&mut System) -> c_int) -> c_int {
    SYSTEM.with_borrow_mut(|system| {
        let Some(system) = system.as_mut().filter(|system| system.panic.is_none()) else {
            return ffi::SQLITE_IOERR;
        };
        catch_unwind(AssertUnwindSafe(|| body(system))).unwrap_or_else(|panic| {
            system.panic = Some(panic);
            ffi::SQLITE_IOERR
        })
    })
}

impl System {
    fn page(&self, file: usize, number: u64) -> Vec<u8> {
        let stored = || (file == 0).then(|| (self.stored)(number))?.map(Vec::from);
        self.files[file]
            .written
            .get(&number)
            .cloned()
            .or_else(stored)
            .unwrap_or_else(|| vec![0; PAGE])
    }

    fn read(&self, file: usize, mut offset: u64, buffer: &mut [u8]) -> c_int {
        let present = self.files[file]
            .length
            .saturating_sub(offset)
            .min(buffer.len() as u64);
        let (mut rest, missing) = buffer.split_at_mut(present as usize);
        while !rest.is_empty() {
            let number = offset / PAGE as u64;
            let start = offset as usize % PAGE;
            let part;
            (part, rest) = rest.split_at_mut(rest.len().min(PAGE - start));
            part.copy_from_slice(&self.page(file, number)[start..][..part.len()]);
            offset += part.len() as u64;
        }
        if missing.is_empty() {
            SQLITE_OK
        } else {
            ffi::SQLITE_IOERR_SHORT_READ
        }
    }

    fn write(&mut self, file: usize, mut offset: u64, mut rest: &[u8]) -> c_int {
        while !rest.is_empty() {
            let number = offset / PAGE as u64;
            let start = offset as usize % PAGE;
            self.written_pages += usize::from(!self.files[file].written.contains_key(&number));
            if self.written_pages > WRITTEN_PAGES_MAX {
                return ffi::SQLITE_FULL;
            }
            let part;
            (part, rest) = rest.split_at(rest.len().min(PAGE - start));
            let mut page = if part.len() == PAGE {
                vec![0; PAGE]
            } else {
                self.page(file, number)
            };
            page[start..][..part.len()].copy_from_slice(part);
            offset += part.len() as u64;
            let file = &mut self.files[file];
            file.written.insert(number, page);
            file.length = file.length.max(offset);
        }
        SQLITE_OK
    }
}

/// An open file. SQLite allocates `szOsFile` bytes for it, and passes them to each method.
#[repr(C)]
struct Handle {
    base: sqlite3_file,
    file: usize,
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
        xRandomness: Some(seed),
        xCurrentTimeInt64: Some(time),
        // SAFETY: the other fields are pointers and optional functions, for which zero means none.
        // SQLite needs those functions only for extensions and to wait for locks.
        ..unsafe { mem::zeroed() }
    }));
    // SAFETY: the VFS is never freed, and this operation of `test_control` takes one integer.
    unsafe {
        assert_eq!(
            ffi::sqlite3_vfs_register(vfs, 1),
            SQLITE_OK,
            "SQLite cannot be initialised"
        );
        // Time zones differ between machines, and bypass the VFS. This makes 'localtime' an error.
        ffi::sqlite3_test_control(ffi::SQLITE_TESTCTRL_LOCALTIME_FAULT, 1 as c_int);
    }
}

/// The file methods of the VFS. Locks and syncs do nothing: a file has one connection, and the log
/// makes requests durable.
static METHODS: ffi::sqlite3_io_methods = ffi::sqlite3_io_methods {
    iVersion: 1,
    xClose: Some(zero),
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(ignore),
    xFileSize: Some(length),
    xLock: Some(ignore),
    xUnlock: Some(ignore),
    xCheckReservedLock: Some(is_reserved),
    xFileControl: Some(control),
    xSectorSize: Some(zero),
    xDeviceCharacteristics: Some(zero),
    // SAFETY: the other fields are optional functions of later versions, for which zero means none.
    ..unsafe { mem::zeroed() }
};

unsafe extern "C" fn open(
    _: *mut sqlite3_vfs,
    _: *const c_char,
    handle: *mut sqlite3_file,
    flags: c_int,
    granted: *mut c_int,
) -> c_int {
    callback(|system| {
        let mut file = 0;
        if flags & ffi::SQLITE_OPEN_MAIN_DB == 0 {
            file = system.files.len();
            system.files.push(File::default());
        }
        // SAFETY: `handle` has `szOsFile` aligned bytes, and `granted` is null or writable.
        unsafe {
            handle.cast::<Handle>().write(Handle {
                base: sqlite3_file { pMethods: &METHODS },
                file,
            });
            if !granted.is_null() {
                granted.write(flags);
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
    // SAFETY: `open` has filled the handle. The buffer has `count` bytes, and is zeroed here.
    let (file, buffer) = unsafe {
        buffer.cast::<u8>().write_bytes(0, count as usize);
        (
            (*handle.cast::<Handle>()).file,
            slice::from_raw_parts_mut(buffer.cast(), count as usize),
        )
    };
    callback(|system| system.read(file, offset as u64, buffer))
}

unsafe extern "C" fn write(
    handle: *mut sqlite3_file,
    data: *const c_void,
    count: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: `open` has filled the handle, and the data have `count` bytes.
    let (file, data) = unsafe {
        (
            (*handle.cast::<Handle>()).file,
            slice::from_raw_parts(data.cast(), count as usize),
        )
    };
    callback(|system| system.write(file, offset as u64, data))
}

unsafe extern "C" fn truncate(handle: *mut sqlite3_file, length: i64) -> c_int {
    callback(|system| {
        // SAFETY: `open` has filled the handle.
        system.files[unsafe { (*handle.cast::<Handle>()).file }].length = length as u64;
        SQLITE_OK
    })
}

unsafe extern "C" fn length(handle: *mut sqlite3_file, length: *mut i64) -> c_int {
    // SAFETY: `open` has filled the handle, and SQLite passes a place for the result.
    callback(|system| unsafe {
        answer(
            length,
            system.files[(*handle.cast::<Handle>()).file].length as i64,
        )
    })
}

unsafe extern "C" fn time(_: *mut sqlite3_vfs, now: *mut i64) -> c_int {
    // SAFETY: SQLite passes a place for the result.
    callback(|system| unsafe {
        answer(
            now,
            UNIX_EPOCH_MS + (system.context.wall_clock().as_nanos() / 1_000_000) as i64,
        )
    })
}

unsafe extern "C" fn seed(_: *mut sqlite3_vfs, count: c_int, buffer: *mut c_char) -> c_int {
    callback(|system| {
        for (at, byte) in
            (0..count as usize).zip(system.context.seed().to_le_bytes().into_iter().cycle())
        {
            // SAFETY: the buffer has `count` bytes.
            unsafe { buffer.add(at).write(byte as c_char) };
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
    // SAFETY: `path` has more than `mxPathname` bytes.
    unsafe { answer(path.cast(), *b"main\0") }
}

/// Implements `xAccess`: reports that the file does not exist, because no journal outlives its
/// request.
unsafe extern "C" fn access(
    _: *mut sqlite3_vfs,
    _: *const c_char,
    _: c_int,
    exists: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes a place for the result.
    unsafe { answer(exists, 0) }
}

unsafe extern "C" fn is_reserved(_: *mut sqlite3_file, is_reserved: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a place for the result.
    unsafe { answer(is_reserved, 0) }
}

/// Writes `value` to SQLite's output parameter `place`, and returns `SQLITE_OK`.
///
/// # Safety
/// `place` is valid for a write.
unsafe fn answer<T>(place: *mut T, value: T) -> c_int {
    // SAFETY: the caller guarantees it.
    unsafe { place.write(value) };
    SQLITE_OK
}

extern "C" fn delete(_: *mut sqlite3_vfs, _: *const c_char, _: c_int) -> c_int {
    SQLITE_OK
}

extern "C" fn control(_: *mut sqlite3_file, _: c_int, _: *mut c_void) -> c_int {
    ffi::SQLITE_NOTFOUND
}

extern "C" fn ignore(_: *mut sqlite3_file, _: c_int) -> c_int {
    SQLITE_OK
}

/// File method that returns 0. That means success for `xClose`, the default for `xSectorSize`, and
/// no special characteristics for `xDeviceCharacteristics`.
extern "C" fn zero(_: *mut sqlite3_file) -> c_int {
    0
}
