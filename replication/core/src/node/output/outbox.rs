//! Encodes messages and queues outputs for the driver. The outbox depends on no other part, so
//! routes, the cluster id and the packet size are pushed to it.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use r2p2::message::{MessageHead, write_packets};
use r2p2::server::write_response;
use r2p2::wire::{
    BASE_PACKET_MAX, Extensions, Header, MessageType, Notice, Policy, write_in_progress,
};
use r2p2::{Address, Digest};

use super::admin_request::AdminRequest;
use super::counters::Counters;
use super::work::{Destination, Output, StopReason};
use crate::applier::Inspection;
use crate::applier::Work;
use crate::config::{Mode, NodeConfig};
use crate::id::{ClusterId, GroupId, MemberId, NodeId, Term};
use crate::log::entry::RequestHead;
use crate::message::{Envelope, Message};
use crate::service::data::DataQuery;
use crate::snapshot::{SnapshotRequest, SnapshotStoreWork};

#[derive(Debug)]
pub(crate) struct Outbox {
    outputs: VecDeque<Output>,
    counters: Counters,
    is_stopped: bool,
    routes: BTreeMap<NodeId, Address>,
    /// Always `None` in modes without an aggregator.
    aggregator: Option<Address>,
    mode: Mode,
    group: GroupId,
    me: MemberId,
    cluster: ClusterId,
    boot_id: u64,
    process: u32,
    /// Last stored WAL batch, included in every peer message.
    stored_batch: u64,
    /// Maximum UDP payload between nodes, in bytes.
    packet_max: usize,
    /// Authenticates Appends relayed by the aggregator, so it can't alter them. `None` without
    /// cluster keys.
    digest_key: Option<r2p2::DigestKey>,
    last_rid: u16,
    /// Set while the replica's state is diverged or lost.
    is_withholding_work: bool,
    /// Set while the replica's state is unverified.
    is_withholding_replies: bool,
    /// Set while the log doesn't name our build, with the same effect.
    is_build_unlogged: bool,
    dispute_role: DisputeRole,
}

/// The node that answers clients while the replicas dispute their state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DisputeRole {
    /// There is no dispute.
    None,
    /// We lead, and answer every request ourselves.
    Answering,
    /// We leave all replies to the leader.
    Silent,
}

impl Outbox {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        let aggregator = match config.mode {
            Mode::HovercraftPlusPlus => config.aggregator,
            _ => None,
        };

        Self {
            outputs: VecDeque::new(),
            counters: Counters::default(),
            is_stopped: false,
            routes: BTreeMap::new(),
            aggregator,
            mode: config.mode,
            group: config.group,
            me: config.me,
            cluster: ClusterId::UNKNOWN,
            boot_id: config.boot_id,
            process: config.process(),
            stored_batch: 0,
            packet_max: config.limits.packet_max,
            digest_key: config.has_keys().then_some(config.digest_key),
            last_rid: 0,
            is_withholding_work: false,
            is_withholding_replies: false,
            is_build_unlogged: false,
            dispute_role: DisputeRole::None,
        }
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.counters
    }

    pub(crate) fn counters_mut(&mut self) -> &mut Counters {
        &mut self.counters
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    pub(crate) fn routes(&self) -> &BTreeMap<NodeId, Address> {
        &self.routes
    }

    pub(crate) fn set_routes(&mut self, routes: &BTreeMap<NodeId, Address>) {
        self.routes.clone_from(routes);
    }

    pub(crate) fn aggregator(&self) -> Option<Address> {
        self.aggregator
    }

    pub(crate) fn set_aggregator(&mut self, address: Option<Address>) {
        if self.mode == Mode::HovercraftPlusPlus {
            self.aggregator = address;
        }
    }

    pub(crate) fn packet_max(&self) -> usize {
        self.packet_max
    }

    pub(crate) fn set_packet_max(&mut self, packet_max: usize) {
        self.packet_max = packet_max;
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.cluster
    }

    pub(crate) fn set_cluster(&mut self, cluster: ClusterId) {
        self.cluster = cluster;
    }

    pub(crate) fn set_stored_batch(&mut self, number: u64) {
        self.stored_batch = number;
    }

    pub(crate) fn pop(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    #[inline(always)]
    pub(crate) fn push(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    pub(crate) fn stop(&mut self, reason: StopReason) {
        self.is_stopped = true;
        self.outputs.clear();
        self.push(Output::Stop(reason));
    }

    #[inline(always)]
    pub(crate) fn apply(&mut self, work: Work) {
        if guard!("work-for-diverged-state", self.is_withholding_work) {
            return;
        }
        if guard!(
            "reply-from-unverified-replay",
            (self.is_withholding_replies | self.is_build_unlogged) && work.is_optional()
        ) {
            return;
        }
        if self.dispute_role == DisputeRole::Silent && work.is_optional() {
            return;
        }
        self.push(Output::Apply(work));
    }

    /// The only work that the applier still gets for a diverged state.
    pub(crate) fn set_aside(&mut self, wanted: SnapshotRequest) {
        self.push(Output::Apply(Work::SetAside(wanted)));
    }

    #[inline]
    pub(crate) fn dispute_role(&self) -> DisputeRole {
        self.dispute_role
    }

    #[inline]
    pub(crate) fn set_dispute_role(&mut self, role: DisputeRole) {
        self.dispute_role = role;
    }

    pub(crate) fn is_withholding(&self) -> bool {
        self.is_withholding_work
            || self.is_withholding_replies
            || self.dispute_role == DisputeRole::Silent
            || self.is_build_unlogged
    }

    /// Sets whether to drop all applier work. Clients retransmit and get replies from another node.
    pub(crate) fn withhold_work(&mut self, withholds: bool) {
        self.is_withholding_work = withholds;
    }

    /// Sets whether to drop work that answers clients outside the log, such as direct reads and
    /// resent replies. Clients retransmit.
    pub(crate) fn withhold_replies(&mut self, withholds: bool) {
        self.is_withholding_replies = withholds;
    }

    /// Like [`withhold_replies`](Self::withhold_replies), for as long as our build isn't logged.
    pub(crate) fn withhold_for_build(&mut self, withholds: bool) {
        self.is_build_unlogged = withholds;
    }

    pub(crate) fn snapshot_store(&mut self, work: SnapshotStoreWork) {
        self.push(Output::SnapshotStore(work));
    }

    pub(crate) fn send(&mut self, to: NodeId, term: Term, message: &Message) {
        match self.routes.get(&to) {
            Some(&at) => self.send_to(Destination::Peer { node: to, at }, term, message),
            None => self.counters.peer_messages_without_address += 1,
        }
    }

    pub(crate) fn send_to_aggregator(&mut self, term: Term, message: &Message) {
        if let Some(at) = self.aggregator {
            self.send_to(Destination::Aggregator { at }, term, message);
        }
    }

    pub(crate) fn send_to(&mut self, to: Destination, term: Term, message: &Message) {
        self.encode_and_queue(to, term, message, self.packet_max);
    }

    /// Sends `message` with term 0 as a single datagram, regardless of its size.
    pub(crate) fn send_unfragmented(&mut self, to: Destination, message: &Message) {
        self.encode_and_queue(to, 0, message, usize::MAX);
    }

    /// Encodes `message` and queues it as one or more datagrams of at most `packet_max` bytes.
    fn encode_and_queue(
        &mut self,
        to: Destination,
        term: Term,
        message: &Message,
        packet_max: usize,
    ) {
        let envelope = Envelope {
            group: self.group,
            from: self.me,
            cluster: self.cluster,
            boot_id: self.boot_id,
            term,
            stored: self.stored_batch,
            process: self.process,
        };
        self.last_rid = self.last_rid.wrapping_add(1);

        // The digest affects the header length, so reserve space for it before encoding.
        let key = match message {
            Message::Append(append) if append.arm != 0 => self.digest_key,
            _ => None,
        };
        let mut extensions = Extensions {
            digest: key.map(|_| Digest(0)),
            ..Extensions::default()
        };
        let header_len = extensions.header_len();
        let mut packet = message.emit_with_headroom(header_len, &envelope);
        extensions.digest = key.map(|key| r2p2::digest(&key, None, &packet[header_len..]));

        if packet.len() <= packet_max {
            let header = Header {
                kind: MessageType::RaftMessage,
                policy: Policy::Fixed,
                first: true,
                last: true,
                rid: self.last_rid,
                order: 1,
                extensions,
            };
            header.emit(&mut packet);
            self.outputs.push_back(Output::Peers {
                to,
                packet: packet.into(),
            });
            return;
        }

        let head = MessageHead {
            kind: MessageType::RaftMessage,
            policy: Policy::Fixed,
            rid: self.last_rid,
            extensions,
        };
        let written = write_packets(&head, &packet[header_len..], packet_max, &mut |packet| {
            self.outputs.push_back(Output::Peers { to, packet });
        });
        verify!(
            written.is_ok(),
            "limits keep internal messages below the maximum R2P2 message"
        );
    }

    pub(crate) fn send_to_client(&mut self, to: Address, packet: Bytes) {
        self.push(Output::Client { to, packet });
    }

    /// Tells a client that its `read` is in progress on this node.
    pub(crate) fn send_in_progress(&mut self, read: &RequestHead, notice: Notice) {
        let extensions = Extensions {
            cluster: self.cluster.is_complete().then_some(self.cluster.0),
            ..read.reply_extensions()
        };
        self.counters_mut().in_progress_sent += 1;
        self.send_to_client(read.client, write_in_progress(read.rid, extensions, notice));
    }

    /// Returns the applier's work that the driver has yet to poll.
    pub(crate) fn queued_work(&self) -> impl Iterator<Item = &Work> {
        self.outputs.iter().filter_map(|output| match output {
            Output::Apply(work) => Some(work),
            _ => None,
        })
    }

    /// Queues a reply from the node itself, tagged with the cluster id if that is known.
    pub(crate) fn respond(&mut self, to: Address, rid: u16, extensions: Extensions, body: &[u8]) {
        let cluster = self.cluster.is_complete().then_some(self.cluster.0);
        let extensions = Extensions {
            cluster,
            ..extensions
        };

        let written = write_response(rid, extensions, body, BASE_PACKET_MAX, &mut |packet| {
            self.outputs.push_back(Output::Client { to, packet });
        });
        verify!(
            written.is_ok(),
            "the node's own replies fit in an R2P2 message"
        );
    }

    pub(crate) fn respond_to_admin(&mut self, request: &AdminRequest, epoch: u64, body: &[u8]) {
        let to = request.from;
        let packet_max = self.packet_max.min(BASE_PACKET_MAX);
        request.respond(epoch, body, packet_max, &mut |packet| {
            self.outputs.push_back(Output::Client { to, packet })
        });
    }

    /// Leaves the reply to the applier, which has the data.
    pub(crate) fn inspect(&mut self, request: &AdminRequest, epoch: u64, query: DataQuery) {
        let reply_to = request.reply_to(epoch, self.packet_max.min(BASE_PACKET_MAX));
        self.apply(Work::Inspect(Box::new(Inspection { query, reply_to })));
    }

    /// Checks that an `Output::Stop` is queued only after stopping, and ahead of any other output.
    pub(crate) fn check(&self) -> Result<(), String> {
        let stop = self
            .outputs
            .iter()
            .position(|output| matches!(output, Output::Stop(_)));
        invariant!(
            stop.is_none() || (self.is_stopped && stop == Some(0)),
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
        for to in 3..=4 {
            parts.out.send(NodeId(to), 1, &Message::TimeoutNow);
        }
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
        parts.out.send_unfragmented(Destination::Group, &message);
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
