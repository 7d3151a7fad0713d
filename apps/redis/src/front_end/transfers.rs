//! Reads and writes many sockets with a single system call.
//!
//! Entering the kernel accounts for a third of the cost of a small read, so we batch operations
//! with `io_submit`. It completes immediately on non-blocking sockets and, unlike `io_uring`, is
//! allowed in containers. Batching is only an optimization: if an operation fails or is skipped,
//! its connection retries it.

use std::io::{Error, ErrorKind};

use super::stream::{BUFFER_REUSE_MAX, Stream, Transferred};

/// Smaller batches aren't worth the second system call that fetches the results.
const SOCKETS_MIN: usize = 6;
pub(super) const SOCKETS_MAX: usize = 64;
/// Read buffer per socket. Not a power of two, to avoid cache line conflicts.
const SLOT_LEN: usize = (16 << 10) + 64;

const READ: u16 = 0;
const WRITE: u16 = 1;

/// The kernel's `iocb`.
#[repr(C)]
#[derive(Debug, Default)]
struct Operation {
    slot: u64,
    key_and_flags: u64,
    opcode: u16,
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

/// An operation on the socket of one connection.
#[derive(Debug)]
struct Transfer {
    connection_id: u64,
    operation: Operation,
}

pub(super) struct Candidate<'a> {
    pub(super) id: u64,
    pub(super) stream: &'a Stream,
    pub(super) needs_commands: bool,
}

#[derive(Debug)]
pub(super) struct Transfers {
    context: libc::c_ulong,
    slots: Vec<u8>,
    /// Indexed by slot.
    operations: Vec<Transfer>,
    completions: Vec<Completion>,
}

impl Transfers {
    /// Returns `None` if Linux AIO is unavailable.
    pub(super) fn new() -> Option<Self> {
        let mut context: libc::c_ulong = 0;
        // SAFETY: the call writes only `context`.
        if unsafe { libc::syscall(libc::SYS_io_setup, SOCKETS_MAX, &raw mut context) } != 0 {
            return None;
        }
        let transfers = Self {
            context,
            slots: vec![0; SOCKETS_MAX * SLOT_LEN],
            operations: Vec::new(),
            completions: Vec::new(),
        };

        // Check `io_getevents` too, because a sandbox may block just that call.
        // SAFETY: asking for no completions accesses no memory.
        let result = unsafe {
            libc::syscall(
                libc::SYS_io_getevents,
                context,
                0_usize,
                0_usize,
                0_usize,
                0_usize,
            )
        };
        if result != 0 {
            return None;
        }
        Some(transfers)
    }

    /// Writes small outputs and reads idle sockets. The streams must be distinct, and must then be
    /// given their [`results`](Self::results).
    pub(super) fn run<'a>(&mut self, candidates: impl Iterator<Item = Candidate<'a>>) {
        self.operations.clear();
        self.completions.clear();

        for Candidate {
            id,
            stream,
            needs_commands,
        } in candidates.take(SOCKETS_MAX)
        {
            let slot = self.operations.len();
            let (code, len) = match stream.output().len() {
                0 if stream.is_readable() && needs_commands && stream.input().is_empty() => {
                    (READ, SLOT_LEN)
                }
                len @ 1..=BUFFER_REUSE_MAX => (WRITE, len),
                _ => continue,
            };
            let buffer = match code {
                READ => self.slots.as_mut_ptr().wrapping_add(slot * SLOT_LEN) as u64,
                _ => stream.output().as_ptr() as u64,
            };
            let operation = Operation {
                slot: slot as u64,
                opcode: code,
                socket: stream.descriptor(),
                buffer,
                len: len as u64,
                ..Operation::default()
            };
            self.operations.push(Transfer {
                connection_id: id,
                operation,
            });
        }

        if self.operations.len() >= SOCKETS_MIN {
            // SAFETY: each buffer is either its own slot or the output of a borrowed stream.
            self.completions = unsafe { self.submit() };
        }
    }

    /// Returns the successful transfers, by connection id.
    pub(super) fn results(&self) -> impl Iterator<Item = (u64, Transferred<'_>)> {
        self.completions
            .iter()
            .filter_map(|&Completion { slot, result, .. }| {
                let Transfer {
                    connection_id: id,
                    operation,
                } = &self.operations[slot as usize];
                let len = usize::try_from(result).ok().filter(|len| *len > 0)?;
                let transferred = match operation.opcode {
                    READ => Transferred::Read {
                        bytes: &self.slots[slot as usize * SLOT_LEN..][..len],
                        is_short: len < SLOT_LEN,
                    },
                    _ => Transferred::Written(len),
                };
                Some((*id, transferred))
            })
    }

    /// Submits the operations, and waits for those that the kernel accepts.
    ///
    /// # Safety
    /// Their buffers must stay valid until this returns.
    unsafe fn submit(&mut self) -> Vec<Completion> {
        let pointers: Vec<_> = self
            .operations
            .iter_mut()
            .map(|transfer| &raw mut transfer.operation)
            .collect();
        // SAFETY: the loop below waits until the kernel is done with the operations.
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
        while let pending @ [_, ..] = &mut completions[done..] {
            let len = pending.len();
            let no_timeout = std::ptr::null::<libc::timespec>();
            // SAFETY: the call writes at most `len` completions.
            let count = unsafe {
                libc::syscall(
                    libc::SYS_io_getevents,
                    self.context,
                    len,
                    len,
                    pending.as_mut_ptr(),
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
        // SAFETY: no operations are pending, and the context isn't used again.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.context) };
    }
}
