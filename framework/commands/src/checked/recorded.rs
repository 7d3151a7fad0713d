use bytes::{BufMut, Bytes, BytesMut};
use hovercraft_core::service::{
    BoxError, Metrics, RecordedContext, Reply, SessionEnd, StateMachine, decode, encode,
};
use hovercraft_core::{Class, ClientId, Context, QueryContext};
use serde::{Deserialize, Serialize};

use crate::replica::Call;

/// Request kind for a client operation, followed by its number and the service's own request.
pub(super) const OPERATION: u8 = 0;
/// Request kind that fetches the recorded calls, followed by the number of the first.
pub(super) const RECORD: u8 = 1;
pub(super) const HEADER_LEN: usize = 9;
/// Reply bytes reserved for the call's context and the length of the service's own reply.
const REPLY_OVERHEAD: usize = RecordedContext::LEN_MAX + 5;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Executed {
    pub(super) context: RecordedContext,
    pub(super) call: Call,
    /// The client's tag, if this call was a write.
    pub(super) operation: Option<u64>,
}

impl Executed {
    pub(super) const fn index(&self) -> u64 {
        self.context.0.index()
    }
}

/// Records every call that changes the service's state.
///
/// The record grows without bound, so this only suits the demo, whose clients limit their calls.
pub(crate) struct Recorded<M> {
    pub(super) machine: M,
    pub(super) executed: Vec<Executed>,
}

impl<M> Recorded<M> {
    pub(crate) fn new(machine: M) -> Self {
        Self {
            machine,
            executed: Vec::new(),
        }
    }

    fn record(&mut self, context: &QueryContext, call: Call, operation: Option<u64>) {
        self.executed.push(Executed {
            context: RecordedContext(*context),
            call,
            operation,
        });
    }

    /// Writes as many length-prefixed calls as fit into `reply`, starting at number `first`.
    fn write_recorded_calls(&self, first: u64, reply: &mut Reply) {
        let first = usize::try_from(first).unwrap_or(usize::MAX);
        for executed in self.executed.iter().skip(first) {
            let bytes = encode(executed);
            if size_of::<u32>() + bytes.len() > reply.remaining() {
                break;
            }
            reply.write(&(bytes.len() as u32).to_be_bytes());
            reply.write(&bytes);
        }
    }
}

/// A request, split into the fields of its header and its body.
pub(super) struct Decoded<'a> {
    kind: u8,
    pub(super) number: u64,
    body: &'a [u8],
}

pub(super) fn decode_request(request: &[u8]) -> Option<Decoded<'_>> {
    let (head, body) = request.split_first_chunk::<HEADER_LEN>()?;
    let [kind, number @ ..] = *head;
    Some(Decoded {
        kind,
        number: u64::from_be_bytes(number),
        body,
    })
}

pub(super) fn encode_request(kind: u8, number: u64, body: &[u8]) -> Bytes {
    let mut request = BytesMut::with_capacity(HEADER_LEN + body.len());
    request.put_u8(kind);
    request.put_u64(number);
    request.put_slice(body);
    request.freeze()
}

/// Runs `execute`, prefixing a successful reply with the call's context.
fn reply_with_context(context: &QueryContext, reply: &mut Reply, execute: impl FnOnce(&mut Reply)) {
    let mut inner = Reply::new(reply.remaining().saturating_sub(REPLY_OVERHEAD));
    execute(&mut inner);
    if inner.refused() {
        reply.refuse(&String::from_utf8_lossy(inner.as_bytes()));
    } else if inner.failed() {
        reply.fail(&String::from_utf8_lossy(inner.as_bytes()));
    } else if inner.overflowed() {
        // Overflow the outer reply too, so that the node reports it.
        reply.write(&vec![0; reply.remaining() + 1]);
    } else {
        reply.write(&encode(&(RecordedContext(*context), inner.as_bytes())));
    }
}

impl<M: StateMachine> StateMachine for Recorded<M> {
    const VERSION: u32 = M::VERSION;

    fn classify(request: &[u8]) -> Class {
        match decode_request(request) {
            Some(Decoded {
                kind: OPERATION,
                body,
                ..
            }) => M::classify(body),
            Some(Decoded { kind: RECORD, .. }) => Class::Read,
            _ => Class::Write,
        }
    }

    fn allow_over_quota(request: &[u8]) -> bool {
        decode_request(request)
            .is_some_and(|request| request.kind == OPERATION && M::allow_over_quota(request.body))
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        let Some(Decoded {
            kind: OPERATION,
            number,
            body,
        }) = decode_request(request)
        else {
            reply.refuse("only `demo` uses this cluster");
            return;
        };

        context.set_reply_max(context.reply_max().saturating_sub(REPLY_OVERHEAD));
        let query_context = **context;
        self.record(&query_context, Call::Write(body.to_vec()), Some(number));
        let body = request.slice(HEADER_LEN..);
        reply_with_context(&query_context, reply, |reply| {
            self.machine.apply(&body, context, reply)
        });
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        match decode_request(request) {
            Some(Decoded {
                kind: OPERATION, ..
            }) => {
                let body = request.slice(HEADER_LEN..);
                let context =
                    &context.with_reply_max(context.reply_max().saturating_sub(REPLY_OVERHEAD));
                reply_with_context(context, reply, |reply| {
                    self.machine.query(&body, context, reply)
                });
            }
            Some(Decoded {
                kind: RECORD,
                number: first,
                ..
            }) => self.write_recorded_calls(first, reply),
            _ => reply.refuse("only `demo` uses this cluster"),
        }
    }

    fn read_view(&self, request: &[u8]) -> Option<Self> {
        let request = decode_request(request).filter(|request| request.kind == OPERATION)?;
        self.machine.read_view(request.body).map(Self::new)
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        self.record(context, Call::Timer(id), None);
        self.machine.timer(id, context);
    }

    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
        self.record(context, Call::SessionOpened(client), None);
        self.machine.session_opened(client, context);
    }

    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        self.record(context, Call::SessionClosed(client, reason), None);
        self.machine.session_closed(client, reason, context);
    }

    fn state_hash(&self) -> Option<u64> {
        self.machine.state_hash()
    }

    fn metrics(&self, metrics: &mut Metrics) {
        self.machine.metrics(metrics);
    }

    fn snapshot(&self) -> Vec<u8> {
        encode(&(&self.executed, self.machine.snapshot())).into()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        let (executed, machine): (_, Vec<u8>) = decode(snapshot)?;
        self.executed = executed;
        self.machine.restore(&machine)
    }
}
