//! The per-process parts of a node: keys, sockets, addresses, the WAL and their threads.
//!
//! Nothing here calls into a group. Groups borrow the [`Process`] to send and persist.

mod arrivals;
mod disk;
mod network_changes;
mod sockets;
mod vitals;
mod waiting;
mod watch;

use std::sync::Arc;

use bytes::Bytes;
use hovercraft_config::keys::Keys;
use hovercraft_config::{ClusterConfig, NodeEntry};
use hovercraft_core::id::{GroupId, MemberId};
use hovercraft_core::membership::Membership;
use hovercraft_core::node::Histogram;
use hovercraft_core::storage::{Persist, StorageError};
use hovercraft_multicast::fan_out::Attachment;
use r2p2::wire::{KeyEpochs, Mark};
use r2p2::{Address, DigestKey, Instant};
use r2p2_seal::{ProtectorConfig, Secret};
use r2p2_udp::datapath::{ReceiveBatch, TransmitBatch, Wake};
use r2p2_udp::{Clock, Provider, Waker};

pub(super) use network_changes::NetworkChange;
pub(super) use sockets::{REQUESTS, ReplySender};
pub use sockets::{Sockets, open as open_sockets, protectors};
pub use waiting::WaitingSockets;
pub(super) use watch::PeerProcess;

use arrivals::SilenceDetector;
use disk::Disk;
use network_changes::NetworkChanges;
use sockets::{GROUP_REQUESTS, PEER_GROUP, PEERS};
use vitals::Vitals;
use watch::{ExitWatcher, Hello};

use super::error::{RunError, StartError};
use crate::metrics::{LoopCounters, with_prefix};
use crate::storage::{Activity, DiskStorage};

/// Datagrams read from a client socket per turn. Larger than [`PEER_BUDGET`], so that bodies are
/// read before they would be reported missing.
const CLIENT_BUDGET: usize = 512;
const PEER_BUDGET: usize = 256;

/// Supplies extra counters for a node's status reports.
pub type ExtraCounters = Box<dyn Fn() -> Vec<(String, u64)> + Send>;

/// The keys and open sockets of a starting process.
pub struct Endpoint {
    entry: NodeEntry,
    /// `None` with `insecure = true`.
    keys: Option<Keys>,
    sockets: Sockets,
    /// Multicast sockets, which must rejoin their groups when the interface changes.
    attachments: Vec<Attachment>,
    replies_protector: Option<ProtectorConfig>,
}

impl Endpoint {
    /// Loads the keys and binds the addresses of `entry`.
    pub fn open(
        config: &ClusterConfig,
        entry: NodeEntry,
        datapath: &Provider,
    ) -> Result<Self, StartError> {
        let clock = Clock::new();
        let keys = config.key_source().load()?;
        if keys.is_none() {
            tracing::warn!(
                node = %entry.node(),
                "insecure = true: nothing is authenticated or encrypted, so any process that can \
                 reach this node can read and change everything"
            );
        }

        let [protector, replies_protector] = match &keys {
            Some(keys) => protectors(config, &entry, keys)?.map(Some),
            None => [None, None],
        };
        let (sockets, attached) = open_sockets(config, &entry, datapath, clock, protector)?;
        Ok(Self {
            entry,
            keys,
            sockets,
            attachments: attached,
            replies_protector,
        })
    }

    /// Returns the clock that all threads of the process share.
    pub fn clock(&self) -> Clock {
        self.sockets.clock()
    }

    /// Returns the name of the datapath in use.
    pub fn datapath(&self) -> &'static str {
        self.sockets.datapath_name()
    }

    /// Returns a handle that wakes the network thread.
    pub fn waker(&self) -> Waker {
        self.sockets.waker()
    }

    fn connection_secrets(&self) -> Vec<Secret> {
        self.keys
            .as_ref()
            .map(Keys::connection_secrets)
            .unwrap_or_default()
    }

    pub(super) fn key_epochs(&self) -> KeyEpochs {
        self.keys
            .as_ref()
            .and_then(Keys::client_epochs)
            .unwrap_or(KeyEpochs::ALL)
    }

    pub(super) fn digest_key(&self) -> DigestKey {
        self.keys.as_ref().map(Keys::digest_key).unwrap_or_default()
    }

    /// Creates the apply thread's reply sender. There can be only one, since it takes the
    /// protector.
    pub(super) fn take_reply_sender(&mut self, config: &ClusterConfig) -> ReplySender {
        self.sockets
            .reply_sender(config, &self.entry, self.replies_protector.take())
    }
}

/// Which sockets exhausted their budget in [`Process::receive`], and may have more to read.
#[derive(Clone, Copy)]
pub(super) struct Unread {
    pub(super) from_clients: bool,
    pub(super) from_peers: bool,
}

pub(super) struct Process {
    /// Declared before `sockets`, because its thread uses their wakeup descriptor until dropped.
    watch: ExitWatcher,
    sockets: Sockets,
    disk: Option<Disk>,
    network_changes: NetworkChanges,
    vitals: Vitals,
    arrivals: SilenceDetector,
    clock: Clock,
    from_clients: ReceiveBatch,
    from_peers: ReceiveBatch,
    /// Heartbeats and votes, sent ahead of `to_peers`.
    urgent: TransmitBatch,
    to_peers: TransmitBatch,
    to_clients: TransmitBatch,
    has_events: bool,
    counters: LoopCounters,
    process_counters: ExtraCounters,
}

impl Process {
    /// Starts the helper threads. Only a durable node has a `wal` and `tables`.
    pub(super) fn start(
        endpoint: Endpoint,
        config: &ClusterConfig,
        me: MemberId,
        boot_id: u64,
        wal: Option<DiskStorage>,
        tables: Option<Arc<Activity>>,
        process_counters: ExtraCounters,
    ) -> Result<Self, StartError> {
        let secrets = endpoint.connection_secrets();
        let clock = endpoint.clock();
        let node = me.node();
        let Endpoint {
            entry,
            sockets,
            attachments: attached,
            ..
        } = endpoint;
        let directory = match &wal {
            Some(_) => Some(config.node_dir(node)?),
            None => None,
        };

        let network_changes =
            NetworkChanges::spawn(config, entry, attached).map_err(StartError::Thread)?;
        let disk = match wal {
            Some(wal) => Some(
                Disk::spawn(wal, sockets.waker(), node, config.realtime)
                    .map_err(StartError::Thread)?,
            ),
            None => None,
        };
        let vitals = Vitals::spawn(directory.zip(tables)).map_err(StartError::Thread)?;

        let hello = Hello {
            group: GroupId(config.group),
            member: me,
            boot_id,
        };
        let local = entry.bind_address(entry.peers);
        let watch = ExitWatcher::spawn(
            hello,
            secrets,
            entry.peers,
            local,
            clock,
            sockets.waker(),
            config.realtime,
        );

        Ok(Self {
            watch: watch.map_err(StartError::Thread)?,
            sockets,
            disk,
            network_changes,
            vitals,
            arrivals: SilenceDetector::default(),
            clock,
            from_clients: ReceiveBatch::new(),
            from_peers: ReceiveBatch::new(),
            urgent: TransmitBatch::new(),
            to_peers: TransmitBatch::new(),
            to_clients: TransmitBatch::new(),
            has_events: true,
            counters: LoopCounters::default(),
            process_counters,
        })
    }

    pub(super) fn now(&self) -> Instant {
        self.clock.now()
    }

    pub(super) fn received_at(&self) -> Instant {
        self.from_clients
            .read_at()
            .or(self.from_peers.read_at())
            .unwrap_or_else(|| self.now())
    }

    /// Whether other threads may have queued events. They wake the network thread for each one, so
    /// this is `false` if only a datagram ended the wait.
    pub(super) fn has_events(&self) -> bool {
        self.has_events
    }

    pub(super) fn take_exited_peers(&self) -> Vec<PeerProcess> {
        if self.has_events {
            self.watch.ended().collect()
        } else {
            Vec::new()
        }
    }

    /// Reads the readable sockets, or all of them if `read_all` is set.
    ///
    /// Peer sockets are read first, so a request that arrived before an Append is read in the same
    /// call. With `expects_appends`, any peer message also triggers a read of multicast requests.
    pub(super) fn receive(
        &mut self,
        read_all: bool,
        expects_appends: bool,
    ) -> Result<Unread, RunError> {
        self.counters.iterations += 1;
        let sockets = &mut self.sockets;
        let [
            read_peers,
            read_peer_group,
            read_group_requests,
            read_requests,
        ] = [PEERS, PEER_GROUP, GROUP_REQUESTS, REQUESTS]
            .map(|socket| sockets.has(socket) && (read_all || sockets.datapath().readable(socket)));

        // Returns whether the socket used up its budget.
        let mut read_if = |should_read: bool, socket, budget, batch: &mut ReceiveBatch| {
            if !should_read {
                return Ok(false);
            }
            let count = sockets
                .receive(socket, budget, batch)
                .map_err(RunError::Sockets)?;
            Ok::<_, RunError>(count >= budget)
        };

        let batch = &mut self.from_peers;
        let mut from_peers = read_if(read_peers, PEERS, PEER_BUDGET, batch)?;
        from_peers |= read_if(read_peer_group, PEER_GROUP, PEER_BUDGET, batch)?;

        // An Append may refer to a body that arrived only after the wait.
        let read_group_requests =
            read_group_requests || (expects_appends && !self.from_peers.is_empty());
        let batch = &mut self.from_clients;
        let mut from_clients = read_if(read_group_requests, GROUP_REQUESTS, CLIENT_BUDGET, batch)?;
        from_clients |= read_if(read_requests, REQUESTS, CLIENT_BUDGET, batch)?;
        Ok(Unread {
            from_clients,
            from_peers,
        })
    }

    pub(super) fn client_datagrams(&self) -> &ReceiveBatch {
        &self.from_clients
    }

    pub(super) fn peer_datagrams(&self) -> &ReceiveBatch {
        &self.from_peers
    }

    /// The batches may borrow memory that the datapath needs for the next datagrams.
    pub(super) fn release_datagrams(&mut self) {
        self.from_peers.clear();
        self.from_clients.clear();
    }

    /// Queues a datagram for a peer or the aggregator until [`Process::transmit`].
    pub(super) fn send_to_peer(&mut self, to: Address, packet: Bytes, is_urgent: bool) {
        let batch = if is_urgent {
            &mut self.urgent
        } else {
            &mut self.to_peers
        };
        batch.push(PEERS, to, packet);
    }

    pub(super) fn send_to_peers(&mut self, to: &[Address], packet: Bytes, is_urgent: bool) {
        let batch = if is_urgent {
            &mut self.urgent
        } else {
            &mut self.to_peers
        };
        batch.push_many(PEERS, to, packet);
    }

    pub(super) fn client_batch(&mut self) -> &mut TransmitBatch {
        &mut self.to_clients
    }

    /// Sends urgent datagrams, then other peer traffic, then replies marked with `load`.
    pub(super) fn transmit(&mut self, load: Mark) -> Result<(), RunError> {
        for (batch, is_urgent) in [(&mut self.urgent, true), (&mut self.to_peers, false)] {
            if !batch.is_empty() {
                self.sockets
                    .transmit_to_peers(batch, is_urgent)
                    .map_err(RunError::Sockets)?;
            }
        }

        if !self.to_clients.is_empty() {
            self.to_clients.stamp(self.clock.now(), load);
            self.sockets
                .transmit(&mut self.to_clients)
                .map_err(RunError::Sockets)?;
        }
        Ok(())
    }

    /// Ends a turn, and blocks until a datagram, a wakeup or `deadline`.
    ///
    /// Without a deadline, this only polls for readable sockets. With `can_bodies_wait`, multicast
    /// requests don't end the wait.
    pub(super) fn wait(
        &mut self,
        deadline: Option<Instant>,
        can_bodies_wait: bool,
    ) -> Result<(), RunError> {
        if deadline.is_some() {
            self.counters.sleeps += 1;
        }

        self.sockets.defer(GROUP_REQUESTS, can_bodies_wait);

        let wake = self
            .sockets
            .wait(Some(deadline.unwrap_or(Instant::ZERO)))
            .map_err(RunError::Sockets)?;
        self.has_events = deadline.is_none() || wake != Wake::Readable;
        Ok(())
    }

    pub(super) fn count_takeover(&mut self) {
        self.counters.takeovers += 1;
    }

    pub(super) fn persist(&mut self, batch: Persist) {
        if let Some(disk) = &mut self.disk {
            disk.push(batch);
        }
    }

    pub(super) fn take_disk_space(&mut self) -> Option<hovercraft_core::storage::DiskSpace> {
        self.vitals.take_disk_space()
    }

    /// Returns the last persisted batch number, if it changed since the last call.
    pub(super) fn take_persisted(&mut self) -> Result<Option<u64>, StorageError> {
        self.disk.as_mut().map_or(Ok(None), Disk::take_persisted)
    }

    /// Watches these members for exits, and tells the protector how many receive our multicast.
    pub(super) fn set_members(&mut self, members: &Membership) {
        self.watch.set_members(members);
        self.sockets.set_members(members.members.len());
    }

    pub(super) fn is_network_check_due(&self, now: Instant) -> bool {
        self.network_changes.is_due(now)
    }

    pub(super) fn take_network_changes(
        &mut self,
        now: Instant,
        me: MemberId,
        members: &Membership,
        has_unreachable_member: bool,
    ) -> Vec<NetworkChange> {
        self.network_changes
            .take(now, me, members, has_unreachable_member, &mut self.sockets)
    }

    pub(super) fn report_silent_addresses(
        &mut self,
        now: Instant,
        bodies_fetched: Option<u64>,
        is_leader: bool,
        is_ready: bool,
    ) {
        self.arrivals
            .warn_if_silent(now, &self.sockets, bodies_fetched, is_leader, is_ready);
    }

    pub(super) fn counters(&mut self, now: Instant) -> Vec<(String, u64)> {
        let mut counters: Vec<_> = with_prefix("runtime", self.counters.iter()).collect();
        counters.extend(self.sockets.counters());
        counters.extend(self.disk.iter().flat_map(Disk::counters));
        counters.extend(self.watch.counters());
        counters.extend(self.vitals.counters(now));
        counters.extend((self.process_counters)());
        counters
    }

    pub(super) fn sync_durations(&self) -> Option<Histogram> {
        self.disk.as_ref().map(Disk::sync_durations)
    }

    pub(super) fn finish(&mut self) -> Result<(), RunError> {
        self.disk.as_mut().map_or(Ok(()), Disk::finish)
    }
}
