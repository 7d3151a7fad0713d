//! Drives a [`Role`] with real sockets and a clock, on its own thread.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hovercraft_platform::capabilities;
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

const RECEIVE_BUDGET: usize = 256;
/// Status requests answered per iteration. The rest are dropped, and clients retry.
const STATUS_REQUESTS_MAX: usize = 16;
/// The socket at the role's own address, which it sends from.
const MAIN_SOCKET: SocketId = SocketId(0);

/// Options for [`start`].
#[derive(Clone, Debug)]
pub struct RoleOptions {
    /// The group id to show in status reports, or 0 for none.
    pub group: u32,
    /// The I/O backend. Must be a built-in one if `send_as_clients` is set.
    pub datapath: Provider,
    /// How long to busy-poll before blocking.
    pub spin: Duration,
    /// Socket options.
    pub socket: SocketOptions,
    /// Enables [`Output::SendAs`], which needs permission to open a raw socket. Unless it runs as
    /// root, the thread that calls [`start`] then loses its network capabilities.
    pub send_as_clients: bool,
    /// Authenticates and encrypts packets, if set. Must list the role's own socket first, then the
    /// `joined` ones.
    pub protector: Option<ProtectorConfig>,
    /// Supplies process-wide counters for status reports, such as dropped log lines.
    pub process_counters: fn() -> Vec<(String, u64)>,
}

impl Default for RoleOptions {
    /// No group, and 20 µs of busy-polling.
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

/// Runs `core` on a new thread.
///
/// `own` is bound to the role's address and must be able to reach all its destinations, while
/// `joined` sockets only receive.
///
/// Packets are received as soon as this returns. Any instants already given to `core` must come
/// from `clock`.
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
    assert_eq!(setup.add_socket(own, options.socket), MAIN_SOCKET);
    let joined: Vec<SocketId> = joined
        .into_iter()
        .map(|socket| setup.add_socket(socket, options.socket))
        .collect();
    let protector = options
        .protector
        .map(|config| new_protector(config, &joined));
    let raw = if options.send_as_clients {
        let socket = raw_socket().map_err(|source| RoleStartError::Raw {
            role: R::NAME,
            source,
        })?;
        // Only opening the socket needs them, and the role's thread would inherit them.
        capabilities::drop_if_granted().map_err(RoleStartError::Capabilities)?;
        let socket_options = SocketOptions {
            runs: false,
            ..options.socket
        };
        Some(setup.add_socket(socket, socket_options))
    } else {
        None
    };

    let datapath = options.datapath.open(setup)?;
    if let Some(advice) = datapath.advice() {
        tracing::warn!(role = R::NAME, "{advice}");
    }
    let address = datapath.local_address(MAIN_SOCKET);
    let waker = datapath.waker();

    let stop = Arc::new(AtomicBool::new(false));
    let (relocator, locations) = mpsc::sync_channel(1);
    let (rekeyer, protectors) = mpsc::sync_channel(1);
    let shell = Shell {
        location_rx: locations,
        addresses: None,
        protector_config_rx: protectors,
        joined,
        core,
        clock,
        datapath: Protected::new(datapath, protector),
        raw_socket: raw,
        group: options.group,
        process_counters: options.process_counters,
        stop: Arc::clone(&stop),
        timeout: Instant::ZERO,
        received: ReceiveBatch::new(),
        outgoing: TransmitBatch::new(),
        status_requests: Vec::new(),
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
        stopper: RoleStopper { stop, waker },
        thread: Some(thread),
    })
}

fn new_protector(config: ProtectorConfig, joined: &[SocketId]) -> PacketProtector {
    let mut protector = PacketProtector::new(config);
    for socket in joined {
        protector.set_audience(socket.0, MEMBERS_MAX + 1);
    }
    protector
}

/// How to reach a role whose socket is bound to some other address, such as `0.0.0.0`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Location {
    /// The role's reachable addresses. The first is advertised.
    pub addresses: Vec<Address>,
    /// The source address for outgoing datagrams, or `None` to leave it to the routing table.
    pub source: Option<IpAddr>,
}

/// A handle to a running role. Dropping it stops and joins the thread.
#[derive(Debug)]
pub struct RunningRole {
    name: &'static str,
    address: Address,
    relocator: mpsc::SyncSender<Location>,
    rekeyer: mpsc::SyncSender<ProtectorConfig>,
    stopper: RoleStopper,
    thread: Option<JoinHandle<Result<(), RoleError>>>,
}

impl RunningRole {
    /// Returns [`Role::NAME`].
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the role's address.
    pub fn address(&self) -> Address {
        self.address
    }

    /// Returns a channel of capacity one for address changes, which apply before the next read.
    pub fn relocator(&self) -> mpsc::SyncSender<Location> {
        self.relocator.clone()
    }

    /// Returns a function that installs new keys before the next read. Senders must then
    /// authenticate again, as after a restart.
    pub fn rekeyer(&self) -> impl Fn(ProtectorConfig) + Send + use<> {
        let rekeyer = self.rekeyer.clone();
        let waker = self.stopper.waker.clone();
        move |config| {
            // This only fails if the role has stopped.
            _ = rekeyer.send(config);
            waker.wake();
        }
    }

    /// Asks the role to stop, without waiting.
    pub fn stop(&self) {
        self.stopper.stop();
    }

    /// Returns a handle for stopping the role from another thread.
    pub fn stopper(&self) -> RoleStopper {
        self.stopper.clone()
    }

    /// Waits for the thread to exit and close its sockets. Fails if the role stopped without being
    /// asked to.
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
        if self.thread.is_none() {
            return;
        }

        self.stop();
        if let Err(error) = self.join() {
            tracing::warn!(role = self.name, %error, "the role had stopped with an error");
        }
    }
}

/// Stops a running role from any thread.
#[derive(Clone)]
pub struct RoleStopper {
    stop: Arc<AtomicBool>,
    waker: Waker,
}

impl RoleStopper {
    /// Asks the role to stop, without waiting. This is idempotent.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Release);
        self.waker.wake();
    }
}

impl fmt::Debug for RoleStopper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RoleStopper").field(&self.stop).finish()
    }
}

/// Why a role failed to start.
#[derive(Debug, thiserror::Error)]
pub enum RoleStartError {
    /// The sockets are unusable.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The raw socket could not be created.
    #[error(
        "the {role} needs a raw socket to send packets with its clients' addresses, but cannot \
         open one: {source}; start it as root, or give the binary the capability: sudo setcap \
         cap_net_raw+ep PROGRAM"
    )]
    Raw {
        /// The role's name.
        role: &'static str,
        /// The OS error.
        source: io::Error,
    },
    /// The capabilities could not be dropped after opening the raw socket.
    #[error("cannot drop the network capabilities: {0}; allow capset and prctl in the sandbox")]
    Capabilities(#[source] io::Error),
    /// The thread could not be created.
    #[error("cannot start a thread: {0}; check the limit on processes (`ulimit -u`)")]
    Thread(#[from] io::Error),
}

/// Why a role stopped unexpectedly.
#[derive(Debug, thiserror::Error)]
pub enum RoleError {
    /// The sockets failed.
    #[error("the role's sockets failed: {0}; the system is out of resources, or this is a bug")]
    Sockets(#[from] io::Error),
    /// The thread panicked, which is a bug.
    #[error(
        "the thread of the {role} panicked; the message is on standard error; this is a bug, \
         please report it"
    )]
    Panicked {
        /// The role's name.
        role: &'static str,
    },
}

struct Shell<R> {
    core: R,
    clock: Clock,
    datapath: Protected<Box<dyn Datapath>>,
    /// For [`Output::SendAs`]. It never receives, and has the highest id.
    raw_socket: Option<SocketId>,
    group: u32,
    process_counters: fn() -> Vec<(String, u64)>,
    stop: Arc<AtomicBool>,
    location_rx: mpsc::Receiver<Location>,
    /// From the latest `Location`, kept to configure the next protector after a key change.
    addresses: Option<Vec<Address>>,
    protector_config_rx: mpsc::Receiver<ProtectorConfig>,
    joined: Vec<SocketId>,
    timeout: Instant,
    received: ReceiveBatch,
    outgoing: TransmitBatch,
    status_requests: Vec<StatusRequest>,
    counters: ShellCounters,
}

r2p2::counters! {
    /// Event counts for a role's network thread.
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
        let result = self.event_loop();
        match &result {
            Ok(()) => tracing::info!(role = R::NAME, "role stopped"),
            Err(error) => tracing::error!(role = R::NAME, %error, "role stopped"),
        }
        result
    }

    fn event_loop(&mut self) -> Result<(), RoleError> {
        while !self.stop.load(Ordering::Acquire) {
            self.counters.iterations += 1;
            self.reconfigure();

            let has_more = self.receive()?;
            let now = self.clock.now();
            self.handle_received(now);
            if now >= self.timeout {
                self.core.handle_timeout(now);
            }

            self.timeout = self.drain_outputs(now);
            if !self.outgoing.is_empty() {
                self.datapath.transmit(&mut self.outgoing)?;
            }
            self.answer_status_requests()?;

            let deadline = if has_more {
                // A deadline in the past just polls the sockets.
                Instant::ZERO
            } else {
                self.counters.sleeps += 1;
                self.timeout
            };
            self.datapath.inner_mut().wait(Some(deadline))?;
        }
        Ok(())
    }

    /// Applies pending address and key changes.
    fn reconfigure(&mut self) {
        if let Ok(Location { addresses, source }) = self.location_rx.try_recv() {
            self.datapath
                .inner()
                .sender()
                .set_source(MAIN_SOCKET, source);
            if let Some(protector) = self.datapath.protector_mut() {
                protector.set_addresses(MAIN_SOCKET.0, &addresses);
            }
            self.addresses = Some(addresses);
        }

        if let Ok(config) = self.protector_config_rx.try_recv()
            && let Some(protector) = self.datapath.protector_mut()
        {
            *protector = new_protector(config, &self.joined);
            if let Some(addresses) = &self.addresses {
                protector.set_addresses(MAIN_SOCKET.0, addresses);
            }
        }
    }

    /// Reads a batch from each socket, and returns whether any of them may have more.
    fn receive(&mut self) -> io::Result<bool> {
        let mut has_more = false;
        for socket in (0..=self.joined.len()).map(SocketId) {
            // Once we've read a packet, check the remaining sockets even if they weren't readable:
            // it may refer to a group datagram that arrived after the wait.
            if self.datapath.inner().readable(socket) || !self.received.is_empty() {
                let count = self
                    .datapath
                    .receive(socket, RECEIVE_BUDGET, &mut self.received)?;
                has_more |= count >= RECEIVE_BUDGET;
            }
        }
        Ok(has_more)
    }

    /// Passes the received packets to the core, except for admin requests.
    fn handle_received(&mut self, now: Instant) {
        // Our own socket is read first but handled last, because its packets refer to those sent to
        // the group.
        let to_group = self
            .received
            .iter()
            .filter(|packet| packet.socket != MAIN_SOCKET);
        let to_us = self
            .received
            .iter()
            .filter(|packet| packet.socket == MAIN_SOCKET);

        for packet in to_group.chain(to_us) {
            match AdminRequest::parse(packet.bytes) {
                None => self.core.handle_packet(now, packet.from, packet.bytes),
                Some(AdminRequest::Unsupported) => self.counters.admin_requests_invalid += 1,
                Some(AdminRequest::Status { .. })
                    if self.status_requests.len() >= STATUS_REQUESTS_MAX =>
                {
                    self.counters.admin_requests_dropped_full += 1;
                }
                Some(AdminRequest::Status { rid, nonce }) => {
                    self.status_requests.push(StatusRequest {
                        from: packet.from,
                        rid,
                        nonce,
                    });
                }
            }
        }
        self.received.clear();
    }

    fn drain_outputs(&mut self, now: Instant) -> Instant {
        loop {
            match self.core.poll_output(now) {
                Output::Send { to, packet } => {
                    self.outgoing.push_many(MAIN_SOCKET, to.addresses(), packet)
                }
                Output::SendAs { from, to, packet } => self.send_as(from, to, &packet),
                Output::Timeout(at) => return at,
            }
        }
    }

    fn send_as(&mut self, from: Address, to: Address, packet: &[u8]) {
        let Some(raw) = self.raw_socket else {
            debug_assert!(false, "`Output::SendAs` requires `send_as_clients`");
            return;
        };

        // The configuration only allows raw forwarding over IPv4.
        if let SocketAddr::V4(source) = SocketAddr::from(from)
            && let SocketAddr::V4(worker) = SocketAddr::from(to)
        {
            let datagram = r2p2_udp::write_datagram(source, worker, packet);
            self.outgoing.push(raw, to, datagram);
        }
    }

    fn answer_status_requests(&mut self) -> io::Result<()> {
        if self.status_requests.is_empty() {
            return Ok(());
        }

        self.counters.admin_requests_answered += self.status_requests.len() as u64;
        let report = self.status().encode_to_vec();
        for StatusRequest { from, rid, nonce } in self.status_requests.drain(..) {
            let extensions = Extensions {
                admin: true,
                entry_index: nonce,
                ..Extensions::default()
            };
            let written = write_response(
                rid,
                extensions,
                &report,
                BASE_PACKET_MAX - SEAL_LEN,
                &mut |packet| self.outgoing.push(MAIN_SOCKET, from, packet),
            );
            debug_assert!(
                written.is_ok(),
                "a report fits into the packets of one message"
            );
        }

        self.datapath.transmit(&mut self.outgoing)
    }

    /// Collects all counters and gauges, prefixing each name with the component it belongs to.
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

        let socket_count = 1 + self.joined.len() + usize::from(self.raw_socket.is_some());
        let sockets = (0..socket_count).map(SocketId).flat_map(|socket| {
            let label = self.socket_label(socket);
            let counters = self.datapath.inner().measured(socket);
            counters.map(move |(name, value)| (format!("socket.{name}.{label}"), value))
        });
        let protector = self
            .datapath
            .protector()
            .into_iter()
            .flat_map(|protector| protector.counters().iter())
            .map(|(name, value)| (format!("protector.{name}"), value));
        let process = (self.process_counters)();

        let to_counter_value = |(name, value)| CounterValue { name, value };
        RoleStatus {
            role: R::NAME.to_owned(),
            counters: core
                .chain(runtime)
                .chain(sockets)
                .chain(protector)
                .chain(process)
                .map(to_counter_value)
                .collect(),
            group: self.group,
            gauges: gauges.map(to_counter_value).collect(),
            address: self.datapath.inner().local_address(MAIN_SOCKET).to_string(),
        }
    }

    fn socket_label(&self, socket: SocketId) -> String {
        match socket {
            MAIN_SOCKET => "own".to_owned(),
            _ if Some(socket) == self.raw_socket => "raw".to_owned(),
            SocketId(index) => format!("joined{index}"),
        }
    }
}

struct StatusRequest {
    from: Address,
    rid: u16,
    nonce: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AdminRequest {
    Status {
        rid: u16,
        /// Echoed in the reply, so that an attacker can't replay an old one.
        nonce: Option<u64>,
    },
    /// Only nodes support other commands.
    Unsupported,
}

const ADMIN_EXTENSION: u8 = 7;

impl AdminRequest {
    /// Returns `None` if `bytes` isn't an admin request, and so is meant for the core.
    fn parse(bytes: &[u8]) -> Option<Self> {
        // Fast path: the first few bytes rule out most packets.
        let [_, header_size, kind_and_policy, ..] = bytes else {
            return None;
        };
        let is_request = kind_and_policy >> 4 == MessageType::Request as u8;
        let has_extensions = usize::from(*header_size) != HEADER_LEN;
        if !is_request || !has_extensions {
            return None;
        }

        let packet = Packet::new_checked(bytes).ok()?;
        let is_admin = packet
            .extensions()
            .any(|extension| extension.is_ok_and(|extension| extension.kind == ADMIN_EXTENSION));
        if !is_admin {
            return None;
        }

        let header = Header::parse(&packet).ok()?;
        match packet.payload() {
            b"" | b"status" if header.first && header.last => Some(Self::Status {
                rid: header.rid,
                nonce: header.extensions.entry_index,
            }),
            _ => Some(Self::Unsupported),
        }
    }
}
