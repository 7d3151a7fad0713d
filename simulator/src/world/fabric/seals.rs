//! The protectors of all processes in a world with seals, and the key files of their machines
//! (docs/internals/protocol/keys.md).
//!
//! Each process has the real [`PacketProtector`], configured as in a real cluster. A node has one
//! for its network thread, and in half of its processes another one for its apply thread. Clients
//! with an even number own the cluster's key file, and so do operators. Each other client has a key
//! of its own.
//!
//! A protector reads the time of day of its machine, plus an error that only the protectors of that
//! machine see. So a run can reach the times after which protectors renew and forget salts.

use std::collections::BTreeMap;

use bytes::Bytes;
use hovercraft_core::Addresses;
use hovercraft_core::client::{Endpoint, KeyChange};
use hovercraft_multicast::message::{MEMBERS_MAX, is_for_aggregator, may_come_from_aggregator};
use r2p2::server::Via;
use r2p2::wire::ClientKey;
use r2p2::{Address, Instant};
use r2p2_seal::{
    AggregatedMessages, Batch, ClientKeys, ClusterSecrets, Outbound, PacketProtector,
    ProtectorConfig, ProtectorCounters, Rotation, Secret, SocketRole, WallTime,
};
use rand::Rng;
use rand::rngs::SmallRng;

use crate::addresses::{PEER_PORT, aggregator_address, gateway_address};
use crate::checkers;
use crate::checkers::sealed::{ProtectorId, SealedPackets};
use crate::flight::{Party, describe};
use crate::streams::stream;
use crate::world::config::WorldConfig;
use crate::world::datagram::Datagram;
use crate::world::record::tally::{CounterTotals, add_protector};

const AGGREGATED: AggregatedMessages = AggregatedMessages {
    reads: is_for_aggregator,
    writes: may_come_from_aggregator,
};

/// Index of a node's socket for requests. The socket for multicast requests follows it.
const REQUESTS: usize = 0;
/// Index of a node's socket for internal messages. The socket for their multicast follows it.
const PEERS: usize = 2;

/// A thread of a process that sends datagrams.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Thread {
    /// The thread that receives datagrams, and sends some. Clients, gateways, routers and
    /// aggregators have no other thread.
    Network,
    /// The thread of a node's applier.
    Apply,
}

/// The key files and packet protectors (which encrypt and authenticate packets) of all machines in
/// a world.
#[derive(Debug)]
pub struct Seals {
    /// The operator's key file.
    secrets: ClusterSecrets,
    /// Number of key rotation steps that have been applied to the operator's key file.
    steps: u32,
    /// The key file with which the cluster began. Each machine has it until it gets another one.
    first: ClusterSecrets,
    machines: BTreeMap<Party, Machine>,
    /// Draws secrets, seeds and the random parts of nonces.
    rng: SmallRng,
    has_multicast: bool,
    /// See [`WorldConfig::seal_window_max`].
    window_max: Option<u64>,
    /// See [`WorldConfig::salt_packets_max`].
    salt_packets_max: Option<u32>,
    /// Number of the first client that is the host of an operator.
    first_operator: usize,
    frontend: Option<Address>,
    /// Datagrams that wait to be encrypted as one batch.
    outbox: Vec<Datagram>,
    checker: SealedPackets,
    /// Counters of the protectors that have been replaced.
    ended: CounterTotals,
}

#[derive(Debug, Default)]
struct Machine {
    /// The secrets from which the machine's key file derives; `None` while it has the cluster's
    /// first key file.
    file: Option<ClusterSecrets>,
    /// Number of key rotation steps that the machine's key file includes.
    steps: u32,
    /// Number of key rotation steps in the key file that the machine's current or last process has
    /// read.
    steps_read: u32,
    /// Offset in microseconds that is added to the machine's time of day when its packet protectors
    /// read it.
    clock_error: i64,
    /// The protectors of the current or last process. The first is that of the network thread.
    protectors: Vec<(ProtectorId, PacketProtector)>,
    /// Number of the key with which the client on this machine encrypts its requests.
    client_key: u32,
    /// A client's switch to the key in its new key file, while that switch is in progress.
    change: Option<KeyChange>,
}

impl Seals {
    pub(super) fn new(world: &WorldConfig) -> Self {
        let mut rng = stream(world.seed, "seals", 0);
        let first = ClusterSecrets::generate(|| Secret::new(rng.random()));
        Self {
            secrets: first.clone(),
            steps: 0,
            first,
            machines: BTreeMap::new(),
            rng,
            first_operator: world.clients - world.operators,
            has_multicast: !world.unicast,
            window_max: world.seal_window_max,
            salt_packets_max: world.salt_packets_max,
            frontend: world.has_forwarder().then(gateway_address),
            outbox: Vec::new(),
            checker: SealedPackets::default(),
            ended: CounterTotals::new(),
        }
    }

    /// Returns the secrets in the operator's key file.
    pub fn secrets(&self) -> &ClusterSecrets {
        &self.secrets
    }

    /// Applies one step of key rotation to the operator's key file. No machine has the new file
    /// before [`ClusterMut::install_keys`](crate::world::ClusterMut::install_keys).
    ///
    /// # Errors
    /// Returns the step that is due, if `step` is a different one.
    pub fn rotate(&mut self, step: Rotation) -> Result<(), Rotation> {
        self.secrets
            .rotate(step, || Secret::new(self.rng.random()))
            .map(|()| self.steps += 1)
    }

    /// Returns whether the current or last process of a party uses the operator's present key file.
    pub fn has_present_keys(&self, party: Party) -> bool {
        self.machines
            .get(&party)
            .is_some_and(|machine| machine.steps_read == self.steps)
    }

    /// Gives a machine the key file with which the cluster began.
    pub fn put_back_first_keys(&mut self, party: Party) {
        let machine = self.machines.entry(party).or_default();
        (machine.file, machine.steps) = (None, 0);
    }

    /// Shifts the clock that the packet protectors of a machine read by `micros` microseconds.
    pub fn shift_clock(&mut self, party: Party, micros: i64) {
        self.machines.entry(party).or_default().clock_error += micros;
    }

    /// Returns the counters of the packet protector on the receiving thread of a party's current or
    /// last process.
    pub fn counters(&self, party: Party) -> Option<&ProtectorCounters> {
        Some(self.machines.get(&party)?.protectors.first()?.1.counters())
    }

    /// Adds the most useful counters of all protectors to `totals`.
    pub(crate) fn add_counters(&self, totals: &mut CounterTotals) {
        self.ended
            .iter()
            .for_each(|(name, count)| *totals.entry(name).or_default() += count);
        let protectors = self
            .machines
            .values()
            .flat_map(|machine| &machine.protectors);
        protectors.for_each(|(_, protector)| add_protector(totals, protector.counters()));
    }

    /// Gives a machine its part of the operator's key file.
    pub(crate) fn copy_keys(&mut self, party: Party) {
        let machine = self.machines.entry(party).or_default();
        (machine.file, machine.steps) = (Some(self.secrets.clone()), self.steps);
    }

    /// Lets a client read its key file again; see [`follow_key`](Self::follow_key).
    pub(crate) fn begin_key_change(&mut self, client: usize) {
        self.machines
            .entry(Party::Client(client))
            .or_default()
            .change
            .get_or_insert_default();
    }

    /// Gives a process new protectors with the keys of its machine. `addresses` are those of a
    /// running node, and `date` is the time of day of the machine.
    pub(crate) fn start(&mut self, party: Party, addresses: Option<Addresses>, date: WallTime) {
        let machine = self.machines.entry(party).or_default();
        let secrets = machine.file.as_ref().unwrap_or(&self.first);
        let now = machine.time(date);
        machine
            .protectors
            .drain(..)
            .for_each(|(_, protector)| add_protector(&mut self.ended, protector.counters()));
        for _ in 0..if addresses.is_some() {
            self.rng.random_range(1..=2)
        } else {
            1
        } {
            let mut blank = ProtectorConfig::new(Secret::new(self.rng.random()), now);
            blank.window_max = self.window_max.unwrap_or(blank.window_max);
            blank.salt_packets_max = self.salt_packets_max.unwrap_or(blank.salt_packets_max);
            let mut protector = PacketProtector::new(match (party, addresses) {
                (
                    _,
                    Some(Addresses {
                        peers, requests, ..
                    }),
                ) => {
                    let [requests, peers] = [(requests, REQUESTS), (peers, PEERS)]
                        .map(|(address, answers)| SocketRole { address, answers });
                    secrets.protector(blank, vec![requests, requests, peers, peers], AGGREGATED)
                }
                (Party::Client(number), _) => {
                    let keys = client_keys(secrets, number, self.first_operator);
                    machine.client_key = keys.request.name.number();
                    keys.protector(blank, self.frontend)
                }
                // A node that does not run yet asks the members as an operator does.
                (Party::Node(_), None) => secrets.owner().protector(blank, self.frontend),
                (Party::Aggregator(_), _) => {
                    let own = SocketRole {
                        address: aggregator_address(),
                        answers: 0,
                    };
                    secrets
                        .aggregator()
                        .protector(blank, vec![own; 2], AGGREGATED)
                }
                _ => secrets.gateway().protector(blank, gateway_address()),
            });
            if let Party::Aggregator(_) = party {
                protector.set_audience(1, MEMBERS_MAX + 1);
            }
            let id = self.checker.started(party, now);
            self.checker.has_keys_after(id, machine.steps);
            machine.protectors.push((id, protector));
        }
        machine.steps_read = machine.steps;
    }

    /// Switches a client to the key in its new key file, as soon as its operations in flight permit
    /// that. Returns the time on the client's clock at which the next call is due.
    pub(crate) fn follow_key(
        &mut self,
        number: usize,
        client: &mut Endpoint,
        now: Instant,
        date: WallTime,
    ) -> Instant {
        let Some(Machine {
            file,
            change: change @ Some(_),
            client_key,
            ..
        }) = self.machines.get_mut(&Party::Client(number))
        else {
            return Instant::FAR_FUTURE;
        };
        let owns_session = client_keys(
            file.as_ref().unwrap_or(&self.first),
            number,
            self.first_operator,
        )
        .request
        .name
        .number()
            == *client_key;
        if let Some(change) = change
            && !owns_session
            && !change.is_drained(now, client, false)
        {
            return change.due();
        }
        *change = None;
        client.end_key_change(owns_session);
        self.start(Party::Client(number), None, date);
        Instant::FAR_FUTURE
    }

    /// Tells the protector of a node its present addresses.
    pub(crate) fn set_addresses(&mut self, id: u16, addresses: Addresses) {
        if let Some(protector) = self.protector_of(id) {
            protector.set_addresses(REQUESTS, [addresses.requests]);
            protector.set_addresses(REQUESTS + 1, [addresses.requests]);
            protector.set_addresses(PEERS, [addresses.peers]);
        }
    }

    /// Tells the protector of a node how many members its group has.
    pub(crate) fn set_members(&mut self, id: u16, count: usize) {
        if let Some(protector) = self.protector_of(id) {
            protector.set_audience(REQUESTS + 1, count);
            // An aggregator may listen too.
            protector.set_audience(PEERS + 1, count + 1);
        }
    }

    fn protector_of(&mut self, node: u16) -> Option<&mut PacketProtector> {
        Some(
            &mut self
                .machines
                .get_mut(&Party::Node(node))?
                .protectors
                .first_mut()?
                .1,
        )
    }

    /// Keeps a datagram for the next call of [`seal`](Self::seal).
    pub(super) fn queue(&mut self, datagram: Datagram) {
        self.outbox.push(datagram);
    }

    /// Encrypts the datagrams that a thread has queued. Returns them, with the verdict of the
    /// checker.
    pub(super) fn seal(
        &mut self,
        party: Party,
        thread: Thread,
        date: WallTime,
    ) -> (Vec<Datagram>, checkers::Result) {
        let mut datagrams = std::mem::take(&mut self.outbox);
        let Some(machine) = self
            .machines
            .get_mut(&party)
            .filter(|_| !datagrams.is_empty())
        else {
            return (datagrams, Ok(()));
        };
        let batch = Batch {
            now: machine.time(date),
            random: self.rng.random(),
        };
        let protector = if thread == Thread::Apply {
            machine.protectors.last_mut()
        } else {
            machine.protectors.first_mut()
        };
        let (id, protector) = protector.expect("a process that sends has a protector");
        protector.seal_all(batch, &mut datagrams);
        // A gateway or router forwards requests with the seals of their clients.
        let own = datagrams.chunk_by(|a, b| is_same(a.wire(), b.wire()));
        let found = own
            .filter(|copies| party != Party::Gateway || copies[0].what != "request")
            .try_for_each(|copies| {
                let one = &copies[0];
                let receiver = (copies.len() == 1 && !one.is_multicast()).then_some(one.to);
                self.checker.addressed(one.wire(), one.address);
                self.checker
                    .sealed(*id, batch.now, receiver, Some(&one.packet), one.wire())
            });
        (datagrams, found)
    }

    /// Lets the receiver's packet protector authenticate and decrypt a datagram. Returns the plain
    /// datagram (`None` if the protector refuses or consumes it), and the verdict of the checker.
    pub(crate) fn open(
        &mut self,
        now: Instant,
        date: WallTime,
        sealed: &Datagram,
    ) -> (Option<Datagram>, checkers::Result) {
        let is_multicast = usize::from(sealed.via == Via::Group && self.has_multicast);
        let socket = match sealed.to {
            Party::Node(_) if sealed.address.port() == PEER_PORT => PEERS + is_multicast,
            Party::Node(_) | Party::Aggregator(_) => is_multicast,
            _ => 0,
        };
        let machine = self
            .machines
            .get_mut(&sealed.to)
            .expect("a process that receives has a protector");
        let time = machine.time(date);
        let mut bytes = sealed.wire().to_vec();
        let (id, protector) = &mut machine.protectors[0];
        let unknown_keys = protector.counters().packets_refused_unknown_key;
        let Some(range) = protector.open(time, socket, sealed.from, &mut bytes) else {
            let lacks_key = protector.counters().packets_refused_unknown_key > unknown_keys
                && !sealed.is_corrupt;
            return (
                None,
                if lacks_key {
                    self.checker.lacks_key(*id, sealed.wire())
                } else {
                    Ok(())
                },
            );
        };
        let packet = Bytes::from(bytes).slice(range);
        let what = describe(now, Party::Raw, sealed.to, sealed.via, &packet).what;
        (
            Some(Datagram {
                what,
                packet,
                sealed: None,
                ..*sealed
            }),
            self.checker.passed(*id, sealed.from, sealed.wire()),
        )
    }

    /// Returns the next message of a protector to another: its destination, the packet, and the
    /// verdict of the checker. The protector sends it from the port at which the last datagram has
    /// arrived.
    pub(super) fn poll_control(
        &mut self,
        party: Party,
        date: WallTime,
    ) -> Option<(Address, Bytes, checkers::Result)> {
        let machine = self.machines.get_mut(&party)?;
        let now = machine.time(date);
        let (id, protector) = machine
            .protectors
            .first_mut()
            .filter(|(_, protector)| protector.has_control())?;
        let (_, to, packet) = protector.poll_control(Batch {
            now,
            random: self.rng.random(),
        })?;
        self.checker.addressed(&packet, to);
        let found = self.checker.sealed(*id, now, None, None, &packet);
        Some((to, packet, found))
    }
}

impl Machine {
    /// Returns the time that the protectors read when the machine's time of day is `date`.
    fn time(&self, date: WallTime) -> WallTime {
        date.saturating_add_signed(self.clock_error)
    }
}

impl Outbound for Datagram {
    fn route(&self) -> (usize, Address) {
        (
            if self.from.port() == PEER_PORT {
                PEERS
            } else {
                REQUESTS
            },
            self.address,
        )
    }

    fn packet(&self) -> &Bytes {
        &self.packet
    }

    fn set_sealed(&mut self, sealed: Bytes) {
        self.sealed = Some(Box::new(sealed));
    }
}

fn is_same(one: &[u8], other: &[u8]) -> bool {
    std::ptr::eq(one, other)
}

fn client_keys(secrets: &ClusterSecrets, number: usize, first_operator: usize) -> ClientKeys {
    if number.is_multiple_of(2) || number >= first_operator {
        secrets.owner()
    } else {
        secrets.client(ClientKey::OWNER + number as u32, ClientKey::WRITE, 0)
    }
}
