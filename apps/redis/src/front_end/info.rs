//! Rewrites one server's `INFO` reply to describe the whole service.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use crate::counters::{CALLS, Counts, ERRORS, FAILED, REJECTED};
use crate::resp::read;

/// Counters that are about the same on every server. CPU times are stored in microseconds.
const READINGS: [&str; 7] = [
    "expired_keys",
    "lazyfreed_objects",
    "total_forks",
    "used_cpu_sys",
    "used_cpu_user",
    "used_cpu_sys_children",
    "used_cpu_user_children",
];

const TOTALS: [&str; 14] = [
    "evicted_clients",
    "evicted_keys",
    "keyspace_hits",
    "keyspace_misses",
    "migrate_cached_sockets",
    "pubsub_channels",
    "pubsub_patterns",
    "pubsubshard_channels",
    "rejected_connections",
    "total_connections_received",
    "total_error_replies",
    "total_net_input_bytes",
    "total_net_output_bytes",
    "uptime_in_seconds",
];

fn is_time(name: &str) -> bool {
    name.starts_with("used_cpu")
}

pub(super) fn parse_readings(info: &[u8]) -> Counts {
    let mut readings = Counts::default();
    for name in READINGS {
        let value = read::field(info, name)
            .and_then(|value| value.parse::<f64>().ok())
            .unwrap_or(0.0);
        let value = if is_time(name) { value * 1e6 } else { value };
        readings.add(name, value as u64);
    }
    readings
}

pub(super) fn total_calls(totals: &Counts) -> u64 {
    totals
        .with_prefix(CALLS)
        .fold(0, |sum, (_, calls)| sum.saturating_add(calls))
}

/// Replaces the fields in an `INFO` reply with the front end's values or the service's `totals`.
/// Other statistics are dropped, because they could decrease when a different server answers.
pub(super) fn patch_fields(
    text: &str,
    totals: &Counts,
    local_value: impl Fn(&str) -> Option<u64>,
) -> String {
    let mut amended = String::new();
    let mut section = "";
    for line in text.lines() {
        let name = line.split(':').next().unwrap_or_default();
        let total = totals.get(name);
        _ = if let Some(title) = line.strip_prefix("# ") {
            section = title;
            write!(
                amended,
                "{line}\r\n{}",
                format_stats_section(section, totals)
            )
        } else if let Some(value) = local_value(name) {
            write!(amended, "{name}:{value}\r\n")
        } else if READINGS.contains(&name) && is_time(name) {
            write!(
                amended,
                "{name}:{}.{:06}\r\n",
                total / 1_000_000,
                total % 1_000_000
            )
        } else if READINGS.contains(&name) || TOTALS.contains(&name) {
            write!(amended, "{name}:{total}\r\n")
        } else if name == "total_commands_processed" {
            write!(amended, "{name}:{}\r\n", total_calls(totals))
        } else if name == "uptime_in_days" {
            write!(
                amended,
                "{name}:{}\r\n",
                totals.get("uptime_in_seconds") / 86_400
            )
        } else if line.is_empty()
            || !matches!(section, "Stats" | "CPU" | "Commandstats" | "Errorstats")
        {
            write!(amended, "{line}\r\n")
        } else {
            Ok(())
        };
    }
    amended
}

/// Empty unless `section` is `Commandstats` or `Errorstats`.
fn format_stats_section(section: &str, totals: &Counts) -> String {
    let command = |name| {
        let [calls, rejected, failed] =
            [CALLS, REJECTED, FAILED].map(|prefix| totals.get(&format!("{prefix}{name}")));
        format!(
            "cmdstat_{name}:calls={calls},usec=0,usec_per_call=0.00,rejected_calls={rejected},\
             failed_calls={failed}\r\n"
        )
    };

    match section {
        "Commandstats" => {
            let names: BTreeSet<_> = totals
                .with_prefix(CALLS)
                .chain(totals.with_prefix(REJECTED))
                .map(|(name, _)| name)
                .collect();
            names.into_iter().map(command).collect()
        }
        "Errorstats" => totals
            .with_prefix(ERRORS)
            .map(|(kind, count)| format!("errorstat_{kind}:count={count}\r\n"))
            .collect(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_counter_of_the_server_remains() {
        let mut totals = parse_readings(b"used_cpu_sys:1.500000\r\n");
        totals.add("keyspace_hits", 7);
        totals.add("calls:get", 9);
        let text = "# Memory\r\nused_memory:5\r\nmaxmemory:0\r\n\r\n\
                    # Stats\r\nkeyspace_hits:1\r\ntotal_reads_processed:3\r\n\
                    total_commands_processed:2\r\n\
                    # CPU\r\nused_cpu_sys:0.1\r\n\
                    # Commandstats\r\ncmdstat_hc.enter:calls=1\r\n";
        let expected = "# Memory used_memory:5 maxmemory:8  # Stats keyspace_hits:7 \
                        total_commands_processed:9 # CPU used_cpu_sys:1.500000 # Commandstats \
                        cmdstat_get:calls=9,";
        let amended = patch_fields(text, &totals, |name| (name == "maxmemory").then_some(8))
            .replace("\r\n", " ");
        assert!(
            amended.starts_with(expected) && !amended.contains("hc.enter"),
            "{amended}"
        );
    }
}
