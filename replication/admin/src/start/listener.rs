//! Serves the sockets of a node that has no identity yet.
//!
//! A node gets its identity from the cluster's membership, but the node's configuration may not
//! list any current member to ask. The listener therefore also requests the membership from any
//! peer that it hears from. It trusts a reply if that reply lists this node at the node's own
//! address.

use std::fmt;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::admin::{
    AdminCommand, AdminMessage, AdminReply, COMMAND_LEN_MAX, Founders, Query, RefusalReason,
    provisional_cluster_id,
};
use hovercraft_core::client::Endpoint;
use hovercraft_core::id::{ClusterId, Incarnation, MemberId, NodeId};
use hovercraft_core::membership::{MEMBERS_MAX, UNCLAIMED};
use hovercraft_core::message::{Envelope, MembersQuery, Message};
use hovercraft_core::node::{AdminRequest, StatusReport};
use hovercraft_core::storage::Identity;
use prost::Message as _;
use r2p2::client::Completion;
use r2p2::message::{MessageHead, write_packets};
use r2p2::server::{Datagram, Server, ServerConfig, ServerEvent, Via};
use r2p2::wire::{BASE_PACKET_MAX, Extensions, Header, MessageType, Packet, Policy};
use r2p2::{Address, Instant};

use super::config::StartConfig;
use super::host::{Host, Socket};
use super::refusal::WaitReason;
use crate::BoxFuture;
use crate::operator::Transport;

/// Why a node can't start from its data directory. Only an empty one allows `cluster init`.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum DataState {
    Empty,
    /// The node will run on this store unless it finds a leader, so a recovery could use it.
    Stale,
    Superseded,
    Damaged(String),
}

impl fmt::Display for DataState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Empty => f.write_str("it has no data"),
            Self::Stale => f.write_str("its store is stale"),
            Self::Superseded => f.write_str("its data belongs to an earlier incarnation"),
            Self::Damaged(what) => {
                write!(f, "its data is damaged ({what}) but has been left in place")
            }
        }
    }
}

/// A [`Transport`] that also serves the node's sockets while the operator waits.
pub(super) struct Listener<'a> {
    config: &'a StartConfig,
    host: &'a mut dyn Host,
    server: Server,
    data: DataState,
    /// Why the node is waiting, with advice. `None` until an attempt fails.
    reason: Option<String>,
    /// A node with data has replied at some point.
    has_heard_data: bool,
    /// A node with data replied to the current or previous join attempt.
    hears_data: bool,
    initial_identity: Option<Identity>,
    member_addresses: Vec<Address>,
    /// Whether to ask the next peer that we hear from for the membership.
    should_query_peer: bool,
    /// Peers whose membership excludes this node. They aren't asked while any other peer is heard.
    unrelated_peers: Vec<Address>,
}

impl<'a> Listener<'a> {
    pub(super) fn new(config: &'a StartConfig, host: &'a mut dyn Host) -> Self {
        let mut server = ServerConfig::default();
        server.reassembly.message_max = COMMAND_LEN_MAX;
        Self {
            config,
            host,
            server: Server::new(server),
            data: DataState::Empty,
            reason: None,
            has_heard_data: false,
            hears_data: false,
            initial_identity: None,
            member_addresses: Vec::new(),
            should_query_peer: false,
            unrelated_peers: Vec::new(),
        }
    }

    pub(super) fn host(&mut self) -> &mut dyn Host {
        self.host
    }

    pub(super) fn set_data_state(&mut self, data: DataState) {
        self.data = data;
    }

    /// Records a reply from a node with data, which proves that a cluster exists.
    pub(super) fn record_data_heard(&mut self) {
        self.has_heard_data = true;
        self.hears_data = true;
    }

    pub(super) fn take_initial_identity(&mut self) -> Option<Identity> {
        self.initial_identity.take()
    }

    /// Asks the next peer that contacts this node for the members.
    pub(super) fn query_next_peer(&mut self) {
        self.should_query_peer = true;
    }

    pub(super) fn has_new_members(&self) -> bool {
        !self.member_addresses.is_empty()
    }

    pub(super) fn take_members(&mut self) -> Vec<Address> {
        std::mem::take(&mut self.member_addresses)
    }

    /// Whether nothing suggests that this node's cluster exists yet.
    pub(super) fn may_be_new(&self) -> bool {
        !self.has_heard_data && self.data == DataState::Empty && !self.config.join
    }

    /// Records why the last join attempt failed, and logs the reason if it changed.
    pub(super) fn set_wait_reason(&mut self, wait: &WaitReason) {
        let is_silent = matches!(wait, WaitReason::NoNode);
        let advice = if !is_silent {
            ""
        } else if self.may_be_new() {
            ". If this cluster has never run, create it with `hovercraft cluster init`. Otherwise \
             start the nodes that have its data, or see `hovercraft cluster recover --help` if \
             there are none"
        } else {
            ". Check the logs of the other nodes and start any that are down. If they report no \
             fault, check the addresses and the key file. If no node has data, see `hovercraft \
             cluster recover --help`"
        };

        if self.should_query_peer {
            // No other peer has been heard during this attempt. These may only have lagged, as a
            // restarted node does until it learns what is committed.
            self.unrelated_peers.clear();
        }
        self.should_query_peer = is_silent;
        if is_silent {
            self.hears_data = false;
        }

        let reason = format!("{}, and {wait}{advice}", self.data);
        if self.reason.as_ref() != Some(&reason) {
            tracing::warn!(
                node = %self.config.node,
                "the node is waiting to join a cluster: {reason}"
            );
            self.reason = Some(reason);
        }
    }

    fn reason(&self) -> String {
        self.reason
            .clone()
            .unwrap_or_else(|| format!("{}, and it is looking for its cluster", self.data))
    }

    /// Answers admin requests and ignores all others.
    fn handle_request(&mut self, from: Address, packet: &[u8]) {
        let now = self.host.now();
        self.server.handle_timeout(now);

        let mut datagram = Datagram::parse(packet);
        if let Some(ServerEvent::Request(request)) =
            self.server
                .handle_datagram(now, Via::Unicast, from, &mut datagram)
            && request.extensions.admin
        {
            let request = AdminRequest::new(request);
            let reply = match request.decode() {
                Ok(message) => self.reply_to(message),
                Err(refusal) => refusal.encode(),
            };
            request.respond(0, &reply, BASE_PACKET_MAX, &mut |packet| {
                self.host.send(Socket::Requests, from, packet)
            });
        }

        // Only the admin reply above is sent.
        while self.server.poll_transmit().is_some() {}
    }

    /// Answers a status query or `cluster init`, and refuses any other message.
    fn reply_to(&mut self, message: AdminMessage) -> Bytes {
        match message {
            AdminMessage::Query(Query::Status) => self.status().encode_to_vec().into(),
            AdminMessage::Command(AdminCommand::Init(founders), _) => {
                match self.handle_init(&founders) {
                    Ok(()) => AdminReply::Accepted {
                        epoch: 1,
                        member: None,
                    }
                    .encode(),
                    Err(text) => AdminReply::refused(RefusalReason::Conflict, text).encode(),
                }
            }
            _ => {
                let node = self.config.node;
                let text = format!("{node} is waiting to join a cluster: {}", self.reason());
                AdminReply::refused(RefusalReason::Waiting, text).encode()
            }
        }
    }

    fn status(&self) -> StatusReport {
        let StartConfig {
            node,
            group,
            boot_id,
            ..
        } = *self.config;
        let service = self.config.versions.own();
        let flaw = self.config.versions.check_flawless().err();

        StatusReport {
            node: node.0.into(),
            group: group.0,
            role: StatusReport::WAITING.to_owned(),
            not_ready: Some(self.reason()),
            boot_id: (self.data == DataState::Empty).then_some(boot_id),
            is_stale: self.data == DataState::Stale,
            hears_data: self.hears_data,
            has_heard_data: self.has_heard_data,
            service: service.name().to_owned(),
            build_version: service.version(),
            build_fingerprint: service.fingerprint(),
            build_flaw: flaw.map(|flaw| flaw.to_string()),
            build_format: service.format().number().into(),
            ..self.config.status.clone()
        }
    }

    /// Makes this process an initial member, or returns the text of the refusal.
    fn handle_init(&mut self, founders: &Founders) -> Result<(), String> {
        let boot_ids = &founders.boot_ids().map_err(|error| error.to_string())?;
        let StartConfig {
            node,
            initial_membership: ref first,
            ..
        } = *self.config;

        if self.data != DataState::Empty {
            guard!("init-over-unusable-data");
            return Err(format!(
                "cannot create a cluster with {node}, because {}",
                self.data
            ));
        }
        if self.hears_data {
            guard!("init-beside-node-with-data");
            return Err(format!(
                "cannot create a cluster with {node}, because it is in contact with a node that \
                 already has data"
            ));
        }

        if let Err(flaw) = self.config.versions.check_flawless() {
            return Err(format!("cannot create a cluster with {node}: {flaw}"));
        }

        let Some(membership) = first.with_boot_ids(boot_ids) else {
            let nodes: Vec<String> = first.voters().map(|id| id.node().to_string()).collect();
            return Err(format!(
                "according to the configuration and options of {node}, the initial members are \
                 {}; run the command with the same configuration, and start these nodes without \
                 `join`",
                nodes.join(", ")
            ));
        };

        let identity = self
            .config
            .identity_in(provisional_cluster_id(boot_ids), &membership);
        let identity = identity.ok_or_else(|| {
            format!("{node} restarted while the command was running; run it again")
        })?;
        let assigned = self
            .initial_identity
            .get_or_insert_with(|| identity.clone());
        if *assigned != identity {
            return Err(format!(
                "another command has just created a cluster with {node}"
            ));
        }

        tracing::info!(%node, "an operator is creating a cluster with this node");
        Ok(())
    }

    /// Learns the members from a peer's message, or asks that peer for them.
    fn handle_message(&mut self, from: Address, packet: &Bytes) {
        let Some((sender, message)) = parse_peer_message(packet) else {
            return;
        };
        if sender.group != self.config.group {
            return;
        }
        if let Message::Members(members) = message {
            let local_address = self.host.addresses().peers;
            let lists_this_node = members
                .member_of(self.config.node)
                .is_some_and(|(_, member)| member.addresses.peers == local_address);
            if lists_this_node {
                self.member_addresses = members
                    .members
                    .values()
                    .map(|member| member.addresses.requests)
                    .collect();
                self.record_data_heard();
            } else if self.unrelated_peers.len() < MEMBERS_MAX {
                self.unrelated_peers.push(from);
            }
        } else if self.should_query_peer
            && sender.from.node() != NodeId::NONE
            && !self.unrelated_peers.contains(&from)
        {
            self.should_query_peer = false;
            self.ask_for_members(from);
        }
    }

    fn ask_for_members(&mut self, to: Address) {
        // No member has this incarnation, so the receiver treats us as an unknown peer.
        let from = MemberId::new(self.config.node, Incarnation(u32::MAX));
        let envelope = Envelope {
            group: self.config.group,
            from,
            cluster: ClusterId::UNKNOWN,
            boot_id: UNCLAIMED,
            term: 0,
            stored: 0,
            process: 0,
        };
        let body = Message::MembersQuery(MembersQuery {
            starts: Default::default(),
        })
        .emit(&envelope);

        let head = MessageHead {
            kind: MessageType::RaftMessage,
            policy: Policy::Fixed,
            rid: 0,
            extensions: Extensions::default(),
        };
        let written = write_packets(&head, &body, BASE_PACKET_MAX, &mut |packet| {
            self.host.send(Socket::Peers, to, packet)
        });
        verify!(written.is_ok(), "a membership query is small");
    }
}

fn parse_peer_message(bytes: &Bytes) -> Option<(Envelope, Message)> {
    let packet = Packet::new_checked(bytes).ok()?;
    if !packet.is_first() || !packet.is_last() {
        return None;
    }
    if Header::parse(&packet).ok()?.kind != MessageType::RaftMessage {
        return None;
    }
    Message::parse(&bytes.slice_ref(packet.payload())).ok()
}

impl Transport for Listener<'_> {
    fn now(&self) -> Instant {
        self.host.now()
    }

    fn lend_endpoint(&mut self, call: &mut dyn FnMut(&mut Endpoint, Instant)) {
        self.host.lend_endpoint(call);
    }

    /// Waits for completions and then serves the node's sockets.
    ///
    /// Fails with `Interrupted` once `cluster init` has assigned an identity or the node must stop.
    fn completions(&mut self, timeout: Duration) -> BoxFuture<'_, io::Result<Vec<Completion>>> {
        Box::pin(async move {
            let is_interrupted =
                |this: &Self| this.initial_identity.is_some() || this.host.is_stopping();
            let completions = if is_interrupted(self) {
                Vec::new()
            } else {
                self.host.completions(timeout).await?
            };

            while let Some((socket, from, packet)) = self.host.receive() {
                match socket {
                    Socket::Requests => self.handle_request(from, &packet),
                    Socket::Peers => self.handle_message(from, &packet),
                }
            }

            if self.host.take_status_request() {
                let status = self.status();
                self.host.answer_status(&status);
            }

            if is_interrupted(self) {
                Err(io::ErrorKind::Interrupted.into())
            } else {
                Ok(completions)
            }
        })
    }
}
