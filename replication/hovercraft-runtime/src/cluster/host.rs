//! Addresses in the configuration: `10.0.0.1:7400`, or with a host name, `node-1:7400`.
//!
//! Names are looked up when the file is read. A node looks up those of all nodes again while it runs,
//! because they may get other addresses ([`NodeNames`]).

use std::net::{SocketAddr, ToSocketAddrs};

use hovercraft_core::id::NodeId;
use hovercraft_core::membership::Addresses;
use r2p2::Address;
use serde::{Deserialize, Deserializer, de};
use toml::{Table, Value};

/// The addresses of a node as the configuration file states them, with at least one host name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeNames {
    /// Id of the node.
    pub node: NodeId,
    requests: String,
    group_requests: Option<String>,
    peers: String,
}

impl NodeNames {
    /// Looks up the names. This can take seconds.
    ///
    /// # Errors
    /// The first name that cannot be looked up, and why.
    pub fn addresses(&self) -> Result<Addresses, String> {
        Ok(Addresses {
            peers: look_up(&self.peers)?,
            requests: look_up(&self.requests)?,
            group_requests: self.group_requests.as_deref().map(look_up).transpose()?,
        })
    }

    /// The nodes in a configuration file that have host names.
    pub(super) fn of_file(file: &Table) -> Vec<Self> {
        let nodes = file.get("nodes").and_then(Value::as_array).into_iter().flatten();
        let names = nodes.filter_map(|entry| {
            let text = |key| entry.get(key).and_then(Value::as_str).map(str::to_owned);
            let node = u16::try_from(entry.get("id")?.as_integer()?).ok()?;
            let (requests, group_requests, peers) = (text("requests")?, text("group_requests"), text("peers")?);
            let is_name = |text: &String| text.parse::<Address>().is_err();
            let has_name = is_name(&requests) || is_name(&peers) || group_requests.as_ref().is_some_and(is_name);
            has_name.then_some(Self { node: NodeId(node), requests, group_requests, peers })
        });
        names.collect()
    }
}

/// Returns the address of `text`, a host and a port. IPv4 is preferred.
pub(super) fn look_up(text: &str) -> Result<Address, String> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    if !text.contains(':') {
        return Err(format!("`{text}` has no port: write it as `{text}:7400`"));
    }
    let found = text.to_socket_addrs().map_err(|error| format!("cannot look up the host name in `{text}`: {error}"))?;
    found.min_by_key(SocketAddr::is_ipv6).map(Address::from).ok_or_else(|| format!("`{text}` has no address"))
}

/// For serde: an address or a name.
pub(super) fn one<'de, D: Deserializer<'de>>(from: D) -> Result<Address, D::Error> {
    look_up(&String::deserialize(from)?).map_err(de::Error::custom)
}

/// For serde: an address or a name that may be missing.
pub(super) fn optional<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Address>, D::Error> {
    one(from).map(Some)
}

/// For serde: a list of addresses and names.
pub(super) fn list<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Address>, D::Error> {
    let all = Vec::<String>::deserialize(from)?;
    all.iter().map(|text| look_up(text)).collect::<Result<_, _>>().map_err(de::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_names_are_accepted() {
        let local = "127.0.0.1:7400".parse().unwrap();
        assert_eq!(look_up("127.0.0.1:7400"), Ok(local));
        assert_eq!(look_up("localhost:7400"), Ok(local));
        assert!(look_up("localhost").unwrap_err().contains("no port"));
        assert!(look_up("does-not-exist.invalid:7400").unwrap_err().contains("look up"));
    }

    #[test]
    fn only_nodes_with_names_are_looked_up_again() {
        let node = |id, host| format!("[[nodes]]\nid = {id}\nrequests = \"{host}:1\"\npeers = \"{host}:2\"\n");
        let file = (node(1, "127.0.0.1") + &node(2, "localhost")).parse().unwrap();
        let names = NodeNames::of_file(&file);
        assert_eq!(names.iter().map(|names| names.node).collect::<Vec<_>>(), [NodeId(2)]);
        assert_eq!(names[0].addresses().unwrap().peers, "127.0.0.1:2".parse().unwrap());
    }
}
