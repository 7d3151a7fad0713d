//! AF_XDP sockets and their frames.
//!
//! Each queue has one UMEM (frame memory), owned by a transmit-only socket and shared by the
//! queue's receiving sockets.
//!
//! # Invariant
//! A frame is identified by its offset in the UMEM. At any time, that offset has exactly one
//! holder: a ring, the kernel, the transmitter's free list, or a running function of this module. A
//! function may only access a frame while it holds the offset, and must end any borrow before
//! passing the offset on.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError};

use memmap2::{Advice, MmapMut, MmapRaw};
use rustix::io::Errno;
use rustix::net::xdp::{
    self, SocketAddrXdp, SocketAddrXdpFlags, SocketAddrXdpWithSharedUmem, XdpUmemReg,
    XdpUmemRegFlags,
};
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, sockopt};

use super::ring::{Descriptor, Ring};

/// The kernel's minimum, including 256 bytes of receive headroom.
const FRAME_SIZE: usize = 2048;
pub(crate) const RECEIVE_RING: u32 = 2048;
/// How many receive rings can be full without starving each other of frames.
pub(crate) const ISOLATED_RINGS: u32 = 4;
const RECEIVE_FRAMES: u32 = ISOLATED_RINGS * RECEIVE_RING;
const TRANSMIT_FRAMES: u32 = 512;
/// Locked memory per queue, in bytes.
pub(crate) const UMEM_SIZE: usize = (RECEIVE_FRAMES + TRANSMIT_FRAMES) as usize * FRAME_SIZE;

fn socket() -> io::Result<OwnedFd> {
    Ok(rustix::net::socket_with(
        AddressFamily::XDP,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        None,
    )?)
}

#[derive(Debug)]
pub(crate) struct Queue {
    socket: OwnedFd,
    interface: u32,
    number: u32,
    umem: MmapRaw,
    fill: Mutex<Ring<u64>>,
}

impl Queue {
    /// Allocates a queue's UMEM and rings.
    ///
    /// Fails with `ENOBUFS` if the UMEM exceeds the locked memory limit.
    pub(crate) fn new(interface: u32, number: u32) -> io::Result<(Arc<Self>, Transmitter)> {
        let socket = socket()?;
        let umem = MmapRaw::from(MmapMut::map_anon(UMEM_SIZE)?);
        // A fork would have to copy all pinned pages.
        umem.advise(Advice::DontFork)?;
        // The kernel pins these pages, so unmapping them can't make it write to other memory.
        let registration = XdpUmemReg {
            addr: umem.as_mut_ptr() as u64,
            len: UMEM_SIZE as u64,
            chunk_size: FRAME_SIZE as u32,
            headroom: 0,
            flags: XdpUmemRegFlags::empty(),
            tx_metadata_len: 0,
        };
        sockopt::set_xdp_umem_reg(&socket, registration)?;

        // The kernel publishes its fill ring index late, so the ring can look fuller than it is.
        let fill_capacity = 2 * RECEIVE_FRAMES;
        sockopt::set_xdp_umem_fill_ring_size(&socket, fill_capacity)?;
        sockopt::set_xdp_umem_completion_ring_size(&socket, TRANSMIT_FRAMES)?;
        sockopt::set_xdp_tx_ring_size(&socket, 2 * TRANSMIT_FRAMES)?;
        // The default is smaller than the ring. If this fails, bursts just stall earlier.
        _ = sockopt::set_socket_send_buffer_size_force(
            &socket,
            2 * TRANSMIT_FRAMES as usize * FRAME_SIZE,
        );

        let offsets = sockopt::xdp_mmap_offsets(&socket)?;
        let mut fill = Ring::map(
            socket.as_fd(),
            xdp::XDP_UMEM_PGOFF_FILL_RING,
            offsets.fr,
            fill_capacity,
        )?;
        let completed = Ring::map(
            socket.as_fd(),
            xdp::XDP_UMEM_PGOFF_COMPLETION_RING,
            offsets.cr,
            TRANSMIT_FRAMES,
        )?;
        let ring = Ring::map(
            socket.as_fd(),
            xdp::XDP_PGOFF_TX_RING,
            offsets.tx,
            2 * TRANSMIT_FRAMES,
        )?;

        let mut frames = (0..UMEM_SIZE as u64).step_by(FRAME_SIZE);
        let free = frames.by_ref().take(TRANSMIT_FRAMES as usize).collect();
        for offset in frames {
            fill.push(offset);
        }

        let queue = Arc::new(Self {
            socket,
            interface,
            number,
            umem,
            fill: Mutex::new(fill),
        });
        let transmitter = Transmitter {
            queue: Arc::clone(&queue),
            ring,
            completed,
            free,
        };
        Ok((queue, transmitter))
    }

    /// Binds the socket to its queue.
    ///
    /// Can be retried after `EBUSY`.
    pub(crate) fn bind(&self) -> io::Result<()> {
        // Zero-copy mode is untested, because veth doesn't support it.
        let address = SocketAddrXdp::new(SocketAddrXdpFlags::XDP_COPY, self.interface, self.number);
        Ok(rustix::net::bind(&self.socket, &address)?)
    }

    fn frame_bytes(&self, offset: u64, len: usize) -> *mut [u8] {
        assert!(offset < UMEM_SIZE as u64 && len <= FRAME_SIZE - offset as usize % FRAME_SIZE);
        std::ptr::slice_from_raw_parts_mut(
            self.umem.as_mut_ptr().wrapping_add(offset as usize),
            len,
        )
    }
}

#[derive(Debug)]
pub(crate) struct Receiver {
    socket: OwnedFd,
    queue: Arc<Queue>,
    ring: Ring<Descriptor>,
}

impl Receiver {
    /// `queue` must be [bound](Queue::bind).
    pub(crate) fn new(queue: &Arc<Queue>) -> io::Result<Self> {
        let socket = socket()?;
        sockopt::set_xdp_rx_ring_size(&socket, RECEIVE_RING)?;
        let offsets = sockopt::xdp_mmap_offsets(&socket)?;
        let ring = Ring::map(
            socket.as_fd(),
            xdp::XDP_PGOFF_RX_RING,
            offsets.rx,
            RECEIVE_RING,
        )?;

        let addr = SocketAddrXdp::new(
            SocketAddrXdpFlags::XDP_SHARED_UMEM,
            queue.interface,
            queue.number,
        );
        let shared = SocketAddrXdpWithSharedUmem {
            addr,
            shared_umem_fd: queue.socket.as_fd(),
        };
        rustix::net::bind(&socket, &shared)?;
        Ok(Self {
            socket,
            queue: Arc::clone(queue),
            ring,
        })
    }

    #[inline]
    pub(crate) fn has_frames(&self) -> bool {
        self.ring.len() > 0
    }

    /// Passes up to `budget` frames to `handle`, and returns the count.
    #[inline]
    pub(crate) fn receive(&mut self, budget: usize, mut handle: impl FnMut(&[u8])) -> usize {
        if !self.has_frames() {
            return 0;
        }

        let mut fill = self
            .queue
            .fill
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        for taken in 0..budget {
            let Some(Descriptor { offset, len, .. }) = self.ring.pop() else {
                return taken;
            };
            // SAFETY: the frame is ours until it is in the fill ring, and `handle` cannot keep the
            // slice.
            handle(unsafe { &*self.queue.frame_bytes(offset, len as usize) });
            fill.push(offset - offset % FRAME_SIZE as u64);
        }
        budget
    }

    /// Frames dropped because this ring was full or no frame was free.
    pub(crate) fn dropped(&self) -> u64 {
        sockopt::xdp_statistics(&self.socket).map_or(0, |stats| {
            stats.rx_dropped + stats.rx_ring_full.unwrap_or(0)
        })
    }
}

impl AsFd for Receiver {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

#[derive(Debug)]
pub(crate) struct Transmitter {
    queue: Arc<Queue>,
    ring: Ring<Descriptor>,
    completed: Ring<u64>,
    free: Vec<u64>,
}

impl Transmitter {
    /// Queues a frame, or returns `false` if none is free. `write` returns the frame's length.
    #[inline]
    pub(crate) fn push(&mut self, write: impl FnOnce(&mut [u8]) -> usize) -> bool {
        if self.free.is_empty() {
            self.reclaim();
        }
        let Some(offset) = self.free.pop() else {
            return false;
        };

        // SAFETY: the frame is ours until it is in the ring, and `write` cannot keep the slice.
        let len = write(unsafe { &mut *self.queue.frame_bytes(offset, FRAME_SIZE) });
        // The kernel would never return a frame with an invalid length.
        assert!((1..=FRAME_SIZE).contains(&len));
        self.ring.push(Descriptor {
            offset,
            len: len as u32,
            options: 0,
        });
        true
    }

    /// Frames that the driver hasn't picked up yet.
    #[inline]
    pub(crate) fn queued(&self) -> u32 {
        self.ring.len()
    }

    /// Kicks the driver, and returns how many frames it dropped.
    #[inline]
    pub(crate) fn flush(&mut self) -> io::Result<u64> {
        const FRAMES_PER_CALL: u32 = 32;

        // Before Linux 6.17, a call that hits its limit doesn't publish its progress, so we fix the
        // number of calls up front.
        let mut dropped = 0;
        for _ in 0..self.queued().div_ceil(FRAMES_PER_CALL) {
            match rustix::net::send(&self.queue.socket, &[], SendFlags::DONTWAIT) {
                Ok(_) | Err(Errno::AGAIN | Errno::INTR) => {}
                Err(Errno::BUSY) => dropped += 1,
                Err(error) => return Err(error.into()),
            }
        }
        self.reclaim();
        Ok(dropped)
    }

    fn reclaim(&mut self) {
        while let Some(offset) = self.completed.pop() {
            self.free.push(offset);
        }
    }
}
