//! Measures an echo, a fan-out and a forwarder, the baselines that the cost of replication is
//! compared with.
//!
//! Each station is a thread that uses the same datapath as a node or client, and reports its own
//! CPU time. The sender limits the datagrams in flight so that socket buffers don't overflow.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_measure::latencies::Latencies;
use hovercraft_multicast::fan_out::{Group, JoinError, SenderError};
use hovercraft_platform::thread;
use r2p2::{Address, Instant};
use r2p2_udp::datapath::{Datapath, ReceiveBatch, SocketId, TransmitBatch};
use r2p2_udp::{Clock, Provider, Setup, SetupError, SocketOptions};
use serde::Serialize;

const WARM_UP: Duration = Duration::from_millis(200);
/// How often an idle station checks whether the run is over.
const IDLE_POLL: Duration = Duration::from_millis(20);
/// How long a sender waits for its receivers. Much shorter than delivering a full window.
const CATCH_UP: Duration = Duration::from_micros(200);
/// Datagrams per receive or send call.
const BATCH: usize = 64;
/// After this long without progress, the datagrams in flight count as lost.
const LOST_AFTER: Duration = Duration::from_millis(100);
/// Limits how often [`RunState::measure`] extends a measurement.
const EXTENSIONS_MAX: usize = 100;

/// Parameters of one measurement.
#[derive(Clone, Debug)]
pub(crate) struct Setting {
    /// Datagram size in bytes.
    pub(crate) size: usize,
    /// Maximum number of datagrams in flight.
    pub(crate) window: usize,
    pub(crate) duration: Duration,
    /// Cores for servers, receivers and forwarders, or empty for any.
    pub(crate) nodes: Vec<usize>,
    /// Cores for the sender, or empty for any.
    pub(crate) load: Vec<usize>,
    /// How long an idle station spins before blocking.
    pub(crate) spin: Duration,
    /// Whether consecutive datagrams pass through the kernel as one buffer (`UDP_SEGMENT`,
    /// `UDP_GRO`).
    pub(crate) runs: bool,
}

/// The result of a measurement. CPU times are in µs per datagram handled.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct Floor {
    pub(crate) name: String,
    /// Echoes received per second, or datagrams sent if there are no echoes.
    pub(crate) rate: f64,
    pub(crate) sender_us: f64,
    /// Averaged over the receivers, servers or forwarders.
    pub(crate) receiver_us: f64,
    /// Round-trip times, for the echo only.
    pub(crate) p50_us: Option<f64>,
    pub(crate) p99_us: Option<f64>,
    pub(crate) lost: u64,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum FloorError {
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Sender(#[from] SenderError),
    #[error(transparent)]
    Setup(#[from] SetupError),
    #[error("a station failed: {0}")]
    System(#[from] io::Error),
}

/// Measures a client that keeps a window of datagrams in flight to an echo server.
pub(crate) fn echo(setting: &Setting) -> Result<Floor, FloorError> {
    let state = RunState::default();
    let server = Station::new(bind()?, setting)?;
    let to = server.address();
    let client = Station::new(bind()?, setting)?;

    std::thread::scope(|scope| {
        let server = scope.spawn(|| server.run(&setting.nodes, &state, |_, from| Some(from)));
        let client = scope.spawn(|| client.ping(setting, to, &state));
        let took = state.measure(setting.duration);
        let (sent, latencies) = join(client)?;
        let served = join(server)?;

        let name = format!("echo, {} B, window {}", setting.size, setting.window);
        let summary = latencies.summary();
        let floor = sent.floor(name, took, served.per_datagram());
        Ok(Floor {
            p50_us: Some(summary.p50_us),
            p99_us: Some(summary.p99_us),
            ..floor
        })
    })
}

/// Measures one sender and all receivers of a group. A unicast group costs the sender one copy per
/// receiver.
pub(crate) fn one_way(
    setting: &Setting,
    name: &str,
    group: &Group,
    receivers: &[Address],
    ttl: u32,
) -> Result<Floor, FloorError> {
    let state = RunState::new(receivers.len());
    let stations: Vec<Station> = receivers
        .iter()
        .map(|address| Ok(Station::new(group.join(*address)?, setting)?))
        .collect::<Result<_, FloorError>>()?;
    let sender = Station::new(group.sender_socket(ttl)?, setting)?;

    std::thread::scope(|scope| {
        let state = &state;
        let nodes = &setting.nodes;
        let receivers: Vec<_> = stations
            .into_iter()
            .enumerate()
            .map(|(number, station)| {
                scope
                    .spawn(move || station.run(nodes, state, move |state, _| state.arrived(number)))
            })
            .collect();
        let sender = scope.spawn(|| sender.flood(setting, group.receivers(), state));

        let took = state.measure(setting.duration);
        let sent = join(sender)?;
        let tallies = receivers
            .into_iter()
            .map(join)
            .collect::<Result<Vec<_>, _>>()?;

        let receiver_us =
            tallies.iter().map(Tally::per_datagram).sum::<f64>() / tallies.len().max(1) as f64;
        Ok(sent.floor(format!("{name}, {} B", setting.size), took, receiver_us))
    })
}

/// Measures a thread that forwards every datagram from a sender to a sink.
pub(crate) fn forwarder(setting: &Setting) -> Result<Floor, FloorError> {
    let state = RunState::new(1);
    let forwarder = Station::new(bind()?, setting)?;
    let sink = Station::new(bind()?, setting)?;
    let through = forwarder.address();
    let to = sink.address();
    let sender = Station::new(bind()?, setting)?;

    std::thread::scope(|scope| {
        let state = &state;
        let nodes = &setting.nodes;
        let forwarder = scope.spawn(move || forwarder.run(nodes, state, move |_, _| Some(to)));
        let sink = scope.spawn(move || sink.run(nodes, state, |state, _| state.arrived(0)));
        let sender = scope.spawn(|| sender.flood(setting, &[through], state));

        let took = state.measure(setting.duration);
        let sent = join(sender)?;
        let forwarded = join(forwarder)?;
        join(sink)?;
        Ok(sent.floor(
            format!("forwarder, {} B", setting.size),
            took,
            forwarded.per_datagram(),
        ))
    })
}

fn bind() -> io::Result<UdpSocket> {
    UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))
}

/// Joins a thread and propagates its panic.
fn join<T>(thread: std::thread::ScopedJoinHandle<'_, T>) -> T {
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Shared by all threads of a measurement.
#[derive(Debug, Default)]
struct RunState {
    phase: AtomicU8,
    /// Datagrams that the sender counted after the warm-up.
    measured: AtomicU64,
    /// Datagrams received so far, per receiver.
    arrived: Vec<AtomicU64>,
}

const WARMING: u8 = 0;
const MEASURING: u8 = 1;
const OVER: u8 = 2;

impl RunState {
    fn new(receivers: usize) -> Self {
        Self {
            arrived: (0..receivers).map(|_| AtomicU64::new(0)).collect(),
            ..Self::default()
        }
    }

    /// Runs the warm-up and the measurement, and returns the length of the latter.
    ///
    /// Extends the measurement while no datagram has been counted, which can happen on a very busy
    /// machine.
    fn measure(&self, duration: Duration) -> Duration {
        // This channel is only used as a timer.
        let (_keep, never): (mpsc::Sender<()>, Receiver<()>) = mpsc::channel();
        _ = never.recv_timeout(WARM_UP);

        let clock = Clock::new();
        self.phase.store(MEASURING, Ordering::SeqCst);
        for _ in 0..EXTENSIONS_MAX {
            _ = never.recv_timeout(duration);
            if self.measured.load(Ordering::Relaxed) > 0 {
                break;
            }
        }

        self.phase.store(OVER, Ordering::SeqCst);
        clock.now().since(Instant::ZERO)
    }

    fn phase(&self) -> u8 {
        self.phase.load(Ordering::Relaxed)
    }

    /// Counts a datagram for `receiver`. Returns `None`, so that [`Station::run`] doesn't forward
    /// it.
    fn arrived(&self, receiver: usize) -> Option<Address> {
        self.arrived[receiver].fetch_add(1, Ordering::Relaxed);
        None
    }

    /// Returns the count of the slowest receiver.
    fn arrived_everywhere(&self) -> u64 {
        self.arrived
            .iter()
            .map(|count| count.load(Ordering::Relaxed))
            .min()
            .unwrap_or(0)
    }
}

/// One station's datagrams and CPU time after the warm-up.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    count: u64,
    time: Duration,
    lost: u64,
    is_measuring: bool,
}

impl Tally {
    /// Converts the sender's tally into a result without latencies.
    fn floor(&self, name: String, took: Duration, receiver_us: f64) -> Floor {
        let rate = self.count as f64 / took.as_secs_f64();
        let sender_us = self.per_datagram();
        Floor {
            name,
            rate,
            sender_us,
            receiver_us,
            p50_us: None,
            p99_us: None,
            lost: self.lost,
        }
    }

    /// Follows the phase of the run, and returns `true` once it's over.
    fn update(&mut self, state: &RunState, start: &mut Duration) -> bool {
        match state.phase() {
            WARMING => false,
            MEASURING => {
                if !self.is_measuring {
                    *self = Self {
                        is_measuring: true,
                        ..Self::default()
                    };
                    *start = thread::own_cpu_time();
                }
                false
            }
            _ => {
                self.time = thread::own_cpu_time() - *start;
                true
            }
        }
    }

    /// Counts datagrams for the sender.
    fn add(&mut self, count: u64, state: &RunState) {
        self.count += count;
        if self.is_measuring {
            state.measured.fetch_add(count, Ordering::Relaxed);
        }
    }

    fn per_datagram(&self) -> f64 {
        self.time.as_nanos() as f64 / 1e3 / self.count.max(1) as f64
    }
}

struct Station {
    datapath: Box<dyn Datapath>,
    clock: Clock,
    received: ReceiveBatch,
    transmit: TransmitBatch,
}

const SOCKET: SocketId = SocketId(0);

impl Station {
    fn new(socket: UdpSocket, setting: &Setting) -> Result<Self, SetupError> {
        let clock = Clock::new();
        let mut setup = Setup::new(clock);
        setup.set_spin(setting.spin);
        setup.add_socket(
            socket,
            SocketOptions {
                runs: setting.runs,
                ..SocketOptions::default()
            },
        );
        let datapath = Provider::default().open(setup)?;
        Ok(Self {
            datapath,
            clock,
            received: ReceiveBatch::new(),
            transmit: TransmitBatch::new(),
        })
    }

    fn address(&self) -> Address {
        self.datapath.local_address(SOCKET)
    }

    /// Receives datagrams until the run is over, and forwards each to the address that `next`
    /// returns, if any.
    fn run(
        mut self,
        cores: &[usize],
        state: &RunState,
        next: impl Fn(&RunState, Address) -> Option<Address>,
    ) -> Result<Tally, FloorError> {
        thread::pin(cores)?;
        let mut tally = Tally::default();
        let mut start = Duration::ZERO;
        while !tally.update(state, &mut start) {
            self.received.clear();
            if self.datapath.receive(SOCKET, BATCH, &mut self.received)? == 0 {
                self.datapath.wait(Some(self.clock.now() + IDLE_POLL))?;
                continue;
            }

            for datagram in self.received.iter() {
                tally.count += 1;
                if let Some(to) = next(state, datagram.from) {
                    self.transmit
                        .push(SOCKET, to, Bytes::copy_from_slice(datagram.bytes));
                }
            }
            self.datapath.transmit(&mut self.transmit)?;
        }
        Ok(tally)
    }

    /// Sends datagrams as fast as the window allows.
    fn flood(
        mut self,
        setting: &Setting,
        to: &[Address],
        state: &RunState,
    ) -> Result<Tally, FloorError> {
        thread::pin(&setting.load)?;
        thread::exact_timers();
        let packet = Bytes::from(vec![0x5a; setting.size]);
        let mut tally = Tally::default();
        let mut start = Duration::ZERO;
        let mut sent = 0_u64;
        let mut last_arrived = 0;
        let mut last_progress = Instant::ZERO;

        while !tally.update(state, &mut start) {
            let arrived = state.arrived_everywhere();
            let now = self.clock.now();
            if arrived != last_arrived {
                last_arrived = arrived;
                last_progress = now;
            }

            if sent.saturating_sub(arrived) >= setting.window as u64 {
                if now.since(last_progress) > LOST_AFTER {
                    tally.lost += sent - arrived;
                    sent = arrived;
                    continue;
                }
                self.datapath.wait(Some(now + CATCH_UP))?;
                continue;
            }

            for _ in 0..BATCH {
                self.transmit.push_many(SOCKET, to, packet.clone());
            }
            self.datapath.transmit(&mut self.transmit)?;
            sent += BATCH as u64;
            tally.add(BATCH as u64, state);
        }
        Ok(tally)
    }

    /// Keeps a window of datagrams in flight and measures their round-trip times.
    fn ping(
        mut self,
        setting: &Setting,
        to: Address,
        state: &RunState,
    ) -> Result<(Tally, Latencies), FloorError> {
        thread::pin(&setting.load)?;
        let mut tally = Tally::default();
        let mut start = Duration::ZERO;
        let mut latencies = Latencies::default();
        let mut in_flight = 0;
        let mut last_echo = self.clock.now();
        let size = setting.size.max(8);

        while !tally.update(state, &mut start) {
            let now = self.clock.now();
            if in_flight > 0 && now.since(last_echo) > LOST_AFTER {
                tally.lost += in_flight as u64;
                in_flight = 0;
            }
            while in_flight < setting.window {
                let mut packet = vec![0x5a; size];
                packet[..8].copy_from_slice(&now.as_nanos().to_be_bytes());
                self.transmit.push(SOCKET, to, packet.into());
                in_flight += 1;
            }
            self.datapath.transmit(&mut self.transmit)?;

            self.received.clear();
            if self.datapath.receive(SOCKET, BATCH, &mut self.received)? == 0 {
                self.datapath.wait(Some(now + IDLE_POLL))?;
                continue;
            }

            last_echo = self.clock.now();
            for datagram in self.received.iter() {
                let Some(&sent) = datagram.bytes.first_chunk::<8>() else {
                    continue;
                };
                in_flight = in_flight.saturating_sub(1);
                tally.add(1, state);
                if tally.is_measuring {
                    let sent = Instant::from_nanos(u64::from_be_bytes(sent));
                    latencies.record(last_echo.since(sent));
                }
            }
        }
        Ok((tally, latencies))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setting() -> Setting {
        Setting {
            size: 32,
            window: 256,
            duration: Duration::from_millis(50),
            nodes: Vec::new(),
            load: Vec::new(),
            spin: Duration::ZERO,
            runs: false,
        }
    }

    #[test]
    fn echo_measures_round_trips() {
        let floor = echo(&Setting {
            window: 4,
            ..setting()
        })
        .expect("loopback sockets work");
        assert!(
            floor.rate > 0.0 && floor.p50_us.is_some_and(|us| us > 0.0),
            "{floor:?}"
        );
    }

    #[test]
    fn forwarder_is_measured() {
        let floor = forwarder(&setting()).expect("loopback sockets work");
        assert!(floor.rate > 0.0 && floor.receiver_us > 0.0, "{floor:?}");
    }

    #[test]
    fn one_way_reaches_all_receivers_of_a_unicast_group() {
        let free = || {
            Address::from(
                bind()
                    .and_then(|socket| socket.local_addr())
                    .expect("a free port"),
            )
        };
        let members = vec![free(), free()];
        let group = Group::Unicast {
            members: members.clone(),
        };
        for runs in [false, true] {
            let floor = one_way(
                &Setting { runs, ..setting() },
                "unicast to 2",
                &group,
                &members,
                1,
            )
            .expect("loopback sockets work");
            assert!(floor.rate > 0.0, "{floor:?}");
        }
    }
}
