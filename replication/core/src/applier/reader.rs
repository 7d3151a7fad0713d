//! Answers a read that finishes after the applier has moved on to later work.

use bytes::Bytes;
use r2p2::wire::Timing;
use r2p2::{Address, Instant};

use super::calls::Calls;
use super::reply_writer::{self, HeaderFields, ReplyWriter, Response};
use super::waits::Verdict;
use super::{ApplierCounters, Committed, DirectRead, LocalReadId, LocalReply, Transmit};
use crate::id::LogIndex;
use crate::log::entry::RequestHead;
use crate::service::wakes::{Keys, Recording};
use crate::service::{Caller, Reply};

/// A read, by who gets its reply.
#[derive(Debug)]
pub(super) enum Reader {
    Client(DirectRead),
    Local(LocalReadId, Bytes),
}

pub(super) struct ReadResult<'a> {
    /// The read's entry or, if it has none, the preceding entry.
    pub(super) index: LogIndex,
    /// As of `index`, because later entries may change the cluster id or the epoch.
    pub(super) header: HeaderFields,
    pub(super) reply: &'a mut Reply,
    pub(super) panic: Option<String>,
    /// The log time at which a time-dependent reply expires.
    pub(super) expiry: Option<Instant>,
    /// The keys that a waiting read has named.
    pub(super) keys: Keys,
    /// The last entry that may have changed the service's state.
    pub(super) changed_at: LogIndex,
}

/// The remaining work for a finished read.
pub(super) enum Finished {
    Done,
    Postponed(Box<DirectRead>),
    Held {
        read: Box<DirectRead>,
        index: LogIndex,
        keys: Vec<u64>,
        expiry: Option<Instant>,
    },
    Local(LocalReply),
}

impl Reader {
    /// `client` is the address to reply to.
    pub(super) fn logged(operation: &Committed, client: Address) -> Self {
        Self::Client(DirectRead {
            request: RequestHead {
                client,
                ..operation.entry.request
            },
            body: operation.body.clone(),
            received: operation.received,
            mark: operation.entry.mark,
            number: 0,
            leader_time: None,
            wait: None,
        })
    }

    pub(super) fn remote(&self) -> Option<&DirectRead> {
        match self {
            Self::Client(read) => Some(read),
            Self::Local(..) => None,
        }
    }

    pub(super) fn recording(&self) -> Option<Recording> {
        self.remote()?.recording()
    }

    pub(super) fn body(&self) -> &Bytes {
        match self {
            Self::Client(read) => &read.body,
            Self::Local(_, body) => body,
        }
    }

    /// Replies by the same rules as for a read that the applier executes in its turn.
    pub(super) fn answer(
        self,
        result: ReadResult<'_>,
        reply_writer: &mut ReplyWriter,
        counters: &mut ApplierCounters,
        calls: &mut Calls,
        send: &mut Transmit<'_>,
    ) -> Finished {
        let reply = result.reply;
        if let Some(message) = &result.panic {
            reply_writer::fail_read(message, reply, counters);
        }

        match self {
            Self::Client(read) if read.has_stale_reply(result.expiry) => {
                Finished::Postponed(Box::new(read))
            }
            // Only a cached refusal is final, so stay silent and let the client retry through the
            // log.
            Self::Client(read) if reply.needs_log_entry() && !read.has_entry() => Finished::Done,
            Self::Client(read) => {
                reply_writer::finish_reply(reply, counters);
                let wait = read.wait.as_ref();
                let wait = match wait.map(|it| it.judge(reply, result.keys, result.changed_at)) {
                    Some(Verdict::Hold(keys)) => {
                        return Finished::Held {
                            read: Box::new(read),
                            index: result.index,
                            keys,
                            expiry: result.expiry,
                        };
                    }
                    Some(Verdict::Reply(wait)) => Some(wait),
                    None => None,
                };

                calls.count_read_at(result.index, &read.body, read.request.key, reply);
                let timing = Timing::of_response(read.received, read.mark);
                let header = result.header.with_timing(Some(timing));
                let response = Response::from_reply(result.index, reply);
                let request = &read.request;
                match wait {
                    Some(wait) => {
                        reply_writer.send_waited(header, request, (response, wait), counters, send)
                    }
                    None => reply_writer.send_as(header, request, &response, counters, send),
                }
                Finished::Done
            }
            Self::Local(id, body) => {
                reply_writer::finish_reply(reply, counters);
                calls.count_read_at(result.index, &body, Caller::NONE.key, reply);
                Finished::Local(LocalReply::from_reply(id, reply))
            }
        }
    }
}
