//! [`Tally`]: what the connections of a front end have done since its last report.

use std::collections::BTreeMap;

use crate::counters::{CALLS, Counts, ERRORS, FAILED, REJECTED};

/// A command that has been answered, recorded for the statistics.
#[derive(Debug)]
pub(super) struct Answered {
    /// Name of the command; empty if the command is unknown or has the wrong number of arguments.
    pub(super) name: &'static str,
    /// The first word of the reply, if that is an error.
    pub(super) error: Option<String>,
    /// Whether this process rejected the command with an error instead of having it executed.
    pub(super) is_rejected: bool,
}

#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Number of calls per command name. These counts change with every command, so they use static
    /// names to avoid allocations.
    calls: BTreeMap<&'static str, u64>,
    traffic: [usize; 2],
    others: Counts,
}

impl Tally {
    pub(super) fn add(&mut self, name: &str, count: u64) {
        self.others.add(name, count);
    }

    /// Adds bytes of input and of output.
    pub(super) fn add_traffic(&mut self, [input, output]: [usize; 2]) {
        self.traffic = [self.traffic[0] + input, self.traffic[1] + output];
    }

    pub(super) fn add_command(
        &mut self,
        Answered {
            name,
            error,
            is_rejected,
        }: Answered,
    ) {
        match error {
            None if name == "config|resetstat" => *self = Self::default(),
            None => {}
            Some(kind) => {
                self.add("total_error_replies", 1);
                self.add(&format!("{ERRORS}{kind}"), 1);
                if !name.is_empty() {
                    self.add(
                        &format!("{}{name}", if is_rejected { REJECTED } else { FAILED }),
                        1,
                    );
                }
            }
        }
        if !is_rejected {
            *self.calls.entry(name).or_default() += 1;
        }
    }

    /// Returns all counts, and begins again at 0.
    pub(super) fn take(&mut self) -> Counts {
        let Self {
            calls,
            traffic,
            mut others,
        } = std::mem::take(self);
        calls
            .into_iter()
            .for_each(|(name, count)| others.add(&format!("{CALLS}{name}"), count));
        let traffic = ["total_net_input_bytes", "total_net_output_bytes"]
            .into_iter()
            .zip(traffic);
        traffic
            .filter(|(_, bytes)| *bytes > 0)
            .for_each(|(name, bytes)| others.add(name, bytes as u64));
        others
    }
}
