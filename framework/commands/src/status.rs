//! `hovercraft status`: the state of every node of a configuration, and what it dropped.

use std::path::PathBuf;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use hovercraft_config::ClientOptions;
use hovercraft_config::ClusterConfig;
use hovercraft_control::admin::{self, StatusError};
use hovercraft_core::node::{Histogram, PeerStatus, StatusReport, Waits};
use hovercraft_multicast::{CounterValue, RoleStatus};
use r2p2::Address;
use serde_json::{Value, json};

use crate::command::{load_config, within};
use crate::local;
use crate::output::{Failure, Table, say, tell};
use crate::place::find_config;

/// Show the state of every node of a cluster.
///
/// Each node reports its own state. Below the table, the leader reports the progress of the other
/// nodes, and every node lists what it refused or lost, by reason.
#[derive(clap::Args, Debug)]
#[command(after_help = "Columns:\n  \
        first, last      indexes of the first and the last entry in the log\n  \
        commit, applied  indexes of the last committed and the last executed entry\n  \
        unordered        requests that were received but are not in the log yet\n  \
        pending          requests that the leader has not ordered yet\n  \
        missing          request bodies that the node has to fetch from others\n  \
        replies          replies sent by the node, and its share of all replies\n  \
        program          version of the service in the node's program\n\n\
    Exit code 1 if the cluster does not serve, if no leader answers, or if the nodes belong to different clusters.\n\n\
    Examples:\n  \
        hovercraft status\n  \
        hovercraft status --counters         every counter of every node\n  \
        hovercraft status --json | jq '.nodes[] | .role'")]
pub(crate) struct Args {
    /// Configuration of the cluster [default: that of the cluster started by `hovercraft up`].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print everything as one JSON object.
    #[arg(long)]
    json: bool,
    /// Print all counters, and not only those of dropped packets and requests.
    #[arg(long)]
    counters: bool,
    /// Time limit for the reply of a node in seconds, at most 3600.
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = crate::command::parse_timeout)]
    timeout: Duration,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let path = find_config(args.config.as_deref())?;
    let (config, timeout) = within(args.timeout, || load_config(&path))?;
    if config.insecure {
        tell("warning: insecure = true: nothing in this cluster is authenticated or encrypted");
    }
    let ids: Vec<u16> = config.nodes.iter().map(|entry| entry.id).collect();
    let options = ClientOptions { give_up: timeout, ..config.client_options() };
    // Nodes and roles share the time limit.
    let (replies, roles) = thread::scope(|scope| {
        let options = &options;
        let ask = |(name, address)| (name, scope.spawn(move || admin::role_status(options, address)));
        let asked: Vec<_> = roles(&config).map(ask).collect();
        let replies = local::ask_all(options, &ids);
        let roles = asked.into_iter().map(|(name, thread)| {
            let reply = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            (name, reply.map_err(|error| error.to_string()))
        });
        (replies, roles.collect::<Vec<(&str, Result<RoleStatus, String>)>>())
    });
    // These errors say nothing about the nodes, so a table of unreachable ones would be invented.
    let mut errors = replies.iter().filter_map(|reply| reply.as_ref().err());
    if let Some(error) = errors.find(|error| matches!(error, StatusError::Forbidden(_) | StatusError::Connect(_)))
        && replies.iter().all(Result::is_err)
    {
        return Err(Failure::new(error));
    }
    let nodes: Vec<(u16, Result<StatusReport, String>)> = ids
        .into_iter()
        .zip(replies)
        .map(|(id, reply)| {
            (reply.as_ref().map_or(id, |report| report.node as u16), reply.map_err(|error| error.to_string()))
        })
        .collect();
    let reports: Vec<StatusReport> = nodes.iter().filter_map(|(_, reply)| reply.clone().ok()).collect();
    let leader = local::leader_of(&reports);
    let silent: Vec<u32> = nodes.iter().filter(|(_, reply)| reply.is_err()).map(|(id, _)| u32::from(*id)).collect();
    let outage = crate::health::outage(&Vec::from_iter(&reports), &silent);
    if args.json {
        let nodes: Vec<Value> = nodes.iter().map(|(id, reply)| to_json(*id, reply)).collect();
        let roles: Vec<Value> = roles.iter().map(|(name, reply)| role_to_json(name, reply)).collect();
        say(json!({ "config": path, "serving": outage.is_none(), "leader": leader, "nodes": nodes, "roles": roles }));
    } else {
        say(table(&nodes));
        if let Some(peers) = peers(&reports) {
            say(peers);
        }
        if let Some(version) = version(&reports) {
            say(version);
        }
        let newest = reports.iter().max_by_key(|report| report.applied);
        if let Some(quota) = newest.and_then(|report| report.quota).filter(|quota| quota.used > 0) {
            say(crate::cluster::quota::describe(quota));
        }
        if outage.is_none() {
            for (node, reason) in reports.iter().filter_map(|report| Some((report.node, report.unready()?))) {
                say(format_args!("n{node} is not ready: {reason}"));
            }
            if let Some(overload) = crate::health::overload_of(reports.iter()) {
                say(overload.what);
            }
        }
        reports.iter().filter_map(crate::health::missing_room).for_each(|finding| say(finding.what));
        reports.iter().find_map(crate::health::unsafe_rollback).into_iter().for_each(|finding| say(finding.what));
        for report in &reports {
            if args.counters {
                say(format_args!("\nn{} counters{}", report.node, counter_lines(&report.counters)));
            } else {
                say(format_args!("n{} dropped: {}", report.node, drops(&report.counters)));
            }
        }
        for (name, reply) in &roles {
            say(describe_role(name, reply, args.counters));
        }
        if let Some(outage) = &outage {
            say(format_args!("\n{}\n{}", outage.what, outage.todo));
        } else if leader.is_none() {
            say("The nodes follow a leader that has not answered. `hovercraft cluster status` also asks members that \
                 this configuration does not list.");
        }
    }
    let split = crate::health::other_group(&config, &reports).or_else(|| crate::health::two_clusters(&reports));
    if let Some(finding) = &split {
        tell(format_args!("error: {}\n{}", finding.what, finding.todo));
    }
    Ok(if outage.is_none() && leader.is_some() && split.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Names and addresses of the aggregator, the gateway and the router, if the configuration has
/// them.
pub(crate) fn roles(config: &ClusterConfig) -> impl Iterator<Item = (&'static str, Address)> {
    let aggregator = config.aggregator().map(|address| ("aggregator", address));
    let gateway = config.gateway.map(|gateway| ("gateway", gateway.address));
    let router = config.router.as_ref().map(|router| ("router", router.address));
    aggregator.into_iter().chain(gateway).chain(router)
}

/// Formats the status `reply` of the aggregator, gateway or router called `name`. Shows its gauges,
/// followed by all counters if `all` is set, and otherwise only the counts of dropped packets and
/// requests.
fn describe_role(name: &str, reply: &Result<RoleStatus, String>, all: bool) -> String {
    let status = match reply {
        Ok(status) => status,
        Err(error) => return format!("{name}: {error}"),
    };
    let short = |name: &str| name.split_once('.').map_or(name, |(_, short)| short).to_owned();
    let gauges = status.gauges.iter().map(|gauge| format!("{} {}", short(&gauge.name), gauge.value));
    let gauges = gauges.collect::<Vec<_>>().join(", ");
    if all {
        return format!("\n{name} at {}: {gauges}{}", status.address, counter_lines(&status.counters));
    }
    format!("{name} at {}: {gauges}\n{name} dropped: {}", status.address, drops(&status.counters))
}

fn role_to_json(name: &str, reply: &Result<RoleStatus, String>) -> Value {
    let status = match reply {
        Ok(status) => status,
        Err(error) => return json!({ "role": name, "reachable": false, "error": error }),
    };
    json!({
        "role": status.role,
        "reachable": true,
        "address": status.address,
        "gauges": counters_to_json(&status.gauges),
        "counters": counters_to_json(&status.counters),
    })
}

fn table(nodes: &[(u16, Result<StatusReport, String>)]) -> Table {
    let mut table = Table::new(&[
        "node",
        "role",
        "term",
        "first",
        "last",
        "commit",
        "applied",
        "unordered",
        "pending",
        "missing",
        "replies",
        "mode",
        "service",
        "program",
        "durability",
    ]);
    let replies = |report: &StatusReport| counter(report, REPLIES);
    let total: u64 = nodes.iter().filter_map(|(_, reply)| reply.as_ref().ok()).map(replies).sum();
    for (id, reply) in nodes {
        let Ok(report) = reply else {
            table.row([format!("n{id}"), "unreachable".to_owned()]);
            continue;
        };
        let share = replies(report) * 100 / total.max(1);
        table.row([
            format!("n{id}"),
            report.role.clone(),
            report.term.to_string(),
            report.first.to_string(),
            report.last.to_string(),
            report.commit.to_string(),
            report.applied.to_string(),
            report.unordered.to_string(),
            report.pending.to_string(),
            report.missing.to_string(),
            format!("{} ({share}%)", replies(report)),
            report.mode.clone(),
            report.service.clone(),
            format!("v{}", report.program_version),
            report.durability.clone(),
        ]);
    }
    table
}

/// Describes the replication progress of each follower, as the leader reports it.
fn peers(reports: &[StatusReport]) -> Option<String> {
    let leader = reports.iter().filter(|report| report.role == "leader").max_by_key(|report| report.term)?;
    let describe = |peer: &PeerStatus| {
        let heard = match peer.heard_us_ago {
            Some(us) if us < 1_000_000 => format!("last heard {:.1} ms ago", us as f64 / 1000.0),
            Some(us) => format!("last heard {:.1} s ago", us as f64 / 1_000_000.0),
            None => "not heard since the election, or since its process ended".to_owned(),
        };
        let copies = if peer.without_multicast { ", gets copies because multicast does not reach it" } else { "" };
        let own = reports.iter().find(|report| report.node == peer.node);
        let is_heard = peer.heard_us_ago.is_some_and(|us| us < 1_000_000);
        let lost = if own.is_none() && is_heard { "; its own report did not arrive in time" } else { "" };
        let step = match (peer.needs_snapshot, peer.in_step) {
            (true, _) => "needs a snapshot",
            (false, true) if own.is_some_and(|report| report.unready().is_some()) => {
                "gets new entries but is not ready"
            }
            (false, true) => "keeps up",
            (false, false) => "lags behind",
        };
        format!(
            "  n{}: matched {}, applied {}, {} replies pending, {step}, {heard}{copies}{lost}",
            peer.node, peer.matched, peer.applied, peer.owed
        )
    };
    let lines: Vec<String> = leader.peers.iter().map(describe).collect();
    Some(format!("n{} leads and reports:\n{}", leader.node, lines.join("\n")))
}

/// Describes the active version of the service, and what its next change waits for. `None` if no
/// report names a version.
pub(crate) fn version<'a>(reports: impl IntoIterator<Item = &'a StatusReport>) -> Option<String> {
    let known = reports.into_iter().filter(|report| report.version_in_force > 0);
    let newest = known.max_by_key(|report| (report.term, report.role == "leader", report.commit))?;
    let since = match newest.version_since {
        0 => String::new(),
        index => format!(" since entry {index}"),
    };
    let next = match &newest.upgrade_waits {
        Some(reason) => format!("; {reason}"),
        None if newest.is_upgrade_held => "; an operator holds the next change".to_owned(),
        None => String::new(),
    };
    let format =
        if newest.format_in_force > 1 { format!(" with format {}", newest.format_in_force) } else { String::new() };
    Some(format!("version {} of {} is in force{format}{since}{next}", newest.version_in_force, newest.service))
}

/// Name of the counter of sent replies.
pub const REPLIES: &str = "applier.replies_sent";

/// Returns the value of a counter or gauge in a report, or 0 if it has none of this name.
pub fn counter(report: &StatusReport, name: &str) -> u64 {
    report.counters.iter().find(|counter| counter.name == name).map_or(0, |counter| counter.value)
}

/// Lists those counters of dropped packets and requests that are not 0.
fn drops(counters: &[CounterValue]) -> String {
    let dropped = counters.iter().filter(|counter| counter.value > 0 && counts_drops(&counter.name));
    let dropped: Vec<_> = dropped.map(|counter| format!("{} {}", counter.name, counter.value)).collect();
    if dropped.is_empty() { "nothing".to_owned() } else { dropped.join(", ") }
}

/// Lists all counters, each after a line break.
fn counter_lines(counters: &[CounterValue]) -> String {
    counters.iter().map(|counter| format!("\n  {:<40} {:>14}", counter.name, counter.value)).collect()
}

fn counters_to_json(counters: &[CounterValue]) -> Value {
    counters.iter().map(|counter| (counter.name.clone(), counter.value)).collect()
}

/// Words in the names of counters of refused or lost requests, replies or datagrams.
const DROPS: [&str; 11] = [
    "refused",
    "dropped",
    "ignored",
    "malformed",
    "errors",
    "expired",
    "datagrams_lost",
    "drops_sent",
    "panicked",
    "too_long",
    "gone",
];

/// Whether the counter of this name counts refused or lost requests, replies or datagrams. Excludes
/// two counters that also rise in normal operation.
pub fn counts_drops(name: &str) -> bool {
    // Every new client is challenged once, and so is every scrape of the metrics. A restarted node is ignored
    // until it has introduced itself.
    let is_normal = ["protector.packets_refused_unproved", "node.peer_messages_ignored_no_peer_hello"].contains(&name);
    DROPS.iter().any(|word| name.contains(word)) && !is_normal
}

fn to_json(id: u16, reply: &Result<StatusReport, String>) -> Value {
    let report = match reply {
        Ok(report) => report,
        Err(error) => return json!({ "node": id, "reachable": false, "error": error }),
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
    let Waits { socket_us, disk_us, service_us } = report.waits;
    let waits = json!({ "socket_us": socket_us, "disk_us": disk_us, "service_us": service_us });

    json!({
        "node": id,
        "reachable": true,
        "ready": report.unready().is_none(),
        "serving": report.is_serving,
        "overloaded": report.is_overloaded,
        "waits": waits,
        "missing_room_bytes": report.missing_room.as_ref().map(|missing| missing.bytes),
        "quota": report.quota.map(crate::cluster::quota::to_json),
        "incarnation": report.incarnation,
        "group": report.group,
        "mode": report.mode,
        "service": report.service,
        "program_version": report.program_version,
        "version_in_force": report.version_in_force,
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
        "replies": counter(report, REPLIES),
        "state_hash": report.state_hash.map(|hash| format!("{hash:016x}")),
        "peers": report.peers.iter().map(peer).collect::<Vec<_>>(),
        "counters": counters_to_json(&report.counters),
        "latency": report.histograms.iter().map(histogram_to_json).collect::<serde_json::Map<_, _>>(),
    })
}

fn histogram_to_json(histogram: &Histogram) -> (String, Value) {
    let [p50, p99, p999] = [0.5, 0.99, 0.999].map(|at| histogram.quantile(at).map(|time| time.as_micros() as u64));
    let buckets = histogram.cumulative().map(|(bound, count)| [bound.as_micros() as u64, count]);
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

#[cfg(test)]
mod tests {
    use hovercraft_core::node::CounterValue;

    use super::*;

    fn report(node: u32, role: &str, replies: u64) -> StatusReport {
        let counters = [
            (REPLIES, replies),
            ("node.requests_refused_full", 4),
            ("node.requests_received", 9),
            ("server.packets_refused_bad_magic", 2),
            ("server.requests_received", 8),
        ];
        StatusReport {
            node,
            role: role.into(),
            term: 3,
            counters: counters.map(|(name, value)| CounterValue { name: name.into(), value }).into(),
            ..StatusReport::default()
        }
    }

    #[test]
    fn the_table_shows_shares_and_unreachable_nodes() {
        let nodes = [(1, Ok(report(1, "leader", 30))), (2, Err("no reply".into())), (3, Ok(report(3, "follower", 10)))];
        let text = table(&nodes).to_string();
        assert!(text.contains("30 (75%)") && text.contains("10 (25%)"), "{text}");
        assert!(text.lines().any(|line| line.starts_with("n2") && line.ends_with("unreachable")), "{text}");
    }

    #[test]
    fn only_drops_are_listed() {
        assert_eq!(
            drops(&report(1, "leader", 1).counters),
            "node.requests_refused_full 4, server.packets_refused_bad_magic 2"
        );
    }
}
