//! Host names in the configuration, which running processes keep resolving.

pub mod host;
mod local;
pub(crate) mod resolver;
pub(crate) mod srv;
pub(crate) mod this_machine;

use std::collections::BTreeMap;

use hovercraft_core::id::NodeId;
use hovercraft_core::membership::{Addresses, HostName, Membership};
use r2p2::Address;
use toml::{Table, Value};

use self::host::LookUpError;

/// The host names in a configuration file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Names {
    pub(crate) nodes: Vec<NodeNames>,
    /// The value of `nodes`, if it's a single DNS name instead of a list.
    pub discovery: Option<String>,
    /// The aggregator's `host:port`.
    pub aggregator: Option<String>,
    /// The gateway's `host:port`.
    pub gateway: Option<String>,
    /// The router's `host:port`.
    pub router: Option<String>,
    /// The nodes that weren't on loopback when the file was read, including unresolved ones.
    pub(crate) other_machines: Vec<Address>,
}

/// A node's addresses as written in the file. At least one is a host name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeNames {
    pub(crate) node: NodeId,
    requests: String,
    group_requests: Option<String>,
    pub(crate) peers: String,
}

/// The result of [`Names::look_up`]. Names that didn't resolve are omitted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Resolved {
    /// Each node's addresses, in order of preference.
    pub nodes: BTreeMap<NodeId, Vec<Addresses>>,
    /// The aggregator's address.
    pub aggregator: Option<Address>,
    /// The gateway's address.
    pub gateway: Option<Address>,
    /// The router's address.
    pub router: Option<Address>,
}

impl Names {
    pub(crate) fn from_table(file: &Table) -> Self {
        let nodes = file
            .get("nodes")
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        let role_name = |section: &str| {
            file.get(section)?
                .get("address")?
                .as_str()
                .filter(|text| host::is_name(text))
                .map(str::to_owned)
        };

        Self {
            nodes: nodes.filter_map(NodeNames::from_entry).collect(),
            discovery: file.get("nodes").and_then(Value::as_str).map(str::to_owned),
            aggregator: role_name("aggregator"),
            gateway: role_name("gateway"),
            router: role_name("router"),
            other_machines: Vec::new(),
        }
    }

    /// Whether the configuration has only IP addresses.
    pub fn is_empty(&self) -> bool {
        self.discovery.is_none() && self.iter_names().next().is_none()
    }

    /// Returns `node`'s names, or `None` if it only has IP addresses.
    #[inline]
    pub fn of_node(&self, node: NodeId) -> Option<&NodeNames> {
        self.nodes.iter().find(|names| names.node == node)
    }

    /// Returns the host name at which peers reach `node`.
    pub fn host_of(&self, node: NodeId) -> Option<HostName> {
        let peers = &self.of_node(node)?.peers;
        if !host::is_name(peers) {
            return None;
        }
        let (host, _) = host::split_host_port(peers).ok()?;
        HostName::parse(host.as_bytes())
    }

    /// Adds the host names that `membership` records for other members without a configured name.
    #[inline] // Called from the network thread, which needs an optimized copy.
    pub fn with_members(&self, membership: &Membership, me: NodeId) -> Self {
        let mut names = self.clone();
        for (id, name) in membership.names.iter() {
            if id.node() == me || self.of_node(id.node()).is_some() {
                continue;
            }
            let Some(member) = membership.get(*id) else {
                continue;
            };

            let addresses = member.addresses;
            let with_name = |address: Address| {
                if address.ip() == addresses.peers.ip() {
                    name.with_port(address.port())
                } else {
                    address.to_string()
                }
            };
            names.nodes.push(NodeNames {
                node: id.node(),
                requests: with_name(addresses.requests),
                group_requests: addresses.group_requests.map(with_name),
                peers: with_name(addresses.peers),
            });
        }
        names
    }

    /// Returns those `names` that aren't a configured node's `requests` address.
    pub fn filter_unconfigured(&self, names: &[String]) -> Vec<String> {
        names
            .iter()
            .filter(|name| self.nodes.iter().all(|known| known.requests != **name))
            .cloned()
            .collect()
    }

    pub(crate) fn name_of_placeholder(&self, placeholder: Address) -> Option<&str> {
        self.iter_names()
            .find(|name| host::placeholder(name) == Ok(placeholder))
            .map(String::as_str)
    }

    fn iter_names(&self) -> impl Iterator<Item = &String> {
        let nodes = self.nodes.iter().flat_map(|node| {
            [&node.requests, &node.peers]
                .into_iter()
                .chain(&node.group_requests)
        });
        nodes
            .chain(&self.aggregator)
            .chain(&self.gateway)
            .chain(&self.router)
    }

    /// Starts all lookups concurrently, so that a slow one doesn't use up the others' time.
    pub(crate) fn start_look_ups(&self) {
        host::start_look_ups(self.iter_names());
    }

    /// Resolves the names of all nodes and network roles. May block for seconds.
    pub fn look_up(&self) -> Resolved {
        let role = |name: &Option<String>| host::look_up(name.as_ref()?).ok();
        let mut found = Resolved {
            nodes: self
                .nodes
                .iter()
                .filter_map(|names| Some((names.node, names.look_up().ok()?)))
                .collect(),
            aggregator: role(&self.aggregator),
            gateway: role(&self.gateway),
            router: role(&self.router),
        };
        if !self.other_machines.is_empty() {
            found.replace_alias(&self.other_machines);
        }
        found
    }

    /// Resolves one `host:port` the same way. May block for seconds.
    pub fn look_up_one(&self, name: &str) -> Option<Address> {
        self.without_alias(host::look_up(name).ok()?)
    }

    /// Replaces [the alias](this_machine::is_alias) for this machine in a cluster that spans
    /// machines. Returns `None` if there is no route to the others.
    pub(crate) fn without_alias(&self, address: Address) -> Option<Address> {
        if self.other_machines.is_empty() || !this_machine::is_alias(address) {
            return Some(address);
        }
        let ip = this_machine::address_towards(self.other_machines.iter().copied())?;
        Some(Address::new(ip, address.port()))
    }

    /// Resolves [`discovery`](Self::discovery), if set, to the nodes' `requests` addresses.
    pub fn discover(&self) -> Result<Vec<Address>, LookUpError> {
        let Some(name) = &self.discovery else {
            return Ok(Vec::new());
        };
        if !srv::is_srv_name(name) {
            return host::look_up_all(name);
        }

        let targets = host::look_up_service(name)?;
        Ok(targets
            .iter()
            .filter_map(|target| host::look_up(target).ok())
            .collect())
    }
}

impl Resolved {
    /// Replaces [the alias](this_machine::is_alias) for this machine with the address that the other
    /// machines see. Without a route to any of them, such a name counts as unresolved.
    fn replace_alias(&mut self, other_machines: &[Address]) {
        let current = self.nodes.values().flatten().map(|node| node.peers);
        let own_ip = this_machine::address_towards(current.chain(other_machines.iter().copied()));
        let replace = |address: Address| {
            if this_machine::is_alias(address) {
                own_ip.map(|ip| Address::new(ip, address.port()))
            } else {
                Some(address)
            }
        };
        let replace_all = |node: &Addresses| {
            Some(Addresses {
                peers: replace(node.peers)?,
                requests: replace(node.requests)?,
                group_requests: node.group_requests.and_then(replace),
            })
        };

        self.nodes.retain(|_, candidates| {
            *candidates = candidates.iter().filter_map(replace_all).collect();
            !candidates.is_empty()
        });
        for role in [&mut self.aggregator, &mut self.gateway, &mut self.router] {
            *role = role.and_then(replace);
        }
    }
}

impl NodeNames {
    /// Expands `advertise`: requests use its port, and peers the next one.
    pub(crate) fn from_advertised(node: NodeId, name: &str) -> Option<Self> {
        let (host, port) = host::split_host_port(name).ok()?;
        Some(Self {
            node,
            requests: name.to_owned(),
            group_requests: None,
            peers: format!("{host}:{}", port.checked_add(1)?),
        })
    }

    /// Reads one `[[nodes]]` table.
    ///
    /// Returns `None` if the `[[nodes]]` table is incomplete or has only IP addresses.
    fn from_entry(entry: &Value) -> Option<Self> {
        let text = |key| entry.get(key).and_then(Value::as_str).map(str::to_owned);
        let node = NodeId(u16::try_from(entry.get("id")?.as_integer()?).ok()?);
        let requests = text("requests")
            .or_else(|| text("advertise"))
            .or_else(|| text("listen"))?;
        let peers =
            text("peers").or_else(|| Some(Self::from_advertised(node, &requests)?.peers))?;
        let group_requests = text("group_requests");

        let has_name = [&requests, &peers]
            .into_iter()
            .chain(&group_requests)
            .any(|text| host::is_name(text));
        if !has_name {
            return None;
        }
        Some(Self {
            node,
            requests,
            group_requests,
            peers,
        })
    }

    /// Returns the addresses that stand in for these names while they don't resolve.
    pub(crate) fn placeholders(&self) -> Result<Addresses, LookUpError> {
        let stand_in = |text: &str| text.parse().or_else(|_| host::placeholder(text));
        Ok(Addresses {
            peers: stand_in(&self.peers)?,
            requests: stand_in(&self.requests)?,
            group_requests: self.group_requests.as_deref().map(stand_in).transpose()?,
        })
    }

    /// Returns a full set of addresses for each IP address that `peers` resolves to.
    pub(crate) fn look_up(&self) -> Result<Vec<Addresses>, LookUpError> {
        let (peers_host, _) = host::split_host_port(&self.peers)?;
        let addresses_for = |peers: Address| {
            // Addresses that share the host name of `peers` must share its IP address too.
            let resolve = |text: &str| match host::split_host_port(text)? {
                (name, port) if name == peers_host => Ok(Address::new(peers.ip(), port)),
                _ => host::look_up(text),
            };
            Ok(Addresses {
                peers,
                requests: resolve(&self.requests)?,
                group_requests: self.group_requests.as_deref().map(resolve).transpose()?,
            })
        };

        host::look_up_all(&self.peers)?
            .into_iter()
            .map(addresses_for)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_with_names_are_looked_up_again() {
        let node = |id, host| format!("[[nodes]]\nid = {id}\nadvertise = \"{host}:1\"\n");
        let found = Names::from_table(&(node(1, "[::1]") + &node(2, "localhost")).parse().unwrap())
            .look_up();
        assert_eq!(found.nodes.keys().collect::<Vec<_>>(), [&NodeId(2)]);
        assert_eq!(
            found.nodes[&NodeId(2)][0].peers,
            "127.0.0.1:2".parse().unwrap()
        );
    }
}
