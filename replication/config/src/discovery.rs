//! Discovers all nodes through a single DNS name: a headless service, or SRV records.
//!
//! Discovery is simple for a client, which needs only one address and can ask that node for the
//! other members. Nodes, however, must agree on the initial members. Otherwise, two nodes that see
//! different DNS records would create two clusters. Nodes therefore also need the `initial_nodes`
//! setting, and SRV targets whose names contain the node id.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hovercraft_core::id::NodeId;
use r2p2::Address;

use super::node_entry::{NodeEntry, NodeSection, NodeSectionError};
use crate::NODES_MAX;
use crate::names::{Names, NodeNames, host, srv};

pub(super) struct Discovered {
    pub(super) entries: Vec<NodeEntry>,
    /// Empty if the node ids are provisional, in which case only clients can use the entries.
    pub(super) names: Vec<NodeNames>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum DiscoveryError {
    #[error(transparent)]
    LookUp(#[from] host::LookUpError),
    #[error(transparent)]
    Node(#[from] NodeSectionError),
    #[error(
        "the SRV target `{target}` does not contain a unique node id; name the hosts node-1, \
         node-2, …"
    )]
    NoUniqueId { target: String },
}

/// Looks up the nodes under `name`, which must be `names.discovery`.
pub(super) fn discover_nodes(
    name: &str,
    initial_nodes: Option<u16>,
    names: &Names,
) -> Result<Discovered, DiscoveryError> {
    let initial_nodes = if srv::is_srv_name(name) {
        initial_nodes
    } else {
        None
    };

    let mut addresses = BTreeMap::new();
    let mut node_names = Vec::new();
    if let Some(count) = initial_nodes {
        for (id, target) in targets_by_id(&host::look_up_service(name)?, count)? {
            node_names.extend(NodeNames::from_advertised(NodeId(id), &target));
            addresses.insert(id, host::look_up_or_placeholder(&target)?);
        }
    } else {
        // A dual-stack node appears twice, so stick to one IP family.
        let discovered = names.discover()?;
        let same_family = discovered
            .iter()
            .copied()
            .filter(|address| address.ip().is_ipv4() == discovered[0].ip().is_ipv4());
        addresses.extend((1..).zip(same_family).take(NODES_MAX));
    }

    let has_ipv6 = addresses
        .values()
        .any(|address| address.ip().is_ipv6() && !host::is_placeholder(*address));
    let wildcard: IpAddr = if has_ipv6 {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    };

    let mut entries = Vec::new();
    for (id, address) in addresses {
        let mut section = NodeSection {
            id: Some(id),
            join: initial_nodes.is_some_and(|count| id > count),
            advertise: Some(address),
            ..NodeSection::default()
        };
        if initial_nodes.is_some() && !address.ip().is_loopback() {
            section.listen = Some(Address::new(wildcard, 0));
        }
        entries.push(NodeEntry::try_from(section)?);
    }
    Ok(Discovered {
        entries,
        names: node_names,
    })
}

/// Indexes SRV targets by the number that ends their first label, as in `node-2`. Initial members
/// without a record get a name that follows the same pattern.
fn targets_by_id(
    targets: &[String],
    initial_nodes: u16,
) -> Result<BTreeMap<u16, String>, DiscoveryError> {
    let mut by_id = BTreeMap::new();
    let mut prefix = "";
    let mut suffix = "";
    for target in targets {
        let (label, rest) = target.split_at(target.find(['.', ':']).unwrap_or(0));
        prefix = label.trim_end_matches(|c: char| c.is_ascii_digit());
        suffix = rest;

        let id = label[prefix.len()..].parse::<u16>().unwrap_or(0);
        if id == 0 || by_id.contains_key(&id) {
            return Err(DiscoveryError::NoUniqueId {
                target: target.clone(),
            });
        }
        by_id.insert(id, target.clone());
    }

    // One node too many is enough for validation to reject an excessive `initial_nodes`.
    for id in 1..=initial_nodes.min(NODES_MAX as u16 + 1) {
        by_id
            .entry(id)
            .or_insert_with(|| format!("{prefix}{id}{suffix}"));
    }
    Ok(by_id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClusterConfig;

    #[test]
    fn nodes_that_see_different_records_agree_on_the_first_members() {
        let of = |targets: &[&str]| {
            targets_by_id(
                &targets.iter().map(ToString::to_string).collect::<Vec<_>>(),
                3,
            )
        };
        assert_eq!(
            of(&["kv-1.a:7"]).unwrap(),
            of(&["kv-2.a:7", "kv-3.a:7"]).unwrap()
        );
        assert_eq!(of(&["kv-1.a:7"]).unwrap()[&3], "kv-3.a:7");
        assert!(
            of(&["kv.a:7"]).is_err()
                && of(&["kv-0.a:7"]).is_err()
                && of(&["a1:7", "b1:7"]).is_err()
        );
    }

    #[test]
    fn a_node_cannot_start_with_a_provisional_id() {
        let config = ClusterConfig::parse("nodes = \"localhost:7400\"").unwrap();
        assert_eq!(config.nodes[0].requests, "127.0.0.1:7400".parse().unwrap());
        assert!(
            config
                .check_node_host_name(NodeId(1))
                .unwrap_err()
                .to_string()
                .contains("initial_nodes")
        );
    }
}
