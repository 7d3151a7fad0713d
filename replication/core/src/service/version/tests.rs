//! Tests several versions of one service, without a cluster.

use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use serde::{Deserialize, Serialize};

use super::*;
use crate::service::{
    Class, Context, Effects, IntoStateMachine, Machine, Parallel, ParallelService, QueryContext,
    Reply, Service, decode, encode, with_key,
};

/// Declares a version of a counter, whose first request reads and whose others add.
macro_rules! counter {
    (
        $name:ident $version:literal { $($fields:tt)* }
        $request:ident { $($write:ident),* } $reply:ty,
        $($more:item)*
    ) => {
        #[derive(Default, Serialize, Deserialize)]
        struct $name { $($fields)* }

        #[derive(Serialize, Deserialize)]
        enum $request { Get, $($write(u8)),* }

        impl Service for $name {
            type Request = $request;
            type Reply = $reply;
            type Event = ();

            const VERSION: u32 = $version;

            fn classify(request: &$request) -> Class {
                if matches!(request, $request::Get) { Class::Read } else { Class::Write }
            }

            fn apply(&mut self, request: $request, _: &mut Context<'_>) -> $reply {
                if let $($request::$write(amount))|* = request {
                    self.add(amount);
                }
                self.get()
            }

            fn query(&self, _: $request, _: &QueryContext) -> $reply {
                self.get()
            }

            $($more)*
        }

        impl ParallelService for $name {
            const PARTITIONS: usize = 2;

            fn cost(_: &$request) -> Duration {
                Duration::ZERO
            }
        }
    };
}

trait Counter<R> {
    fn add(&mut self, amount: u8);
    fn get(&self) -> R;
}

counter!(V1 1 { sum: u32 } Request1 { Add } u32,);
counter!(V2 2 { sum: u32, #[serde(default)] writes: u32 } Request2 { Add, Bump } u32,);
counter!(Forgetful 1 { sum: u32 } RequestF { Add, Bump } u32,);
counter!(V3 3 { text: String } Request3 { Append, Add } String,
    fn migration() -> Option<Migration<Self>> {
        Some(Migration::new(V2::default, |old| Self {
            text: format!("{} in {}", old.sum, old.writes),
        }))
    }
);
counter!(V4 4 { text: String } Request4 { Append, Add } String,);

impl Counter<u32> for V1 {
    fn add(&mut self, amount: u8) {
        self.sum += u32::from(amount);
    }
    fn get(&self) -> u32 {
        self.sum
    }
}

impl Counter<u32> for Forgetful {
    fn add(&mut self, _: u8) {}
    fn get(&self) -> u32 {
        self.sum
    }
}

impl Counter<u32> for V2 {
    fn add(&mut self, amount: u8) {
        self.sum += u32::from(amount);
        self.writes += 1;
    }
    fn get(&self) -> u32 {
        self.sum
    }
}

impl Counter<String> for V3 {
    fn add(&mut self, amount: u8) {
        self.text.push(amount.into());
    }
    fn get(&self) -> String {
        self.text.clone()
    }
}

impl Counter<String> for V4 {
    fn add(&mut self, _: u8) {}
    fn get(&self) -> String {
        self.text.clone()
    }
}

fn machine<S: Service + Default>() -> Box<dyn Machine> {
    S::default().into_state_machine().into()
}

fn versions<S: Service + Default>() -> Versions {
    machine::<S>().versions("counter").unwrap()
}

fn descriptor<S: Service + Default>() -> Descriptor {
    Descriptor::clone(versions::<S>().own())
}

/// Returns `S` in its initial state, with `Active` as the active version.
fn running<S: Service + Default, Active: Service + Default>() -> Box<dyn Machine> {
    let mut machine = machine::<S>();
    assert_eq!(versions::<S>().check(&descriptor::<Active>()), Ok(()));
    machine.set_active_version(&descriptor::<Active>());
    machine
}

fn apply(machine: &mut Box<dyn Machine>, request: Bytes) -> Reply {
    let mut reply = Reply::new(1000);
    machine.apply(
        &request,
        &mut Context::new(QueryContext::at(1), &mut Effects::default()),
        &mut reply,
    );
    reply
}

fn snapshot(machine: &dyn Machine) -> Vec<u8> {
    let mut to = Vec::new();
    machine.view().write(&mut to).unwrap();
    to
}

#[test]
fn a_build_is_compatible_with_the_versions_that_it_extends_or_contains() {
    let fits =
        |binary: Versions, active: Descriptor| binary.check(&active).map_err(|why| why.to_string());
    for active in [
        descriptor::<V1>(),
        descriptor::<V2>(),
        descriptor::<V3>(),
        Descriptor::default(),
    ] {
        assert_eq!(fits(versions::<V3>(), active), Ok(()));
    }
    assert_eq!(fits(versions::<V4>(), descriptor::<V3>()), Ok(()));

    for (refused, expected) in [
        (
            fits(versions::<V1>(), descriptor::<V2>()),
            "has only version 1",
        ),
        (
            fits(versions::<V4>(), descriptor::<V2>()),
            "`Request4::Add` was variant 1 and is now variant 2",
        ),
        (
            fits(versions::<Forgetful>(), descriptor::<V1>()),
            "`RequestF::Bump` is new. A changed schema needs a higher",
        ),
        (
            fits(versions::<V1>().with_version(2), descriptor::<Forgetful>()),
            "`Request1::Bump` is gone",
        ),
        (
            fits(versions::<V1>(), Descriptor::bytewise("queue", 1)),
            "runs the service `queue`",
        ),
        (
            fits(versions::<V2>(), Descriptor::bytewise("counter", 1)),
            "of different kinds",
        ),
        (
            fits(versions::<Parallel<V2>>(), descriptor::<V1>()),
            "with 0 partitions",
        ),
    ] {
        assert!(
            refused.as_ref().is_err_and(|why| why.contains(expected)),
            "{refused:?}"
        );
    }
}

#[test]
fn a_change_needs_the_migration_that_the_cluster_has_run() {
    let to = descriptor::<V3>();
    let dropped = Incompatibility::Migration { from: 2, to: 3 };
    assert_eq!(
        [1, 2, 3].map(|from| versions::<V3>().check_change(from, &to)),
        [Ok(()), Ok(()), Ok(())]
    );
    assert_eq!(
        [0, 2, 3].map(|from| versions::<V4>().check_change(from, &to)),
        [Ok(()), Err(dropped.clone()), Ok(())]
    );
    assert_eq!(
        versions::<V3>().check_change(2, &descriptor::<V4>().with_version(3)),
        Err(dropped)
    );
    assert_eq!(
        versions::<V3>().check_change(1, &descriptor::<V2>()),
        Ok(())
    );
}

#[test]
fn a_new_field_after_one_that_accepts_no_synthetic_value_is_a_doubt() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(try_from = "u32")]
    struct Picky(u32);
    impl TryFrom<u32> for Picky {
        type Error = &'static str;
        fn try_from(number: u32) -> Result<Self, Self::Error> {
            (number == 123_456)
                .then_some(Self(number))
                .ok_or("another number")
        }
    }
    counter!(Doubtful 2 { sum: Picky, writes: u32 } RequestD { Add } u32,);
    impl Counter<u32> for Doubtful {
        fn add(&mut self, _: u8) {}
        fn get(&self) -> u32 {
            self.writes
        }
    }
    assert!(
        descriptor::<Doubtful>()
            .default_warning(&descriptor::<V1>())
            .is_some_and(|doubt| doubt.contains("Doubtful::writes"))
    );
    assert_eq!(
        descriptor::<V2>().default_warning(&descriptor::<V1>()),
        None
    );
}

#[test]
fn until_the_change_all_builds_give_the_same_replies_refusals_and_snapshots() {
    let mut all = [
        running::<V1, V1>(),
        running::<V2, V1>(),
        running::<V3, V1>(),
    ];
    let requests = [
        encode(&Request2::Add(5)),
        encode(&Request2::Bump(1)),
        with_key(&encode(&Request1::Add(1)), "k"),
    ];

    for (request, is_refused) in requests.into_iter().zip([false, true, false]) {
        let replies = all
            .each_mut()
            .map(|machine| apply(machine, request.clone()));
        assert!(replies.iter().all(
            |reply| (reply.as_bytes(), reply.refused()) == (replies[0].as_bytes(), is_refused)
        ));
    }

    let written = snapshot(&*all[0]);
    for machine in &mut all {
        assert_eq!(snapshot(&**machine), written);
        machine.restore_from(&mut &written[..]).unwrap();
        assert_eq!(
            decode(apply(machine, encode(&Request1::Add(1))).as_bytes()),
            Ok(7u32)
        );
    }
}

#[test]
fn new_fields_have_their_defaults_after_the_change_wherever_a_replica_began() {
    let mut early = running::<V2, V1>();
    let mut late = running::<V2, V1>();
    apply(&mut early, encode(&Request1::Add(5)));
    late.restore_from(&mut &snapshot(&*early)[..]).unwrap();

    for machine in [&mut early, &mut late] {
        machine
            .upgrade(
                &descriptor::<V2>(),
                &mut Context::new(QueryContext::at(1), &mut Effects::default()),
            )
            .unwrap();
        assert!(!apply(machine, encode(&Request2::Bump(1))).refused());
        assert_eq!(snapshot(&**machine), [0, 6, 1]);
    }
}

#[test]
fn a_migration_gets_the_state_of_the_previous_service_and_keeps_idempotency_keys() {
    let mut machine = running::<V3, V1>();
    let keyed = with_key(&encode(&Request1::Add(b'!')), "k");
    apply(&mut machine, keyed.clone());
    assert_eq!((machine.classifier())(1, &[0]), Class::Read);

    machine
        .upgrade(
            &descriptor::<V3>(),
            &mut Context::new(QueryContext::at(1), &mut Effects::default()),
        )
        .unwrap();
    // The same bytes are `Append` now.
    for repetition in [keyed, with_key(&encode(&Request3::Add(b'!')), "k")] {
        let repeated = apply(&mut machine, repetition);
        assert!(
            repeated.failed()
                && repeated
                    .as_bytes()
                    .starts_with(b"executed before an upgrade")
        );
    }

    let mut next = running::<V4, V3>();
    next.restore_from(&mut &snapshot(&*machine)[..]).unwrap();
    assert_eq!(
        decode(apply(&mut next, encode(&Request4::Add(0))).as_bytes()),
        Ok("33 in 0".to_owned())
    );
}

#[test]
fn workers_get_no_request_that_the_active_version_does_not_know() {
    let mut machine = running::<Parallel<V2>, Parallel<V1>>();
    let bump = encode(&Request2::Bump(1));
    assert!(versions::<Parallel<V2>>().warnings().is_empty());
    machine.restore_from(&mut &snapshot(&*machine)[..]).unwrap();

    let partitions = machine.partitions().unwrap();
    assert!(
        partitions.needed_by_request(&bump).is_none()
            && partitions
                .needed_by_request(&encode(&Request2::Add(1)))
                .is_some()
    );

    machine
        .upgrade(
            &descriptor::<Parallel<V2>>(),
            &mut Context::new(QueryContext::at(1), &mut Effects::default()),
        )
        .unwrap();
    assert!(
        machine
            .partitions()
            .unwrap()
            .needed_by_request(&bump)
            .is_some()
    );
}

#[test]
fn a_client_is_compatible_by_its_types_and_the_name_that_it_states() {
    let [old, new] = [ClientHello::of::<V1>(), ClientHello::of::<V2>()].map(Result::unwrap);
    let v1 = descriptor::<V1>();
    let v2 = descriptor::<V2>();
    let raw = Descriptor::bytewise("counter", 1);
    assert_eq!(
        [old.fit(&v2), new.fit(&v1), new.fit(&v2)],
        [Fit::Covered, Fit::Ahead, Fit::Covered]
    );
    assert_eq!(
        [
            ClientHello::default().fit(&v1),
            old.clone().named("counter").fit(&raw)
        ],
        [Fit::Covered, Fit::Covered]
    );
    for foreign in [
        old.fit(&descriptor::<V3>()),
        old.clone().named("queue").fit(&v1),
        old.fit(&raw),
    ] {
        assert!(matches!(foreign, Fit::Foreign(_)));
    }
    for client in [new.clone(), new.named("counter")] {
        assert!(
            ClientHello::is_of(client.fingerprint(), &v2)
                && !ClientHello::is_of(client.fingerprint(), &v1)
        );
    }
}

proptest! {
    #[test]
    fn damaged_descriptors_and_client_hellos_are_safe(at: prop::sample::Index, byte in 0..12u8) {
        let descriptor = descriptor::<V2>();
        let mut of_service = Vec::from(descriptor.emit());
        let mut of_client = Vec::from(descriptor.client_hello().emit());
        prop_assert_eq!(Descriptor::parse(&of_service), Some(descriptor.clone()));
        *at.get_mut(&mut of_service) = byte;
        *at.get_mut(&mut of_client) = byte;
        if let Some(damaged) = Descriptor::parse(&of_service) {
            let _ = (versions::<V2>().check(&damaged), damaged.to_string());
        }
        let _ = ClientHello::parse(&of_client).map(|damaged| damaged.fit(&descriptor));
    }
}

#[test]
fn a_node_with_another_engine_is_incompatible_and_the_error_names_both() {
    let on = |engine| Versions::bytewise("redis", 1).with_engine(engine);
    let active = Descriptor::parse(&on("Redis 7.0").own().emit()).unwrap();
    assert_eq!(on("Redis 7.0").check(&active), Ok(()));
    let error = on("Redis 8.8").check(&active).unwrap_err().to_string();
    assert!(
        error.contains("Redis 7.0") && error.contains("Redis 8.8"),
        "{error}"
    );
}

#[test]
fn an_engine_that_was_recorded_without_an_architecture_ran_on_x86_64() {
    let on = |engine| Versions::bytewise("redis", 1).with_engine(engine);
    let accepts = |own, recorded| on(own).check(on(recorded).own()).is_ok();

    assert!(accepts("Redis 7.0 for x86_64", "Redis 7.0"));
    assert!(!accepts("Redis 7.0 for aarch64", "Redis 7.0"));
    assert!(!accepts("Redis 8.8 for x86_64", "Redis 7.0"));
    assert!(!accepts("Redis 7.0 for x86_64", "Redis 7.0 for aarch64"));
    assert!(!accepts("Redis 7.0 for aarch64", "Redis 7.0 for x86_64"));
}

#[test]
fn a_later_format_survives_the_encoding_and_the_first_one_takes_no_bytes() {
    use crate::Format;

    let first = Descriptor::bytewise("book", 1)
        .with_engine("Redis 7.0")
        .with_format(Format::FIRST);
    let last = first.with_format(Format::new(64).unwrap());
    assert_eq!(
        [&first, &last].map(|one| Descriptor::parse(&one.emit())),
        [Some(first.clone()), Some(last.clone())]
    );
    assert_eq!(first.emit(), b"\x04book\x01\0\0\0Redis 7.0"[..]);
    for number in [0, 1, 65] {
        assert_eq!(
            Descriptor::parse(&[b"\x04book\x01\0\0\0\xff", &[number][..]].concat()),
            None
        );
    }
}
