//! `hovercraft cluster status`: state of every member, as the member reports it.

use std::process::ExitCode;
use std::time::Duration;

use hovercraft_control::admin::OperatorError;
use hovercraft_core::admin::MembersReport;
use hovercraft_core::membership::Member;
use hovercraft_core::node::StatusReport;
use hovercraft_core::{ClusterId, MemberId};
use serde_json::{Value, json};

use super::contact::{Contact, Options, name};
use super::members;
use super::upgrade::UPGRADE_FAILED;
use crate::output::{Failure, Table, say};

/// Show the settings of the cluster and the state of every member, including members that the
/// configuration does not list.
///
/// `hovercraft status` shows more about each node, but only for the nodes in the configuration.
#[derive(clap::Args, Debug)]
#[command(after_help = "Exit code 1 if no node answers, or there is no leader.\n\n\
    Examples:\n  \
        hovercraft cluster status\n  \
        hovercraft cluster status --json | jq '.members[] | select(.reachable | not) | .node'")]
pub(super) struct Args {
    #[command(flatten)]
    options: Options,
}

/// Time limit for the status report of one member.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Returns whether `status` comes from the member `id` of the cluster that `members` describes.
/// Another node, incarnation or cluster may answer at a member's address.
fn is_of_member(status: &StatusReport, id: MemberId, members: &MembersReport) -> bool {
    let is_of_cluster = ClusterId(status.cluster).agrees_with(members.cluster) || members.is_unreplicated();
    status.group == members.group.0
        && is_of_cluster
        && status.node == u32::from(id.node())
        && status.incarnation == id.incarnation().0
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = Contact::new(&args.options)?;
    // Without a leader the search takes all of its time, and silent members take the other half.
    let report = contact.operator.members(contact.timeout / 2)?;
    let timeout = TIMEOUT.min(contact.timeout / 2 / report.membership.members.len().max(1) as u32);
    let mut all = Vec::new();
    for (id, member) in &report.membership.members {
        let status = contact.operator.status(member.addresses.requests, timeout);
        if let Err(error @ OperatorError::Forbidden(_)) = status {
            return Err(error.into());
        }
        let status = status.ok().filter(|status| is_of_member(status, *id, &report));
        all.push((*id, *member, status));
    }
    let statuses: Vec<_> = all.iter().filter_map(|(_, _, status)| status.as_ref()).collect();
    let is_serving = crate::health::serves(&statuses);
    if args.options.json {
        let mut json = members::to_json(&report);
        json["serving"] = is_serving.into();
        if let Some(status) = newest(&all) {
            json["cluster"] = format!("{:016x}", status.cluster).into();
            json["settings"] = status.settings.iter().map(|of| (of.name.clone(), Value::from(of.value))).collect();
            json["quota"] = status.quota.map(super::quota::to_json).into();
            json["skipped"] = status.skipped.clone().into();
        }
        json["members"] = all.iter().map(|(id, member, status)| to_json(*id, member, status.as_ref())).collect();
        say(json);
    } else {
        say(members::heading(&report));
        say(table(&all));
        if let Some(status) = newest(&all) {
            say(settings(status));
            if let Some(quota) = status.quota.filter(|quota| quota.used > 0) {
                say(super::quota::describe(quota));
            }
        }
        if let Some(version) = crate::status::version(all.iter().filter_map(|(_, _, status)| status.as_ref())) {
            say(version);
        }
        for (name, status) in all.iter().filter_map(|(id, _, status)| Some((name(*id), status.as_ref()?))) {
            if let Some(reason) = status.unready() {
                say(format_args!("{name} is not ready: {reason}"));
            }
            if let Some(finding) = crate::health::missing_room(status) {
                say(finding.what);
            }
            if let Some(index) = status.diverged_at {
                let repair = if status.is_repair_held { "keeps its state" } else { "fetches a fresh state" };
                say(format_args!("{name} differs from the majority at entry {index}, and {repair}"));
            }
            if let Some(index) = status.disputed_at {
                say(format_args!(
                    "{name} differs from another replica at entry {index}, and no majority agrees; its log says more"
                ));
            }
            if let Some(difference) = &status.difference
                && status.diverged_at.or(status.disputed_at).is_some()
            {
                say(difference);
            }
            if status.has_upgrade_failed() {
                say(format_args!("{name} {UPGRADE_FAILED}"));
            } else if let Some(index) = status.halted {
                say(format_args!(
                    "{name} executes nothing, because the service has panicked on entry {index}; its log says more, \
                     and `hovercraft cluster skip {index}` skips the entry"
                ));
            }
        }
        if !is_serving {
            say("the cluster does not serve; `hovercraft doctor` lists the remedies");
        } else if let Some(overload) = crate::health::overload_of(statuses.iter().copied()) {
            say(overload.what);
        }
    }
    Ok(if report.leader.is_some() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the status report with the highest commit index. Its member knows the latest settings of
/// the cluster.
fn newest(all: &[(MemberId, Member, Option<StatusReport>)]) -> Option<&StatusReport> {
    all.iter().filter_map(|(_, _, status)| status.as_ref()).max_by_key(|status| (status.commit, status.cluster > 0))
}

fn settings(status: &StatusReport) -> String {
    let values = status.settings.iter().map(|setting| format!("\n  {} = {}", setting.name, setting.value));
    let skipped = if status.skipped.is_empty() { String::new() } else { format!("\n  skipped: {:?}", status.skipped) };
    format!("cluster {:016x}, with the settings:{}{skipped}", status.cluster, values.collect::<String>())
}

fn table(all: &[(MemberId, Member, Option<StatusReport>)]) -> Table {
    let mut table =
        Table::new(&["node", "role", "state", "epoch", "term", "last", "commit", "applied", "durability", "requests"]);
    for (id, member, status) in all {
        let role = member.role.name().to_owned();
        let requests = member.addresses.requests.to_string();
        let Some(status) = status else {
            let mut row = vec![name(*id), role, "unreachable".to_owned()];
            row.extend((0..6).map(|_| "-".to_owned()));
            table.row(row.into_iter().chain([requests]));
            continue;
        };
        table.row([
            name(*id),
            role,
            status.role.clone(),
            status.epoch.to_string(),
            status.term.to_string(),
            status.last.to_string(),
            status.commit.to_string(),
            status.applied.to_string(),
            status.durability.clone(),
            requests,
        ]);
    }
    table
}

fn to_json(id: MemberId, member: &Member, status: Option<&StatusReport>) -> Value {
    let mut json = json!({
        "node": id.node().0,
        "incarnation": id.incarnation().0,
        "role": member.role.name(),
        "requests": member.addresses.requests,
        "reachable": status.is_some(),
        "ready": status.is_some_and(|status| status.unready().is_none()),
    });
    if let Some(status) = status {
        json["state"] = status.role.clone().into();
        json["epoch"] = status.epoch.into();
        json["term"] = status.term.into();
        json["last"] = status.last.into();
        json["commit"] = status.commit.into();
        json["applied"] = status.applied.into();
        json["durability"] = status.durability.clone().into();
        json["program_version"] = status.program_version.into();
        json["version_in_force"] = status.version_in_force.into();
        json["halted"] = status.halted.into();
        json["diverged_at"] = status.diverged_at.into();
        json["repair_held"] = status.is_repair_held.into();
        json["disputed_at"] = status.disputed_at.into();
        json["confirmed"] = status.confirmed.into();
        json["affected_from"] = status.difference.as_ref().map(|difference| difference.affected_from).into();
        json["build"] = format!("{:016x}", status.build).into();
    }
    json
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hovercraft_core::membership::MemberRole;
    use hovercraft_core::{Addresses, Incarnation, NodeId};
    use r2p2::Address;

    use super::*;

    #[test]
    fn unreachable_members_are_listed() {
        let at = Address::v4(Ipv4Addr::LOCALHOST, 7400);
        let addresses = Addresses { peers: at, requests: at, group_requests: None };
        let member = Member { role: MemberRole::Voter, addresses };
        let id = |node| MemberId::new(NodeId(node), Incarnation(1));
        let status = StatusReport { role: "leader".into(), term: 7, epoch: 3, ..StatusReport::default() };
        let all = [(id(1), member, Some(status)), (id(2), member, None)];
        let text = table(&all).to_string();
        assert!(text.lines().any(|line| line.starts_with("n1") && line.contains("leader")), "{text}");
        assert!(text.lines().any(|line| line.contains("unreachable") && line.ends_with("127.0.0.1:7400")), "{text}");
        assert_eq!(to_json(id(2), &member, None)["reachable"], false);
    }
}
