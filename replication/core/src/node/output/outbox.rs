//! The outbox: everything that leaves a node. It holds the outputs that wait for the driver,
//! encodes messages and replies into them, and keeps the counters.
//!
//! Every other part of the node may write here. The outbox knows no other part: it is told the
//! addresses of the members, the cluster and the packet length whenever they change.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use r2p2::message::{MessageHead, write_packets};
use r2p2::server::write_response;
use r2p2::wire::{BASE_PACKET_MAX, Extensions, Header, MessageType, Policy};
use r2p2::{Address, Digest};

use super::admin_request::AdminRequest;
use super::counters::Counters;
use super::work::{Destination, Output, StopReason};
use crate::applier::Work;
use crate::config::{Mode, NodeConfig};
use crate::id::{ClusterId, GroupId, MemberId, NodeId, Term};
use crate::message::{Envelope, Message};
use crate::snapshot::SnapshotStoreWork;

/// Outputs of a node in the order in which the driver must carry them out.
#[derive(Debug)]
pub(crate) struct Outbox {
    outputs: VecDeque<Output>,
    counters: Counters,
    is_stopped: bool,
    /// The address at which each node receives the messages of other nodes.
    routes: BTreeMap<NodeId, Address>,
    /// Address of the aggregator; always `None` in a mode that uses none.
    aggregator: Option<Address>,
    mode: Mode,
    group: GroupId,
    me: MemberId,
    /// The cluster of this node, as far as it is known.
    cluster: ClusterId,
    boot_id: u64,
    process: u32,
    /// Number of the last journal batch that this node has stored. Every message to other nodes
    /// carries it.
    stored: u64,
    /// Maximum UDP payload between nodes, in bytes.
    packet_max: usize,
    /// Key for the keyed hash that authenticates each Append sent through the aggregator, so that
    /// the aggregator cannot alter it. `None` if the cluster has no keys.
    digest_key: Option<r2p2::DigestKey>,
    /// R2P2 request id of the last message to other nodes.
    rid: u16,
    /// Whether all work for the applier is dropped, because the replica's state has diverged or is
    /// lost.
    withholds_work: bool,
    /// Whether this node drops work that only sends packets to a client and has no log entry, such
    /// as retransmitting a reply. It does so while its replicated state is not yet verified.
    withholds_replies: bool,
}

impl Outbox {
    /// Creates an empty outbox that knows no addresses of nodes yet.
    pub(crate) fn new(config: &NodeConfig) -> Self {
        Self {
            outputs: VecDeque::new(),
            counters: Counters::default(),
            is_stopped: false,
            routes: BTreeMap::new(),
            aggregator: config
                .aggregator
                .filter(|_| config.mode == Mode::HovercraftPlusPlus),
            mode: config.mode,
            group: config.group,
            me: config.me,
            cluster: ClusterId::UNKNOWN,
            boot_id: config.boot_id,
            process: config.process(),
            stored: 0,
            packet_max: config.limits.packet_max,
            digest_key: config.has_keys().then_some(config.digest_key),
            rid: 0,
            withholds_work: false,
            withholds_replies: false,
        }
    }

    /// The counters of the node since its start.
    pub(crate) fn counters(&self) -> &Counters {
        &self.counters
    }

    /// The counters of the node, to count an event.
    pub(crate) fn counters_mut(&mut self) -> &mut Counters {
        &mut self.counters
    }

    /// Whether the node has stopped, and ignores all inputs.
    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// The address of each node to which this node can send.
    pub(crate) fn routes(&self) -> &BTreeMap<NodeId, Address> {
        &self.routes
    }

    /// Replaces the addresses of the nodes, because the members have changed or moved.
    pub(crate) fn set_routes(&mut self, routes: &BTreeMap<NodeId, Address>) {
        self.routes.clone_from(routes);
    }

    /// Address of the aggregator, if the group has one.
    pub(crate) fn aggregator(&self) -> Option<Address> {
        self.aggregator
    }

    /// Sets the address of the aggregator. Modes without an aggregator ignore it.
    pub(crate) fn set_aggregator(&mut self, at: Option<Address>) {
        self.aggregator = at.filter(|_| self.mode == Mode::HovercraftPlusPlus);
    }

    /// Maximum UDP payload of a datagram to other nodes, in bytes.
    pub(crate) fn packet_max(&self) -> usize {
        self.packet_max
    }

    /// Sets the maximum UDP payload of later datagrams to other nodes, in bytes.
    pub(crate) fn set_packet_max(&mut self, packet_max: usize) {
        self.packet_max = packet_max;
    }

    /// Returns the cluster of this node, as far as it is known.
    pub(crate) fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Sets the cluster id that all later messages and replies carry.
    pub(crate) fn set_cluster(&mut self, cluster: ClusterId) {
        self.cluster = cluster;
    }

    /// Sets the number of the last stored journal batch, which all later messages to other nodes
    /// carry.
    pub(crate) fn set_stored(&mut self, number: u64) {
        self.stored = number;
    }

    /// Removes and returns the next output.
    pub(crate) fn pop(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Appends an output to the queue for the driver.
    pub(crate) fn push(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    /// Stops the node: drops all waiting outputs, and tells the driver the reason.
    pub(crate) fn stop(&mut self, reason: StopReason) {
        self.is_stopped = true;
        self.outputs.clear();
        self.push(Output::Stop(reason));
    }

    /// Queues `work` for the applier, which executes committed entries. The work is dropped while
    /// the node suspends execution, for example because its state has diverged.
    #[inline(always)]
    pub(crate) fn apply(&mut self, work: Work) {
        if !(guard!("work-for-diverged-state", self.withholds_work)
            || guard!(
                "reply-from-unverified-replay",
                self.withholds_replies && work.is_optional()
            ))
        {
            self.push(Output::Apply(work));
        }
    }

    /// Whether [`Self::apply`] drops any work at present.
    pub(crate) fn is_withholding(&self) -> bool {
        self.withholds_work || self.withholds_replies
    }

    /// Sets whether committed entries and other work for the state machine are dropped instead of
    /// executed. This is used when this replica's state has diverged from the others. Clients then
    /// retransmit, and get their replies from another node.
    pub(crate) fn withhold_work(&mut self, withholds: bool) {
        self.withholds_work = withholds;
    }

    /// Sets whether this node drops work that answers clients outside the log, such as reads served
    /// from its local state. After a restart, the node must drop such work until its state has been
    /// verified. The affected clients retransmit their requests.
    pub(crate) fn withhold_replies(&mut self, withholds: bool) {
        self.withholds_replies = withholds;
    }

    /// Gives work to the snapshot store.
    pub(crate) fn snapshot_store(&mut self, work: SnapshotStoreWork) {
        self.push(Output::SnapshotStore(work));
    }

    /// Sends a message to one node. If its address is unknown, the message is counted and dropped.
    pub(crate) fn send(&mut self, to: NodeId, term: Term, message: &Message) {
        match self.routes.get(&to) {
            Some(&at) => self.send_to(Destination::Peer { node: to, at }, term, message),
            None => self.counters.peer_messages_without_address += 1,
        }
    }

    /// Sends a message to the aggregator, if the group has one.
    pub(crate) fn send_to_aggregator(&mut self, term: Term, message: &Message) {
        if let Some(at) = self.aggregator {
            self.send_to(Destination::Aggregator { at }, term, message);
        }
    }

    /// Sends a message to an explicit destination: the group, or an address that need not belong to
    /// a member.
    pub(crate) fn send_to(&mut self, to: Destination, term: Term, message: &Message) {
        self.write(to, term, message, self.packet_max);
    }

    /// Sends `message` as a single datagram, without splitting it, however long it is. The Raft
    /// term in its header is 0.
    pub(crate) fn send_whole(&mut self, to: Destination, message: &Message) {
        self.write(to, 0, message, usize::MAX);
    }

    fn write(&mut self, to: Destination, term: Term, message: &Message, packet_max: usize) {
        let envelope = Envelope {
            group: self.group,
            from: self.me,
            cluster: self.cluster,
            boot_id: self.boot_id,
            term,
            stored: self.stored,
            process: self.process,
        };
        self.rid = self.rid.wrapping_add(1);
        let key = self
            .digest_key
            .filter(|_| matches!(message, Message::Append(append) if append.arm != 0));
        let mut extensions = Extensions {
            digest: key.map(|_| Digest(0)),
            ..Extensions::default()
        };
        let header_len = extensions.header_len();
        let mut packet = message.emit_behind(header_len, &envelope);
        extensions.digest = key.map(|key| r2p2::digest(&key, None, &packet[header_len..]));
        let kind = MessageType::RaftMessage;
        let policy = Policy::Fixed;
        let rid = self.rid;
        let outputs = &mut self.outputs;
        if packet.len() <= packet_max {
            Header {
                kind,
                policy,
                first: true,
                last: true,
                rid,
                order: 1,
                extensions,
            }
            .emit(&mut packet);
            return outputs.push_back(Output::Peers {
                to,
                packet: packet.into(),
            });
        }
        let head = MessageHead {
            kind,
            policy,
            rid,
            extensions,
        };
        let written = write_packets(&head, &packet[header_len..], packet_max, &mut |packet| {
            outputs.push_back(Output::Peers { to, packet });
        });
        verify!(
            written.is_ok(),
            "limits keep internal messages below the maximum R2P2 message"
        );
    }

    /// Sends a datagram to a client, gateway or router.
    pub(crate) fn send_to_client(&mut self, to: Address, packet: Bytes) {
        self.push(Output::Client { to, packet });
    }

    /// Answers the request `rid` of a client.
    pub(crate) fn respond(&mut self, to: Address, rid: u16, extensions: Extensions, body: &[u8]) {
        let cluster = self.cluster.is_complete().then_some(self.cluster.0);
        let extensions = Extensions {
            cluster,
            ..extensions
        };
        let written = write_response(rid, extensions, body, BASE_PACKET_MAX, &mut |packet| {
            self.outputs.push_back(Output::Client { to, packet });
        });
        verify!(written.is_ok(), "the node itself writes only short replies");
    }

    /// Answers a request about the node or its group.
    pub(crate) fn respond_to_admin(&mut self, request: &AdminRequest, epoch: u64, body: &[u8]) {
        let to = request.from;
        let packet_max = self.packet_max.min(BASE_PACKET_MAX);
        request.respond(epoch, body, packet_max, &mut |packet| {
            self.outputs.push_back(Output::Client { to, packet })
        });
    }

    /// Checks that an `Output::Stop` is queued only if the node has stopped, and that it is then
    /// the first output in the queue.
    pub(crate) fn check(&self) -> Result<(), String> {
        let stop = self
            .outputs
            .iter()
            .position(|output| matches!(output, Output::Stop(_)));
        invariant!(
            stop.is_none() || self.is_stopped && stop == Some(0),
            "output {stop:?} tells the driver to stop"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    #[test]
    fn a_stop_drops_all_outputs_that_wait() {
        let mut parts = Parts::new(|_| {});
        parts.out.send(NodeId(2), 1, &Message::TimeoutNow);
        parts.out.stop(StopReason::HasExecuted { index: 1 });
        assert!(matches!(parts.outputs()[..], [Output::Stop(_)]));
    }

    #[test]
    fn a_message_to_a_node_without_an_address_is_counted_and_dropped() {
        let mut parts = Parts::new(|_| {});
        (3..=4).for_each(|to| parts.out.send(NodeId(to), 1, &Message::TimeoutNow));
        assert_eq!(parts.sent(), [(To::Member(3), Message::TimeoutNow)]);
        assert_eq!(parts.out.counters().peer_messages_without_address, 1);
    }

    #[test]
    fn only_the_mode_with_an_aggregator_sends_to_one() {
        for (mode, sent) in [(Mode::Hovercraft, 0), (Mode::HovercraftPlusPlus, 1)] {
            let mut parts = Parts::new(|config| config.mode = mode);
            parts.out.set_aggregator(Some(address(6000)));
            parts.out.send_to_aggregator(1, &Message::TimeoutNow);
            assert_eq!(parts.sent().len(), sent);
        }
    }

    #[test]
    fn a_message_one_byte_past_the_packet_length_is_split_but_a_probe_never() {
        let mut parts = Parts::new(|_| {});
        let message = Message::Probe(600);
        parts.out.set_packet_max(512);
        parts.out.send_whole(Destination::Group, &message);
        let [Output::Peers { packet, .. }] = &parts.outputs()[..] else {
            panic!("the probe is split")
        };
        for (packet_max, packets) in [(packet.len(), 1), (packet.len() - 1, 2)] {
            parts.out.set_packet_max(packet_max);
            parts.out.send_to(Destination::Group, 0, &message);
            assert_eq!(parts.outputs().len(), packets);
        }
    }

    #[test]
    fn check_finds_a_stop_that_has_not_stopped_the_node() {
        let mut out = Parts::new(|_| {}).out;
        assert_eq!(out.check(), Ok(()));
        out.push(Output::Stop(StopReason::HasExecuted { index: 1 }));
        assert_broken(out.check(), "tells the driver to stop");
    }
}
