//! Rules for diagnosing a cluster. The thresholds match the Prometheus alerts.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_config::ClusterConfig;
use hovercraft_core::Mode;
use hovercraft_core::node::{DiskShortage, StatusReport};
use hovercraft_core::storage::DiskSpace;
use hovercraft_runtime::metrics::telemetry::{STAGES, TOTAL_HISTOGRAM_NAME, stage_histogram_name};

use super::finding::Finding;
use super::finding::Severity::{Advice, Critical, Warning};
use super::interval::{Activity, Interval};
use super::outage::{SILENT_NODE_REMEDY, halt_remedy, long_call_remedy, outage};
use crate::output::{format_duration, format_size, pluralize};
use crate::reports::{counter, describe_quota, describe_waits};

pub(crate) const SYNC_LATENCY_MAX: Duration = Duration::from_millis(25);
const SIGNIFICANT_MISSES_MIN: u64 = 3;
const CLOCK_SKEW_MAX_S: f64 = 2.0;

/// Name of the overload finding.
pub const OVERLOADED: &str = "Overloaded";
const IMPLIED_BY_OUTAGE: [&str; 8] = [
    "NodeDown",
    "NodeWaiting",
    "NodeBehind",
    "ServiceHalted",
    "ServicePanicked",
    "LeaderFlapping",
    "OperationsSlow",
    OVERLOADED,
];

pub(crate) fn is_nearly_full(available: u64, size: u64) -> bool {
    available < size / 10
}

/// Returns the cluster's problems during `interval`, most urgent first.
///
/// A healthy cluster can only have advice about its capacity, such as [`OVERLOADED`].
pub fn diagnose(interval: &Interval) -> Vec<Finding> {
    let reports: Vec<_> = interval.nodes.iter().map(|node| &node.now).collect();
    let mut findings = Vec::from_iter(check_single_cluster(reports.iter().copied()));
    findings.extend(reports.iter().copied().find_map(check_rollback_safety));
    findings.extend(reports.iter().copied().find_map(check_build_flaw));
    findings.extend(interval.leader().and_then(check_quota_usage));
    for node in &interval.nodes {
        diagnose_node(interval, node, &mut findings);
    }

    let node_down = |name: String| {
        Warning
            .of("NodeDown", format!("{name} does not answer"))
            .todo(SILENT_NODE_REMEDY)
    };
    findings.extend(interval.silent.iter().map(|id| node_down(format!("n{id}"))));
    if let Some(leader) = interval.leader() {
        for id in &leader.awaited {
            let what = format!("n{id} has lost its state and has not rejoined");
            let todo = format!(
                "Read its log, and start it if it is not running. If it is gone for good, run \
                 `hovercraft cluster remove {id}`."
            );
            findings.push(Warning.of("NodeDown", what).todo(todo));
        }
    }

    let rules = [
        check_failed_calls,
        check_leader_changes,
        check_overload,
        check_slow_operations,
        check_pending_upgrade,
        check_unused_aggregator,
    ];
    findings.extend(rules.iter().filter_map(|rule| rule(interval)));

    // An overload already explains slow operations, and fetches of requests dropped by a full
    // queue.
    if check_overload(interval).is_some() {
        findings.retain(|finding| !matches!(finding.check, "PacketLoss" | "OperationsSlow"));
    }

    if let Some(outage) = outage(&reports, &interval.silent, &interval.listening) {
        findings.retain(|finding| !IMPLIED_BY_OUTAGE.contains(&finding.check));
        findings.insert(0, outage);
    }

    let silent_roles = interval.roles.iter().filter(|role| role.rejected.is_none());
    findings.extend(silent_roles.map(|role| node_down(format!("the {}", role.name))));
    findings.sort_by_key(|finding| finding.severity);
    findings
}

fn diagnose_node(interval: &Interval, node: &Activity, findings: &mut Vec<Finding>) {
    if node.now.is_waiting() {
        findings.push(waiting_finding(node));
        return;
    }

    let rules = [
        check_divergence,
        check_halt,
        check_disk_speed,
        check_table_reads,
        check_disk_usage,
        check_disk_damage,
        check_snapshot_failures,
        check_clock_jump,
        check_clock_skew,
        check_refused_keys,
    ];
    findings.extend(rules.iter().filter_map(|rule| rule(node)));
    findings.extend(check_disk_shortage(&node.now));
    findings.extend(check_quota_fits_disk(node));
    findings.extend(check_missed_requests(interval, node));
    if let Some(leader) = interval.leader() {
        findings.extend(check_outdated_binary(leader, node).or_else(|| check_lag(node)));
    }
}

pub(crate) fn check_group<'a>(
    config: &ClusterConfig,
    reports: impl IntoIterator<Item = &'a StatusReport>,
) -> Option<Finding> {
    let StatusReport { node, group, .. } = reports
        .into_iter()
        .find(|report| report.group != config.group)?;
    let what = format!(
        "n{node} belongs to group {group}, but this file is for group {}",
        config.group
    );
    let todo = "Correct `group` or the addresses. Clients and commands that use this file ignore \
                that node.";
    Some(Critical.of("configuration", what).todo(todo))
}

/// Reports nodes that belong to different clusters.
///
/// Unreplicated nodes are exempt, since each is its own cluster by design.
pub(crate) fn check_single_cluster<'a>(
    reports: impl IntoIterator<Item = &'a StatusReport>,
) -> Option<Finding> {
    let mut clusters: BTreeMap<u64, Vec<&StatusReport>> = BTreeMap::new();
    for report in reports {
        if report.cluster != 0 && report.mode != Mode::Unreplicated.name() {
            clusters.entry(report.cluster).or_default().push(report);
        }
    }
    if clusters.len() < 2 {
        return None;
    }

    let describe = |(cluster, reports): (&u64, &Vec<&StatusReport>)| {
        let nodes: Vec<_> = reports
            .iter()
            .map(|report| format!("n{}", report.node))
            .collect();
        let term = reports.iter().map(|report| report.term).max().unwrap_or(0);
        format!("{} to {cluster:016x}, in term {term}", nodes.join(", "))
    };
    let listed: Vec<_> = clusters.iter().map(describe).collect();
    let what = format!(
        "the nodes belong to different clusters, and clients may reach any of them: {}",
        listed.join("; ")
    );
    let todo = "Stop the nodes of the cluster that you do not want, and have them join with empty \
                data directories.";
    Some(Critical.of("TwoClusters", what).todo(todo))
}

/// Reports a node that is waiting for a cluster.
///
/// The node's reason has the form "cause. remedy".
fn waiting_finding(node: &Activity) -> Finding {
    let reason = node.now.unready().unwrap_or_default();
    let (what, todo) = reason
        .split_once(". ")
        .unwrap_or((&reason, "Read the node's log"));
    let what = format!("n{} is waiting because {what}", node.now.node);
    Warning.of("NodeWaiting", what).todo(format!("{todo}."))
}

/// Reports a replica whose state differs from the others', or has differed since it started.
fn check_divergence(node: &Activity) -> Option<Finding> {
    let id = node.now.node;
    let (severity, what) = if let Some(index) = node.now.diverged_at {
        let what = match node.now.halted {
            Some(_) => format!("n{id} has panicked, and needs another member's state"),
            None => format!("the state of n{id} differs from the majority's at entry {index}"),
        };
        (Critical, what)
    } else if let Some(index) = node.now.disputed_at {
        let what = format!("n{id} finds no majority for any state at entry {index}");
        (Critical, what)
    } else if let Some(index) = node.now.fields_differ_at {
        let what = format!(
            "the fields of n{id} differ from another replica's at entry {index}, which keeps the \
             cluster in format 1"
        );
        (Critical, what)
    } else {
        let times = node.value("node.states_diverged");
        if times == 0 {
            return None;
        }
        let times = pluralize(times, "time");
        let what = format!("the state of n{id} has diverged {times} since it started");
        (Warning, what)
    };

    let Some(difference) = &node.now.difference else {
        return Some(
            severity
                .of("ReplicaDiverged", what)
                .todo("Read the node's log."),
        );
    };
    let next_step = match node.now.disputed_at.or(node.now.fields_differ_at) {
        Some(_) => {
            " If all nodes are running, choose the correct state with `hovercraft cluster \
             accept-state NODE`."
        }
        None if node.now.is_repair_held => {
            " The node keeps its state. `hovercraft cluster wait` lists the choices."
        }
        None => "",
    };
    let what = format!("{what}. {}", difference.summary());
    let todo = format!("{}.{next_step}", difference.remedy());
    Some(severity.of("ReplicaDiverged", what).todo(todo))
}

fn check_failed_calls(interval: &Interval) -> Option<Finding> {
    let count = |node: &Activity| {
        node.increase("applier.writes_failed") + node.increase("applier.callbacks_failed")
    };
    let failed = interval.nodes.iter().map(count).max()?;
    let what = format!("{} panicked, hung or crashed", pluralize(failed, "call"));
    let todo = "The nodes' logs name the method. Roll out a build that fixes it.";
    (failed > 0).then(|| Warning.of("ServicePanicked", what).todo(todo))
}

fn check_halt(node: &Activity) -> Option<Finding> {
    let index = node.now.halted?;
    let what = format!(
        "the service on n{} panicked on entry {index} and has stopped executing",
        node.now.node
    );
    let todo = halt_remedy(&node.now, index);
    Some(Critical.of("ServiceHalted", what).todo(todo))
}

/// Reports a node whose binary is too old for the active format.
///
/// The node can't detect this itself, because it may no longer understand the leader.
fn check_outdated_binary(leader: &StatusReport, node: &Activity) -> Option<Finding> {
    let supported = node.now.build_format;
    let active = leader.active_format;
    let is_too_old = supported != 0 && supported < active;
    if !is_too_old {
        return None;
    }

    let what = format!(
        "n{} runs a binary for format {supported}, but format {active} is active",
        node.now.node
    );
    let todo = "Restart it with the same binary as the other nodes.";
    Some(Warning.of("NodeBehind", what).todo(todo))
}

/// Reports a running aggregator that answered none of the leader's attempts to arm it.
fn check_unused_aggregator(interval: &Interval) -> Option<Finding> {
    let is_running = interval
        .roles
        .iter()
        .any(|role| role.name == "aggregator" && role.rejected.is_some());
    let [unanswered, confirmed, late] = ["unanswered", "confirmed", "confirmed_late"]
        .map(|outcome| interval.increase(&format!("node.aggregator_arms_{outcome}")));
    if !is_running || unanswered == 0 || confirmed + late > 0 {
        return None;
    }

    let what = "the aggregator does not answer the leader, which is working without it";
    let todo = "Check that it has the same binary and keys as the nodes, and that the leader can \
                reach it.";
    Some(Advice.of("aggregator", what).todo(todo))
}

/// Reports a node that wasn't ready at either end of the interval, unless a halt or divergence
/// explains that.
fn check_lag(node: &Activity) -> Option<Finding> {
    let has_other_cause = node.now.halted.or(node.now.diverged_at).is_some();
    if has_other_cause || node.before.unready().is_none() {
        return None;
    }
    let reason = node.now.unready()?;

    let what = format!("n{} is not ready: {reason}", node.now.node);
    let long_call = long_call_remedy(&node.now);
    let todo = if let Some(remedy) = &long_call {
        remedy
    } else if node.now.damage.is_some() {
        "Read its log, which shows the progress of the repair."
    } else if node.now.leader == 0 {
        "Read its log, and check the network between this node and the leader."
    } else {
        "Wait if it has just started. If its lag keeps growing, reduce the load and run \
         `hovercraft status --verbose`."
    };
    Some(Warning.of("NodeBehind", what).todo(todo))
}

fn check_disk_speed(node: &Activity) -> Option<Finding> {
    let id = node.now.node;
    let had_backlog = counter(&node.before, "disk.batches_waiting") > 0;
    let is_stuck = had_backlog
        && node.increase("process.uptime_us") > 0
        && node.increase("disk.batches_written") == 0;

    let what = match node.histogram("disk.sync_duration").quantile(0.5) {
        Some(median) if median > SYNC_LATENCY_MAX => {
            format!("a disk sync takes {} on n{id}", format_duration(median))
        }
        None if is_stuck && node.value("disk.batches_waiting") > 0 => {
            format!("the disk of n{id} has not completed any writes")
        }
        _ => return None,
    };
    let todo = "Stop other processes that use this disk, or move `data_dir` to a faster one.";
    Some(Warning.of("DiskSlow", what).todo(todo))
}

/// Reports a node whose execution spends most of its time waiting for table reads.
///
/// This is only advice, because a state that is larger than memory is meant to work that way.
fn check_table_reads(node: &Activity) -> Option<Finding> {
    let share = node.rate("tables.execution_wait_us") / 1e6;
    if share <= 0.5 {
        return None;
    }

    let what = format!(
        "execution on n{} waits for table reads {:.0} % of the time, at {:.0} slow reads/s",
        node.now.node,
        share.min(1.0) * 100.0,
        node.rate("tables.slow_reads")
    );
    let unprefetched_share = node.rate("tables.unprefetched_wait_us") / 1e6;
    let todo = if unprefetched_share > share / 2.0 {
        "Most of these reads happen one at a time. Call `Table::prefetch` for their rows, in \
         `Service::prefetch`, in `prefetch_timer`, or before a loop over many rows. Run scans on a \
         `read_view`. More memory helps too."
    } else {
        "The rows are already prefetched. Give the node more memory, or a disk with more IOPS."
    };
    Some(Advice.of("TableReadsSlow", what).todo(todo))
}

pub(crate) fn check_disk_shortage(report: &StatusReport) -> Option<Finding> {
    let DiskShortage { bytes, effect } = report.missing_space.as_ref()?;
    let what = format!(
        "n{} needs at least {} more disk space, so {effect}",
        report.node,
        format_size(*bytes)
    );
    let todo = "Free up space or enlarge the disk, and the node resumes automatically. Do not \
                delete anything in its data directory.";
    Some(Warning.of("OutOfDiskSpace", what).todo(todo))
}

fn check_disk_usage(node: &Activity) -> Option<Finding> {
    let available = node.value("disk.available_bytes");
    let size = node.value("disk.size_bytes");
    if !is_nearly_full(available, size) {
        return None;
    }

    let what = format!(
        "the disk of n{} has {} of {} left",
        node.now.node,
        format_size(available),
        format_size(size)
    );
    let todo = "Free up space before the node stops. Do not delete anything in its data directory.";
    Some(Warning.of("DiskNearlyFull", what).todo(todo))
}

fn check_quota_usage(leader: &StatusReport) -> Option<Finding> {
    let quota = leader.quota?;
    let threshold = quota.bytes - quota.bytes / 5;
    if quota.used == 0 || quota.used < threshold {
        return None;
    }

    let todo = if quota.is_explicit {
        "Delete data, or raise the quota with `hovercraft cluster quota SIZE` if the disks can \
         hold more."
    } else {
        "Delete data, or enlarge the disks; the default quota follows their size."
    };
    let what = describe_quota(quota);
    Some(Warning.of("QuotaNearlyFull", what).todo(todo))
}

/// Reports a node that would run out of disk space before the tables reach the quota.
pub(crate) fn check_quota_fits_disk(node: &Activity) -> Option<Finding> {
    const GIB: u64 = 1 << 30;

    let quota = node.now.quota?;
    let disk = DiskSpace {
        available: node.value("disk.available_bytes"),
        size: node.value("disk.size_bytes"),
    };

    // Tables take up to twice their logical size.
    let needed = quota
        .bytes
        .saturating_sub(quota.used)
        .saturating_mul(2)
        .saturating_add(disk.reserve());
    if disk.size == 0 || disk.available >= needed || is_nearly_full(disk.available, disk.size) {
        return None;
    }

    // The default quota assumes a dedicated disk, but a shared one is fine while the tables use at
    // most a tenth of its free space.
    let has_ample_space =
        disk.size >= needed && disk.available.saturating_sub(GIB) / 10 >= quota.used;
    if !quota.is_explicit && (quota.used == 0 || has_ample_space) {
        return None;
    }

    let what = format!(
        "the disk of n{} has {} free, but needs {} for the tables to reach the quota of {}",
        node.now.node,
        format_size(disk.available),
        format_size(needed),
        format_size(quota.bytes)
    );
    let todo = "Free up space on this disk, enlarge it, or lower the quota with `hovercraft \
                cluster quota SIZE`.";
    Some(Warning.of("QuotaTooLarge", what).todo(todo))
}

fn check_disk_damage(node: &Activity) -> Option<Finding> {
    let times = node.value("node.snapshots_damaged") + node.value("node.wal_damaged");
    if times == 0 {
        return None;
    }

    let what = format!(
        "n{} has found damaged data on its disk {} since it started",
        node.now.node,
        pluralize(times, "time")
    );
    let todo = "Read its log to see whether it could replace the data. Check `dmesg`, and replace \
                the disk if it is failing.";
    Some(Warning.of("DiskDamaged", what).todo(todo))
}

fn check_snapshot_failures(node: &Activity) -> Option<Finding> {
    let id = node.now.node;
    let times = node.value("node.snapshots_failed");
    if times == 0 {
        return None;
    }

    let what = format!(
        "the service on n{id} has failed to write its state {} since it started",
        pluralize(times, "time")
    );
    let todo = "Read its log for the service's error. If an upgrade is in progress, complete it or \
                roll back.";
    Some(Critical.of("SnapshotFailed", what).todo(todo))
}

fn check_clock_jump(node: &Activity) -> Option<Finding> {
    let id = node.now.node;
    let what = match (node.now.clock_jump_s, node.now.median_jump_s) {
        (Some(jump_s), _) => {
            let side = if jump_s > 0 { "ahead" } else { "back" };
            format!(
                "the clock of n{id} has jumped {side} by {} s, and the node rejects that time",
                jump_s.unsigned_abs()
            )
        }
        (None, Some(jump_s)) => {
            let side = if jump_s > 0 { "ahead of" } else { "behind" };
            format!(
                "most clocks are {} s {side} the cluster's time of day, and n{id} rejects them",
                jump_s.unsigned_abs()
            )
        }
        (None, None) => return None,
    };

    let todo = "Check `date` on all nodes and correct any wrong clocks. If they are all right, run \
                `hovercraft cluster accept-time`.";
    Some(Warning.of("ClockJumped", what).todo(todo))
}

fn check_clock_skew(node: &Activity) -> Option<Finding> {
    let seconds = node.clock_ahead.abs();
    if seconds <= CLOCK_SKEW_MAX_S {
        return None;
    }

    let side = if node.clock_ahead > 0.0 {
        "ahead of"
    } else {
        "behind"
    };
    let what = format!(
        "the clock of n{} is {seconds:.1} s {side} this machine's",
        node.now.node
    );
    let todo = "Run `timedatectl set-ntp true` on both machines.";
    Some(Warning.of("ClockSkew", what).todo(todo))
}

fn check_refused_keys(node: &Activity) -> Option<Finding> {
    let reasons = ["forged", "unknown_key", "expired"];
    let refused = reasons
        .iter()
        .map(|reason| node.increase(&format!("protector.packets_refused_{reason}")))
        .sum();
    if refused == 0 {
        return None;
    }

    let what = format!(
        "n{} has refused {} with a wrong or expired key",
        node.now.node,
        pluralize(refused, "packet")
    );
    let todo = "Compare the key files of all nodes and clients. Give each cluster its own \
                multicast addresses.";
    Some(Warning.of("WrongKey", what).todo(todo))
}

/// Reports a node that misses the clients' requests: `NodeDeaf` if it misses nearly all of them,
/// and `PacketLoss` if it misses some.
fn check_missed_requests(interval: &Interval, node: &Activity) -> Option<Finding> {
    const DEAF_SHARE_MIN: f64 = 0.9;
    const HARMLESS_SHARE_MAX: f64 = 0.02;

    let id = node.now.node;
    let fetched = node.increase("node.bodies_fetched");
    // A node that is catching up fetches requests even on a healthy network.
    if node.before.unready().or(node.now.unready()).is_some() {
        return None;
    }

    let appended = node.now.last.saturating_sub(node.before.last);
    let missed_share = if fetched < SIGNIFICANT_MISSES_MIN {
        0.0
    } else {
        fetched as f64 / appended.max(fetched) as f64
    };

    // A deaf node fetches nothing while clients send it unicast copies, so also compare its
    // multicast traffic with that of the other nodes.
    let group_datagrams =
        |node: &Activity| node.increase("socket.received_datagrams.group_requests");
    let gets_only_copies = group_datagrams(node) == 0
        && node.increase("node.requests_received") >= SIGNIFICANT_MISSES_MIN
        && interval
            .nodes
            .iter()
            .any(|other| group_datagrams(other) >= SIGNIFICANT_MISSES_MIN);
    if missed_share > DEAF_SHARE_MIN || gets_only_copies {
        let what =
            format!("requests sent to all nodes do not reach n{id}, so it needs a copy of each");
        let todo = "Check its `request_group`, `interface`, firewall and switch (IGMP), or set \
                    fan_out = \"unicast\".";
        return Some(Warning.of("NodeDeaf", what).todo(todo));
    }
    if missed_share <= HARMLESS_SHARE_MAX {
        return None;
    }

    let what = format!(
        "n{id} has missed {:.0} % of the requests",
        missed_share * 100.0
    );
    let todo = match node.increase_by_prefixes(&["socket.datagrams_dropped_kernel"]) {
        0 => "Check its link and the path MTU (`ip -s link`).",
        _ => {
            "Its receive buffer is overflowing. Raise net.core.rmem_max and \
             `limits.receive_buffer`."
        }
    };
    Some(Warning.of("PacketLoss", what).todo(todo))
}

fn check_pending_upgrade(interval: &Interval) -> Option<Finding> {
    let leader = interval.leader()?;
    let reason = leader.upgrade_waits.as_ref()?;
    Some(if leader.is_upgrade_held {
        Advice
            .of("UpgradeWaiting", reason)
            .todo("After the trial, run `hovercraft cluster upgrade release`.")
    } else {
        Warning
            .of("UpgradeWaiting", reason)
            .todo("Run the same binary on all members; see `hovercraft cluster upgrade`.")
    })
}

/// Warns against a rollback if a table has a row that the previous binary can't decode.
pub(crate) fn check_rollback_safety(report: &StatusReport) -> Option<Finding> {
    let pair = report.premature_pair.as_ref()?;
    let version = report.active_version;
    let what = format!("the binary for version {version} cannot decode {pair}");
    let todo = "Do not roll back to that binary. Complete the upgrade with `hovercraft cluster \
                upgrade release`.";
    Some(Warning.of("RollbackUnsafe", what).todo(todo))
}

fn check_build_flaw(report: &StatusReport) -> Option<Finding> {
    let what = format!(
        "n{} declines format 2: {}",
        report.node,
        report.build_flaw.as_ref()?
    );
    let todo = "Fix the type, and roll out that build.";
    Some(Critical.of("TypeLosesData", what).todo(todo))
}

fn check_leader_changes(interval: &Interval) -> Option<Finding> {
    let won = interval.increase("node.elections_won");
    if won <= 1 {
        return None;
    }

    let what = format!("the leader has changed {won} times");
    let todo = "Read the logs of the former leaders and their successors.";
    Some(Warning.of("LeaderFlapping", what).todo(todo))
}

/// Lists every node's waits, because the leader also waits for its followers.
pub(crate) fn check_node_overload<'a>(
    reports: impl Iterator<Item = &'a StatusReport> + Clone,
) -> Option<Finding> {
    let overloaded = reports.clone().find(|report| report.is_overloaded)?;
    let mut lines = vec![format!("n{} is overloaded; clients wait", overloaded.node)];
    lines.extend(
        reports.map(|report| format!("n{} waits: {}", report.node, describe_waits(report))),
    );
    let todo = "Reduce the load, or add capacity where the waits are long. The waits do not \
                include network time.";
    Some(Advice.of(OVERLOADED, lines.join("\n")).todo(todo))
}

/// Reports an overloaded node, or a network role that refuses requests.
///
/// An overload is only advice, because the cluster is still serving as fast as it can.
fn check_overload(interval: &Interval) -> Option<Finding> {
    interval.leader()?;
    // Check every node, because behind a router each unreplicated node decides for itself.
    if let Some(finding) = check_node_overload(interval.nodes.iter().map(|node| &node.now)) {
        return Some(finding);
    }

    let (role, refused) = interval
        .roles
        .iter()
        .find_map(|role| Some((role.name, role.rejected.filter(|count| *count > 0)?)))?;
    let what = format!("the {role} has refused {}", pluralize(refused, "request"));
    let todo = "Reduce the load. If the nodes are idle, raise that process's limit.";
    Some(Advice.of(OVERLOADED, what).todo(todo))
}

/// Reports when more than 1% of the operations were slow, naming the stage that took the most time.
fn check_slow_operations(interval: &Interval) -> Option<Finding> {
    let slow = interval.increase("operation.slow");
    let total = interval.histogram(TOTAL_HISTOGRAM_NAME).count();
    if slow <= total / 100 {
        return None;
    }

    let remedies = [
        "Check the load on the leader.",
        "Check the disks, and the network between the nodes.",
        "Profile the service.",
        "Check the size of replies, and the links to the clients.",
    ];
    let time_in = |stage: &str| interval.histogram(&stage_histogram_name(stage)).sum_ns as u64;
    let (stage, todo) = STAGES
        .into_iter()
        .zip(remedies)
        .max_by_key(|(stage, _)| time_in(stage))?;
    let what = format!("{slow} of {total} operations were slow, mostly in the `{stage}` stage");
    Some(Warning.of("OperationsSlow", what).todo(todo))
}

#[cfg(test)]
mod tests {
    use hovercraft_core::node::{CounterValue, QuotaStatus, StatusReport};

    use super::*;
    use crate::health::RoleActivity;
    use crate::health::outage::NOT_SERVING;

    fn gateway(rejected: u64) -> RoleActivity {
        RoleActivity {
            name: "gateway",
            rejected: Some(rejected),
        }
    }

    /// Applies `change` to a healthy cluster led by n1, and returns the names of the findings.
    fn causes(change: impl FnOnce(&mut Interval)) -> Vec<&'static str> {
        findings(change).iter().map(|it| it.check).collect()
    }

    fn findings(change: impl FnOnce(&mut Interval)) -> Vec<Finding> {
        let healthy = StatusReport {
            is_serving: true,
            leader: 1,
            behind_us: Some(0),
            voters: vec![1, 2, 3],
            ..StatusReport::default()
        };
        let nodes = [(1, "leader"), (2, "follower"), (3, "follower")].map(|(node, role)| {
            Activity::new(
                None,
                StatusReport {
                    node,
                    role: role.into(),
                    ..healthy.clone()
                },
                0.0,
            )
        });
        let mut interval = Interval {
            nodes: nodes.into(),
            ..Interval::default()
        };
        change(&mut interval);
        diagnose(&interval)
    }

    fn cut_off(node: &mut Activity) {
        for report in [&mut node.before, &mut node.now] {
            report.leader = 0;
            report.not_ready = Some("it knows no leader".into());
        }
        node.now.role = "follower".into();
        node.now.is_serving = false;
    }

    #[test]
    fn partitions_are_told_apart() {
        assert_eq!(causes(|_| {}), [""; 0]);
        assert_eq!(causes(|all| cut_off(&mut all.nodes[2])), ["NodeBehind"]);
        assert_eq!(
            causes(|all| all.nodes.iter_mut().for_each(cut_off)),
            [NOT_SERVING]
        );
        let split = |all: &mut Interval| {
            for (node, id) in all.nodes.iter_mut().zip([7, 7, 8]) {
                node.now.cluster = id;
            }
        };
        assert_eq!(causes(split), ["TwoClusters"]);
        assert_eq!(
            causes(|all| all.silent.push(all.nodes.remove(0).now.node)),
            ["NodeDown"]
        );
    }

    #[test]
    fn builds_that_have_missed_a_change_of_the_format_are_named() {
        let missed = |all: &mut Interval| {
            all.nodes[0].now.active_format = 2;
            all.nodes[2].now.build_format = 1;
        };
        assert_eq!(causes(missed), ["NodeBehind"]);
        let unanswered = |all: &mut Interval, reply| {
            all.roles.push(RoleActivity {
                name: "aggregator",
                rejected: reply,
            });
            all.nodes[0].now.counters = vec![CounterValue {
                name: "node.aggregator_arms_unanswered".into(),
                value: 1,
            }];
        };
        assert_eq!(causes(|all| unanswered(all, Some(0))), ["aggregator"]);
        assert_eq!(causes(|all| unanswered(all, None)), ["NodeDown"]);
    }

    #[test]
    fn a_refused_time_is_a_cause() {
        assert_eq!(
            causes(|all| all.nodes[1].now.premature_pair = Some("a pair".into())),
            ["RollbackUnsafe"]
        );
        assert_eq!(
            causes(|all| all.nodes[0].now.upgrade_waits = Some("waits".into())),
            ["UpgradeWaiting"]
        );
        assert_eq!(
            causes(|all| all.nodes[1].now.clock_jump_s = Some(3600)),
            ["ClockJumped"]
        );
        assert_eq!(
            causes(|all| all.nodes[0].now.median_jump_s = Some(-3600)),
            ["ClockJumped"]
        );
    }

    #[test]
    fn the_quota_is_compared_with_the_usage_and_the_free_space() {
        let with = |quota: QuotaStatus, available_gib: u64, size_gib: u64| {
            let disk = [
                ("disk.available_bytes", available_gib),
                ("disk.size_bytes", size_gib),
            ];
            causes(|all| {
                all.nodes[0].now.quota = Some(quota);
                all.nodes[0].now.counters = disk
                    .map(|(name, gib)| CounterValue {
                        name: name.into(),
                        value: gib << 30,
                    })
                    .into();
            })
        };
        let used = |gib: u64| QuotaStatus {
            bytes: 100 << 30,
            used: gib << 30,
            is_explicit: false,
        };
        assert_eq!(with(used(79), 140, 301), [""; 0]);
        assert_eq!(with(used(80), 140, 301), ["QuotaNearlyFull"]);
        assert_eq!(
            with(used(1), 100, 301),
            [""; 0],
            "little data on a shared disk"
        );
        assert_eq!(with(used(10), 100, 301), ["QuotaTooLarge"]);
        assert_eq!(
            with(used(1), 48, 50),
            ["QuotaTooLarge"],
            "a smaller disk than those of the majority"
        );
        assert_eq!(
            with(
                QuotaStatus {
                    is_explicit: true,
                    ..used(0)
                },
                100,
                301
            ),
            ["QuotaTooLarge"]
        );
    }

    #[test]
    fn a_failed_call_is_a_cause() {
        let failed = CounterValue {
            name: "applier.writes_failed".into(),
            value: 1,
        };
        assert_eq!(
            causes(|all| all.nodes[1].now.counters.push(failed)),
            ["ServicePanicked"]
        );
    }

    #[test]
    fn a_node_that_waits_for_a_call_says_so() {
        let hang = |node: &mut Activity| {
            cut_off(node);
            node.now.counters.push(CounterValue {
                name: "runtime.longest_call_us".into(),
                value: 3_200_000,
            });
        };
        for count in [1, 3] {
            let found = findings(|all| all.nodes.iter_mut().rev().take(count).for_each(hang));
            let text = format!("{found:?}");
            assert_eq!(text.matches("in one call for 3 s").count(), count, "{text}");
        }
    }

    #[test]
    fn a_failed_snapshot_is_a_cause() {
        let failed = CounterValue {
            name: "node.snapshots_failed".into(),
            value: 1,
        };
        assert_eq!(
            causes(|all| all.nodes[1].now.counters.push(failed)),
            ["SnapshotFailed"]
        );
    }

    #[test]
    fn the_advice_for_cold_tables_depends_on_whether_the_service_prefetches() {
        let advice = |wait_us, unprefetched_us| {
            let counters = [
                ("process.uptime_us", 2_000_000),
                ("tables.execution_wait_us", wait_us),
                ("tables.slow_reads", 1800),
                ("tables.unprefetched_wait_us", unprefetched_us),
            ];
            let mut node = Activity::default();
            node.now.counters = counters
                .map(|(name, value)| CounterValue {
                    name: name.into(),
                    value,
                })
                .into();
            format!("{:?}", check_table_reads(&node))
        };
        assert_eq!(advice(1_000_000, 0), "None");
        assert!(advice(1_800_000, 1_000_000).contains("90 % of the time, at 900 slow reads"));
        assert!(advice(1_800_000, 1_000_000).contains("`Service::prefetch`"));
        assert!(advice(1_800_000, 800_000).contains("more IOPS"));
    }

    #[test]
    fn damaged_data_is_a_cause() {
        let damaged = CounterValue {
            name: "node.wal_damaged".into(),
            value: 1,
        };
        assert_eq!(
            causes(|all| all.nodes[1].now.counters.push(damaged)),
            ["DiskDamaged"]
        );
    }

    #[test]
    fn an_overload_explains_slow_operations_and_hides_no_failure() {
        let slow = |all: &mut Interval| {
            all.nodes[0].now.counters = vec![CounterValue {
                name: "operation.slow".into(),
                value: 9,
            }]
        };
        let overloaded = |all: &mut Interval| {
            slow(all);
            all.nodes[0].now.is_overloaded = true;
        };
        assert_eq!(
            (causes(slow), causes(overloaded)),
            (vec!["OperationsSlow"], vec![OVERLOADED])
        );
        let with_dead_node = |all: &mut Interval| {
            overloaded(all);
            all.silent.push(all.nodes.remove(2).now.node);
        };
        assert_eq!(causes(with_dead_node), ["NodeDown", OVERLOADED]);
        assert_eq!(causes(|all| all.roles = vec![gateway(0)]), [""; 0]);
        assert_eq!(causes(|all| all.roles = vec![gateway(1)]), [OVERLOADED]);
    }

    #[test]
    fn an_outage_is_one_finding() {
        let outage = |all: &mut Interval| {
            all.silent.push(all.nodes.remove(2).now.node);
            cut_off(&mut all.nodes[1]);
            let leader = &mut all.nodes[0].now;
            leader.is_serving = false;
            leader.is_overloaded = true;
            leader.halted = Some(7);
            leader.counters = vec![CounterValue {
                name: "node.elections_won".into(),
                value: 4,
            }];
        };
        assert_eq!(causes(outage), [NOT_SERVING]);
        assert_eq!(causes(|all| all.nodes.clear()), [NOT_SERVING]);
    }

    #[test]
    fn one_election_is_normal() {
        let won = |value| {
            vec![CounterValue {
                name: "node.elections_won".into(),
                value,
            }]
        };
        assert_eq!(causes(|all| all.nodes[0].now.counters = won(1)), [""; 0]);
        assert_eq!(
            causes(|all| all.nodes[0].now.counters = won(2)),
            ["LeaderFlapping"]
        );
    }
}
