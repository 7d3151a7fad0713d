//! [`ConfigError`]: what can be wrong with a configuration.

use std::io;
use std::path::PathBuf;

use hovercraft_multicast::fan_out::GroupError;
use r2p2::Address;

use super::node_entry::NODES_MAX;

/// Reason why a configuration cannot be used. Every message names the key, its value and a remedy.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file cannot be read.
    #[error(
        "cannot read the configuration file {}: {source}; check the path, or start without a configuration file to \
         use the defaults",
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
    #[doc(hidden)]
    Untrusted(crate::trusted::Untrusted),
    /// The contents of a file are invalid.
    #[error("{}: {error}", path.display())]
    InFile {
        /// Path of the file.
        path: PathBuf,
        /// The error in it.
        error: Box<Self>,
    },
    /// The text is not TOML, or a value has the wrong type.
    #[error("the configuration cannot be parsed:\n{0}")]
    #[doc(hidden)]
    Syntax(Box<toml::de::Error>),
    /// The key does not exist.
    #[error(
        "unknown key `{key}`{}; valid keys there are: {known}",
        nearest.as_ref().map(|nearest| format!(" (did you mean `{nearest}`?)")).unwrap_or_default()
    )]
    UnknownKey {
        /// The key with its sections.
        key: String,
        /// The most similar valid key, if one is similar enough.
        nearest: Option<String>,
        /// All valid keys of that section.
        known: String,
    },
    /// The file has keys that only earlier versions had.
    #[error("{}", removed(.0))]
    RemovedKeys(Vec<String>),
    /// The aggregator has a loopback address that nodes on other machines cannot reach.
    #[error(
        "aggregator.address is {address}, which the node at {peers} cannot reach because it is a loopback address; \
         write the aggregator's address in the nodes' network, or choose mode = \"hovercraft\" to run without one"
    )]
    AggregatorOnLoopback {
        /// Address of the aggregator.
        address: Address,
        /// Address of a node on another machine.
        peers: Address,
    },
    /// All nodes are to join the group, so it has no initial members.
    #[error(
        "every node in `nodes` has `join = true`, so the group has no initial members; remove `join` from the nodes \
         with which the group starts"
    )]
    NoInitialMembers,
    /// The durability policy requires a data directory.
    #[error(
        "durability = \"{0}\" keeps data on disk, but `data_dir` is not set; set it to a directory on a persistent \
         disk, or choose durability = \"memory\""
    )]
    NoDataDir(&'static str),
    /// The unreplicated mode has no log to store.
    #[error(
        "mode = \"unreplicated\" has no log that could be kept on disk; remove `data_dir`, or set durability = \"memory\""
    )]
    UnreplicatedDurable,
    /// The group has no nodes, or too many.
    #[error(
        "`nodes` lists {0} nodes, but a group has 1 to {NODES_MAX}; with three nodes it survives one failure, with \
         five it survives two"
    )]
    NodeCount(usize),
    /// The unreplicated mode without a router supports only one node.
    #[error(
        "mode = \"unreplicated\" runs a single node, but `nodes` lists {0}; list one node, choose mode = \
         \"hovercraft\" to replicate the service, or add [router] to spread requests over independent nodes"
    )]
    UnreplicatedNodes(usize),
    /// A router cannot be placed in front of a replicated group.
    #[error(
        "[router] sends each request to one node only, so it needs mode = \"unreplicated\"; to limit the load on a \
         replicated group, write [gateway] instead"
    )]
    RouterReplicated,
    /// Two nodes have the same id.
    #[error("node id {id} is used by nodes[{first}] and nodes[{second}]; give each node an id of its own")]
    DuplicateId {
        /// The id.
        id: u16,
        /// Position of the first node with this id.
        first: usize,
        /// Position of the second one.
        second: usize,
    },
    /// Two sockets have the same address.
    #[error(
        "{address} is used for {first} and for {second}; give each an address of its own, for example another port"
    )]
    DuplicateAddress {
        /// The address.
        address: Address,
        /// Key that uses it first.
        first: String,
        /// Key that uses it again.
        second: String,
    },
    /// The address is not that of a single host and port.
    #[error("{field} is {address}, {why}; write an IPv4 address and a port, such as 127.0.0.1:7400")]
    NotAHost {
        /// Key of the address.
        field: String,
        /// The address.
        address: Address,
        /// The problem.
        why: &'static str,
    },
    /// The multicast group is invalid.
    #[error("{field}: {error}")]
    #[doc(hidden)]
    Group {
        /// Key of the group's address.
        field: &'static str,
        /// The problem.
        error: GroupError,
    },
    /// With unicast, every node needs a second address for client requests.
    #[error(
        "fan_out = \"unicast\" with sessionless clients needs nodes[{index}].group_requests, the address at which the node receives requests \
         that clients send to all nodes; add it, with a port that differs from `requests`"
    )]
    NoGroupRequests {
        /// Position in the list.
        index: usize,
    },
    /// A name has no usable address at present.
    #[error("{0}")]
    LookUp(String),
    /// The one name of all nodes does not tell their ids.
    #[error(
        "`nodes` is a single name, which tells a node neither the ids nor the number of the members; list [[nodes]], or use \
         SRV records and `initial_nodes`"
    )]
    NoIds,
    /// A node cannot send to addresses of the other family.
    #[error(
        "nodes[{index}] cannot use {address}, which is of another IP family than its sockets; give it listen = \"::\""
    )]
    OtherFamily {
        /// Position in the list.
        index: usize,
        /// The address of the other family.
        address: Address,
    },
    /// The router would have to write IPv6 packets.
    #[error("router.servers works only with IPv4, but the router has to use {0}; write IPv4 addresses")]
    RouterServersIpv6(Address),
    /// Traffic leaves this machine, and no key is configured.
    #[error(
        "{exposed}, so all processes of the group need the same key; create one with `hovercraft key new FILE`, copy the \
         file to all machines, and write key_file = \"FILE\" (insecure = true turns off authentication for measurements)"
    )]
    NoKey {
        /// The key that exposes them, with its value.
        exposed: String,
    },
    /// Authentication is turned off, and a key is configured.
    #[error("insecure = true turns off authentication, but key_file is set; remove one of the two")]
    InsecureWithKey,
    /// Servers of other programs understand no sealed requests.
    #[error(
        "router.servers lists servers that understand no sealed requests; write insecure = true, and only use networks \
         that you trust"
    )]
    RouterServersSealed,
    /// The router has plain servers, and a datapath of the user.
    #[error("router.servers needs a raw socket, which only the built-in datapaths serve; remove `datapath`")]
    RouterServersDatapath,
    /// The program has no datapath of the configured name.
    #[error(transparent)]
    Datapath(#[from] r2p2_udp::UnknownDatapath),
    /// A number is out of range.
    #[error("{field} is {value}, but must be from {range}. {help}")]
    OutOfRange {
        /// Key of the number.
        field: String,
        /// The number.
        value: String,
        /// The permitted range, as "1 to 255".
        range: String,
        /// The meaning of the number, which names the keys that the range depends on.
        help: String,
    },
    /// The configuration does not list this node.
    #[error(
        "there is no node n{node} in `nodes`; the configured ids are {}",
        known.iter().map(u16::to_string).collect::<Vec<_>>().join(", ")
    )]
    NoSuchNode {
        /// The id.
        node: u16,
        /// Ids of the nodes in the configuration.
        known: Vec<u16>,
    },
}

/// Returns the message of [`ConfigError::RemovedKeys`].
fn removed(keys: &[String]) -> String {
    let mut text = match keys {
        [key] => format!("the key `{key}` was removed; delete its line"),
        _ => format!("the keys `{}` were removed; delete their lines", keys.join("`, `")),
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
