//! Counting by method. `views` and `workers` cover the calls that run on other threads.

use serde::{Deserialize, Serialize};

use super::*;
use crate::service::{MethodTable, Service, Typed, encode};

#[derive(Default, Serialize, Deserialize)]
struct Safe;

#[derive(Serialize, Deserialize)]
enum Request {
    Open(bool),
    Break(String),
    Export(usize),
    Peek,
}

impl Service for Safe {
    type Request = Request;
    type Reply = Result<Vec<u8>, ()>;
    type Event = ();

    fn classify(request: &Request) -> Class {
        match request {
            Request::Open(_) | Request::Break(_) => Class::Write,
            Request::Export(_) | Request::Peek => Class::Read,
        }
    }

    fn apply(&mut self, request: Request, _: &mut Context<'_>) -> Self::Reply {
        match request {
            Request::Open(true) => Ok(Vec::new()),
            Request::Open(false) => Err(()),
            _ => panic!("asked for"),
        }
    }

    fn query(&self, request: Request, _: &QueryContext) -> Self::Reply {
        match request {
            Request::Export(len) => Ok(vec![0; len]),
            _ => panic!("asked for"),
        }
    }
}

/// Returns a method's calls, errors, answered calls and answered errors.
pub(super) fn counted(applier: &Applier, name: &str) -> Vec<u64> {
    let mut methods = applier.methods().iter();
    let method = methods.find(|method| method.name() == name).unwrap();
    method.counters().iter().map(|(_, value)| value).collect()
}

fn safe() -> Applier {
    Applier::new(Typed::<Safe>::default(), config(1))
}

/// Applies an entry from the client key 77.
fn log(applier: &mut Applier, replier: u16, body: Bytes) -> Result<Effect, ApplyPanic> {
    let entry = Entry {
        kind: EntryKind::Request,
        read_only: Typed::<Safe>::classify(&body) == Class::Read,
        mark: Default::default(),
        replier: NodeId(replier),
        request: RequestHead {
            client: client(),
            key: 77,
            body_len: body.len() as u32,
            ..RequestHead::NONE
        },
        time: Instant::ZERO,
    };
    let committed = Committed {
        index: applier.applied() + 1,
        entry,
        body,
        received: Instant::ZERO,
        replayed: false,
        part: Part::WHOLE,
    };
    applier.handle(Work::Apply(committed), &mut |_, _| ())
}

#[test]
fn every_node_counts_a_write_and_only_the_replier_counts_a_read() {
    let mut applier = safe();
    for replier in [1, 2, 2] {
        for request in [
            Request::Open(true),
            Request::Open(false),
            Request::Export(1),
        ] {
            log(&mut applier, replier, encode(&request)).unwrap();
        }
    }
    assert_eq!(counted(&applier, "Open"), [6, 3, 2, 1, 0, 0]);
    assert_eq!(counted(&applier, "Export"), [1, 0, 1, 0, 0, 0]);
    assert_eq!(applier.take_failed_call(), None, "an `Err` is no failure");
}

#[test]
fn direct_and_local_reads_are_counted() {
    let mut applier = safe();
    let body = encode(&Request::Export(1));
    let direct = Work::Query(DirectRead {
        wait: None,
        request: RequestHead {
            client: client(),
            ..RequestHead::NONE
        },
        body: body.clone(),
        received: Instant::ZERO,
        mark: Default::default(),
        number: 1,
        leader_time: None,
    });
    let local = |query| Work::LocalRead {
        id: LocalReadId(1),
        query,
    };
    for work in [
        direct,
        local(LocalQuery::Request(body)),
        local(LocalQuery::Metrics),
    ] {
        applier.handle(work, &mut |_, _| ()).unwrap();
    }
    assert_eq!(counted(&applier, "Export"), [2, 0, 2, 0, 0, 0]);
}

#[test]
fn a_failed_call_names_its_method_and_key_on_the_replier() {
    let mut applier = safe();
    let too_large = Request::Export(applier.settings().reply_max);
    let unknown = Bytes::from_static(&[9]);
    for (body, name, failure) in [
        (encode(&too_large), "Export", CallFailure::ReplyTooLarge),
        (encode(&Request::Peek), "Peek", CallFailure::Panicked),
        (unknown.clone(), MethodTable::UNKNOWN, CallFailure::Refused),
    ] {
        log(&mut applier, 1, body).unwrap();
        log(&mut applier, 1, encode(&Request::Open(true))).unwrap();

        let call = applier.take_failed_call().unwrap();
        assert_eq!(applier.methods()[call.method()].name(), name);
        assert_eq!(call.failure(), Some(failure));
        assert_eq!(call.key().to_string(), "77");
        let panics = u64::from(failure == CallFailure::Panicked);
        assert_eq!(counted(&applier, name), [1, 1, 1, 1, panics, 0]);
    }

    log(&mut applier, 2, unknown).unwrap();
    assert_eq!(applier.take_failed_call(), None);
}

#[test]
fn the_halting_message_names_the_method_and_key_but_no_argument() {
    let body = encode(&Request::Break("secret".into()));
    let message = log(&mut safe(), 1, body).unwrap_err().to_string();
    assert!(message.contains("method `Break`, key 77"), "{message}");
    assert!(!message.contains("secret"), "{message}");
}

/// Swaps the bytes of its two methods in version 2, as a migration may.
struct Renumbered(u32);

impl StateMachine for Renumbered {
    const VERSION: u32 = 2;

    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, _: &mut Reply) {}

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }

    fn set_active_version(&mut self, active: &Descriptor) {
        self.0 = active.version();
    }

    fn upgrade(&mut self, to: &Descriptor, _: &mut Context<'_>) -> Result<(), BoxError> {
        self.0 = to.version();
        Ok(())
    }

    fn methods(&self) -> MethodTable {
        if self.0 == 1 {
            MethodTable::by_first_byte(&[(b'a', "kept"), (b'b', "old")])
        } else {
            MethodTable::by_first_byte(&[(b'a', "new"), (b'b', "kept")])
        }
    }
}

#[test]
fn methods_follow_the_active_version_and_keep_their_counters() {
    let mut group = Group::new();
    group.nodes = vec![Applier::new(Renumbered(0), config(1))];
    group.found();
    group.execute(1, None, "a");
    group.execute(1, None, "b");

    let mut restored = Applier::new(Renumbered(0), config(1));
    restored
        .restore(&mut &group.nodes[0].snapshot()[..])
        .unwrap();
    assert_eq!(restored.calls.name_of(b"b"), "old");

    let settings = group.nodes[0].settings().with_service_version(2).emit();
    group.apply((Entry::settings(settings.len(), group.time), settings));
    group.execute(1, None, "a");
    group.execute(1, None, "b");
    // A read on a view from before the switch finishes only now.
    let applier = &mut group.nodes[0];
    applier.calls.count_read_at(3, b"b", 0, &Reply::new(0));

    let calls = ["kept", "old", "new"].map(|name| counted(applier, name)[0]);
    assert_eq!(calls, [2, 2, 1]);
}
