//! A front end's statistics since its last report.

use std::collections::BTreeMap;

use crate::counters::{CALLS, Counts, ERRORS, FAILED, REJECTED};

#[derive(Debug)]
pub(super) struct CommandOutcome {
    /// Empty for an unknown command or a wrong argument count.
    pub(super) name: &'static str,
    pub(super) error: Option<String>,
    pub(super) is_rejected: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traffic {
    pub(super) input: usize,
    pub(super) output: usize,
}

#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Kept apart from `others` so that counting a command doesn't allocate.
    calls: BTreeMap<&'static str, u64>,
    traffic: Traffic,
    others: Counts,
}

impl Tally {
    pub(super) fn add(&mut self, name: &str, count: u64) {
        self.others.add(name, count);
    }

    pub(super) fn add_traffic(&mut self, traffic: Traffic) {
        self.traffic.input += traffic.input;
        self.traffic.output += traffic.output;
    }

    pub(super) fn add_command(&mut self, answered: CommandOutcome) {
        let CommandOutcome {
            name,
            error,
            is_rejected,
        } = answered;
        match error {
            None if name == "config|resetstat" => *self = Self::default(),
            None => {}
            Some(kind) => {
                self.add("total_error_replies", 1);
                self.add(&format!("{ERRORS}{kind}"), 1);
                if !name.is_empty() {
                    let prefix = if is_rejected { REJECTED } else { FAILED };
                    self.add(&format!("{prefix}{name}"), 1);
                }
            }
        }

        if !is_rejected {
            *self.calls.entry(name).or_default() += 1;
        }
    }

    pub(super) fn take(&mut self) -> Counts {
        let Self {
            calls,
            traffic,
            mut others,
        } = std::mem::take(self);

        for (name, count) in calls {
            others.add(&format!("{CALLS}{name}"), count);
        }
        if traffic.input > 0 {
            others.add("total_net_input_bytes", traffic.input as u64);
        }
        if traffic.output > 0 {
            others.add("total_net_output_bytes", traffic.output as u64);
        }
        others
    }
}
