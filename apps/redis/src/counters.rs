//! Service-wide counters for `INFO`.
//!
//! The counters of a single Redis server would be misleading, because it sees only some of the
//! reads and starts from 0 after a restart. The service therefore keeps [`Totals`] in its
//! replicated state. Front ends update them by sending [`Report`]s, which contain two kinds of
//! number:
//!
//! - *Counts* of events such as commands and hits, which are summed.
//! - *Readings* of counters that every server keeps, such as expired keys. The total follows
//!   whichever server is furthest ahead.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

/// Each command uses up to three counters.
const NAMES_MAX: usize = 2048;
const NAME_LEN_MAX: usize = 64;
/// Same limit as in Redis. Scripts can invent any number of error kinds.
const ERROR_KINDS_MAX: usize = 128;
const SERVERS_MAX: usize = 32;

pub(crate) const CALLS: &str = "calls:";
pub(crate) const REJECTED: &str = "rejected:";
pub(crate) const FAILED: &str = "failed:";
pub(crate) const ERRORS: &str = "errors:";

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(crate) struct Counts(BTreeMap<String, u64>);

impl Counts {
    /// Adds to a counter.
    pub(crate) fn add(&mut self, name: &str, count: u64) {
        if let Some(total) = self.0.get_mut(name) {
            *total = total.saturating_add(count);
            return;
        }

        let is_valid =
            name.len() <= NAME_LEN_MAX && name.bytes().all(|byte| byte.is_ascii_graphic());
        let is_full = self.0.len() >= NAMES_MAX
            || (name.starts_with(ERRORS) && self.with_prefix(ERRORS).count() >= ERROR_KINDS_MAX);
        if is_valid && !is_full {
            self.0.insert(name.to_owned(), count);
        }
    }

    pub(crate) fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    pub(crate) fn with_prefix<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, u64)> {
        self.0
            .range(prefix.to_owned()..)
            .map_while(move |(name, count)| Some((name.strip_prefix(prefix)?, *count)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[derive(Serialize, Deserialize, Default, Debug)]
pub(crate) struct Report {
    pub(crate) counts: Counts,
    /// The server process and log index at which `readings` were taken.
    pub(crate) server: u64,
    pub(crate) index: u64,
    pub(crate) readings: Counts,
}

impl Report {
    pub(crate) fn max_encoded_len(&self) -> usize {
        let names = self.counts.0.keys().chain(self.readings.0.keys());
        names.map(|name| name.len() + 12).sum::<usize>() + 32
    }
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(crate) struct Totals {
    counts: Counts,
    /// For each server, how far the totals were ahead of its first readings. Oldest report first.
    leads: VecDeque<(u64, Counts)>,
    /// Log index of the last `CONFIG RESETSTAT`.
    reset_at: u64,
}

impl Totals {
    pub(crate) fn add(&mut self, name: &str, count: u64) {
        self.counts.add(name, count);
    }

    /// Adds a report's counts, and raises each total to the server's reading plus its offset.
    pub(crate) fn merge(&mut self, report: &Report) {
        for (name, count) in report.counts.with_prefix("") {
            self.add(name, count);
        }

        // Readings from before a reset would bring back the old values.
        if report.index < self.reset_at {
            return;
        }

        let known_index = self
            .leads
            .iter()
            .position(|(server, _)| *server == report.server);
        let is_new_server = known_index.is_none();
        let (_, mut offsets) = known_index
            .and_then(|index| self.leads.remove(index))
            .unwrap_or_default();

        for (name, reading) in report.readings.with_prefix("") {
            let total = self.counts.get(name);
            if is_new_server {
                offsets.add(name, total.saturating_sub(reading));
            }
            let target = reading.saturating_add(offsets.get(name));
            self.add(name, target.saturating_sub(total));
        }

        let excess = (self.leads.len() + 1).saturating_sub(SERVERS_MAX);
        self.leads.drain(..excess);
        self.leads.push_back((report.server, offsets));
    }

    /// Every server resets its own counters at the same log `index`.
    pub(crate) fn reset(&mut self, index: u64) {
        *self = Self {
            reset_at: index,
            ..Self::default()
        };
    }

    pub(crate) fn counts(&self) -> &Counts {
        &self.counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_total_follows_the_server_that_is_ahead_and_survives_a_new_server() {
        let mut totals = Totals::default();
        let mut read = |server, reading| {
            let readings = Counts([("expired_keys".to_owned(), reading)].into());
            totals.merge(&Report {
                server,
                readings,
                ..Report::default()
            });
            totals.counts().get("expired_keys")
        };
        let seen = [(1, 0), (2, 0), (1, 10), (2, 7), (2, 12), (3, 0), (3, 5)]
            .map(|(server, reading)| read(server, reading));
        assert_eq!(seen, [0, 0, 10, 10, 12, 12, 17]);
    }

    #[test]
    fn names_are_limited_and_cannot_forge_a_line() {
        let mut counts = Counts::default();
        counts.add("a\r\nrole:slave", 1);
        assert!(counts.is_empty());
        for kind in 0..=ERROR_KINDS_MAX {
            counts.add(&format!("{ERRORS}{kind}"), 1);
        }
        assert_eq!(counts.0.len(), ERROR_KINDS_MAX);

        for name in 0..NAMES_MAX {
            counts.add(&name.to_string(), 1);
        }
        assert_eq!(counts.0.len(), NAMES_MAX);
    }
}
