//! Discovery of all nodes through one DNS name in the configuration: a headless service, or SRV
//! records.
//!
//! A client needs only some addresses, and asks there for the members. Nodes must agree on the ids
//! and the number of the initial members. Otherwise two of them that see different records would
//! found two clusters. So they need `initial_nodes`, and SRV targets with their ids in the names.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hovercraft_core::id::NodeId;
use r2p2::Address;

use super::node_entry::{NodeEntry, NodeSection};
use crate::NODES_MAX;
use crate::names::{Names, NodeNames, host, srv};

/// Looks up the cluster's nodes under `name`, the single DNS name that the configuration gives for
/// all of them. `names` must contain the same name.
///
/// If `name` refers to SRV records and `initial_nodes` is set, the result also has the host name of
/// each node. Otherwise the node ids in the result are provisional, and only clients can use them.
pub(super) fn nodes(
    name: &str,
    initial_nodes: Option<u16>,
    names: &Names,
) -> Result<(Vec<NodeEntry>, Vec<NodeNames>), String> {
    let initial = initial_nodes.filter(|_| srv::is_service(name));
    let mut hosts = Vec::new();
    let found: Vec<(u16, Address)> = if let Some(count) = initial {
        let named = number(&host::look_up_service(name)?, count)?;
        hosts.extend(
            named
                .iter()
                .filter_map(|(id, name)| NodeNames::advertised(NodeId(*id), name)),
        );
        named
            .iter()
            .map(|(id, name)| Ok((*id, host::present(name)?)))
            .collect::<Result<_, String>>()?
    } else {
        // A node may appear once for each family.
        let all = names.discover()?;
        (1..)
            .zip(
                all.iter()
                    .copied()
                    .filter(|at| at.ip().is_ipv4() == all[0].ip().is_ipv4()),
            )
            .take(NODES_MAX)
            .collect()
    };
    let has_ipv6 = found
        .iter()
        .any(|(_, at)| at.ip().is_ipv6() && !host::is_placeholder(*at));
    let any: IpAddr = if has_ipv6 {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    };
    let entry = |(id, at): (u16, Address)| {
        let listen = initial
            .filter(|_| !at.ip().is_loopback())
            .map(|_| Address::new(any, 0));
        let join = initial.is_some_and(|count| id > count);
        NodeEntry::try_from(NodeSection {
            id: Some(id),
            join,
            listen,
            advertise: Some(at),
            ..NodeSection::default()
        })
    };
    Ok((
        found.into_iter().map(entry).collect::<Result<_, _>>()?,
        hosts,
    ))
}

/// Returns the SRV targets by node id. The id is the number at the end of a target's first label,
/// as in `node-2`. Ids up to `initial` that have no record get a name of the same pattern.
fn number(targets: &[String], initial: u16) -> Result<BTreeMap<u16, String>, String> {
    let mut named = BTreeMap::new();
    let mut pattern = ("", "");
    for target in targets {
        let (label, rest) = target.split_at(target.find(['.', ':']).unwrap_or(0));
        pattern = (label.trim_end_matches(|c: char| c.is_ascii_digit()), rest);
        let id = label[pattern.0.len()..]
            .parse()
            .ok()
            .filter(|id| *id > 0 && !named.contains_key(id));
        let id = id.ok_or_else(|| {
            format!(
                "the SRV target `{target}` has no node id of its own; name the hosts node-1, \
                 node-2, …"
            )
        })?;
        named.insert(id, target.clone());
    }
    for id in 1..=initial.min(NODES_MAX as u16 + 1) {
        named
            .entry(id)
            .or_insert_with(|| format!("{}{id}{}", pattern.0, pattern.1));
    }
    Ok(named)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClusterConfig;

    #[test]
    fn nodes_that_see_different_records_agree_on_the_first_members() {
        let of = |targets: &[&str]| {
            number(
                &targets.iter().map(ToString::to_string).collect::<Vec<_>>(),
                3,
            )
        };
        assert_eq!(of(&["kv-1.a:7"]), of(&["kv-2.a:7", "kv-3.a:7"]));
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
                .check_own_name(NodeId(1))
                .unwrap_err()
                .to_string()
                .contains("initial_nodes")
        );
    }
}
