//! The schemas of derived types.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::num::NonZeroU8;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::{Sku, Uuid};
use crate::service::Message;
use crate::service::schema::{Schema, Shape};

/// Formats a schema on one line, asserting that it has no gaps.
#[track_caller]
fn text<T: Message>() -> String {
    let schema = Schema::of::<T>().unwrap();
    assert!(schema.gaps().is_empty(), "{schema}");
    schema.to_string().replace("\n  ", "; ")
}

#[derive(Serialize, Deserialize)]
enum Side {
    Buy,
    Sell,
}

#[test]
fn every_variant_is_found_also_within_others() {
    #[derive(Serialize, Deserialize)]
    enum Request {
        Show,
        Place { side: Side, note: Option<String> },
        Cancel(u64),
        Swap(NonZeroU8, Side),
    }
    assert_eq!(
        text::<Request>(),
        "Request; enum Request { Show, Place { .. }, Cancel(u64), Swap(u8, Side) }; struct \
         Request::Place { side: Side, note: Option<String> }; enum Side { Buy, Sell }"
    );
}

#[test]
fn one_generic_type_has_a_shape_for_each_argument() {
    #[derive(Serialize, Deserialize)]
    struct Wrapped<T>(T);
    assert_eq!(
        text::<(Wrapped<u8>, Wrapped<bool>, Wrapped<u8>)>(),
        "(Wrapped, Wrapped, Wrapped); struct Wrapped(u8); struct Wrapped(bool)"
    );
}

#[test]
fn recursive_types_end() {
    #[derive(Serialize, Deserialize)]
    enum Term {
        Sum(Box<Self>, Box<Other>, bool),
        Number(i64),
    }
    #[derive(Serialize, Deserialize)]
    enum Other {
        Term(Term, u8),
    }
    #[derive(Serialize, Deserialize)]
    #[serde(transparent)]
    struct Forest(Vec<Self>);
    #[derive(Serialize, Deserialize)]
    struct Endless(Box<Self>);

    assert_eq!(
        text::<Term>(),
        "Term; enum Term { Sum(Term, Other, bool), Number(i64) }; enum Other { Term(Term, u8) }"
    );
    assert!(text::<Forest>().contains("Vec<Vec<…>>"));
    assert_eq!(text::<Endless>(), "Endless; struct Endless(Endless)");
}

#[test]
fn many_recursive_variants_take_few_passes() {
    macro_rules! expression {
        ($($operator:ident)*) => {
            #[derive(Serialize, Deserialize)]
            enum Expression { $($operator(Box<Self>, Box<Self>),)* Number(u8) }
        };
    }
    expression!(A B C D E F G H I J K L M N O P Q R S T U V W X Y Z);
    assert!(text::<(Expression, bool)>().starts_with("(Expression, bool)"));
}

#[test]
fn a_type_that_validates_the_whole_does_not_hide_its_parts() {
    #[derive(Serialize, Deserialize)]
    struct Job {
        id: Uuid,
        #[serde(default)]
        tries: u32,
        due: u64,
    }
    #[derive(Serialize, Deserialize)]
    #[serde(try_from = "Vec<(Uuid, Job)>")]
    struct Never(Vec<(Uuid, Job)>);
    impl TryFrom<Vec<(Uuid, Job)>> for Never {
        type Error = &'static str;
        fn try_from(_: Vec<(Uuid, Job)>) -> Result<Self, Self::Error> {
            Err("never")
        }
    }
    assert_eq!(defaults::<Never>(), [Some(false), Some(true), Some(false)]);
}

/// Whether each field of the first struct in `T` has a default.
fn defaults<T: Message>() -> Vec<Option<bool>> {
    let shapes = Vec::from(Schema::of::<T>().unwrap());
    let fields = shapes.iter().find_map(|shape| match shape {
        Shape::Struct(_, fields) => Some(fields),
        _ => None,
    });
    fields
        .unwrap()
        .iter()
        .map(|field| field.has_default)
        .collect()
}

#[test]
fn the_parts_behind_types_that_validate_are_found() {
    #[derive(Serialize, Deserialize)]
    #[serde(try_from = "(u32, u32)")]
    struct Span(u32, u32);
    impl TryFrom<(u32, u32)> for Span {
        type Error = &'static str;
        fn try_from((start, end): (u32, u32)) -> Result<Self, Self::Error> {
            (start < end).then_some(Self(start, end)).ok_or("empty")
        }
    }
    #[derive(Serialize, Deserialize)]
    #[serde(try_from = "String")]
    struct Email(String);
    impl TryFrom<String> for Email {
        type Error = &'static str;
        fn try_from(text: String) -> Result<Self, Self::Error> {
            text.contains('@').then_some(Self(text)).ok_or("no address")
        }
    }
    #[derive(Serialize, Deserialize)]
    struct Item {
        code: Sku,
        count: u32,
    }

    assert_eq!(
        text::<(Uuid, Span, Email, bool)>(),
        "(bytes, (u32, u32), String, bool)"
    );
    assert_eq!(
        text::<HashMap<Sku, Item>>(),
        "Map<String, Item>; struct Item { code: String, count: u32 }"
    );
    assert!(
        text::<(
            Option<Sku>,
            Vec<Item>,
            SocketAddr,
            Duration,
            SystemTime,
            Side
        )>()
        .contains("enum Side")
    );
}

#[test]
fn an_element_behind_a_type_that_accepts_nothing_is_a_gap() {
    #[derive(Serialize, Deserialize)]
    enum Request {
        Add(Sku, u32),
        Side(Side),
    }
    let schema = Schema::of::<Request>().unwrap();
    assert_eq!(schema.gaps(), ["Request::Add"]);
    assert!(
        schema
            .to_string()
            .contains("{ Add(String, ?), Side(Side) }"),
        "{schema}"
    );
}

#[test]
fn a_conversion_that_panics_counts_as_a_refusal() {
    #[derive(Serialize, Deserialize)]
    #[serde(from = "u8")]
    struct Even(u8);
    impl From<u8> for Even {
        fn from(number: u8) -> Self {
            assert!(number.is_multiple_of(2));
            Self(number)
        }
    }
    assert_eq!(text::<(Even, bool)>(), "(u8, bool)");
}

#[test]
fn aliases_belong_to_their_field_or_variant() {
    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Job {
        #[serde(alias = "title")]
        name: String,
        #[serde(skip)]
        _cache: u8,
        kind: Kind,
    }
    #[derive(Serialize, Deserialize)]
    enum Kind {
        #[serde(alias = "Quick")]
        Fast(u8),
        Slow,
    }
    assert_eq!(
        text::<Job>(),
        "Job; struct Job { name|title: String, kind: Kind }; enum Kind { Fast|Quick(u8), Slow }"
    );
}

#[test]
fn defaults_are_found_unless_an_earlier_field_accepts_nothing() {
    #[derive(Serialize, Deserialize)]
    struct Job {
        id: Uuid,
        #[serde(default)]
        tries: u32,
        note: Option<String>,
        code: Sku,
        #[serde(default)]
        late: u8,
    }
    assert_eq!(
        defaults::<Job>(),
        [Some(false), Some(true), Some(true), Some(false), None]
    );
}

#[test]
fn types_that_postcard_cannot_carry_are_named() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Tagged {
        One { id: u8 },
    }
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Number(u8),
    }
    #[derive(Serialize, Deserialize)]
    struct Flat {
        #[serde(flatten)]
        rest: BTreeMap<String, u8>,
    }
    #[derive(Serialize, Deserialize)]
    struct Sparse {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        note: Option<String>,
        id: u8,
    }
    #[derive(Serialize, Deserialize)]
    enum Outer<T> {
        Add(Sku, u32),
        With { id: Uuid, parts: Vec<T> },
    }

    for error in [
        Schema::of::<Outer<Tagged>>(),
        Schema::of::<Outer<Untagged>>(),
        Schema::of::<Outer<Flat>>(),
    ] {
        let error = error.unwrap_err();
        assert!(
            error.starts_with("`Outer::With::parts` needs a self-describing encoding"),
            "{error}"
        );
    }

    let error = Schema::of::<Outer<Sparse>>().unwrap_err();
    assert!(
        error.contains("`Sparse::note`") && error.contains("skip_serializing_if"),
        "{error}"
    );
}
