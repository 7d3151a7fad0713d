//! Versions of a service whose messages gain a field.

use std::marker::PhantomData;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::*;
use crate::Format;
use crate::service::{
    Class, Context, Effects, IntoStateMachine, Machine, Message, QueryContext, Reply, Service,
    Since, encode_request,
};

/// Replies with its request.
#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
struct Echo<T, const VERSION: u32>(PhantomData<fn(T)>);

impl<T: Message, const VERSION: u32> Service for Echo<T, VERSION> {
    type Request = T;
    type Reply = T;
    type Event = ();
    const VERSION: u32 = VERSION;

    fn classify(_: &T) -> Class {
        Class::Write
    }

    fn apply(&mut self, request: T, _: &mut Context<'_>) -> T {
        request
    }

    fn query(&self, request: T, _: &QueryContext) -> T {
        request
    }
}

macro_rules! order {
    ($name:ident { $($fields:tt)* }) => {
        #[derive(Serialize, Deserialize)]
        struct $name { price: u8, $($fields)* }
    };
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
enum Kind {
    #[default]
    Limit,
    Market,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
enum MoreKinds {
    #[default]
    Limit,
    Market,
    Iceberg,
}

order!(First {});
order!(Second {
    #[serde(default, with = "Since::<2>")]
    kind: Kind
});
order!(Third {
    #[serde(default, with = "Since::<2>")]
    kind: MoreKinds,
    #[serde(default, with = "Since::<3>")]
    fee: u8,
});
order!(Unmarked {
    #[serde(default)]
    kind: Kind
});
order!(Remarked {
    #[serde(default, with = "Since::<3>")]
    kind: Kind
});
order!(Backdated {
    #[serde(default, with = "Since::<2>")]
    kind: Kind,
    #[serde(default, with = "Since::<2>")]
    fee: u8,
});
order!(Required {
    #[serde(with = "Since::<2>")]
    kind: Kind
});

fn versions<T: Message, const VERSION: u32>() -> Result<Versions, String> {
    Versions::of::<Echo<T, VERSION>>("echo")
}

fn active<T: Message, const VERSION: u32>() -> Descriptor {
    Descriptor::clone(versions::<T, VERSION>().unwrap().own())
}

#[track_caller]
fn assert_refused<T: Message, const VERSION: u32>(active: &Descriptor, text: &str) {
    let checked =
        versions::<T, VERSION>().and_then(|it| it.check(active).map_err(|it| it.to_string()));
    let why = checked.unwrap_err();
    assert!(why.contains(text), "{why}");
}

#[test]
fn a_new_field_needs_the_mark_of_a_later_version_and_keeps_it() {
    let (first, second) = (&active::<First, 1>(), &active::<Second, 2>());
    assert_eq!(versions::<Second, 2>().unwrap().check(first), Ok(()));
    assert_eq!(versions::<Third, 3>().unwrap().check(first), Ok(()));
    assert_eq!(versions::<Third, 3>().unwrap().check(second), Ok(()));

    assert_refused::<Unmarked, 2>(first, r#"with = "hovercraft::Since::<2>""#);
    assert_refused::<Second, 1>(first, "`Second::kind` is marked with `Since::<2>`");
    assert_refused::<Required, 2>(first, "`Required::kind` has `Since`, but no default");
    assert_refused::<Second, 3>(&active::<First, 2>(), "its mark names version 2");
    assert_refused::<Backdated, 3>(
        second,
        "`Backdated::fee` is new, but its mark names version 2",
    );
    assert_refused::<Remarked, 3>(second, "`Since::<2>` has become `Since::<3>`");
    assert_refused::<Unmarked, 3>(second, "`Since::<2>` has become no mark");
    assert_refused::<First, 3>(second, "the field `First::kind` is gone");
}

#[test]
fn a_mark_must_be_on_a_named_field() {
    #[derive(Serialize, Deserialize)]
    struct Fee(#[serde(with = "Since::<2>")] u8);
    assert_refused::<Vec<Fee>, 2>(
        &active::<First, 1>(),
        "`Fee` has `Since` on something other",
    );
}

#[test]
fn clients_of_other_versions_fit_unless_they_are_from_release_0_1() {
    let (first, third) = (&active::<First, 1>(), &active::<Third, 3>());
    assert_eq!(first.client_hello().fit_of_session(third), Fit::Covered);
    assert_eq!(third.client_hello().fit_of_session(first), Fit::Ahead);

    let old = ClientHello::of_release_0_1(first);
    assert_eq!(old.fit_of_session(first), Fit::Covered);
    assert!(
        matches!(old.fit(third), Fit::Foreign(why) if why.contains("0.1") && why.contains("::fee"))
    );

    // A node of release 0.1 would come to this verdict.
    let in_format_1 = &first.with_format(Format::FIRST);
    assert!(matches!(
        third.client_hello().fit_of_session(in_format_1),
        Fit::Foreign(_)
    ));
    assert_eq!(
        first.client_hello().fit_of_session(in_format_1),
        Fit::Covered
    );
    assert!(!ClientHello::is_of(
        first.client_hello().fingerprint(),
        in_format_1
    ));
    assert!(ClientHello::is_of(
        first.client_hello().fingerprint(),
        first
    ));
}

/// Returns the reply, or `None` for a refusal.
fn execute<T: Message, const VERSION: u32>(
    active: &Descriptor,
    request: &Bytes,
) -> Option<Vec<u8>> {
    let mut machine: Box<dyn Machine> = Echo::<T, VERSION>(PhantomData).into_state_machine().into();
    machine.set_active_version(active);
    let mut reply = Reply::new(100);
    let at = QueryContext::at(1).with_version(active.version());
    machine.apply(
        request,
        &mut Context::new(at, &mut Effects::default()),
        &mut reply,
    );
    (!reply.refused()).then(|| reply.as_bytes().to_vec())
}

#[test]
fn old_and_new_builds_give_the_same_replies_until_the_switch() {
    let second = &active::<Second, 2>();
    for (kind, fee, is_known) in [
        (MoreKinds::Limit, 0, true),
        (MoreKinds::Market, 0, true),
        (MoreKinds::Iceberg, 0, false),
        (MoreKinds::Limit, 1, false),
    ] {
        let request = &encode_request(&Third {
            price: 7,
            kind,
            fee,
        })
        .unwrap();
        let reply = execute::<Third, 3>(second, request);
        assert_eq!(reply, is_known.then(|| vec![7, 0, 2, 1, kind as u8]));
        assert_eq!(reply, execute::<Second, 2>(second, request));

        let after_switch = execute::<Third, 3>(&active::<Third, 3>(), request);
        assert_eq!(
            after_switch,
            Some(vec![7, 0, 2, 1, kind as u8, 0, 3, 1, fee])
        );
    }
}

#[test]
fn a_client_without_events_takes_none_for_a_unit() {
    let event = Bytes::from_static(&[0, 2, 0]);
    assert!(<Echo<First, 1> as crate::service::Interface>::decode_event(event).is_err());
}
