//! The output of `status --json`. Its fields are stable (docs/reference/compatibility.md).

use std::path::Path;

use hovercraft_core::admin::MembersReport;
use hovercraft_core::node::{Histogram, PeerStatus, StatusReport, Waits};
use hovercraft_multicast::CounterValue;
use serde_json::{Value, json};

use super::survey::{NoStatus, NodeReply, RoleReply, Survey};
use crate::reports::{REPLIES_SENT, counter, members, quota_to_json};

/// Describes the cluster, with every queried process under `nodes` and the membership under
/// `members`.
pub(super) fn render(
    config: &Path,
    survey: &Survey,
    roles: &[RoleReply],
    problem: Option<&str>,
) -> Value {
    let mut json = match survey.members() {
        Some(report) => {
            let mut json = membership_to_json(report);
            for (position, id) in report.membership.members.keys().enumerate() {
                add_state(&mut json["members"][position], survey.report_of(*id));
            }
            json
        }
        None => json!({
            "cluster": null,
            "epoch": null,
            "changing": null,
            "members": [],
            "removed": [],
            "awaited": [],
        }),
    };

    let newest = survey.newest_report();
    json["settings"] = newest
        .map(|report| counters_to_json(&report.settings))
        .into();
    json["quota"] = newest
        .and_then(|report| report.quota)
        .map(quota_to_json)
        .into();
    json["skipped"] = newest
        .map(|report| report.skipped.clone())
        .unwrap_or_default()
        .into();

    json["config"] = json!(config);
    json["serving"] = survey.outage().is_none().into();
    json["problem"] = problem.into();
    // The membership may still name a leader that has failed.
    json["leader"] = survey.leader().map(|leader| leader.0).into();
    json["nodes"] = survey.nodes().iter().map(node_to_json).collect();
    json["roles"] = roles.iter().map(role_to_json).collect();
    json
}

pub(super) fn render_members(config: &Path, report: &MembersReport, error: &str) -> Value {
    let mut json = membership_to_json(report);
    json["config"] = json!(config);
    json["error"] = error.into();
    json
}

fn membership_to_json(report: &MembersReport) -> Value {
    let mut json = members::to_json(report);
    json["cluster"] = format!("{:016x}", report.cluster.0).into();
    json
}

fn add_state(member: &mut Value, report: Option<&StatusReport>) {
    member["reachable"] = report.is_some().into();
    member["ready"] = report
        .is_some_and(|report| report.unready().is_none())
        .into();
    let Some(report) = report else { return };

    member["state"] = report.role.clone().into();
    member["epoch"] = report.epoch.into();
    member["term"] = report.term.into();
    member["last"] = report.last.into();
    member["commit"] = report.commit.into();
    member["applied"] = report.applied.into();
    member["durability"] = report.durability.clone().into();
    member["build_version"] = report.build_version.into();
    member["active_version"] = report.active_version.into();
    member["halted"] = report.halted.into();
    member["diverged_at"] = report.diverged_at.into();
    member["repair_held"] = report.is_repair_held.into();
    member["disputed_at"] = report.disputed_at.into();
    member["fields_differ_at"] = report.fields_differ_at.into();
    member["confirmed"] = report.confirmed.into();
    member["affected_from"] = report
        .difference
        .as_ref()
        .map(|difference| difference.affected_from)
        .into();
    member["build"] = format!("{:016x}", report.build).into();
}

fn node_to_json(node: &NodeReply) -> Value {
    let id = node.id.0;
    let report = match &node.status {
        Ok(report) => report,
        Err(NoStatus::Denied(error) | NoStatus::Unreachable(error)) => {
            return json!({
                "node": id,
                "address": node.address,
                "reachable": false,
                "error": error,
            });
        }
    };

    let peer = |peer: &PeerStatus| {
        json!({
            "node": peer.node,
            "matched": peer.matched,
            "applied": peer.applied,
            "in_step": peer.in_step,
            "without_multicast": peer.without_multicast,
            "needs_snapshot": peer.needs_snapshot,
            "pending_replies": peer.owed,
            "heard_us_ago": peer.heard_us_ago,
        })
    };
    let Waits {
        socket_us,
        disk_us,
        service_us,
    } = report.waits;
    let waits = json!({ "socket_us": socket_us, "disk_us": disk_us, "service_us": service_us });
    let latency: serde_json::Map<_, _> = report.histograms.iter().map(histogram_to_json).collect();

    json!({
        "node": id,
        "address": node.address,
        "reachable": true,
        "ready": report.unready().is_none(),
        "serving": report.is_serving,
        "overloaded": report.is_overloaded,
        "waits": waits,
        "disk_shortfall_bytes": report.missing_space.as_ref().map(|missing| missing.bytes),
        "quota": report.quota.map(quota_to_json),
        "incarnation": report.incarnation,
        "group": report.group,
        "cluster": format!("{:016x}", report.cluster),
        "mode": report.mode,
        "service": report.service,
        "build_version": report.build_version,
        "active_version": report.active_version,
        "upgrade_held": report.is_upgrade_held,
        "upgrade_waits": report.upgrade_waits,
        "durability": report.durability,
        "role": report.role,
        "term": report.term,
        "packet_max": report.packet_max,
        "leader": report.leader,
        "first": report.first,
        "last": report.last,
        "commit": report.commit,
        "applied": report.applied,
        "confirmed": report.confirmed,
        "unordered": report.unordered,
        "pending": report.pending,
        "missing": report.missing,
        "replies": counter(report, REPLIES_SENT),
        "state_hash": report.state_hash.map(|hash| format!("{hash:016x}")),
        "peers": report.peers.iter().map(peer).collect::<Vec<_>>(),
        "counters": counters_to_json(&report.counters),
        "latency": latency,
    })
}

fn histogram_to_json(histogram: &Histogram) -> (String, Value) {
    let [p50, p99, p999] = [0.5, 0.99, 0.999].map(|quantile| {
        histogram
            .quantile(quantile)
            .map(|time| time.as_micros() as u64)
    });
    let buckets = histogram
        .cumulative()
        .map(|(bound, count)| [bound.as_micros() as u64, count]);
    let value = json!({
        "count": histogram.count(),
        "sum_us": histogram.sum_ns / 1000.0,
        "p50_us": p50,
        "p99_us": p99,
        "p999_us": p999,
        "up_to_us": buckets.collect::<Vec<_>>(),
    });
    (histogram.name.clone(), value)
}

fn role_to_json(RoleReply { name, status }: &RoleReply) -> Value {
    let status = match status {
        Ok(status) => status,
        Err(error) => {
            return json!({ "role": name, "reachable": false, "error": error.to_string() });
        }
    };
    json!({
        "role": status.role,
        "reachable": true,
        "address": status.address,
        "gauges": counters_to_json(&status.gauges),
        "counters": counters_to_json(&status.counters),
    })
}

fn counters_to_json(counters: &[CounterValue]) -> Value {
    counters
        .iter()
        .map(|counter| (counter.name.clone(), counter.value))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::super::survey::tests::{report, survey};
    use super::*;

    #[test]
    fn members_have_their_role_and_their_state() {
        let json = render(
            Path::new("c.toml"),
            &survey(&[1], &[report(1, "leader", 0)]),
            &[],
            Some("no majority"),
        );
        assert_eq!(json["problem"], "no majority");
        assert_eq!(json["cluster"], "0000000000000007");
        assert_eq!(json["leader"], 1);
        assert_eq!(json["members"][0]["role"], "voter");
        assert_eq!(json["members"][0]["state"], "leader");
        assert_eq!(json["members"][1]["reachable"], false);
        assert_eq!(json["nodes"][1]["reachable"], false);
    }

    #[test]
    fn the_fields_are_the_same_without_a_membership() {
        let fields = |running: &[StatusReport]| -> Vec<String> {
            let json = render(Path::new("c.toml"), &survey(&[1], running), &[], None);
            json.as_object()
                .expect("the output is an object")
                .keys()
                .cloned()
                .collect()
        };
        assert_eq!(fields(&[]), fields(&[report(1, "leader", 0)]));
    }
}
