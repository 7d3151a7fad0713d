//! The `bpf(2)` system call. Structs here are prefixes of `union bpf_attr`, with explicit padding.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

const MAP_CREATE: i32 = 0;
const MAP_UPDATE_ELEM: i32 = 2;
const MAP_DELETE_ELEM: i32 = 3;
const PROG_LOAD: i32 = 5;
const LINK_CREATE: i32 = 28;

/// # Safety
/// `attributes` must have the layout for `command`, and any pointers in it must be valid.
unsafe fn bpf<T>(command: i32, attributes: &mut T) -> io::Result<RawFd> {
    // SAFETY: the size matches `attributes`, and the caller guarantees its contents.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command,
            std::ptr::from_mut(attributes),
            size_of::<T>(),
        )
    };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result as RawFd)
    }
}

/// # Safety
/// As for [`bpf`], and `command` must return a new descriptor.
unsafe fn create<T>(command: i32, attributes: &mut T) -> io::Result<OwnedFd> {
    // SAFETY: the descriptor is new, so nothing else owns it. The kernel sets `O_CLOEXEC`.
    unsafe { Ok(OwnedFd::from_raw_fd(bpf(command, attributes)?)) }
}

#[repr(C)]
pub(crate) struct Instruction {
    opcode: u8,
    registers: u8,
    offset: i16,
    immediate: i32,
}

impl Instruction {
    pub(crate) fn new(opcode: u8, target: u8, source: u8, offset: i16, immediate: i32) -> Self {
        let registers = if cfg!(target_endian = "little") {
            source << 4 | target
        } else {
            target << 4 | source
        };
        Self {
            opcode,
            registers,
            offset,
            immediate,
        }
    }

    pub(crate) fn set_offset(&mut self, offset: i16) {
        self.offset = offset;
    }
}

pub(crate) enum MapKind {
    Hash = 1,
    XdpSockets = 17,
}

#[derive(Debug)]
pub(crate) struct Map<const KEY_LEN: usize>(OwnedFd);

#[repr(C)]
struct Element {
    map: RawFd,
    padding: u32,
    key: u64,
    value: u64,
}

impl<const KEY_LEN: usize> Map<KEY_LEN> {
    pub(crate) fn create(kind: MapKind, capacity: u32) -> io::Result<Self> {
        let mut attributes = [
            kind as u32,
            KEY_LEN as u32,
            size_of::<u32>() as u32,
            capacity,
        ];
        // SAFETY: the attributes contain no pointers.
        unsafe { create(MAP_CREATE, &mut attributes) }.map(Self)
    }

    pub(crate) fn insert(&self, key: [u8; KEY_LEN], value: u32) -> io::Result<()> {
        let value = (&raw const value) as u64;
        let mut element = Element {
            map: self.0.as_raw_fd(),
            padding: 0,
            key: key.as_ptr() as u64,
            value,
        };
        // SAFETY: the key and value have the sizes the map was created with.
        unsafe { bpf(MAP_UPDATE_ELEM, &mut element) }.map(drop)
    }

    pub(crate) fn remove(&self, key: [u8; KEY_LEN]) -> io::Result<()> {
        let mut element = Element {
            map: self.0.as_raw_fd(),
            padding: 0,
            key: key.as_ptr() as u64,
            value: 0,
        };
        // SAFETY: the key has the size the map was created with.
        unsafe { bpf(MAP_DELETE_ELEM, &mut element) }.map(drop)
    }
}

impl<const KEY_LEN: usize> AsFd for Map<KEY_LEN> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

pub(crate) fn load_xdp_program(code: &[Instruction]) -> io::Result<OwnedFd> {
    const PROG_TYPE_XDP: u32 = 6;

    #[repr(C)]
    struct Load {
        kind: u32,
        len: u32,
        code: u64,
        license: u64,
        log_and_flags: [u32; 6],
        name: [u8; 16],
    }

    let mut attributes = Load {
        kind: PROG_TYPE_XDP,
        len: code.len() as u32,
        code: code.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
        log_and_flags: [0; 6],
        name: *b"r2p2_xdp\0\0\0\0\0\0\0\0",
    };
    // SAFETY: the kernel reads `len` instructions and a C string.
    unsafe { create(PROG_LOAD, &mut attributes) }
}

/// Attaches in driver mode until the returned link is closed, so a killed process leaves nothing
/// behind.
///
/// We don't support generic XDP, which would deliver a GSO buffer as one datagram.
pub(crate) fn attach_xdp_program(program: BorrowedFd<'_>, interface: u32) -> io::Result<OwnedFd> {
    const ATTACH_TYPE_XDP: u32 = 37;
    const XDP_FLAGS_DRV_MODE: u32 = 4;

    let mut attributes = [
        program.as_raw_fd().cast_unsigned(),
        interface,
        ATTACH_TYPE_XDP,
        XDP_FLAGS_DRV_MODE,
    ];
    // SAFETY: the attributes contain no pointers.
    unsafe { create(LINK_CREATE, &mut attributes) }
}

/// Runs a program on a frame from queue 0, and returns its action. Nothing is redirected.
#[cfg(test)]
pub(crate) fn test_run(program: BorrowedFd<'_>, frame: &mut [u8]) -> io::Result<i32> {
    const PROG_TEST_RUN: i32 = 10;

    #[repr(C)]
    #[derive(Default)]
    struct Run {
        program: RawFd,
        action: i32,
        len_in: u32,
        len_out: u32,
        data_in: u64,
        data_out: u64,
        repeat: u32,
        duration: u32,
    }

    let len = frame.len() as u32;
    let data = frame.as_mut_ptr() as u64;
    let mut run = Run {
        program: program.as_raw_fd(),
        len_in: len,
        len_out: len,
        data_in: data,
        data_out: data,
        ..Run::default()
    };
    // SAFETY: the kernel reads `len` bytes of the frame, and writes at most as many.
    unsafe { bpf(PROG_TEST_RUN, &mut run) }?;
    Ok(run.action)
}
