use std::io;
use std::sync::Arc;

use crate::datapath::{Datapath, ReceiveBatch, Sender, SocketId, TransmitBatch};

/// A [`Datapath`]'s receive and transmit operations, which the encryption and fault injection
/// layers wrap. Callers wait on the underlying datapath directly.
pub trait Queues {
    /// See [`Datapath::receive`]. Wrappers may drop or duplicate datagrams.
    fn receive(
        &mut self,
        socket: SocketId,
        budget: usize,
        batch: &mut ReceiveBatch,
    ) -> io::Result<usize>;

    /// See [`Datapath::transmit`].
    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()>;
}

#[doc(hidden)]
impl Queues for Box<dyn Datapath> {
    #[inline]
    fn receive(
        &mut self,
        socket: SocketId,
        budget: usize,
        batch: &mut ReceiveBatch,
    ) -> io::Result<usize> {
        (**self).receive(socket, budget, batch)
    }

    #[inline]
    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        (**self).transmit(batch)
    }
}

/// A send-only implementation, which never receives anything.
impl Queues for Arc<dyn Sender> {
    fn receive(&mut self, _: SocketId, _: usize, _: &mut ReceiveBatch) -> io::Result<usize> {
        Ok(0)
    }

    #[inline]
    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        (**self).transmit(batch)
    }
}
