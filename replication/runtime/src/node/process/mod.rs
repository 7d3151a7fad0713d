//! All that a node has once for each process, however many groups the process hosts: keys, sockets,
//! addresses, the journal, and the threads that serve them.
//!
//! Nothing here calls a group or its core. A group borrows the [`Process`] to send and to persist.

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
use r2p2::wire::Mark;
use r2p2::{Address, DigestKey, Instant};
use r2p2_seal::{ProtectorConfig, Secret};
use r2p2_udp::datapath::{ReceiveBatch, TransmitBatch, Wake};
use r2p2_udp::{Clock, Provider, Waker};

pub(super) use network_changes::NetworkChange;
pub(super) use sockets::{REQUESTS, ReplySender};
pub use sockets::{Sockets, open as open_sockets, protectors};
pub use waiting::WaitingSockets;

use arrivals::Arrivals;
use disk::Disk;
use network_changes::NetworkChanges;
use sockets::{GROUP_REQUESTS, PEER_GROUP, PEERS};
use vitals::Vitals;
use watch::{Hello, Watch};

use super::error::{RunError, StartError};
use crate::metrics::{LoopCounters, of_part};
use crate::storage::{Activity, DiskStorage};

/// Maximum number of datagrams read from one client socket before the node reads its other sockets.
/// It exceeds [`PEER_BUDGET`] because the node must read request bodies before it reports them as
/// missing (docs/internals/protocol/normal-case.md#acknowledgement).
const CLIENT_BUDGET: usize = 512;
/// Maximum number of datagrams read from one peer socket before the other sockets have their turn.
const PEER_BUDGET: usize = 256;

/// Returns the names and values of counters that a node adds to each of its status reports.
pub type ExtraCounters = Box<dyn Fn() -> Vec<(String, u64)> + Send>;

/// The keys and the open sockets of a process that is starting.
pub struct Endpoint {
    entry: NodeEntry,
    /// The keys from the cluster's key file. `None` if the configuration is insecure.
    keys: Option<Keys>,
    sockets: Sockets,
    /// The multicast sockets, which must be attached to their groups again when their network
    /// interface changes.
    attached: Vec<Attachment>,
    /// Configuration for encrypting the replies that the apply thread sends to clients. It is kept
    /// here until it is handed to that thread.
    replies_protector: Option<ProtectorConfig>,
}

impl Endpoint {
    /// Loads the keys, and opens the sockets at the addresses of `entry`.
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
                "insecure = true: nothing is authenticated or encrypted, so every process that can \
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
            attached,
            replies_protector,
        })
    }

    /// The clock of the process. All its threads measure time from the same start.
    pub fn clock(&self) -> Clock {
        self.sockets.clock()
    }

    /// Name of the datapath in use.
    pub fn datapath(&self) -> &'static str {
        self.sockets.name()
    }

    /// Returns a handle with which another thread ends a wait of the network thread.
    pub fn waker(&self) -> Waker {
        self.sockets.waker()
    }

    /// The secrets with which members prove their membership on TCP connections.
    fn secrets(&self) -> Vec<Secret> {
        self.keys
            .as_ref()
            .map(Keys::connections)
            .unwrap_or_default()
    }

    /// The key of the digests that identify requests.
    pub(super) fn digest_key(&self) -> DigestKey {
        self.keys.as_ref().map(Keys::digest_key).unwrap_or_default()
    }

    /// Returns the sender through which the thread that executes requests replies to clients. The
    /// encryption state for replies moves into it, so there can be only one such sender.
    pub(super) fn take_replies(&mut self, config: &ClusterConfig) -> ReplySender {
        self.sockets
            .answers(config, &self.entry, self.replies_protector.take())
    }
}

/// Which sockets may still have unread datagrams, because [`Process::receive`] has reached its
/// limit for one call.
#[derive(Clone, Copy)]
pub(super) struct Unread {
    pub(super) from_clients: bool,
    pub(super) from_peers: bool,
}

/// The sockets, the journal and the helper threads of a running process.
pub(super) struct Process {
    /// Detects when the processes of other members end. It is declared before the sockets, because
    /// its thread uses their wake-up descriptor until it is dropped.
    watch: Watch,
    sockets: Sockets,
    /// Writes the journal of a durable node.
    disk: Option<Disk>,
    network_changes: NetworkChanges,
    vitals: Vitals,
    arrivals: Arrivals,
    clock: Clock,
    from_clients: ReceiveBatch,
    from_peers: ReceiveBatch,
    /// Queued heartbeats and votes, which are sent before the datagrams in `to_peers`.
    urgent: TransmitBatch,
    to_peers: TransmitBatch,
    to_clients: TransmitBatch,
    has_news: bool,
    counters: LoopCounters,
    process_counters: ExtraCounters,
}

impl Process {
    /// Starts the helper threads of a node's process. The process introduces itself to the other
    /// members with its member id `me` and with `boot_id`, the random id of its copy of the data.
    /// Only a durable node has a `journal` (its WAL) and `tables`.
    pub(super) fn start(
        endpoint: Endpoint,
        config: &ClusterConfig,
        me: MemberId,
        boot_id: u64,
        journal: Option<DiskStorage>,
        tables: Option<Arc<Activity>>,
        process_counters: ExtraCounters,
    ) -> Result<Self, StartError> {
        let secrets = endpoint.secrets();
        let clock = endpoint.clock();
        let node = me.node();
        let Endpoint {
            entry,
            sockets,
            attached,
            ..
        } = endpoint;
        let directory = journal
            .is_some()
            .then(|| config.node_dir(node))
            .transpose()?;
        let network_changes =
            NetworkChanges::spawn(config, entry, attached).map_err(StartError::Thread)?;
        let disk =
            journal.map(|journal| Disk::spawn(journal, sockets.waker(), node, config.realtime));
        let disk = disk.transpose().map_err(StartError::Thread)?;
        let vitals = Vitals::spawn(directory.zip(tables)).map_err(StartError::Thread)?;
        let hello = Hello {
            group: GroupId(config.group),
            member: me,
            boot_id,
        };
        let local = entry.local(entry.peers);
        let watch = Watch::spawn(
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
            arrivals: Arrivals::default(),
            clock,
            from_clients: ReceiveBatch::new(),
            from_peers: ReceiveBatch::new(),
            urgent: TransmitBatch::new(),
            to_peers: TransmitBatch::new(),
            to_clients: TransmitBatch::new(),
            has_news: true,
            counters: LoopCounters::default(),
            process_counters,
        })
    }

    /// Reads the clock of the process.
    pub(super) fn now(&self) -> Instant {
        self.clock.now()
    }

    /// Returns the time at which the last [`Process::receive`] read its datagrams.
    pub(super) fn received_at(&self) -> Instant {
        self.from_clients
            .read_at()
            .or(self.from_peers.read_at())
            .unwrap_or_else(|| self.now())
    }

    /// Whether other threads may have queued events for the network thread. Those threads wake the
    /// network thread for each event, so the result is `false` if it was last woken by a datagram.
    pub(super) fn has_news(&self) -> bool {
        self.has_news
    }

    /// Returns the members whose processes have ended since the last call, each with its boot id,
    /// the random id of its copy of the data.
    pub(super) fn ended_peers(&self) -> Vec<(MemberId, u64)> {
        if self.has_news {
            self.watch.ended().collect()
        } else {
            Vec::new()
        }
    }

    /// Reads datagrams at the start of an event loop iteration. The sockets for other nodes are
    /// read before those for clients. So a client request that arrived before an Append is read in
    /// the same call as that Append.
    ///
    /// Reads only the sockets that the last wait reported as readable, or all of them if
    /// `everything` is set. With `expects_appends`, a message from another node also makes it read
    /// the socket for multicast requests.
    pub(super) fn receive(
        &mut self,
        everything: bool,
        expects_appends: bool,
    ) -> Result<Unread, RunError> {
        self.counters.iterations += 1;
        let sockets = &mut self.sockets;
        let [peers, peer_group, group_requests, requests] =
            [PEERS, PEER_GROUP, GROUP_REQUESTS, REQUESTS].map(|socket| {
                sockets.has(socket) && (everything || sockets.datapath().readable(socket))
            });
        let mut has_more = |is_read: bool, socket, budget, batch: &mut ReceiveBatch| {
            Ok::<_, RunError>(
                is_read
                    && sockets
                        .receive(socket, budget, batch)
                        .map_err(RunError::Sockets)?
                        >= budget,
            )
        };
        let from_peers = has_more(peers, PEERS, PEER_BUDGET, &mut self.from_peers)?
            | has_more(peer_group, PEER_GROUP, PEER_BUDGET, &mut self.from_peers)?;
        // An Append may refer to a body that has arrived only after the wait.
        let group_requests = group_requests || expects_appends && !self.from_peers.is_empty();
        let from_clients =
            has_more(
                group_requests,
                GROUP_REQUESTS,
                CLIENT_BUDGET,
                &mut self.from_clients,
            )? | has_more(requests, REQUESTS, CLIENT_BUDGET, &mut self.from_clients)?;
        Ok(Unread {
            from_clients,
            from_peers,
        })
    }

    /// The datagrams of clients that the last [`Process::receive`] has read.
    pub(super) fn client_datagrams(&self) -> &ReceiveBatch {
        &self.from_clients
    }

    /// The datagrams of other nodes that the last [`Process::receive`] has read.
    pub(super) fn peer_datagrams(&self) -> &ReceiveBatch {
        &self.from_peers
    }

    /// Queues a datagram for another node or the aggregator; [`Process::transmit`] sends it. Urgent
    /// datagrams, such as heartbeats and votes, are sent before the others.
    pub(super) fn send_to_peer(&mut self, to: Address, packet: Bytes, is_urgent: bool) {
        let batch = if is_urgent {
            &mut self.urgent
        } else {
            &mut self.to_peers
        };
        batch.push(PEERS, to, packet);
    }

    /// Queues one copy of a datagram for each address, until [`Process::transmit`].
    pub(super) fn send_to_peers(&mut self, to: &[Address], packet: Bytes, is_urgent: bool) {
        let batch = if is_urgent {
            &mut self.urgent
        } else {
            &mut self.to_peers
        };
        batch.push_many(PEERS, to, packet);
    }

    /// The queue of datagrams for clients. They leave through the socket [`REQUESTS`].
    pub(super) fn answers(&mut self) -> &mut TransmitBatch {
        &mut self.to_clients
    }

    /// Sends the queued datagrams: first the urgent ones, then the others for nodes, then those for
    /// clients. Replies to clients carry `load`, the node's congestion signal.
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

    /// Ends a loop iteration, and discards the datagrams that were read in it.
    ///
    /// Blocks until a datagram arrives, another thread wakes this one, or `deadline` has come.
    /// Without a deadline, only finds out which sockets are readable.
    ///
    /// With `can_bodies_wait`, client requests sent to all nodes do not end the wait.
    pub(super) fn wait(
        &mut self,
        deadline: Option<Instant>,
        can_bodies_wait: bool,
    ) -> Result<(), RunError> {
        self.counters.sleeps += u64::from(deadline.is_some());
        // The datapath may have lent their memory, and needs it for the next datagrams.
        self.from_peers.clear();
        self.from_clients.clear();
        self.sockets.defer(GROUP_REQUESTS, can_bodies_wait);
        let wake = self
            .sockets
            .wait(Some(deadline.unwrap_or(Instant::ZERO)))
            .map_err(RunError::Sockets)?;
        self.has_news = deadline.is_none() || wake != Wake::Readable;
        Ok(())
    }

    /// Hands a batch to the journal, if the node has one.
    pub(super) fn persist(&mut self, batch: Persist) {
        if let Some(disk) = &mut self.disk {
            disk.push(batch);
        }
    }

    /// Returns the free space and the size of the disk, if they were measured since the last call.
    pub(super) fn take_disk_space(&mut self) -> Option<hovercraft_core::storage::DiskSpace> {
        self.vitals.take_disk_space()
    }

    /// Returns the number of the last batch that the journal has persisted, if it has changed since
    /// the last call.
    pub(super) fn take_persisted(&mut self) -> Result<Option<u64>, StorageError> {
        self.disk.as_mut().map_or(Ok(None), Disk::progress)
    }

    /// Sets the group's members. This node watches their processes for exits, and tells its packet
    /// protector how many nodes receive the multicast.
    pub(super) fn set_members(&mut self, members: &Membership) {
        self.watch.set_members(members);
        self.sockets.set_members(members.members.len());
    }

    /// Whether it is time to call [`Process::take_network_changes`].
    pub(super) fn is_network_check_due(&self, now: Instant) -> bool {
        self.network_changes.is_due(now)
    }

    /// Returns the changes of host names and routes since the last call. From now on, the names and
    /// routes of `members` are watched. While the node `misses_a_member`, names are looked up more
    /// often.
    pub(super) fn take_network_changes(
        &mut self,
        now: Instant,
        (me, members): (MemberId, &Membership),
        misses_a_member: bool,
    ) -> Vec<NetworkChange> {
        self.network_changes
            .take(now, (me, members), misses_a_member, &mut self.sockets)
    }

    /// Warns about addresses at which nothing arrives. `bodies_fetched` is the number of requests
    /// that the node had to fetch from other nodes so far, or `None` while it knows no leader.
    pub(super) fn report_silent_addresses(
        &mut self,
        now: Instant,
        bodies_fetched: Option<u64>,
        is_leader: bool,
    ) {
        self.arrivals
            .report(now, &self.sockets, bodies_fetched, is_leader);
    }

    /// Returns the names and values of the counters of the process, for a status report.
    pub(super) fn counters(&mut self, now: Instant) -> Vec<(String, u64)> {
        let mut counters: Vec<_> = of_part("runtime", self.counters.iter()).collect();
        counters.extend(self.sockets.counters());
        counters.extend(self.disk.iter().flat_map(Disk::counters));
        counters.extend(self.watch.counters());
        counters.extend(self.vitals.counters(now));
        counters.extend((self.process_counters)());
        counters
    }

    /// Returns the durations of the journal's syncs, if the node has a journal.
    pub(super) fn sync_durations(&self) -> Option<Histogram> {
        self.disk.as_ref().map(Disk::sync_durations)
    }

    /// Waits until the journal has written all batches.
    pub(super) fn finish(&mut self) -> Result<(), RunError> {
        self.disk.as_mut().map_or(Ok(()), Disk::finish)
    }
}
