use std::net::IpAddr;
use std::path::PathBuf;
use std::{fmt, io};

use hovercraft_multicast::fan_out::GroupError;
use r2p2::Address;
use r2p2_udp::UnknownDatapath;

use crate::NODES_MAX;
use crate::discovery::DiscoveryError;
use crate::names::host::LookUpError;
use crate::paths::AmbiguousPath;
use crate::schema::OutOfRange;

/// An error in loading or validating a configuration.
///
/// The message gives the key, its value and a fix. It includes any underlying error, so there is no
/// [`source`](std::error::Error::source).
#[derive(Debug)]
pub struct ConfigError(Box<Problem>);

/// The category of a [`ConfigError`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ConfigErrorKind {
    /// The file is missing or unreadable.
    Unreadable,
    /// Another user can modify the file or redirect its path.
    Untrusted,
    /// The text isn't valid TOML, or a value has the wrong type.
    Syntax,
    /// A key isn't recognized.
    UnknownKey,
    /// A value is out of range or conflicts with another.
    Invalid,
    /// A host name doesn't resolve to a usable address. Retrying may help.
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
            Problem::UnknownKey { .. } | Problem::MisspelledSection(_) => {
                ConfigErrorKind::UnknownKey
            }
            // No name server can repair these.
            Problem::Discovery(DiscoveryError::LookUp(
                LookUpError::NoPort(_) | LookUpError::BareIpv6(_) | LookUpError::InvalidPort(_),
            )) => ConfigErrorKind::Invalid,
            Problem::LookUp(_)
            | Problem::Unresolved { .. }
            | Problem::UnusableAddress { .. }
            | Problem::Discovery(_) => ConfigErrorKind::LookUp,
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

#[derive(Debug, thiserror::Error)]
pub(crate) enum Problem {
    #[error(
        "cannot read the configuration file {}: {source}; check the path, or start without a \
         configuration file to use the defaults",
        path.display()
    )]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("the configuration cannot be trusted: {0}")]
    Untrusted(crate::trusted::Untrusted),
    #[error("{}: {error}", path.display())]
    InFile { path: PathBuf, error: ConfigError },
    #[error("the configuration cannot be parsed:\n{0}")]
    Syntax(Box<toml::de::Error>),
    #[error("`{key}` is invalid:{}", format_toml_error(error))]
    Value {
        key: String,
        error: Box<toml::de::Error>,
    },
    #[error(
        "unknown key `{key}`{}; valid keys there are: {known}",
        hint.as_ref().map(|hint| format!(" ({hint})")).unwrap_or_default()
    )]
    UnknownKey {
        key: String,
        hint: Option<String>,
        known: String,
    },
    #[error("unknown table `{0}` (did you mean `hovercraft`?)")]
    MisspelledSection(String),
    #[error(
        "aggregator.address is the loopback address {address}, which the node at {peers} cannot \
         reach; use the aggregator's address on the nodes' network, or set mode = \"hovercraft\" \
         to run without one"
    )]
    AggregatorOnLoopback { address: Address, peers: Address },
    #[error(
        "every node in `nodes` has `join = true`, so the group has no initial members; remove \
         `join` from the nodes that should form the group"
    )]
    NoInitialMembers,
    #[error(
        "durability = \"{0}\" stores data on disk, but `data_dir` is not set; point it to a \
         directory on a persistent disk, or set durability = \"memory\""
    )]
    NoDataDir(&'static str),
    #[error(
        "mode = \"unreplicated\" has no log to store on disk; set durability = \"memory\", or \
         remove `mode` to keep the data in `data_dir`"
    )]
    UnreplicatedDurable,
    #[error(
        "mode = \"unreplicated\" loses all data when the node stops; set durability = \"memory\" \
         to accept that, or remove `mode` and set `data_dir`"
    )]
    UnreplicatedByDefault,
    #[error("`{key}`: {path}")]
    AmbiguousPath {
        key: &'static str,
        path: AmbiguousPath,
    },
    #[error(
        "`nodes` lists {0} nodes, but a group has 1 to {NODES_MAX}; three nodes tolerate one \
         failure, and five tolerate two"
    )]
    NodeCount(usize),
    #[error(
        "mode = \"unreplicated\" runs a single node, but `nodes` lists {0}; list one node, set \
         mode = \"hovercraft\" to replicate the service, or add [router] to balance requests \
         across independent nodes"
    )]
    UnreplicatedNodes(usize),
    #[error(
        "[router] sends each request to a single node, so it requires mode = \"unreplicated\"; to \
         limit the load on a replicated group, use [gateway] instead"
    )]
    RouterReplicated,
    #[error(
        "node id {id} is used by nodes[{first}] and nodes[{second}]; give each node a unique id"
    )]
    DuplicateId {
        id: u16,
        first: usize,
        second: usize,
    },
    #[error(
        "{address} is used for {first} and for {second}; give one of them a different address or \
         port. Note that `advertise` uses two ports: its own for `requests`, and the next for \
         `peers`"
    )]
    DuplicateAddress {
        address: Address,
        first: String,
        second: String,
    },
    #[error("{field} is {address}, {why}; use a host address and port, such as 127.0.0.1:7400")]
    NotAHost {
        field: String,
        address: Address,
        why: &'static str,
    },
    #[error("{field}: {error}")]
    Group {
        field: &'static str,
        error: GroupError,
    },
    #[error(
        "fan_out = \"unicast\" with sessionless clients requires nodes[{index}].group_requests, \
         where the node receives requests addressed to all nodes; add it, using a different port \
         from `requests`"
    )]
    NoGroupRequests { index: usize },
    #[error("{0}; check it with `getent hosts`")]
    LookUp(LookUpError),
    /// The name resolves now, but didn't when the file was read.
    #[error("cannot look up the host name in `{name}`; check it with `getent hosts`")]
    Unresolved { name: String },
    #[error("`{name}` has the address {ip}, {why}")]
    UnusableAddress {
        name: String,
        ip: IpAddr,
        why: &'static str,
    },
    #[error("{0}")]
    Discovery(DiscoveryError),
    #[error(
        "`nodes` is a single DNS name, from which a node cannot determine the ids or the number \
         of members; list [[nodes]], or use SRV records and set `initial_nodes`"
    )]
    NoIds,
    #[error(
        "nodes[{index}] cannot reach {address}, because its sockets use a different IP family; \
         set its listen = \"::\" to use both"
    )]
    OtherFamily { index: usize, address: Address },
    #[error(
        "router.servers only supports IPv4, but the router would have to use {0}; use IPv4 \
         addresses"
    )]
    RouterServersIpv6(Address),
    #[error(
        "{exposed}, so all processes in the group need the same key; create one with `hovercraft \
         key new FILE`, copy it to every machine, and set key_file = \"FILE\" (for benchmarks, \
         insecure = true disables authentication)"
    )]
    NoKey { exposed: String },
    #[error("insecure = true disables authentication, but key_file is set; remove one of the two")]
    InsecureWithKey,
    #[error(
        "the plain R2P2 servers in router.servers cannot read encrypted requests; set insecure = \
         true, and only run them on a trusted network"
    )]
    RouterServersSealed,
    #[error(
        "router.servers needs a raw socket, which only the `linux` and `portable` datapaths \
         support; remove `datapath`"
    )]
    RouterServersDatapath,
    #[error(
        "{key} = \"{name}\" does not verify UDP checksums and relies on authentication to detect \
         corruption, but {plain} = true allows unauthenticated packets; remove one of the two"
    )]
    BypassUnauthenticated {
        key: &'static str,
        name: String,
        /// The key that allows unauthenticated packets.
        plain: &'static str,
    },
    #[error(transparent)]
    Datapath(#[from] UnknownDatapath),
    #[error(transparent)]
    OutOfRange(OutOfRange),
    #[error(
        "there is no node n{node} in `nodes`; the configured ids are {}",
        known.iter().map(u16::to_string).collect::<Vec<_>>().join(", ")
    )]
    NoSuchNode { node: u16, known: Vec<u16> },
}

fn format_toml_error(error: &toml::de::Error) -> String {
    let message = error.message();
    let plain = without_rust_type(message).unwrap_or_else(|| message.to_owned());
    if error.span().is_some() {
        format!("\n{error}").replace(message, &plain)
    } else {
        format!(" {plain}")
    }
}

/// Rewords a serde message that ends in a Rust number type, such as "expected usize".
fn without_rust_type(message: &str) -> Option<String> {
    const INTEGERS: &[&str] = &[
        "u8", "u16", "u32", "u64", "u128", "usize", "i8", "i16", "i32", "i64", "i128", "isize",
    ];

    let (found, rust_type) = message.rsplit_once(", expected ")?;
    let expected = match rust_type {
        "f32" | "f64" => "a number",
        _ if !INTEGERS.contains(&rust_type) => return None,
        _ if found.starts_with("invalid value") => "an integer within this key's range",
        _ => "an integer",
    };
    Some(format!("{found}, expected {expected}"))
}
