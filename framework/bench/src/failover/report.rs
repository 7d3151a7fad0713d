//! Statistics over all repetitions, as tables, chart and JSON.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_commands::output::{Table, grouped};
use hovercraft_measure::outage::Outage;
use serde::Serialize;

use super::distribution::Distribution;
use super::kind::Kind;
use super::phases::FailoverPhases;
use super::repetition::Repetition;
use crate::chart::{self, ChartError, Labels};

/// Statistics of all repetitions of one fault. Times are in µs.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Row {
    pub(super) kind: Kind,
    pub(super) repetitions: usize,
    /// Repetitions after which the cluster did not answer again.
    pub(super) never_answered: usize,
    /// From the fault to the first reply to an operation sent after it.
    pub(super) until_answered: Distribution,
    /// Longest time without any reply.
    pub(super) silence: Distribution,
    /// Longest time without any reply before the fault.
    pub(super) silence_before: Distribution,
    /// Slowest operation of each repetition.
    pub(super) slowest: Distribution,
    /// Time until the leader's failure was detected, in the repetitions that elected another node.
    /// This and the next three fields are the phases of `until_answered`.
    pub(super) detection: Distribution,
    pub(super) election: Distribution,
    pub(super) first_commit: Distribution,
    pub(super) answer: Distribution,
    /// Why new leaders suspected the old one, and how often.
    pub(super) because: BTreeMap<String, usize>,
    /// Number of elections won beyond the number that the faults justify.
    pub(super) false_alarms: u64,
}

impl Row {
    pub(super) fn new(kind: Kind, all: &[Repetition]) -> Self {
        let of_kind = || all.iter().filter(move |repetition| repetition.kind == kind);
        let gaps = |time: fn(&Outage) -> Duration| {
            Distribution::of(
                of_kind()
                    .filter_map(|repetition| repetition.outage.as_ref())
                    .map(time),
            )
        };
        let all_phases = || of_kind().filter_map(|repetition| repetition.phases.as_ref());
        let parts =
            |time: fn(&FailoverPhases) -> Duration| Distribution::of(all_phases().map(time));
        let mut because = BTreeMap::<String, usize>::new();
        for phases in all_phases() {
            *because.entry(phases.because.clone()).or_default() += 1;
        }
        Self {
            kind,
            repetitions: of_kind().count(),
            never_answered: of_kind()
                .filter(|repetition| repetition.outage.is_none())
                .count(),
            until_answered: gaps(|gaps| gaps.until_answered),
            silence: gaps(|gaps| gaps.silence),
            silence_before: gaps(|gaps| gaps.silence_before),
            slowest: gaps(|gaps| gaps.slowest),
            detection: parts(|parts| parts.detection),
            election: parts(|parts| parts.election),
            first_commit: parts(|parts| parts.first_commit),
            answer: parts(|parts| parts.answer),
            because,
            false_alarms: of_kind().map(|repetition| repetition.false_alarms).sum(),
        }
    }
}

/// One line per kind of fault.
pub(super) fn table(rows: &[Row]) -> Table {
    let mut table = Table::new(&[
        "fault, ms",
        "repetitions",
        "answered: p50",
        "p99",
        "longest",
        "silence: p50",
        "p99",
        "longest",
        "before: p50",
        "slowest: p50",
        "p99",
        "false alarms",
    ]);
    for row in rows {
        let [before, ..] = row.silence_before.cells();
        let [slowest, slowest_p99, _] = row.slowest.cells();
        let cells = [row.kind.name().to_owned(), row.repetitions.to_string()].into_iter();
        let cells = cells
            .chain(row.until_answered.cells())
            .chain(row.silence.cells());
        table.row(cells.chain([before, slowest, slowest_p99, row.false_alarms.to_string()]));
    }
    table
}

/// Phases of the time until the first reply. `None` if no fault led to an election.
pub(super) fn parts(rows: &[Row]) -> Option<Table> {
    let mut table = Table::new(&[
        "of which, ms",
        "detection: p50",
        "p99",
        "election: p50",
        "p99",
        "first commit: p50",
        "p99",
        "answer: p50",
        "p99",
        "suspected by",
    ]);
    let mut changes = rows
        .iter()
        .filter(|row| row.detection.count() > 0)
        .peekable();
    changes.peek()?;
    for row in changes {
        let parts = [
            &row.detection,
            &row.election,
            &row.first_commit,
            &row.answer,
        ];
        let cells = parts
            .into_iter()
            .flat_map(|part| part.cells().into_iter().take(2));
        let because: Vec<_> = row
            .because
            .iter()
            .map(|(why, count)| format!("{why} ({count})"))
            .collect();
        table.row(
            [row.kind.name().to_owned()]
                .into_iter()
                .chain(cells)
                .chain([because.join(", ")]),
        );
    }
    Some(table)
}

/// Summary of the increments: how many were lost or executed twice.
pub(super) fn increments_summary(all: &[Repetition]) -> String {
    let sum = |of: fn(&Repetition) -> u64| grouped(all.iter().map(of).sum());
    format!(
        "{} increments acknowledged, {} of them lost, {} executed twice, {} of unknown outcome",
        sum(|it| it.acknowledged),
        sum(|it| it.lost),
        sum(|it| it.doubled),
        sum(|it| it.unknown)
    )
}

/// Chart of the longest time without a reply, for each kind of fault.
pub(super) fn chart(title: &str, rows: &[Row]) -> Result<String, ChartError> {
    let lines = rows
        .iter()
        .map(|row| row.silence.line(row.kind.name().to_owned()));
    let labels = Labels {
        title,
        x: "% of the repetitions",
        y: "longest time without a reply, ms",
    };
    chart::lines(labels, &lines.collect::<Vec<_>>(), None)
}
