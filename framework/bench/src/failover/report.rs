//! Statistics over all repetitions.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_commands::output::{Table, group_digits};
use hovercraft_measure::outage::Outage;
use serde::Serialize;

use super::distribution::Distribution;
use super::kind::FaultKind;
use super::phases::FailoverPhases;
use super::repetition::Repetition;
use crate::chart::{self, ChartError, Labels};

#[derive(Clone, Debug, Serialize)]
pub(super) struct Row {
    pub(super) kind: FaultKind,
    pub(super) repetitions: usize,
    /// Repetitions after which the cluster never answered again.
    pub(super) never_answered: usize,
    pub(super) until_answered: Distribution,
    pub(super) silence: Distribution,
    pub(super) silence_before: Distribution,
    pub(super) slowest: Distribution,
    /// `detection` through `answer` are the phases of `until_answered`, where there was an
    /// election.
    pub(super) detection: Distribution,
    pub(super) election: Distribution,
    pub(super) first_commit: Distribution,
    pub(super) answer: Distribution,
    pub(super) because: BTreeMap<String, usize>,
    pub(super) false_alarms: u64,
}

impl Row {
    pub(super) fn new(kind: FaultKind, repetitions: &[Repetition]) -> Self {
        let of_kind = || {
            repetitions
                .iter()
                .filter(move |repetition| repetition.kind == kind)
        };
        let outage_times = |time: fn(&Outage) -> Duration| {
            Distribution::from_durations(
                of_kind()
                    .filter_map(|repetition| repetition.outage.as_ref())
                    .map(time),
            )
        };
        let all_phases = || of_kind().filter_map(|repetition| repetition.phases.as_ref());
        let phase_times = |time: fn(&FailoverPhases) -> Duration| {
            Distribution::from_durations(all_phases().map(time))
        };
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
            until_answered: outage_times(|outage| outage.until_answered),
            silence: outage_times(|outage| outage.silence),
            silence_before: outage_times(|outage| outage.silence_before),
            slowest: outage_times(|outage| outage.slowest),
            detection: phase_times(|phase| phase.detection),
            election: phase_times(|phase| phase.election),
            first_commit: phase_times(|phase| phase.first_commit),
            answer: phase_times(|phase| phase.answer),
            because,
            false_alarms: of_kind().map(|repetition| repetition.false_alarms).sum(),
        }
    }
}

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
        let [silence_before_p50, ..] = row.silence_before.cells();
        let [slowest_p50, slowest_p99, _] = row.slowest.cells();
        let mut cells = vec![row.kind.name().to_owned(), row.repetitions.to_string()];
        cells.extend(row.until_answered.cells());
        cells.extend(row.silence.cells());
        cells.extend([
            silence_before_p50,
            slowest_p50,
            slowest_p99,
            row.false_alarms.to_string(),
        ]);
        table.row(cells);
    }
    table
}

/// Tabulates the failover phases, or returns `None` if no fault led to an election.
pub(super) fn phase_table(rows: &[Row]) -> Option<Table> {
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
    let rows_with_elections: Vec<_> = rows
        .iter()
        .filter(|row| row.detection.count() > 0)
        .collect();
    if rows_with_elections.is_empty() {
        return None;
    }

    for row in rows_with_elections {
        let mut cells = vec![row.kind.name().to_owned()];
        for phase in [
            &row.detection,
            &row.election,
            &row.first_commit,
            &row.answer,
        ] {
            let [p50, p99, _] = phase.cells();
            cells.extend([p50, p99]);
        }

        let reasons: Vec<_> = row
            .because
            .iter()
            .map(|(why, count)| format!("{why} ({count})"))
            .collect();
        cells.push(reasons.join(", "));
        table.row(cells);
    }
    Some(table)
}

pub(super) fn increments_summary(repetitions: &[Repetition]) -> String {
    let sum = |field: fn(&Repetition) -> u64| group_digits(repetitions.iter().map(field).sum());
    format!(
        "{} increments acknowledged, {} of them lost, {} executed twice, {} of unknown outcome",
        sum(|repetition| repetition.acknowledged),
        sum(|repetition| repetition.lost),
        sum(|repetition| repetition.doubled),
        sum(|repetition| repetition.unknown)
    )
}

pub(super) fn chart(title: &str, rows: &[Row]) -> Result<String, ChartError> {
    let lines = rows
        .iter()
        .map(|row| row.silence.cumulative_line(row.kind.name().to_owned()));
    let labels = Labels {
        title,
        x: "% of the repetitions",
        y: "longest time without a reply, ms",
    };
    chart::lines(labels, &lines.collect::<Vec<_>>(), None)
}
