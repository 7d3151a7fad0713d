//! The receive and transmit operations of a datapath, which wrappers for encryption and fault
//! injection intercept.

use std::io;
use std::sync::Arc;

use crate::datapath::{Datapath, ReceiveBatch, Sender, SocketId, TransmitBatch};

/// The receive and transmit operations of a [`Datapath`], without its blocking wait. The layers for
/// encryption and fault injection wrap this trait, while callers wait on the underlying datapath
/// directly.
pub trait Queues {
    /// See [`Datapath::receive`]. A wrapper may remove and duplicate datagrams of the batch.
    ///
    /// # Errors
    /// If the socket is no longer usable.
    fn receive(
        &mut self,
        socket: SocketId,
        budget: usize,
        batch: &mut ReceiveBatch,
    ) -> io::Result<usize>;

    /// See [`Datapath::transmit`].
    ///
    /// # Errors
    /// If a socket is no longer usable.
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

/// Lets a send-only handle act as a datapath's queues. Receiving from it always yields no
/// datagrams.
impl Queues for Arc<dyn Sender> {
    fn receive(&mut self, _: SocketId, _: usize, _: &mut ReceiveBatch) -> io::Result<usize> {
        Ok(0)
    }

    #[inline]
    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        (**self).transmit(batch)
    }
}
