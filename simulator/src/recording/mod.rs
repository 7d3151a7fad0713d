//! Records the datagrams, process events and client operations of a run.
//!
//! Recording never affects the run. When a recording reaches its size limit, it discards the oldest
//! records, because the interesting part of a failed run is its end.

mod datagram;
mod operation;
mod summary;

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use bytes::Bytes;
use r2p2::client::{Class, Completion, Ticket};
use r2p2::{Address, Instant};

pub use crate::event::Fate;
pub use datagram::Datagram;
pub use operation::{Operation, outcome_name};
pub use summary::summary;

use crate::event::{Event, EventKind};
use crate::flight::{Flight, Party};

/// Configures a recording's limits and how it describes bodies.
#[derive(Clone, Copy, Debug)]
pub struct RecordingConfig {
    /// How many datagrams to keep.
    pub datagrams_max: usize,
    /// How many events to keep, and separately how many operations.
    pub moments_max: usize,
    /// Briefly describes a request body.
    pub request: fn(&[u8]) -> String,
    /// Briefly describes the body of a successful reply.
    pub reply: fn(&[u8]) -> String,
}

impl Default for RecordingConfig {
    fn default() -> Self {
        Self {
            datagrams_max: 50_000,
            moments_max: 10_000,
            request: hex_prefix,
            reply: hex_prefix,
        }
    }
}

/// A recorded run.
#[derive(Clone, Debug, Default)]
pub struct Recording {
    config: RecordingConfig,
    /// Node count. Ids start at 1.
    pub nodes: u16,
    /// Client count. Numbers start at 0.
    pub clients: usize,
    /// When the recording ends.
    pub end: Instant,
    datagrams: VecDeque<Datagram>,
    moments: VecDeque<Moment>,
    operations: VecDeque<Operation>,
    /// Maps a pending operation's client and ticket to its position in the whole run.
    pending_operations: BTreeMap<(usize, Ticket), u64>,
    evicted: Evicted,
}

/// Counts of the records evicted from a recording.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Evicted {
    /// Evicted datagrams.
    pub datagrams: u64,
    /// Evicted events.
    pub moments: u64,
    /// Evicted operations.
    pub operations: u64,
}

/// An event that concerns neither a datagram nor an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Moment {
    /// When it happened.
    pub at: Instant,
    /// What happened.
    pub kind: EventKind,
    /// Further details; may be empty.
    pub detail: String,
}

impl Recording {
    /// Creates an empty recording.
    pub fn new(config: RecordingConfig, nodes: u16, clients: usize) -> Self {
        Self {
            config,
            nodes,
            clients,
            ..Self::default()
        }
    }

    /// Datagrams in the order sent. A multicast appears once per receiver.
    pub fn datagrams(&self) -> impl Iterator<Item = &Datagram> {
        self.datagrams.iter()
    }

    /// Other events, in chronological order.
    pub fn moments(&self) -> impl Iterator<Item = &Moment> {
        self.moments.iter()
    }

    /// Operations in the order invoked.
    pub fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations.iter()
    }

    /// How many records were evicted.
    pub fn evicted(&self) -> Evicted {
        self.evicted
    }

    /// Describes a datagram in one line.
    pub fn summary(&self, datagram: &Datagram) -> String {
        summary(&datagram.packet, self.config.request, self.config.reply)
    }

    /// Describes an operation's request.
    pub fn describe_request(&self, operation: &Operation) -> String {
        (self.config.request)(&operation.body)
    }

    /// Describes an operation's outcome.
    pub fn describe_outcome(&self, completion: &Completion) -> String {
        operation::describe_outcome(&completion.outcome, self.config.reply)
    }

    /// Records a datagram sent to one receiver. Ids must be consecutive.
    pub fn record_datagram(
        &mut self,
        id: u64,
        flight: &Flight<'_>,
        addresses: [Address; 2],
        effects: SendEffects,
    ) {
        debug_assert!(
            self.datagrams.back().is_none_or(|last| last.id + 1 == id),
            "datagram ids must be consecutive, because they serve as indices"
        );
        if evict_if_full(&mut self.datagrams, self.config.datagrams_max) {
            self.evicted.datagrams += 1;
        }

        let [source, destination] = addresses;
        self.datagrams.push_back(Datagram {
            id,
            sent_at: flight.at,
            from: flight.from,
            to: flight.to,
            source,
            destination,
            via: flight.via,
            kind: flight.what,
            packet: flight.packet.clone(),
            corrupted: effects.corrupted,
            copy_of: effects.copy_of,
            fate: Fate::InFlight,
        });
    }

    /// Records an event, or updates a datagram's fate.
    pub fn record_event(&mut self, event: Event, detail: impl FnOnce() -> String) {
        let Event { at, kind: what } = event;
        self.end = self.end.max(at);

        match what {
            EventKind::Datagram { id, fate, .. } => {
                if let Some(datagram) = self.datagram_mut(id) {
                    datagram.fate = fate;
                }
            }
            EventKind::Invoked { .. } | EventKind::Ended { .. } => {}
            EventKind::Blocked { from, to, .. } if self.merge_blocked(at, from, to) => {}
            _ => {
                if evict_if_full(&mut self.moments, self.config.moments_max) {
                    self.evicted.moments += 1;
                }
                self.moments.push_back(Moment {
                    at,
                    kind: what,
                    detail: detail(),
                });
            }
        }
    }

    fn datagram_mut(&mut self, id: u64) -> Option<&mut Datagram> {
        let first = self.datagrams.front()?.id;
        let index = usize::try_from(id.checked_sub(first)?).ok()?;
        self.datagrams.get_mut(index)
    }

    /// Merges a blocked pair into a simultaneous `Blocked` event, if there is one, so that a
    /// partition shows up as one event.
    fn merge_blocked(&mut self, at: Instant, from: Party, to: Party) -> bool {
        const LISTED_MAX: usize = 60;

        let Some(last) = self.moments.back_mut().filter(|last| last.at == at) else {
            return false;
        };
        let EventKind::Blocked {
            from: first_from,
            to: first_to,
            more,
        } = &mut last.kind
        else {
            return false;
        };

        if *more == 0 {
            last.detail = format!("{first_from}→{first_to}");
        }
        *more += 1;
        match (*more).cmp(&LISTED_MAX) {
            Ordering::Less => last.detail.push_str(&format!(", {from}→{to}")),
            Ordering::Equal => last.detail.push_str(", …"),
            Ordering::Greater => {}
        }
        true
    }

    /// Records the invocation of an operation.
    pub fn record_invocation(
        &mut self,
        at: Instant,
        client: usize,
        ticket: Ticket,
        class: Class,
        body: Bytes,
    ) {
        if evict_if_full(&mut self.operations, self.config.moments_max) {
            self.evicted.operations += 1;
        }

        let number = self.evicted.operations + self.operations.len() as u64;
        self.pending_operations.insert((client, ticket), number);
        self.operations.push_back(Operation {
            client,
            ticket,
            class,
            body,
            invoked_at: at,
            end: None,
        });
    }

    /// Records the completion of an operation.
    pub fn record_completion(&mut self, at: Instant, client: usize, completion: &Completion) {
        if let Some(number) = self.pending_operations.remove(&(client, completion.ticket))
            && let Some(index) = number.checked_sub(self.evicted.operations)
            && let Ok(index) = usize::try_from(index)
            && let Some(operation) = self.operations.get_mut(index)
        {
            operation.end = Some((at, completion.clone()));
        }
    }
}

/// What the network did to a datagram as it was sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SendEffects {
    /// Whether a bit was flipped.
    pub corrupted: bool,
    /// The original's id, if this is a duplicate.
    pub copy_of: Option<u64>,
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.kind)?;
        if !self.detail.is_empty() {
            write!(f, ": {}", self.detail)?;
        }
        Ok(())
    }
}

/// Returns whether a record was evicted.
fn evict_if_full<T>(records: &mut VecDeque<T>, max: usize) -> bool {
    if records.len() < max.max(1) {
        return false;
    }
    records.pop_front().is_some()
}

fn hex_prefix(bytes: &[u8]) -> String {
    const BYTES_SHOWN: usize = 16;
    let mut text = hex::encode(&bytes[..bytes.len().min(BYTES_SHOWN)]);
    if bytes.len() > BYTES_SHOWN {
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests;
