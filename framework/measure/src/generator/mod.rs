//! The multi-threaded load generator.
//!
//! Each thread drives a [`Load`](crate::load::Load) over several logical clients. Each client has
//! its own socket and session, so servers can't tell that they share a thread.

mod worker;

use std::collections::BTreeMap;
use std::io;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::ClientOptions;
use hovercraft_core::client::{Contacts, Endpoint, LastError, Receivers};
use hovercraft_multicast::fan_out::{Group, SenderError};
use hovercraft_runtime::client::{CallError, Class, ConnectError};
use r2p2::client::ClientConfig;
use r2p2::{Address, Instant};
use r2p2_udp::{Clock, SetupError};
use serde::Serialize;

use self::worker::Worker;
use crate::load::Pace;
use crate::verdict::Measured;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The system under load.
#[derive(Clone, Debug)]
pub enum Target {
    /// A cluster, reached with these client options.
    Cluster(Box<ClientOptions>),
    /// Any R2P2 server, without sessions or authentication.
    Server {
        /// Address of the server.
        address: Address,
        /// How long to wait for each reply.
        timeout: Duration,
    },
}

impl Target {
    /// Returns the client options, if this is a cluster.
    pub fn cluster(&self) -> Option<&ClientOptions> {
        match self {
            Self::Cluster(options) => Some(options),
            Self::Server { .. } => None,
        }
    }

    /// Creates one logical client and its socket.
    fn create_client(&self, seed: u64) -> Result<(Endpoint, UdpSocket), SenderError> {
        match *self {
            Self::Cluster(ref options) => Ok((options.endpoint(seed), options.socket()?)),
            Self::Server { address, timeout } => {
                let config = ClientConfig {
                    sessions: false,
                    timeout,
                    ..ClientConfig::default()
                };
                let contacts = Contacts {
                    group_id: hovercraft_core::GroupId(0),
                    epoch: 0,
                    nodes: Vec::new(),
                    group: Receivers::Unicast(vec![address]),
                    has_frontend: true,
                };
                let endpoint = Endpoint::new(config, contacts, seed);

                let group = Group::Unicast {
                    members: vec![address],
                };
                Ok((endpoint, group.sender_socket(1)?))
            }
        }
    }
}

/// A request with an optional follow-up. Together they count as one operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request {
    /// Whether the request reads or writes.
    pub class: Class,
    /// The request body.
    pub body: Bytes,
    /// A request to send once this one is answered.
    pub then: Option<(Class, Bytes)>,
}

/// An endless stream of requests. Each load thread has its own.
pub trait Requests {
    /// Generates the next request.
    fn draw(&mut self) -> Request;

    /// Labels the most recent request. Percentiles are reported separately for each label.
    fn label(&self) -> Option<&'static str> {
        None
    }

    /// Called when an operation completes, including during the warm-up.
    fn ended(&mut self, _: &Ended<'_>) {}
}

/// A completed operation.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Ended<'a> {
    /// When it was submitted to the client, by the clock in [`Options`].
    pub sent: Instant,
    /// When its completion was observed.
    pub at: Instant,
    /// The reply, or why there is none.
    pub result: Result<&'a Bytes, &'a CallError>,
}

/// Creates the request stream for the thread with the given index.
pub type MakeRequests<'a> = dyn Fn(usize) -> Box<dyn Requests> + Sync + 'a;

/// Parameters of a load.
#[derive(Clone, Debug)]
pub struct Options {
    /// The system under load.
    pub target: Target,
    /// The clock for all measurements.
    pub clock: Clock,
    /// Open or closed loop.
    pub pace: Pace,
    /// Total number of logical clients.
    pub clients: usize,
    /// Number of threads, at most `clients`.
    pub threads: usize,
    /// Time under load before measuring starts.
    pub warm_up: Duration,
    /// Duration of the measurement.
    pub duration: Duration,
    /// Stop early after this many operations.
    pub operations_max: Option<u64>,
    /// Resubmit operations that time out before being sent. If the system never replies, only
    /// `silence_max` ends the run.
    pub retries_unsent: bool,
    /// Fail the run if operations go unanswered for this long. `None` when measuring outages or
    /// overload.
    pub silence_max: Option<Duration>,
    /// Seed for arrivals, request ids and the choice of clients.
    pub seed: u64,
    /// Cores for the threads; empty means any.
    pub cores: Vec<usize>,
    /// Run the threads at real-time priority, which needs root or an equivalent capability.
    pub realtime: bool,
    /// How long an idle thread spins before blocking.
    pub spin: Duration,
}

impl Options {
    /// Creates options for one unpinned thread, without warm-up, spinning or limits.
    pub fn new(target: Target, pace: Pace, clients: usize, duration: Duration) -> Self {
        Self {
            target,
            clock: Clock::new(),
            pace,
            clients,
            threads: 1,
            warm_up: Duration::ZERO,
            duration,
            operations_max: None,
            retries_unsent: false,
            silence_max: None,
            seed: 0,
            cores: Vec::new(),
            realtime: false,
            spin: Duration::ZERO,
        }
    }
}

/// Follows the progress of a run, on the thread that called [`run`].
pub trait Observer {
    /// Called periodically with the completed fraction and the operations answered so far.
    fn progress(&mut self, _share: f64, _answered: u64) {}
    /// Called when the measurement starts.
    fn measurement_started(&mut self, _answered: u64) {}
    /// Called when the measurement ends.
    fn measurement_ended(&mut self, _answered: u64) {}
    /// Whether to stop issuing operations early. The run still waits for those in flight, and
    /// returns a report, but its rate assumes the planned duration.
    fn should_finish(&mut self) -> bool {
        false
    }
    /// Whether to abort the run.
    fn should_abort(&mut self) -> bool {
        false
    }
}

/// Client counters during the measurement.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Counts {
    /// Requests retransmitted.
    pub retransmissions: u64,
    /// DROP packets that made a client back off or fail an operation.
    pub drops: u64,
    /// Packets sent.
    pub packets_sent: u64,
    /// Packets received.
    pub packets_received: u64,
    /// Receive buffer overflows, if the datapath counts them.
    pub kernel_drops: Option<u64>,
}

/// Results of a run.
#[derive(Debug)]
pub struct Report {
    /// Merged measurements of all threads.
    pub measured: Measured,
    /// Client counters during the measurement.
    pub counts: Counts,
    /// CPU time of the load threads during the measurement.
    pub cpu_time: Duration,
    /// Replies by source address, including the warm-up.
    pub replies: BTreeMap<Address, u64>,
    /// The first service error or refusal that a client received.
    pub failure: Option<String>,
}

/// Why a run failed.
#[derive(Debug, thiserror::Error)]
pub enum GeneratorError {
    /// The clients have no key.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// No socket can send to the group.
    #[error(transparent)]
    Sender(#[from] SenderError),
    /// A socket could not be set up.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// A socket failed, or a thread couldn't be pinned or given real-time priority.
    #[error("a load thread failed: {0}")]
    System(#[from] io::Error),
    /// A client rejected a request.
    #[error("a client rejected a request: {0}")]
    Submit(r2p2::client::SubmitError),
    /// Nothing was answered for [`Options::silence_max`], or the key was rejected.
    #[error("no operation was answered for {silence:.1?}: {last_error}")]
    Silent {
        /// Time since the first unanswered operation was sent.
        silence: Duration,
        /// The cause, as far as the clients can tell.
        last_error: LastError,
    },
    /// The observer aborted the run.
    #[error("interrupted")]
    Interrupted,
}

struct Shared<'a> {
    options: &'a Options,
    start: Instant,
    answered: AtomicU64,
    finish: AtomicBool,
    stop: AtomicBool,
}

enum Phase {
    WarmingUp,
    Measuring,
    Draining,
}

/// Runs the load until all operations have completed.
///
/// # Panics
/// Panics if there are no threads, or fewer clients than threads.
pub fn run(
    options: &Options,
    requests: &MakeRequests<'_>,
    observer: &mut dyn Observer,
) -> Result<Report, GeneratorError> {
    assert!(
        options.threads > 0 && options.clients >= options.threads,
        "every thread needs at least one client"
    );

    let shared = Shared {
        options,
        start: options.clock.now(),
        answered: AtomicU64::new(0),
        finish: AtomicBool::new(false),
        stop: AtomicBool::new(false),
    };

    let mut results = Vec::new();
    std::thread::scope(|scope| {
        let (sender, receiver) = mpsc::channel();
        for part in 0..options.threads {
            let shared = &shared;
            let sender = sender.clone();
            scope.spawn(move || {
                let result = Worker::new(shared, part)
                    .and_then(|worker| worker.run(requests(part).as_mut()));
                _ = sender.send(result);
            });
        }
        drop(sender);
        supervise(&shared, observer, &receiver, &mut results);
    });

    let seconds = options.duration.as_secs_f64();
    let mut thread_results = Vec::new();
    let mut counts = Counts::default();
    let mut cpu_time = Duration::ZERO;
    let mut replies = BTreeMap::new();
    let mut failure = None;
    for result in results {
        let worker = result?;
        thread_results.push(worker.results);
        counts.add(&worker.counts);
        cpu_time += worker.cpu_time;
        for (from, count) in worker.replies {
            *replies.entry(from).or_default() += count;
        }
        failure = failure.or(worker.failure);
    }
    Ok(Report {
        measured: Measured::merge(options.pace, seconds, thread_results),
        counts,
        cpu_time,
        replies,
        failure,
    })
}

/// Reports progress and collects `results` until all threads have finished.
fn supervise<T>(
    shared: &Shared<'_>,
    observer: &mut dyn Observer,
    receiver: &mpsc::Receiver<Result<T, GeneratorError>>,
    results: &mut Vec<Result<T, GeneratorError>>,
) {
    let measured_from = shared.start + shared.options.warm_up;
    let measured_until = measured_from + shared.options.duration;
    let answered = || shared.answered.load(Ordering::Relaxed);
    let mut phase = Phase::WarmingUp;

    while results.len() < shared.options.threads {
        let now = shared.options.clock.now();
        let phase_end = match phase {
            Phase::WarmingUp => measured_from,
            Phase::Measuring => measured_until,
            Phase::Draining => Instant::FAR_FUTURE,
        };
        match receiver.recv_timeout(phase_end.since(now).min(PROGRESS_INTERVAL)) {
            Ok(result) => {
                shared.stop.fetch_or(result.is_err(), Ordering::Relaxed);
                results.push(result);
            }
            Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) => {}
        }

        let now = shared.options.clock.now();
        match phase {
            Phase::WarmingUp if now >= measured_from => {
                phase = Phase::Measuring;
                observer.measurement_started(answered());
            }
            Phase::Measuring if now >= measured_until => {
                phase = Phase::Draining;
                observer.measurement_ended(answered());
            }
            _ => {
                let elapsed = now.since(shared.start).as_secs_f64();
                let planned = measured_until.since(shared.start).as_secs_f64();
                let by_time = elapsed / planned.max(1e-9);
                let by_count = match shared.options.operations_max {
                    Some(max) => answered() as f64 / max.max(1) as f64,
                    None => 0.0,
                };
                observer.progress(by_time.max(by_count).min(1.0), answered());
            }
        }

        if observer.should_finish() {
            shared.finish.store(true, Ordering::Relaxed);
        }
        if observer.should_abort() {
            let was_stopping = shared.stop.swap(true, Ordering::Relaxed);
            if !was_stopping {
                results.push(Err(GeneratorError::Interrupted));
                return;
            }
        }
    }
}

impl Counts {
    fn add(&mut self, other: &Self) {
        self.retransmissions += other.retransmissions;
        self.drops += other.drops;
        self.packets_sent += other.packets_sent;
        self.packets_received += other.packets_received;
        self.kernel_drops = other
            .kernel_drops
            .map(|more| self.kernel_drops.unwrap_or(0) + more);
    }

    fn since(&self, before: &Self) -> Self {
        Self {
            retransmissions: self.retransmissions - before.retransmissions,
            drops: self.drops - before.drops,
            packets_sent: self.packets_sent - before.packets_sent,
            packets_received: self.packets_received - before.packets_received,
            kernel_drops: self
                .kernel_drops
                .zip(before.kernel_drops)
                .map(|(now, before)| now - before),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arrivals::Process;

    /// Never reached: these loads end by count.
    const LONG: Duration = Duration::from_secs(3600);

    #[test]
    fn closed_loop_of_several_clients_ends_by_count() {
        let (server, _echo) = echo();
        let report = load(
            server,
            Pace::Closed { window: 4 },
            Duration::ZERO,
            LONG,
            Some(1000),
        );
        let total = &report.measured.total;
        assert_eq!((total.offered, total.from_due.count()), (1000, 1000));
        assert_eq!(total.answered + total.timed_out, 1000);
        assert!(total.answered > 900, "{} answered", total.answered);
        assert_eq!(report.replies.keys().copied().collect::<Vec<_>>(), [server]);
        assert!(report.counts.packets_sent >= 1000);
        assert!(report.cpu_time > Duration::ZERO);
        assert_eq!(total.gaps.len(), 0);
    }

    #[test]
    fn open_loop_sends_on_schedule_and_reports_the_measured_time() {
        let (server, _echo) = echo();
        let pace = Pace::Open {
            process: Process::Poisson,
            rate: 2000.0,
        };
        let warm_up = Duration::from_millis(20);
        let duration = Duration::from_millis(200);
        let report = load(server, pace, warm_up, duration, None);
        let total = &report.measured.total;
        // We expect 400, and allow six standard deviations. Every due operation is sent, however
        // busy the machine is.
        assert!((280..=520).contains(&total.offered), "{}", total.offered);
        assert_eq!(
            total.answered + total.timed_out + total.overrun,
            total.offered
        );
        assert!(total.gaps.len() > 200);
        assert_eq!(total.lag.count(), total.offered - total.overrun);
    }

    #[test]
    fn a_run_that_finishes_early_waits_for_the_operations_in_flight() {
        struct Impatient;

        impl Observer for Impatient {
            fn should_finish(&mut self) -> bool {
                true
            }
        }

        let silent = UdpSocket::bind("127.0.0.1:0").expect("a free port");
        let target = Target::Server {
            address: Address::from(silent.local_addr().expect("a bound socket has an address")),
            timeout: 5 * PROGRESS_INTERVAL,
        };
        let pace = Pace::Closed { window: 1 };
        let options = options(target, pace, Duration::ZERO, LONG, None);
        let report = run(&options, &|_| Box::new(Ping), &mut Impatient).expect("the load runs");
        let total = &report.measured.total;
        assert_eq!(total.timed_out, total.offered);
    }

    #[test]
    fn a_silent_server_ends_a_run_that_has_a_limit() {
        let silent = UdpSocket::bind("127.0.0.1:0").expect("a free port");
        let server = Address::from(silent.local_addr().expect("a bound socket has an address"));
        let limit = Duration::from_millis(50);
        let target = Target::Server {
            address: server,
            timeout: limit / 2,
        };
        let options = Options {
            silence_max: Some(limit),
            ..options(target, Pace::Closed { window: 1 }, LONG, LONG, None)
        };
        let ended = run(&options, &|_| Box::new(Ping), &mut Heard::default());
        assert!(
            matches!(
                ended,
                Err(GeneratorError::Silent {
                    last_error: LastError::NoNode,
                    ..
                })
            ),
            "{ended:?}"
        );
    }

    /// The cluster is silent, so no session opens and no operation is sent.
    #[test]
    fn operations_that_were_never_sent_can_be_repeated_until_the_limit_of_silence() {
        use hovercraft_config::{ClusterConfig, FanOut, LocalPorts};

        let silent = UdpSocket::bind("127.0.0.1:0").expect("a free port");
        let mut config = ClusterConfig::local(1, &LocalPorts::default());
        config.insecure = true;
        config.fan_out = FanOut::Unicast;
        config.nodes[0].requests = silent
            .local_addr()
            .expect("a bound socket has an address")
            .into();
        let mut client = config.client_options();
        client.timeout = Duration::from_millis(10);
        let once = options(
            Target::Cluster(Box::new(client)),
            Pace::Closed { window: 1 },
            Duration::ZERO,
            LONG,
            Some(2),
        );

        let load = |options| run(&options, &|_| Box::new(Ping), &mut Heard::default());
        assert_eq!(
            load(once.clone())
                .expect("the load runs")
                .measured
                .total
                .refused,
            2
        );

        let repeated = load(Options {
            retries_unsent: true,
            silence_max: Some(Duration::from_millis(100)),
            ..once
        });
        assert!(
            matches!(repeated, Err(GeneratorError::Silent { .. })),
            "{repeated:?}"
        );
    }

    /// Three clients on two threads.
    fn options(
        target: Target,
        pace: Pace,
        warm_up: Duration,
        duration: Duration,
        max: Option<u64>,
    ) -> Options {
        Options {
            threads: 2,
            warm_up,
            operations_max: max,
            seed: 1,
            ..Options::new(target, pace, 3, duration)
        }
    }

    fn load(
        server: Address,
        pace: Pace,
        warm_up: Duration,
        duration: Duration,
        max: Option<u64>,
    ) -> Report {
        let target = Target::Server {
            address: server,
            timeout: Duration::from_secs(2),
        };
        let options = options(target, pace, warm_up, duration, max);
        let mut heard = Heard::default();
        let report = run(&options, &|_| Box::new(Ping), &mut heard).expect("the load runs");
        if max.is_none() {
            assert_eq!(heard.0, ["begins", "ends"]);
        }
        report
    }

    struct Ping;

    impl Requests for Ping {
        fn draw(&mut self) -> Request {
            Request {
                class: Class::Write,
                body: Bytes::from_static(b"ping"),
                then: None,
            }
        }
    }

    #[derive(Default)]
    struct Heard(Vec<&'static str>);

    impl Observer for Heard {
        fn measurement_started(&mut self, _: u64) {
            self.0.push("begins");
        }
        fn measurement_ended(&mut self, _: u64) {
            self.0.push("ends");
        }
    }

    /// Stops the server when dropped.
    struct Echo(Address);

    impl Drop for Echo {
        fn drop(&mut self) {
            let socket = UdpSocket::bind("127.0.0.1:0").expect("a free port");
            socket.send_to(&[], self.0).expect("loopback sockets work");
        }
    }

    /// Starts a server that echoes requests as responses until it receives an empty datagram.
    fn echo() -> (Address, Echo) {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a free port");
        let address = Address::from(socket.local_addr().expect("a bound socket has an address"));
        std::thread::spawn(move || {
            let mut datagram = [0; 2048];
            while let Ok((len @ 1.., from)) = socket.recv_from(&mut datagram) {
                // The message type is in the upper half of the third byte.
                datagram[2] = 0x10 | datagram[2] & 0x0f;
                _ = socket.send_to(&datagram[..len], from);
            }
        });
        (address, Echo(address))
    }
}
