//! Notices: the records that the service sends to a front end, such as the replies to a
//! connection's commands.
//!
//! A reply, or a run of messages, is a sequence of notices. Each notice is followed by its payload,
//! which is forwarded without being decoded.

use serde::{Deserialize, Serialize};

use crate::counters::Counts;
use crate::listing::Listing;

/// First bytes of every reply, which distinguish it from the reply of another service.
pub(crate) const MAGIC: &[u8] = b"RN";

/// Flag in the first byte of a message from the replicated service to a Redis proxy. The output of
/// one log entry may span several messages. This flag marks the first of them, and `LAST` marks the
/// last.
pub(crate) const FIRST: u8 = 1;
pub(crate) const LAST: u8 = 2;

/// A record that the replicated service sends to a front end, the process that accepts Redis
/// clients. If a variant concerns client connections, its first field has their ids.
#[derive(Serialize, Deserialize, Debug)]
pub(crate) enum Notice {
    /// The first `answered` commands that were sent for this Redis connection have been executed,
    /// and their replies are in the attached payload. The remaining commands had no effect. The
    /// proxy that holds the connection sends them again.
    Done { connection: u64, answered: usize },
    /// The Redis connection with this id waits in a blocking command such as `BLPOP`. The service
    /// always sends this notice in its ordered message stream to the front end, the proxy that
    /// holds the connection. So a later `Done` notice cannot overtake it.
    Blocked(u64),
    /// The service has withheld the reply to this connection's oldest pending read, because it is
    /// too long for one burst of packets. The read must be sent again with a
    /// [`Route`](crate::request::Route) that says how to deliver the long reply.
    Long(u64),
    /// The result of `WATCH`: (connection id, log index of the `WATCH`, whether each key exists).
    Watching(u64, u64, Vec<bool>),
    /// A connection's id, and its numbers of subscribed channels, patterns and shard channels.
    Subscribed(u64, [usize; 3]),
    /// The payload is a published message, as a RESP array, for the connections with these ids.
    Published(Vec<u64>),
    /// The subscriber with this connection id has missed a Pub/Sub message. The commands of one log
    /// entry have exceeded the limit on published bytes.
    Missed(u64),
    /// The payload is a hash of a value that a command has written. It makes the value part of the
    /// service's reply, so that replicas, which compare their replies, detect if they wrote
    /// different values.
    Digest,
    /// Elements have arrived for commands such as `BLPOP` that are blocked at this front end (the
    /// proxy for Redis clients). The elements stay in their Redis keys until the front end sends
    /// [`Job::Collect`](crate::request::Job::Collect).
    WakeUp,
    /// Tells a front end (a proxy for Redis clients) that a newer process has taken over its
    /// address. The blocked commands and subscriptions of the old process have ended.
    Replaced,
    /// The status of the replicated service. It is sent to a Redis proxy (front end) that has
    /// requested the status, or that has just changed a setting.
    Status(Status),
    /// A random number that identifies the node that has executed a read. It is sent only for reads
    /// that the front end (the proxy for Redis clients) issues for itself.
    Node(u64),
    /// The amount by which the reads of this request have raised an `INFO` counter. The payload is
    /// the counter's name.
    Counted(u64),
    /// The service's `INFO` counters, in reply to a front end's statistics report.
    Totals(Counts),
    /// The service's reply to a statistics report of a front end (a process that serves Redis
    /// clients). It lists the address and the client hosts of each other front end. The number is
    /// the value of [`Status::listings_changed_at`] when the list was made.
    Peers(Vec<Listing>, u64),
}

/// The part of the replicated state that front ends, which serve the Redis clients, need to know.
/// It includes settings such as `maxmemory`.
#[derive(Serialize, Deserialize, Clone, Copy, Default, Debug)]
pub(crate) struct Status {
    /// Log index at which the Redis service had the state that this `Status` describes.
    pub(crate) index: u64,
    /// The setting `maxmemory` in bytes; 0 for no limit.
    pub(crate) memory_max: u64,
    /// The setting `busy-reply-threshold` in milliseconds; 0 for none.
    pub(crate) busy_millis: u64,
    /// Number of scripts that clients can call.
    pub(crate) scripts: u64,
    /// Log index at which a front end (a proxy for Redis clients) last appeared, disappeared, or
    /// changed the address or client hosts in its [`Listing`].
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
