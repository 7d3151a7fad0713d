//! Outage detection relies on a single symptom, [`StatusReport::is_serving`], so it also catches
//! unforeseen failures.

use std::time::Duration;

use hovercraft_core::node::{STALL_MAX, StatusReport};
use hovercraft_runtime::node::longest_call;

use super::finding::{Finding, Severity};
use super::probe::{Listening, UNREADABLE_REMEDY, describe_listening};
use crate::output::format_duration;
use crate::reports::describe_waits;

pub(super) const NOT_SERVING: &str = "NotServing";
/// The remedy for a silent process. It may well be running, because an embedded node is silent
/// while it restarts after a failure.
pub(super) const SILENT_NODE_REMEDY: &str = "Read its log, or `/readyz` at its `metrics` address, \
    for the reason. If it is not running, start it. If it reports no fault, check its address, its \
    key file and the firewall.";
const ALL_SILENT_REMEDY: &str = "Read their logs, or `/readyz` at their `metrics` addresses, for \
    the reason. Start those that are not running. If they report no fault, check their addresses, \
    the key file and the firewall.";

/// Returns a finding if the cluster isn't serving, with a summary line and then details for each
/// node. `listening` has those of the `silent` nodes that are running nonetheless.
pub(crate) fn outage(
    reports: &[&StatusReport],
    silent: &[u32],
    listening: &[Listening],
) -> Option<Finding> {
    if is_cluster_serving(reports) {
        return None;
    }
    let Some(newest) = reports.iter().max_by_key(|report| report.epoch) else {
        let finding =
            Severity::Critical.of(NOT_SERVING, "the cluster is not serving: no node answers");
        return Some(finding.todo(ALL_SILENT_REMEDY));
    };

    let voters = &newest.voters;
    let intact = reports
        .iter()
        .filter(|report| voters.contains(&report.node) && can_vote(report))
        .count();
    let summary = match voters.len() {
        0 => "the cluster is not serving".to_owned(),
        all => {
            format!("the cluster is not serving: {intact} of {all} voters answer with their data")
        }
    };

    let mut lines = vec![summary];
    for report in reports {
        lines.push(match first_with_same_wait(reports, report) {
            Some(first) => format!(
                "n{} is not ready, for the same reason as n{first}",
                report.node
            ),
            None => describe_node(report),
        });
    }
    for id in silent {
        lines.push(format!("n{id} does not answer\n  {SILENT_NODE_REMEDY}"));
    }

    let finding = Severity::Critical.of(NOT_SERVING, lines.join("\n"));
    Some(if !listening.is_empty() {
        // Any last resort would start a second cluster next to them.
        finding.todo(format!(
            "These nodes accept connections but do not report their state, so they may be serving: \
             {}. {UNREADABLE_REMEDY}",
            describe_listening(listening)
        ))
    } else if !voters.is_empty() && intact <= voters.len() / 2 {
        finding.todo(remedy_without_majority(reports, voters))
    } else if !voters.is_empty() && reports.iter().all(|report| report.leader == 0) {
        finding.todo(
            "Read the logs, and check that the nodes can reach each other over UDP at their peer \
             addresses.",
        )
    } else if reports.iter().all(|report| report.is_waiting()) {
        // A waiting node's reason already includes the remedy.
        finding
    } else {
        finding.todo("Read the nodes' logs.")
    })
}

/// The leader of the highest term decides. A stalled leader looks idle to its followers, so their
/// reports count only if no leader answers.
fn is_cluster_serving(reports: &[&StatusReport]) -> bool {
    let term = reports.iter().map(|report| report.term).max();
    match reports
        .iter()
        .find(|report| report.role == "leader" && Some(report.term) == term)
    {
        Some(leader) => leader.is_serving,
        None => reports.iter().any(|report| report.is_serving),
    }
}

/// Returns an earlier node that is waiting for the same reason as `report`.
fn first_with_same_wait(reports: &[&StatusReport], report: &StatusReport) -> Option<u32> {
    if !report.is_waiting() {
        return None;
    }
    let first = reports
        .iter()
        .find(|other| other.is_waiting() && other.unready() == report.unready())?;
    if first.node == report.node {
        None
    } else {
        Some(first.node)
    }
}

fn describe_node(report: &StatusReport) -> String {
    let StatusReport {
        node,
        role,
        term,
        last,
        commit,
        applied,
        ..
    } = report;
    let stalled = Duration::from_micros(report.stalled_us);
    let position =
        format!("{role} in term {term}; last entry {last}, committed {commit}, executed {applied}");

    if let Some(index) = report.halted {
        let remedy = halt_remedy(report, index);
        return format!("n{node} is not ready: its service panicked on entry {index}\n  {remedy}");
    }
    if let Some(remedy) = long_call_remedy(report) {
        return format!("n{node} is waiting for its service\n  {remedy}");
    }
    if stalled >= STALL_MAX && report.not_ready.is_none() {
        let waits = describe_waits(report);
        return format!(
            "n{node} has executed nothing for {}\n  {position}\n  waits: {waits}",
            format_duration(stalled)
        );
    }
    match report.unready() {
        Some(reason) if !can_vote(report) => format!("n{node} is not ready: {reason}"),
        Some(reason) => format!("n{node} is not ready: {reason}\n  {position}"),
        None => format!("n{node} reports no fault\n  {position}"),
    }
}

/// Explains a node that is held up while its service is inside a call.
pub(super) fn long_call_remedy(report: &StatusReport) -> Option<String> {
    let seconds = longest_call(report).as_secs();
    let is_held_up = report.stalled_us > 0 || report.unready().is_some();
    (seconds > 0 && is_held_up).then(|| {
        format!("The service has been in one call for {seconds} s. The log names its method.")
    })
}

pub(super) fn halt_remedy(report: &StatusReport, index: u64) -> String {
    if report.has_upgrade_failed() {
        "This entry changes the version. Read the log, and install a binary whose migration or \
         `upgraded` is fixed."
            .to_owned()
    } else if report.diverged_at.is_some() {
        // A client may have been told that the entry succeeded, so it must not be skipped.
        "It continues once it has fetched another member's state. If no member has one, start a \
         fixed build, or restore a backup."
            .to_owned()
    } else {
        format!(
            "Read the log, and start or remove any missing member. If all nodes have panicked and \
             stay halted, run `hovercraft cluster skip {index}`."
        )
    }
}

fn can_vote(report: &StatusReport) -> bool {
    !report.is_waiting() && report.damage.is_none() && !report.is_stale
}

/// Advises how to regain a majority of `voters`. The last resort is a backup, or recovery from the
/// node with the newest readable log.
fn remedy_without_majority(reports: &[&StatusReport], voters: &[u32]) -> String {
    const RESTORE: &str = "restore a backup with `hovercraft cluster restore`";
    // A stale node first looks for a leader, and loads its log only if there is none.
    if let Some(starting) = reports
        .iter()
        .find(|report| report.is_stale && report.is_waiting())
    {
        return format!(
            "n{} has not loaded its stale store yet, which may have the newest log. Run this \
             command again in a few seconds, before you choose a node for `hovercraft cluster \
             recover`.",
            starting.node
        );
    }

    let survivors = || {
        reports
            .iter()
            .filter(|report| report.recovery_rank().is_some())
    };
    let best_survivor =
        survivors().max_by_key(|report| (report.recovery_rank(), voters.contains(&report.node)));
    let last_resort = match best_survivor {
        Some(best) => format!(
            "{RESTORE}, or run `hovercraft cluster recover {} --lose-what-others-acknowledged`, \
             which keeps only that node's log, up to entry {}",
            best.node,
            best.last_readable()
        ),
        None => RESTORE.to_owned(),
    };

    // Stale voters need a leader to rejoin, so starting the missing ones may not help.
    let is_stale_voter = |report: &&&StatusReport| report.is_stale && voters.contains(&report.node);
    let stale = reports.iter().filter(is_stale_voter).count();
    if 2 * stale >= voters.len() {
        return format!(
            "{stale} of {} voters have stale stores, so no leader can be elected. Start any node \
             that is down, because it may have a newer log. Copy the data directories, and then \
             {last_resort}.",
            voters.len()
        );
    }

    let is_missing = |id: &u32| {
        reports
            .iter()
            .all(|report| report.node != *id || report.is_waiting())
    };
    if voters.iter().any(is_missing) {
        return format!(
            "Read the logs of the missing voters, and bring them back with their data. If their \
             data is permanently lost, {last_resort}."
        );
    }

    let lost_states = reports
        .iter()
        .filter_map(|report| report.damage)
        .filter(|lost| lost.is_state);
    match lost_states.map(|lost| lost.index).min() {
        Some(needed) if survivors().all(|report| report.last < needed) => format!(
            "No node that answers has intact state up to entry {needed}, so they cannot repair \
             each other. Copy the data directories, and then {last_resort}."
        ),
        _ => format!(
            "Read the logs of the nodes under repair. If no member supplies their data, \
             {last_resort}."
        ),
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_core::node::Damage;

    use super::*;

    fn intact(node: u32, last: u64) -> StatusReport {
        StatusReport {
            node,
            last,
            role: "follower".into(),
            voters: vec![1, 2, 3],
            ..StatusReport::default()
        }
    }

    fn without_state(node: u32) -> StatusReport {
        StatusReport {
            damage: Some(Damage {
                index: 100,
                is_state: true,
            }),
            ..intact(node, 120)
        }
    }

    #[test]
    fn the_remedy_for_lost_state_depends_on_what_the_other_members_have() {
        let remedy = |third| {
            outage(&[&without_state(1), &without_state(2), &third], &[], &[])
                .unwrap()
                .todo
        };

        let too_old = remedy(intact(3, 99));
        assert!(
            too_old.contains("cannot repair") && too_old.contains("cluster recover 3"),
            "{too_old}"
        );
        let all_lost = remedy(without_state(3));
        assert!(
            all_lost.contains("cluster restore") && !all_lost.contains("recover"),
            "{all_lost}"
        );
        assert!(remedy(intact(3, 100)).starts_with("Read the logs of the nodes under repair"));

        let one_down = outage(&[&without_state(1), &intact(2, 5)], &[3], &[]).unwrap();
        assert!(
            one_down.todo.starts_with("Read the logs of the missing")
                && one_down.what.contains("n3 does not answer")
        );
    }

    #[test]
    fn recovery_is_the_only_remedy_once_half_of_the_voters_are_stale() {
        let stale = |node, last| StatusReport {
            is_stale: true,
            ..intact(node, last)
        };
        let two = outage(&[&stale(1, 7), &stale(2, 9), &intact(3, 8)], &[], &[]).unwrap();
        assert!(two.what.contains("1 of 3 voters answer with their data"));
        assert!(two.todo.contains("stale stores") && two.todo.contains("cluster recover 2"));

        let one = outage(&[&stale(1, 7), &intact(3, 8)], &[2], &[]).unwrap();
        assert!(one.todo.starts_with("Read the logs of the missing"));
    }

    #[test]
    fn no_node_is_recommended_while_a_stale_one_has_not_loaded_its_log() {
        let starting = StatusReport {
            node: 1,
            role: StatusReport::WAITING.into(),
            is_stale: true,
            ..StatusReport::default()
        };
        let remedy = outage(&[&starting, &intact(3, 4)], &[2], &[]).unwrap().todo;
        assert!(
            remedy.starts_with("n1 has not loaded") && !remedy.contains("recover 3"),
            "{remedy}"
        );
    }

    #[test]
    fn a_log_that_ends_in_a_later_term_is_recovered_instead_of_a_longer_one() {
        let stale = |node, last_term, last| StatusReport {
            is_stale: true,
            term: 3,
            last_term,
            ..intact(node, last)
        };
        let remedy = outage(
            &[&stale(1, 2, 12), &stale(2, 3, 11), &stale(3, 3, 10)],
            &[],
            &[],
        )
        .unwrap()
        .todo;
        assert!(
            remedy.contains("cluster recover 2 --lose-what-others-acknowledged`"),
            "{remedy}"
        );
    }

    #[test]
    fn the_advice_for_silent_nodes_starts_with_their_logs() {
        let all = outage(&[], &[1, 2, 3], &[]).unwrap().todo;
        assert!(all.starts_with("Read their logs, or `/readyz`"), "{all}");
        let some = outage(&[&intact(1, 9)], &[2, 3], &[]).unwrap().what;
        assert!(
            some.contains("n2 does not answer\n  Read its log, or `/readyz`"),
            "{some}"
        );
    }

    #[test]
    fn a_learner_is_recovered_only_if_it_has_more_than_the_voters() {
        let remedy = |last| {
            outage(&[&intact(1, 9), &intact(4, last)], &[2, 3], &[])
                .unwrap()
                .todo
        };
        assert!(remedy(9).contains("cluster recover 1"));
        assert!(remedy(10).contains("cluster recover 4"));
    }

    #[test]
    fn no_last_resort_is_offered_while_a_silent_member_is_listening() {
        let address = "10.0.0.2:7401".parse().unwrap();
        let listening = Listening {
            node: hovercraft_core::NodeId(2),
            requests: address,
            peers: address,
        };
        let remedy = outage(&[&intact(1, 9)], &[2, 3], &[listening])
            .unwrap()
            .todo;
        assert!(
            remedy.contains("may be serving: n2 (10.0.0.2:7401)"),
            "{remedy}"
        );
        assert!(
            !remedy.contains("recover") && !remedy.contains("restore"),
            "{remedy}"
        );
    }

    #[test]
    fn a_shared_reason_to_wait_is_printed_once() {
        let waiting = |node: u32, reason: &str| StatusReport {
            node,
            role: StatusReport::WAITING.into(),
            not_ready: Some(reason.into()),
            ..StatusReport::default()
        };
        let finding = outage(
            &[
                &waiting(1, "no data"),
                &waiting(2, "no leader"),
                &waiting(3, "no data"),
            ],
            &[],
            &[],
        )
        .unwrap();

        let lines: Vec<&str> = finding.what.lines().skip(1).collect();
        assert_eq!(
            lines,
            [
                "n1 is not ready: no data",
                "n2 is not ready: no leader",
                "n3 is not ready, for the same reason as n1"
            ]
        );
        assert_eq!(finding.todo, "");
    }

    #[test]
    fn idle_followers_do_not_hide_a_stalled_leader() {
        let leader = StatusReport {
            role: "leader".into(),
            leader: 1,
            stalled_us: 6_000_000,
            ..intact(1, 9)
        };
        let follower = StatusReport {
            leader: 1,
            is_serving: true,
            ..intact(2, 9)
        };
        assert!(
            outage(&[&leader, &follower], &[], &[])
                .unwrap()
                .what
                .contains("n1 has executed nothing for 6.0 s")
        );
        assert!(outage(&[&follower], &[1], &[]).is_none());
        assert!(
            outage(
                &[
                    &leader,
                    &StatusReport {
                        term: 1,
                        ..follower
                    }
                ],
                &[],
                &[]
            )
            .is_none(),
            "it was deposed"
        );
    }
}
