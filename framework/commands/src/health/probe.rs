//! Tells a member that is down from one that runs but doesn't answer us.
//!
//! Nodes silently drop datagrams that are sealed with a key they don't have, so a majority that has
//! finished a key rotation looks lost from a machine that missed it. However, a running node also
//! accepts TCP connections at its peer address, without any key.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use hovercraft_config::ClusterConfig;
use hovercraft_core::{Membership, NodeId};
use r2p2::Address;

/// A member whose peer address accepts connections.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Listening {
    pub(crate) node: NodeId,
    pub(crate) requests: Address,
    pub(crate) peers: Address,
}

/// Probes the members that have not `answered`, and returns those that are listening, ordered by
/// id. `answered` has the id in each report, and the address that it came from.
///
/// Both `membership` and `config` can be out of date, so a member is tried at the addresses from
/// either, and may be returned twice.
pub(crate) fn listening_members(
    config: &ClusterConfig,
    membership: Option<&Membership>,
    answered: &[(NodeId, Address)],
    timeout: Duration,
) -> Vec<Listening> {
    let members = membership.iter().flat_map(|it| &it.members);
    let members = members.map(|(id, it)| (id.node(), it.addresses.requests, it.addresses.peers));
    let configured = config
        .nodes
        .iter()
        .filter(|entry| membership.is_none_or(|it| !is_removed(it, entry.node())))
        .map(|entry| (entry.node(), entry.requests, entry.peers));
    // If all nodes share one host name, the configured ids don't say which address is whose.
    let has_answered = |node, requests| answered.iter().any(|it| it.0 == node || it.1 == requests);
    let silent: BTreeSet<_> = members
        .chain(configured)
        .filter(|(node, requests, _)| !has_answered(*node, *requests))
        .collect();

    thread::scope(|scope| {
        let spawn = |(node, requests, peers): (NodeId, Address, Address)| {
            scope.spawn(move || {
                TcpStream::connect_timeout(&peers.into(), timeout).ok()?;
                Some(Listening {
                    node,
                    requests,
                    peers,
                })
            })
        };
        let threads: Vec<_> = silent.into_iter().map(spawn).collect();
        threads
            .into_iter()
            .filter_map(|thread| {
                thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
            .collect()
    })
}

fn is_removed(membership: &Membership, node: NodeId) -> bool {
    membership.removed.contains_key(&node) && !membership.is_expected(node)
}

/// What to do about members that are listening, but don't answer.
pub(crate) const UNREADABLE_REMEDY: &str = "Run `hovercraft status` on their machines, and compare \
    their key file with this one, because nodes ignore a key that they do not have. Also check \
    that UDP reaches them, and that their processes are not suspended.";

/// Names the members, as in `n1 (10.0.0.1:7401), n2 (10.0.0.2:7401)`.
pub(crate) fn describe_listening(members: &[Listening]) -> String {
    let describe = |member: &Listening| format!("{} ({})", member.node, member.peers);
    Vec::from_iter(members.iter().map(describe)).join(", ")
}
