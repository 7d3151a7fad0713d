//! [`Stream`]: a TCP socket with its buffers.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, RawFd};

use bytes::{Buf as _, BytesMut};
use mio::event::Event;
use mio::net::TcpStream;

use super::tls::Session;

/// Size limit in bytes for reusing a socket buffer. A buffer that has ever held more than this is
/// freed once it is empty.
pub(super) const KEPT_MAX: usize = 2048;

/// The result of a read or write that was made on behalf of a [`Stream`].
#[derive(Debug)]
pub(super) enum Transferred<'a> {
    /// These bytes were read. `is_short` if they did not fill the buffer.
    Read { bytes: &'a [u8], is_short: bool },
    /// This number of output bytes was written.
    Written(usize),
}

#[derive(Debug)]
pub(super) struct Stream {
    socket: TcpStream,
    tls: Option<Session>,
    /// Whether the TLS session has ended, so that further input is ignored.
    has_tls_ended: bool,
    input: BytesMut,
    /// The bytes for the socket. With TLS they are already encrypted.
    output: BytesMut,
    /// Bytes of input and of output since [`take_traffic`](Self::take_traffic).
    traffic: [usize; 2],
    /// A byte counter that grows whenever the socket accepts only part of the buffered output. It
    /// shows whether a slow client is still reading; see [`progress`](Self::progress).
    sent: u64,
    /// Whether `input` has held more than [`KEPT_MAX`] bytes, and so should be freed once it is
    /// empty. The buffer's capacity does not show this, because it excludes the bytes already
    /// consumed.
    is_input_large: bool,
    /// Whether `output` has exceeded [`KEPT_MAX`].
    is_output_large: bool,
    /// Whether the socket may have input. The kernel reports that only once.
    is_readable: bool,
    /// Whether the client has closed its side. Input may still wait in the socket.
    has_hung_up: bool,
}

impl Stream {
    pub(super) fn new(socket: TcpStream, tls: Option<Session>) -> Self {
        Self {
            socket,
            tls,
            has_tls_ended: false,
            traffic: [0; 2],
            sent: 0,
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

    /// Reads once from the socket into the input buffer, using `scratch` as temporary space.
    /// Returns false if the connection has ended or failed.
    pub(super) fn fill(&mut self, scratch: &mut [u8]) -> bool {
        if self.has_tls_ended {
            return false;
        }
        match self.socket.read(scratch) {
            Ok(len @ 1..) => self.transferred(Transferred::Read {
                bytes: &scratch[..len],
                is_short: len < scratch.len(),
            }),
            Err(error) if error.kind() == ErrorKind::WouldBlock => self.is_readable = false,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            _ => return false,
        }
        true
    }

    /// Updates the buffers after a read or a write on the socket.
    pub(super) fn transferred(&mut self, transferred: Transferred<'_>) {
        match transferred {
            Transferred::Read { bytes, is_short } => {
                self.traffic[0] += bytes.len();
                match &mut self.tls {
                    Some(tls) => {
                        self.has_tls_ended = self.has_tls_ended
                            || !tls.open(bytes, &mut self.input, &mut self.output)
                    }
                    None => self.input.extend_from_slice(bytes),
                }
                self.has_hung_up |= self.has_tls_ended;
                self.is_input_large |= self.input.len() > KEPT_MAX;
                // After a short read the socket is empty, and new input causes a new event.
                self.is_readable = !is_short || self.has_hung_up;
            }
            Transferred::Written(len) => {
                self.sent += len as u64;
                self.output.advance(len);
            }
        }
    }

    pub(super) fn descriptor(&self) -> RawFd {
        self.socket.as_raw_fd()
    }

    /// Whether [`fill`](Self::fill) may find input, or its end.
    pub(super) fn is_readable(&self) -> bool {
        self.is_readable
    }

    /// Whether the client has closed its side. Input may still wait in the socket.
    pub(super) fn has_hung_up(&self) -> bool {
        self.has_hung_up
    }

    /// The bytes that were read and not yet parsed.
    pub(super) fn input(&self) -> &[u8] {
        &self.input
    }

    /// The buffer of received bytes. The parser removes commands from the front of this buffer.
    pub(super) fn input_mut(&mut self) -> &mut BytesMut {
        &mut self.input
    }

    /// The output bytes that have not yet been written to the socket.
    pub(super) fn output(&self) -> &[u8] {
        &self.output
    }

    /// A byte counter that grows whenever the socket accepts only part of the buffered output. It
    /// shows whether a slow client is still reading.
    pub(super) fn progress(&self) -> u64 {
        self.sent
    }

    /// Appends to the output. [`flush`](Self::flush) sends it.
    pub(super) fn write(&mut self, bytes: &[u8]) {
        self.traffic[1] += bytes.len();
        match &mut self.tls {
            Some(tls) => tls.seal(bytes, &mut self.output),
            None => self.output.extend_from_slice(bytes),
        }
    }

    /// Returns the bytes of input and of output since the last call.
    pub(super) fn take_traffic(&mut self) -> [usize; 2] {
        std::mem::take(&mut self.traffic)
    }

    /// The address to which the client has connected.
    pub(super) fn local_address(&self) -> SocketAddr {
        self.socket.local_addr().unwrap_or(([0; 4], 0).into())
    }

    pub(super) fn discard_output(&mut self) {
        self.output.clear();
    }

    /// Memory of both buffers in bytes.
    pub(super) fn memory(&self) -> usize {
        self.input.capacity() + self.output.capacity()
    }

    /// Shrinks the input buffer after long commands have been consumed from it.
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
                Ok(len) => self.transferred(Transferred::Written(len)),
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

impl Drop for Stream {
    fn drop(&mut self) {
        if let Some(tls) = self.tls.as_mut().filter(|_| self.output.is_empty()) {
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
        for (len, is_kept) in [(KEPT_MAX, true), (KEPT_MAX + 1, false)] {
            let (socket, _client, _) = socket_pair();
            let mut stream = Stream::new(socket, None);
            stream.transferred(Transferred::Read {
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
