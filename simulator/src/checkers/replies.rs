//! An applier sends exactly the replies that its work demands (docs/internals/protocol/sessions.md,
//! docs/internals/protocol/normal-case.md#apply-and-reply,
//! docs/internals/protocol/loss.md#retransmission).
//!
//! Clients retransmit their requests, so a missing reply or one from the wrong node only costs them
//! time. The checker derives each response from the work, its effect and the reply of the service.
//! The reply must leave by the next flush, and no other one may. [`super::session_model`] checks
//! the effects, and the session table from which retransmissions are answered.

use std::collections::VecDeque;

use bytes::Bytes;
use hovercraft_core::applier::{Applier, Committed, DirectRead, Effect, Work};
use hovercraft_core::log::entry::RequestHead;
use hovercraft_core::log::tick_entry::TickEntry;
use hovercraft_core::session::{Lookup, REPLY_COST, Remembered};
use hovercraft_core::{LogIndex, NodeId};
use r2p2::wire::{MessageType, ReplyStatus, Session};
use r2p2::{Address, invariant};

use super::violation::{Result, Violation};
use crate::bundles;
use crate::probe::{Action, CallResult, Made};

/// The result of a check. The error is the text of the violated rule.
type Holds = std::result::Result<(), String>;

/// The replies that the applier of one process has yet to send.
#[derive(Debug)]
pub struct Replies {
    node: NodeId,
    owed: VecDeque<Owed>,
    /// Index of the last entry whose reply must go to a different address than the entry names, and
    /// that address.
    translated: Option<(LogIndex, Address)>,
}

#[derive(Debug)]
struct Owed {
    to: Address,
    rid: u16,
    /// Session id and seq.
    name: Option<(u64, u64)>,
    contents: Contents,
}

/// The contents of a reply.
#[derive(Debug)]
struct Contents {
    index: Option<LogIndex>,
    /// The expected status: `Some(None)` for success, `None` if the checker does not know it.
    status: Option<Option<ReplyStatus>>,
    /// `None` if the checker does not know the body.
    body: Option<Bytes>,
}

impl Contents {
    fn of_status(index: Option<LogIndex>, status: Option<ReplyStatus>) -> Self {
        Self {
            index,
            status: Some(status),
            body: None,
        }
    }

    /// Returns the expected reply for the service call `made` at `index`. Status and body are
    /// unknown if the checker has not seen the call.
    fn of_call(index: LogIndex, made: Option<&Made>) -> Self {
        let (status, body) = match made.map(|made| &made.done.answer) {
            Some(CallResult::Reply(body)) => (Some(None), Some(body)),
            Some(CallResult::Error(body)) => (Some(Some(ReplyStatus::ServiceError)), Some(body)),
            Some(CallResult::Refused(body)) => (Some(Some(ReplyStatus::Refused)), Some(body)),
            Some(CallResult::TooLong) => (Some(Some(ReplyStatus::ServiceError)), None),
            Some(CallResult::None) | None => (None, None),
        };
        Self {
            index: Some(index),
            status,
            body: body.cloned(),
        }
    }

    /// Returns the reply that the session table gives to a retransmission of `request`, or `None`
    /// if it gives none. `latest` is the index that stands in for that of an evicted reply.
    fn of_table(request: &RequestHead, latest: LogIndex, applier: &Applier) -> Option<Self> {
        let Session { client, seq, .. } = request.session?;
        Some(match applier.sessions().lookup(client, request.key, seq) {
            Lookup::Executed(Remembered::Reply(reply)) => Self {
                index: Some(reply.index),
                status: Some(reply.status),
                body: Some(reply.body),
            },
            Lookup::Executed(Remembered::Gone) => {
                Self::of_status(Some(latest), Some(ReplyStatus::ReplyGone))
            }
            Lookup::Executed(Remembered::Refused) => {
                Self::of_status(None, Some(ReplyStatus::Refused))
            }
            // A later entry may still open a session with a greater id.
            Lookup::NoSession if client > 0 && client <= applier.applied() => {
                Self::of_status(None, Some(ReplyStatus::Expired))
            }
            Lookup::NoSession | Lookup::NotExecuted | Lookup::BelowWindow => return None,
        })
    }
}

impl Replies {
    /// Creates the checker for a new process of `node`.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            owed: VecDeque::new(),
            translated: None,
        }
    }

    /// Records the replies that the applier must send for `work`. `calls` are the service calls for
    /// that work; `None` if the simulator does not observe the service.
    pub(crate) fn handled(
        &mut self,
        work: &Work,
        effect: Effect,
        calls: Option<&[Made]>,
        applier: &Applier,
    ) -> Result {
        let checked = match work {
            Work::Apply(operation) => self.applied(operation, effect, calls, applier),
            Work::Query(read) if effect == Effect::Queried => self.read(read, calls, applier),
            Work::Query(_) if effect == Effect::ReadPostponed => Ok(()),
            Work::Query(DirectRead { request, .. }) | Work::RetransmitReply { request } => {
                self.owe(
                    request,
                    request.client,
                    Contents::of_table(request, applier.last_begun(), applier),
                );
                Ok(())
            }
            Work::ReplyAt(index, address) => {
                self.translated = Some((*index, *address));
                Ok(())
            }
            _ => Ok(()),
        };
        self.judge(
            checked.map_err(|rule| format!("{rule}: not so after entry {}", applier.applied())),
        )
    }

    fn applied(
        &mut self,
        operation: &Committed,
        effect: Effect,
        calls: Option<&[Made]>,
        applier: &Applier,
    ) -> Holds {
        let Committed {
            index,
            ref entry,
            ref body,
            replayed,
            ..
        } = *operation;
        let mut request = entry.request;
        let is_replier = entry.replier == self.node && !replayed;
        invariant!(
            effect != Effect::ReadElsewhere || !is_replier,
            "the replier executes a read"
        );
        let action = match effect {
            Effect::Wrote => Some(Action::Write(body.clone())),
            Effect::Queried => Some(Action::Read(body.clone())),
            _ => None,
        };
        let made = call_of(&request, action, calls, applier)?;
        let contents = match effect {
            Effect::Wrote | Effect::Queried => Some(Contents::of_call(index, made)),
            Effect::Duplicate => Contents::of_table(&request, index, applier),
            Effect::Refused | Effect::Skipped => {
                Some(Contents::of_status(Some(index), Some(ReplyStatus::Refused)))
            }
            Effect::Expired => Some(Contents::of_status(Some(index), Some(ReplyStatus::Expired))),
            Effect::SessionOpened => {
                request.session = request.session.map(|nonce| Session {
                    client: index,
                    ..nonce
                });
                request
                    .session
                    .map(|_| Contents::of_status(Some(index), None))
            }
            _ => None,
        };
        if let Some(contents) = &contents
            && (effect == Effect::Refused
                || !entry.read_only && matches!(effect, Effect::Wrote | Effect::Skipped))
        {
            check_cached(&request, contents, applier)?;
        }
        if !is_replier {
            return Ok(());
        }
        let translated = self.translated.filter(|(at, _)| *at == index);
        self.owe(
            &request,
            translated.map_or(request.client, |(_, address)| address),
            contents,
        );
        if effect == Effect::Tick {
            for update in TickEntry::parse(body).unwrap_or_default().updates {
                let is_open = applier
                    .sessions()
                    .owner(update.client)
                    .is_some_and(|(_, key)| key == update.key);
                // The table no longer shows whether a session that ends here was open.
                let status = update
                    .end
                    .is_none()
                    .then_some((!is_open).then_some(ReplyStatus::Expired));
                let contents = Contents {
                    index: Some(index),
                    status,
                    body: None,
                };
                self.owed.push_back(Owed {
                    to: update.address,
                    rid: update.rid,
                    name: Some((update.client, 0)),
                    contents,
                });
            }
        }
        Ok(())
    }

    /// Checks a direct read, which was executed without a log entry, and records the reply that the
    /// applier must send.
    fn read(&mut self, read: &DirectRead, calls: Option<&[Made]>, applier: &Applier) -> Holds {
        let DirectRead {
            request,
            body,
            leader_time,
            ..
        } = read;
        let found = request
            .session
            .map(|of| applier.sessions().lookup(of.client, request.key, of.seq));
        let is_admitted = !matches!(found, Some(Lookup::NoSession | Lookup::Executed(_)));
        invariant!(
            is_admitted,
            "a direct read needs an open session of its key that keeps no reply to it"
        );
        let made = call_of(request, Some(Action::Read(body.clone())), calls, applier)?;
        if let Some(time) = *leader_time {
            let is_stale = made
                .and_then(|made| made.expiry)
                .is_some_and(|expiry| expiry <= time);
            invariant!(
                !is_stale,
                "a read whose reply depends on a time that has passed waits for a new entry"
            );
            let is_due = applier
                .timers()
                .iter()
                .next()
                .is_some_and(|(at, _)| at <= time);
            invariant!(
                !is_due,
                "a direct read waits for the timers that were due before it"
            );
        }
        let mut contents = Contents::of_call(applier.applied(), made);
        // The service may leave the read to an entry. Only an entry can refuse it.
        match contents.status.flatten() {
            Some(ReplyStatus::Refused) => return Ok(()),
            Some(_) => contents.status = None,
            None => {}
        }
        self.owe(request, request.client, Some(contents));
        Ok(())
    }

    fn owe(&mut self, request: &RequestHead, to: Address, contents: Option<Contents>) {
        let name = request.session.map(|session| (session.client, session.seq));
        // The format of a sessionless client has no status.
        let contents =
            contents.filter(|contents| name.is_some() || contents.status.flatten().is_none());
        self.owed.extend(contents.map(|contents| Owed {
            to,
            rid: request.rid,
            name,
            contents,
        }));
    }

    /// Checks packets that the applier has sent, except those that a client has pulled.
    ///
    /// # Errors
    /// A packet begins a reply that the applier is not expected to send.
    pub fn sent(&mut self, packets: &[(Address, Bytes)]) -> Result {
        for (to, packet) in packets {
            let starts = bundles::operations(packet)
                .filter(|(of, _)| of.kind == MessageType::Response && of.first);
            for (header, payload) in starts {
                let extensions = header.extensions;
                let is_whole = header.last;
                let name = extensions
                    .session
                    .map(|session| (session.client, session.seq));
                let is_it = |Owed {
                                 contents:
                                     Contents {
                                         index,
                                         status,
                                         body,
                                     },
                                 ..
                             }: &Owed| {
                    (name.is_none() || extensions.entry_index == *index)
                        && status.is_none_or(|status| status == extensions.status)
                        && body.as_ref().is_none_or(|body| {
                            if is_whole {
                                body == payload
                            } else {
                                body.starts_with(payload)
                            }
                        })
                };
                let owed = self.owed.iter().position(|of| {
                    (of.to, of.rid, of.name) == (*to, header.rid, name) && is_it(of)
                });
                if owed.and_then(|at| self.owed.remove(at)).is_none() {
                    let owed = format!("{:?}", self.owed);
                    return self.judge(Err(format!(
                        "it sends {header:?} to {to}, but owes {owed:.400}"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Checks that the applier has sent all expected replies by the end of a flush.
    ///
    /// # Errors
    /// An expected reply was not sent.
    pub fn flushed(&mut self) -> Result {
        // Without a known status, the checker cannot tell whether the reply is withheld.
        let is_certain = |owed: &Owed| {
            owed.contents.status.is_some() || owed.name.is_some_and(|(_, seq)| seq == 0)
        };
        let missing = self.owed.drain(..).find(is_certain);
        self.judge(missing.map_or(Ok(()), |owed| {
            Err(format!("it has not sent {:.400}", format!("{owed:?}")))
        }))
    }

    fn judge(&self, checked: Holds) -> Result {
        checked.map_err(|what| Violation::WrongReplies {
            node: self.node,
            what,
        })
    }
}

/// Returns the call that has executed `request`, after a check that it is the `expected` one.
fn call_of<'a>(
    request: &RequestHead,
    expected: Option<Action>,
    calls: Option<&'a [Made]>,
    applier: &Applier,
) -> std::result::Result<Option<&'a Made>, String> {
    let Some(calls) = calls else { return Ok(None) };
    let mut requests = calls
        .iter()
        .filter(|made| matches!(made.call.action, Action::Write(_) | Action::Read(_)));
    let made = requests.next();
    let is_expected =
        made.map(|made| &made.call.action) == expected.as_ref() && requests.next().is_none();
    // A call that panics is not recorded.
    invariant!(
        is_expected || applier.counters().reads_panicked > 0,
        "the service gets exactly the requests that are executed"
    );
    if let Some(Made { call, .. }) = made {
        let operates = request.operates || request.key == 0 && request.session.is_some();
        invariant!(
            call.context.is_operator() == operates,
            "the service sees the rights of the caller"
        );
        invariant!(
            call.context.now() == applier.sessions().time(),
            "a request sees the present log time"
        );
        invariant!(
            call.reply_max == applier.settings().reply_max,
            "a reply has the limit of the settings"
        );
        invariant!(
            call.context.reply_max() == call.reply_max,
            "the service sees the limit of its reply"
        );
    }
    Ok(made)
}

/// Checks that the session table has cached `reply` for a write or a refusal that was just applied,
/// unless the cache is full.
fn check_cached(request: &RequestHead, reply: &Contents, applier: &Applier) -> Holds {
    let Some(session) = request.session else {
        return Ok(());
    };
    let table = applier.sessions();
    let status = reply.status;
    let len = reply
        .body
        .as_ref()
        .map_or(applier.settings().reply_max, Bytes::len);
    let is_full = table.cached_bytes() + len + REPLY_COST > table.limits().cache_bytes_max;
    let is_refusal = status.map(|status| status == Some(ReplyStatus::Refused));
    let is_kept = match table.lookup(session.client, request.key, session.seq) {
        Lookup::Executed(Remembered::Reply(cached)) => {
            Some(cached.index) == reply.index
                && status.is_none_or(|status| status == cached.status)
                && reply.body.as_ref().is_none_or(|body| *body == cached.body)
        }
        Lookup::Executed(Remembered::Refused) => is_full && is_refusal != Some(false),
        Lookup::Executed(Remembered::Gone) => is_full && is_refusal != Some(true),
        Lookup::NoSession | Lookup::NotExecuted | Lookup::BelowWindow => false,
    };
    invariant!(
        is_kept,
        "a session keeps the reply to each write and each refusal"
    );
    Ok(())
}
