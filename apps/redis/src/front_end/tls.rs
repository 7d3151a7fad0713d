//! TLS between a client and the front end.
//!
//! A [`Session`] only converts bytes, and touches no socket. So the buffers, the limits and the
//! batched system calls of a stream are the same with and without TLS.

pub(super) use implementation::{Certificate, Session};

#[cfg(feature = "tls")]
mod implementation {
    use std::io::{self, Read as _, Write as _};
    use std::path::Path;

    use bytes::{BufMut as _, BytesMut};
    use rustls::ServerConnection;

    /// The certificate of the front end. Its files are read again when they change.
    #[derive(Debug)]
    pub(in crate::front_end) struct Certificate(hovercraft_tls::Tls);

    impl Certificate {
        pub(in crate::front_end) fn load(chain: &Path, key: &Path) -> io::Result<Self> {
            hovercraft_tls::Tls::load(chain, key, &[])
                .map(Self)
                .map_err(io::Error::other)
        }

        /// Begins the server side of a TLS session with the current certificate.
        pub(in crate::front_end) fn accept(&mut self) -> io::Result<Session> {
            let mut connection =
                ServerConnection::new(self.0.present().config()).map_err(io::Error::other)?;
            // The stream limits its output, which each call takes out of the session.
            connection.set_buffer_limit(None);
            Ok(Session(Box::new(connection)))
        }
    }

    #[derive(Debug)]
    pub(in crate::front_end) struct Session(Box<ServerConnection>);

    impl Session {
        /// Decrypts `bytes` from the socket into `input`. TLS protocol messages for the client go
        /// to `output`. Returns false if the client has ended the session or has violated the
        /// protocol.
        pub(in crate::front_end) fn open(
            &mut self,
            mut bytes: &[u8],
            input: &mut BytesMut,
            output: &mut BytesMut,
        ) -> bool {
            let mut is_open = true;
            while is_open && !bytes.is_empty() {
                is_open = self.open_some(&mut bytes, input).unwrap_or(false);
            }
            self.drain(output);
            is_open
        }

        fn open_some(&mut self, bytes: &mut &[u8], input: &mut BytesMut) -> io::Result<bool> {
            self.0.read_tls(bytes)?;
            let state = self.0.process_new_packets().map_err(io::Error::other)?;
            let before = input.len();
            input.resize(before + state.plaintext_bytes_to_read(), 0);
            self.0.reader().read_exact(&mut input[before..])?;
            Ok(!state.peer_has_closed())
        }

        /// Encrypts bytes into `output`.
        pub(in crate::front_end) fn seal(&mut self, bytes: &[u8], output: &mut BytesMut) {
            _ = self.0.writer().write_all(bytes);
            self.drain(output);
        }

        /// Appends the TLS `close_notify` alert, which tells the client that no reply was
        /// truncated.
        pub(in crate::front_end) fn end(&mut self, output: &mut BytesMut) {
            self.0.send_close_notify();
            self.drain(output);
        }

        fn drain(&mut self, output: &mut BytesMut) {
            while self.0.wants_write() && self.0.write_tls(&mut output.writer()).is_ok() {}
        }
    }
}

/// Stubs for builds without the feature `tls`. `Certificate` and `Session` are uninhabited.
#[cfg(not(feature = "tls"))]
mod implementation {
    use std::io;
    use std::path::Path;

    use bytes::BytesMut;

    #[derive(Debug)]
    pub(in crate::front_end) enum Certificate {}

    impl Certificate {
        pub(in crate::front_end) fn load(_: &Path, _: &Path) -> io::Result<Self> {
            Err(io::Error::other(
                "this program was built without TLS; build it with the feature `tls`",
            ))
        }

        pub(in crate::front_end) fn accept(&mut self) -> io::Result<Session> {
            match *self {}
        }
    }

    #[derive(Debug)]
    pub(in crate::front_end) enum Session {}

    impl Session {
        pub(in crate::front_end) fn open(
            &mut self,
            _: &[u8],
            _: &mut BytesMut,
            _: &mut BytesMut,
        ) -> bool {
            match *self {}
        }

        pub(in crate::front_end) fn seal(&mut self, _: &[u8], _: &mut BytesMut) {
            match *self {}
        }

        pub(in crate::front_end) fn end(&mut self, _: &mut BytesMut) {
            match *self {}
        }
    }
}
