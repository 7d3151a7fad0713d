//! Authentication and encryption around any datapath.

use std::io;

use bytes::Bytes;
use r2p2::Address;
use r2p2_seal::{Batch, Guard, Outbound, WallTime};

use crate::datapath::{Outgoing, ReceiveBatch, SocketId, TransmitBatch};
use crate::{Queues, random};

/// Seals and opens all datagrams of a datapath. Without a guard, it changes nothing.
///
/// [`Queues::receive`] leaves only datagrams of senders with a key, and without their seals. It
/// also sends what the guard has to say to other guards.
#[derive(Debug)]
pub struct Guarded<D> {
    inner: D,
    guard: Option<Box<Guard>>,
    control: TransmitBatch,
}

impl<D> Guarded<D> {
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

impl<D: Queues> Queues for Guarded<D> {
    fn receive(&mut self, socket: SocketId, budget: usize, batch: &mut ReceiveBatch) -> io::Result<usize> {
        let first = batch.len();
        // A datapath may fail after it has appended datagrams. They must not stay there unchecked.
        let taken = self.inner.receive(socket, budget, batch).inspect_err(|_| batch.filter(first, |_, _, _| None))?;
        let Some(guard) = self.guard.as_mut().filter(|_| batch.len() > first) else { return Ok(taken) };
        let now = batch.time_of_day().unwrap_or_else(wall_time);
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
            guard.seal_all(Batch { now: wall_time(), random: random::draw() }, batch.datagrams_mut());
        }
        self.inner.transmit(batch)
    }
}

#[doc(hidden)]
impl Outbound for Outgoing {
    fn route(&self) -> (usize, Address) {
        (self.socket.0, self.to)
    }

    fn packet(&self) -> &Bytes {
        &self.packet
    }

    fn set_sealed(&mut self, sealed: Bytes) {
        self.packet = sealed;
    }
}

/// Returns the time since the Unix epoch.
#[inline]
pub fn wall_time() -> WallTime {
    hovercraft_platform::machine::unix_micros()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_receive_leaves_no_unchecked_datagram() {
        struct Failing;
        impl Queues for Failing {
            fn receive(&mut self, socket: SocketId, _: usize, batch: &mut ReceiveBatch) -> io::Result<usize> {
                batch.push(socket, Address::NONE, b"forged");
                Err(io::ErrorKind::PermissionDenied.into())
            }
            fn transmit(&mut self, _: &mut TransmitBatch) -> io::Result<()> {
                Ok(())
            }
        }
        let mut batch = ReceiveBatch::new();
        batch.push(SocketId(0), Address::NONE, b"checked");
        assert!(Guarded::new(Failing, None).receive(SocketId(0), 1, &mut batch).is_err());
        assert!(batch.iter().map(|received| received.bytes).eq([b"checked"]));
    }
}
