//! A service that stores values of many shapes, with every serde attribute that a service may use.
//! The `values` test includes this file too, for its client.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::CString;
use std::marker::PhantomData;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroI16;
use std::ops::{Bound, Range};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use hovercraft::{Context, Table, UnixTime};
use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Values {
    rows: Table<u32, Vec<Sample>>,
    fields: BTreeMap<u32, Vec<Sample>>,
}

#[hovercraft::service]
impl Values {
    type Event = Vec<Sample>;

    pub fn put(&mut self, id: u32, samples: Vec<Sample>) {
        self.rows.put(&id, &samples);
        self.fields.insert(id, samples);
    }

    pub fn row(&self, id: u32) -> Vec<Sample> {
        self.rows.get(&id).unwrap_or_default()
    }

    pub fn field(&self, id: u32) -> Vec<Sample> {
        self.fields.get(&id).cloned().unwrap_or_default()
    }

    pub fn echo(&self, lossy: Lossy) -> Lossy {
        lossy
    }

    pub fn announce(&mut self, id: u32, context: &mut Context<'_, Vec<Sample>>) {
        if let Some(client) = context.client() {
            context.send(client, &self.row(id));
        }
    }
}

/// Only some of its values survive their encoding, and startup generates none of the others.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) enum Lossy {
    Named {
        #[serde(skip_serializing_if = "is_left_out")]
        port: u16,
        weight: u8,
    },
    Unnamed(#[serde(skip_serializing_if = "is_left_out")] u16, u8),
}

pub(super) const fn is_left_out(port: &u16) -> bool {
    *port % 2 == 1 && *port > 400
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Sample {
    Unsigned(u8, u16, u32, u64, u128),
    Signed(i8, i16, i32, i64, i128),
    Floats(Vec<f32>, Vec<f64>, Option<f64>),
    Text(char, String, PathBuf, CString),
    Empty((), Marker, PhantomData<u8>, [u8; 0]),
    Options(Option<Option<Option<u8>>>, Option<()>, Option<Marker>),
    /// These can look like the JSON for `Some(None)`.
    Lookalikes(Option<Option<Key>>, Option<BTreeMap<String, Option<bool>>>),
    Lists(VecDeque<Option<u8>>, BTreeSet<String>, [i8; 3]),
    PlainKeys(
        BTreeMap<i128, bool>,
        BTreeMap<bool, char>,
        BTreeMap<Uuid, u8>,
        BTreeMap<Float, u8>,
    ),
    CompoundKeys(
        BTreeMap<(u8, String), BTreeMap<Vec<u8>, f32>>,
        BTreeMap<Key, u8>,
        BTreeMap<Option<Option<i8>>, u8>,
        BTreeMap<(), u8>,
        BTreeMap<CString, u8>,
    ),
    Addresses(IpAddr, SocketAddr, Uuid),
    Times(UnixTime, SystemTime, Duration),
    Standard(Result<NonZeroI16, ()>, Bound<u8>, Range<u8>),
    Named(Named, Naming),
    Converted(Converted),
    Nested(Tree),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Marker;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) enum Key {
    Unit,
    Some(Option<u8>),
    Struct { row: u8 },
}

/// A float that can be a key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(from = "f64", into = "f64")]
pub(super) struct Float(u64);

impl From<f64> for Float {
    fn from(value: f64) -> Self {
        Self(if value.is_nan() { f64::NAN } else { value }.to_bits())
    }
}

impl From<Float> for f64 {
    fn from(Float(bits): Float) -> Self {
        Self::from_bits(bits)
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename = "Other", rename_all = "camelCase")]
#[serde(default, deny_unknown_fields)]
pub(super) struct Named {
    pub(super) two_words: u8,
    #[serde(skip)]
    pub(super) skipped: bool,
    #[serde(rename = "a \"name\"")]
    pub(super) renamed: u8,
    #[serde(alias = "before", alias = "earlier")]
    pub(super) aliased: Option<u8>,
    #[serde(rename(serialize = "written", deserialize = "read"))]
    pub(super) two_names: u8,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all(serialize = "kebab-case", deserialize = "snake_case"))]
#[serde(rename_all_fields(serialize = "UPPERCASE"))]
pub(super) enum Naming {
    #[serde(alias = "former")]
    UnitVariant,
    #[serde(rename = "7")]
    Number(u8),
    StructVariant {
        #[serde(default = "String::new")]
        text: String,
    },
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Converted {
    pub(super) wrapped: Option<Transparent<Option<u8>>>,
    pub(super) even: Even,
    #[serde(with = "rust_decimal::serde::str")]
    pub(super) decimal: Decimal,
    #[serde(serialize_with = "uuid::serde::compact::serialize")]
    #[serde(deserialize_with = "uuid::serde::compact::deserialize")]
    pub(super) compact: Uuid,
    #[serde(with = "Remote")]
    pub(super) remote: Range<u8>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent, bound = "T: Serialize + serde::de::DeserializeOwned")]
pub(super) struct Transparent<T> {
    pub(super) inner: T,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "u32")]
pub(super) struct Even(pub(super) u32);

impl TryFrom<u32> for Even {
    type Error = &'static str;

    fn try_from(number: u32) -> Result<Self, Self::Error> {
        let is_even = number.is_multiple_of(2);
        is_even.then_some(Self(number)).ok_or("it is odd")
    }
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Range<u8>")]
struct Remote {
    start: u8,
    end: u8,
}

/// Each branch is one level of nesting, but three in JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Tree {
    Leaf,
    Branch { inner: Box<(u8, Self)> },
}
