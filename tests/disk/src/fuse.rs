//! The few FUSE messages that serving a single file takes. `<linux/fuse.h>` defines the layouts.
//!
//! We don't use the `fuser` crate, because it enables a zerocopy feature that would rebuild the
//! core and everything above it.

use std::fs::File;
use std::io::{self, IoSlice, Read, Write};

use rustix::io::Errno;

use crate::medium::BLOCK;

/// The kernel splits larger I/Os, as a cloud volume does when it counts them.
pub(crate) const MAX_IO_LEN: u32 = 256 << 10;
/// The most I/Os that the kernel keeps in flight. Its default of 12 would limit a disk with a
/// latency of 1 ms to 12,000 IOPS.
const MAX_IN_FLIGHT: u16 = 1024;
/// Linux 6.15 and later abort the connection if a request takes this long. That frees a process
/// that was killed together with its janitor (see `Mount`) while it was waiting for its own disk.
const REQUEST_TIMEOUT_SECONDS: u16 = 120;
/// Space for the largest write and its headers.
pub(crate) const BUFFER_LEN: usize = MAX_IO_LEN as usize + BLOCK;

const IN_HEADER_LEN: usize = 40;
const OUT_HEADER_LEN: usize = 16;
const WRITE_IN_LEN: usize = 40;

const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;
const FALLOCATE: u32 = 43;

/// Matches a reply to its request.
#[derive(Clone, Copy)]
pub(crate) struct RequestId(u64);

/// A request from the loop device to the disk.
pub(crate) enum Request<'a> {
    Read { offset: u64, len: u32 },
    Write { offset: u64, data: &'a [u8] },
    Flush,
    Discard { offset: u64, len: u64 },
}

/// The server's end of a mount whose root is a regular file.
pub(crate) struct Connection {
    device: File,
    file_len: u64,
}

impl Connection {
    /// Takes a handle to `/dev/fuse` that has been mounted.
    pub(crate) const fn new(device: File, file_len: u64) -> Self {
        Self { device, file_len }
    }

    /// Waits for a message. Returns it if it's an I/O, and otherwise answers it.
    ///
    /// Fails once the file is unmounted.
    pub(crate) fn receive<'a>(
        &self,
        buffer: &'a mut [u8],
    ) -> io::Result<Option<(RequestId, Request<'a>)>> {
        let len = match (&self.device).read(buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(None),
            result => result?,
        };
        let (header, body) = buffer[..len].split_at(IN_HEADER_LEN);
        let id = RequestId(u64::from_ne_bytes(field(header, 8)));
        let offset = || u64::from_ne_bytes(field(body, 8));

        let request = match u32::from_ne_bytes(field(header, 4)) {
            READ => Request::Read {
                offset: offset(),
                len: u32::from_ne_bytes(field(body, 16)),
            },
            WRITE => Request::Write {
                offset: offset(),
                data: &body[WRITE_IN_LEN..],
            },
            FSYNC => Request::Flush,
            // A loop device only ever punches holes or zeroes ranges.
            FALLOCATE => Request::Discard {
                offset: offset(),
                len: u64::from_ne_bytes(field(body, 16)),
            },
            opcode => {
                match opcode {
                    INIT => self.reply(id, &init_out()),
                    GETATTR => self.reply(id, &attr_out(self.file_len)),
                    OPEN => self.reply(id, &open_out()),
                    STATFS => self.reply(id, &statfs_out()),
                    FORGET | BATCH_FORGET | INTERRUPT => {}
                    _ => self.fail(id, Errno::NOSYS),
                }
                return Ok(None);
            }
        };
        Ok(Some((id, request)))
    }

    pub(crate) fn reply(&self, id: RequestId, body: &[u8]) {
        self.send(id, 0, body);
    }

    pub(crate) fn fail(&self, id: RequestId, error: Errno) {
        self.send(id, -error.raw_os_error(), &[]);
    }

    fn send(&self, id: RequestId, error: i32, body: &[u8]) {
        let len = (OUT_HEADER_LEN + body.len()) as u32;
        let header: [u8; OUT_HEADER_LEN] = layout(&[
            (0, &len.to_ne_bytes()),
            (4, &error.to_ne_bytes()),
            (8, &id.0.to_ne_bytes()),
        ]);
        // This fails if the connection was aborted, and then nobody is waiting for the reply.
        _ = (&self.device).write_vectored(&[IoSlice::new(&header), IoSlice::new(body)]);
    }
}

/// The reply to a write of `len` bytes.
pub(crate) fn write_out(len: u32) -> [u8; 8] {
    layout(&[(0, &len.to_ne_bytes())])
}

fn init_out() -> [u8; 64] {
    const MAJOR: u32 = 7;
    const MINOR: u32 = 36;
    const ASYNC_READ: u32 = 1 << 0;
    const BIG_WRITES: u32 = 1 << 5;
    // Without this, the loop device would wait for each I/O before it submits the next.
    const ASYNC_DIO: u32 = 1 << 15;
    const MAX_PAGES: u32 = 1 << 22;
    const INIT_EXT: u32 = 1 << 30;
    const REQUEST_TIMEOUT: u32 = 1 << (42 - 32);

    let flags = ASYNC_READ | BIG_WRITES | ASYNC_DIO | MAX_PAGES | INIT_EXT;
    let max_pages = (MAX_IO_LEN as usize / BLOCK) as u16;
    let congestion_threshold = MAX_IN_FLIGHT;
    layout(&[
        (0, &MAJOR.to_ne_bytes()),
        (4, &MINOR.to_ne_bytes()),
        (12, &flags.to_ne_bytes()),
        (16, &MAX_IN_FLIGHT.to_ne_bytes()),
        (18, &congestion_threshold.to_ne_bytes()),
        (20, &MAX_IO_LEN.to_ne_bytes()),
        (28, &max_pages.to_ne_bytes()),
        (32, &REQUEST_TIMEOUT.to_ne_bytes()),
        (40, &REQUEST_TIMEOUT_SECONDS.to_ne_bytes()),
    ])
}

fn attr_out(size: u64) -> [u8; 104] {
    const VALID_SECONDS: u64 = 1 << 30;
    const INODE: u64 = 1;
    const MODE: u32 = 0o100_600;
    const LINKS: u32 = 1;

    layout(&[
        (0, &VALID_SECONDS.to_ne_bytes()),
        (16, &INODE.to_ne_bytes()),
        (24, &size.to_ne_bytes()),
        (76, &MODE.to_ne_bytes()),
        (80, &LINKS.to_ne_bytes()),
    ])
}

fn open_out() -> [u8; 16] {
    // A page cache below the loop device would hide I/Os from us.
    const DIRECT_IO: u32 = 1 << 0;

    layout(&[(8, &DIRECT_IO.to_ne_bytes())])
}

/// The loop device takes its discard granularity from the block size.
fn statfs_out() -> [u8; 80] {
    layout(&[(40, &(BLOCK as u32).to_ne_bytes())])
}

/// Builds a struct from the offsets and values of its nonzero fields.
fn layout<const LEN: usize>(fields: &[(usize, &[u8])]) -> [u8; LEN] {
    let mut bytes = [0; LEN];
    for &(offset, value) in fields {
        bytes[offset..offset + value.len()].copy_from_slice(value);
    }
    bytes
}

fn field<const LEN: usize>(bytes: &[u8], offset: usize) -> [u8; LEN] {
    *bytes[offset..]
        .first_chunk()
        .expect("the kernel sends complete messages")
}
