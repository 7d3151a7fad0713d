use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use hovercraft_core::client::{Contacts, Endpoint, GATEWAY_BYPASS_TIMEOUTS, Receivers};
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

/// The smallest `packet_max` that a client uses, in bytes.
pub(crate) const PACKET_MAX_FLOOR: usize = 512;

/// Client options, usually obtained from
/// [`ClusterConfig::client_options`](crate::ClusterConfig::client_options).
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// Name of the service to talk to. A cluster that runs a different service rejects the client's
    /// requests. If `None`, the cluster only checks a typed client's message types.
    ///
    /// Nothing is checked behind a router, because there are no sessions.
    pub service: Option<String>,
    /// The client's message types. Typed clients set this automatically; those that do their own
    /// encoding call [`with_interface`](Self::with_interface).
    #[doc(hidden)]
    pub interface: ClientHello,
    /// The configuration's `group`. Nodes of other groups are ignored, except behind a router.
    pub group_id: u32,
    /// Seed nodes and their `requests` addresses. One running node is enough, because the client
    /// discovers the other members and follows membership changes.
    pub nodes: Vec<(NodeId, Address)>,
    /// Where to send requests for the whole group. A list of nodes tracks the membership.
    #[doc(hidden)]
    pub group: Group,
    #[doc(hidden)]
    pub frontend: Frontend,
    /// Multicast TTL: the number of networks that a datagram may cross, including the local one.
    pub ttl: u32,
    /// The host names behind the addresses, resolved again when requests time out.
    #[doc(hidden)]
    pub names: Names,
    /// Maximum UDP payload of a request datagram, in bytes. At least 512.
    pub packet_max: usize,
    /// The group's replication mode, which determines where a request is sent first.
    pub mode: Mode,
    /// Whether reads may bypass the log, which avoids a disk sync and spreads them across the
    /// nodes. Ignored in the `raft` and `unreplicated` modes.
    pub direct_reads: bool,
    /// Whether to batch queued operations into a single request (a bundle). Disable this only to
    /// benchmark the protocol as described in the HovercRaft paper.
    pub bundles: bool,
    /// Whether a `PipelinedClient`'s writes execute in the order of `submit`. Turn this off if the
    /// client serves independent callers, so that one failed write doesn't fail the others.
    pub ordered: bool,
    /// Traces one in this many operations, or none if 0. Use the same value as the nodes.
    pub trace_one_in: u64,
    /// How long a call waits for its reply, including queueing and retransmissions.
    pub timeout: Duration,
    /// Maximum number of operations in flight. As many again can be queued before `submit` fails
    /// with [`QueueFull`](hovercraft_core::client::CallErrorKind::QueueFull).
    pub outstanding_max: usize,
    /// Replaces that limit on queued operations.
    #[doc(hidden)]
    pub held_max: Option<usize>,
    /// Maximum request size, in bytes.
    pub request_max: usize,
    /// Maximum reply size, in bytes.
    pub reply_max: usize,
    /// Idle time after which the group expires the client's session, clamped to between 100 ms and
    /// 120 s.
    ///
    /// The client sends keep-alives while the caller is waiting in one of its methods, and reports
    /// [`Notification::ContactLost`](r2p2::client::Notification::ContactLost) if they fail. `None`
    /// uses the group's expiry and sends no keep-alives.
    pub session_expiry: Option<Duration>,
    /// On whose behalf the client acts. A server whose users share one client needs
    /// [`ActsFor::Anyone`]; otherwise the service sees them as a single client holding the same
    /// locks.
    pub acts_for: ActsFor,
    /// The datapath that sends and receives datagrams, as in the `client.datapath` key. `xdp`
    /// bypasses the kernel on the configured `interface`, which only one process can do at a time.
    pub datapath: String,
    #[doc(hidden)]
    pub network_interface: fan_out::Interface,
    /// How long to busy-poll for replies before blocking.
    pub spin: Duration,
    /// The client's key file, which is reloaded when it changes.
    #[doc(hidden)]
    pub keys: KeySource,
    /// Whether to keep using the old key after the key file is replaced, for as long as a session
    /// with a [`session_expiry`](Self::session_expiry) is alive.
    ///
    /// A session is tied to its key's name, so switching to a differently named key would end it,
    /// along with its locks and watches.
    pub keeps_session: bool,
    /// Seed for request ids and retransmission jitter, or `None` for a random one. Clients that
    /// share an IP address need different seeds.
    pub seed: Option<u64>,
}

/// Where a client sends its requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Frontend {
    /// Directly to the nodes.
    #[default]
    Nodes,
    /// To the gateway, which answers with DROP when the group is overloaded. If it stays silent,
    /// the client falls back to the nodes.
    Gateway,
    /// To the router. Each request may reach a different server, so there are no sessions or
    /// retransmissions, and an unanswered request has an unknown outcome.
    Router,
}

impl ClientOptions {
    /// Authenticates with the key in `path` instead of the configuration's `key_file`.
    ///
    /// Use this in a process that embeds a node, because the node's own key has operator
    /// permissions. The file is read on connecting and whenever it's replaced.
    #[must_use]
    pub fn with_key_file(self, path: impl Into<PathBuf>) -> Self {
        Self {
            keys: KeySource::File(path.into()),
            ..self
        }
    }

    /// Attaches the client's datapath.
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

    /// Falls back to `auto` instead of kernel bypass, for a client that may run next to a node.
    #[doc(hidden)]
    #[must_use]
    pub fn without_bypass(self) -> Self {
        Self {
            datapath: datapath::without_bypass(&self.datapath).to_owned(),
            ..self
        }
    }

    /// Reports can be larger than the service's replies.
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

    /// Adapts the options to the message types of `S`. Fails if one of them can't be encoded.
    #[doc(hidden)]
    pub fn with_interface<S: Interface>(&self) -> Result<Self, String> {
        let typed_hello = S::client_hello()?;
        let interface = if typed_hello == ClientHello::default() {
            self.interface.clone()
        } else {
            typed_hello
        };
        Ok(Self {
            interface,
            ..self.clone()
        })
    }

    #[doc(hidden)]
    pub fn endpoint(&self, seed: u64) -> Endpoint {
        Endpoint::new(self.core_config(), self.contacts(), seed)
    }

    /// Opens a socket that can reach the group and every node. Unless they are all on loopback, it
    /// binds the wildcard address so that the client's IP address can change.
    #[doc(hidden)]
    pub fn socket(&self) -> Result<UdpSocket, SenderError> {
        let mut ips = self
            .nodes
            .iter()
            .map(|(_, address)| address)
            .chain(self.group.receivers())
            .filter(|address| !host::is_placeholder(**address))
            .map(Address::ip);
        let has_ipv6 = ips.clone().any(|ip| ip.is_ipv6());
        if !has_ipv6 && ips.all(|ip| ip.is_loopback() || ip.is_multicast()) {
            return self.group.sender_socket(self.ttl);
        }

        let ip: IpAddr = if has_ipv6 {
            Ipv6Addr::UNSPECIFIED.into()
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        };

        let socket = crate::bind::open_socket(Address::new(ip, 0))
            .map_err(|source| SenderError::Bind { ip, source })?;
        self.group.configure_sender(&socket, self.ttl)?;
        Ok(socket)
    }

    #[doc(hidden)]
    pub fn protector(&self) -> Result<Option<PacketProtector>, KeyError> {
        let Some(keys) = self.keys.load()? else {
            return Ok(None);
        };
        let config = keys.client(self.frontend_address())?;
        Ok(Some(PacketProtector::new(config)))
    }

    #[doc(hidden)]
    pub fn frontend_address(&self) -> Option<Address> {
        match (self.frontend, &self.group) {
            (Frontend::Gateway | Frontend::Router, Group::Unicast { members }) => {
                members.first().copied()
            }
            _ => None,
        }
    }

    /// The initial contacts. Their epoch is 0, so any reported membership supersedes them.
    fn contacts(&self) -> Contacts {
        let has_frontend = self.frontend != Frontend::Nodes;
        let group = match &self.group {
            Group::Multicast { address, .. } => Receivers::Multicast(*address),
            Group::Unicast { members } => Receivers::Unicast(members.clone()),
        };
        Contacts {
            group_id: hovercraft_core::GroupId(self.group_id),
            epoch: 0,
            nodes: self.nodes.clone(),
            group,
            has_frontend,
        }
    }

    fn core_config(&self) -> ClientConfig {
        let fan_out = match self.mode {
            Mode::Hovercraft | Mode::HovercraftPlusPlus => Route::Group,
            Mode::Raft | Mode::Unreplicated => Route::Sticky,
        };
        let remote = self
            .nodes
            .iter()
            .any(|(_, address)| address.ipv4().is_none_or(|ip| !ip.is_loopback()));
        let bundle_max = if self.bundles {
            r2p2::wire::BUNDLE_MAX.into()
        } else {
            1
        };
        let client_hello = match &self.service {
            Some(name) => self.interface.clone().named(name).emit(),
            None => self.interface.emit(),
        };
        let (nonce_seed, seal_len) = match self.keys {
            KeySource::Insecure => (None, 0),
            _ => (
                Some(hovercraft_platform::entropy::random_u64()),
                r2p2::wire::SEAL_LEN,
            ),
        };

        let config = ClientConfig {
            fan_out,
            needs_cluster: true,
            remote,
            direct_reads: self.direct_reads && self.mode.is_spread(),
            single_reads_to_group: true,
            bundle_max,
            timeout: self.timeout,
            session_expiry: self.session_expiry,
            acts_for: self.acts_for,
            client_hello,
            outstanding_max: self.outstanding_max,
            held_max: self.held_max.unwrap_or(self.outstanding_max),
            admin_max: hovercraft_admin::operator::CHUNKS_IN_FLIGHT_MAX,
            request_max: self.request_max,
            reply_max: self.reply_max,
            nonce_seed,
            packet_max: self.packet_max.max(PACKET_MAX_FLOOR) - seal_len,
            ..ClientConfig::default()
        };
        let via_frontend = ClientConfig {
            fan_out: Route::Group,
            // Leave space for the extension that the gateway or router adds.
            packet_max: config.packet_max - r2p2::FORWARDED_LEN,
            unicast_after: GATEWAY_BYPASS_TIMEOUTS,
            ..config.clone()
        };

        match self.frontend {
            Frontend::Nodes => config,
            Frontend::Gateway => via_frontend,
            Frontend::Router => ClientConfig {
                sessions: false,
                policy: Some(r2p2::wire::Policy::LoadBalanced),
                ..via_frontend
            },
        }
    }
}
