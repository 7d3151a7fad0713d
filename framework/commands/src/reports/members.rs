use hovercraft_core::admin::MembersReport;
use hovercraft_core::membership::HostName;
use hovercraft_core::{Incarnation, MemberId};
use serde_json::{Value, json};

use crate::output::Table;

pub(crate) fn member_name(id: MemberId) -> String {
    match id.incarnation() {
        Incarnation(1) => id.node().to_string(),
        Incarnation(number) => format!("{}.{number}", id.node()),
    }
}

pub(crate) fn heading(report: &MembersReport) -> String {
    let epoch = report.membership.epoch;
    let leader = match report.leader {
        Some(leader) => format!("leader {leader}"),
        None => "no leader".to_owned(),
    };
    let change = if report.membership.is_joint() {
        ", membership change in progress"
    } else {
        ""
    };
    let awaited: String = report
        .membership
        .awaited
        .iter()
        .map(|node| format!(", {node} has to rejoin"))
        .collect();
    format!("epoch {epoch}, {leader}{change}{awaited}")
}

pub(crate) fn table(report: &MembersReport) -> Table {
    let mut table = Table::new(&["node", "role", "requests", "peers", "group requests"]);
    for (id, member) in &report.membership.members {
        let addresses = member.addresses;
        let group_requests = addresses
            .group_requests
            .map_or_else(|| "-".to_owned(), |address| address.to_string());
        let host = report
            .membership
            .names
            .get(id)
            .map(|host| format!(" ({})", host.as_str()))
            .unwrap_or_default();
        table.row([
            member_name(*id),
            member.role.name().to_owned(),
            addresses.requests.to_string(),
            format!("{}{host}", addresses.peers),
            group_requests,
        ]);
    }
    table
}

pub(crate) fn to_json(report: &MembersReport) -> Value {
    let members = report.membership.members.iter().map(|(id, member)| {
        json!({
            "node": id.node().0,
            "incarnation": id.incarnation().0,
            "role": member.role.name(),
            "requests": member.addresses.requests,
            "group_requests": member.addresses.group_requests,
            "peers": member.addresses.peers,
            "host": report.membership.names.get(id).map(HostName::as_str),
        })
    });
    let removed = report
        .membership
        .removed
        .iter()
        .map(|(node, incarnation)| json!({ "node": node.0, "incarnation": incarnation.0 }));
    json!({
        "epoch": report.membership.epoch,
        "leader": report.leader.map(|leader| leader.0),
        "changing": report.membership.is_joint(),
        "members": members.collect::<Vec<_>>(),
        "removed": removed.collect::<Vec<_>>(),
        "awaited": report.membership.awaited.iter().map(|node| node.0).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hovercraft_core::{Addresses, Membership, NodeId};
    use r2p2::Address;

    use super::*;

    fn report() -> MembersReport {
        let at = |port| Address::v4(Ipv4Addr::LOCALHOST, port);
        let addresses = |base| Addresses {
            peers: at(base + 2),
            requests: at(base),
            group_requests: None,
        };
        let voters = [1, 2].map(|node| {
            (
                MemberId::new(NodeId(node), Incarnation(1)),
                addresses(7390 + 10 * node),
            )
        });
        let (_, membership) = Membership::from_voters(voters)
            .with_learner(NodeId(3), addresses(7420), true, Incarnation(1))
            .expect("node id 3 is free");
        MembersReport {
            cluster: hovercraft_core::id::ClusterId(7),
            membership,
            leader: Some(NodeId(2)),
            term: 1,
            ..Default::default()
        }
    }

    #[test]
    fn the_text_shows_epoch_leader_and_members() {
        assert_eq!(heading(&report()), "epoch 2, leader n2");
        let leaderless = MembersReport {
            leader: None,
            ..report()
        };
        assert_eq!(heading(&leaderless), "epoch 2, no leader");
        let text = table(&report()).to_string();
        assert!(
            text.lines()
                .any(|line| line.starts_with("n3.2") && line.contains("learner")),
            "{text}"
        );
    }

    #[test]
    fn the_json_has_epoch_leader_and_members() {
        let json = to_json(&report());
        assert_eq!(
            (json["epoch"].as_u64(), json["leader"].as_u64()),
            (Some(2), Some(2))
        );
        assert_eq!(json["members"][0]["requests"], "127.0.0.1:7400");
        assert_eq!(
            (
                &json["members"][2]["incarnation"],
                &json["members"][2]["role"]
            ),
            (&json!(2), &json!("learner"))
        );
        assert_eq!(json["members"][0]["group_requests"], Value::Null);
    }

    #[test]
    fn later_incarnations_are_named() {
        assert_eq!(member_name(MemberId::new(NodeId(2), Incarnation(1))), "n2");
        assert_eq!(
            member_name(MemberId::new(NodeId(2), Incarnation(3))),
            "n2.3"
        );
    }
}
