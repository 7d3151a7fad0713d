//! The bulk rows of a run with power cuts, which keep checkpoints and merges busy.
//!
//! Half of the rows are written only once, so they soon exist nowhere but in table files. The
//! others are overwritten and deleted all the time. Each row has at most one write in flight, so we
//! know its value without searching a history.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::ClientOptions;
use hovercraft_kv::{Request, Response};
use hovercraft_runtime::client::{Class, Completion, Executed, PipelinedClient, Ticket};
use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt};
use simulator::streams::stream;

const ROWS: usize = 2048;
/// Values average half of this, for about 12 MB in total.
const VALUE_MAX: usize = 12_000;
const WRITE_INTERVAL: Duration = Duration::from_millis(5);
const IN_FLIGHT_MAX: usize = 16;
const PADDING: &[u8] = &[0; 32 << 10];

/// Identifies a write, and determines its value.
type Version = u64;

#[derive(Clone, Copy, Debug)]
enum Operation {
    Write(usize, Version),
    Read(usize),
    /// A large request that changes nothing.
    Pad,
}

#[derive(Clone, Default, Debug)]
struct Row {
    acknowledged: Option<Version>,
    /// Writes with an unknown outcome, which may take effect at any time.
    unknown: Vec<Version>,
}

impl Row {
    fn may_hold(&self, found: Option<&Bytes>) -> bool {
        self.acknowledged.and_then(value).as_ref() == found
            || self.unknown.iter().any(|it| value(*it).as_ref() == found)
    }
}

/// Returns what a write stores, or `None` if it deletes its row.
fn value(version: Version) -> Option<Bytes> {
    let mut rng = stream(0, "row", version);
    if rng.random_ratio(1, 10) {
        return None;
    }
    let mut bytes = vec![0; rng.random_range(8..=VALUE_MAX)];
    rng.fill_bytes(&mut bytes);
    Some(bytes.into())
}

/// The rows' client. It has no thread, and does its work in [`Self::turn`].
pub(super) struct Rows {
    client: PipelinedClient,
    rng: SmallRng,
    rows: Vec<Row>,
    /// Operations that are repeated until they succeed.
    queue: VecDeque<Operation>,
    in_flight: BTreeMap<Ticket, Operation>,
    /// `FAR_FUTURE` while paused.
    next_write: Instant,
    last_version: Version,
    writes: u64,
    verified: u64,
}

impl Rows {
    /// Queues the first write of every row.
    pub(super) fn new(options: &ClientOptions, seed: u64) -> io::Result<Self> {
        // Rows are independent. With an order, an outage would also make `submit` fail.
        let options = ClientOptions {
            ordered: false,
            ..options.clone()
        };
        let mut rows = Self {
            client: PipelinedClient::connect(&options).map_err(io::Error::other)?,
            rng: stream(seed, "rows", 0),
            rows: vec![Row::default(); ROWS],
            queue: VecDeque::new(),
            in_flight: BTreeMap::new(),
            next_write: Instant::FAR_FUTURE,
            last_version: 0,
            writes: 0,
            verified: 0,
        };
        for row in 0..ROWS {
            rows.queue_write(row);
        }
        Ok(rows)
    }

    pub(super) fn resume(&mut self) {
        self.next_write = Instant::ZERO;
    }

    pub(super) fn pause(&mut self) {
        self.next_write = Instant::FAR_FUTURE;
    }

    /// Grows the log by `bytes` as fast as possible, without the cost of merging that much.
    pub(super) fn pad_log(&mut self, bytes: u64) {
        let count = bytes as usize / PADDING.len();
        self.queue.extend(vec![Operation::Pad; count]);
    }

    /// Queues a read of every row. No write may be in flight.
    pub(super) fn read_back(&mut self) {
        self.queue.extend((0..ROWS).map(Operation::Read));
    }

    /// Whether everything that was queued has been sent.
    pub(super) fn is_caught_up(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.is_caught_up() && self.in_flight.is_empty()
    }

    /// Number of acknowledged writes.
    pub(super) fn writes(&self) -> u64 {
        self.writes
    }

    /// Number of reads that found the right value.
    pub(super) fn verified(&self) -> u64 {
        self.verified
    }

    /// Sends what is due, waits up to `timeout` for replies, and returns the violations in them.
    pub(super) fn turn(&mut self, timeout: Duration) -> io::Result<Vec<String>> {
        let now = self.client.now();
        if now >= self.next_write && self.queue.is_empty() {
            self.next_write = now + WRITE_INTERVAL;
            // Only even rows change, so that every file has both kinds.
            let row = 2 * self.rng.random_range(0..ROWS / 2);
            let writes_row = |it: &Operation| matches!(it, Operation::Write(to, _) if *to == row);
            if !self.in_flight.values().any(writes_row) {
                self.queue_write(row);
            }
        }
        while self.in_flight.len() < IN_FLIGHT_MAX
            && let Some(operation) = self.queue.pop_front()
        {
            self.submit(operation)?;
        }

        let completions = self.client.wait(timeout)?.into_iter();
        Ok(completions
            .filter_map(|completion| self.complete(completion).err())
            .collect())
    }

    fn queue_write(&mut self, row: usize) {
        self.last_version += 1;
        self.queue
            .push_back(Operation::Write(row, self.last_version));
    }

    fn submit(&mut self, operation: Operation) -> io::Result<()> {
        let key = |row: usize| Bytes::from(format!("row-{row:05}"));
        let (class, request) = match operation {
            Operation::Read(row) => (Class::Read, Request::Get { key: key(row) }),
            Operation::Write(row, version) => {
                let key = key(row);
                match value(version) {
                    Some(value) => (Class::Write, Request::Set { key, value }),
                    None => (Class::Write, Request::Del { key }),
                }
            }
            Operation::Pad => {
                let request = Request::Cas {
                    key: "padding".into(),
                    expect: Some(PADDING.into()),
                    new: Bytes::new(),
                };
                (Class::Write, request)
            }
        };
        let ticket = self.client.submit_as(class, &request.encode());
        self.in_flight
            .insert(ticket.map_err(io::Error::other)?, operation);
        Ok(())
    }

    fn complete(&mut self, completion: Completion) -> Result<(), String> {
        let operation = self.in_flight.remove(&completion.ticket);
        let operation = operation.ok_or("an operation on a row completed twice")?;
        let reply = match completion.result {
            Ok(reply) => reply,
            Err(error) if error.is_transient() => {
                if let Operation::Write(row, version) = operation
                    && error.executed() != Executed::No
                {
                    self.rows[row].unknown.push(version);
                }
                self.queue.push_back(operation);
                return Ok(());
            }
            Err(error) => return Err(format!("{operation:?} failed: {error}")),
        };

        match (operation, Response::decode(&reply)) {
            (Operation::Write(row, version), Ok(Response::Stored | Response::Deleted(_))) => {
                self.rows[row].acknowledged = Some(version);
                self.writes += 1;
            }
            (Operation::Read(row), Ok(Response::Value(found))) => {
                if !self.rows[row].may_hold(found.as_ref()) {
                    return Err(format!(
                        "row {row} has lost its last write: {:?} returned a value of {:?} bytes \
                         for {:?}",
                        completion.from,
                        found.map(|value| value.len()),
                        self.rows[row]
                    ));
                }
                self.verified += 1;
            }
            (Operation::Pad, Ok(Response::Mismatch(None))) => {}
            (_, response) => return Err(format!("{operation:?} returned {response:?}")),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_holds_its_acknowledged_write_or_one_with_an_unknown_outcome() {
        let stored = Vec::from_iter((1..100).filter(|version| value(*version).is_some()));
        let deleted = (1..100).find(|version| value(*version).is_none());
        let mut row = Row {
            acknowledged: Some(stored[1]),
            unknown: vec![stored[2]],
        };
        let may_hold = |row: &Row| [0, 1, 2].map(|at| row.may_hold(value(stored[at]).as_ref()));
        assert_eq!(may_hold(&row), [false, true, true]);
        assert!(!row.may_hold(None));

        row.acknowledged = Some(deleted.expect("some writes delete"));
        assert_eq!(may_hold(&row), [false, false, true]);
        assert!(row.may_hold(None));
    }
}
