//! A single-threaded closed loop over TCP, for systems that don't speak R2P2. Each connection has
//! one request in flight.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::time::Duration;

use r2p2::{Address, Instant};
use r2p2_udp::Clock;

use crate::generator::{GeneratorError, Observer};
use crate::latencies::Latencies;

/// A larger reply means that the server speaks some other protocol.
const REPLY_MAX: usize = 1 << 20;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// A request-reply protocol.
pub trait RequestProtocol {
    /// Writes the next request.
    fn write_request(&mut self, to: &mut Vec<u8>);
    /// Returns whether `bytes` is a complete reply, or describes it as an error if it's unexpected.
    fn is_complete_reply(&self, bytes: &[u8]) -> Result<bool, String>;
}

/// Results of a run.
#[derive(Debug, Default)]
pub struct TcpReport {
    /// Requests both sent and answered during the measurement.
    pub answered: u64,
    /// Their latencies.
    pub latencies: Latencies,
}

/// Runs a closed loop over `connections` connections, spread evenly across `servers`.
pub fn closed_loop(
    servers: &[Address],
    connections: usize,
    warm_up: Duration,
    duration: Duration,
    protocol: &mut dyn RequestProtocol,
    observer: &mut dyn Observer,
) -> Result<TcpReport, GeneratorError> {
    let clock = Clock::new();
    let mut pool = Vec::new();
    for server in servers.iter().cycle().take(connections) {
        let stream = TcpStream::connect(server)?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        pool.push(Connection {
            stream,
            sent_at: clock.now(),
            reply: Vec::new(),
        });
    }

    let start = clock.now();
    let measured_from = start + warm_up;
    let measured_until = measured_from + duration;
    let mut report = TcpReport::default();
    let mut answered = 0_u64;
    let mut is_measuring = false;
    let mut last_progress = start;
    let mut request = Vec::new();

    for connection in &mut pool {
        connection.send(clock.now(), protocol, &mut request)?;
    }
    let mut fds: Vec<libc::pollfd> = pool
        .iter()
        .map(|connection| libc::pollfd {
            fd: connection.stream.as_raw_fd(),
            events: libc::POLLIN,
            revents: 0,
        })
        .collect();

    loop {
        poll(&mut fds, PROGRESS_INTERVAL)?;
        for (connection, fd) in pool.iter_mut().zip(&fds) {
            if fd.revents == 0 || !connection.read_reply(protocol)? {
                continue;
            }

            let now = clock.now();
            answered += 1;
            if measured_from <= connection.sent_at && now < measured_until {
                report.answered += 1;
                report.latencies.record(now.since(connection.sent_at));
            }
            connection.send(now, protocol, &mut request)?;
        }
        let now = clock.now();
        if !is_measuring && now >= measured_from {
            is_measuring = true;
            observer.measurement_started(answered);
        }
        if now >= measured_until {
            observer.measurement_ended(answered);
            return Ok(report);
        }
        if now.since(last_progress) >= PROGRESS_INTERVAL {
            last_progress = now;
            let share = now.since(start).as_secs_f64() / measured_until.since(start).as_secs_f64();
            observer.progress(share, answered);
            if observer.should_abort() {
                return Err(GeneratorError::Interrupted);
            }
        }
    }
}

fn poll(fds: &mut [libc::pollfd], timeout: Duration) -> io::Result<()> {
    let millis = timeout.as_millis() as libc::c_int;
    #[expect(
        unsafe_code,
        reason = "the standard library cannot wait for several sockets"
    )]
    // SAFETY: the pointer and length come from the same slice.
    let polled = unsafe { libc::poll(fds.as_mut_ptr(), fds.len() as libc::nfds_t, millis) };
    if polled < 0 {
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
    Ok(())
}

struct Connection {
    stream: TcpStream,
    sent_at: Instant,
    reply: Vec<u8>,
}

impl Connection {
    fn send(
        &mut self,
        now: Instant,
        protocol: &mut dyn RequestProtocol,
        request: &mut Vec<u8>,
    ) -> io::Result<()> {
        request.clear();
        protocol.write_request(request);
        self.sent_at = now;
        self.reply.clear();
        // A single request always fits in the socket buffer.
        self.stream.write_all(request)
    }

    /// Reads the available bytes, and returns whether the reply is now complete.
    fn read_reply(&mut self, protocol: &dyn RequestProtocol) -> io::Result<bool> {
        let mut bytes = [0; 4096];
        match self.stream.read(&mut bytes) {
            Ok(0) => {
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the server closed the connection",
                ));
            }
            Ok(len) => self.reply.extend_from_slice(&bytes[..len]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error),
        }
        if self.reply.len() > REPLY_MAX {
            return Err(io::Error::other(format!(
                "the reply is longer than {REPLY_MAX} bytes"
            )));
        }
        protocol
            .is_complete_reply(&self.reply)
            .map_err(io::Error::other)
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
        fn write_request(&mut self, to: &mut Vec<u8>) {
            to.extend_from_slice(b"hello\n");
        }
        fn is_complete_reply(&self, bytes: &[u8]) -> Result<bool, String> {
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
