//! The SPSC rings that an AF_XDP socket shares with the kernel.

use std::io;
use std::marker::PhantomData;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicU32, Ordering};

use memmap2::{MmapOptions, MmapRaw};
use rustix::net::xdp::XdpRingOffset;

#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub(super) struct Descriptor {
    pub(super) offset: u64,
    pub(super) len: u32,
    pub(super) options: u32,
}

/// # Safety
/// Every bit pattern must be a valid value.
pub(super) unsafe trait Entry: Copy {}
// SAFETY: it is an integer.
unsafe impl Entry for u64 {}
// SAFETY: it consists of integers.
unsafe impl Entry for Descriptor {}

/// Our end of a ring, used either to push or to pop.
///
/// # Invariants
/// - `capacity` is a power of two, and the two indexes and all entries are aligned and inside
///   `memory`.
/// - The indexes run freely and wrap at 2^32. The consumer owns the entries from its index up to
///   the producer's, and the producer owns the rest. A release store of an index hands entries
///   over.
#[derive(Debug)]
pub(super) struct Ring<T> {
    memory: MmapRaw,
    offsets: XdpRingOffset,
    capacity: u32,
    entries: PhantomData<T>,
}

impl<T: Entry> Ring<T> {
    /// The ring's size must already be set to `capacity`.
    pub(super) fn map(
        socket: BorrowedFd<'_>,
        position: u64,
        offsets: XdpRingOffset,
        capacity: u32,
    ) -> io::Result<Self> {
        let len = offsets.desc as usize + capacity as usize * size_of::<T>();
        let memory = MmapOptions::new()
            .offset(position)
            .len(len)
            .populate()
            .map_raw(&socket)?;
        Ok(Self::new(memory, offsets, capacity))
    }

    fn new(memory: MmapRaw, offsets: XdpRingOffset, capacity: u32) -> Self {
        let fits = |offset: u64, len: usize, align: usize| {
            (offset as usize).is_multiple_of(align) && offset as usize + len <= memory.len()
        };
        assert!(capacity.is_power_of_two());
        assert!(fits(offsets.producer, 4, 4) && fits(offsets.consumer, 4, 4));
        assert!(fits(
            offsets.desc,
            capacity as usize * size_of::<T>(),
            align_of::<T>()
        ));

        Self {
            memory,
            offsets,
            capacity,
            entries: PhantomData,
        }
    }

    #[inline]
    pub(super) fn len(&self) -> u32 {
        self.producer()
            .load(Ordering::Acquire)
            .wrapping_sub(self.consumer().load(Ordering::Acquire))
    }

    /// Panics if full, which can't happen because each ring has space for all of its frames.
    #[inline]
    pub(super) fn push(&mut self, entry: T) {
        assert!(self.len() < self.capacity, "the ring is full");

        let index = self.producer().load(Ordering::Relaxed);
        // SAFETY: the ring is not full, so the producer owns this entry.
        unsafe { self.entry(index).write(entry) };
        self.producer()
            .store(index.wrapping_add(1), Ordering::Release);
    }

    #[inline]
    pub(super) fn pop(&mut self) -> Option<T> {
        if self.len() == 0 {
            return None;
        }

        let index = self.consumer().load(Ordering::Relaxed);
        // SAFETY: the ring is not empty, so the consumer owns this entry. Any contents are valid.
        let entry = unsafe { self.entry(index).read() };
        self.consumer()
            .store(index.wrapping_add(1), Ordering::Release);
        Some(entry)
    }

    fn producer(&self) -> &AtomicU32 {
        // SAFETY: the index is aligned and inside the mapping, and both ends access it atomically.
        unsafe { AtomicU32::from_ptr(self.pointer_at(self.offsets.producer)) }
    }

    fn consumer(&self) -> &AtomicU32 {
        // SAFETY: as for the producer.
        unsafe { AtomicU32::from_ptr(self.pointer_at(self.offsets.consumer)) }
    }

    fn entry(&self, index: u32) -> *mut T {
        self.pointer_at::<T>(self.offsets.desc)
            .wrapping_add((index & (self.capacity - 1)) as usize)
    }

    fn pointer_at<U>(&self, offset: u64) -> *mut U {
        self.memory
            .as_mut_ptr()
            .wrapping_add(offset as usize)
            .cast()
    }
}

#[cfg(test)]
mod tests {
    use memmap2::MmapMut;

    use super::*;

    fn ring_at(index: u32) -> Ring<u64> {
        let offsets = XdpRingOffset {
            producer: 0,
            consumer: 64,
            desc: 128,
            flags: None,
        };
        let ring = Ring::new(MmapMut::map_anon(128 + 4 * 8).unwrap().into(), offsets, 4);
        ring.producer().store(index, Ordering::Relaxed);
        ring.consumer().store(index, Ordering::Relaxed);
        ring
    }

    #[test]
    fn entries_keep_their_order_when_the_indexes_wrap() {
        for start in u32::MAX - 8..=u32::MAX {
            let mut ring = ring_at(start);
            for count in [3, 4, 1, 4] {
                for entry in 0..count {
                    ring.push(entry);
                }
                assert_eq!(u64::from(ring.len()), count);
                assert!(std::iter::from_fn(|| ring.pop()).eq(0..count));
            }
        }
    }

    #[test]
    #[should_panic = "the ring is full"]
    fn a_full_ring_is_not_overwritten() {
        let mut ring = ring_at(u32::MAX - 1);
        for entry in 0..5 {
            ring.push(entry);
        }
    }
}
