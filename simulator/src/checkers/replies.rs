//! Checks that the applier, which executes a node's committed entries, sends exactly the right
//! replies.
//!
//! A missing or misrouted reply would normally go unnoticed, because the client just retransmits
//! its request. The checker therefore predicts each reply from the work that the applier was given,
//! the effect of that work and the service's result. The applier must send the reply by its next
//! flush.
//!
//! See docs/internals/protocol/normal-case.md#apply-and-reply.

use std::collections::VecDeque;

use bytes::Bytes;
use hovercraft_core::applier::{Applier, Committed, DirectRead, Effect, Work};
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::log::entry::RequestHead;
use hovercraft_core::log::tick_entry::TickEntry;
use hovercraft_core::session::{Lookup, REPLY_OVERHEAD, Remembered};
use hovercraft_core::{LogIndex, NodeId, Skip};
use r2p2::wire::{Header, MessageType, ReplyStatus, Seen, Session};
use r2p2::{Address, invariant};

use super::bundled::SessionSeq;
use super::violation::{Result, Violation};
use crate::bundles;
use crate::probe::{Action, CallResult, RecordedCall, RecordedCalls};

/// The error describes the violated rule.
type RuleResult = std::result::Result<(), String>;

/// The replies that the applier of one process has yet to send.
#[derive(Debug)]
pub struct Replies {
    node: NodeId,
    expected: VecDeque<Owed>,
    address_override: Option<AddressOverride>,
    /// The operations whose replies wait for the end of an entry with failed calls.
    unsettled: Vec<(Committed, Effect)>,
}

/// The last entry whose reply address was overridden.
#[derive(Clone, Copy, Debug)]
struct AddressOverride {
    index: LogIndex,
    address: Address,
}

#[derive(Debug)]
pub(crate) struct Owed {
    to: Address,
    rid: u16,
    /// `None` if the request is sessionless.
    name: Option<SessionSeq>,
    contents: Contents,
}

#[derive(Debug)]
struct Contents {
    index: Option<LogIndex>,
    /// `None` if unknown, `Some(None)` for success.
    status: Option<Option<ReplyStatus>>,
    /// `None` if unknown.
    body: Option<Bytes>,
}

impl Contents {
    fn from_status(index: Option<LogIndex>, status: Option<ReplyStatus>) -> Self {
        Self {
            index,
            status: Some(status),
            body: None,
        }
    }

    /// Returns the expected reply to a service call.
    ///
    /// Status and body are unknown if the call wasn't observed.
    fn from_call(index: LogIndex, recorded: Option<&RecordedCall>) -> Self {
        let (status, body) = match recorded.map(|recorded| &recorded.output.result) {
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

    /// The reply to a retransmission, if any. An evicted reply is reported at index `latest`.
    fn from_session_table(
        request: &RequestHead,
        latest: LogIndex,
        applier: &Applier,
    ) -> Option<Self> {
        let Session { client, seq, .. } = request.session?;

        Some(match applier.sessions().lookup(client, request.key, seq) {
            Lookup::Executed(Remembered::Reply(reply)) => Self {
                index: Some(reply.index),
                status: Some(reply.status),
                body: Some(reply.body),
            },
            Lookup::Executed(Remembered::Gone) => {
                Self::from_status(Some(latest), Some(ReplyStatus::ReplyGone))
            }
            Lookup::Executed(Remembered::Refused) => {
                Self::from_status(None, Some(ReplyStatus::Refused))
            }
            // A later entry may still open a session with a greater id.
            Lookup::NoSession if client > 0 && client <= applier.applied() => {
                Self::from_status(None, Some(ReplyStatus::Expired))
            }
            Lookup::NoSession | Lookup::NotExecuted | Lookup::BelowWindow => return None,
        })
    }
}

impl Owed {
    /// Returns whether a packet is the start of this reply.
    fn matches(&self, to: Address, header: &Header, payload: &[u8]) -> bool {
        let extensions = &header.extensions;
        let name = extensions.session.map(SessionSeq::from);
        if self.to != to || self.rid != header.rid || self.name != name {
            return false;
        }

        let Contents {
            index,
            status,
            body,
        } = &self.contents;
        let has_body = match body {
            Some(body) if header.last => body == payload,
            Some(body) => body.starts_with(payload),
            None => true,
        };
        has_body
            && (name.is_none() || extensions.entry_index == *index)
            && status.is_none_or(|status| status == extensions.status)
    }
}

impl Replies {
    /// Creates a checker for a new process of `node`.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            expected: VecDeque::new(),
            address_override: None,
            unsettled: Vec::new(),
        }
    }

    /// Records the replies owed for `work`. `calls` is `None` if the service isn't being observed.
    pub(crate) fn check_work(
        &mut self,
        work: &Work,
        effect: Effect,
        calls: Option<&RecordedCalls>,
        applier: &Applier,
    ) -> Result {
        let checked = match work {
            Work::Apply(operation) => self.check_applied(operation, effect, calls, applier),
            Work::Query(read) if effect == Effect::Queried => {
                self.check_direct_read(read, calls, applier)
            }
            Work::Query(_) if effect == Effect::ReadPostponed => Ok(()),
            Work::Query(DirectRead { request, .. }) | Work::RetransmitReply { request } => {
                let contents = Contents::from_session_table(request, applier.last_begun(), applier);
                self.expect_reply(request, request.client, contents);
                Ok(())
            }
            Work::ReplyAt(index, address) => {
                self.address_override = Some(AddressOverride {
                    index: *index,
                    address: *address,
                });
                Ok(())
            }
            _ => Ok(()),
        };

        self.to_violation(
            checked.map_err(|rule| format!("{rule} (after entry {})", applier.applied())),
        )
    }

    /// Like [`check_work`](Self::check_work) for a slow read, but returns its reply. Pass that to
    /// [`expect`](Self::expect) when the read finishes.
    pub(crate) fn check_slow_read(
        &mut self,
        work: &Work,
        effect: Effect,
        calls: Option<&RecordedCalls>,
        applier: &Applier,
    ) -> std::result::Result<Option<Owed>, Violation> {
        // The applier has yet to find out that it must postpone this read.
        if let Work::Query(read) = work
            && let Some(expiry) = calls.and_then(|calls| calls.completed.last()?.expiry)
            && Some(expiry) <= read.leader_time
        {
            return Ok(None);
        }

        let earlier = self.expected.len();
        self.check_work(work, effect, calls, applier)?;
        let mut owed = self.expected.remove(earlier);
        // Nor does it know yet whether it will hold this one.
        if let (
            Work::Query(DirectRead {
                wait: Some(wait), ..
            }),
            Some(owed),
        ) = (work, &mut owed)
            && wait.may_hold
        {
            owed.contents.status = None;
        }
        Ok(owed)
    }

    /// Records the replies that have waited for the end of an entry and for its `verdict`.
    pub(crate) fn check_settled(&mut self, verdict: Skip, applier: &Applier) -> Result {
        let is_presumed = verdict.contains(Skip::PRESUMED);
        let status = if is_presumed {
            ReplyStatus::ServiceError
        } else {
            ReplyStatus::Refused
        };
        for (operation, effect) in std::mem::take(&mut self.unsettled) {
            let Committed { index, entry, .. } = operation;
            if effect == Effect::Skipped {
                let contents = Contents::from_status(Some(index), Some(status));
                self.to_violation(check_cached(&entry.request, &contents, applier))?;
            }
            if entry.replier == self.node && !operation.replayed {
                let contents = Contents::from_session_table(&entry.request, index, applier);
                self.expect_reply(&entry.request, self.destination(&operation), contents);
            }
        }
        Ok(())
    }

    /// Forgets an entry with failed calls, because the state is replaced before its end.
    pub(crate) fn forget_unsettled(&mut self) {
        self.unsettled.clear();
    }

    fn destination(&self, operation: &Committed) -> Address {
        match self.address_override {
            Some(overridden) if overridden.index == operation.index => overridden.address,
            _ => operation.entry.request.client,
        }
    }

    pub(crate) fn expect(&mut self, reply: Option<Owed>) {
        self.expected.extend(reply);
    }

    /// Checks an executed operation's service call and cached reply, and records the reply to
    /// expect if this node is the replier.
    fn check_applied(
        &mut self,
        operation: &Committed,
        effect: Effect,
        calls: Option<&RecordedCalls>,
        applier: &Applier,
    ) -> RuleResult {
        let Committed {
            index,
            ref entry,
            ref body,
            replayed,
            ..
        } = *operation;
        let has_failed = effect == Effect::Skipped && applier.has_failed_calls();
        if entry.kind == EntryKind::Request && (has_failed || applier.is_undecided()) {
            self.unsettled.push((operation.clone(), effect));
            return Ok(());
        }

        let mut request = entry.request;
        let is_replier = entry.replier == self.node && !replayed;
        invariant!(
            effect != Effect::ReadElsewhere || !is_replier,
            "the replier must execute its read"
        );

        let action = match effect {
            Effect::Wrote => Some(Action::Write(body.clone())),
            Effect::Queried => Some(Action::Read(body.clone())),
            _ => None,
        };
        let recorded = check_request_call(&request, action, calls, applier)?;

        let contents = match effect {
            Effect::Wrote | Effect::Queried => Some(Contents::from_call(index, recorded)),
            Effect::Duplicate => Contents::from_session_table(&request, index, applier),
            Effect::Refused | Effect::Skipped => Some(Contents::from_status(
                Some(index),
                Some(ReplyStatus::Refused),
            )),
            Effect::Expired => Some(Contents::from_status(
                Some(index),
                Some(ReplyStatus::Expired),
            )),
            Effect::SessionOpened => {
                // The new session's id is the index of this entry.
                request.session = request.session.map(|nonce| Session {
                    client: index,
                    ..nonce
                });
                request
                    .session
                    .map(|_| Contents::from_status(Some(index), None))
            }
            _ => None,
        };

        let must_cache = effect == Effect::Refused
            || (!entry.read_only && matches!(effect, Effect::Wrote | Effect::Skipped));
        if must_cache && let Some(contents) = &contents {
            check_cached(&request, contents, applier)?;
        }

        if !is_replier {
            return Ok(());
        }
        self.expect_reply(&request, self.destination(operation), contents);
        if effect == Effect::Tick {
            self.expect_update_replies(index, body, applier);
        }
        Ok(())
    }

    /// Records the replies to the session updates in a tick entry.
    fn expect_update_replies(&mut self, index: LogIndex, body: &Bytes, applier: &Applier) {
        for update in TickEntry::parse(body).unwrap_or_default().updates {
            let owner = applier.sessions().owner(update.client);
            let status = if update.end.is_some() {
                // The table no longer shows whether the session was open before this entry.
                None
            } else if owner.is_some_and(|owner| owner.key() == update.key) {
                Some(None)
            } else {
                Some(Some(ReplyStatus::Expired))
            };

            self.expected.push_back(Owed {
                to: update.address,
                rid: update.rid,
                name: Some(SessionSeq {
                    client: update.client,
                    seq: 0,
                }),
                contents: Contents {
                    index: Some(index),
                    status,
                    body: None,
                },
            });
        }
    }

    /// Checks that a direct read was allowed to run, and records the reply to expect.
    fn check_direct_read(
        &mut self,
        read: &DirectRead,
        calls: Option<&RecordedCalls>,
        applier: &Applier,
    ) -> RuleResult {
        let DirectRead {
            request,
            body,
            leader_time,
            ..
        } = read;
        let found = request.session.map(|session| {
            applier
                .sessions()
                .lookup(session.client, request.key, session.seq)
        });
        let is_admitted = !matches!(found, Some(Lookup::NoSession | Lookup::Executed(_)));
        invariant!(
            is_admitted,
            "a direct read needs an open session of its key, with no cached reply"
        );

        let recorded =
            check_request_call(request, Some(Action::Read(body.clone())), calls, applier)?;
        if let Some(time) = *leader_time {
            let is_stale = recorded
                .and_then(|recorded| recorded.expiry)
                .is_some_and(|expiry| expiry <= time);
            invariant!(
                !is_stale,
                "a read whose reply has expired must wait for a new entry"
            );
        }

        let mut contents = Contents::from_call(applier.applied(), recorded);
        // The service may defer the read to an entry, and only an entry can refuse it.
        match contents.status.flatten() {
            Some(ReplyStatus::Refused) if !read.has_entry() => return Ok(()),
            Some(_) => contents.status = None,
            None => {}
        }
        // A reply that the client already has is sent without its body.
        let seen = read.wait.as_ref().and_then(|wait| wait.seen);
        if let (Some(seen), Some(body), Some(None)) = (seen, &mut contents.body, contents.status)
            && seen.digest == Seen::digest_of(body)
        {
            body.clear();
        }
        self.expect_reply(request, request.client, Some(contents));
        Ok(())
    }

    /// Records that a reply with these `contents`, if any, must be sent to `to`.
    fn expect_reply(&mut self, request: &RequestHead, to: Address, contents: Option<Contents>) {
        let Some(contents) = contents else {
            return;
        };

        let name = request.session.map(SessionSeq::from);
        // The sessionless wire format can't carry a status.
        if name.is_none() && contents.status.flatten().is_some() {
            return;
        }
        self.expected.push_back(Owed {
            to,
            rid: request.rid,
            name,
            contents,
        });
    }

    /// Checks that each reply in `packets` is expected, and marks it as sent. Packets that a client
    /// pulled must be left out.
    pub fn check_sent(&mut self, packets: &[(Address, Bytes)]) -> Result {
        for (to, packet) in packets {
            for (header, payload) in bundles::operations(packet) {
                if header.kind != MessageType::Response || !header.first {
                    continue;
                }

                let Some(position) = self
                    .expected
                    .iter()
                    .position(|owed| owed.matches(*to, &header, payload))
                else {
                    let owed = format!("{:?}", self.expected);
                    return self.to_violation(Err(format!(
                        "it sent {header:?} to {to}, but owes {owed:.400}"
                    )));
                };
                self.expected.remove(position);
            }
        }
        Ok(())
    }

    /// Checks that the applier has sent all expected replies by the end of a flush.
    pub fn check_flushed(&mut self) -> Result {
        // A reply with an unknown status may legitimately have been withheld.
        let is_certain = |owed: &Owed| {
            owed.contents.status.is_some() || owed.name.is_some_and(|name| name.seq == 0)
        };
        let Some(missing) = self.expected.drain(..).find(is_certain) else {
            return Ok(());
        };

        let missing = format!("{missing:?}");
        self.to_violation(Err(format!("it did not send {missing:.400}")))
    }

    fn to_violation(&self, checked: RuleResult) -> Result {
        checked.map_err(|what| Violation::WrongReplies {
            node: self.node,
            what,
        })
    }
}

/// Checks the service call for `request`, and returns it if one was observed.
fn check_request_call<'a>(
    request: &RequestHead,
    expected: Option<Action>,
    calls: Option<&'a RecordedCalls>,
    applier: &Applier,
) -> std::result::Result<Option<&'a RecordedCall>, String> {
    let Some(calls) = calls else { return Ok(None) };

    // A read that panics is answered with an error, but has no completed call.
    let expected = match expected {
        Some(Action::Read(_)) if calls.has_unfinished_read => None,
        expected => expected,
    };
    let mut requests = calls
        .completed
        .iter()
        .filter(|recorded| matches!(recorded.call.action, Action::Write(_) | Action::Read(_)));
    let recorded = requests.next();
    let is_expected = recorded.map(|recorded| &recorded.call.action) == expected.as_ref()
        && requests.next().is_none();
    invariant!(
        is_expected,
        "the service must receive exactly the executed requests"
    );

    if let Some(RecordedCall { call, .. }) = recorded {
        let is_operator =
            request.credential.is_operator() || (request.key == 0 && request.session.is_some());
        invariant!(
            call.context.is_operator() == is_operator,
            "the service must see the caller's permissions"
        );
        invariant!(
            call.context.client_key().unwrap_or(0) == request.key,
            "the service must see the caller's key number"
        );
        invariant!(
            call.context.now() == applier.sessions().time(),
            "a request must see the current log time"
        );
        invariant!(
            call.reply_max == applier.settings().reply_max,
            "the reply size limit must match the settings"
        );
        invariant!(
            call.context.reply_max() == call.reply_max,
            "the service must see the reply size limit"
        );
    }
    Ok(recorded)
}

/// Checks that the reply to a write or refusal was cached, unless the cache is full.
fn check_cached(request: &RequestHead, reply: &Contents, applier: &Applier) -> RuleResult {
    let Some(session) = request.session else {
        return Ok(());
    };

    let table = applier.sessions();
    let status = reply.status;
    let len = reply
        .body
        .as_ref()
        .map_or(applier.settings().reply_max, Bytes::len);
    let is_full = table.cached_bytes() + len + REPLY_OVERHEAD > table.limits().cache_bytes_max;
    let is_refusal = status.map(|status| status == Some(ReplyStatus::Refused));

    let is_cached = match table.lookup(session.client, request.key, session.seq) {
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
        is_cached,
        "a session must cache the reply to each write and refusal"
    );
    Ok(())
}
