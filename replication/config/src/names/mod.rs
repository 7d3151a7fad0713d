//! The host names of a configuration, which running processes look up again.

pub mod host;
pub(crate) mod resolver;
pub(crate) mod srv;

use std::collections::BTreeMap;

use hovercraft_core::id::NodeId;
use hovercraft_core::membership::{Addresses, HostName, Membership};
use r2p2::Address;
use toml::{Table, Value};

/// The host names in a configuration file. The default has none.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Names {
    pub(crate) nodes: Vec<NodeNames>,
    /// The value of `nodes` in the configuration, if it is a single DNS name for all nodes instead
    /// of a list.
    pub discovery: Option<String>,
    /// Host name and port of the aggregator.
    pub aggregator: Option<String>,
    /// Host name and port of the gateway.
    pub gateway: Option<String>,
    /// Host name and port of the router.
    pub router: Option<String>,
}

/// The unresolved addresses of a node, as written in the configuration file. At least one of them
/// is a host name rather than an IP address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeNames {
    pub(crate) node: NodeId,
    requests: String,
    group_requests: Option<String>,
    pub(crate) peers: String,
}

/// The present addresses of the host names in a configuration. Names that cannot be looked up are
/// missing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Found {
    /// The addresses of each node, the preferred ones first.
    pub nodes: BTreeMap<NodeId, Vec<Addresses>>,
    /// Address of the aggregator.
    pub aggregator: Option<Address>,
    /// Address of the gateway.
    pub gateway: Option<Address>,
    /// Address of the router.
    pub router: Option<Address>,
}

impl Names {
    pub(crate) fn of_file(file: &Table) -> Self {
        let nodes = file
            .get("nodes")
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        let role = |section: &str| {
            file.get(section)?
                .get("address")?
                .as_str()
                .filter(|text| host::is_name(text))
                .map(str::to_owned)
        };
        Self {
            nodes: nodes.filter_map(NodeNames::of_entry).collect(),
            discovery: file.get("nodes").and_then(Value::as_str).map(str::to_owned),
            aggregator: role("aggregator"),
            gateway: role("gateway"),
            router: role("router"),
        }
    }

    /// Whether the configuration has only IP addresses.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the names of `node`, or `None` if it has only IP addresses.
    #[inline]
    pub fn of_node(&self, node: NodeId) -> Option<&NodeNames> {
        self.nodes.iter().find(|names| names.node == node)
    }

    /// Returns the host name at which other nodes reach a node.
    pub fn host_of(&self, node: NodeId) -> Option<HostName> {
        let name = Some(&self.of_node(node)?.peers).filter(|text| host::is_name(text))?;
        HostName::parse(host::split(name).ok()?.0.as_bytes())
    }

    /// Returns a copy of the configured names, extended by the host names that `membership` records
    /// for members without a configured name. It adds none for `me`.
    #[inline] // The network thread calls this, and needs an optimized copy.
    pub fn with_members(&self, membership: &Membership, me: NodeId) -> Self {
        let missing = membership
            .names
            .iter()
            .filter(|(id, _)| id.node() != me && self.of_node(id.node()).is_none());
        let learnt = missing.filter_map(|(id, name)| {
            let Addresses {
                peers,
                requests,
                group_requests,
            } = membership.get(*id)?.addresses;
            let text = |at: Address| {
                if at.ip() == peers.ip() {
                    name.with_port(at.port())
                } else {
                    at.to_string()
                }
            };
            let group_requests = group_requests.map(text);
            Some(NodeNames {
                node: id.node(),
                requests: text(requests),
                group_requests,
                peers: text(peers),
            })
        });
        let mut all = self.clone();
        all.nodes.extend(learnt);
        all
    }

    /// Filters `names`, dropping each name that a configured node uses as its address for client
    /// requests (`requests`).
    pub fn others(&self, names: &[String]) -> Vec<String> {
        names
            .iter()
            .filter(|name| self.nodes.iter().all(|known| known.requests != **name))
            .cloned()
            .collect()
    }

    /// Returns the unresolved host name for which the address `placeholder` stands, if any.
    pub(crate) fn behind(&self, placeholder: Address) -> Option<&str> {
        self.all()
            .find(|name| host::placeholder(name) == Ok(placeholder))
            .map(String::as_str)
    }

    /// The addresses of nodes, aggregator, gateway and router as the configuration file spells
    /// them, before any look-up. Processes that have only IP addresses are left out.
    fn all(&self) -> impl Iterator<Item = &String> {
        let nodes = self.nodes.iter().flat_map(|of| {
            [&of.requests, &of.peers]
                .into_iter()
                .chain(&of.group_requests)
        });
        nodes
            .chain(&self.aggregator)
            .chain(&self.gateway)
            .chain(&self.router)
    }

    /// Begins to look up all names at the same time, so that a slow name does not use up the time
    /// limit of the others.
    pub(crate) fn prepare(&self) {
        host::prepare(self.all());
    }

    /// Looks up the host names of nodes, aggregator, gateway and router. This can take seconds.
    pub fn look_up(&self) -> Found {
        let role = |name: &Option<String>| host::look_up(name.as_ref()?).ok();
        Found {
            nodes: self
                .nodes
                .iter()
                .filter_map(|names| Some((names.node, names.look_up().ok()?)))
                .collect(),
            aggregator: role(&self.aggregator),
            gateway: role(&self.gateway),
            router: role(&self.router),
        }
    }

    /// Looks up the single DNS name for all nodes, and returns their addresses for requests. The
    /// list is empty if no such name is configured.
    pub fn discover(&self) -> Result<Vec<Address>, String> {
        match &self.discovery {
            None => Ok(Vec::new()),
            Some(name) if srv::is_service(name) => Ok(host::look_up_service(name)?
                .iter()
                .filter_map(|at| host::look_up(at).ok())
                .collect()),
            Some(name) => host::look_up_all(name),
        }
    }
}

impl NodeNames {
    /// Derives a node's `host:port` names from its `advertise` setting, `name`. Clients send
    /// requests to the port in `name`, and other nodes use that port plus one. Returns `None` if
    /// `name` is malformed or has the highest port.
    pub(crate) fn advertised(node: NodeId, name: &str) -> Option<Self> {
        let (host, port) = host::split(name).ok()?;
        Some(Self {
            node,
            requests: name.to_owned(),
            group_requests: None,
            peers: format!("{host}:{}", port.checked_add(1)?),
        })
    }

    fn of_entry(entry: &Value) -> Option<Self> {
        let text = |key| entry.get(key).and_then(Value::as_str).map(str::to_owned);
        let node = NodeId(u16::try_from(entry.get("id")?.as_integer()?).ok()?);
        let requests = text("requests")
            .or_else(|| text("advertise"))
            .or_else(|| text("listen"))?;
        let peers = text("peers").or_else(|| Some(Self::advertised(node, &requests)?.peers))?;
        let group_requests = text("group_requests");
        let has_name = [&requests, &peers]
            .into_iter()
            .chain(&group_requests)
            .any(|text| host::is_name(text));
        has_name.then_some(Self {
            node,
            requests,
            group_requests,
            peers,
        })
    }

    /// Resolves the node's host names. The name in `peers`, at which other nodes reach this one,
    /// may resolve to several IP addresses. The result has one complete set of the node's socket
    /// addresses for each of them.
    pub(crate) fn look_up(&self) -> Result<Vec<Addresses>, String> {
        let (own_host, _) = host::split(&self.peers)?;
        let complete = |peers: Address| {
            let other = |text: &str| match host::split(text)? {
                (name, port) if name == own_host => Ok(Address::new(peers.ip(), port)),
                _ => host::look_up(text),
            };
            Ok(Addresses {
                peers,
                requests: other(&self.requests)?,
                group_requests: self.group_requests.as_deref().map(other).transpose()?,
            })
        };
        host::look_up_all(&self.peers)?
            .into_iter()
            .map(complete)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_with_names_are_looked_up_again() {
        let node = |id, host| format!("[[nodes]]\nid = {id}\nadvertise = \"{host}:1\"\n");
        let found =
            Names::of_file(&(node(1, "[::1]") + &node(2, "localhost")).parse().unwrap()).look_up();
        assert_eq!(found.nodes.keys().collect::<Vec<_>>(), [&NodeId(2)]);
        assert_eq!(
            found.nodes[&NodeId(2)][0].peers,
            "127.0.0.1:2".parse().unwrap()
        );
    }
}
