//! Runs the state machine (core) of an aggregator, gateway or router with sockets, a thread and a
//! clock. The core makes all decisions.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hovercraft_platform::network::raw_socket;
use prost::Message as _;
use r2p2::server::write_response;
use r2p2::wire::{BASE_PACKET_MAX, Extensions, HEADER_LEN, Header, MessageType, Packet, SEAL_LEN};
use r2p2::{Address, Instant};
use r2p2_seal::{PacketProtector, ProtectorConfig};
use r2p2_udp::datapath::{Datapath, ReceiveBatch, SocketId, TransmitBatch};
use r2p2_udp::{Clock, Protected, Provider, Queues, Setup, SetupError, SocketOptions, Waker};

use crate::message::MEMBERS_MAX;
use crate::{CounterValue, Output, Role, RoleStatus};

#[cfg(test)]
mod tests;

/// Limit on the datagrams read from one socket before the next socket is read.
const BUDGET: usize = 256;
/// Limit on the status requests answered in one iteration. Further ones are dropped, and clients
/// retransmit them.
const ADMIN_MAX: usize = 16;
/// The socket that is bound to the role's own address. The role sends all its packets from it.
const OWN: SocketId = SocketId(0);

/// Options for running a role (an aggregator, gateway or router) on its own thread.
#[derive(Clone, Debug)]
pub struct RoleOptions {
    /// Id of the replica group that this aggregator, gateway or router serves, for its status
    /// report; 0 if it belongs to none.
    pub group: u32,
    /// The I/O backend that sends and receives the packets. With `send_as_clients` it must be a
    /// built-in one.
    pub datapath: Provider,
    /// How long the thread busy-polls for packets before it blocks.
    pub spin: Duration,
    /// Options of the sockets.
    pub socket: SocketOptions,
    /// Whether this process sends packets with its clients' source addresses instead of its own
    /// ([`Output::SendAs`]). This needs a raw socket, and the privilege to open one.
    pub send_as_clients: bool,
    /// Configuration for authenticating and encrypting the packets of the aggregator, gateway or
    /// router; `None` turns both off. It lists that process's own socket first, and then the
    /// sockets for the multicast groups in `joined`.
    pub protector: Option<ProtectorConfig>,
    /// Returns counters of the whole process for the status report, such as dropped log lines.
    pub process_counters: fn() -> Vec<(String, u64)>,
}

impl Default for RoleOptions {
    /// Returns the defaults: no group id, and 20 µs of spinning before a wait blocks.
    fn default() -> Self {
        Self {
            group: 0,
            datapath: Provider::default(),
            spin: Duration::from_micros(20),
            socket: SocketOptions::default(),
            send_as_clients: false,
            protector: None,
            process_counters: Vec::new,
        }
    }
}

/// Runs the state machine `core` on a new thread. `own` is bound to the role's address and must be
/// able to send to all destinations of the core. The sockets of `joined` are used only for
/// receiving.
///
/// Packets that arrive after this function returns are received. All instants that the core was
/// given earlier must come from `clock`.
///
/// # Errors
/// [`RoleStartError`] with the cause and a remedy.
#[expect(
    clippy::disallowed_methods,
    reason = "the shell runs the core on its own thread"
)]
pub fn start<R: Role>(
    core: R,
    clock: Clock,
    own: UdpSocket,
    joined: Vec<UdpSocket>,
    options: RoleOptions,
) -> Result<RunningRole, RoleStartError> {
    let mut setup = Setup::new(clock);
    setup.set_spin(options.spin);
    assert_eq!(setup.add_socket(own, options.socket), OWN);
    let joined: Vec<SocketId> = joined
        .into_iter()
        .map(|socket| setup.add_socket(socket, options.socket))
        .collect();
    let protector = options
        .protector
        .map(|config| new_protector(config, &joined));
    let raw = match options.send_as_clients {
        true => {
            let socket = raw_socket().map_err(|source| RoleStartError::Raw {
                role: R::NAME,
                source,
            })?;
            Some(setup.add_socket(
                socket,
                SocketOptions {
                    runs: false,
                    ..options.socket
                },
            ))
        }
        false => None,
    };
    let datapath = options.datapath.open(setup)?;
    if let Some(advice) = datapath.advice() {
        tracing::warn!(role = R::NAME, "{advice}");
    }
    let address = datapath.local_address(OWN);
    let waker = datapath.waker();
    let asked = Arc::new(AtomicBool::new(false));
    let (relocator, locations) = mpsc::sync_channel(1);
    let (rekeyer, protectors) = mpsc::sync_channel(1);
    let shell = Shell {
        locations,
        addresses: None,
        protectors,
        joined,
        core,
        clock,
        datapath: Protected::new(datapath, protector),
        raw,
        group: options.group,
        process_counters: options.process_counters,
        stop: Arc::clone(&asked),
        timeout: Instant::ZERO,
        received: ReceiveBatch::new(),
        outgoing: TransmitBatch::new(),
        questions: Vec::new(),
        counters: ShellCounters::default(),
    };
    let thread = thread::Builder::new()
        .name(R::NAME.to_owned())
        .spawn(move || shell.run())?;
    tracing::info!(role = R::NAME, %address, datapath = options.datapath.name(), "role started");
    Ok(RunningRole {
        name: R::NAME,
        address,
        relocator,
        rekeyer,
        stopper: RoleStopper { asked, waker },
        thread: Some(thread),
    })
}

fn new_protector(config: ProtectorConfig, joined: &[SocketId]) -> PacketProtector {
    let mut protector = PacketProtector::new(config);
    joined
        .iter()
        .for_each(|socket| protector.set_audience(socket.0, MEMBERS_MAX + 1));
    protector
}

/// The addresses at which other processes reach an aggregator, gateway or router whose socket is
/// bound to another address, such as `0.0.0.0`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Location {
    /// The addresses at which other processes reach this aggregator, gateway or router. The first
    /// is the one that it advertises.
    pub addresses: Vec<Address>,
    /// Source address of the datagrams that this aggregator, gateway or router sends, or `None` to
    /// let the routing table choose it.
    pub source: Option<IpAddr>,
}

/// An aggregator, gateway or router that runs on a thread of this process. Dropping it stops the
/// thread and waits for its end.
#[derive(Debug)]
pub struct RunningRole {
    name: &'static str,
    address: Address,
    relocator: mpsc::SyncSender<Location>,
    rekeyer: mpsc::SyncSender<ProtectorConfig>,
    stopper: RoleStopper,
    /// The thread, until it has been joined.
    thread: Option<JoinHandle<Result<(), RoleError>>>,
}

impl RunningRole {
    /// Returns the name of the role ([`Role::NAME`]).
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the address of this running aggregator, gateway or router.
    pub fn address(&self) -> Address {
        self.address
    }

    /// Returns a channel of capacity one for passing new addresses to this aggregator, gateway or
    /// router. It adopts them before it reads the next packets.
    pub fn relocator(&self) -> mpsc::SyncSender<Location> {
        self.relocator.clone()
    }

    /// Returns a function that gives this running aggregator, gateway or router new encryption
    /// keys. They take effect before the next packets are read. Senders must then authenticate
    /// again, as after a restart.
    pub fn rekeyer(&self) -> impl Fn(ProtectorConfig) + Send + use<> {
        let rekeyer = self.rekeyer.clone();
        let waker = self.stopper.waker.clone();
        move |config| {
            // Sending fails only if the role has stopped.
            _ = rekeyer.send(config);
            waker.wake();
        }
    }

    /// Asks the running aggregator, gateway or router to stop, and returns without waiting for it.
    pub fn stop(&self) {
        self.stopper.stop();
    }

    /// Returns a handle that stops the role from another thread.
    pub fn stopper(&self) -> RoleStopper {
        self.stopper.clone()
    }

    /// Waits until the role has stopped: its thread has ended and its sockets are closed.
    ///
    /// # Errors
    /// [`RoleError`] if the role stopped without being asked to.
    pub fn wait(mut self) -> Result<(), RoleError> {
        self.join()
    }

    fn join(&mut self) -> Result<(), RoleError> {
        let Some(thread) = self.thread.take() else {
            return Ok(());
        };
        thread
            .join()
            .unwrap_or(Err(RoleError::Panicked { role: self.name }))
    }
}

impl Drop for RunningRole {
    fn drop(&mut self) {
        if self.thread.is_some() {
            self.stop();
            if let Err(error) = self.join() {
                tracing::warn!(role = self.name, %error, "the role had stopped with an error");
            }
        }
    }
}

/// Handle that stops a running aggregator, gateway or router from any thread. Repeated calls have
/// no effect.
#[derive(Clone)]
pub struct RoleStopper {
    asked: Arc<AtomicBool>,
    waker: Waker,
}

impl RoleStopper {
    /// Asks the role to stop, and returns immediately.
    pub fn stop(&self) {
        self.asked.store(true, Ordering::Release);
        self.waker.wake();
    }
}

impl fmt::Debug for RoleStopper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RoleStopper").field(&self.asked).finish()
    }
}

/// Reason why an aggregator, gateway or router could not be started.
#[derive(Debug, thiserror::Error)]
pub enum RoleStartError {
    /// The sockets cannot be used.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The raw socket could not be created.
    #[error(
        "the {role} needs a raw socket to send packets with its clients' addresses, but cannot \
         open one: {source}; start it as root, or give the program the capability: sudo setcap \
         cap_net_raw+ep PROGRAM"
    )]
    Raw {
        /// Kind of process that failed to start: gateway, router or aggregator.
        role: &'static str,
        /// Error of the system.
        source: io::Error,
    },
    /// The thread could not be created.
    #[error("cannot start a thread: {0}; check the limit on processes (`ulimit -u`)")]
    Thread(#[from] io::Error),
}

/// Reason why an aggregator, gateway or router stopped without being asked to.
#[derive(Debug, thiserror::Error)]
pub enum RoleError {
    /// The sockets can no longer be used.
    #[error("the role's sockets failed: {0}; the system is out of resources, or this is a bug")]
    Sockets(#[from] io::Error),
    /// The thread panicked, which is a bug.
    #[error(
        "the thread of the {role} panicked; the message is on standard error; this is a bug, \
         please report it"
    )]
    Panicked {
        /// Name of the network role whose thread panicked: aggregator, gateway or router.
        role: &'static str,
    },
}

struct Shell<R> {
    core: R,
    clock: Clock,
    datapath: Protected<Box<dyn Datapath>>,
    /// Raw socket for sending packets with a client's address as their source. It receives nothing,
    /// and its id is the highest of all sockets.
    raw: Option<SocketId>,
    group: u32,
    process_counters: fn() -> Vec<(String, u64)>,
    stop: Arc<AtomicBool>,
    locations: mpsc::Receiver<Location>,
    /// The addresses at which other processes reach this one, from the latest `Location` update.
    /// They are kept because the packet encryption needs them when it is set up again after a key
    /// change.
    addresses: Option<Vec<Address>>,
    protectors: mpsc::Receiver<ProtectorConfig>,
    /// The sockets that receive for multicast groups.
    joined: Vec<SocketId>,
    /// Time of the next timeout of the aggregator, gateway or router that this thread runs.
    timeout: Instant,
    received: ReceiveBatch,
    outgoing: TransmitBatch,
    /// The status requests of this iteration, each as sender, request id and nonce.
    questions: Vec<(Address, u16, Option<u64>)>,
    counters: ShellCounters,
}

r2p2::counters! {
    /// Counters of the thread that runs an aggregator, gateway or router.
    pub struct ShellCounters;

    /// Iterations of the network thread.
    iterations,
    /// Times that the network thread waited for datagrams or a timeout.
    sleeps,
    /// Admin requests answered.
    admin_requests_answered,
    /// Admin requests that this role does not support.
    admin_requests_invalid,
    /// Admin requests dropped because too many were waiting.
    admin_requests_dropped_full,
}

impl<R: Role> Shell<R> {
    fn run(mut self) -> Result<(), RoleError> {
        let result = self.turns();
        match &result {
            Ok(()) => tracing::info!(role = R::NAME, "role stopped"),
            Err(error) => tracing::error!(role = R::NAME, %error, "role stopped"),
        }
        result
    }

    fn turns(&mut self) -> Result<(), RoleError> {
        while !self.stop.load(Ordering::Acquire) {
            self.counters.iterations += 1;
            if let Ok(Location { addresses, source }) = self.locations.try_recv() {
                self.datapath.inner().sender().set_source(OWN, source);
                if let Some(protector) = self.datapath.protector_mut() {
                    protector.set_addresses(OWN.0, &addresses);
                }
                self.addresses = Some(addresses);
            }
            if let (Ok(config), Some(protector)) =
                (self.protectors.try_recv(), self.datapath.protector_mut())
            {
                *protector = new_protector(config, &self.joined);
                self.addresses
                    .iter()
                    .for_each(|addresses| protector.set_addresses(OWN.0, addresses));
            }
            let mut more = false;
            for socket in (0..=self.joined.len()).map(SocketId) {
                // After the wait, packets for this role may refer to datagrams that reached the
                // whole group in the meantime. Therefore the joined sockets are read too once any
                // packet was received.
                if self.datapath.inner().readable(socket) || !self.received.is_empty() {
                    more |= self.datapath.receive(socket, BUDGET, &mut self.received)? >= BUDGET;
                }
            }
            let now = self.clock.now();
            // The own socket is read first but processed last, because its packets refer to
            // datagrams that went to the whole group.
            let to_all = self.received.iter();
            let to_us = self.received.iter();
            let in_order = to_all
                .filter(|one| one.socket != OWN)
                .chain(to_us.filter(|one| one.socket == OWN));
            for received in in_order {
                match Question::of(received.bytes) {
                    None => self.core.handle_packet(now, received.from, received.bytes),
                    Some(Question::InvalidCommand) => self.counters.admin_requests_invalid += 1,
                    Some(Question::Status { .. }) if self.questions.len() >= ADMIN_MAX => {
                        self.counters.admin_requests_dropped_full += 1;
                    }
                    Some(Question::Status { rid, nonce }) => {
                        self.questions.push((received.from, rid, nonce))
                    }
                }
            }
            self.received.clear();
            if now >= self.timeout {
                self.core.handle_timeout(now);
            }
            self.timeout = loop {
                match self.core.poll_output(now) {
                    Output::Send { to, packet } => {
                        self.outgoing.push_many(OWN, to.addresses(), packet)
                    }
                    Output::SendAs { from, to, packet } => match self.raw {
                        Some(raw) => {
                            // The configuration permits raw forwarding only with IPv4 addresses.
                            if let (SocketAddr::V4(source), SocketAddr::V4(worker)) =
                                (from.into(), to.into())
                            {
                                self.outgoing.push(
                                    raw,
                                    to,
                                    r2p2_udp::write_datagram(source, worker, &packet),
                                );
                            }
                        }
                        None => debug_assert!(false, "the option send_as_clients is set"),
                    },
                    Output::Timeout(at) => break at,
                }
            };
            if !self.outgoing.is_empty() {
                self.datapath.transmit(&mut self.outgoing)?;
            }
            self.answer()?;
            self.counters.sleeps += u64::from(!more);
            // With a deadline in the past, `wait` only checks which sockets are readable.
            self.datapath.inner_mut().wait(Some(if more {
                Instant::ZERO
            } else {
                self.timeout
            }))?;
        }
        Ok(())
    }

    /// Answers the status requests of this iteration.
    fn answer(&mut self) -> io::Result<()> {
        if self.questions.is_empty() {
            return Ok(());
        }
        self.counters.admin_requests_answered += self.questions.len() as u64;
        let report = self.status().encode_to_vec();
        for (to, rid, nonce) in self.questions.drain(..) {
            let extensions = Extensions {
                admin: true,
                entry_index: nonce,
                ..Extensions::default()
            };
            let outgoing = &mut self.outgoing;
            let written = write_response(
                rid,
                extensions,
                &report,
                BASE_PACKET_MAX - SEAL_LEN,
                &mut |packet| {
                    outgoing.push(OWN, to, packet);
                },
            );
            debug_assert!(
                written.is_ok(),
                "a report fits into the packets of one message"
            );
        }
        self.datapath.transmit(&mut self.outgoing)
    }

    fn status(&self) -> RoleStatus {
        let runtime = self
            .counters
            .iter()
            .map(|(name, value)| (format!("runtime.{name}"), value));
        let core = self
            .core
            .counters()
            .into_iter()
            .map(|(name, value)| (format!("{}.{name}", R::NAME), value));
        let gauges = self
            .core
            .gauges()
            .into_iter()
            .map(|(name, value)| (format!("{}.{name}", R::NAME), value));
        let sockets =
            (0..1 + self.joined.len() + usize::from(self.raw.is_some())).flat_map(|index| {
                let part = match SocketId(index) {
                    OWN => "own".to_owned(),
                    raw if Some(raw) == self.raw => "raw".to_owned(),
                    _ => format!("joined{index}"),
                };
                let counters = self.datapath.inner().measured(SocketId(index));
                counters.map(move |(name, value)| (format!("socket.{name}.{part}"), value))
            });
        let protector = self
            .datapath
            .protector()
            .into_iter()
            .flat_map(|protector| protector.counters().iter());
        let protector = protector.map(|(name, value)| (format!("protector.{name}"), value));
        let process = (self.process_counters)();
        let value = |(name, value)| CounterValue { name, value };
        RoleStatus {
            role: R::NAME.to_owned(),
            counters: core
                .chain(runtime)
                .chain(sockets)
                .chain(protector)
                .chain(process)
                .map(value)
                .collect(),
            group: self.group,
            gauges: gauges.map(value).collect(),
            address: self.datapath.inner().local_address(OWN).to_string(),
        }
    }
}

/// An admin request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Question {
    /// Request for the status report.
    Status {
        /// The client's number for the request.
        rid: u16,
        /// A random number that the reply echoes, so that an attacker cannot replay an old reply.
        nonce: Option<u64>,
    },
    /// Any admin request other than `status`. Only nodes support those requests.
    InvalidCommand,
}

/// Type number of the R2P2 header extension *admin*, which marks an admin request such as a status
/// query (docs/internals/protocol/sessions.md).
const ADMIN: u8 = 7;

impl Question {
    /// Returns the admin request in a packet, if it has one. A few bytes suffice to recognise most
    /// other packets.
    fn of(bytes: &[u8]) -> Option<Self> {
        let [_, header_size, kind, ..] = bytes else {
            return None;
        };
        if kind >> 4 != MessageType::Request as u8 || usize::from(*header_size) == HEADER_LEN {
            return None;
        }
        let packet = Packet::new_checked(bytes).ok()?;
        if !packet
            .extensions()
            .any(|extension| extension.is_ok_and(|extension| extension.kind == ADMIN))
        {
            return None;
        }
        let header = Header::parse(&packet).ok()?;
        match packet.payload() {
            b"" | b"status" if header.first && header.last => Some(Self::Status {
                rid: header.rid,
                nonce: header.extensions.entry_index,
            }),
            _ => Some(Self::InvalidCommand),
        }
    }
}
