use std::fmt::Debug;
use std::ops::Range;

use bytes::Bytes;
use r2p2::wire::Mark;
use r2p2::{Address, Instant};

use super::SocketId;

/// A datapath-owned buffer holding one received datagram, such as a NIC frame. See
/// [`ReceiveBatch::lend`].
pub trait Buffer: Debug + Send {
    /// Returns the UDP payload.
    fn bytes(&self) -> &[u8];

    /// Returns the UDP payload for in-place decryption.
    fn bytes_mut(&mut self) -> &mut [u8];

    /// Returns the buffer to its datapath, which can reuse the box to avoid allocating.
    fn give_back(self: Box<Self>) {}
}

/// One datagram in a [`ReceiveBatch`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Received<'a> {
    /// The receiving socket.
    pub socket: SocketId,
    /// The sender's address.
    pub from: Address,
    /// When the datagram reached the socket, if known. Used to slow clients down before the queue
    /// overflows.
    pub arrived: Option<Instant>,
    /// The UDP payload.
    pub bytes: &'a [u8],
}

/// Received datagrams, stored in a reusable arena or in buffers lent by the datapath.
///
/// The arena never shrinks. It grows to a few times the size of the largest batch, but only pages
/// that have held datagrams are resident.
#[derive(Debug, Default)]
pub struct ReceiveBatch {
    arena: Vec<u8>,
    used: usize,
    datagrams: Vec<Slot>,
    lent: Vec<Box<dyn Buffer>>,
    read_at: Option<ReadTime>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadTime {
    pub(crate) now: Instant,
    pub(crate) unix_micros: u64,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    socket: SocketId,
    from: Address,
    arrived: Option<Instant>,
    /// `None` if the bytes are in the arena.
    lent: Option<u32>,
    start: usize,
    len: usize,
}

impl ReceiveBatch {
    /// Creates an empty batch without allocating.
    pub fn new() -> Self {
        Self::default()
    }

    /// Removes all datagrams and returns lent buffers to the datapath.
    #[inline]
    pub fn clear(&mut self) {
        if !self.lent.is_empty() {
            self.give_back();
        }
        self.datagrams.clear();
        self.used = 0;
        self.read_at = None;
    }

    fn give_back(&mut self) {
        for buffer in self.lent.drain(..) {
            buffer.give_back();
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

    /// Returns the time of the last read, if recorded, which saves the caller a clock read.
    pub fn read_at(&self) -> Option<Instant> {
        self.read_at.map(|time| time.now)
    }

    pub(crate) fn read_at_unix_micros(&self) -> Option<u64> {
        self.read_at.map(|time| time.unix_micros)
    }

    #[cfg(target_os = "linux")]
    pub(crate) fn set_read_at(&mut self, time: ReadTime) {
        self.read_at = Some(time);
    }

    /// Iterates over the datagrams in arrival order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Received<'_>> {
        self.datagrams.iter().map(|slot| {
            let memory = match slot.lent {
                Some(index) => self.lent[index as usize].bytes(),
                None => &self.arena[..],
            };
            Received {
                socket: slot.socket,
                from: slot.from,
                arrived: slot.arrived,
                bytes: &memory[slot.start..slot.start + slot.len],
            }
        })
    }

    /// Appends a datagram without copying it.
    ///
    /// The buffer is [given back](Buffer::give_back) when the batch is cleared or dropped, so clear
    /// the batch before waiting.
    pub fn lend(
        &mut self,
        socket: SocketId,
        from: Address,
        arrived: Option<Instant>,
        buffer: Box<dyn Buffer>,
    ) {
        let lent = Some(self.lent.len() as u32);
        let len = buffer.bytes().len();
        self.lent.push(buffer);
        self.datagrams.push(Slot {
            socket,
            from,
            arrived,
            lent,
            start: 0,
            len,
        });
    }

    /// Appends a copy of a datagram with no arrival time.
    pub fn push(&mut self, socket: SocketId, from: Address, bytes: &[u8]) {
        self.push_received(Received {
            socket,
            from,
            arrived: None,
            bytes,
        });
    }

    /// Appends a copy of a datagram.
    pub fn push_received(&mut self, received: Received<'_>) {
        let Received {
            socket,
            from,
            arrived,
            bytes,
        } = received;
        let start = self.used;
        self.spare_mut(bytes.len())[..bytes.len()].copy_from_slice(bytes);
        self.used += bytes.len();
        self.push_from_arena(socket, from, arrived, start..self.used);
    }

    /// Calls `open` on each datagram from index `first` on. The callback may modify the bytes, and
    /// returns the range to keep, or `None` to drop the datagram.
    #[doc(hidden)]
    pub fn filter(
        &mut self,
        first: usize,
        mut open: impl FnMut(SocketId, Address, &mut [u8]) -> Option<Range<usize>>,
    ) {
        let mut kept = first;
        for position in first..self.datagrams.len() {
            let slot = self.datagrams[position];
            let memory = match slot.lent {
                Some(index) => self.lent[index as usize].bytes_mut(),
                None => &mut self.arena[..],
            };
            let datagram = &mut memory[slot.start..][..slot.len];
            let Some(range) = open(slot.socket, slot.from, datagram) else {
                continue;
            };
            assert!(
                range.end <= slot.len,
                "the remaining range lies within the datagram"
            );
            self.datagrams[kept] = Slot {
                start: slot.start + range.start,
                len: range.len(),
                ..slot
            };
            kept += 1;
        }
        self.datagrams.truncate(kept);
    }

    pub(crate) fn used(&self) -> usize {
        self.used
    }

    #[inline]
    pub(crate) fn spare_mut(&mut self, bytes: usize) -> &mut [u8] {
        let required_len = self.used + bytes;
        if self.arena.len() < required_len {
            // Not `resize`, which would touch every page and make it resident.
            let mut arena = vec![0; required_len.max(self.arena.len() * 2)];
            arena[..self.used].copy_from_slice(&self.arena[..self.used]);
            self.arena = arena;
        }
        &mut self.arena[self.used..]
    }

    /// Claims `len` bytes received at arena offset `start`, and returns their final offset.
    ///
    /// Small datagrams are compacted, which saves space and lets the next system call reuse cached
    /// memory.
    pub(crate) fn keep(&mut self, start: usize, len: usize) -> usize {
        assert!(
            self.used <= start,
            "free memory starts after the last datagram"
        );

        let destination = if len <= COMPACT_MAX { self.used } else { start };
        if destination != start {
            self.arena.copy_within(start..start + len, destination);
        }
        self.used = destination + len;
        destination
    }

    pub(crate) fn push_from_arena(
        &mut self,
        socket: SocketId,
        from: Address,
        arrived: Option<Instant>,
        arena_range: Range<usize>,
    ) {
        self.datagrams.push(Slot {
            socket,
            from,
            arrived,
            lent: None,
            start: arena_range.start,
            len: arena_range.len(),
        });
    }
}

impl Drop for ReceiveBatch {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Larger datagrams fill their pages anyway, so moving them isn't worth the copy.
const COMPACT_MAX: usize = 4096;

/// One datagram in a [`TransmitBatch`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outgoing {
    /// The sending socket.
    pub socket: SocketId,
    /// The receiver's address.
    pub to: Address,
    /// The UDP payload, which a datapath may hold until the hardware has read it.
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
    #[inline]
    pub fn push(&mut self, socket: SocketId, to: Address, packet: Bytes) {
        self.datagrams.push(Outgoing { socket, to, packet });
    }

    /// Appends the same payload once for each receiver.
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

    /// Removes and returns all datagrams, in order.
    pub fn drain(&mut self) -> impl Iterator<Item = Outgoing> {
        self.datagrams.drain(..)
    }

    /// Retains only the datagrams for which `keep` returns `true`, visiting them in order.
    pub fn retain(&mut self, keep: impl FnMut(&Outgoing) -> bool) {
        self.datagrams.retain(keep);
    }

    /// Fills in the send-time fields of responses; see [`r2p2::wire::stamp`].
    #[doc(hidden)]
    pub fn stamp(&mut self, now: Instant, load: Mark) {
        for Outgoing { packet, .. } in &mut self.datagrams {
            *packet = r2p2::wire::stamp(now, load, std::mem::take(packet));
        }
    }

    pub(crate) fn datagrams_mut(&mut self) -> &mut Vec<Outgoing> {
        &mut self.datagrams
    }

    /// Returns the datagrams in order.
    pub fn datagrams(&self) -> &[Outgoing] {
        &self.datagrams
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::mpsc;

    use super::*;

    const A: SocketId = SocketId(0);
    const B: SocketId = SocketId(1);

    #[test]
    fn received_datagrams_keep_order_and_content_while_the_memory_grows() {
        let mut batch = ReceiveBatch::new();
        for round in 0..2 {
            let contents: Vec<Vec<u8>> = (0..100_u8)
                .map(|i| vec![i ^ round; usize::from(i) * 13])
                .collect();
            for (i, bytes) in contents.iter().enumerate() {
                batch.push(SocketId(i % 3), address(i), bytes);
            }
            assert_eq!(batch.len(), 100);
            for (i, received) in batch.iter().enumerate() {
                assert_eq!(
                    received,
                    Received {
                        socket: SocketId(i % 3),
                        from: address(i),
                        arrived: None,
                        bytes: &contents[i]
                    }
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
        for (i, len) in [(2, COMPACT_MAX), (3, COMPACT_MAX + 1), (4, 0), (5, 2)] {
            let start = batch.used() + 100;
            batch.spare_mut(100 + len)[100..100 + len].fill(i);
            let at = batch.keep(start, len);
            assert_eq!(at == start, len > COMPACT_MAX, "{len}");
            assert_eq!(batch.used(), at + len);
            batch.push_from_arena(B, address(i.into()), None, at..at + len);
        }

        batch.push(A, address(6), b"six");
        let contents: Vec<&[u8]> = batch.iter().map(|received| received.bytes).collect();
        let expected = [
            &b"one"[..],
            &[2; COMPACT_MAX],
            &[3; COMPACT_MAX + 1],
            &[],
            &[5; 2],
            b"six",
        ];
        assert_eq!(contents, expected);
    }

    #[test]
    fn a_lent_buffer_is_changed_in_place_and_given_back_once() {
        #[derive(Debug)]
        struct Frame([u8; 4], mpsc::Sender<[u8; 4]>);
        impl Buffer for Frame {
            fn bytes(&self) -> &[u8] {
                &self.0
            }
            fn bytes_mut(&mut self) -> &mut [u8] {
                &mut self.0
            }
            fn give_back(self: Box<Self>) {
                self.1.send(self.0).expect("the pool exists");
            }
        }

        let (pool, returned) = mpsc::channel();
        let mut batch = ReceiveBatch::new();
        batch.lend(A, address(1), None, Box::new(Frame([1; 4], pool.clone())));
        batch.push(A, address(2), &[2; 4]);
        batch.lend(A, address(3), None, Box::new(Frame([3; 4], pool.clone())));
        batch.lend(A, address(4), None, Box::new(Frame([4; 4], pool.clone())));

        batch.filter(0, |_, from, bytes| {
            bytes[1] = 9;
            (from != address(3)).then_some(1..3)
        });
        assert!(
            batch
                .iter()
                .map(|received| received.bytes)
                .eq([[9, 1], [9, 2], [9, 4]])
        );
        assert_eq!(returned.try_recv().ok(), None);

        batch.clear();
        batch.lend(A, address(5), None, Box::new(Frame([5; 4], pool)));
        drop(batch);
        assert!(
            returned
                .iter()
                .eq([[1, 9, 1, 1], [3, 9, 3, 3], [4, 9, 4, 4], [5; 4]])
        );
    }

    #[test]
    fn push_many_adds_one_datagram_per_receiver() {
        let mut batch = TransmitBatch::new();
        batch.push(A, address(1), Bytes::from_static(b"a"));
        batch.push_many(B, &[], Bytes::from_static(b"nobody"));
        batch.push_many(B, &[address(2), address(3)], Bytes::from_static(b"b"));
        batch.push(A, address(4), Bytes::from_static(b"c"));

        let expected =
            [(A, 1, b"a"), (B, 2, b"b"), (B, 3, b"b"), (A, 4, b"c")].map(|(socket, to, packet)| {
                Outgoing {
                    socket,
                    to: address(to),
                    packet: Bytes::from_static(packet),
                }
            });
        assert_eq!(batch.datagrams(), expected);
        assert_eq!(batch.len(), 4);
        batch.clear();
        assert!(batch.is_empty());
    }

    fn address(i: usize) -> Address {
        Address::v4(
            Ipv4Addr::LOCALHOST,
            1000 + u16::try_from(i).expect("the port fits in 16 bits"),
        )
    }
}
