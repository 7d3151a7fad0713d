//! TLS for client connections.
//!
//! A [`Session`] does no I/O, so a stream's buffers, limits and batching work the same with or
//! without it.

pub(super) use implementation::{Certificate, Session};

#[cfg(feature = "tls")]
mod implementation {
    use std::io::{self, Read as _, Write as _};
    use std::path::Path;

    use bytes::{BufMut as _, BytesMut};
    use rustls::ServerConnection;

    #[derive(Debug)]
    pub(in crate::front_end) struct Certificate(hovercraft_tls::Tls);

    impl Certificate {
        pub(in crate::front_end) fn load(chain: &Path, key: &Path) -> io::Result<Self> {
            hovercraft_tls::Tls::load(chain, key, &[])
                .map(Self)
                .map_err(io::Error::other)
        }

        pub(in crate::front_end) fn accept(&mut self) -> io::Result<Session> {
            let mut connection =
                ServerConnection::new(self.0.current().config()).map_err(io::Error::other)?;
            // We drain the session after every call, and the stream enforces its own limit.
            connection.set_buffer_limit(None);
            Ok(Session(Box::new(connection)))
        }
    }

    #[derive(Debug)]
    pub(in crate::front_end) struct Session(Box<ServerConnection>);

    impl Session {
        /// Decrypts `bytes` into `input`, and returns whether the session is still open.
        pub(in crate::front_end) fn open(
            &mut self,
            mut bytes: &[u8],
            input: &mut BytesMut,
            output: &mut BytesMut,
        ) -> bool {
            let mut is_open = true;
            while is_open && !bytes.is_empty() {
                is_open = self.decrypt_chunk(&mut bytes, input).unwrap_or(false);
            }
            self.drain(output);
            is_open
        }

        fn decrypt_chunk(&mut self, bytes: &mut &[u8], input: &mut BytesMut) -> io::Result<bool> {
            self.0.read_tls(bytes)?;
            let state = self.0.process_new_packets().map_err(io::Error::other)?;
            let before = input.len();
            input.resize(before + state.plaintext_bytes_to_read(), 0);
            self.0.reader().read_exact(&mut input[before..])?;
            Ok(!state.peer_has_closed())
        }

        pub(in crate::front_end) fn seal(&mut self, bytes: &[u8], output: &mut BytesMut) {
            _ = self.0.writer().write_all(bytes);
            self.drain(output);
        }

        /// Appends `close_notify`, so the client knows that no reply was truncated.
        pub(in crate::front_end) fn end(&mut self, output: &mut BytesMut) {
            self.0.send_close_notify();
            self.drain(output);
        }

        fn drain(&mut self, output: &mut BytesMut) {
            while self.0.wants_write() && self.0.write_tls(&mut output.writer()).is_ok() {}
        }
    }
}

/// Uninhabited stubs for builds without the `tls` feature.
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
                "this binary was built without TLS; rebuild it with the `tls` feature",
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
