//! What the service sends to a front end.
//!
//! A reply, or a run of messages, is a sequence of notices, each followed by an opaque payload.

use serde::{Deserialize, Serialize};

use crate::counters::Counts;
use crate::listing::Listing;

/// Starts every reply, to tell it apart from another service's.
pub(crate) const MAGIC: &[u8] = b"RN";

// Flags in a message's first byte, which delimit the messages of one log entry.
pub(crate) const FIRST: u8 = 1;
pub(crate) const LAST: u8 = 2;

/// In variants about connections, the first field holds their ids.
#[derive(Serialize, Deserialize, Debug)]
pub(crate) enum Notice {
    /// The payload holds the replies to the first `answered` commands. The rest had no effect, and
    /// must be resent.
    Done {
        connection: u64,
        answered: usize,
    },
    /// A command such as `BLPOP` is blocked. Always sent as a message, so `Done` can't overtake it.
    Blocked(u64),
    /// A read's reply is too large for one burst. Resend it with a
    /// [`Route`](crate::request::Route).
    Long(u64),
    /// The log index of a `WATCH`, and whether each key exists.
    Watching(u64, u64, Vec<bool>),
    /// The number of subscriptions, by topic.
    Subscribed(u64, [usize; 3]),
    /// The payload is a RESP-encoded message for these connections.
    Published(Vec<u64>),
    /// The subscriber missed a message, because a log entry published too much.
    Missed(u64),
    /// The payload is the hash of a written value. Replicas compare replies, so this exposes
    /// divergence.
    Digest,
    /// Blocked commands may be able to proceed. The elements stay in their keys until the front end
    /// sends [`Job::Collect`](crate::request::Job::Collect).
    WakeUp,
    /// A newer front end has taken over this address, which ended our waits and subscriptions.
    Replaced,
    Status(Status),
    /// A random id for the node that executed one of the front end's own reads.
    Node(u64),
    /// How much this request's reads added to the `INFO` counter named in the payload.
    Counted(u64),
    /// The service's `INFO` counters, in reply to a report.
    Totals(Counts),
    /// The recipient and its peers, longest-listed first, and [`Status::listings_changed_at`], in
    /// reply to a report.
    Listings(Vec<Listing>, u64),
    /// A peer that was listed before the recipient has gone, so the master may have changed.
    PeerGone,
}

/// The part of the replicated state that front ends need.
#[derive(Serialize, Deserialize, Clone, Copy, Default, Debug)]
pub(crate) struct Status {
    pub(crate) index: u64,
    /// `maxmemory` in bytes, or 0 for no limit.
    pub(crate) memory_max: u64,
    /// `busy-reply-threshold`, or 0 for none.
    pub(crate) busy_millis: u64,
    /// Number of scripts that clients can call.
    pub(crate) scripts: u64,
    /// The log index at which a [`Listing`] was last added, removed or changed.
    pub(crate) listings_changed_at: u64,
}

impl Notice {
    pub(crate) fn emit(&self, payload: &[u8], mut write: impl FnMut(&[u8])) {
        let head = (self, payload.len());
        match postcard::to_slice(&head, &mut [0; 32]) {
            Ok(encoded) => write(encoded),
            Err(_) => write(&hovercraft::service::encode(&head)),
        }
        write(payload);
    }

    pub(crate) fn parse_all(mut input: &[u8]) -> impl Iterator<Item = (Self, &[u8])> {
        std::iter::from_fn(move || {
            let ((notice, len), rest) = postcard::take_from_bytes::<(Self, usize)>(input).ok()?;
            input = rest;
            Some((notice, input.split_off(..len)?))
        })
    }
}
