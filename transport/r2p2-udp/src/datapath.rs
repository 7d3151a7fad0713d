//! The trait [`Datapath`] with its batches and counters. Implementations are the UDP sockets of the
//! kernel ([`crate::UdpDatapath`]) and the fault injector around another datapath
//! ([`crate::fault`]).
//!
//! A datapath does not interpret datagrams, and never reorders transmitted datagrams to the same
//! receiver. To send consensus traffic first, transmit it in a batch of its own.

use std::io;
use std::num::NonZeroUsize;
use std::ops::Range;

use bytes::Bytes;
use r2p2::{Address, Instant};

/// Largest UDP payload over IPv4, in bytes.
pub const DATAGRAM_MAX: usize = 65_507;

/// Batched, non-blocking I/O on a fixed set of sockets.
///
/// A driver loop calls `receive` for every socket, passes the datagrams on, and calls `transmit`
/// with the results. If no work is left, it calls `wait` with the next deadline. `wait` is
/// level-triggered: it returns immediately while any socket is readable. Therefore the loop must
/// read every socket, or it spins.
///
/// Every method panics if a [`SocketId`] does not belong to this datapath.
pub trait Datapath {
    /// Appends datagrams that wait on `socket` to `batch`, without blocking. Stops after `budget`
    /// datagrams or when none are left. If several datagrams arrive in one buffer, all of them are
    /// taken, so the result may exceed `budget`.
    ///
    /// Returns the number of datagrams taken from the socket. If it is less than `budget`, the
    /// socket is empty. Some of them may not be in `batch`: those larger than the socket's
    /// `datagram_max`, and those lost by a fault injector. They are counted.
    ///
    /// # Errors
    /// If the socket is no longer usable.
    fn receive(&mut self, socket: SocketId, budget: usize, batch: &mut ReceiveBatch) -> io::Result<usize>;

    /// Sends every datagram of `batch` and leaves it empty. Datagrams to the same receiver keep
    /// their order.
    ///
    /// Delivery is not guaranteed. If a datagram cannot be sent (send buffer full for too long, no
    /// route, port closed), it is counted, and the remaining datagrams are still sent.
    ///
    /// # Errors
    /// If a socket is no longer usable. The batch is empty in this case too.
    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()>;

    /// Blocks until a socket is readable, another thread uses the waker, or `deadline` has passed.
    /// Without a deadline it may block forever.
    ///
    /// It may also return early, for instance after a signal handler ran. The result is then
    /// [`Wake::Woken`].
    ///
    /// # Errors
    /// If the system cannot wait for the sockets.
    fn wait(&mut self, deadline: Option<Instant>) -> io::Result<Wake>;

    /// Returns the counters of one socket.
    fn counters(&self, socket: SocketId) -> SocketCounters;
}

/// Index of a socket in a datapath, in the order of creation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SocketId(pub usize);

/// Reason why [`Datapath::wait`] returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wake {
    /// At least one socket is readable.
    Readable,
    /// Another thread used the waker. Sockets may be readable too, which the next `wait` reports.
    Woken,
    /// The deadline has passed and no event has occurred.
    Deadline,
}

/// Features of UDP sockets that not every kernel has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Capabilities {
    /// Several datagrams to one receiver (a *run*) are sent and received as one buffer.
    pub segmentation_offload: bool,
    /// [`SocketCounters::datagrams_dropped_kernel`] is meaningful.
    pub kernel_drops: bool,
}

r2p2::counters! {
    /// Counters of one socket, in datagrams unless stated otherwise.
    pub struct SocketCounters;

    /// Datagrams delivered to the caller.
    received_datagrams,
    /// Bytes of UDP payload delivered to the caller.
    received_bytes,
    /// Buffers received. A run of datagrams arrives in one buffer.
    received_buffers,
    /// Datagrams not delivered because they were larger than the socket's `datagram_max`.
    datagrams_dropped_too_long,
    /// Datagrams that the kernel dropped because the receive buffer was full or the checksum was
    /// wrong. A run that arrived as one buffer counts once, so the true number may be higher.
    datagrams_dropped_kernel,
    /// Errors reported by the kernel on receiving. Most of them concern datagrams sent earlier.
    receive_errors,
    /// Datagrams passed to the kernel.
    transmitted_datagrams,
    /// Bytes of UDP payload passed to the kernel.
    transmitted_bytes,
    /// Buffers passed to the kernel. A run of datagrams is one buffer.
    transmitted_buffers,
    /// Runs that the kernel refused. Their datagrams were sent one by one.
    runs_split,
    /// Datagrams not sent because the send buffer stayed full.
    datagrams_dropped_send_buffer_full,
    /// Errors reported by the kernel on sending, such as no route, port closed, or datagram too
    /// large.
    transmit_errors,
}

/// One datagram in a [`ReceiveBatch`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Received<'a> {
    /// Socket that received it.
    pub socket: SocketId,
    /// Address of the sender.
    pub from: Address,
    /// Time at which it has arrived in its socket, if the datapath knows that.
    pub arrived: Option<Instant>,
    /// The UDP payload.
    pub bytes: &'a [u8],
}

/// Received datagrams in one block of memory, which later batches reuse.
///
/// The memory grows on demand and never shrinks. Its size is a few times the bytes received between
/// two calls of `clear`, plus the space for one more system call. Only pages that contained
/// datagrams are resident.
#[derive(Debug, Default)]
pub struct ReceiveBatch {
    arena: Vec<u8>,
    used: usize,
    datagrams: Vec<Slot>,
}

#[derive(Debug)]
struct Slot {
    socket: SocketId,
    from: Address,
    arrived: Option<Instant>,
    start: usize,
    len: usize,
}

impl ReceiveBatch {
    /// Creates an empty batch. It allocates memory on first use.
    pub fn new() -> Self {
        Self::default()
    }

    /// Removes the datagrams and keeps the memory.
    pub fn clear(&mut self) {
        self.datagrams.clear();
        self.used = 0;
    }

    /// Returns the number of datagrams.
    pub fn len(&self) -> usize {
        self.datagrams.len()
    }

    /// Returns whether there are no datagrams.
    pub fn is_empty(&self) -> bool {
        self.datagrams.is_empty()
    }

    /// Returns the datagrams in the order in which they were received.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Received<'_>> {
        self.datagrams.iter().map(|slot| Received {
            socket: slot.socket,
            from: slot.from,
            arrived: slot.arrived,
            bytes: &self.arena[slot.start..slot.start + slot.len],
        })
    }

    /// Appends a copy of a datagram. This is for datapaths that do not receive into the batch's
    /// memory.
    pub fn push(&mut self, socket: SocketId, from: Address, bytes: &[u8]) {
        self.push_received(Received { socket, from, arrived: None, bytes });
    }

    /// Appends a copy of a datagram from another batch.
    pub fn push_received(&mut self, Received { socket, from, arrived, bytes }: Received<'_>) {
        let start = self.used;
        self.spare(bytes.len())[..bytes.len()].copy_from_slice(bytes);
        self.used += bytes.len();
        self.record(socket, from, arrived, start..self.used);
    }

    /// Passes the datagrams from number `first` on to `open`, which may change their bytes. It
    /// returns the range that remains of a datagram, or `None` to remove it.
    pub fn filter(&mut self, first: usize, mut open: impl FnMut(SocketId, Address, &mut [u8]) -> Option<Range<usize>>) {
        let (arena, mut number) = (&mut self.arena, 0);
        self.datagrams.retain_mut(|slot| {
            number += 1;
            if number <= first {
                return true;
            }
            let bytes = &mut arena[slot.start..slot.start + slot.len];
            let Some(range) = open(slot.socket, slot.from, bytes) else { return false };
            assert!(range.end <= slot.len, "the remaining range lies within the datagram");
            (slot.start, slot.len) = (slot.start + range.start, range.len());
            true
        });
    }

    /// Returns the offset of the free memory.
    pub(crate) fn used(&self) -> usize {
        self.used
    }

    /// Returns the free memory, which has at least `bytes` bytes.
    pub(crate) fn spare(&mut self, bytes: usize) -> &mut [u8] {
        let wanted = self.used + bytes;
        if self.arena.len() < wanted {
            // A new zeroed allocation is used instead of `resize`, which would write to every page
            // and so make it resident.
            let mut arena = vec![0; wanted.max(self.arena.len() * 2)];
            arena[..self.used].copy_from_slice(&self.arena[..self.used]);
            self.arena = arena;
        }
        &mut self.arena[self.used..]
    }

    /// Keeps `len` bytes that were written at `start`, and returns their final offset. `start` must
    /// not be less than [`Self::used`].
    ///
    /// The system needs large buffers, but most datagrams are short. Short datagrams are moved
    /// together, so that the next system call uses the same memory, which is in the cache, and only
    /// received bytes take up space.
    pub(crate) fn keep(&mut self, start: usize, len: usize) -> usize {
        assert!(self.used <= start, "free memory starts after the last datagram");
        let at = if len <= MOVED_MAX { self.used } else { start };
        if at != start {
            self.arena.copy_within(start..start + len, at);
        }
        self.used = at + len;
        at
    }

    /// Adds a datagram that consists of kept bytes.
    pub(crate) fn record(&mut self, socket: SocketId, from: Address, arrived: Option<Instant>, place: Range<usize>) {
        self.datagrams.push(Slot { socket, from, arrived, start: place.start, len: place.len() });
    }
}

/// Length limit in bytes for moving. Moving a longer datagram costs more than leaving it, because
/// it fills its pages anyway.
const MOVED_MAX: usize = 4096;

/// Returns the ranges of the datagrams in a received buffer of `len` bytes. Each datagram is
/// `segment` bytes long, and the last may be shorter. `None` means that the buffer has one
/// datagram.
pub(crate) fn cut(len: usize, segment: Option<NonZeroUsize>) -> impl Iterator<Item = Range<usize>> {
    // An empty buffer is one empty datagram.
    let whole = len.max(1);
    let segment = segment.map_or(whole, NonZeroUsize::get);
    (0..whole).step_by(segment).map(move |start| start..len.min(start.saturating_add(segment)))
}

/// One datagram in a [`TransmitBatch`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outgoing {
    /// Socket that sends it.
    pub socket: SocketId,
    /// Address of the receiver.
    pub to: Address,
    /// The UDP payload.
    pub packet: Bytes,
}

/// Datagrams to send, in order.
#[derive(Debug, Default)]
pub struct TransmitBatch {
    datagrams: Vec<Outgoing>,
}

impl TransmitBatch {
    /// Creates an empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends one datagram.
    pub fn push(&mut self, socket: SocketId, to: Address, packet: Bytes) {
        self.datagrams.push(Outgoing { socket, to, packet });
    }

    /// Appends one datagram for each receiver, all with the same payload.
    pub fn push_many(&mut self, socket: SocketId, to: &[Address], packet: Bytes) {
        if let Some((&last, others)) = to.split_last() {
            for &to in others {
                self.push(socket, to, packet.clone());
            }
            self.push(socket, last, packet);
        }
    }

    /// Returns the number of datagrams.
    pub fn len(&self) -> usize {
        self.datagrams.len()
    }

    /// Returns whether there are no datagrams.
    pub fn is_empty(&self) -> bool {
        self.datagrams.is_empty()
    }

    /// Removes all datagrams.
    pub fn clear(&mut self) {
        self.datagrams.clear();
    }

    /// Completes the responses among the datagrams, which leave `now`; see [`r2p2::wire::stamp`].
    pub fn stamp(&mut self, now: Instant) {
        for Outgoing { packet, .. } in &mut self.datagrams {
            *packet = r2p2::wire::stamp(now, std::mem::take(packet));
        }
    }

    /// Returns the datagrams for modification.
    pub(crate) fn datagrams_mut(&mut self) -> &mut Vec<Outgoing> {
        &mut self.datagrams
    }

    /// Returns the datagrams in the order in which they were added.
    pub fn datagrams(&self) -> &[Outgoing] {
        &self.datagrams
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    const A: SocketId = SocketId(0);
    const B: SocketId = SocketId(1);

    #[test]
    fn received_datagrams_keep_order_and_content_while_the_memory_grows() {
        let mut batch = ReceiveBatch::new();
        for round in 0..2 {
            let contents: Vec<Vec<u8>> = (0..100_u8).map(|i| vec![i ^ round; usize::from(i) * 13]).collect();
            for (i, bytes) in contents.iter().enumerate() {
                batch.push(SocketId(i % 3), address(i), bytes);
            }
            assert_eq!(batch.len(), 100);
            for (i, received) in batch.iter().enumerate() {
                assert_eq!(
                    received,
                    Received { socket: SocketId(i % 3), from: address(i), arrived: None, bytes: &contents[i] }
                );
            }
            batch.clear();
            assert!(batch.is_empty());
        }
    }

    #[test]
    fn filtered_datagrams_are_shortened_or_removed() {
        let mut batch = ReceiveBatch::new();
        for i in 0..4 {
            batch.push(A, address(i), &[i as u8; 10]);
        }
        batch.filter(1, |_, from, bytes| {
            bytes[3] = 99;
            (from != address(2)).then_some(3..5)
        });
        let left: Vec<&[u8]> = batch.iter().map(|received| received.bytes).collect();
        assert_eq!(left, [&[0; 10][..], &[99, 1], &[99, 3]]);
    }

    #[test]
    fn short_datagrams_are_moved_together_and_long_ones_stay() {
        let mut batch = ReceiveBatch::new();
        batch.push(A, address(1), b"one");
        for (i, len) in [(2, MOVED_MAX), (3, MOVED_MAX + 1), (4, 0), (5, 2)] {
            let start = batch.used() + 100;
            batch.spare(100 + len)[100..100 + len].fill(i);
            let at = batch.keep(start, len);
            assert_eq!(at == start, len > MOVED_MAX, "{len}");
            assert_eq!(batch.used(), at + len);
            batch.record(B, address(i.into()), None, at..at + len);
        }
        batch.push(A, address(6), b"six");
        let contents: Vec<&[u8]> = batch.iter().map(|received| received.bytes).collect();
        let expected = [&b"one"[..], &[2; MOVED_MAX], &[3; MOVED_MAX + 1], &[], &[5; 2], b"six"];
        assert_eq!(contents, expected);
    }

    proptest! {
        #[test]
        fn the_ranges_of_a_run_cover_the_buffer(len in 0_usize..70_000, segment in 0_usize..70_000) {
            let pieces: Vec<_> = cut(len, NonZeroUsize::new(segment)).collect();
            let (last, full) = pieces.split_last().expect("every buffer has a datagram");
            prop_assert_eq!(pieces[0].start, 0);
            prop_assert_eq!(last.end, len);
            prop_assert!(pieces.windows(2).all(|two| two[0].end == two[1].start));
            prop_assert!(full.iter().all(|piece| piece.len() == segment));
            prop_assert!(segment == 0 || last.len() <= segment);
            prop_assert!(len == 0 || !last.is_empty());
        }
    }

    #[test]
    fn push_many_adds_one_datagram_per_receiver() {
        let mut batch = TransmitBatch::new();
        batch.push(A, address(1), Bytes::from_static(b"a"));
        batch.push_many(B, &[], Bytes::from_static(b"nobody"));
        batch.push_many(B, &[address(2), address(3)], Bytes::from_static(b"b"));
        batch.push(A, address(4), Bytes::from_static(b"c"));
        let expected = [(A, 1, b"a"), (B, 2, b"b"), (B, 3, b"b"), (A, 4, b"c")].map(|(socket, to, packet)| Outgoing {
            socket,
            to: address(to),
            packet: Bytes::from_static(packet),
        });
        assert_eq!(batch.datagrams(), expected);
        assert_eq!(batch.len(), 4);
        batch.clear();
        assert!(batch.is_empty());
    }

    fn address(i: usize) -> Address {
        Address::v4(Ipv4Addr::LOCALHOST, 1000 + u16::try_from(i).expect("the port fits in 16 bits"))
    }
}
