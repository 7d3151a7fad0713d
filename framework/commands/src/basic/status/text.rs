//! Scripts rely on the leader's line having `leader` as its second word, and on the positions of
//! the first seven columns.

use std::collections::BTreeSet;

use hovercraft_config::names::host;
use hovercraft_core::Incarnation;
use hovercraft_core::admin::MembersReport;
use hovercraft_core::node::{PeerStatus, StatusReport};
use hovercraft_multicast::CounterValue;

use super::survey::{RoleReply, Standing, Survey, was_heard_recently};
use crate::health;
use crate::output::Table;
use crate::reports::{
    REPLIES_SENT, UPGRADE_FAILED, counter, describe_quota, describe_version, is_drop_counter,
    members,
};

#[derive(Clone, Copy)]
pub(super) struct Detail {
    pub(super) verbose: bool,
    pub(super) counters: bool,
}

/// Describes the cluster and its nodes. An outage goes last, so that it stays on screen.
pub(super) fn render(survey: &Survey, roles: &[RoleReply], detail: Detail) -> String {
    let mut lines = Vec::from_iter(survey.members().and_then(heading));
    lines.push(node_table(survey).to_string());
    lines.extend(describe_followers(survey));
    lines.extend(describe_setup(survey));
    lines.extend(describe_version(survey.cluster_reports()));
    let quota = survey.newest_report().and_then(|report| report.quota);
    lines.extend(quota.filter(|quota| quota.used > 0).map(describe_quota));

    let outage = survey.outage();
    // An outage report already covers these.
    if outage.is_none() {
        lines.extend(describe_unready(survey));
        lines.extend(survey.reports().filter_map(describe_halt));
        lines.extend(health::check_node_overload(survey.reports()).map(|finding| finding.what));
    }
    lines.extend(survey.reports().flat_map(describe_divergence));
    let no_space = survey.reports().filter_map(health::check_disk_shortage);
    lines.extend(no_space.map(|finding| finding.what));
    if let Some(finding) = survey.reports().find_map(health::check_rollback_safety) {
        lines.push(finding.what);
    }

    for report in survey.reports() {
        if detail.counters {
            lines.push(format!(
                "\nn{} counters{}",
                report.node,
                counter_lines(&report.counters)
            ));
        } else if let Some(drops) = describe_drops(&report.counters) {
            lines.push(format!("n{} dropped: {drops}", report.node));
        }
    }
    lines.extend(roles.iter().map(|role| describe_role(role, detail)));

    if detail.verbose {
        lines.push(format!("\n{}", queue_table(survey)));
        if let Some(report) = survey.members() {
            lines.push(format!("\n{}", members::table(report)));
        }
        lines.extend(survey.newest_report().and_then(describe_settings));
    }

    if let Some(outage) = outage {
        let text = format!("\n{}\n{}", outage.what, outage.todo);
        lines.push(text.trim_end().to_owned());
    } else if let Some(problem) = survey.leader_problem() {
        lines.push(format!("\n{problem}"));
    }
    lines.join("\n")
}

pub(super) fn render_members(report: &MembersReport) -> String {
    let mut lines = Vec::from_iter(heading(report));
    lines.push(members::table(report).to_string());
    lines.join("\n")
}

fn heading(report: &MembersReport) -> Option<String> {
    if report.is_unreplicated() {
        return None;
    }
    Some(format!(
        "cluster {:016x}, {}",
        report.cluster.0,
        members::heading(report)
    ))
}

fn node_table(survey: &Survey) -> Table {
    let mut table = Table::new(&[
        "node", "role", "term", "first", "last", "commit", "applied", "replies", "binary",
        "member", "address",
    ]);
    let total_replies: u64 = survey
        .reports()
        .map(|report| counter(report, REPLIES_SENT))
        .sum();

    for node in survey.nodes() {
        let mut row = vec![node.id.to_string()];
        if let Ok(report) = &node.status {
            let replies = counter(report, REPLIES_SENT);
            row.push(report.role.clone());
            row.push(report.term.to_string());
            let indexes = [report.first, report.last, report.commit, report.applied];
            row.extend(indexes.map(|index| index.to_string()));
            row.push(format!(
                "{replies} ({}%)",
                replies * 100 / total_replies.max(1)
            ));
            row.push(format!("v{}", report.build_version));
        } else {
            row.push("unreachable".to_owned());
            row.extend(["-"; 7].map(str::to_owned));
        }
        row.push(describe_standing(survey.standing(node)));
        row.push(if host::is_placeholder(node.address) {
            "unresolved".to_owned()
        } else {
            node.address.to_string()
        });
        table.row(row);
    }
    table
}

fn describe_standing(standing: Standing) -> String {
    match standing {
        Standing::Member(id, role) if id.incarnation() == Incarnation(1) => role.name().to_owned(),
        Standing::Member(id, role) => format!("{} ({})", role.name(), members::member_name(id)),
        Standing::Awaited => "awaited".to_owned(),
        Standing::Removed => "removed".to_owned(),
        Standing::NotMember => "no".to_owned(),
        Standing::Foreign => "other cluster".to_owned(),
        Standing::Unknown => "-".to_owned(),
    }
}

/// Describes the service, mode and durability.
fn describe_setup(survey: &Survey) -> Option<String> {
    let describe = |name: &str, value: fn(&StatusReport) -> &str| {
        let values: BTreeSet<&str> = survey
            .cluster_reports()
            .map(value)
            .filter(|value| !value.is_empty())
            .collect();
        if values.is_empty() {
            None
        } else {
            Some(format!("{name} {}", Vec::from_iter(values).join(" and ")))
        }
    };
    let parts = [
        describe("service", |report| &report.service),
        describe("mode", |report| &report.mode),
        describe("durability", |report| &report.durability),
    ];

    parts
        .into_iter()
        .flatten()
        .reduce(|line, part| format!("{line}, {part}"))
}

fn describe_unready(survey: &Survey) -> Option<String> {
    let reasons = survey.unready_reasons();
    if reasons.is_empty() {
        None
    } else {
        Some(format!("not ready:\n  {}", reasons.join("\n  ")))
    }
}

fn describe_halt(report: &StatusReport) -> Option<String> {
    let index = report.halted?;
    if report.has_upgrade_failed() {
        return Some(format!("n{} {UPGRADE_FAILED}", report.node));
    }
    Some(format!(
        "n{} stopped executing because the service panicked on entry {index}; see its log for \
         details, or skip the entry with `hovercraft cluster skip {index}`",
        report.node
    ))
}

fn describe_divergence(report: &StatusReport) -> Vec<String> {
    let node = report.node;
    let mut lines = Vec::new();
    if let Some(index) = report.diverged_at {
        let repair = if report.is_repair_held {
            "keeps its state"
        } else {
            "fetches a fresh state"
        };
        let (cause, index) = match report.halted {
            Some(halted) => ("has panicked on", halted),
            None => ("differs from the majority at", index),
        };
        lines.push(format!("n{node} {cause} entry {index}, and {repair}"));
    }
    if let Some(index) = report.disputed_at {
        lines.push(format!(
            "n{node} differs from another replica at entry {index}, and no majority agrees; see \
             its log for details"
        ));
    }
    if let Some(index) = report.fields_differ_at {
        lines.push(format!(
            "the fields of n{node} differ from another replica's at entry {index}, which keeps the \
             cluster in format 1"
        ));
    }
    if !lines.is_empty() {
        lines.extend(report.difference.as_ref().map(ToString::to_string));
    }
    lines
}

fn queue_table(survey: &Survey) -> Table {
    let mut table = Table::new(&[
        "node",
        "epoch",
        "unordered",
        "pending",
        "missing",
        "mode",
        "service",
        "durability",
    ]);
    for report in survey.reports() {
        let mut row = vec![format!("n{}", report.node)];
        let numbers = [
            report.epoch,
            report.unordered,
            report.pending,
            report.missing,
        ];
        row.extend(numbers.map(|number| number.to_string()));
        row.extend([&report.mode, &report.service, &report.durability].map(String::clone));
        table.row(row);
    }
    table
}

fn describe_settings(report: &StatusReport) -> Option<String> {
    if report.settings.is_empty() && report.skipped.is_empty() {
        return None;
    }

    let mut text = "\nsettings:".to_owned();
    for setting in &report.settings {
        text += &format!("\n  {} = {}", setting.name, setting.value);
    }
    if !report.skipped.is_empty() {
        text += &format!("\n  skipped: {:?}", report.skipped);
    }
    Some(text)
}

fn describe_role(RoleReply { name, status }: &RoleReply, detail: Detail) -> String {
    let status = match status {
        Ok(status) => status,
        Err(error) => return format!("{name}: {error}"),
    };

    let without_prefix = |name: &str| {
        name.split_once('.')
            .map_or(name, |(_, rest)| rest)
            .to_owned()
    };
    let gauges: Vec<String> = status
        .gauges
        .iter()
        .map(|gauge| format!("{} {}", without_prefix(&gauge.name), gauge.value))
        .collect();
    let gauges = gauges.join(", ");

    if detail.counters {
        return format!(
            "\n{name} at {}: {gauges}{}",
            status.address,
            counter_lines(&status.counters)
        );
    }
    let dropped = describe_drops(&status.counters)
        .map(|drops| format!("\n{name} dropped: {drops}"))
        .unwrap_or_default();
    format!("{name} at {}: {gauges}{dropped}", status.address)
}

fn describe_followers(survey: &Survey) -> Option<String> {
    let leader = survey.leader_report()?;
    let lines: Vec<String> = leader
        .peers
        .iter()
        .map(|peer| describe_peer(survey, peer))
        .collect();
    if lines.is_empty() {
        return None;
    }
    Some(format!(
        "n{} leads and reports:\n{}",
        leader.node,
        lines.join("\n")
    ))
}

fn describe_peer(survey: &Survey, peer: &PeerStatus) -> String {
    let peer_report = survey
        .cluster_reports()
        .find(|report| report.node == peer.node);
    let progress = if peer.needs_snapshot {
        "needs a snapshot, "
    } else if peer.heard_us_ago.is_none() {
        // Without contact, the leader can't know how far along the follower is.
        ""
    } else if !peer.in_step {
        "lags behind, "
    } else if peer_report.is_some_and(|report| report.unready().is_some()) {
        "receives new entries but is not ready, "
    } else {
        "keeps up, "
    };

    let last_contact = match peer.heard_us_ago {
        Some(us) if us < 1_000_000 => format!("last heard {:.1} ms ago", us as f64 / 1000.0),
        Some(us) => format!("last heard {:.1} s ago", us as f64 / 1_000_000.0),
        None => "no contact".to_owned(),
    };
    let unicast_note = if peer.without_multicast {
        ", gets copies because multicast does not reach it"
    } else {
        ""
    };
    let timeout_note = if peer_report.is_none() && was_heard_recently(peer) {
        "; its own report did not arrive in time"
    } else {
        ""
    };

    let replies = if peer.owed == 1 { "reply" } else { "replies" };

    format!(
        "  n{}: matched {}, applied {}, {} {replies} pending, \
         {progress}{last_contact}{unicast_note}{timeout_note}",
        peer.node, peer.matched, peer.applied, peer.owed
    )
}

fn describe_drops(counters: &[CounterValue]) -> Option<String> {
    let dropped: Vec<_> = counters
        .iter()
        .filter(|counter| counter.value > 0 && is_drop_counter(&counter.name))
        .map(|counter| format!("{} {}", counter.name, counter.value))
        .collect();
    if dropped.is_empty() {
        None
    } else {
        Some(dropped.join(", "))
    }
}

fn counter_lines(counters: &[CounterValue]) -> String {
    counters
        .iter()
        .map(|counter| format!("\n  {:<40} {:>14}", counter.name, counter.value))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::super::survey::tests::{report, survey};
    use super::*;

    #[test]
    fn the_table_shows_shares_and_unreachable_nodes() {
        let text = node_table(&survey(
            &[1, 2, 3],
            &[report(1, "leader", 30), report(3, "follower", 10)],
        ))
        .to_string();
        assert!(
            text.contains("30 (75%)") && text.contains("10 (25%)"),
            "{text}"
        );
        assert!(
            text.lines()
                .any(|line| line.starts_with("n2") && line.contains("unreachable")),
            "{text}"
        );
    }

    #[test]
    fn unreachable_members_are_listed() {
        let text = node_table(&survey(&[1], &[report(1, "leader", 0)])).to_string();
        assert!(
            text.lines()
                .any(|line| line.starts_with("n1") && line.contains("leader")),
            "{text}"
        );
        assert!(
            text.lines()
                .any(|line| line.contains("unreachable") && line.ends_with("127.0.0.1:7402")),
            "{text}"
        );
    }

    #[test]
    fn scripts_find_the_leader_and_its_indexes() {
        let leader = StatusReport {
            first: 4,
            last: 7,
            commit: 6,
            applied: 5,
            ..report(1, "leader", 0)
        };
        let survey = survey(
            &[1, 2, 3],
            &[
                StatusReport {
                    is_serving: true,
                    ..leader
                },
                report(2, "follower", 0),
            ],
        );
        let text = render(
            &survey,
            &[],
            Detail {
                verbose: true,
                counters: true,
            },
        );

        let lines = text
            .lines()
            .map(|line| line.split_whitespace().take(7).collect::<Vec<_>>());
        let found: Vec<_> = lines
            .filter(|words| words.get(1) == Some(&"leader"))
            .collect();
        assert_eq!(found, [["n1", "leader", "3", "4", "7", "6", "5"]], "{text}");
        assert!(
            text.starts_with("cluster 0000000000000007, epoch 1, leader n1\n"),
            "{text}"
        );
    }

    #[test]
    fn a_follower_without_contact_is_not_said_to_lag() {
        let silent = PeerStatus {
            node: 2,
            matched: 9,
            applied: 9,
            ..PeerStatus::default()
        };
        let leader = StatusReport {
            peers: vec![silent],
            ..report(1, "leader", 0)
        };
        let foreign = StatusReport {
            cluster: 8,
            term: 9,
            ..report(3, "leader", 0)
        };
        assert_eq!(
            describe_followers(&survey(&[1, 2, 3], &[leader, foreign])).as_deref(),
            Some(
                "n1 leads and reports:\n  n2: matched 9, applied 9, 0 replies pending, no contact"
            )
        );
    }

    #[test]
    fn settings_need_an_entry_to_get_a_heading() {
        assert_eq!(describe_settings(&report(1, "unreplicated", 0)), None);
    }

    #[test]
    fn only_drops_are_listed() {
        assert_eq!(
            describe_drops(&report(1, "leader", 1).counters).as_deref(),
            Some("node.requests_refused_full 4, server.packets_refused_bad_magic 2")
        );
    }
}
