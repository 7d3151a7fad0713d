//! [`ConfigError`]: what can be wrong with a configuration.

use std::path::PathBuf;
use std::{fmt, io};

use hovercraft_multicast::fan_out::GroupError;
use r2p2::Address;
use r2p2_udp::UnknownDatapath;

use crate::NODES_MAX;

/// The reason why a configuration cannot be used.
///
/// The message names the key, its value and a remedy. It includes the text of any underlying error,
/// so there is no [`source`](std::error::Error::source).
#[derive(Debug)]
pub struct ConfigError(Box<Problem>);

/// The category of a [`ConfigError`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ConfigErrorKind {
    /// The file does not exist, or cannot be read.
    Unreadable,
    /// Another user can change the file, or the path to it.
    Untrusted,
    /// The text is not TOML, or a value has the wrong type.
    Syntax,
    /// A key does not exist.
    UnknownKey,
    /// A value is out of range, or contradicts another one.
    Invalid,
    /// A host name has no usable address at present. A later attempt may succeed.
    LookUp,
}

impl ConfigError {
    /// Returns the category of this error.
    pub fn kind(&self) -> ConfigErrorKind {
        match &*self.0 {
            Problem::InFile { error, .. } => error.kind(),
            Problem::Unreadable { .. } => ConfigErrorKind::Unreadable,
            Problem::Untrusted(_) => ConfigErrorKind::Untrusted,
            Problem::Syntax(_) | Problem::Value { .. } => ConfigErrorKind::Syntax,
            Problem::UnknownKey { .. } | Problem::MisspeltSection(_) | Problem::RemovedKeys(_) => {
                ConfigErrorKind::UnknownKey
            }
            Problem::LookUp(_) => ConfigErrorKind::LookUp,
            _ => ConfigErrorKind::Invalid,
        }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl std::error::Error for ConfigError {}

impl From<Problem> for ConfigError {
    fn from(problem: Problem) -> Self {
        Self(Box::new(problem))
    }
}

impl From<UnknownDatapath> for ConfigError {
    fn from(error: UnknownDatapath) -> Self {
        Problem::Datapath(error).into()
    }
}

/// Everything that can be wrong with a configuration.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Problem {
    /// The file cannot be read.
    #[error(
        "cannot read the configuration file {}: {source}; check the path, or start without a \
         configuration file to use the defaults",
        path.display()
    )]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// Error from the operating system.
        source: io::Error,
    },
    /// Another user can change the file, or the path to it.
    #[error("the configuration cannot be trusted: {0}")]
    Untrusted(crate::trusted::Untrusted),
    /// The contents of a file are invalid.
    #[error("{}: {error}", path.display())]
    InFile {
        /// Path of the file.
        path: PathBuf,
        /// The error in the file's contents.
        error: ConfigError,
    },
    /// The text is not TOML.
    #[error("the configuration cannot be parsed:\n{0}")]
    Syntax(Box<toml::de::Error>),
    /// A value has the wrong type or form.
    #[error("`{key}` is invalid:{}", detail(error))]
    Value {
        /// Path of the value, such as `nodes[1].advertise`.
        key: String,
        /// The reason why the value is invalid.
        error: Box<toml::de::Error>,
    },
    /// The configuration has an unknown key.
    #[error(
        "unknown key `{key}`{}; valid keys there are: {known}",
        nearest.as_ref().map(|nearest| format!(" (did you mean `{nearest}`?)")).unwrap_or_default()
    )]
    UnknownKey {
        /// The unknown key, prefixed with the name of its section.
        key: String,
        /// The most similar valid key, if one is similar enough.
        nearest: Option<String>,
        /// All valid keys of the section that has the unknown key.
        known: String,
    },
    /// The file has no `[hovercraft]` table, but one with a similar name.
    #[error("unknown table `{0}` (did you mean `hovercraft`?)")]
    MisspeltSection(String),
    /// The file has keys that only earlier versions had.
    #[error("{}", removed(.0))]
    RemovedKeys(Vec<String>),
    /// The aggregator has a loopback address that nodes on other machines cannot reach.
    #[error(
        "aggregator.address is {address}, which the node at {peers} cannot reach because it is a \
         loopback address; write the aggregator's address in the nodes' network, or choose mode = \
         \"hovercraft\" to run without one"
    )]
    AggregatorOnLoopback {
        /// Address of the aggregator.
        address: Address,
        /// Address of a node that runs on another machine, and so cannot reach the aggregator's
        /// loopback address.
        peers: Address,
    },
    /// All nodes are to join the group, so it has no initial members.
    #[error(
        "every node in `nodes` has `join = true`, so the group has no initial members; remove \
         `join` from the nodes with which the group starts"
    )]
    NoInitialMembers,
    /// The durability policy requires a data directory.
    #[error(
        "durability = \"{0}\" keeps data on disk, but `data_dir` is not set; set it to a \
         directory on a persistent disk, or choose durability = \"memory\""
    )]
    NoDataDir(&'static str),
    /// The unreplicated mode has no log to store.
    #[error(
        "mode = \"unreplicated\" has no log that could be kept on disk; remove `data_dir`, or set \
         durability = \"memory\""
    )]
    UnreplicatedDurable,
    /// The group has no nodes, or too many.
    #[error(
        "`nodes` lists {0} nodes, but a group has 1 to {NODES_MAX}; with three nodes it survives \
         one failure, with five it survives two"
    )]
    NodeCount(usize),
    /// The unreplicated mode without a router supports only one node.
    #[error(
        "mode = \"unreplicated\" runs a single node, but `nodes` lists {0}; list one node, choose \
         mode = \"hovercraft\" to replicate the service, or add [router] to spread requests over \
         independent nodes"
    )]
    UnreplicatedNodes(usize),
    /// A router cannot be placed in front of a replicated group.
    #[error(
        "[router] sends each request to one node only, so it needs mode = \"unreplicated\"; to \
         limit the load on a replicated group, write [gateway] instead"
    )]
    RouterReplicated,
    /// Two nodes have the same id.
    #[error(
        "node id {id} is used by nodes[{first}] and nodes[{second}]; give each node an id of its \
         own"
    )]
    DuplicateId {
        /// The id that both nodes have.
        id: u16,
        /// Index in `nodes` of the first node with the duplicate id.
        first: usize,
        /// Index in `nodes` of the second node with the duplicate id.
        second: usize,
    },
    /// Two sockets have the same address.
    #[error(
        "{address} is used for {first} and for {second}; give each an address of its own, for \
         example another port. A node's `advertise` takes two ports: its own for `requests`, and \
         the next one for `peers`"
    )]
    DuplicateAddress {
        /// The address that is used twice.
        address: Address,
        /// The first configuration key with the duplicate address.
        first: String,
        /// The second configuration key with the duplicate address.
        second: String,
    },
    /// The address is not that of a single host and port.
    #[error(
        "{field} is {address}, {why}; write an IPv4 address and a port, such as 127.0.0.1:7400"
    )]
    NotAHost {
        /// Configuration key of the invalid address.
        field: String,
        /// The invalid address.
        address: Address,
        /// Why the address is invalid, as a part of the message.
        why: &'static str,
    },
    /// The multicast group is invalid.
    #[error("{field}: {error}")]
    Group {
        /// Configuration key of the multicast address.
        field: &'static str,
        /// Why the multicast group is invalid.
        error: GroupError,
    },
    /// A node has no `group_requests` address, at which it receives the requests that clients send
    /// to all nodes. Every node needs one if the cluster uses unicast instead of multicast and
    /// serves clients without sessions.
    #[error(
        "fan_out = \"unicast\" with sessionless clients needs nodes[{index}].group_requests, the \
         address at which the node receives requests that clients send to all nodes; add it, with \
         a port that differs from `requests`"
    )]
    NoGroupRequests {
        /// Index in `nodes` of the node that lacks `group_requests`.
        index: usize,
    },
    /// A host name has no usable address at present.
    #[error("{0}")]
    LookUp(String),
    /// `nodes` is a single DNS name for all nodes, from which a node cannot derive their ids.
    #[error(
        "`nodes` is a single name, which tells a node neither the ids nor the number of the \
         members; list [[nodes]], or use SRV records and `initial_nodes`"
    )]
    NoIds,
    /// A node would have to use an address of another IP family (IPv4 or IPv6) than its sockets.
    #[error(
        "nodes[{index}] cannot use {address}, which is of another IP family than its sockets; \
         give it listen = \"::\""
    )]
    OtherFamily {
        /// Index in `nodes` of the node that cannot use the address.
        index: usize,
        /// The address whose IP family differs from that of the node's sockets.
        address: Address,
    },
    /// `router.servers` works only with IPv4, but the router or one of these servers has an IPv6
    /// address.
    #[error(
        "router.servers works only with IPv4, but the router has to use {0}; write IPv4 addresses"
    )]
    RouterServersIpv6(Address),
    /// Traffic leaves this machine, and no key is configured.
    #[error(
        "{exposed}, so all processes of the group need the same key; create one with `hovercraft \
         key new FILE`, copy the file to all machines, and write key_file = \"FILE\" (insecure = \
         true turns off authentication for measurements)"
    )]
    NoKey {
        /// The setting that makes traffic leave this machine, with its value.
        exposed: String,
    },
    /// Authentication is turned off, and a key is configured.
    #[error("insecure = true turns off authentication, but key_file is set; remove one of the two")]
    InsecureWithKey,
    /// `router.servers` is set without `insecure = true`, but plain R2P2 servers cannot read
    /// encrypted requests.
    #[error(
        "router.servers lists servers that understand no sealed requests; write insecure = true, \
         and only use networks that you trust"
    )]
    RouterServersSealed,
    /// `router.servers` is set together with a custom datapath. It needs a raw socket, which only
    /// the built-in datapaths support.
    #[error(
        "router.servers needs a raw socket, which only `linux` and `portable` serve; remove \
         `datapath`"
    )]
    RouterServersDatapath,
    /// A datapath that bypasses the kernel would accept packets without a seal.
    #[error(
        "{key} = \"{name}\" does not verify UDP checksums, so it needs authenticated packets to \
         detect damage, but {plain} = true permits others; remove one of the two"
    )]
    BypassUnauthenticated {
        /// The key that selects the datapath.
        key: &'static str,
        /// Name of the datapath.
        name: String,
        /// The key that permits packets without a seal.
        plain: &'static str,
    },
    /// The program has no datapath of the configured name.
    #[error(transparent)]
    Datapath(#[from] UnknownDatapath),
    /// A number is out of range.
    #[error("{field} is {value}, but must be from {range}. {help}")]
    OutOfRange {
        /// Configuration key whose value is out of range.
        field: String,
        /// The value that is out of range.
        value: String,
        /// The permitted range, as "1 to 255".
        range: String,
        /// Help text for the configuration key whose value is out of range. It names any other keys
        /// on which the permitted range depends.
        help: String,
    },
    /// The configuration does not list this node.
    #[error(
        "there is no node n{node} in `nodes`; the configured ids are {}",
        known.iter().map(u16::to_string).collect::<Vec<_>>().join(", ")
    )]
    NoSuchNode {
        /// The node id that the configuration does not list.
        node: u16,
        /// Ids of the nodes in the configuration.
        known: Vec<u16>,
    },
}

/// Returns the end of the message of [`Problem::Value`]. It quotes the line of the file if that is
/// known.
fn detail(error: &toml::de::Error) -> String {
    if error.span().is_some() {
        format!("\n{error}")
    } else {
        format!(" {}", error.message())
    }
}

/// Returns the message of [`Problem::RemovedKeys`].
fn removed(keys: &[String]) -> String {
    let mut text = match keys {
        [key] => format!("the key `{key}` was removed; delete its line"),
        _ => format!(
            "the keys `{}` were removed; delete their lines",
            keys.join("`, `")
        ),
    };
    let has = |name: &str| keys.iter().any(|key| key == name);
    if has("snapshots") {
        text += ". `snapshots` is a section: delete all lines below `[snapshots]` too";
    }
    if has("limits.snapshot_entries") {
        text += ". `limits.snapshot_bytes` decides when a snapshot is taken";
    }
    text
}
