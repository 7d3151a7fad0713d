//! Reads and writes many sockets with one system call. Entering the kernel accounts for a third of
//! the cost of a short read.
//!
//! On a non-blocking socket, `io_submit` completes at once. Unlike `io_uring`, it is permitted in
//! containers. This is only an optimization: when a connection is served later, it retries any read
//! or write that failed or was skipped.

use std::io::{Error, ErrorKind};

use super::stream::{KEPT_MAX, Stream, Transferred};

/// Minimum number of sockets in one `io_submit`; `SOCKETS_MAX` is the maximum. Fewer sockets do not
/// justify the second system call, which fetches the results.
const SOCKETS_MIN: usize = 6;
pub(super) const SOCKETS_MAX: usize = 64;
/// Size in bytes of the read buffer for one socket. It is not a power of two, so that the buffers
/// do not compete for the same cache lines.
const SLOT_LEN: usize = (16 << 10) + 64;

const READ: u16 = 0;
const WRITE: u16 = 1;

/// The kernel's `iocb`.
#[repr(C)]
#[derive(Debug, Default)]
struct Operation {
    slot: u64,
    key_and_flags: u64,
    code: u16,
    priority: i16,
    socket: i32,
    buffer: u64,
    len: u64,
    unused: [u64; 3],
}

/// The kernel's `io_event`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
struct Completion {
    slot: u64,
    operation: u64,
    result: i64,
    unused: i64,
}

#[derive(Debug)]
pub(super) struct Transfers {
    context: libc::c_ulong,
    slots: Vec<u8>,
    /// The connection id and the read or write operation for each slot in use.
    operations: Vec<(u64, Operation)>,
    completions: Vec<Completion>,
}

impl Transfers {
    /// Sets up a Linux AIO context. Returns `None` if the system does not offer the AIO system
    /// calls.
    pub(super) fn new() -> Option<Self> {
        let mut context: libc::c_ulong = 0;
        // SAFETY: the call writes only this number.
        let is_offered =
            unsafe { libc::syscall(libc::SYS_io_setup, SOCKETS_MAX, &raw mut context) } == 0;
        let transfers = is_offered.then(|| Self {
            context,
            slots: vec![0; SOCKETS_MAX * SLOT_LEN],
            operations: Vec::new(),
            completions: Vec::new(),
        });
        // A sandbox may refuse this call alone.
        // SAFETY: without room for completions, the call accesses no memory.
        transfers.filter(
            |_| unsafe { libc::syscall(libc::SYS_io_getevents, context, 0_usize, 0_usize, 0_usize, 0_usize) } == 0,
        )
    }

    /// Performs one batch of socket I/O on the first [`SOCKETS_MAX`] streams, which must be
    /// distinct. It writes a stream's output of up to `KEPT_MAX` bytes, or reads its next commands
    /// if the stream is otherwise idle. With fewer than `SOCKETS_MIN` such operations, it does
    /// nothing.
    ///
    /// Each item is a connection id, its stream, and whether the connection has executed all its
    /// commands. The caller must then pass the [`results`](Self::results) to the streams.
    pub(super) fn run<'a>(&mut self, streams: impl Iterator<Item = (u64, &'a Stream, bool)>) {
        self.operations.clear();
        self.completions.clear();
        for (id, stream, needs_commands) in streams.take(SOCKETS_MAX) {
            let slot = self.operations.len();
            let (code, len) = match stream.output().len() {
                0 if stream.is_readable() && needs_commands && stream.input().is_empty() => {
                    (READ, SLOT_LEN)
                }
                len @ 1..=KEPT_MAX => (WRITE, len),
                _ => continue,
            };
            let buffer = match code {
                READ => self.slots.as_mut_ptr().wrapping_add(slot * SLOT_LEN) as u64,
                _ => stream.output().as_ptr() as u64,
            };
            let slot = slot as u64;
            let socket = stream.descriptor();
            let len = len as u64;
            self.operations.push((
                id,
                Operation {
                    slot,
                    code,
                    socket,
                    buffer,
                    len,
                    ..Operation::default()
                },
            ));
        }
        if self.operations.len() >= SOCKETS_MIN {
            // SAFETY: each buffer is a slot of its own, or the output of a stream that is borrowed.
            self.completions = unsafe { self.submit() };
        }
    }

    /// The reads and writes of the last [`run`](Self::run) that have succeeded, by connection.
    pub(super) fn results(&self) -> impl Iterator<Item = (u64, Transferred<'_>)> {
        self.completions
            .iter()
            .filter_map(|&Completion { slot, result, .. }| {
                let (id, operation) = &self.operations[slot as usize];
                let len = usize::try_from(result).ok().filter(|len| *len > 0)?;
                let transferred = match operation.code {
                    READ => Transferred::Read {
                        bytes: &self.slots[slot as usize * SLOT_LEN..][..len],
                        is_short: len < SLOT_LEN,
                    },
                    _ => Transferred::Written(len),
                };
                Some((*id, transferred))
            })
    }

    /// Submits the queued socket reads and writes to the kernel with one system call. Waits for
    /// those that the kernel has accepted, and returns their completions.
    ///
    /// # Safety
    /// The buffers of the queued operations must stay valid until this call returns.
    unsafe fn submit(&mut self) -> Vec<Completion> {
        let pointers: Vec<_> = self
            .operations
            .iter_mut()
            .map(|(_, operation)| &raw mut *operation)
            .collect();
        // SAFETY: the loop below waits until the kernel has finished with the operations.
        let accepted = unsafe {
            libc::syscall(
                libc::SYS_io_submit,
                self.context,
                pointers.len(),
                pointers.as_ptr(),
            )
        };
        let mut completions = vec![Completion::default(); accepted.max(0) as usize];
        let mut done = 0;
        while let rest @ [_, ..] = &mut completions[done..] {
            let len = rest.len();
            let no_timeout = std::ptr::null::<libc::timespec>();
            // SAFETY: the call writes at most `len` completions.
            let count = unsafe {
                libc::syscall(
                    libc::SYS_io_getevents,
                    self.context,
                    len,
                    len,
                    rest.as_mut_ptr(),
                    no_timeout,
                )
            };
            assert!(
                count >= 0 || Error::last_os_error().kind() == ErrorKind::Interrupted,
                "the context is valid"
            );
            done += count.max(0) as usize;
        }
        completions
    }
}

impl Drop for Transfers {
    fn drop(&mut self) {
        // SAFETY: the context has no operations, and is not used again.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.context) };
    }
}
