//! Recording of a run: every datagram with its fate, every event of a process, every operation of
//! every client.
//!
//! A [`World`](crate::World) records if its configuration says so. Recording only observes, so a
//! run is the same with and without it. Everything is bounded. The oldest records are dropped
//! first, because the interesting part of a failed run is its end. Dropped records are counted
//! ([`LeftOut`]).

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

/// Limits of a recording, and functions that describe request and reply bodies.
#[derive(Clone, Copy, Debug)]
pub struct RecordingConfig {
    /// Maximum number of datagrams kept.
    pub datagrams_max: usize,
    /// Maximum number of events kept, and maximum number of operations kept.
    pub moments_max: usize,
    /// Describes the body of a request in a few words.
    pub request: fn(&[u8]) -> String,
    /// Describes the body of a successful reply in a few words.
    pub reply: fn(&[u8]) -> String,
}

impl Default for RecordingConfig {
    fn default() -> Self {
        Self {
            datagrams_max: 50_000,
            moments_max: 10_000,
            request: hexadecimal,
            reply: hexadecimal,
        }
    }
}

/// A recorded run.
#[derive(Clone, Debug, Default)]
pub struct Recording {
    config: RecordingConfig,
    /// Number of nodes. Their ids start at 1.
    pub nodes: u16,
    /// Number of clients. Their numbers start at 0.
    pub clients: usize,
    /// Time at which the recording ends.
    pub end: Instant,
    datagrams: VecDeque<Datagram>,
    moments: VecDeque<Moment>,
    operations: VecDeque<Operation>,
    /// Pending operations, each with its number in the run, counted from 0.
    open: BTreeMap<(usize, Ticket), u64>,
    left_out: LeftOut,
}

/// Number of records that were dropped because a limit was reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LeftOut {
    /// Number of datagrams that were dropped from the recording.
    pub datagrams: u64,
    /// Number of events (`Moment`s) that were dropped from the recording.
    pub moments: u64,
    /// Number of operations that were dropped from the recording.
    pub operations: u64,
}

/// An event that is not about a datagram or a client's operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Moment {
    /// Time of the event.
    pub at: Instant,
    /// The event.
    pub what: EventKind,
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

    /// Datagrams in the order of sending. A multicast appears once for each receiver.
    pub fn datagrams(&self) -> impl Iterator<Item = &Datagram> {
        self.datagrams.iter()
    }

    /// Returns the events that are not about datagrams or operations, in the order in which they
    /// happened.
    pub fn moments(&self) -> impl Iterator<Item = &Moment> {
        self.moments.iter()
    }

    /// Operations in the order of invocation.
    pub fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations.iter()
    }

    /// How many records were dropped.
    pub fn left_out(&self) -> LeftOut {
        self.left_out
    }

    /// Describes a datagram in one line.
    pub fn summary(&self, datagram: &Datagram) -> String {
        summary(&datagram.packet, self.config.request, self.config.reply)
    }

    /// Describes the request of an operation.
    pub fn request(&self, operation: &Operation) -> String {
        (self.config.request)(&operation.body)
    }

    /// Describes the outcome of an operation.
    pub fn outcome(&self, completion: &Completion) -> String {
        operation::outcome(&completion.outcome, self.config.reply)
    }

    /// Records that a datagram is sent to one receiver. Its id must be one more than the id
    /// recorded before.
    pub fn sent(&mut self, id: u64, flight: &Flight<'_>, addresses: [Address; 2], how: Sent) {
        debug_assert!(
            self.datagrams.back().is_none_or(|last| last.id + 1 == id),
            "ids are consecutive, so that the position follows from the id"
        );
        if make_room(&mut self.datagrams, self.config.datagrams_max) {
            self.left_out.datagrams += 1;
        }
        let [source, destination] = addresses;
        self.datagrams.push_back(Datagram {
            id,
            sent: flight.at,
            from: flight.from,
            to: flight.to,
            source,
            destination,
            via: flight.via,
            kind: flight.what,
            packet: flight.packet.clone(),
            corrupted: how.corrupted,
            copy_of: how.copy_of,
            fate: Fate::InFlight,
        });
    }

    /// Records an event. The fate of a datagram is stored with the datagram.
    pub fn happened(&mut self, event: Event, detail: impl FnOnce() -> String) {
        let Event { at, what } = event;
        self.end = self.end.max(at);
        let (id, fate) = match what {
            EventKind::Datagram { id, fate, .. } => (id, fate),
            EventKind::Invoked { .. } | EventKind::Ended { .. } => return,
            EventKind::Blocked { from, to, .. } if self.blocked_more(at, from, to) => return,
            _ => {
                if make_room(&mut self.moments, self.config.moments_max) {
                    self.left_out.moments += 1;
                }
                self.moments.push_back(Moment {
                    at,
                    what,
                    detail: detail(),
                });
                return;
            }
        };
        let first = self.datagrams.front().map_or(0, |datagram| datagram.id);
        let at = id
            .checked_sub(first)
            .and_then(|at| usize::try_from(at).ok());
        if let Some(datagram) = at.and_then(|at| self.datagrams.get_mut(at)) {
            datagram.fate = fate;
        }
    }

    /// Merges a blocked pair into the last event, if that event blocks a pair at the same time. A
    /// whole partition thus becomes one event. Returns whether the pair was merged.
    fn blocked_more(&mut self, at: Instant, from: Party, to: Party) -> bool {
        const TOLD: usize = 60;
        match self.moments.back_mut() {
            Some(Moment {
                at: then,
                what:
                    EventKind::Blocked {
                        from: first,
                        to: second,
                        more,
                    },
                detail,
            }) if *then == at => {
                if *more == 0 {
                    *detail = format!("{first}→{second}");
                }
                *more += 1;
                match (*more).cmp(&TOLD) {
                    Ordering::Less => detail.push_str(&format!(", {from}→{to}")),
                    Ordering::Equal => detail.push_str(", …"),
                    Ordering::Greater => {}
                }
                true
            }
            _ => false,
        }
    }

    /// Records that a client invokes an operation.
    pub fn invoked(
        &mut self,
        at: Instant,
        client: usize,
        ticket: Ticket,
        class: Class,
        body: Bytes,
    ) {
        if make_room(&mut self.operations, self.config.moments_max) {
            self.left_out.operations += 1;
        }
        self.open.insert(
            (client, ticket),
            self.left_out.operations + self.operations.len() as u64,
        );
        self.operations.push_back(Operation {
            client,
            ticket,
            class,
            body,
            call: at,
            end: None,
        });
    }

    /// Records that an operation ends.
    pub fn ended(&mut self, at: Instant, client: usize, completion: &Completion) {
        let number = self.open.remove(&(client, completion.ticket));
        let place = number
            .and_then(|number| usize::try_from(number.checked_sub(self.left_out.operations)?).ok());
        if let Some(operation) = place.and_then(|place| self.operations.get_mut(place)) {
            operation.end = Some((at, completion.clone()));
        }
    }
}

/// Changes that the network made to a datagram when it was sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sent {
    /// Whether one bit was flipped.
    pub corrupted: bool,
    /// The id of the original, if this is a copy made by the network.
    pub copy_of: Option<u64>,
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.what)?;
        if self.detail.is_empty() {
            Ok(())
        } else {
            write!(f, ": {}", self.detail)
        }
    }
}

/// Removes the oldest element if the limit is reached. Returns whether it removed one.
fn make_room<T>(kept: &mut VecDeque<T>, most: usize) -> bool {
    kept.len() >= most.max(1) && kept.pop_front().is_some()
}

/// Formats the first bytes in hexadecimal. This is the default for services that cannot describe
/// their requests and replies.
fn hexadecimal(bytes: &[u8]) -> String {
    const SHOWN: usize = 16;
    let mut text: String = bytes
        .iter()
        .take(SHOWN)
        .map(|byte| format!("{byte:02x}"))
        .collect();
    if bytes.len() > SHOWN {
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests;
