//! The `demo` workload for a service that has random requests but no checker of its own.
//!
//! The nodes record every call that changes the state. Afterwards, a fresh copy of the service
//! replays them, and must produce the reply that the client saw at each log index. The log order
//! must also respect real time. Together, these checks prove linearizability without needing a
//! model of the service.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, Bytes};
use hovercraft_core::QueryContext;
use hovercraft_core::service::{RecordedContext, decode};
use hovercraft_runtime::client::Class;
use r2p2::Instant;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::load::{CheckedClient, CheckedLoad, ClientHistory, Judgement};
use super::recorded::{
    Decoded, Executed, HEADER_LEN, OPERATION, RECORD, decode_request, encode_request,
};
use crate::output::Failure;
use crate::replica::{Call, Replica};
use crate::requests::RequestGenerator;

pub(crate) struct Replay {
    generate_request: RequestGenerator,
    new_replica: Box<dyn Fn() -> Replica + Send + Sync>,
    show_request: fn(&[u8]) -> String,
    show_reply: fn(&[u8]) -> String,
    operations: AtomicU64,
}

struct Client<'a> {
    load: &'a Replay,
    id: u64,
    rng: SmallRng,
}

impl CheckedClient for Client<'_> {
    fn next_request(&mut self) -> (Class, Bytes) {
        let (class, body) = (self.load.generate_request)(&mut self.rng, self.id);
        let number = self.load.operations.fetch_add(1, Ordering::Relaxed);
        (class, encode_request(OPERATION, number, &body))
    }
}

impl CheckedLoad for Replay {
    fn operations(&self) -> String {
        "the service's random requests".to_owned()
    }

    fn client(&self, id: u64) -> Box<dyn CheckedClient + '_> {
        Box::new(Client {
            load: self,
            id,
            rng: SmallRng::seed_from_u64(id),
        })
    }

    fn judge(
        &self,
        history: ClientHistory,
        read: &mut dyn FnMut(Vec<Bytes>) -> Result<ClientHistory, Failure>,
    ) -> Judgement {
        match fetch_recorded_calls(read) {
            Ok(executed) => self.replay(&history, &executed),
            Err(reason) => Judgement {
                linearizable: false,
                undecided: true,
                reason: Some(reason),
                ..passing_judgement(0)
            },
        }
    }
}

fn passing_judgement(entries: usize) -> Judgement {
    Judgement {
        linearizable: true,
        counted: "write",
        parts: entries,
        parts_name: "log entries executed again",
        ..Judgement::default()
    }
}

/// Reads the cluster's record of calls, one reply at a time, until a reply is empty.
fn fetch_recorded_calls(
    read: &mut dyn FnMut(Vec<Bytes>) -> Result<ClientHistory, Failure>,
) -> Result<Vec<Executed>, String> {
    let mut calls = Vec::new();
    loop {
        let history = read(vec![encode_request(RECORD, calls.len() as u64, &[])])
            .map_err(|failure| failure.to_string())?;
        let mut reply = history
            .operations()
            .find_map(|operation| operation.output.clone())
            .ok_or("the cluster did not return the writes that it executed")?;
        if reply.is_empty() {
            return Ok(calls);
        }

        while reply.remaining() >= size_of::<u32>() {
            let len = reply.get_u32() as usize;
            if len > reply.len() {
                return Err("the cluster's record of writes is malformed".to_owned());
            }
            calls.push(decode(&reply.split_to(len))?);
        }
    }
}

struct AnsweredOperation {
    submitted_at: Instant,
    completed_at: Instant,
    context: QueryContext,
    number: u64,
    request: Bytes,
    reply: Vec<u8>,
    is_write: bool,
}

impl AnsweredOperation {
    fn position(&self) -> Position {
        Position {
            index: self.context.index(),
            is_read: !self.is_write,
        }
    }
}

/// The order in which operations took effect. A read sees the write at its own index, so it sorts
/// after it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Position {
    index: u64,
    is_read: bool,
}

impl Replay {
    pub(crate) fn new(
        draw: RequestGenerator,
        replica: impl Fn() -> Replica + Send + Sync + 'static,
        show_request: fn(&[u8]) -> String,
        show_reply: fn(&[u8]) -> String,
    ) -> Self {
        Self {
            generate_request: draw,
            new_replica: Box::new(replica),
            show_request,
            show_reply,
            operations: AtomicU64::new(0),
        }
    }

    /// Looks for lost and duplicated writes, wrong replies and violations of real-time order.
    fn replay(&self, history: &ClientHistory, executed: &[Executed]) -> Judgement {
        let writes = || {
            executed
                .iter()
                .filter_map(|executed| Some((executed.operation?, executed.index())))
        };
        let mut judgement = passing_judgement(writes().count());

        let mut answered = Vec::new();
        for operation in history.operations() {
            let Some((ret, reply)) = operation.ret.zip(operation.output.as_ref()) else {
                continue;
            };
            let (class, request) = &operation.input;
            let decoded: Result<(RecordedContext, Vec<u8>), _> = decode(reply);
            let (Some(Decoded { number, .. }), Ok((RecordedContext(context), reply))) =
                (decode_request(request), decoded)
            else {
                judgement.reason.get_or_insert_with(|| {
                    format!("a reply of {} bytes is malformed", reply.len())
                });
                continue;
            };

            answered.push(AnsweredOperation {
                submitted_at: operation.call,
                completed_at: ret,
                context,
                number,
                request: request.slice(HEADER_LEN..),
                reply,
                is_write: *class == Class::Write,
            });
        }

        let mut index_by_number: BTreeMap<u64, u64> = BTreeMap::new();
        for (number, index) in writes() {
            if index_by_number.insert(number, index).is_some() {
                judgement.duplicated += 1;
            }
        }
        let is_lost = |write: &&AnsweredOperation| {
            write.is_write && index_by_number.get(&write.number) != Some(&write.context.index())
        };
        judgement.lost_acknowledged = answered.iter().filter(is_lost).count() as i128;

        let violation = self
            .find_wrong_reply(&mut answered, executed)
            .or_else(|| self.find_order_violation(&mut answered));
        judgement.linearizable = violation.is_none();
        judgement.reason = violation.or(judgement.reason);
        judgement
    }

    /// Replays `executed` on a fresh copy of the service, and describes the first reply that
    /// differs from what the client saw.
    fn find_wrong_reply(
        &self,
        answered: &mut [AnsweredOperation],
        executed: &[Executed],
    ) -> Option<String> {
        answered.sort_unstable_by_key(AnsweredOperation::position);
        let mut replica = (self.new_replica)();
        // Use the node's reply limit, since a service may fill its reply up to it.
        let mut execute = |context: QueryContext, call: &Call| {
            replica.execute(context, call, context.reply_max())
        };

        let mut calls = executed.iter().peekable();
        let mut last_write = None;
        for operation in answered.iter() {
            while let Some(call) = calls.next_if(|call| call.index() <= operation.context.index()) {
                let reply = execute(call.context.0, &call.call);
                if call.operation.is_some() {
                    last_write = Some((call.index(), reply));
                }
            }

            let read_reply;
            let expected = match &last_write {
                Some((index, reply))
                    if operation.is_write && *index == operation.context.index() =>
                {
                    reply
                }
                // Not in the record, so already counted as lost.
                _ if operation.is_write => continue,
                _ => {
                    read_reply =
                        execute(operation.context, &Call::Read(operation.request.to_vec()));
                    &read_reply
                }
            };
            if expected.as_bytes() != operation.reply {
                return Some(format!(
                    "the reply to {} at log entry {} was {}, but a fresh copy of the service \
                     replies {} after the same writes. A service may depend only on its state, the \
                     request and the context, so look for HashMap iteration order, clocks, random \
                     numbers or global variables",
                    (self.show_request)(&operation.request),
                    operation.context.index(),
                    (self.show_reply)(&operation.reply),
                    (self.show_reply)(expected.as_bytes()),
                ));
            }
        }
        None
    }

    /// Describes the first operation that took effect before another, although it started after the
    /// other had completed.
    fn find_order_violation(&self, answered: &mut [AnsweredOperation]) -> Option<String> {
        let mut completions: Vec<(Instant, Position)> = answered
            .iter()
            .map(|operation| (operation.completed_at, operation.position()))
            .collect();
        completions.sort_unstable();
        answered.sort_unstable_by_key(|operation| operation.submitted_at);

        let mut completions = completions.into_iter().peekable();
        let mut latest_completed = Position::default();
        for operation in answered.iter() {
            while let Some((_, position)) =
                completions.next_if(|(completed_at, _)| *completed_at < operation.submitted_at)
            {
                latest_completed = latest_completed.max(position);
            }
            if operation.position() < latest_completed {
                return Some(format!(
                    "{} took effect at log entry {}, although an operation at entry {} had ended \
                     before it began",
                    (self.show_request)(&operation.request),
                    operation.context.index(),
                    latest_completed.index
                ));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hovercraft_core::service::{BoxError, Effects, Reply, StateMachine, encode};
    use hovercraft_core::{Class, Context};

    use super::*;
    use crate::checked::recorded::Recorded;

    /// Adds the requested number and returns the sum. A write also returns its context.
    #[derive(Default)]
    struct Sum(u64);

    impl StateMachine for Sum {
        fn classify(request: &[u8]) -> Class {
            if request.is_empty() {
                Class::Read
            } else {
                Class::Write
            }
        }
        fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
            self.0 += u64::from(request[0]);
            let seen = (
                context.is_operator(),
                context.client_key(),
                context.reply_max(),
                reply.remaining(),
            );
            reply.write(&encode(&(self.0, seen)));
        }
        fn query(&self, _: &Bytes, _: &QueryContext, reply: &mut Reply) {
            reply.write(&self.0.to_be_bytes());
        }
        fn snapshot(&self) -> Vec<u8> {
            self.0.to_be_bytes().to_vec()
        }
        fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
            self.0 = u64::from_be_bytes(snapshot.try_into().map_err(|_| "a sum has 8 bytes")?);
            Ok(())
        }
    }

    /// A fake cluster that normally executes each operation immediately.
    struct Run {
        load: Replay,
        machine: Recorded<Sum>,
        history: ClientHistory,
        index: u64,
        time: u64,
    }

    impl Run {
        fn new() -> Self {
            let draw: RequestGenerator =
                Arc::new(|_, _| (Class::Write, Bytes::from_static(b"\x01")));
            let show = |bytes: &[u8]| format!("{bytes:?}");
            let load = Replay::new(draw, || Replica::new(Sum::default()), show, show);
            Self {
                load,
                machine: Recorded::new(Sum::default()),
                history: ClientHistory::new(),
                index: 0,
                time: 0,
            }
        }

        fn at(&mut self) -> Instant {
            self.time += 10;
            Instant::from_nanos(self.time)
        }

        fn execute(&mut self, request: &Bytes) -> Bytes {
            const REPLY_MAX: usize = 300;
            let mut reply = Reply::new(REPLY_MAX);
            if Recorded::<Sum>::classify(request) == Class::Write {
                self.index += 1;
                let mut effects = Effects::default();
                let at = QueryContext::at(self.index)
                    .with_seed(7)
                    .with_reply_max(REPLY_MAX);
                let mut context =
                    Context::new(at.with_client_key(3).with_operator_rights(), &mut effects);
                StateMachine::apply(&mut self.machine, request, &mut context, &mut reply);
            } else {
                StateMachine::query(
                    &self.machine,
                    request,
                    &QueryContext::at(self.index),
                    &mut reply,
                );
            }
            Bytes::copy_from_slice(reply.as_bytes())
        }

        fn request(&mut self, body: &'static [u8]) -> (Class, Bytes) {
            let number = self.load.operations.fetch_add(1, Ordering::Relaxed);
            let class = if body.is_empty() {
                Class::Read
            } else {
                Class::Write
            };
            (class, encode_request(OPERATION, number, body))
        }

        /// Runs an operation to completion.
        fn done(&mut self, body: &'static [u8]) -> Bytes {
            let request = self.request(body);
            let call = self.at();
            let ticket = self.history.call(1, call, request.clone());
            let reply = self.execute(&request.1);
            let ret = self.at();
            self.history.ret(ticket, ret, reply.clone());
            request.1
        }

        fn judge(mut self) -> Judgement {
            let history = std::mem::take(&mut self.history);
            let load = std::mem::replace(&mut self.load, Self::new().load);
            load.judge(history, &mut |requests| {
                let mut replies = ClientHistory::new();
                for request in requests {
                    let ticket = replies.call(0, Instant::ZERO, (Class::Read, request.clone()));
                    replies.ret(ticket, Instant::ZERO, self.execute(&request));
                }
                Ok(replies)
            })
        }
    }

    #[test]
    fn a_correct_history_passes_also_after_a_snapshot() {
        let mut run = Run::new();
        for _ in 0..20 {
            run.done(b"\x02");
            run.done(b"");
        }
        let unknown = run.request(b"\x05");
        run.history.call(2, Instant::from_nanos(5), unknown.clone());
        run.execute(&unknown.1);
        let snapshot = run.machine.snapshot();
        run.machine = Recorded::new(Sum::default());
        run.machine
            .restore(&snapshot)
            .expect("the snapshot is valid");
        run.done(b"");
        let judgement = run.judge();
        assert!(judgement.passed(), "{judgement:?}");
        assert_eq!(judgement.parts, 21);
    }

    #[test]
    fn a_lost_write_and_a_repeated_one_are_found() {
        let mut run = Run::new();
        run.done(b"\x01");
        let again = run.done(b"\x01");
        run.execute(&again);
        run.done(b"\x01");
        assert_eq!(run.judge().duplicated, 1);

        let mut run = Run::new();
        run.done(b"\x01");
        run.done(b"\x01");
        run.machine.executed.pop();
        let judgement = run.judge();
        assert_eq!(judgement.lost_acknowledged, 1);
        assert!(!judgement.passed());
    }

    #[test]
    fn a_state_that_depends_on_something_else_is_found() {
        let mut run = Run::new();
        run.done(b"\x01");
        run.machine.machine.0 += 1;
        run.done(b"");
        let judgement = run.judge();
        assert!(!judgement.linearizable);
        assert!(judgement.reason.is_some_and(
            |why| why.contains("was [0, 0, 0, 0, 0, 0, 0, 2],") && why.contains("HashMap")
        ));
    }

    #[test]
    fn a_stale_read_is_found() {
        let mut run = Run::new();
        run.done(b"\x01");
        let request = run.request(b"");
        let stale = run.load.operations.load(Ordering::Relaxed);
        let reply = run.execute(&request.1);
        run.done(b"\x01");
        let call = run.at();
        let ret = run.at();
        let ticket = run.history.call(stale, call, request);
        run.history.ret(ticket, ret, reply);
        let judgement = run.judge();
        assert!(
            judgement
                .reason
                .is_some_and(|why| why.contains("had ended before it began"))
        );
    }
}
