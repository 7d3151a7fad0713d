use std::io;
use std::net::IpAddr;

use r2p2::{Address, Instant};

use super::runs::{Mask, Run, Runs, WINDOW, full_mask};
use super::socket::LinuxSocket;
use super::sys;
use crate::Clock;
use crate::datapath::{Outgoing, Sender, SocketId, TransmitBatch};
use crate::socket::TRANSMIT_WAIT;

#[derive(Debug)]
pub(super) struct Sockets {
    all: Vec<LinuxSocket>,
    clock: Clock,
}

impl Sockets {
    pub(super) fn new(all: Vec<LinuxSocket>, clock: Clock) -> Self {
        Self { all, clock }
    }

    pub(super) fn all(&self) -> &[LinuxSocket] {
        &self.all
    }
}

impl Sender for Sockets {
    fn transmit(&self, batch: &mut TransmitBatch) -> io::Result<()> {
        let mut kernel = Kernel {
            sockets: self,
            deadline: None,
        };
        let result = transmit_all(batch, &mut kernel);
        batch.clear();
        result
    }

    fn set_source(&self, socket: SocketId, source: Option<IpAddr>) {
        self.all[socket.0].plain().set_source(source);
    }

    fn set_dscp(&self, socket: SocketId, dscp: u8) -> io::Result<()> {
        self.all[socket.0].plain().set_dscp(dscp)
    }
}

/// The system interface, which tests replace to simulate full buffers and errors.
trait Backend {
    /// The largest datagram that may be part of a run.
    fn segment_max(&self, socket: SocketId) -> usize;

    /// Returns how many runs were sent. An error applies to the first run.
    fn send(&mut self, socket: SocketId, runs: &Runs<'_>) -> io::Result<usize>;

    /// Returns `false` once the time limit has passed.
    fn wait_writable(&mut self, socket: SocketId) -> bool;

    fn count(&mut self, socket: SocketId, outcome: SendOutcome);

    fn report_send_error(&mut self, _: SocketId, _: Address, _: &io::Error) {}
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SendOutcome {
    Transmitted {
        datagrams: usize,
        bytes: usize,
        buffers: usize,
    },
    Dropped {
        datagrams: usize,
    },
    Error,
    /// The kernel rejected a run but accepted its datagrams individually.
    RunRejected {
        segment_max: usize,
    },
}

/// Sends `batch` in windows of consecutive datagrams from one socket.
fn transmit_all(batch: &TransmitBatch, backend: &mut impl Backend) -> io::Result<()> {
    let mut rest = batch.datagrams();
    while let Some(&Outgoing { socket, .. }) = rest.first() {
        let len = rest
            .iter()
            .take(WINDOW)
            .take_while(|outgoing| outgoing.socket == socket)
            .count();
        let (window, after) = rest.split_at(len);
        transmit_window(socket, window, backend)?;
        rest = after;
    }
    Ok(())
}

/// Retries until each datagram is sent or dropped. Fails only if the socket is unusable.
fn transmit_window(
    socket: SocketId,
    window: &[Outgoing],
    backend: &mut impl Backend,
) -> io::Result<()> {
    let mut unsent = full_mask(window.len());
    // Datagrams from rejected runs, to be sent individually.
    let mut alone = 0;
    // The new `segment_max`, if sending them individually works.
    let mut suspected_max = None;
    // The last run that was retried because its error may have belonged to an earlier datagram.
    let mut retried_run = 0;
    let mut runs = Runs::new(window);

    while unsent != 0 {
        runs.group(unsent, alone, backend.segment_max(socket));
        match backend.send(socket, &runs) {
            Ok(sent) => {
                assert!(sent > 0, "sendmmsg sends at least one message or fails");
                unsent &= !count_transmitted(socket, &runs, sent, backend);
                if let Some(segment_max) = suspected_max.take() {
                    backend.count(socket, SendOutcome::RunRejected { segment_max });
                }
            }
            Err(error) => {
                let Some(run) = runs.iter().next() else {
                    return Err(error);
                };
                match SendError::classify(&error) {
                    SendError::Interrupted => {}
                    SendError::Full => {
                        if !backend.wait_writable(socket) {
                            backend.count(
                                socket,
                                SendOutcome::Dropped {
                                    datagrams: run.len(),
                                },
                            );
                            unsent &= !run.mask;
                        }
                    }
                    SendError::Unusable => return Err(error),
                    SendError::Destination {
                        maybe_earlier: true,
                    } if retried_run != run.mask => {
                        backend.count(socket, SendOutcome::Error);
                        retried_run = run.mask;
                    }
                    SendError::Destination { .. } if run.len() > 1 => {
                        alone |= run.mask;
                        suspected_max = segment_max_after(&error, run);
                    }
                    SendError::Destination { .. } => {
                        backend.report_send_error(socket, run.first().to, &error);
                        backend.count(socket, SendOutcome::Error);
                        unsent &= !run.mask;
                        suspected_max = None;
                    }
                }
            }
        }
    }
    Ok(())
}

/// Counts the first `sent` runs, and returns the datagrams in them.
#[inline]
fn count_transmitted(
    socket: SocketId,
    runs: &Runs<'_>,
    sent: usize,
    backend: &mut impl Backend,
) -> Mask {
    let mut mask = 0;
    let mut datagrams = 0;
    let mut bytes = 0;
    for run in runs.iter().take(sent) {
        mask |= run.mask;
        for datagram in run.datagrams() {
            datagrams += 1;
            bytes += datagram.packet.len();
        }
    }

    backend.count(
        socket,
        SendOutcome::Transmitted {
            datagrams,
            bytes,
            buffers: sent,
        },
    );
    mask
}

/// Returns the `segment_max` that would avoid `error`, or `None` if GSO can't be the cause.
fn segment_max_after(error: &io::Error, run: Run<'_>) -> Option<usize> {
    match error.raw_os_error() {
        // The datagrams exceed the interface's MTU.
        Some(libc::EINVAL | libc::EMSGSIZE) => Some(run.first().packet.len() - 1),
        // No checksum offload, or the route is encrypted.
        Some(libc::EIO | libc::EOPNOTSUPP) => Some(0),
        _ => None,
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SendError {
    Interrupted,
    Full,
    /// A bug on our side rather than a network error.
    Unusable,
    /// A problem with the destination. With `maybe_earlier` it may belong to an earlier datagram,
    /// because connected sockets report such errors on a later send.
    Destination {
        maybe_earlier: bool,
    },
}

impl SendError {
    fn classify(error: &io::Error) -> Self {
        match error.raw_os_error() {
            Some(libc::EINTR) => Self::Interrupted,
            Some(libc::EAGAIN) => Self::Full,
            Some(libc::EBADF | libc::ENOTSOCK | libc::EFAULT) => Self::Unusable,
            Some(
                libc::ECONNREFUSED
                | libc::EHOSTUNREACH
                | libc::ENETUNREACH
                | libc::EHOSTDOWN
                | libc::EPROTO,
            ) => Self::Destination {
                maybe_earlier: true,
            },
            _ => Self::Destination {
                maybe_earlier: false,
            },
        }
    }
}

struct Kernel<'a> {
    sockets: &'a Sockets,
    /// When this batch stops waiting for buffer space. Set by the first wait.
    deadline: Option<Instant>,
}

impl Backend for Kernel<'_> {
    fn segment_max(&self, socket: SocketId) -> usize {
        self.sockets.all[socket.0].segment_max()
    }

    fn send(&mut self, socket: SocketId, runs: &Runs<'_>) -> io::Result<usize> {
        let socket = &self.sockets.all[socket.0];
        sys::send(socket.fd(), runs, socket.plain().source())
    }

    fn wait_writable(&mut self, socket: SocketId) -> bool {
        let Sockets { all, clock } = self.sockets;
        let now = clock.now();
        let deadline = *self.deadline.get_or_insert(now + TRANSMIT_WAIT);
        let remaining = deadline.since(now);
        if remaining.is_zero() {
            return false;
        }

        // The next send will tell us whether there's space.
        let _ = sys::poll(all[socket.0].fd(), libc::POLLOUT, Some(remaining));
        true
    }

    fn report_send_error(&mut self, socket: SocketId, to: Address, error: &io::Error) {
        self.sockets.all[socket.0]
            .plain()
            .report_send_error(self.sockets.clock.now(), to, error);
    }

    fn count(&mut self, socket: SocketId, outcome: SendOutcome) {
        let socket = &self.sockets.all[socket.0];
        let counters = socket.plain().counters();
        match outcome {
            SendOutcome::Transmitted {
                datagrams,
                bytes,
                buffers,
            } => {
                counters.transmitted_datagrams.add(datagrams);
                counters.transmitted_bytes.add(bytes);
                counters.transmitted_buffers.add(buffers);
            }
            SendOutcome::Dropped { datagrams } => {
                counters.datagrams_dropped_send_buffer_full.add(datagrams)
            }
            SendOutcome::Error => counters.transmit_errors.add(1),
            SendOutcome::RunRejected { segment_max } => {
                counters.runs_split.add(1);
                socket.lower_segment_max(segment_max);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::net::{Ipv4Addr, UdpSocket};

    use bytes::Bytes;

    use super::*;
    use crate::SocketOptions;

    const A: SocketId = SocketId(0);
    const B: SocketId = SocketId(1);

    #[test]
    fn consecutive_datagrams_on_one_socket_need_one_call() {
        let mut script = Script::new([]);
        transmit_all(&batch(&[(A, 3), (B, 2), (A, 1)]), &mut script).expect("the socket is usable");
        assert_eq!(script.calls, [(A, 3), (B, 2), (A, 1)]);
        assert_eq!(script.sent, [0, 1, 2, 3, 4, 5]);
        assert_eq!(script.counted, (6, 6));

        let mut script = Script::with_runs([]);
        transmit_all(&batch(&[(A, 3), (B, 2), (A, WINDOW + 1)]), &mut script)
            .expect("the socket is usable");
        assert_eq!(script.calls, [(A, 1), (B, 1), (A, 1), (A, 1)]);
        assert!(
            script
                .sent
                .iter()
                .map(|&number| usize::from(number))
                .eq(0..5 + WINDOW + 1)
        );
    }

    #[test]
    fn datagrams_of_a_refused_run_are_sent_one_by_one() {
        for error in [libc::EINVAL, libc::EMSGSIZE, libc::EIO] {
            let mut script = Script::with_runs([Err(error)]);
            transmit_all(&batch(&[(A, 3), (B, 2)]), &mut script).expect("the socket is usable");
            assert_eq!(
                script.calls,
                [(A, 1), (A, 3), (B, 2)],
                "the new limit applies to later runs"
            );
            assert_eq!((script.sent, script.errors), (vec![0, 1, 2, 3, 4], 0));
            assert_eq!(
                script.segment_max, 0,
                "one byte less than in the refused run"
            );
        }
    }

    #[test]
    fn an_invalid_destination_does_not_disable_runs() {
        let refused = Err(libc::EINVAL);
        let mut script = Script::with_runs([refused, refused, refused, refused]);
        transmit_all(&batch(&[(A, 3), (B, 2)]), &mut script).expect("the socket is usable");
        assert_eq!(script.calls, [(A, 1), (A, 3), (A, 2), (A, 1), (B, 1)]);
        assert_eq!(
            (script.sent, script.errors, script.segment_max),
            (vec![3, 4], 3, 100)
        );
    }

    #[test]
    fn a_run_without_buffer_space_is_dropped_completely() {
        let mut script = Script::with_runs([Err(libc::EAGAIN)]);
        transmit_all(&batch(&[(A, 3), (B, 2)]), &mut script).expect("the socket is usable");
        assert_eq!((script.sent, script.dropped), (vec![3, 4], 3));
    }

    #[test]
    fn a_partial_send_continues_with_the_next_datagram() {
        let mut script = Script::new([Ok(2), Ok(1)]);
        transmit_all(&batch(&[(A, 5)]), &mut script).expect("the socket is usable");
        assert_eq!(script.calls, [(A, 5), (A, 3), (A, 2)]);
        assert_eq!(script.sent, [0, 1, 2, 3, 4]);
    }

    #[test]
    fn a_full_buffer_delays_transmission() {
        let mut script = Script::new([Ok(1), Err(libc::EAGAIN), Err(libc::EAGAIN)]);
        script.waits_left = 2;
        transmit_all(&batch(&[(A, 3)]), &mut script).expect("the socket is usable");
        assert_eq!(script.sent, [0, 1, 2]);
        assert_eq!((script.dropped, script.waits_left), (0, 0));
    }

    #[test]
    fn a_full_buffer_loses_only_the_datagrams_of_its_socket() {
        let full = Err(libc::EAGAIN);
        let mut script = Script::new([full, full, full, full]);
        script.waits_left = 1;
        transmit_all(&batch(&[(A, 3), (B, 2)]), &mut script).expect("the socket is usable");
        assert_eq!(script.sent, [3, 4]);
        assert_eq!(script.dropped, 3);
    }

    #[test]
    fn an_interrupted_call_is_repeated() {
        let mut script = Script::new([Err(libc::EINTR), Err(libc::EINTR)]);
        transmit_all(&batch(&[(A, 2)]), &mut script).expect("the socket is usable");
        assert_eq!((script.sent, script.errors), (vec![0, 1], 0));
    }

    #[test]
    fn a_datagram_with_an_invalid_destination_is_skipped() {
        for error in [
            libc::EINVAL,
            libc::EMSGSIZE,
            libc::EPERM,
            libc::EACCES,
            libc::ENOBUFS,
        ] {
            let mut script = Script::new([Ok(1), Err(error)]);
            transmit_all(&batch(&[(A, 4)]), &mut script).expect("the socket is usable");
            assert_eq!((script.sent, script.errors), (vec![0, 2, 3], 1));
        }
    }

    #[test]
    fn an_error_of_an_earlier_datagram_does_not_lose_the_next() {
        for error in [libc::ECONNREFUSED, libc::EHOSTUNREACH] {
            let mut script = Script::new([Ok(1), Err(error)]);
            transmit_all(&batch(&[(A, 3)]), &mut script).expect("the socket is usable");
            assert_eq!((script.sent, script.errors), (vec![0, 1, 2], 1));

            let mut script = Script::new([Ok(1), Err(error), Err(error), Err(error)]);
            transmit_all(&batch(&[(A, 3)]), &mut script).expect("the socket is usable");
            assert_eq!((script.sent, script.errors), (vec![0, 2], 3));
        }
    }

    #[test]
    fn a_broken_socket_is_an_error() {
        let mut script = Script::new([Err(libc::EBADF)]);
        let error = transmit_all(&batch(&[(A, 3)]), &mut script).expect_err("the socket is broken");
        assert_eq!(error.raw_os_error(), Some(libc::EBADF));
    }

    #[test]
    fn waiting_for_buffer_space_has_a_time_limit() {
        let open = |_| {
            LinuxSocket::new(
                UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap(),
                SocketOptions::default(),
            )
        };
        let sockets = Sockets::new([A, B].map(open).map(Result::unwrap).into(), Clock::new());
        let mut kernel = Kernel {
            sockets: &sockets,
            deadline: None,
        };
        // The buffers aren't full, so each wait returns immediately until the time limit.
        while kernel.wait_writable(A) {}
        assert!(
            !kernel.wait_writable(B),
            "the time limit applies to the whole batch"
        );
        assert!(sockets.clock.now() >= kernel.deadline.expect("the first wait sets the limit"));
    }

    /// Builds a batch of numbered datagrams from (socket, count) pairs.
    fn batch(stretches: &[(SocketId, usize)]) -> TransmitBatch {
        let mut batch = TransmitBatch::new();
        for &(socket, count) in stretches {
            for _ in 0..count {
                let number =
                    u8::try_from(batch.len()).expect("a test has fewer than 256 datagrams");
                batch.push(
                    socket,
                    Address::v4(Ipv4Addr::LOCALHOST, 9),
                    Bytes::copy_from_slice(&[number]),
                );
            }
        }
        batch
    }

    /// Scripted results for `send`, which always succeeds once they run out.
    struct Script {
        answers: VecDeque<Result<usize, i32>>,
        segment_max: usize,
        waits_left: usize,
        /// Socket and number of runs of each call.
        calls: Vec<(SocketId, usize)>,
        sent: Vec<u8>,
        counted: (usize, usize),
        dropped: usize,
        errors: usize,
    }

    impl Script {
        /// GSO is disabled.
        fn new<const N: usize>(answers: [Result<usize, i32>; N]) -> Self {
            Self {
                answers: answers.into(),
                segment_max: 0,
                waits_left: 0,
                calls: Vec::new(),
                sent: Vec::new(),
                counted: (0, 0),
                dropped: 0,
                errors: 0,
            }
        }

        fn with_runs<const N: usize>(replies: [Result<usize, i32>; N]) -> Self {
            Self {
                segment_max: 100,
                ..Self::new(replies)
            }
        }
    }

    impl Backend for Script {
        fn segment_max(&self, _: SocketId) -> usize {
            self.segment_max
        }

        fn send(&mut self, socket: SocketId, runs: &Runs<'_>) -> io::Result<usize> {
            let count = runs.iter().count();
            self.calls.push((socket, count));
            let count = self
                .answers
                .pop_front()
                .unwrap_or(Ok(count))
                .map_err(io::Error::from_raw_os_error)?;
            self.sent.extend(
                runs.iter()
                    .take(count)
                    .flat_map(Run::datagrams)
                    .map(|datagram| datagram.packet[0]),
            );
            Ok(count)
        }

        fn wait_writable(&mut self, _: SocketId) -> bool {
            let may_wait = self.waits_left > 0;
            self.waits_left = self.waits_left.saturating_sub(1);
            may_wait
        }

        fn count(&mut self, _: SocketId, what: SendOutcome) {
            match what {
                SendOutcome::Transmitted {
                    datagrams, bytes, ..
                } => {
                    self.counted = (self.counted.0 + datagrams, self.counted.1 + bytes);
                }
                SendOutcome::Dropped { datagrams } => self.dropped += datagrams,
                SendOutcome::Error => self.errors += 1,
                SendOutcome::RunRejected { segment_max } => self.segment_max = segment_max,
            }
        }
    }
}
