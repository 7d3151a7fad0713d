//! [`ClientOptions`]: the part of the configuration that a client needs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use hovercraft_core::client::{AROUND_GATEWAY_AFTER, Contacts, Endpoint, Receivers};
use hovercraft_core::config::Mode;
use hovercraft_core::id::NodeId;
use hovercraft_core::service::{ClientHello, Interface};
use hovercraft_multicast::fan_out::{self, Group, SenderError};
use r2p2::Address;
use r2p2::client::{ActsFor, ClientConfig, Route};
use r2p2_seal::PacketProtector;
use r2p2_udp::{Provider, SetupError};

use crate::datapath;
use crate::keys::{KeyError, KeySource};
use crate::names::{Names, host};

/// Options of a client. [`ClusterConfig::client_options`](crate::ClusterConfig::client_options)
/// derives them from the configuration.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// Name of the service for which the requests are meant. A cluster whose service has another
    /// name refuses them. With `None`, the cluster checks only the message types of a typed client.
    ///
    /// Behind a router there are no sessions, so nothing is checked.
    pub service: Option<String>,
    /// Description of the message types that the client exchanges. A typed client of a
    /// [`Service`](hovercraft_core::Service) sets it automatically. A client that encodes these
    /// types as bytes itself calls [`with_interface`](Self::with_interface).
    #[doc(hidden)]
    pub interface: ClientHello,
    /// The `group` of the configuration. The client ignores nodes of other groups, unless it sends
    /// through a router.
    pub group_id: u32,
    /// Known nodes, each with its unicast address for requests. One running node is enough: the
    /// client learns the other members from it, and later changes too.
    pub nodes: Vec<(NodeId, Address)>,
    /// Destination of requests for the whole group. If it is a list of node addresses, it changes
    /// with the members.
    #[doc(hidden)]
    pub group: Group,
    /// Whether requests sent to `group` reach the nodes directly, or go to a gateway or router at a
    /// fixed address.
    #[doc(hidden)]
    pub frontend: Frontend,
    /// Number of networks that multicast may cross, including the local one.
    pub ttl: u32,
    /// Host names from which the addresses were resolved. The client looks them up again when
    /// requests time out.
    #[doc(hidden)]
    pub names: Names,
    /// Longest datagram of a request, in bytes of UDP payload; at least 512.
    pub packet_max: usize,
    /// Replication mode of the group. It determines where the client first sends a request.
    pub mode: Mode,
    /// Whether reads may skip the log, so that they sync no disk and spread over the nodes. It has
    /// no effect in the modes `raft` and `unreplicated`.
    pub direct_reads: bool,
    /// Whether operations that are queued at the same time are batched into one request (a bundle).
    /// Set `false` only to measure the protocol of the HovercRaft paper.
    pub bundles: bool,
    /// The client traces one in every `trace_one_in` operations, or none if this is 0. Use the same
    /// value as the nodes.
    pub trace_one_in: u64,
    /// Time after which a call without a reply fails. It includes all waiting and all
    /// retransmissions.
    pub timeout: Duration,
    /// Maximum number of operations in flight. The client queues up to the same number again before
    /// `submit` fails with [`QueueFull`](hovercraft_core::client::CallErrorKind::QueueFull).
    pub outstanding_max: usize,
    /// Longest request, in bytes.
    pub request_max: usize,
    /// Longest reply, in bytes.
    pub reply_max: usize,
    /// Time without any request after which the group ends the client's session. It is clamped to
    /// the range from 100 ms to 120 s. The client keeps the session alive while the caller waits in
    /// one of its methods, and reports [`Event::ContactLost`](r2p2::client::Event::ContactLost) if
    /// that fails. `None` for the expiry time of the group, without keep-alives.
    pub session_expiry: Option<Duration>,
    /// On whose behalf the client sends operations. A server whose users share one client needs
    /// [`ActsFor::Anyone`]. Otherwise the service treats all these users as one client, with the
    /// same locks.
    pub acts_for: ActsFor,
    /// Name of the client's datapath (the implementation that sends and receives datagrams), as in
    /// `client.datapath` of the configuration. With `xdp` the client bypasses the kernel on the
    /// configuration's `interface`, which only one process can do.
    pub datapath: String,
    /// The network interface for a datapath that bypasses the kernel.
    #[doc(hidden)]
    pub network_interface: fan_out::Interface,
    /// Time for which a waiting client polls for replies before it blocks.
    pub spin: Duration,
    /// Where the client finds its key. The client reads the file again when it is replaced.
    #[doc(hidden)]
    pub keys: KeySource,
    /// Whether the client keeps using its old authentication key after the key file is replaced, in
    /// order to preserve its session. This applies only while a session with
    /// [`session_expiry`](Self::session_expiry) is alive. A session is tied to the key's name.
    /// Switching to a key with another name would end the session, together with its locks and
    /// watches.
    pub keeps_session: bool,
    /// Seed for request ids and the jitter of retransmissions. Clients with the same IP address
    /// need different seeds. `None` draws one.
    pub seed: Option<u64>,
}

/// Where a client sends its requests: directly to the nodes, or to a gateway or router in front of
/// them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Frontend {
    /// Clients send their requests directly to the nodes, without a gateway or router.
    #[default]
    Nodes,
    /// The gateway, which answers with DROP when the group is overloaded. A client that receives
    /// nothing from it for a long time sends to the nodes directly.
    Gateway,
    /// The router. Each request may go to a different server, so there are no sessions. The client
    /// does not retransmit, and a request without a reply ends as unknown.
    Router,
}

impl ClientOptions {
    /// Makes the client authenticate with the key in `path` instead of the configuration's
    /// `key_file`.
    ///
    /// A process that embeds a node uses this to give its users a client key, because the node's
    /// key is also the operator's. The file is read when the client connects, and again when it is
    /// replaced.
    #[must_use]
    pub fn with_key_file(self, path: impl Into<PathBuf>) -> Self {
        Self {
            keys: KeySource::File(path.into()),
            ..self
        }
    }

    /// Returns the provider of the client's datapath, ready to open one.
    ///
    /// # Errors
    /// If the datapath is unknown or cannot attach, or if an unauthenticated client would bypass
    /// the kernel.
    #[doc(hidden)]
    pub fn attach_datapath(&self) -> Result<Provider, SetupError> {
        let provider = Provider::named(&self.datapath)?;
        if provider.bypasses_kernel() && self.keys == KeySource::Insecure {
            return Err(SetupError::Attach {
                datapath: provider.name(),
                interface: self.network_interface.to_string(),
                reason: "it does not verify UDP checksums, so the client needs a key; remove \
                         `insecure`"
                    .into(),
            });
        }
        datapath::attach(provider, || self.network_interface.clone(), &[])
    }

    /// Replaces a datapath that bypasses the kernel by `auto`, for a client that may run beside a
    /// node.
    #[doc(hidden)]
    #[must_use]
    pub fn without_bypass(self) -> Self {
        Self {
            datapath: datapath::without_bypass(&self.datapath).to_owned(),
            ..self
        }
    }

    /// Returns a copy of these options for requesting reports from nodes. It raises `reply_max`,
    /// because a report may be longer than the replies of the service, and never bypasses the
    /// kernel.
    #[doc(hidden)]
    pub fn for_reports(&self) -> Self {
        let reply_max = self
            .reply_max
            .max(hovercraft_core::log::settings::SETTINGS_LEN_MAX);
        Self {
            reply_max,
            ..self.clone()
        }
        .without_bypass()
    }

    /// Returns a copy of these options for a client that exchanges the message types of `S`.
    ///
    /// # Errors
    /// If the encoding does not support one of these types. The text names the type and the reason.
    #[doc(hidden)]
    pub fn with_interface<S: Interface>(&self) -> Result<Self, String> {
        let own = S::client_hello()?;
        Ok(Self {
            interface: if own == ClientHello::default() {
                self.interface.clone()
            } else {
                own
            },
            ..self.clone()
        })
    }

    /// Returns a client state machine without I/O, like the one inside `PipelinedClient`. It is for
    /// programs that have their own sockets, such as a load generator.
    #[doc(hidden)]
    pub fn endpoint(&self, seed: u64) -> Endpoint {
        Endpoint::new(self.core(), self.contacts(), seed)
    }

    /// Opens a socket that can send to the group and to each node. Unless all these addresses are
    /// on loopback, the socket is bound to the wildcard address, so that the client's IP address
    /// can change.
    ///
    /// # Errors
    /// If no such socket can be opened. The error says what to do about it.
    #[doc(hidden)]
    pub fn socket(&self) -> Result<UdpSocket, SenderError> {
        let all = self
            .nodes
            .iter()
            .map(|(_, at)| at)
            .chain(self.group.receivers());
        let mut ips = all
            .filter(|at| !host::is_placeholder(**at))
            .map(Address::ip);
        let ip: IpAddr = if ips.clone().any(|ip| ip.is_ipv6()) {
            Ipv6Addr::UNSPECIFIED.into()
        } else if ips.all(|ip| ip.is_loopback() || ip.is_multicast()) {
            return self.group.sender_socket(self.ttl);
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        };
        let socket = crate::bind::open(Address::new(ip, 0))
            .map_err(|source| SenderError::Bind { ip, source })?;
        self.group.configure_sender(&socket, self.ttl)?;
        Ok(socket)
    }

    /// Returns a protector, which encrypts and authenticates packets, for the clients that run on
    /// one thread. `None` if packets are not authenticated.
    ///
    /// # Errors
    /// If the key file cannot be used.
    #[doc(hidden)]
    pub fn protector(&self) -> Result<Option<PacketProtector>, KeyError> {
        self.keys
            .load()?
            .map(|keys| {
                keys.client(self.frontend_address())
                    .map(PacketProtector::new)
            })
            .transpose()
    }

    /// Address of the gateway or router, if the client sends to one.
    #[doc(hidden)]
    pub fn frontend_address(&self) -> Option<Address> {
        match (self.frontend, &self.group) {
            (Frontend::Gateway | Frontend::Router, Group::Unicast { members }) => {
                members.first().copied()
            }
            _ => None,
        }
    }

    /// Returns the addresses that the client uses at first. Their membership epoch is 0, so any
    /// membership that a node reports replaces them.
    fn contacts(&self) -> Contacts {
        let group_stays = self.frontend != Frontend::Nodes;
        let group = match &self.group {
            Group::Multicast { address, .. } => Receivers::Multicast(*address),
            Group::Unicast { members } => Receivers::Unicast(members.clone()),
        };
        Contacts {
            group_id: hovercraft_core::GroupId(self.group_id),
            epoch: 0,
            nodes: self.nodes.clone(),
            group,
            group_stays,
        }
    }

    fn core(&self) -> ClientConfig {
        let config = ClientConfig {
            fan_out: match self.mode {
                Mode::Hovercraft | Mode::HovercraftPlusPlus => Route::Group,
                Mode::Raft | Mode::Unreplicated => Route::Sticky,
            },
            needs_cluster: true,
            remote: self
                .nodes
                .iter()
                .any(|(_, at)| at.ipv4().is_none_or(|ip| !ip.is_loopback())),
            direct_reads: self.direct_reads && self.mode.is_spread(),
            single_reads_to_group: true,
            bundle_max: if self.bundles {
                r2p2::wire::BUNDLE_MAX.into()
            } else {
                1
            },
            timeout: self.timeout,
            session_expiry: self.session_expiry,
            acts_for: self.acts_for,
            client_hello: match &self.service {
                Some(name) => self.interface.clone().named(name).emit(),
                None => self.interface.emit(),
            },
            outstanding_max: self.outstanding_max,
            held_max: self.outstanding_max,
            admin_max: hovercraft_admin::operator::CHUNKS_IN_FLIGHT_MAX,
            request_max: self.request_max,
            reply_max: self.reply_max,
            nonce_seed: (self.keys != KeySource::Insecure).then(hovercraft_platform::entropy::draw),
            ..ClientConfig::default()
        };
        let seal_len = if self.keys == KeySource::Insecure {
            0
        } else {
            r2p2::wire::SEAL_LEN
        };
        let config = ClientConfig {
            packet_max: self.packet_max.max(512) - seal_len,
            ..config
        };
        // The gateway and router add an extension to each packet, and the result must still fit
        // into one packet.
        let forwarded = ClientConfig {
            fan_out: Route::Group,
            packet_max: config.packet_max - r2p2::FORWARDED_LEN,
            unicast_after: AROUND_GATEWAY_AFTER,
            ..config.clone()
        };
        match self.frontend {
            Frontend::Nodes => config,
            Frontend::Gateway => forwarded,
            Frontend::Router => ClientConfig {
                sessions: false,
                policy: Some(r2p2::wire::Policy::LoadBalanced),
                ..forwarded
            },
        }
    }
}
