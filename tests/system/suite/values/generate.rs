//! Random values that favor the edge cases of their types.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::CString;
use std::marker::PhantomData;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroI16;
use std::ops::Bound;
use std::time::{Duration, SystemTime};

use hovercraft::UnixTime;
use rand::RngExt;
use rand::rngs::SmallRng;
use rust_decimal::Decimal;
use uuid::Uuid;

use super::service::{Converted, Even, Key, Marker, Named, Naming, Sample, Transparent, Tree};

/// Returns one value of each variant.
pub(super) fn one_of_each(r: &mut SmallRng) -> Vec<Sample> {
    let bounds = [Bound::Unbounded, Bound::Excluded(any(r))];
    let result = NonZeroI16::new(any(r)).ok_or(());
    let (ip, port): (IpAddr, u16) = any(r);
    let since_1970 = Duration::from_nanos(any(r));
    let floats: BTreeMap<u8, f64> = any(r);
    vec![
        Sample::Unsigned(any(r), any(r), any(r), any(r), any(r)),
        Sample::Signed(any(r), any(r), any(r), any(r), any(r)),
        Sample::Floats(any(r), any(r), any(r)),
        Sample::Text(r.random(), any(r), String::any(r).into(), any(r)),
        Sample::Empty((), Marker, PhantomData, []),
        Sample::Options(any(r), any(r), r.random::<bool>().then_some(Marker)),
        Sample::Lookalikes(any(r), any(r)),
        Sample::Lookalikes(None, Some([("Some".to_owned(), any(r))].into())),
        Sample::Lists(any(r), any(r), r.random()),
        Sample::PlainKeys(
            any(r),
            any(r),
            // With more entries, the order would differ between processes.
            BTreeMap::from([any(r)]),
            floats.into_iter().map(|(a, b)| (b.into(), a)).collect(),
        ),
        Sample::CompoundKeys(any(r), any(r), any(r), any(r), any(r)),
        Sample::Addresses(any(r), SocketAddr::new(ip, port), any(r)),
        Sample::Times(
            UnixTime::from_nanos(any(r)),
            SystemTime::UNIX_EPOCH + since_1970,
            Duration::new(any(r), r.random_range(0..1_000_000_000)),
        ),
        Sample::Standard(result, pick(r, bounds), any(r)..any(r)),
        Sample::Named(any(r), any(r)),
        Sample::Converted(any(r)),
        Sample::Nested(tree(r.random_range(1..5))),
    ]
}

pub(super) fn tree(levels: usize) -> Tree {
    (1..levels).fold(Tree::Leaf, |tree, level| Tree::Branch {
        inner: Box::new((level as u8, tree)),
    })
}

trait Any {
    fn any(r: &mut SmallRng) -> Self;
}

fn any<T: Any>(r: &mut SmallRng) -> T {
    T::any(r)
}

fn pick<T: Clone, const N: usize>(r: &mut SmallRng, choices: [T; N]) -> T {
    choices[r.random_range(0..N)].clone()
}

fn several<T: Any, C: FromIterator<T>>(r: &mut SmallRng) -> C {
    (0..r.random_range(0..4)).map(|_| any(r)).collect()
}

/// Implements [`Any`] for each type, as one of the expressions.
macro_rules! one_of {
    ($r:ident; $($kind:ty => [$($choice:expr),*];)*) => {
        $(impl Any for $kind {
            fn any($r: &mut SmallRng) -> Self {
                let choices = [$($choice),*];
                pick($r, choices)
            }
        })*
    };
}

macro_rules! integers {
    ($($kind:ty)*) => {
        one_of!(r; $($kind => [0, Self::MIN, Self::MAX, r.random(), r.random()];)*);
    };
}

macro_rules! floats {
    ($($kind:ty)*) => {
        one_of!(r; $($kind => [
            pick(r, [Self::NAN, -Self::NAN, Self::INFINITY, Self::NEG_INFINITY]),
            pick(r, [0.0, -0.0, Self::MAX, Self::MIN_POSITIVE, Self::from_bits(1)]),
            Self::from_bits(r.random()),
            r.random_range(-180.0..180.0)
        ];)*);
    };
}

integers!(u8 u16 u32 u64 u128 i8 i16 i32 i64 i128);
floats!(f32 f64);

one_of! { r;
    () => [()];
    bool => [false, true];
    char => [r.random(), pick(r, ['"', '\\', '\0', '\n', '\r', '\u{9b}', '\u{2028}', '\u{feff}'])];
    String => [
        several::<char, _>(r),
        pick(r, ["", " a ", "null", "NaN", "7", r#"{"Some":null}"#, "a=b", "hovercraft"]).to_owned()
    ];
    CString => [c"".into(), c"text".into(), c"\xff\r\n".into()];
    Uuid => [Self::nil(), Self::from_u128(r.random())];
    IpAddr => [Self::from(r.random::<[u8; 4]>()), Self::from(u128::any(r).to_be_bytes())];
    Key => [Self::Unit, Self::Some(any(r)), Self::Struct { row: any(r) }];
    Named => [Self {
        two_words: any(r),
        skipped: false,
        renamed: any(r),
        aliased: any(r),
        two_names: any(r),
    }];
    Naming => [
        Self::UnitVariant,
        Self::Number(any(r)),
        Self::StructVariant { text: any(r) },
        Self::Unknown
    ];
    Converted => [Self {
        wrapped: Option::any(r).map(|inner| Transparent { inner }),
        even: Even(u32::any(r) & !1),
        decimal: Decimal::new(any(r), r.random_range(0..=28)),
        compact: any(r),
        remote: any(r)..any(r),
    }];
}

impl<T: Any> Any for Option<T> {
    fn any(r: &mut SmallRng) -> Self {
        r.random_bool(0.7).then(|| any(r))
    }
}

impl<A: Any, B: Any> Any for (A, B) {
    fn any(r: &mut SmallRng) -> Self {
        (any(r), any(r))
    }
}

impl<T: Any> Any for Vec<T> {
    fn any(r: &mut SmallRng) -> Self {
        several::<T, _>(r)
    }
}

impl<T: Any> Any for VecDeque<T> {
    fn any(r: &mut SmallRng) -> Self {
        several::<T, _>(r)
    }
}

impl<T: Any + Ord> Any for BTreeSet<T> {
    fn any(r: &mut SmallRng) -> Self {
        several::<T, _>(r)
    }
}

impl<K: Any + Ord, V: Any> Any for BTreeMap<K, V> {
    fn any(r: &mut SmallRng) -> Self {
        several::<(K, V), _>(r)
    }
}
