//! Which changes to derived types are accepted, and how old values are converted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Sku, Uuid};
use crate::service::schema::{
    Mapping, NewVariants, Rules, Schema, compare, decode_older, encode_older,
    uses_only_old_variants,
};
use crate::service::{Encoding, Message, encode};

fn change<Old: Message, New: Message>(rules: Rules) -> Result<Mapping, String> {
    compare(
        &Schema::of::<Old>().unwrap(),
        &Schema::of::<New>().unwrap(),
        rules,
    )
    .map_err(|mismatch| mismatch.to_string())
}

/// Declares types in their own module, so that two versions can use the same names.
macro_rules! version {
    ($module:ident { $($item:item)* }) => {
        mod $module {
            #[allow(unused_imports)]
            use super::*;
            $(#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)] $item)*
        }
    };
}

version!(v1 {
    pub(super) struct Queue {
        pub(super) jobs: BTreeMap<Uuid, Job>,
        pub(super) last: Option<(u8, Job)>,
    }
    pub(super) struct Job { pub(super) code: Sku, pub(super) state: State }
    pub(super) enum State { Waiting, Taken { by: u64 }, Split(u8, Vec<Job>) }
});

version!(v2 {
    pub(super) struct Queue {
        #[serde(default = "seven")]
        pub(super) served: u64,
        pub(super) jobs: BTreeMap<Uuid, Task>,
        #[serde(alias = "last")]
        pub(super) newest: Option<(u8, Task)>,
    }
    pub(super) struct Task {
        pub(super) code: Sku,
        pub(super) state: State,
        #[serde(default)] pub(super) tries: u32,
    }
    pub(super) enum State {
        Waiting,
        Taken { by: Worker, note: Option<String> },
        Split(u8, Vec<Task>),
        Failed,
    }
    pub(super) struct Worker(pub(super) u64);
});

fn seven() -> u64 {
    7
}

fn old_queue() -> v1::Queue {
    let job = |state| v1::Job {
        code: Sku("SKU-1".into()),
        state,
    };
    let split = job(v1::State::Split(
        2,
        vec![job(v1::State::Waiting), job(v1::State::Taken { by: 300 })],
    ));
    v1::Queue {
        jobs: [(Uuid([1; 16]), split)].into(),
        last: Some((5, job(v1::State::Waiting))),
    }
}

fn new_queue(served: u64, tries: u32, note: Option<&str>) -> v2::Queue {
    let task = |state| v2::Task {
        code: Sku("SKU-1".into()),
        state,
        tries,
    };
    let taken = v2::State::Taken {
        by: v2::Worker(300),
        note: note.map(str::to_owned),
    };
    let split = task(v2::State::Split(
        2,
        vec![task(v2::State::Waiting), task(taken)],
    ));
    v2::Queue {
        served,
        jobs: [(Uuid([1; 16]), split)].into(),
        newest: Some((5, task(v2::State::Waiting))),
    }
}

#[test]
fn new_fields_at_any_depth_get_their_defaults_and_are_not_written() {
    let mapping = change::<v1::Queue, v2::Queue>(Rules::State).unwrap();
    let old = encode(&old_queue());
    assert_eq!(decode_older(&old, &mapping), Ok(new_queue(7, 0, None)));

    let written = encode_older(
        &new_queue(9, 3, Some("late")),
        &mapping,
        NewVariants::Refused,
        Encoding::VERBATIM,
    );
    assert_eq!(written.unwrap(), old);

    assert!(decode_older::<v2::Queue>(&old[..old.len() - 1], &mapping).is_err());
    assert!(decode_older::<v2::Queue>(&[&old[..], &[0]].concat(), &mapping).is_err());
}

#[test]
fn a_new_variant_cannot_be_written_for_the_old_build() {
    let mapping = change::<v1::Queue, v2::Queue>(Rules::State).unwrap();
    let mut queue = new_queue(7, 0, None);
    queue.newest.as_mut().unwrap().1.state = v2::State::Failed;

    let refused = encode_older(&queue, &mapping, NewVariants::Refused, Encoding::VERBATIM);
    assert_eq!(
        refused.unwrap_err().to_string(),
        "it contains the new variant `State::Failed`"
    );

    let kept = encode_older(&queue, &mapping, NewVariants::Kept, Encoding::VERBATIM).unwrap();
    assert_eq!(decode_older(&kept, &mapping), Ok(queue));
}

#[test]
fn each_incompatible_change_is_named_with_its_remedy() {
    version!(old { pub(super) enum Request { Add { name: String, count: u32 }, Take, Drop(u64) } });
    macro_rules! refused {
        ($rules:ident, { $($variants:tt)* }, $expected:literal) => {{
            #[derive(Serialize, Deserialize)]
            enum Request { $($variants)* }
            let error = change::<old::Request, Request>(Rules::$rules).unwrap_err();
            assert!(error.starts_with($expected), "{error}");
        }};
    }
    refused!(Message, { Add { name: String, count: u32 }, Take, Peek, Drop(u64) },
        "`Request::Drop` was variant 2 and is now variant 3; mark new methods with `#[since(…)]`, \
         and append other new variants at the end");
    refused!(Message, { Add { name: String, count: u32 }, Pop, Drop(u64) },
        "the variant `Request::Take` is gone");
    refused!(Message, { Add { name: String, count: u64 }, Take, Drop(u64) },
        "in `Request::Add::count`, `u32` has become `u64`");
    refused!(Message, { Add { name: String, count: u32 }, Take(u8), Drop(u64) },
        "in `Request::Take`, `()` has become `u8`");
    refused!(Message,
        { Add { name: String, count: u32, #[serde(default)] at: u8 }, Take, Drop(u64) },
        "the field `Request::Add::at` is new; mark it with the version that adds it");
    refused!(State, { Add { name: String, count: u32, at: u8 }, Take, Drop(u64) },
        "the new field `Request::Add::at` has no default");
    refused!(State, { Add { count: u32, name: String }, Take, Drop(u64) },
        "the field `Request::Add::count` has moved");
    refused!(State, { Add { name: String }, Take, Drop(u64) },
        "the field `Request::Add::count` is gone");
    refused!(State, { Add { name: String, count: u32 }, Take, Drop(Option<u64>) },
        "in `Request::Drop`, `u64` has become `Option<u64>`");
}

#[test]
fn a_newtype_may_get_another_name_but_not_the_place_of_another() {
    version!(ids {
        pub(super) struct User(u64);
        pub(super) struct Order(u64);
        pub(super) struct Customer(u64);
    });
    use ids::{Customer, Order, User};
    assert!(change::<(User, Order), (Customer, Order)>(Rules::Message).is_ok());
    assert_eq!(
        change::<(User, Order), (Order, User)>(Rules::Message).unwrap_err(),
        "`User` has become `Order`"
    );
}

#[test]
fn elements_may_get_names_and_a_unit_variant_of_the_state_fields() {
    version!(old { pub(super) enum State { Waiting, Taken(u8, u8) } });
    version!(new {
        pub(super) enum State { Waiting { #[serde(default)] since: u8 }, Taken { by: u8, at: u8 } }
    });
    let mapping = change::<[old::State; 2], [new::State; 2]>(Rules::State).unwrap();
    let bytes = encode(&[old::State::Waiting, old::State::Taken(1, 2)]);
    let new = [
        new::State::Waiting { since: 0 },
        new::State::Taken { by: 1, at: 2 },
    ];
    assert_eq!(
        encode_older(&new, &mapping, NewVariants::Refused, Encoding::VERBATIM).unwrap(),
        bytes
    );
    assert_eq!(decode_older(&bytes, &mapping), Ok(new));
    assert!(change::<old::State, new::State>(Rules::Message).is_err());
}

#[test]
fn a_service_without_events_may_begin_to_have_some() {
    let introduced = change::<(), v1::State>(Rules::Event).unwrap();
    assert!(introduced.added().is_some());
    let dropped = change::<v1::State, ()>(Rules::Event).unwrap();
    assert!(dropped.removed().is_some());
    assert!(change::<(), v1::State>(Rules::Message).is_err());
}

#[test]
fn a_new_variant_counts_even_if_a_repeated_key_replaces_it() {
    version!(old { pub(super) enum Level { Low } });
    version!(new { pub(super) enum Level { Low, High } });
    let mapping =
        change::<BTreeMap<u8, old::Level>, BTreeMap<u8, new::Level>>(Rules::Message).unwrap();
    let is_old = |bytes: &[u8]| {
        uses_only_old_variants::<BTreeMap<u8, new::Level>>(
            bytes,
            crate::service::codec::Trailer::EMPTY,
            &mapping,
        )
    };
    assert!(is_old(&[2, 7, 0, 7, 0]) && !is_old(&[2, 7, 1, 7, 0]));
}

#[test]
fn collections_with_one_encoding_are_the_same() {
    use std::collections::{BTreeSet, HashMap, VecDeque};
    let mapping = change::<
        (Vec<u8>, HashMap<u8, Vec<u8>>),
        (VecDeque<u8>, BTreeMap<u8, BTreeSet<u8>>),
    >(Rules::Message);
    assert!(mapping.is_ok_and(|mapping| mapping.added().is_none() && mapping.removed().is_none()));
}
