//! Closed loop over TCP, for systems that do not speak R2P2. Each connection has one request in
//! flight, and one thread serves all connections.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::time::Duration;

use r2p2::{Address, Instant};
use r2p2_udp::Clock;

use crate::generator::{GeneratorError, Observer};
use crate::latencies::Latencies;

/// Maximum length of a reply in bytes. A longer one means that the server speaks another protocol.
const REPLY_MAX: usize = 1 << 20;
/// Interval between progress reports to the observer.
const PROGRESS: Duration = Duration::from_millis(100);

/// Protocol of a connection.
pub trait RequestProtocol {
    /// Writes the next request.
    fn request(&mut self, to: &mut Vec<u8>);
    /// Whether these bytes are a complete reply.
    ///
    /// # Errors
    /// A description of the reply, if it is not the expected one.
    fn answered(&self, bytes: &[u8]) -> Result<bool, String>;
}

/// Results of a run.
#[derive(Debug, Default)]
pub struct TcpReport {
    /// Number of requests that were both sent and answered in the measured time.
    pub answered: u64,
    /// Latencies of the requests that `answered` counts.
    pub latencies: Latencies,
}

/// Opens `connections` connections, distributed evenly over `servers`, and puts load on them for
/// the warm-up and the measured time.
///
/// # Errors
/// If a connection fails, the server sends an unexpected reply, or `observer` aborts the run.
pub fn closed_loop(
    servers: &[Address],
    connections: usize,
    warm_up: Duration,
    duration: Duration,
    dialogue: &mut dyn RequestProtocol,
    observer: &mut dyn Observer,
) -> Result<TcpReport, GeneratorError> {
    let clock = Clock::new();
    let mut open = Vec::new();
    for server in servers.iter().cycle().take(connections) {
        let stream = TcpStream::connect(server)?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        open.push(Connection {
            stream,
            asked: clock.now(),
            answer: Vec::new(),
        });
    }
    let start = clock.now();
    let begin = start + warm_up;
    let end = start + warm_up + duration;
    let mut report = TcpReport::default();
    let mut answered = 0_u64;
    let mut begun = false;
    let mut told = start;
    let mut request = Vec::new();
    for connection in &mut open {
        connection.ask(clock.now(), dialogue, &mut request)?;
    }
    let mut ready: Vec<libc::pollfd> = open
        .iter()
        .map(|connection| libc::pollfd {
            fd: connection.stream.as_raw_fd(),
            events: libc::POLLIN,
            revents: 0,
        })
        .collect();
    loop {
        let millis = PROGRESS.as_millis() as libc::c_int;
        #[expect(
            unsafe_code,
            reason = "the standard library cannot wait for several sockets"
        )]
        // SAFETY: the pointer and the length are those of the vector.
        let polled = unsafe { libc::poll(ready.as_mut_ptr(), ready.len() as libc::nfds_t, millis) };
        if polled < 0 && io::Error::last_os_error().kind() != io::ErrorKind::Interrupted {
            return Err(io::Error::last_os_error().into());
        }
        for (connection, _) in open
            .iter_mut()
            .zip(&ready)
            .filter(|(_, ready)| ready.revents != 0)
        {
            if !connection.read(dialogue)? {
                continue;
            }
            let now = clock.now();
            answered += 1;
            if begin <= connection.asked && now < end {
                report.answered += 1;
                report.latencies.record(now.since(connection.asked));
            }
            connection.ask(now, dialogue, &mut request)?;
        }
        let now = clock.now();
        if !begun && now >= begin {
            begun = true;
            observer.begins(answered);
        }
        if now >= end {
            observer.ends(answered);
            return Ok(report);
        }
        if now.since(told) >= PROGRESS {
            told = now;
            observer.progress(
                now.since(start).as_secs_f64() / end.since(start).as_secs_f64(),
                answered,
            );
            if observer.give_up() {
                return Err(GeneratorError::GivenUp);
            }
        }
    }
}

struct Connection {
    stream: TcpStream,
    asked: Instant,
    answer: Vec<u8>,
}

impl Connection {
    fn ask(
        &mut self,
        now: Instant,
        dialogue: &mut dyn RequestProtocol,
        request: &mut Vec<u8>,
    ) -> io::Result<()> {
        request.clear();
        dialogue.request(request);
        self.asked = now;
        self.answer.clear();
        // A single request always fits into the socket's buffer.
        self.stream.write_all(request)
    }

    /// Reads what has arrived. Returns whether the reply is complete.
    fn read(&mut self, dialogue: &dyn RequestProtocol) -> io::Result<bool> {
        let mut bytes = [0; 4096];
        match self.stream.read(&mut bytes) {
            Ok(0) => {
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the server closed the connection",
                ));
            }
            Ok(len) => self.answer.extend_from_slice(&bytes[..len]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error),
        }
        if self.answer.len() > REPLY_MAX {
            return Err(io::Error::other(format!(
                "the reply is longer than {REPLY_MAX} bytes"
            )));
        }
        dialogue.answered(&self.answer).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    struct Unobserved;

    impl Observer for Unobserved {}

    struct Lines;

    impl RequestProtocol for Lines {
        fn request(&mut self, to: &mut Vec<u8>) {
            to.extend_from_slice(b"hello\n");
        }
        fn answered(&self, bytes: &[u8]) -> Result<bool, String> {
            if bytes.starts_with(b"no") {
                Err("server refused".to_owned())
            } else {
                Ok(bytes.ends_with(b"\n"))
            }
        }
    }

    #[test]
    fn replies_are_counted_and_an_unexpected_reply_ends_the_run() {
        for (reply, good) in [(&b"hi\n"[..], true), (b"no\n", false)] {
            let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
            let server = Address::from(
                listener
                    .local_addr()
                    .expect("a bound socket has an address"),
            );
            std::thread::spawn(move || {
                for stream in listener.incoming().take(3) {
                    let mut stream = stream.expect("loopback connections work");
                    std::thread::spawn(move || {
                        let mut request = [0; 6];
                        while stream.read_exact(&mut request).is_ok()
                            && stream.write_all(reply).is_ok()
                        {}
                    });
                }
            });
            let duration = Duration::from_millis(50);
            let report = closed_loop(
                &[server],
                3,
                Duration::ZERO,
                duration,
                &mut Lines,
                &mut Unobserved,
            );
            match report {
                Ok(report) => assert!(
                    good && report.answered == report.latencies.count() && report.answered > 0
                ),
                Err(error) => assert!(
                    !good && error.to_string().contains("server refused"),
                    "{error}"
                ),
            }
        }
    }
}
