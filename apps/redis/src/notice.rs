//! The notices with which the service answers a front end.
//!
//! A reply or a run of messages is a sequence of notices. Each is followed by its payload, which is
//! passed on without being decoded.

use serde::{Deserialize, Serialize};

use crate::counters::Counts;
use crate::listing::Listing;

/// First bytes of every reply, which tell it from that of another service.
pub(crate) const MAGIC: &[u8] = b"RN";

/// The notices of an entry are cut into messages. The first byte of each has these flags.
pub(crate) const FIRST: u8 = 1;
pub(crate) const LAST: u8 = 2;

/// News for connections, which are named first.
#[derive(Serialize, Deserialize, Debug)]
pub(crate) enum Notice {
    /// The payload answers the first `answered` commands. Further ones had no effect, and are sent
    /// again.
    Done { connection: u64, answered: usize },
    /// The command waits. This notice is always a message, so `Done` cannot overtake it.
    Blocked(u64),
    /// The reply to the first read needs a [`Route`](crate::request::Route).
    Long(u64),
    /// The log index of `WATCH`, and whether each of its keys exists.
    Watching(u64, u64, Vec<bool>),
    /// Number of subscriptions of each kind.
    Subscribed(u64, [usize; 3]),
    /// The payload is a published message, as a RESP array.
    Published(Vec<u64>),
    /// The subscriber has missed a message, because one entry has published too much.
    Missed(u64),
    /// The payload is the digest of a written value. It is here because replicas compare their
    /// replies.
    Digest,
    /// Elements have come for blocked connections. They stay in their keys until the front end
    /// sends [`Job::Collect`](crate::request::Job::Collect).
    WakeUp,
    /// A later process has claimed the place of this one, whose waits and subscriptions have ended.
    Replaced,
    /// The state of the service, for a front end that has asked or has changed a setting.
    Status(Status),
    /// A random number of the node that has executed the front end's own read.
    Node(u64),
    /// The payload names a counter of `INFO`, which the reads of this request have raised.
    Counted(u64),
    /// The counters of the service after a report.
    Totals(Counts),
    /// The other front ends after a report, and the value of [`Status::listings_changed_at`] then.
    Peers(Vec<Listing>, u64),
}

/// The replicated state on which front ends act.
#[derive(Serialize, Deserialize, Clone, Copy, Default, Debug)]
pub(crate) struct Status {
    /// Log index at which the service had this state.
    pub(crate) index: u64,
    /// The setting `maxmemory` in bytes; 0 for no limit.
    pub(crate) memory_max: u64,
    /// The setting `busy-reply-threshold` in milliseconds; 0 for none.
    pub(crate) busy_millis: u64,
    /// Number of scripts that clients can call.
    pub(crate) scripts: u64,
    /// Log index at which a front end has last come, gone, or changed its [`Listing`].
    pub(crate) listings_changed_at: u64,
}

impl Notice {
    pub(crate) fn emit(&self, payload: &[u8], mut to: impl FnMut(&[u8])) {
        let head = (self, payload.len());
        match postcard::to_slice(&head, &mut [0; 32]) {
            Ok(short) => to(short),
            Err(_) => to(&hovercraft::service::encode(&head)),
        }
        to(payload);
    }

    pub(crate) fn parse_all(mut from: &[u8]) -> impl Iterator<Item = (Self, &[u8])> {
        std::iter::from_fn(move || {
            let (notice, len): (Self, usize);
            ((notice, len), from) = postcard::take_from_bytes(from).ok()?;
            Some((notice, from.split_off(..len)?))
        })
    }
}
