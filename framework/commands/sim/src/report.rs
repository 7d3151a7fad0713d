use std::collections::BTreeMap;
use std::process::ExitCode;

use hovercraft_commands::output::{group_digits, say, say_verbatim};
use serde_json::{Map, Value, json};
use simulator::swarm::search::shrink::Shrunk;
use simulator::swarm::{Case, Report, Verdict};

use crate::target::Target;

const EXIT_SAFETY: u8 = 1;
const EXIT_LIVENESS: u8 = 3;
const EXIT_PANIC: u8 = 4;
pub(crate) const EXIT_UNDECIDED: u8 = 5;
pub(crate) const EXIT_BOUND: u8 = 6;

const RECENT_EVENTS_SHOWN: usize = 30;

pub(crate) fn exit_code(verdict: &Verdict) -> ExitCode {
    ExitCode::from(match verdict {
        Verdict::Clean => 0,
        Verdict::Safety(_) => EXIT_SAFETY,
        Verdict::Liveness(_) => EXIT_LIVENESS,
        Verdict::Panic(_) => EXIT_PANIC,
        Verdict::Undecided(_) => EXIT_UNDECIDED,
        Verdict::MissedBound(_) => EXIT_BOUND,
    })
}

/// Prints a run's result, preceded by its last events unless it was clean.
pub(crate) fn print(target: Target<'_>, case: &Case, report: &Report) {
    if report.verdict != Verdict::Clean {
        print_events(report);
    }
    print_result(target, case, report);
}

pub(crate) fn print_with_events(target: Target<'_>, case: &Case, report: &Report) {
    print_events(report);
    print_result(target, case, report);
}

fn print_events(report: &Report) {
    let events = match report.verdict {
        Verdict::MissedBound(_) => "events before the missed bound",
        _ => "last events",
    };
    say(format!(
        "{events} (the run took {:.3} ms of virtual time):",
        report.time.as_secs_f64() * 1e3
    ));
    let first_shown = report.recent.len().saturating_sub(RECENT_EVENTS_SHOWN);
    for line in &report.recent[first_shown..] {
        say(line);
    }
}

fn print_result(target: Target<'_>, case: &Case, report: &Report) {
    say(format!(
        "trace {:016x}: {} datagrams delivered, {} operations, {} answered",
        report.trace,
        group_digits(report.delivered),
        group_digits(report.operations),
        group_digits(report.answered)
    ));

    if !report.log.is_empty() {
        say("last calls of the service:");
        for line in &report.log {
            say_verbatim(line);
        }
    }

    say(&report.verdict);
    if report.verdict != Verdict::Clean {
        let replay = target.replay_command(case);
        say(format!("seed {}; replay with: {replay}", report.seed));
        say(format!("diagram of the run: {replay} --html run.html"));
    }
}

/// Prints how the shrunk run compares with the original `case`, and how to replay it.
pub(crate) fn print_shrunk(target: Target<'_>, case: &Case, shrunk: &Shrunk) {
    let before = case.options();
    let after = shrunk.case.options();
    let Shrunk {
        report,
        tried,
        complete,
        ..
    } = shrunk;
    if shrunk.case == *case {
        say(format!(
            "no smaller run fails in the same way ({tried} tried)"
        ));
        return;
    }

    let caveat = if *complete {
        ""
    } else {
        " (search stopped early)"
    };
    say(format!(
        "smaller run with the same failure, found after {tried} runs{caveat}:"
    ));
    say(target.simulation.describe(&shrunk.case));
    say(format!(
        "{} of {} faults, {} of {} clients, {} of {} nodes, {} of {} operations each, {:?} of \
         {:?} fault time",
        after.faults().len(),
        before.faults().len(),
        after.clients.count(),
        before.clients.count(),
        after.cluster.nodes,
        before.cluster.nodes,
        after.workload.operations,
        before.workload.operations,
        after.schedule.fault_time,
        before.schedule.fault_time
    ));

    say(&report.verdict);
    say(format!(
        "replay with: {}",
        target.replay_command(&shrunk.case)
    ));
}

pub(crate) fn to_json(
    target: Target<'_>,
    case: &Case,
    report: &Report,
    shrunk: Option<&Shrunk>,
) -> Value {
    let detail = match &report.verdict {
        Verdict::Clean => None,
        verdict => Some(verdict.to_string()),
    };
    let messages: Map<_, _> = report
        .traffic
        .iter()
        .map(|(kind, fates)| (kind.to_owned(), json!(fates)))
        .collect();
    json!({
        "seed": report.seed,
        "verdict": report.verdict.name(),
        "detail": detail,
        "draw": target.simulation.describe(case).lines().collect::<Vec<_>>(),
        "replay": target.replay_command(case),
        "trace": format!("{:016x}", report.trace),
        "delivered": report.delivered,
        "virtual_seconds": report.time.as_secs_f64(),
        "operations": report.operations,
        "answered": report.answered,
        "messages": messages,
        "counters": report.tally,
        "faults": injected_faults(report).into_iter().collect::<BTreeMap<_, _>>(),
        "recent": report.recent,
        "log": report.log,
        "shrunk": shrunk.map(|shrunk| json!({
            "tried": shrunk.tried,
            "complete": shrunk.complete,
            "run": to_json(target, &shrunk.case, &shrunk.report, None),
        })),
    })
}

pub(crate) fn injected_faults(report: &Report) -> [(&'static str, u64); 18] {
    let faults = &report.faults;
    [
        ("datagrams lost", faults.lost),
        ("datagrams blocked", faults.cut),
        ("datagrams duplicated", faults.duplicated),
        ("datagrams corrupted", faults.corrupted),
        ("datagrams dropped by full queues", faults.overflowed),
        ("clock jumps", faults.clock_jumps),
        ("clock stalls", faults.clock_stalls),
        ("cluster-wide clock jumps", faults.leaps),
        ("nodes killed", faults.kills),
        ("nodes paused", faults.pauses),
        ("connections reset", faults.breaks),
        ("nodes restarted from disk", faults.restarts),
        ("nodes admitted", faults.admissions),
        ("disks full or failing", faults.disks),
        ("data replaced by an old copy", faults.rollbacks),
        ("hosts moved to another address", faults.moves),
        ("datagrams from another cluster", faults.from_neighbour),
        ("sealed datagrams replayed", faults.replayed),
    ]
}

#[cfg(test)]
mod tests {
    use simulator::swarm;

    use super::*;

    #[test]
    fn the_json_has_verdict_and_trace() {
        let registers = crate::target::registers();
        let report = registers.run(&Case::of(swarm::seed_of(1, 2)));
        let json = to_json(
            Target::new(&registers),
            &Case::of(report.seed),
            &report,
            None,
        );
        assert_eq!(json["verdict"], "clean");
        assert_eq!(json["trace"], format!("{:016x}", report.trace));
    }
}
