use std::time::Duration;

use hovercraft_core::node::{QuotaStatus, StatusReport};
use serde_json::{Value, json};

use crate::output::{format_duration, format_size};

/// Follows the name of a node whose migration failed.
pub(crate) const UPGRADE_FAILED: &str = "stopped executing because the service failed during its \
    upgrade; read its log, and restart it with a fixed binary of the same version";

/// Name of the counter for replies sent.
pub const REPLIES_SENT: &str = "applier.replies_sent";

/// Returns a counter or gauge from a report, or 0 if it's absent.
pub fn counter(report: &StatusReport, name: &str) -> u64 {
    report
        .counters
        .iter()
        .find(|counter| counter.name == name)
        .map_or(0, |counter| counter.value)
}

const DROP_COUNTER_WORDS: [&str; 11] = [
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

/// Whether a counter tracks rejected or lost traffic that doesn't occur in normal operation.
pub fn is_drop_counter(name: &str) -> bool {
    // Each new client or metrics scrape is challenged once, a restarted node is ignored until it
    // says hello, and a starting node refuses connections until it knows the members.
    let normal = [
        "protector.packets_refused_unproved",
        "node.peer_messages_ignored_no_peer_hello",
        "watch.connections_refused",
    ];
    // A method's errors are mostly ordinary results, and its name may contain any word.
    let is_normal = normal.contains(&name) || name.starts_with("method.");
    DROP_COUNTER_WORDS.iter().any(|word| name.contains(word)) && !is_normal
}

/// Formats a node's recent queueing delays.
pub fn describe_waits(report: &StatusReport) -> String {
    let time = |micros: u32| format_duration(Duration::from_micros(micros.into()));
    let waits = report.waits;
    format!(
        "socket {}, disk {}, service {}",
        time(waits.socket_us),
        time(waits.disk_us),
        time(waits.service_us)
    )
}

pub(crate) fn describe_version<'a>(
    reports: impl IntoIterator<Item = &'a StatusReport>,
) -> Option<String> {
    let newest = reports
        .into_iter()
        .filter(|report| report.active_version > 0)
        .max_by_key(|report| (report.term, report.role == "leader", report.commit))?;
    let since = match newest.version_since {
        0 => String::new(),
        index => format!(" since entry {index}"),
    };
    let next_upgrade = match &newest.upgrade_waits {
        Some(reason) => format!("; {reason}"),
        None if newest.is_upgrade_held => {
            "; an operator has put the next upgrade on hold".to_owned()
        }
        None => String::new(),
    };
    let format = if newest.active_format > 1 {
        format!(" with format {}", newest.active_format)
    } else {
        String::new()
    };
    Some(format!(
        "version {} of {} is active{format}{since}{next_upgrade}",
        newest.active_version, newest.service
    ))
}

pub(crate) fn describe_quota(quota: QuotaStatus) -> String {
    let origin = if quota.is_explicit {
        "operator's"
    } else {
        "default"
    };
    let effect = if quota.used > quota.bytes {
        ", so writes that add data are refused"
    } else {
        ""
    };
    format!(
        "the tables use {} of the {origin} quota of {}{effect}",
        format_size(quota.used),
        format_size(quota.bytes)
    )
}

pub(crate) fn quota_to_json(quota: QuotaStatus) -> Value {
    json!({ "used": quota.used, "quota": quota.bytes, "default": !quota.is_explicit })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_of_a_normal_start_are_not_drops() {
        assert!(!is_drop_counter("watch.connections_refused"));
        assert!(!is_drop_counter("method.errors.withdraw"));
        assert!(is_drop_counter("protector.packets_refused_forged"));
    }
}
