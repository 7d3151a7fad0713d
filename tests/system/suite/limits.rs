//! Compares the numbers in docs/reference/limits.md with the constants that they describe.

use std::fs;

use system_tests::root;

/// Each line has the start of a row, a file without `src/` and `.rs`, and constants in that file.
/// Most constants are private, so they're read from the source.
const SOURCES: &str = "\
Operations per bundle | transport/r2p2 wire/bundle BUNDLE_MAX
Pending replies per replier | replication/core in_flight/repliers WORK_MAX
Operator command size | replication/core admin/command COMMAND_LEN_MAX
Pending status requests | replication/runtime node/group/status_requests WAITING_MAX
Configured nodes | replication/config lib NODES_MAX
Configured nodes | replication/core membership/mod MEMBERS_MAX
Bytes in flight for catch-up | replication/core flow WINDOW_MIN FLOW_BYTES_MAX
Items per Fetch | replication/core message/bodies ITEMS_MAX
Process exits queued | replication/runtime node/process/watch/mod EXIT_QUEUE_MAX
Terms and indexes | multicast message/mod NUMBER_MAX
ClientHello size | replication/core service/version/descriptor DESCRIPTOR_LEN_MAX
Large replies that | transport/r2p2 server/responses RESPONSE_BYTES_MAX
Idempotency keys | replication/core log/key_budget ON_DISK_MAX
Session updates queued | replication/core log/tick_entry UPDATES_MAX
Unacknowledged events | replication/core service/events MESSAGE_BYTES_MAX
Distinct events | replication/core service/events SMALL_BODY_MAX
SACKs per session | replication/core applier/retransmitter SACKS_PER_PERIOD_MAX RATE_LIMIT_PERIOD
Retransmitted events per | replication/core applier/retransmitter EVENTS_PER_ROUND_MAX BUDGET_FACTOR
Service timers | replication/core service/timers TIMERS_MAX
Timers fired | replication/core log/tick_entry TIMERS_MAX
Journal for rollbacks | replication/core service/rollback/mod JOURNAL_EXCESS_MAX
Retransmissions awaiting | replication/runtime node/group/execution/mod OPTIONAL_WORK_LIMIT
Scheduled work | replication/core applier/scheduler/mod WINDOW_MAX
Retransmitted reads | replication/core node/requests/retried_reads READS_MAX REMEMBER_FOR
Views for slow reads | replication/core service/table/layers VIEW_DEPTH_MAX
Slow reads waiting | replication/core applier/slow_reads WAITING_MAX
Waiting reads per node | replication/core node/requests/waiting_reads READS_MAX BYTES_MAX
Keys that a read | replication/core service/wakes READ_KEYS_MAX WOKEN_KEYS_MAX
Local reads | replication/core node/requests/local_reads LOCAL_READS_MAX EXECUTING_MAX
Methods in a status | replication/runtime metrics/telemetry/methods REPORTED_MAX
Batches queued | replication/runtime node/group/execution/threaded/mod BATCHES_MAX
Votes and vote requests | replication/core node/replica/persistence HELD_MESSAGES_MAX
Stored snapshots | replication/core node/snapshots/catalog SNAPSHOTS_MAX
Confirmed hashes | replication/core storage/hashes HASHES_MAX
Repair: batches | replication/core node/recovery/repair/mod UNPERSISTED_BATCHES_MAX
Cached entries | replication/core log/read_cache RUNS_MAX
Deleted ranges | replication/core service/table/gaps BYTES_MAX
Keys and seeks | replication/engines tables/readers QUEUE_CAPACITY
Internal datagram | replication/config cluster/derived PACKET_MAX_NETWORK PACKET_MAX_LOOPBACK
Datagrams per turn | replication/runtime node/process/mod CLIENT_BUDGET PEER_BUDGET
Sender salts | transport/r2p2-seal windows OTHER_SALTS_MAX
Challenges to senders | transport/r2p2-seal protector/mod CONTROL_QUEUE_MAX
Congestion windows | transport/r2p2 client/congestion INITIAL_WINDOW
Known nodes | replication/core client/directory DISCOVERED_MAX
Known nodes | replication/core client/search IN_FLIGHT_MAX
Events that the application | transport/r2p2 wire/sack INBOX_BYTES
Gateway: rejected | multicast gateway/mod REFUSED_MAX
Gateway: known nodes | multicast gateway/directory LEARNED_MAX
FEEDBACK | transport/r2p2 feedback/inbox WINDOW
FEEDBACK | transport/r2p2 feedback/outbox FRESH_MAX
Aggregator: Appends | multicast aggregator/mod RELAYED_MAX
Aggregator: members | multicast aggregator/mod REPLIES_MAX
Status requests per role | multicast shell/mod STATUS_REQUESTS_MAX
Metrics: service | replication/core service/metrics SERIES_MAX BYTES_MAX
Metrics: HTTP | replication/control metrics/http REQUEST_MAX HEADERS_MAX
Metrics: open | replication/control metrics/connections CONNECTIONS_MAX
Queued log lines | replication/control log_output LINES_MAX LINE_LEN_MAX";

#[test]
fn the_page_on_limits_has_the_values_of_the_constants() {
    let page = fs::read_to_string(root().join("docs/reference/limits.md")).unwrap();
    for line in SOURCES.lines() {
        let (row, place) = line.split_once(" | ").unwrap();
        let [package, module, names @ ..] = &place.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{line}");
        };
        let path = root().join(format!("{package}/src/{module}.rs"));
        let source = fs::read_to_string(path).expect(line);
        let cell = page
            .split_once(&format!("\n| {row}"))
            .and_then(|(_, rest)| rest.split(" | ").nth(1))
            .expect(line);

        let words = format!(" {} ", cell.replace(", ", " ").replace(';', " "));
        for name in names {
            let (_, rest) = source.split_once(&format!("const {name}: ")).expect(line);
            let value = rest.split(['=', ';']).nth(1).unwrap().trim();
            let is_stated = |text: &String| words.contains(&format!(" {text} "));
            assert!(
                spellings(value).iter().any(is_stated),
                "{row}: {name} is {value}, but the page says {cell}"
            );
        }
    }
}

/// Returns the ways in which the page may write a literal, a shift or a duration.
fn spellings(expression: &str) -> Vec<String> {
    let expression = expression.replace('_', "");
    for (function, unit) in [
        ("Duration::fromsecs(", "s"),
        ("Duration::frommillis(", "ms"),
    ] {
        if let Some(count) = expression.strip_prefix(function) {
            return vec![format!("{} {unit}", count.trim_end_matches(')'))];
        }
    }

    let (base, shift) = expression.split_once(" << ").unwrap_or((&expression, "0"));
    let value = base.parse::<u64>().expect(&expression) << shift.parse::<u32>().unwrap();
    let mut spellings = vec![match value / 1000 {
        0 => value.to_string(),
        thousands => format!("{thousands},{:03}", value % 1000),
    }];
    if value.is_power_of_two() {
        spellings.push(format!("2^{}", value.ilog2()));
    }
    for (bits, unit) in [(10, "KiB"), (20, "MiB"), (30, "GiB")] {
        if value.trailing_zeros() >= bits {
            spellings.push(format!("{} {unit}", value >> bits));
        }
    }
    spellings
}
