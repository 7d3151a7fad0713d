use std::collections::VecDeque;

/// One of a host's sockets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Socket {
    /// Receives from other nodes, and is read first.
    Peers,
    /// Receives from clients.
    Clients,
}

/// The socket buffer is full.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Full<D>(
    /// The dropped datagram.
    pub D,
);

/// A host's sockets, holding datagrams of type `D`.
#[derive(Clone, Debug)]
pub struct Sockets<D> {
    peers: Queue<D>,
    clients: Queue<D>,
}

#[derive(Clone, Debug)]
struct Queue<D> {
    datagrams: VecDeque<Queued<D>>,
    bytes: usize,
}

#[derive(Clone, Debug)]
struct Queued<D> {
    datagram: D,
    bytes: usize,
}

impl<D> Default for Queue<D> {
    fn default() -> Self {
        Self {
            datagrams: VecDeque::new(),
            bytes: 0,
        }
    }
}

/// The kernel's per-datagram overhead in bytes, which also bounds the number of empty datagrams.
const OVERHEAD: usize = 256;

impl<D> Default for Sockets<D> {
    fn default() -> Self {
        Self {
            peers: Queue::default(),
            clients: Queue::default(),
        }
    }
}

impl<D> Sockets<D> {
    /// Queues a datagram, charging `len` plus 256 bytes against `bytes_max`, or returns it if the
    /// socket is full.
    pub fn push(
        &mut self,
        socket: Socket,
        len: usize,
        datagram: D,
        bytes_max: usize,
    ) -> Result<(), Full<D>> {
        let queue = match socket {
            Socket::Peers => &mut self.peers,
            Socket::Clients => &mut self.clients,
        };
        let bytes = len + OVERHEAD;
        if queue.bytes + bytes > bytes_max {
            return Err(Full(datagram));
        }

        queue.bytes += bytes;
        queue.datagrams.push_back(Queued { datagram, bytes });
        Ok(())
    }

    /// Reads the next datagram, giving priority to peers.
    pub fn pop(&mut self) -> Option<D> {
        let queue = if self.peers.datagrams.is_empty() {
            &mut self.clients
        } else {
            &mut self.peers
        };
        let Queued { datagram, bytes } = queue.datagrams.pop_front()?;
        queue.bytes -= bytes;
        Some(datagram)
    }

    /// Whether both sockets are empty.
    pub fn is_empty(&self) -> bool {
        self.peers.datagrams.is_empty() && self.clients.datagrams.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_are_read_first_and_each_socket_in_order() {
        let mut sockets = Sockets::default();
        for (socket, n) in [
            (Socket::Clients, 1),
            (Socket::Peers, 2),
            (Socket::Clients, 3),
            (Socket::Peers, 4),
        ] {
            assert_eq!(sockets.push(socket, 10, n, 4096), Ok(()));
        }
        let read: Vec<i32> = std::iter::from_fn(|| sockets.pop()).collect();
        assert_eq!(read, [2, 4, 1, 3]);
        assert!(sockets.is_empty());
    }

    #[test]
    fn a_full_socket_is_accepted_and_one_byte_more_is_dropped() {
        let mut sockets = Sockets::default();
        let bytes_max = 2 * (OVERHEAD + 100);
        assert_eq!(sockets.push(Socket::Clients, 100, 1, bytes_max), Ok(()));
        assert_eq!(
            sockets.push(Socket::Clients, 101, 2, bytes_max),
            Err(Full(2))
        );
        assert_eq!(sockets.push(Socket::Clients, 100, 3, bytes_max), Ok(()));
        assert_eq!(
            sockets.push(Socket::Clients, 0, 4, bytes_max),
            Err(Full(4)),
            "an empty datagram uses buffer space too"
        );
        assert_eq!(
            sockets.push(Socket::Peers, 100, 5, bytes_max),
            Ok(()),
            "the other socket has its own limit"
        );

        assert_eq!(sockets.pop(), Some(5));
        assert_eq!(sockets.pop(), Some(1));
        assert_eq!(
            sockets.push(Socket::Clients, 100, 6, bytes_max),
            Ok(()),
            "reading frees buffer space"
        );
    }
}
