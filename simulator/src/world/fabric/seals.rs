//! Simulates the key files and the packet protectors that authenticate and encrypt datagrams. See
//! docs/internals/protocol/keys.md.
//!
//! Each node has a real [`PacketProtector`] for its network thread. Half the time, it has a second
//! protector for its apply thread. Operators and even-numbered clients hold the cluster's key file,
//! while other clients have their own keys, named `client-1`, `client-3` and so on.
//! [`WorldConfig::client_keys`] overrides that.
//!
//! A run is normally too short for a protector's salts to be renewed or to expire. The simulator
//! therefore adds an offset to the time of day that protectors see, and shifts the offset to skip
//! ahead.

use std::collections::BTreeMap;

use bytes::Bytes;
use hovercraft_core::Addresses;
use hovercraft_core::client::{Endpoint, KeyChange};
use hovercraft_multicast::message::{MEMBERS_MAX, is_for_aggregator, may_come_from_aggregator};
use r2p2::server::Via;
use r2p2::wire::{ClientKey, KeyEpochs};
use r2p2::{Address, Instant};
use r2p2_seal::{
    AggregatedMessages, Batch, ClientKeys, ClusterSecrets, Outbound, PacketProtector,
    ProtectorConfig, ProtectorCounters, Rotation, Secret, SocketRole, WallTime, client_number,
};
use rand::RngExt;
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

/// A node's request socket. The next index is its multicast counterpart.
const REQUEST_SOCKET: usize = 0;
/// A node's peer socket. The next index is its multicast counterpart.
const PEER_SOCKET: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Thread {
    /// The receiving thread, and the only one in processes other than nodes.
    Network,
    Apply,
}

/// The key files and packet protectors of all machines.
#[derive(Debug)]
pub struct Seals {
    secrets: ClusterSecrets,
    rotation_steps: u32,
    original_secrets: ClusterSecrets,
    machines: BTreeMap<Party, Machine>,
    rng: SmallRng,
    has_multicast: bool,
    window_max: Option<u64>,
    salt_packets_max: Option<u32>,
    first_operator: usize,
    frontend: Option<Address>,
    outbox: Vec<Datagram>,
    checker: SealedPackets,
    retired_counters: CounterTotals,
}

#[derive(Debug, Default)]
struct Machine {
    /// The source of this machine's key file, or `None` for the original.
    file: Option<ClusterSecrets>,
    file_rotation_steps: u32,
    loaded_rotation_steps: u32,
    /// Microseconds added to the time that protectors see.
    clock_error: i64,
    /// The latest process's protectors, starting with the network thread's.
    protectors: Vec<Protector>,
    /// The key number that this machine's client seals requests with.
    client_key: u64,
    key_change: Option<KeyChange>,
    /// The name in this client's key file, if it was given another one.
    client_name: Option<String>,
    /// This client's entry in [`WorldConfig::client_keys`].
    configured_key: Option<(u64, u8)>,
}

#[derive(Debug)]
struct Protector {
    id: ProtectorId,
    core: PacketProtector,
}

pub(super) struct ControlPacket {
    pub(super) to: Address,
    pub(super) packet: Bytes,
    pub(super) verdict: checkers::Result,
}

impl Seals {
    pub(super) fn new(world: &WorldConfig) -> Self {
        let mut rng = stream(world.seed, "seals", 0);
        let first = ClusterSecrets::generate(|| Secret::new(rng.random()));
        let mut machines = BTreeMap::new();
        for (number, key) in world.client_keys.iter().enumerate() {
            let machine = Machine {
                configured_key: Some(*key),
                ..Machine::default()
            };
            machines.insert(Party::Client(number), machine);
        }

        Self {
            secrets: first.clone(),
            rotation_steps: 0,
            original_secrets: first,
            machines,
            rng,
            first_operator: world.clients - world.operators,
            has_multicast: !world.unicast,
            window_max: world.seal_window_max,
            salt_packets_max: world.salt_packets_max,
            frontend: if world.has_forwarder() {
                Some(gateway_address())
            } else {
                None
            },
            outbox: Vec::new(),
            checker: SealedPackets::default(),
            retired_counters: CounterTotals::new(),
        }
    }

    /// The operator's key file.
    pub fn secrets(&self) -> &ClusterSecrets {
        &self.secrets
    }

    /// Rotates the operator's key file by one step. Machines get it from
    /// [`ClusterMut::install_keys`](crate::world::ClusterMut::install_keys).
    ///
    /// Fails with the expected step if `step` is out of order.
    pub fn rotate(&mut self, step: Rotation) -> Result<(), Rotation> {
        self.secrets
            .rotate(step, || Secret::new(self.rng.random()))?;
        self.rotation_steps += 1;
        Ok(())
    }

    /// Whether the party's latest process read the current key file.
    pub fn has_current_keys(&self, party: Party) -> bool {
        self.machines
            .get(&party)
            .is_some_and(|machine| machine.loaded_rotation_steps == self.rotation_steps)
    }

    /// Issues a client's next key files under `name`.
    pub fn rename_client(&mut self, client: usize, name: &str) {
        self.machines
            .entry(Party::Client(client))
            .or_default()
            .client_name = Some(name.to_owned());
    }

    /// The epochs that a node accepts if it starts with its current key file.
    pub(crate) fn client_epochs(&self, node: u16) -> KeyEpochs {
        self.machines
            .get(&Party::Node(node))
            .and_then(|machine| machine.file.as_ref())
            .unwrap_or(&self.original_secrets)
            .client_epochs()
    }

    /// Reverts a machine to the original key file.
    pub fn revert_keys(&mut self, party: Party) {
        let machine = self.machines.entry(party).or_default();
        machine.file = None;
        machine.file_rotation_steps = 0;
    }

    /// Shifts the clock that a machine's protectors see.
    pub fn shift_clock(&mut self, party: Party, micros: i64) {
        self.machines.entry(party).or_default().clock_error += micros;
    }

    /// The counters of the latest process's network-thread protector.
    pub fn counters(&self, party: Party) -> Option<&ProtectorCounters> {
        let protector = self.machines.get(&party)?.protectors.first()?;
        Some(protector.core.counters())
    }

    pub(crate) fn add_counters(&self, totals: &mut CounterTotals) {
        for (name, count) in &self.retired_counters {
            *totals.entry(name).or_default() += count;
        }
        for machine in self.machines.values() {
            for protector in &machine.protectors {
                add_protector(totals, protector.core.counters());
            }
        }
    }

    pub(crate) fn copy_keys(&mut self, party: Party) {
        let machine = self.machines.entry(party).or_default();
        machine.file = Some(self.secrets.clone());
        machine.file_rotation_steps = self.rotation_steps;
    }

    pub(crate) fn begin_key_change(&mut self, client: usize) {
        self.machines
            .entry(Party::Client(client))
            .or_default()
            .key_change
            .get_or_insert_default();
    }

    /// Replaces a party's protectors, using its current key file. `addresses` is set only for a
    /// running node.
    pub(crate) fn start_protectors(
        &mut self,
        party: Party,
        addresses: Option<Addresses>,
        date: WallTime,
    ) {
        let machine = self.machines.entry(party).or_default();
        let secrets = machine.file.as_ref().unwrap_or(&self.original_secrets);
        let now = machine.protector_time(date);

        for protector in machine.protectors.drain(..) {
            add_protector(&mut self.retired_counters, protector.core.counters());
        }

        // A node's apply thread may have its own protector.
        let threads = match addresses {
            Some(_) => self.rng.random_range(1..=2),
            None => 1,
        };
        for _ in 0..threads {
            let mut base = ProtectorConfig::new(Secret::new(self.rng.random()), now);
            base.window_max = self.window_max.unwrap_or(base.window_max);
            base.salt_packets_max = self.salt_packets_max.unwrap_or(base.salt_packets_max);

            let config = match (party, addresses) {
                (_, Some(addresses)) => {
                    let requests = SocketRole {
                        address: addresses.requests,
                        answers: REQUEST_SOCKET,
                    };
                    let peers = SocketRole {
                        address: addresses.peers,
                        answers: PEER_SOCKET,
                    };
                    secrets.protector(base, vec![requests, requests, peers, peers], AGGREGATED)
                }
                (Party::Client(number), None) => {
                    let keys = machine.client_keys(secrets, number, self.first_operator);
                    machine.client_key = keys.request.name.number;
                    keys.protector(base, self.frontend)
                }
                // During startup, a node queries the members like an operator.
                (Party::Node(_), None) => secrets.owner().protector(base, self.frontend),
                (Party::Aggregator(_), None) => {
                    let socket = SocketRole {
                        address: aggregator_address(),
                        answers: 0,
                    };
                    secrets
                        .aggregator()
                        .protector(base, vec![socket; 2], AGGREGATED)
                }
                _ => secrets.gateway().protector(base, gateway_address()),
            };
            let mut core = PacketProtector::new(config);
            if let Some(network_thread) = machine.protectors.first() {
                core = core.sending_for(&network_thread.core);
            }
            if let Party::Aggregator(_) = party {
                core.set_audience(1, MEMBERS_MAX + 1);
            }

            let id = self.checker.add_protector(party, now);
            self.checker
                .set_rotation_steps(id, machine.file_rotation_steps);
            machine.protectors.push(Protector { id, core });
        }

        machine.loaded_rotation_steps = machine.file_rotation_steps;
    }

    /// Switches a client to its new key once its in-flight operations allow. Returns the local time
    /// at which to call this again.
    pub(crate) fn poll_key_change(
        &mut self,
        number: usize,
        client: &mut Endpoint,
        now: Instant,
        date: WallTime,
    ) -> Instant {
        let Some(machine) = self.machines.get_mut(&Party::Client(number)) else {
            return Instant::FAR_FUTURE;
        };
        let Some(mut change) = machine.key_change else {
            return Instant::FAR_FUTURE;
        };

        let secrets = machine.file.as_ref().unwrap_or(&self.original_secrets);
        let keys = machine.client_keys(secrets, number, self.first_operator);
        let is_same_key = keys.request.name.number == machine.client_key;
        if !is_same_key && !change.poll_drained(now, client, false) {
            machine.key_change = Some(change);
            return change.next_deadline();
        }

        machine.key_change = None;
        client.end_key_change(is_same_key);
        self.start_protectors(Party::Client(number), None, date);
        Instant::FAR_FUTURE
    }

    pub(crate) fn set_addresses(&mut self, id: u16, addresses: Addresses) {
        if let Some(protector) = self.protector_of(id) {
            protector.set_addresses(REQUEST_SOCKET, [addresses.requests]);
            protector.set_addresses(REQUEST_SOCKET + 1, [addresses.requests]);
            protector.set_addresses(PEER_SOCKET, [addresses.peers]);
        }
    }

    /// Tells a node's protector how many receivers its multicasts have.
    pub(crate) fn set_member_count(&mut self, id: u16, count: usize) {
        if let Some(protector) = self.protector_of(id) {
            protector.set_audience(REQUEST_SOCKET + 1, count);
            // An aggregator may be listening too.
            protector.set_audience(PEER_SOCKET + 1, count + 1);
        }
    }

    fn protector_of(&mut self, node: u16) -> Option<&mut PacketProtector> {
        let machine = self.machines.get_mut(&Party::Node(node))?;
        Some(&mut machine.protectors.first_mut()?.core)
    }

    pub(super) fn queue(&mut self, datagram: Datagram) {
        self.outbox.push(datagram);
    }

    /// Seals the queued datagrams, and returns them with the checker's verdict.
    pub(super) fn seal(
        &mut self,
        party: Party,
        thread: Thread,
        date: WallTime,
    ) -> (Vec<Datagram>, checkers::Result) {
        let mut datagrams = std::mem::take(&mut self.outbox);
        if datagrams.is_empty() {
            return (datagrams, Ok(()));
        }
        let Some(machine) = self.machines.get_mut(&party) else {
            return (datagrams, Ok(()));
        };

        let batch = Batch {
            now: machine.protector_time(date),
            random: self.rng.random(),
        };
        let protector = match thread {
            Thread::Network => machine.protectors.first_mut(),
            Thread::Apply => machine.protectors.last_mut(),
        };
        let Protector { id, core } = protector.expect("a process that sends has a protector");
        core.seal_all(batch, &mut datagrams);

        // Check each distinct ciphertext once. Skip requests that a gateway or router forwards,
        // since those keep their clients' seals.
        let verdict = datagrams
            .chunk_by(|a, b| is_same_buffer(a.wire(), b.wire()))
            .filter(|copies| party != Party::Gateway || copies[0].kind != "request")
            .try_for_each(|copies| {
                let first = &copies[0];
                let receiver = match copies {
                    [only] if !only.is_multicast() => Some(only.to),
                    _ => None,
                };
                self.checker
                    .record_destination(first.wire(), first.destination);
                self.checker.check_sealed(
                    *id,
                    batch.now,
                    receiver,
                    Some(&first.packet),
                    first.wire(),
                )
            });
        (datagrams, verdict)
    }

    /// Unseals a datagram with its receiver's protector.
    ///
    /// Returns the plaintext, unless the protector rejects or consumes the datagram.
    pub(crate) fn open(
        &mut self,
        now: Instant,
        date: WallTime,
        sealed: &Datagram,
    ) -> (Option<Datagram>, checkers::Result) {
        let is_multicast = sealed.via == Via::Group && self.has_multicast;
        let multicast_offset = if is_multicast { 1 } else { 0 };
        let socket = match sealed.to {
            Party::Node(_) if sealed.destination.port() == PEER_PORT => {
                PEER_SOCKET + multicast_offset
            }
            Party::Node(_) | Party::Aggregator(_) => REQUEST_SOCKET + multicast_offset,
            _ => 0,
        };
        let machine = self
            .machines
            .get_mut(&sealed.to)
            .expect("a process that receives has a protector");
        let time = machine.protector_time(date);

        let mut bytes = sealed.wire().to_vec();
        let Protector { id, core } = &mut machine.protectors[0];
        let unknown_keys_before = core.counters().packets_refused_unknown_key;
        let Some(range) = core.open(time, socket, sealed.source, &mut bytes) else {
            let is_key_unknown = core.counters().packets_refused_unknown_key > unknown_keys_before;
            if is_key_unknown && !sealed.is_corrupt {
                return (None, self.checker.check_unknown_key(*id, sealed.wire()));
            }
            return (None, Ok(()));
        };

        let packet = Bytes::from(bytes).slice(range);
        let opened = Datagram {
            kind: describe(now, Party::Raw, sealed.to, sealed.via, &packet).what,
            packet,
            sealed: None,
            ..*sealed
        };
        let verdict = self
            .checker
            .check_accepted(*id, sealed.source, sealed.wire());
        (Some(opened), verdict)
    }

    /// Takes the next control packet, such as a challenge, from a party's protector.
    ///
    /// The packet must be sent from the port on which the last datagram arrived.
    pub(super) fn poll_control(&mut self, party: Party, date: WallTime) -> Option<ControlPacket> {
        let machine = self.machines.get_mut(&party)?;
        let now = machine.protector_time(date);
        let Protector { id, core } = machine.protectors.first_mut()?;
        if !core.has_control() {
            return None;
        }

        let (_, to, packet) = core.poll_control(Batch {
            now,
            random: self.rng.random(),
        })?;
        self.checker.record_destination(&packet, to);
        let verdict = self.checker.check_sealed(*id, now, None, None, &packet);
        Some(ControlPacket {
            to,
            packet,
            verdict,
        })
    }
}

impl Machine {
    fn client_keys(
        &self,
        secrets: &ClusterSecrets,
        number: usize,
        first_operator: usize,
    ) -> ClientKeys {
        if let Some((key, rights)) = self.configured_key {
            return secrets.client(key, rights, 0);
        }
        let key = match &self.client_name {
            Some(name) => client_number(name),
            None if number.is_multiple_of(2) || number >= first_operator => return secrets.owner(),
            None => client_number(&format!("client-{number}")),
        };
        secrets.client(key, ClientKey::WRITE, 0)
    }

    fn protector_time(&self, date: WallTime) -> WallTime {
        date.saturating_add_signed(self.clock_error)
    }
}

impl Outbound for Datagram {
    fn route(&self) -> (usize, Address) {
        let socket = match self.source.port() {
            PEER_PORT => PEER_SOCKET,
            _ => REQUEST_SOCKET,
        };
        (socket, self.destination)
    }

    fn packet(&self) -> &Bytes {
        &self.packet
    }

    fn set_sealed(&mut self, sealed: Bytes) {
        self.sealed = Some(Box::new(sealed));
    }
}

fn is_same_buffer(one: &[u8], other: &[u8]) -> bool {
    std::ptr::eq(one, other)
}
