use std::io;

use bytes::Bytes;
use r2p2::Address;
use r2p2_seal::{Batch, Outbound, PacketProtector, WallTime};

use crate::datapath::{Outgoing, ReceiveBatch, SocketId, TransmitBatch};
use crate::{Queues, random};

/// Wraps a datapath to seal outgoing datagrams and open incoming ones.
///
/// [`Queues::receive`] only yields authenticated plaintext, plus unsealed requests if the protector
/// allows them. It also sends the protector's control messages, such as challenges.
#[derive(Debug)]
pub struct Protected<D> {
    inner: D,
    protector: Option<Box<PacketProtector>>,
    control: TransmitBatch,
}

impl<D> Protected<D> {
    /// Wraps `inner`. Without a `protector`, packets pass through unchanged.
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

    /// Returns the wrapped datapath mutably. Don't transmit through it.
    pub const fn inner_mut(&mut self) -> &mut D {
        &mut self.inner
    }

    /// Returns the protector, if any.
    pub fn protector(&self) -> Option<&PacketProtector> {
        self.protector.as_deref()
    }

    /// Returns the protector mutably, if any.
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
        let first_new = batch.len();
        // On error, discard anything already appended, since it's unauthenticated.
        let consumed = self
            .inner
            .receive(socket, budget, batch)
            .inspect_err(|_| batch.filter(first_new, |_, _, _| None))?;
        let Some(protector) = &mut self.protector else {
            return Ok(consumed);
        };
        if batch.len() <= first_new {
            return Ok(consumed);
        }

        let now = batch.read_at_unix_micros().unwrap_or_else(wall_time);
        batch.filter(first_new, |socket, from, bytes| {
            protector.open(now, socket.0, from, bytes)
        });

        if protector.has_control() {
            let seal_batch = Batch {
                now,
                random: random::random_u64(),
            };
            while let Some((socket, to, packet)) = protector.poll_control(seal_batch) {
                self.control.push(SocketId(socket), to, packet);
            }
            self.inner.transmit(&mut self.control)?;
        }
        Ok(consumed)
    }

    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        if let Some(protector) = &mut self.protector
            && !batch.is_empty()
        {
            let seal_batch = Batch {
                now: wall_time(),
                random: random::random_u64(),
            };
            protector.seal_all(seal_batch, batch.datagrams_mut());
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

/// Returns the microseconds since the Unix epoch.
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
