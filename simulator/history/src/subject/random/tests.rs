use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU8;

use rand::SeedableRng;
use serde::{Deserialize, Serialize};

use super::*;
use crate::subject::{Keys, Value};

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
enum Order {
    Place {
        price: i64,
        owner: Option<String>,
        tags: Vec<char>,
    },
    Cancel(NonZeroU8),
    Both(Box<Self>, Box<Self>),
    Clear,
}

fn kind(order: &Order) -> u8 {
    match order {
        Order::Place { .. } => 0,
        Order::Cancel(_) => 1,
        Order::Both(..) => 2,
        Order::Clear => 3,
    }
}

#[test]
fn every_variant_is_generated_and_survives_the_encoding() {
    let rng = &mut SmallRng::seed_from_u64(1);
    let mut kinds = BTreeSet::new();
    for _ in 0..200 {
        let order: Order = generate(rng, Hints::default()).unwrap();
        kinds.insert(kind(&order));
        assert_eq!(
            hovercraft_core::service::decode(&hovercraft_core::service::encode(&order)),
            Ok(order)
        );
    }
    assert_eq!(kinds.len(), 4);
}

#[test]
fn maps_tuples_and_numbers_are_generated() {
    let rng = &mut SmallRng::seed_from_u64(1);
    let drawn: Vec<BTreeMap<(u8, bool), f64>> = (0..20)
        .map(|_| generate(rng, Hints::default()).unwrap())
        .collect();
    assert!(drawn.iter().any(|map| map.len() > 1));
}

#[test]
fn key_numbers_go_only_where_a_name_suggests_one() {
    #[derive(Deserialize)]
    enum Request {
        AddTenant {
            id: u64,
            jobs_per_user: u64,
            amount: u64,
            label: String,
        },
    }

    let keys = [NamedKey::new("alice", false)];
    let hints = Hints {
        keys: &keys,
        ..Hints::default()
    };
    let rng = &mut SmallRng::seed_from_u64(1);
    let mut ids = BTreeSet::new();
    let mut labels = BTreeSet::new();
    for _ in 0..100 {
        let Request::AddTenant {
            id,
            jobs_per_user,
            amount,
            label,
        } = generate::<Request>(rng, hints).unwrap();
        assert!(jobs_per_user < 100 && amount < 100);
        ids.insert(id);
        labels.insert(label);
    }
    assert!(ids.contains(&keys[0].number()) && ids.len() > 1, "{ids:?}");
    assert!(labels.contains("alice") && labels.len() > 1, "{labels:?}");
}

#[test]
fn a_type_without_values_is_an_error() {
    #[derive(Debug, Deserialize)]
    enum Never {}

    let error = generate::<Never>(&mut SmallRng::seed_from_u64(1), Hints::default()).unwrap_err();
    assert!(error.contains("no values"), "{error}");
}

/// A string that contains `MARK`.
#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
struct Marked<const MARK: char>(String);

impl<const MARK: char> TryFrom<String> for Marked<MARK> {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.contains(MARK).then_some(Self(text)).ok_or("no mark")
    }
}

#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
struct Price(f64);

impl TryFrom<String> for Price {
    type Error = std::num::ParseFloatError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse().map(Self)
    }
}

fn generate_many<T: DeserializeOwned>(hints: Hints<'_>) -> Vec<T> {
    let rng = &mut SmallRng::seed_from_u64(1);
    (0..300).map(|_| generate(rng, hints).unwrap()).collect()
}

#[test]
fn a_variant_with_validating_types_is_as_frequent_as_any_other() {
    #[derive(Deserialize)]
    enum Kind {
        Market,
        Limit(Price),
        Open {
            mail: Marked<'@'>,
            floor: Option<Price>,
            steps: Vec<Price>,
        },
    }

    let (mut limits, mut floors, mut full_lists) = (Vec::new(), 0, 0);
    for kind in generate_many(Hints::default()) {
        match kind {
            Kind::Market => {}
            Kind::Limit(Price(price)) => limits.push(price),
            Kind::Open { mail, floor, steps } => {
                assert_eq!(mail.0, "a@example.org");
                floors += usize::from(floor.is_some());
                full_lists += usize::from(steps.len() == COLLECTION_LEN_MAX);
            }
        }
    }
    assert!((80..120).contains(&limits.len()), "{}", limits.len());
    assert!(floors > 35 && full_lists > 15, "{floors}, {full_lists}");
    assert!([-1.0, 0.0, 0.01].iter().all(|it| limits.contains(it)));
    assert!(limits.iter().all(|price| *price <= 100.0), "{limits:?}");
}

#[test]
fn a_rule_about_several_fields_is_met() {
    #[derive(Deserialize)]
    #[serde(try_from = "(u16, Price, Price)")]
    struct Range(u16);

    impl TryFrom<(u16, Price, Price)> for Range {
        type Error = &'static str;

        fn try_from((year, low, high): (u16, Price, Price)) -> Result<Self, Self::Error> {
            let is_valid = (1900..2100).contains(&year) && low.0 < high.0;
            is_valid.then_some(Self(year)).ok_or("invalid")
        }
    }

    let ranges: Vec<Range> = generate_many(Hints::default());
    assert!(ranges.iter().all(|range| range.0 == 2001));
}

#[test]
fn a_type_that_rejects_everything_blocks_only_its_variant() {
    let values: Vec<Option<Marked<'%'>>> = generate_many(Hints::default());
    assert!(values.iter().all(Option::is_none));

    let rng = &mut SmallRng::seed_from_u64(1);
    let error = generate::<Marked<'%'>>(rng, Hints::default()).unwrap_err();
    assert_eq!(error, "no mark");
}

#[test]
fn received_ids_are_reused_but_not_as_quantities() {
    const ORDER: u64 = 1 << 50;
    const UNKNOWN: u64 = 1 << 51;
    const TOTAL: u64 = 5_000;

    #[derive(Serialize)]
    enum Reply {
        Place(Result<u64, u64>),
        Add(u64),
        Get { version: u32, voucher: &'static str },
    }

    #[derive(Deserialize)]
    struct Request {
        order: u64,
        amount: u64,
        step: u32,
        version: u32,
        voucher: String,
    }

    let mut received = Received::default();
    for reply in [
        Reply::Place(Ok(ORDER)),
        Reply::Place(Err(UNKNOWN)),
        Reply::Add(TOTAL),
        Reply::Get {
            version: 700,
            voucher: "v-7",
        },
    ] {
        received.add(&Value::of(&reply), Keys::default().of(0));
    }
    let requests: Vec<Request> = generate_many(Hints {
        received: Some(&received),
        ..Hints::default()
    });

    let count = |is_match: fn(&&Request) -> bool| requests.iter().filter(is_match).count();
    assert!(count(|it| it.order == ORDER) > 50);
    assert!(count(|it| it.version == 700) > 200 && count(|it| it.voucher == "v-7") > 200);
    assert_eq!(count(|it| it.order == UNKNOWN || it.order == TOTAL), 0);
    assert_eq!(count(|it| it.amount >= 100 || it.step >= 100), 0);
}

#[test]
fn a_client_prefers_the_latest_uuids_that_it_has_received_itself() {
    #[derive(Deserialize)]
    struct Cancel {
        order: Bytes,
    }

    struct Bytes(Vec<u8>);

    impl<'de> Deserialize<'de> for Bytes {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            struct Any;
            impl Visitor<'_> for Any {
                type Value = Bytes;

                fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                    f.write_str("bytes")
                }

                fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Bytes, E> {
                    Ok(Bytes(bytes.to_vec()))
                }
            }
            from.deserialize_bytes(Any)
        }
    }

    let keys = Keys::default();
    let mut received = Received::default();
    for number in 0..9 {
        let uuid = format!("ff000000-0000-0000-0000-00000000000{number}");
        received.add(&Value::of(&uuid), keys.of(number));
    }
    let hints = Hints {
        sender: Some(keys.of(1)),
        received: Some(&received),
        ..Hints::default()
    };

    let mut counts = [0; 9];
    for Cancel { order } in generate_many(hints) {
        if let [0xff, .., number] = order.0[..] {
            counts[usize::from(number)] += 1;
        }
    }
    assert!(counts[0] == 0 && counts[2] > 0, "{counts:?}");
    assert!(counts[1] + counts[5] > 150, "{counts:?}");
}

#[test]
fn only_collections_limit_how_deep_a_collection_has_contents() {
    #[derive(Deserialize)]
    struct Tree(Vec<Self>);

    fn height(tree: &Tree) -> u32 {
        let heights = tree.0.iter().map(|child| height(child) + 1);
        heights.max().unwrap_or(0)
    }

    let trees: Vec<((((Tree,),),),)> = generate_many(Hints::default());
    let heights = trees.iter().map(|((((tree,),),),)| height(tree));
    assert_eq!(heights.max(), Some(NESTED_COLLECTIONS_MAX));
}
