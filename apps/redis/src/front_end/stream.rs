//! A TCP socket with its buffers.

use std::io::{ErrorKind, Read as _, Write as _};

use bytes::{Buf as _, BytesMut};
use mio::event::Event;
use mio::net::TcpStream;

/// A buffer that has never held more bytes than this is used again. Larger ones are freed when they
/// are empty.
pub(super) const KEPT_MAX: usize = 2048;

#[derive(Debug)]
pub(super) struct Stream {
    pub(super) socket: TcpStream,
    pub(super) input: BytesMut,
    pub(super) output: BytesMut,
    /// Whether each of these has exceeded [`KEPT_MAX`]. Its capacity omits the bytes that were
    /// consumed.
    is_input_large: bool,
    is_output_large: bool,
    pub(super) is_readable: bool,
    /// Whether the client has closed its side. Input may still wait in the socket.
    pub(super) has_hung_up: bool,
}

impl Stream {
    pub(super) fn new(socket: TcpStream) -> Self {
        Self {
            socket,
            input: BytesMut::new(),
            output: BytesMut::new(),
            is_input_large: false,
            is_output_large: false,
            is_readable: false,
            has_hung_up: false,
        }
    }

    pub(super) fn note(&mut self, event: &Event) {
        self.has_hung_up |= event.is_read_closed() || event.is_error();
        self.is_readable |= event.is_readable() || self.has_hung_up;
    }

    /// Reads once. Returns false at the end of the input.
    pub(super) fn fill(&mut self, scratch: &mut [u8]) -> bool {
        match self.socket.read(scratch) {
            Ok(len @ 1..) => self.receive(scratch, len),
            Err(error) if error.kind() == ErrorKind::WouldBlock => self.is_readable = false,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            _ => return false,
        }
        true
    }

    /// Takes the `len` bytes that a read has put into `buffer`.
    pub(super) fn receive(&mut self, buffer: &[u8], len: usize) {
        self.input.extend_from_slice(&buffer[..len]);
        self.is_input_large |= self.input.len() > KEPT_MAX;
        // After a short read the socket is empty, and new input causes a new event.
        self.is_readable = len == buffer.len() || self.has_hung_up;
    }

    /// Frees the memory of long commands that have left the input.
    pub(super) fn shrink_input(&mut self) {
        if std::mem::replace(&mut self.is_input_large, self.input.len() > KEPT_MAX) {
            self.input = BytesMut::from(&self.input[..]);
        }
    }

    /// Writes as much as the socket takes.
    pub(super) fn flush(&mut self) {
        self.is_output_large |= self.output.len() > KEPT_MAX;
        while !self.output.is_empty() {
            match self.socket.write(&self.output) {
                Ok(len) if len == self.output.len() => break,
                Ok(len) => self.output.advance(len),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // The client is gone. The commands that it has sent are still executed.
                Err(_) => break,
            }
        }
        self.output.clear();
        if std::mem::take(&mut self.is_output_large) {
            self.output = BytesMut::new();
        }
    }
}
