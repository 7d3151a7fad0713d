//! A table orders its keys like a `BTreeMap`, or rejects the key type.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use chrono::{DateTime, NaiveDate, Utc};
use proptest::prelude::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::service::audit::{Mistake, audited};
use crate::service::table::Table;
use crate::service::{Message, Service, StateMachine, Typed};

#[derive(Serialize, Deserialize)]
#[serde(bound = "K: Message + Ord, V: Message")]
struct Shop<K, V> {
    stock: Table<K, V>,
}

impl<K: Message + Ord, V: Message> Service for Shop<K, V> {
    unit_requests!();
}

fn refusal<K: Message + Ord>() -> Option<String> {
    Typed::<Shop<K, ()>>::versions("shop").err()
}

/// Generates random values, independently of the synthetic ones that the key check uses.
trait Draw: Message + Ord + Clone + Debug {
    fn draw(rng: &mut SmallRng) -> Self;
}

/// A number of any magnitude and sign.
fn number(rng: &mut SmallRng) -> i128 {
    rng.random::<i128>() >> rng.random_range(0..128)
}

fn text(rng: &mut SmallRng) -> String {
    (0..rng.random_range(0..11))
        .map(|_| ['\0', '-', '/', 'A', 'a', 'b', 'é'][rng.random_range(0..7)])
        .collect()
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Caseless(String);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
struct Price(#[serde(with = "rust_decimal::serde::str")] Decimal);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
struct Micros(#[serde(with = "chrono::serde::ts_microseconds")] DateTime<Utc>);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
enum Priority {
    High = 2,
    Low = 1,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
enum Either<T> {
    Neither,
    One(T),
    Both { first: u8, second: T },
}

/// Implements `Ord` and its supertraits in terms of a key function.
macro_rules! ordered_by {
    ($type:ty, $key:expr) => {
        impl Ord for $type {
            fn cmp(&self, other: &Self) -> Ordering {
                $key(self).cmp(&$key(other))
            }
        }
        impl PartialOrd for $type {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }
        impl PartialEq for $type {
            fn eq(&self, other: &Self) -> bool {
                self.cmp(other).is_eq()
            }
        }
        impl Eq for $type {}
    };
}

ordered_by!(Caseless, |it: &Self| it.0.to_lowercase());

fn time(rng: &mut SmallRng) -> DateTime<Utc> {
    DateTime::from_timestamp_micros(number(rng) as i64 >> 8).unwrap_or_default()
}

impl<T: Draw> Draw for Either<T> {
    fn draw(rng: &mut SmallRng) -> Self {
        let all = [
            Self::Neither,
            Self::One(T::draw(rng)),
            Self::Both {
                first: rng.random_range(0..2),
                second: T::draw(rng),
            },
        ];
        all[rng.random_range(0..3)].clone()
    }
}

impl<T: Draw> Draw for (Option<T>, Vec<T>) {
    fn draw(rng: &mut SmallRng) -> Self {
        (
            rng.random_bool(0.3).then(|| T::draw(rng)),
            (0..rng.random_range(0..3)).map(|_| T::draw(rng)).collect(),
        )
    }
}

/// Returns whether the key type is accepted, and if so checks a table against a map.
fn is_accepted<K: Draw>(rng: &mut SmallRng) -> bool {
    if refusal::<K>().is_some() {
        return false;
    }

    let pairs = Vec::from_iter((0..40_u8).map(|row| (K::draw(rng), row)));
    let table = Table::from_iter(pairs.clone());
    let map = BTreeMap::from_iter(pairs);
    assert_eq!(Vec::from_iter(table.iter()), Vec::from_iter(map.clone()));

    let from = K::draw(rng);
    assert!(
        table
            .range(from.clone()..)
            .rev()
            .map(|(_, row)| row)
            .eq(map.range(from..).rev().map(|(_, row)| *row))
    );
    true
}

macro_rules! types {
    ($rng:ident; $($accepted:literal $type:ty = $draw:expr;)*) => {
        $(impl Draw for $type {
            fn draw($rng: &mut SmallRng) -> Self {
                $draw
            }
        })*

        /// Whether each type should be accepted, and its tests: alone and nested in other types.
        const TYPES: &[(bool, [fn(&mut SmallRng) -> bool; 3])] = &[$((
            $accepted,
            [
                is_accepted::<$type>,
                is_accepted::<Either<$type>>,
                is_accepted::<(Option<$type>, Vec<$type>)>,
            ],
        )),*];
    };
}

types! { rng;
    true i128 = number(rng);
    true (i16, char, bool) =
        (number(rng) as i16 >> 14, text(rng).pop().unwrap_or('z'), rng.random());
    true String = text(rng);
    true Box<[u8]> = text(rng).into_bytes().into();
    true std::ffi::CString = Self::new(text(rng).replace('\0', "")).unwrap();
    true Uuid = Self::from_u128(number(rng) as u128);
    true IpAddr = if rng.random() {
        rng.random::<[u8; 4]>().into()
    } else {
        number(rng).to_be_bytes().into()
    };
    true SocketAddr = Self::new([10, 0, 0, rng.random_range(0..3)].into(), rng.random());
    true Duration = Self::from_nanos(number(rng) as u64);
    true Micros = Self(time(rng));
    false DateTime<Utc> = time(rng);
    false NaiveDate = time(rng).date_naive();
    false Price = Self(Decimal::new(number(rng) as i64, rng.random_range(0..4)));
    false Reverse<u64> = Self(number(rng) as u64);
    false Caseless = Self(text(rng));
    false PathBuf = text(rng).into();
    false Priority = if rng.random() { Self::High } else { Self::Low };
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn a_table_has_the_order_of_a_map_or_its_type_is_refused(seed: u64, within in 0..3_usize) {
        let rng = &mut SmallRng::seed_from_u64(seed);
        for (at, (accepted, tests)) in TYPES.iter().enumerate() {
            prop_assert_eq!(tests[within](rng), *accepted, "type {}", at);
        }
    }
}

#[test]
fn a_refusal_names_the_table_the_type_and_a_remedy() {
    let why = refusal::<(Uuid, DateTime<Utc>, Uuid)>().unwrap();
    assert!(
        why.contains(
            "the table `Shop::stock` cannot have keys of the type `(Uuid, DateTime<Utc>, Uuid)`"
        ),
        "{why}"
    );
    assert!(
        why.contains("by its `Ord`, but not in its stored form") && why.contains("use a number"),
        "{why}"
    );

    assert!(
        refusal::<BTreeMap<u8, u8>>()
            .unwrap()
            .contains("a key cannot contain a map")
    );

    let why = Typed::<Shop<u8, Decimal>>::versions("shop").unwrap_err();
    assert!(
        why.contains("The type `Decimal`")
            && why.contains("#[serde(with")
            && why.contains("`serde-with-str` feature")
            && !why.contains("untagged"),
        "{why}"
    );
}

#[test]
fn a_panic_of_a_key_is_a_refusal() {
    #[derive(Serialize, Deserialize)]
    struct Ratio(u8);
    ordered_by!(Ratio, |it: &Self| 100 / it.0);
    assert!(
        refusal::<Ratio>()
            .unwrap()
            .contains("a generated key panics (attempt to divide by zero)")
    );
}

#[test]
fn an_audit_finds_real_keys_that_no_synthetic_one_resembles() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Wrapping(u32);
    ordered_by!(Wrapping, |it: &Self| it.0 as i32);
    assert_eq!(refusal::<Wrapping>(), None);

    let mut table = Table::new();
    let mut put = |number| audited(|| table.put(&Wrapping(number), &())).1;
    assert_eq!([5, 1, 3, 3].map(&mut put), [None, None, None, None]);
    let name = "`Table<Wrapping, ()>`";
    assert!(matches!(put(u32::MAX), Some(Mistake::Table(why)) if why.contains(name)));
}

#[test]
fn keys_keep_their_stored_form() {
    let stored = crate::service::table::key_codec::encode_key(&(
        -1_i16,
        "ab",
        Some(vec![7_u8]),
        Either::One('a'),
    ));
    assert_eq!(
        stored,
        b"\x7f\xff\x01ab\0\0\0\0\0\0\x02\x01\x01\x07\0\x01\0\0\0a"
    );
}

#[test]
fn a_string_is_stored_alike_on_its_own_and_in_a_tuple() {
    use crate::service::table::key_codec::encode_key;
    for len in 0..26 {
        let text = "é\0bcdefghijklmnopqrstuvwxyz"
            .chars()
            .take(len)
            .collect::<String>();
        assert_eq!(encode_key(&text), encode_key(&(&text,)));
        assert_eq!(encode_key(text.as_str()), encode_key(&(&text,)));
    }
}

#[test]
fn a_page_continues_behind_a_key_within_a_prefix_of_any_length() {
    let keys = || (0..27_u8).map(|number| (number / 9, number / 3 % 3, number % 3));
    let table = Table::from_iter(keys().map(|key| (key, ())));
    for cut in keys().chain([(0, 9, 9), (9, 0, 0)]) {
        let one = || table.with_prefix(&1);
        let two = || table.with_prefix(&(1, 1));

        assert!(
            one()
                .after(cut)
                .map(|pair| pair.0)
                .eq(keys().filter(|key| key.0 == 1 && *key > cut))
        );
        let below = keys().filter(|key| (key.0, key.1) == (1, 1) && *key < cut);
        assert!(two().before(cut).rev().map(|pair| pair.0).eq(below.rev()));

        let mut begun = one();
        begun.next();
        assert!(
            begun.after(cut).map(|pair| pair.0).eq(keys()
                .filter(|key| key.0 == 1)
                .skip(1)
                .filter(|key| *key > cut))
        );
    }
}
