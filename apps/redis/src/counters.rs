//! The counters of `INFO`, which describe the whole service.
//!
//! No server can supply them: it executes only some of the reads, and begins at 0 after a restart.
//! So the service keeps the [`Totals`] in its replicated state, where they only grow. They have two
//! sources, and a front end sends both in a [`Report`]:
//!
//! - *Counts* of events, such as commands and hits. The totals are their sums.
//! - *Readings* of a counter that each server keeps for the same events, such as expired keys. The
//!   total follows the server that is furthest ahead.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

/// Maximum number of counters. Each command has up to three.
const NAMES_MAX: usize = 2048;
/// Maximum length of a counter's name in bytes.
const NAME_LEN_MAX: usize = 64;
/// Maximum number of kinds of errors, as in Redis. A script can invent any number of them.
const ERROR_KINDS_MAX: usize = 128;
/// Maximum number of Redis server processes for which the service remembers counter readings.
const SERVERS_MAX: usize = 32;

/// Name prefix of the counters that record how often each Redis command was called. The next three
/// constants are the prefixes for rejected calls, failed calls and kinds of errors.
pub(crate) const CALLS: &str = "calls:";
pub(crate) const REJECTED: &str = "rejected:";
pub(crate) const FAILED: &str = "failed:";
pub(crate) const ERRORS: &str = "errors:";

/// Counters of `INFO`, by name.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(crate) struct Counts(BTreeMap<String, u64>);

impl Counts {
    /// Adds `count` to a counter. A new counter is ignored if its name is invalid, or if there are
    /// too many counters.
    pub(crate) fn add(&mut self, name: &str, count: u64) {
        if let Some(total) = self.0.get_mut(name) {
            *total = total.saturating_add(count);
        } else if self.0.len() < NAMES_MAX
            && name.len() <= NAME_LEN_MAX
            && name.bytes().all(|byte| byte.is_ascii_graphic())
            && !(name.starts_with(ERRORS) && self.with_prefix(ERRORS).count() >= ERROR_KINDS_MAX)
        {
            self.0.insert(name.to_owned(), count);
        }
    }

    pub(crate) fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    /// Iterates over the counters whose names begin with `prefix`. The returned names omit the
    /// prefix.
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

/// The statistics that one front end (a proxy for Redis clients) sends to the replicated service.
/// They are its own counts since its last report, and the counters that it has read from one Redis
/// server.
#[derive(Serialize, Deserialize, Default, Debug)]
pub(crate) struct Report {
    pub(crate) counts: Counts,
    /// Id of the Redis server process whose `INFO` counters are in `readings`.
    pub(crate) server: u64,
    /// Index that the replicated log had reached when the `INFO` counters in `readings` were read
    /// from the Redis server.
    pub(crate) index: u64,
    pub(crate) readings: Counts,
}

impl Report {
    /// Upper bound on the length of the encoding in bytes.
    pub(crate) fn len(&self) -> usize {
        [&self.counts, &self.readings]
            .iter()
            .flat_map(|it| it.0.keys())
            .map(|name| name.len() + 12)
            .sum::<usize>()
            + 32
    }
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(crate) struct Totals {
    counts: Counts,
    /// For each Redis server process, by id: the offsets that convert its `INFO` counters into the
    /// service-wide totals. An offset is the amount by which the total exceeded the first value
    /// read from that server. The least recently reported server comes first.
    leads: VecDeque<(u64, Counts)>,
    /// Log index of the last `CONFIG RESETSTAT`.
    reset_at: u64,
}

impl Totals {
    pub(crate) fn add(&mut self, name: &str, count: u64) {
        self.counts.add(name, count);
    }

    pub(crate) fn take(&mut self, report: &Report) {
        report
            .counts
            .with_prefix("")
            .for_each(|(name, count)| self.add(name, count));
        if report.index < self.reset_at {
            return;
        }
        let known = self
            .leads
            .iter()
            .position(|(server, _)| *server == report.server);
        let mut leads = known
            .and_then(|at| self.leads.remove(at))
            .unwrap_or_default()
            .1;
        for (name, reading) in report.readings.with_prefix("") {
            let total = self.counts.get(name);
            if known.is_none() {
                leads.add(name, total.saturating_sub(reading));
            }
            self.add(
                name,
                reading
                    .saturating_add(leads.get(name))
                    .saturating_sub(total),
            );
        }
        self.leads
            .drain(..(self.leads.len() + 1).saturating_sub(SERVERS_MAX));
        self.leads.push_back((report.server, leads));
    }

    /// Sets all counters of the `INFO` command to 0. `index` is the log index at which the Redis
    /// server of each replica resets its own counters.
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
            totals.take(&Report {
                server,
                readings,
                ..Report::default()
            });
            totals.counts().get("expired_keys")
        };
        let seen = [(1, 0), (2, 0), (1, 10), (2, 7), (2, 12), (3, 0), (3, 5)]
            .map(|(server, it)| read(server, it));
        assert_eq!(seen, [0, 0, 10, 10, 12, 12, 17]);
    }

    #[test]
    fn names_are_limited_and_cannot_forge_a_line() {
        let mut counts = Counts::default();
        counts.add("a\r\nrole:slave", 1);
        assert!(counts.is_empty());
        (0..=ERROR_KINDS_MAX).for_each(|kind| counts.add(&format!("{ERRORS}{kind}"), 1));
        assert_eq!(counts.0.len(), ERROR_KINDS_MAX);
        (0..NAMES_MAX).for_each(|name| counts.add(&name.to_string(), 1));
        assert_eq!(counts.0.len(), NAMES_MAX);
    }
}
