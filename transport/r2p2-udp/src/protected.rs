//! Authentication and encryption around any datapath.

use std::io;

use bytes::Bytes;
use r2p2::Address;
use r2p2_seal::{Batch, Outbound, PacketProtector, WallTime};

use crate::datapath::{Outgoing, ReceiveBatch, SocketId, TransmitBatch};
use crate::{Queues, random};

/// Wraps a UDP I/O backend: encrypts its outgoing datagrams, and authenticates and decrypts the
/// incoming ones. If no encryption is configured, datagrams pass through unchanged.
///
/// [`Queues::receive`] returns only authenticated datagrams, with their authentication data
/// removed, and plain requests if the protector permits them. It also sends the encryption layer's
/// own messages, such as challenges and the responses to them.
#[derive(Debug)]
pub struct Protected<D> {
    inner: D,
    protector: Option<Box<PacketProtector>>,
    control: TransmitBatch,
}

impl<D> Protected<D> {
    /// Wraps `inner`, so that `protector` encrypts and authenticates its packets. With `None`,
    /// packets pass through unchanged.
    pub fn new(inner: D, protector: Option<PacketProtector>) -> Self {
        Self {
            inner,
            protector: protector.map(Box::new),
            control: TransmitBatch::new(),
        }
    }

    /// Returns the wrapped datapath.
    pub const fn inner(&self) -> &D {
        &self.inner
    }

    /// Returns the wrapped datapath for modification. Do not transmit through it.
    pub const fn inner_mut(&mut self) -> &mut D {
        &mut self.inner
    }

    /// Returns the protector that encrypts and authenticates this datapath's packets, if there is
    /// one.
    pub fn protector(&self) -> Option<&PacketProtector> {
        self.protector.as_deref()
    }

    /// Returns mutable access to the protector, which encrypts and authenticates the packets.
    /// `None` if packets are not protected.
    pub fn protector_mut(&mut self) -> Option<&mut PacketProtector> {
        self.protector.as_deref_mut()
    }
}

impl<D: Queues> Queues for Protected<D> {
    fn receive(
        &mut self,
        socket: SocketId,
        budget: usize,
        batch: &mut ReceiveBatch,
    ) -> io::Result<usize> {
        let first = batch.len();
        // A datapath may fail after it has appended datagrams. They must not stay there unchecked.
        let taken = self
            .inner
            .receive(socket, budget, batch)
            .inspect_err(|_| batch.filter(first, |_, _, _| None))?;
        let Some(protector) = self.protector.as_mut().filter(|_| batch.len() > first) else {
            return Ok(taken);
        };
        let now = batch.time_of_day().unwrap_or_else(wall_time);
        batch.filter(first, |socket, from, bytes| {
            protector.open(now, socket.0, from, bytes)
        });
        if protector.has_control() {
            let together = Batch {
                now,
                random: random::draw(),
            };
            while let Some((socket, to, packet)) = protector.poll_control(together) {
                self.control.push(SocketId(socket), to, packet);
            }
            self.inner.transmit(&mut self.control)?;
        }
        Ok(taken)
    }

    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        if let Some(protector) = self.protector.as_mut().filter(|_| !batch.is_empty()) {
            protector.seal_all(
                Batch {
                    now: wall_time(),
                    random: random::draw(),
                },
                batch.datagrams_mut(),
            );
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

    #[inline]
    fn set_sealed(&mut self, sealed: Bytes) {
        self.packet = sealed;
    }
}

/// Returns the time since the Unix epoch, in microseconds.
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
            fn receive(
                &mut self,
                socket: SocketId,
                _: usize,
                batch: &mut ReceiveBatch,
            ) -> io::Result<usize> {
                batch.push(socket, Address::NONE, b"forged");
                Err(io::ErrorKind::PermissionDenied.into())
            }
            fn transmit(&mut self, _: &mut TransmitBatch) -> io::Result<()> {
                Ok(())
            }
        }
        let mut batch = ReceiveBatch::new();
        batch.push(SocketId(0), Address::NONE, b"checked");
        assert!(
            Protected::new(Failing, None)
                .receive(SocketId(0), 1, &mut batch)
                .is_err()
        );
        assert!(batch.iter().map(|received| received.bytes).eq([b"checked"]));
    }
}
