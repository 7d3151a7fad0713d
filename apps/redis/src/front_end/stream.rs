//! A buffered TCP socket.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, RawFd};

use bytes::{Buf as _, BytesMut};
use mio::event::Event;
use mio::net::TcpStream;

use super::tally::Traffic;
use super::tls::Session;

/// A buffer that has held more than this many bytes is freed rather than reused.
pub(super) const BUFFER_REUSE_MAX: usize = 2048;

#[derive(Debug)]
pub(super) enum Transferred<'a> {
    /// `is_short` means that the read didn't fill its buffer.
    Read {
        bytes: &'a [u8],
        is_short: bool,
    },
    Written(usize),
}

#[derive(Debug)]
pub(super) struct Stream {
    socket: TcpStream,
    tls: Option<Session>,
    has_tls_ended: bool,
    input: BytesMut,
    /// Already encrypted, with TLS.
    output: BytesMut,
    traffic: Traffic,
    bytes_sent: u64,
    /// Whether `input` has exceeded [`BUFFER_REUSE_MAX`]. We can't tell from its capacity, which
    /// excludes consumed bytes.
    is_input_large: bool,
    is_output_large: bool,
    /// Whether input may be pending. Events are edge-triggered.
    is_readable: bool,
    /// Whether the client has closed its side. There may still be input to read.
    has_hung_up: bool,
}

impl Stream {
    pub(super) fn new(socket: TcpStream, tls: Option<Session>) -> Self {
        Self {
            socket,
            tls,
            has_tls_ended: false,
            traffic: Traffic::default(),
            bytes_sent: 0,
            input: BytesMut::new(),
            output: BytesMut::new(),
            is_input_large: false,
            is_output_large: false,
            is_readable: false,
            has_hung_up: false,
        }
    }

    pub(super) fn on_event(&mut self, event: &Event) {
        self.has_hung_up |= event.is_read_closed() || event.is_error();
        self.is_readable |= event.is_readable() || self.has_hung_up;
    }

    /// Reads from the socket once, through `scratch`. Returns false on EOF or error.
    pub(super) fn fill(&mut self, scratch: &mut [u8]) -> bool {
        if self.has_tls_ended {
            return false;
        }

        match self.socket.read(scratch) {
            Ok(len @ 1..) => self.on_transfer(Transferred::Read {
                bytes: &scratch[..len],
                is_short: len < scratch.len(),
            }),
            Err(error) if error.kind() == ErrorKind::WouldBlock => self.is_readable = false,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            _ => return false,
        }
        true
    }

    pub(super) fn on_transfer(&mut self, transferred: Transferred<'_>) {
        match transferred {
            Transferred::Read { bytes, is_short } => {
                self.traffic.input += bytes.len();
                match &mut self.tls {
                    Some(tls) if !self.has_tls_ended => {
                        self.has_tls_ended = !tls.open(bytes, &mut self.input, &mut self.output);
                    }
                    Some(_) => {}
                    None => self.input.extend_from_slice(bytes),
                }

                self.has_hung_up |= self.has_tls_ended;
                self.is_input_large |= self.input.len() > BUFFER_REUSE_MAX;
                // A short read drained the socket, and new input will raise a new event.
                self.is_readable = !is_short || self.has_hung_up;
            }
            Transferred::Written(len) => {
                self.bytes_sent += len as u64;
                self.output.advance(len);
            }
        }
    }

    pub(super) fn descriptor(&self) -> RawFd {
        self.socket.as_raw_fd()
    }

    pub(super) fn is_readable(&self) -> bool {
        self.is_readable
    }

    pub(super) fn has_hung_up(&self) -> bool {
        self.has_hung_up
    }

    pub(super) fn input(&self) -> &[u8] {
        &self.input
    }

    pub(super) fn input_mut(&mut self) -> &mut BytesMut {
        &mut self.input
    }

    pub(super) fn output(&self) -> &[u8] {
        &self.output
    }

    /// Counts the bytes of partial writes, which shows whether a slow client is still reading.
    pub(super) fn write_progress(&self) -> u64 {
        self.bytes_sent
    }

    pub(super) fn write(&mut self, bytes: &[u8]) {
        self.traffic.output += bytes.len();
        match &mut self.tls {
            Some(tls) => tls.seal(bytes, &mut self.output),
            None => self.output.extend_from_slice(bytes),
        }
    }

    pub(super) fn take_traffic(&mut self) -> Traffic {
        std::mem::take(&mut self.traffic)
    }

    pub(super) fn local_address(&self) -> SocketAddr {
        self.socket.local_addr().unwrap_or(([0; 4], 0).into())
    }

    pub(super) fn discard_output(&mut self) {
        self.output.clear();
    }

    pub(super) fn memory(&self) -> usize {
        self.input.capacity() + self.output.capacity()
    }

    pub(super) fn shrink_input(&mut self) {
        let was_large = std::mem::replace(
            &mut self.is_input_large,
            self.input.len() > BUFFER_REUSE_MAX,
        );
        if was_large {
            self.input = BytesMut::from(&self.input[..]);
        }
    }

    /// Writes as much as the socket accepts.
    pub(super) fn flush(&mut self) {
        self.is_output_large |= self.output.len() > BUFFER_REUSE_MAX;
        while !self.output.is_empty() {
            match self.socket.write(&self.output) {
                Ok(len) if len == self.output.len() => break,
                Ok(len) => self.on_transfer(Transferred::Written(len)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // The client is gone, but we still execute the commands that it sent.
                Err(_) => break,
            }
        }

        self.output.clear();
        if std::mem::take(&mut self.is_output_large) {
            self.output = BytesMut::new();
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        if let Some(tls) = &mut self.tls
            && self.output.is_empty()
        {
            tls.end(&mut self.output);
            self.flush();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::front_end::listener::tests::socket_pair;

    #[test]
    fn only_small_buffers_are_kept() {
        for (len, is_kept) in [(BUFFER_REUSE_MAX, true), (BUFFER_REUSE_MAX + 1, false)] {
            let (socket, _client, _) = socket_pair();
            let mut stream = Stream::new(socket, None);
            stream.on_transfer(Transferred::Read {
                bytes: &vec![0; len],
                is_short: true,
            });
            stream.input_mut().clear();
            stream.shrink_input();
            stream.write(&vec![0; len]);
            stream.flush();
            assert_eq!(stream.memory(), if is_kept { 2 * len } else { 0 });
        }
    }
}
