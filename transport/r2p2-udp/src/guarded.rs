//! Authentication and encryption around any [`Datapath`].

use std::io;

use bytes::Bytes;
use r2p2::Instant;
use r2p2_seal::{Batch, Guard, WallTime};

use crate::datapath::{Datapath, ReceiveBatch, SocketCounters, SocketId, TransmitBatch, Wake};
use crate::random;

/// Datapath that seals and opens all datagrams of another one. Without a guard, it changes nothing.
///
/// [`Datapath::receive`] leaves only datagrams of senders with a key, and without their seals. It
/// also sends what the guard has to say to other guards.
#[derive(Debug)]
pub struct Guarded<D> {
    inner: D,
    guard: Option<Box<Guard>>,
    control: TransmitBatch,
}

impl<D: Datapath> Guarded<D> {
    /// Wraps `inner`.
    pub fn new(inner: D, guard: Option<Guard>) -> Self {
        Self { inner, guard: guard.map(Box::new), control: TransmitBatch::new() }
    }

    /// Returns the wrapped datapath.
    pub const fn inner(&self) -> &D {
        &self.inner
    }

    /// Returns the wrapped datapath for modification. Do not transmit through it.
    pub const fn inner_mut(&mut self) -> &mut D {
        &mut self.inner
    }

    /// Returns the guard, if there is one.
    pub fn guard(&self) -> Option<&Guard> {
        self.guard.as_deref()
    }

    /// Returns the guard for modification, if there is one.
    pub fn guard_mut(&mut self) -> Option<&mut Guard> {
        self.guard.as_deref_mut()
    }
}

impl<D: Datapath> Datapath for Guarded<D> {
    fn receive(&mut self, socket: SocketId, budget: usize, batch: &mut ReceiveBatch) -> io::Result<usize> {
        let first = batch.len();
        let taken = self.inner.receive(socket, budget, batch)?;
        let Some(guard) = self.guard.as_mut().filter(|_| batch.len() > first) else { return Ok(taken) };
        let now = wall_time();
        batch.filter(first, |socket, from, bytes| guard.open(now, socket.0, from, bytes));
        if guard.has_control() {
            let together = Batch { now, random: random::draw() };
            while let Some((socket, to, packet)) = guard.poll_control(together) {
                self.control.push(SocketId(socket), to, packet);
            }
            self.inner.transmit(&mut self.control)?;
        }
        Ok(taken)
    }

    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        if let Some(guard) = self.guard.as_mut().filter(|_| !batch.is_empty()) {
            seal(guard, batch);
        }
        self.inner.transmit(batch)
    }

    fn wait(&mut self, deadline: Option<Instant>) -> io::Result<Wake> {
        self.inner.wait(deadline)
    }

    fn counters(&self, socket: SocketId) -> SocketCounters {
        self.inner.counters(socket)
    }
}

/// Seals all datagrams. Adjacent datagrams with the same payload stay equal, so that the kernel can
/// send them as before, and the work is done once.
fn seal(guard: &mut Guard, batch: &mut TransmitBatch) {
    let together = Batch { now: wall_time(), random: random::draw() };
    let datagrams = batch.datagrams_mut();
    let mut first = 0;
    while let Some(one) = datagrams.get(first) {
        let same = |packet: &Bytes| (packet.as_ptr(), packet.len()) == (one.packet.as_ptr(), one.packet.len());
        let count = datagrams[first..].iter().take_while(|other| same(&other.packet)).count();
        let sealed = guard.seal(together, one.socket.0, one.to, &one.packet, count > 1);
        // An empty payload marks what cannot be sent. No packet is empty.
        for (datagram, packet) in datagrams[first..].iter_mut().zip(std::iter::repeat_n(sealed, count)) {
            datagram.packet = packet.unwrap_or_default();
        }
        first += count;
    }
    datagrams.retain(|datagram| !datagram.packet.is_empty());
}

/// Returns the time since the Unix epoch.
#[expect(clippy::disallowed_methods, reason = "salts have a time, and no replicated state depends on it")]
pub fn wall_time() -> WallTime {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(0, |since| since.as_micros() as WallTime)
}
