//! A custom datapath that models network cards and a switch in memory. Like a kernel-bypass driver,
//! each card lends frames from its own pool.
//!
//! `cargo run -p hovercraft --features conformance --example memory_datapath` runs the conformance
//! suite against it, and then a three-node cluster.

use std::collections::VecDeque;
use std::error::Error;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, Condvar, Mutex, OnceLock, Weak};
use std::time::Duration;

use hovercraft::config::{Address, LocalPorts};
use hovercraft::datapath::*;
use hovercraft::{Class, Client, ClusterConfig, Context, Instant, NodeId, QueryContext, Service};
use serde::{Deserialize, Serialize};

const POOL_MAX: usize = 1024;
/// Per-frame overhead charged to the receive buffer, so that empty datagrams also fill it.
const FRAME_OVERHEAD: usize = 64;

/// The switch, which connects all cards in this process.
static CARDS: Mutex<Vec<Weak<Card>>> = Mutex::new(Vec::new());

/// A buffer for one datagram, lent from a card's pool.
#[derive(Debug)]
struct Frame {
    payload: Vec<u8>,
    card: Weak<Card>,
}

impl Buffer for Frame {
    fn bytes(&self) -> &[u8] {
        &self.payload
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.payload
    }

    fn give_back(self: Box<Self>) {
        let Some(card) = self.card.upgrade() else {
            return;
        };
        let mut state = card.state.lock().unwrap();
        if state.pool.len() < POOL_MAX {
            state.pool.push(self);
        }
    }
}

#[derive(Debug)]
struct Queue {
    options: SocketOptions,
    frames: VecDeque<Queued>,
    bytes: usize,
    counters: SocketCounters,
}

#[derive(Debug)]
struct Queued {
    from: Address,
    arrived: Instant,
    frame: Box<Frame>,
}

/// A socket pair that is readable while its queue is non-empty, so that an event loop can poll the
/// queue.
#[derive(Debug)]
struct Doorbell {
    writer: UnixDatagram,
    reader: UnixDatagram,
}

/// The "hardware": everything that a datapath's owner shares with other threads.
#[derive(Debug)]
struct Card {
    clock: Clock,
    addresses: Vec<Address>,
    state: Mutex<State>,
    interrupt: Condvar,
    /// One per socket, created when an event loop asks for its descriptor.
    doorbells: Vec<OnceLock<Doorbell>>,
    /// Reserves the ports. A real driver would also serve these, for clients on the same machine.
    _sockets: Vec<UdpSocket>,
}

#[derive(Debug)]
struct State {
    queues: Vec<Queue>,
    #[expect(
        clippy::vec_box,
        reason = "frames are lent as boxes, and reusing them saves an allocation"
    )]
    pool: Vec<Box<Frame>>,
    is_woken: bool,
}

impl Card {
    /// Copies a datagram into a frame, as a real card would by DMA.
    fn deliver(self: &Arc<Self>, socket: usize, from: Address, payload: &[u8]) {
        let State { queues, pool, .. } = &mut *self.state.lock().unwrap();
        let queue = &mut queues[socket];
        if queue.bytes >= queue.options.receive_buffer {
            queue.counters.datagrams_dropped_kernel += 1;
            return;
        }

        let mut frame = pool.pop().unwrap_or_else(|| {
            Box::new(Frame {
                payload: Vec::new(),
                card: Arc::downgrade(self),
            })
        });
        payload.clone_into(&mut frame.payload);

        if queue.frames.is_empty()
            && let Some(doorbell) = self.doorbells[socket].get()
        {
            _ = doorbell.writer.send(&[0]);
        }
        queue.bytes += payload.len() + FRAME_OVERHEAD;
        queue.frames.push_back(Queued {
            from,
            arrived: self.clock.now(),
            frame,
        });
        self.interrupt.notify_one();
    }
}

impl Sender for Card {
    fn transmit(&self, batch: &mut TransmitBatch) -> io::Result<()> {
        let cards: Vec<_> = CARDS
            .lock()
            .unwrap()
            .iter()
            .filter_map(Weak::upgrade)
            .collect();

        for Outgoing { socket, to, packet } in batch.drain() {
            let is_valid = packet.len() <= DATAGRAM_MAX && to.port() != 0;
            {
                let counters = &mut self.state.lock().unwrap().queues[socket.0].counters;
                if !is_valid {
                    counters.transmit_errors += 1;
                    continue;
                }
                counters.transmitted_datagrams += 1;
                counters.transmitted_buffers += 1;
                counters.transmitted_bytes += packet.len() as u64;
            }

            // Members of a multicast group are bound to its address, so multicast needs no special
            // case.
            for card in &cards {
                for (receiver, address) in card.addresses.iter().enumerate() {
                    if *address == to {
                        card.deliver(receiver, self.addresses[socket.0], &packet);
                    }
                }
            }
        }
        Ok(())
    }

    /// A no-op, because this switch only connects sockets bound to a specific address.
    fn set_source(&self, _: SocketId, _: Option<IpAddr>) {}
}

#[derive(Debug)]
struct MemoryDatapath(Arc<Card>);

impl MemoryDatapath {
    fn open(setup: Setup) -> Result<Self, SetupError> {
        let clock = setup.clock();
        let (sockets, options): (Vec<_>, Vec<_>) = setup.into_sockets().into_iter().unzip();
        let addresses = sockets
            .iter()
            .map(|socket| socket.local_addr().map(Address::from))
            .collect::<Result<_, _>>()
            .map_err(SetupError::system("read the address of a socket"))?;

        let queue = |options| Queue {
            options,
            frames: VecDeque::new(),
            bytes: 0,
            counters: SocketCounters::default(),
        };
        let state = State {
            queues: options.into_iter().map(queue).collect(),
            pool: Vec::new(),
            is_woken: false,
        };
        let doorbells = sockets.iter().map(|_| OnceLock::new()).collect();
        let card = Card {
            clock,
            addresses,
            doorbells,
            state: Mutex::new(state),
            interrupt: Condvar::new(),
            _sockets: sockets,
        };
        let card = Arc::new(card);

        let mut cards = CARDS.lock().unwrap();
        cards.retain(|card| card.strong_count() > 0);
        cards.push(Arc::downgrade(&card));
        Ok(Self(card))
    }
}

impl Datapath for MemoryDatapath {
    fn receive(
        &mut self,
        socket: SocketId,
        budget: usize,
        batch: &mut ReceiveBatch,
    ) -> io::Result<usize> {
        let queue = &mut self.0.state.lock().unwrap().queues[socket.0];
        let taken = budget.min(queue.frames.len());
        for Queued {
            from,
            arrived,
            frame,
        } in queue.frames.drain(..taken)
        {
            let len = frame.payload.len();
            queue.bytes -= len + FRAME_OVERHEAD;

            if len > queue.options.datagram_max {
                queue.counters.datagrams_dropped_too_long += 1;
                continue;
            }
            queue.counters.received_datagrams += 1;
            queue.counters.received_buffers += 1;
            queue.counters.received_bytes += len as u64;
            batch.lend(socket, from, Some(arrived), frame);
        }

        if queue.frames.is_empty()
            && let Some(doorbell) = self.0.doorbells[socket.0].get()
        {
            _ = doorbell.reader.recv(&mut [0]);
        }
        Ok(taken)
    }

    fn transmit(&mut self, batch: &mut TransmitBatch) -> io::Result<()> {
        self.0.transmit(batch)
    }

    fn wait(&mut self, deadline: Option<Instant>) -> io::Result<Wake> {
        let mut state = self.0.state.lock().unwrap();
        loop {
            if std::mem::take(&mut state.is_woken) {
                return Ok(Wake::Woken);
            }
            if state.queues.iter().any(|queue| !queue.frames.is_empty()) {
                return Ok(Wake::Readable);
            }

            state = match deadline.map(|deadline| deadline.since(self.0.clock.now())) {
                Some(Duration::ZERO) => return Ok(Wake::Deadline),
                Some(left) => self.0.interrupt.wait_timeout(state, left).unwrap().0,
                None => self.0.interrupt.wait(state).unwrap(),
            };
        }
    }

    fn waker(&self) -> Waker {
        let card = Arc::downgrade(&self.0);
        Waker::new(move || {
            if let Some(card) = card.upgrade() {
                card.state.lock().unwrap().is_woken = true;
                card.interrupt.notify_one();
            }
        })
    }

    fn sender(&self) -> Arc<dyn Sender> {
        self.0.clone()
    }

    fn local_address(&self, socket: SocketId) -> Address {
        self.0.addresses[socket.0]
    }

    fn counters(&self, socket: SocketId) -> SocketCounters {
        self.0.state.lock().unwrap().queues[socket.0].counters
    }

    fn descriptor(&self, socket: SocketId) -> Option<BorrowedFd<'_>> {
        let (writer, reader) = UnixDatagram::pair().ok()?;
        writer.set_nonblocking(true).ok()?;
        reader.set_nonblocking(true).ok()?;

        let doorbell = self.0.doorbells[socket.0].get_or_init(|| Doorbell { writer, reader });
        Some(doorbell.reader.as_fd())
    }
}

fn provider() -> Provider {
    Provider::new("memory", MemoryDatapath::open)
}

#[derive(Default, Serialize, Deserialize)]
struct Counter(u64);

impl Service for Counter {
    type Request = u64;
    type Reply = u64;
    type Event = ();

    fn classify(_: &u64) -> Class {
        Class::Write
    }

    fn apply(&mut self, amount: u64, _: &mut Context<'_>) -> u64 {
        self.0 += amount;
        self.0
    }

    fn query(&self, _: u64, _: &QueryContext) -> u64 {
        self.0
    }
}

fn configure() -> Result<ClusterConfig, Box<dyn Error>> {
    provider().register();
    let mut config = ClusterConfig::local(3, &LocalPorts::free(3)?);
    config.datapath = "memory".to_owned();

    let name = format!(
        "memory-datapath-{}-{}",
        std::process::id(),
        config.nodes[0].peers.port()
    );
    config.durability = Some(hovercraft::config::Durability::Memory);
    config.runtime_dir = Some(std::env::temp_dir().join(name));
    config.client.operation_timeout_ms = 60_000;
    Ok(config)
}

/// Counts to 1,000, stopping the leader halfway.
fn count_with_failover(config: &ClusterConfig) -> Result<(), Box<dyn Error>> {
    let start = |id| hovercraft::Node::spawn(config, NodeId(id), "counter", Counter::default);
    let mut nodes = vec![start(1)?, start(2)?, start(3)?];
    hovercraft::init(config, Duration::from_secs(10))?;

    let mut client = Client::<Counter>::connect(&config.client_options())?;
    for expected in 1..=1000 {
        assert_eq!(client.call(&1), Ok(expected));

        let should_stop_leader = expected >= 500 && nodes.len() == 3;
        if should_stop_leader && let Some(leader) = nodes.iter().position(|node| node.is_leader()) {
            drop(nodes.remove(leader));
        }
    }

    drop((client, nodes));
    Ok(std::fs::remove_dir_all(config.runtime_dir())?)
}

fn main() -> Result<(), Box<dyn Error>> {
    for check in Suite::new(provider()).run()? {
        println!("passed: {check}");
    }
    count_with_failover(&configure()?)?;
    println!("three nodes counted to 1,000 and survived the loss of their leader");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_datapath_conforms_and_runs_a_cluster() {
        main().unwrap();
    }

    /// These roles normally run as separate processes, which couldn't share this memory.
    #[test]
    fn hovercraft_multicast_and_apply_threads_use_the_datapath() {
        let mut config = configure().unwrap();
        config.mode = hovercraft::config::Mode::HovercraftPlusPlus;
        config.threads = hovercraft::config::Threads::Two;
        let address = UdpSocket::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .into();
        config.gateway = Some(hovercraft::config::GatewaySection {
            address,
            ..Default::default()
        });

        let roles = [
            hovercraft_control::roles::aggregator(std::slice::from_ref(&config)).unwrap(),
            hovercraft_control::roles::gateway(&config).unwrap(),
        ];
        count_with_failover(&config).unwrap();

        let cards: Vec<_> = CARDS
            .lock()
            .unwrap()
            .iter()
            .filter_map(Weak::upgrade)
            .collect();
        for role in &roles {
            let card = cards
                .iter()
                .find(|card| card.addresses.first() == Some(&role.address()))
                .unwrap();
            assert!(
                card.state.lock().unwrap().queues[0]
                    .counters
                    .transmitted_datagrams
                    > 0,
                "{}",
                role.name()
            );
        }
    }
}
