//! A TCP socket with its buffers.

use std::io::{ErrorKind, Read as _, Write as _};

use bytes::{Buf as _, BytesMut};
use mio::event::Event;
use mio::net::TcpStream;

#[derive(Debug)]
pub(super) struct Stream {
    pub(super) socket: TcpStream,
    pub(super) input: BytesMut,
    pub(super) output: BytesMut,
    pub(super) is_readable: bool,
    /// Whether the client has closed its side. Input may still wait in the socket.
    pub(super) has_hung_up: bool,
}

impl Stream {
    pub(super) fn new(socket: TcpStream) -> Self {
        Self { socket, input: BytesMut::new(), output: BytesMut::new(), is_readable: false, has_hung_up: false }
    }

    pub(super) fn note(&mut self, event: &Event) {
        self.has_hung_up |= event.is_read_closed() || event.is_error();
        self.is_readable |= event.is_readable() || self.has_hung_up;
    }

    /// Reads once. Returns false at the end of the input.
    pub(super) fn fill(&mut self, scratch: &mut [u8]) -> bool {
        match self.socket.read(scratch) {
            Ok(len @ 1..) => {
                self.input.extend_from_slice(&scratch[..len]);
                // After a short read the socket is empty, and new input causes a new event.
                self.is_readable = len == scratch.len() || self.has_hung_up;
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => self.is_readable = false,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            _ => return false,
        }
        true
    }

    /// Writes as much as the socket takes.
    pub(super) fn flush(&mut self) {
        while !self.output.is_empty() {
            match self.socket.write(&self.output) {
                Ok(len) => self.output.advance(len),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // The client is gone. The commands that it has sent are still executed.
                Err(_) => break,
            }
        }
        self.output = BytesMut::new();
    }
}
