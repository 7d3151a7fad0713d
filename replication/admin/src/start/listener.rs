//! The sockets of a node that has no identity yet, and so is no member of a cluster.
//!
//! Such a node reports its status, accepts the command `cluster init`, and refuses all other
//! commands with the reason why it waits. It ignores the requests of clients.
//!
//! Its configuration may list none of the current members. So it also asks any node whose messages
//! reach it for the membership, and trusts a reply that lists this node at its own address.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::admin::{
    AdminCommand, AdminMessage, AdminReply, COMMAND_LEN_MAX, Founders, Query, RefusalReason,
    cluster_of,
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
use super::refusal::Wait;
use crate::BoxFuture;
use crate::operator::Transport;

/// The transport of the admin client (`Operator`) with which a starting node joins its cluster.
/// While that client waits, the transport answers requests on the node's own sockets. It interrupts
/// the client once the node has got its identity as a member, or must stop.
pub(super) struct Listener<'a> {
    config: &'a StartConfig,
    host: &'a mut dyn Host,
    server: Server,
    /// Why the node cannot use the data that it has, as a clause such as "its store is stale".
    /// `None` if it has no data.
    unusable_data: Option<String>,
    /// Why the node waits, and what to do; `None` until the first attempt has failed.
    reason: Option<String>,
    /// Whether this starting process has ever had a reply from a node that already stores the
    /// cluster's data.
    has_heard_data: bool,
    /// Whether a node that has the cluster's data has answered this node's current or previous
    /// attempt to join.
    hears_data: bool,
    /// The identity that `cluster init` has given to this process.
    initial_identity: Option<Identity>,
    /// The `requests` addresses of the members, as another node has reported them.
    members: Vec<Address>,
    /// Whether this starting node asks for the membership when it next receives a message from
    /// another node. The query goes to the sender of that message.
    may_ask: bool,
    /// Addresses of nodes whose membership does not include this node. They are not asked again.
    strangers: Vec<Address>,
}

impl<'a> Listener<'a> {
    pub(super) fn new(config: &'a StartConfig, host: &'a mut dyn Host) -> Self {
        let mut server = ServerConfig::default();
        server.reassembly.message_max = COMMAND_LEN_MAX;
        Self {
            config,
            host,
            server: Server::new(server),
            unusable_data: None,
            reason: None,
            has_heard_data: false,
            hears_data: false,
            initial_identity: None,
            members: Vec::new(),
            may_ask: false,
            strangers: Vec::new(),
        }
    }

    pub(super) fn host(&mut self) -> &mut dyn Host {
        self.host
    }

    /// Notes that the node has data that it cannot use, so that `cluster init` must not begin a
    /// cluster with it. `clause` says what is wrong with the data.
    pub(super) fn set_unusable_data(&mut self, clause: String) {
        self.unusable_data = Some(clause);
    }

    /// Notes that a node which already has cluster data has answered this starting node, so a
    /// cluster exists.
    pub(super) fn note_data(&mut self) {
        (self.has_heard_data, self.hears_data) = (true, true);
    }

    /// Takes the identity that `cluster init` has given to this process.
    pub(super) fn take_initial_identity(&mut self) -> Option<Identity> {
        self.initial_identity.take()
    }

    /// Returns and clears the addresses of cluster members that another node has reported since the
    /// last call. They are the addresses at which the members receive client and admin requests.
    pub(super) fn take_members(&mut self) -> Vec<Address> {
        std::mem::take(&mut self.members)
    }

    /// Records why this node's last attempt to join its cluster has failed, and logs the reason if
    /// it has changed.
    pub(super) fn set_wait(&mut self, wait: &Wait) {
        let is_silent = matches!(wait, Wait::NoNode);
        let may_be_new = !self.has_heard_data && self.unusable_data.is_none() && !self.config.join;
        let todo = match (is_silent, may_be_new) {
            (false, _) => "",
            (true, true) => {
                ". If this cluster has never run, begin it with `hovercraft cluster init`. If it \
                 has run, start the nodes that have its data; if none has, read `hovercraft \
                 cluster recover --help`"
            }
            (true, false) => {
                ". Read the logs of the other nodes, and start those that do not run. If they \
                 report no fault, check addresses and key file. If no node has data, read \
                 `hovercraft cluster recover --help`"
            }
        };
        (self.may_ask, self.hears_data) = (is_silent, !is_silent && self.hears_data);
        let reason = format!("{}, and {wait}{todo}", self.state());
        if self.reason.as_ref() != Some(&reason) {
            tracing::warn!(node = %self.config.node, "the node waits, because {reason}");
            self.reason = Some(reason);
        }
    }

    fn state(&self) -> &str {
        self.unusable_data.as_deref().unwrap_or("it has no data")
    }

    fn reason(&self) -> String {
        self.reason
            .clone()
            .unwrap_or_else(|| format!("{}, and looks for its cluster", self.state()))
    }

    /// Handles a datagram from the socket for client requests. If it completes an operator's admin
    /// request, sends the reply. Ordinary client requests get no reply.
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
            let reply = request
                .decode()
                .map_or_else(|refusal| refusal.encode(), |message| self.reply(message));
            request.respond(0, &reply, BASE_PACKET_MAX, &mut |packet| {
                self.host.send(Socket::Requests, from, packet)
            });
        }
        while self.server.poll_transmit().is_some() {}
    }

    fn reply(&mut self, message: AdminMessage) -> Bytes {
        match message {
            AdminMessage::Query(Query::Status) => self.status().encode_to_vec().into(),
            AdminMessage::Command(AdminCommand::Init(founders), _) => match self.init(&founders) {
                Ok(()) => AdminReply::Accepted {
                    epoch: 1,
                    member: None,
                }
                .encode(),
                Err(why) => AdminReply::refused(RefusalReason::Conflict, why).encode(),
            },
            _ => {
                let why = format!("{} waits, because {}", self.config.node, self.reason());
                AdminReply::refused(RefusalReason::Waiting, why).encode()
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
        let own = self.config.versions.own();
        StatusReport {
            node: node.0.into(),
            group: group.0,
            role: StatusReport::WAITING.to_owned(),
            not_ready: Some(self.reason()),
            boot_id: self.unusable_data.is_none().then_some(boot_id),
            hears_data: self.hears_data,
            has_heard_data: self.has_heard_data,
            service: own.name().to_owned(),
            program_version: own.version(),
            program_fingerprint: own.fingerprint(),
            program_format: own.format().number().into(),
            ..self.config.status.clone()
        }
    }

    /// Handles the command `cluster init`, which makes this process a founding member of a new
    /// cluster.
    ///
    /// # Errors
    /// The reason why this process refuses the command.
    fn init(&mut self, founders: &Founders) -> Result<(), String> {
        let boot_ids = &founders.boot_ids().map_err(|error| error.to_string())?;
        let StartConfig {
            node, ref first, ..
        } = *self.config;
        if let Some(state) = &self.unusable_data {
            guard!("init-over-unusable-data");
            return Err(format!("no cluster begins with {node}, because {state}"));
        }
        if self.hears_data {
            guard!("init-beside-node-with-data");
            return Err(format!(
                "no cluster begins with {node}, because it hears a node with data"
            ));
        }
        let Some(membership) = first.of_processes(boot_ids) else {
            let nodes: Vec<String> = first.voters().map(|id| id.node().to_string()).collect();
            return Err(format!(
                "by the configuration and the options of {node}, a cluster begins with {}; use \
                 the same configuration for the command, and start these nodes without `join`",
                nodes.join(", ")
            ));
        };
        let identity = self.config.identity_in(cluster_of(boot_ids), &membership);
        let identity = identity.ok_or_else(|| {
            format!("{node} has restarted during the command; repeat the command")
        })?;
        if *self
            .initial_identity
            .get_or_insert_with(|| identity.clone())
            != identity
        {
            return Err(format!(
                "another command has just begun a cluster with {node}"
            ));
        }
        tracing::info!(%node, "an operator begins a cluster with this node");
        Ok(())
    }

    /// Handles a message from another node of this group. If the message is a membership that lists
    /// this node at its own address, records the members' addresses. For other kinds of messages,
    /// this node may ask the sender for the membership.
    fn handle_message(&mut self, from: Address, packet: &Bytes) {
        let Some((sender, message)) =
            parse(packet).filter(|(sender, _)| sender.group == self.config.group)
        else {
            return;
        };
        if let Message::Members(members) = message {
            let own = self.host.addresses().peers;
            if members
                .of_node(self.config.node)
                .is_some_and(|(_, member)| member.addresses.peers == own)
            {
                self.members = members
                    .members
                    .values()
                    .map(|member| member.addresses.requests)
                    .collect();
                self.note_data();
            } else if self.strangers.len() < MEMBERS_MAX {
                self.strangers.push(from);
            }
        } else if self.may_ask
            && sender.from.node() != NodeId::NONE
            && !self.strangers.contains(&from)
        {
            self.may_ask = false;
            self.ask_for_members(from);
        }
    }

    fn ask_for_members(&mut self, to: Address) {
        // No group has this incarnation, so the receiver answers as it does to any stranger.
        let from = MemberId::new(self.config.node, Incarnation(u32::MAX));
        let group = self.config.group;
        let cluster = ClusterId::UNKNOWN;
        let envelope = Envelope {
            group,
            from,
            cluster,
            boot_id: UNCLAIMED,
            term: 0,
            stored: 0,
            process: 0,
        };
        let body = Message::MembersQuery(MembersQuery {
            starts: Default::default(),
        })
        .emit(&envelope);
        let extensions = Extensions::default();
        let head = MessageHead {
            kind: MessageType::RaftMessage,
            policy: Policy::Fixed,
            rid: 0,
            extensions,
        };
        let written = write_packets(&head, &body, BASE_PACKET_MAX, &mut |packet| {
            self.host.send(Socket::Peers, to, packet)
        });
        verify!(written.is_ok(), "a question for the members is short");
    }
}

/// Parses a message from another node. Returns `None` unless it is well-formed and consists of a
/// single packet.
fn parse(bytes: &Bytes) -> Option<(Envelope, Message)> {
    let packet = Packet::new_checked(bytes)
        .ok()
        .filter(|packet| packet.is_first() && packet.is_last())?;
    Header::parse(&packet)
        .ok()
        .filter(|header| header.kind == MessageType::RaftMessage)?;
    Message::parse(&bytes.slice_ref(packet.payload())).ok()
}

impl Transport for Listener<'_> {
    fn now(&self) -> Instant {
        self.host.now()
    }

    fn lend_endpoint(&mut self, call: &mut dyn FnMut(&mut Endpoint, Instant)) {
        self.host.lend_endpoint(call);
    }

    fn completions(&mut self, timeout: Duration) -> BoxFuture<'_, io::Result<Vec<Completion>>> {
        Box::pin(async move {
            let is_over = |of: &Self| of.initial_identity.is_some() || of.host.is_stopping();
            let completions = if is_over(self) {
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
            if is_over(self) {
                Err(io::ErrorKind::Interrupted.into())
            } else {
                Ok(completions)
            }
        })
    }
}
