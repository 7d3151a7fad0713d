//! Notices immediately that the master's process has died.
//!
//! A dead master stays listed until its session expires. During that time, a real Sentinel reports
//! it as `disconnected`, and clients rely on that: node-redis 5 otherwise dials the dead address
//! forever, and ignores the switch. So, like Sentinel, we keep a connection to the master.
//!
//! This never changes which master we name.

use std::io::{self, Read as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

/// The delay between failed attempts, and how long the thread may outlive its [`MasterWatch`].
const PERIOD: Duration = Duration::from_secs(1);
/// A dying process may accept one more connection before its listener closes.
const ATTEMPTS_PER_PERIOD: usize = 3;

#[derive(Debug)]
pub(super) struct MasterWatch {
    address: (String, u16),
    is_disconnected: Arc<AtomicBool>,
}

impl MasterWatch {
    /// Starts a thread that watches the host and port. It has to resolve the name, which blocks.
    pub(super) fn start(address: (String, u16)) -> Self {
        let is_disconnected = Arc::default();
        let flag = Arc::downgrade(&is_disconnected);
        let watched = address.clone();
        let builder = thread::Builder::new().name("master-watch".to_owned());
        if let Err(error) = builder.spawn(move || watch(&watched, &flag)) {
            tracing::warn!(%error, "cannot start a thread to watch the Sentinel master");
        }
        Self {
            address,
            is_disconnected,
        }
    }

    pub(super) fn address(&self) -> &(String, u16) {
        &self.address
    }

    /// Whether the master used to accept our connections, and now refuses them.
    ///
    /// No other failure counts, because clients may reach an address that we can't.
    pub(super) fn is_disconnected(&self) -> bool {
        self.is_disconnected.load(Ordering::Relaxed)
    }
}

fn watch(address: &(String, u16), flag: &Weak<AtomicBool>) {
    let mut has_connected = false;
    loop {
        for _ in 0..ATTEMPTS_PER_PERIOD {
            let connection = connect(address);
            has_connected |= connection.is_ok();
            let error = connection.as_ref().err().map(io::Error::kind);
            let is_refused = error == Some(io::ErrorKind::ConnectionRefused);
            match flag.upgrade() {
                Some(flag) => flag.store(has_connected && is_refused, Ordering::Relaxed),
                None => return,
            }

            let Ok(connection) = connection else { break };
            wait_until_closed(connection, flag);
        }
        thread::park_timeout(PERIOD);
    }
}

fn connect(address: &(String, u16)) -> io::Result<TcpStream> {
    let mut result = Err(io::ErrorKind::NotFound.into());
    for candidate in address.to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&candidate, PERIOD));
    }
    let connection = result?;
    connection.set_read_timeout(Some(PERIOD))?;
    Ok(connection)
}

/// We send nothing, so the master does only to refuse us.
fn wait_until_closed(mut connection: TcpStream, flag: &Weak<AtomicBool>) {
    use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
    while flag.strong_count() > 0 {
        match connection.read(&mut [0]).map_err(|error| error.kind()) {
            Err(WouldBlock | TimedOut | Interrupted) => {}
            _ => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn only_a_master_that_has_stopped_listening_is_disconnected() {
        let master = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = master.local_addr().unwrap().port();
        let watch = MasterWatch::start(("127.0.0.1".to_owned(), port));

        // A master may close connections, for example because it has too many.
        drop(master.accept().unwrap());
        let connection = master.accept().unwrap();
        assert!(!watch.is_disconnected());

        drop((master, connection));
        for _ in 0..6000 {
            if watch.is_disconnected() {
                return;
            }
            thread::park_timeout(Duration::from_millis(10));
        }
        panic!("the master's exit went unnoticed");
    }
}
