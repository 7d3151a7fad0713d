use std::collections::BTreeMap;
use std::ffi::CString;
use std::fmt::Debug;
use std::time::Duration;

use hovercraft_core::service::{Message, NESTING_MAX, decode_message, encode};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Deserializer, Serialize};

use super::*;

fn read_within<T: Message>(text: impl AsRef<[u8]>, size_max: usize) -> Result<T, ParseError> {
    let input = Input {
        text: text.as_ref(),
        aliases: &Aliases::of(&schema_of::<T>()),
        size_max,
    };
    input.read()
}

fn read<T: Message>(text: impl AsRef<[u8]>) -> Result<T, ParseError> {
    read_within(text, usize::MAX)
}

#[track_caller]
fn why<T: Message + Debug>(text: impl AsRef<[u8]>) -> String {
    read::<T>(text).unwrap_err().to_string()
}

/// Checks that `value` is written as `json`, and that this reads back as the same bytes.
#[track_caller]
fn check<T: Message>(value: T, json: &str) {
    assert_eq!(to_json(&value).unwrap(), json);
    assert_eq!(encode(&read::<T>(json).unwrap()), encode(&value), "{json}");
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
enum Request {
    Show,
    Rows(Vec<Row>),
    Named {
        rows: BTreeMap<String, (u8, Option<Row>)>,
    },
}

#[derive(Serialize, Deserialize, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(default)]
struct Row {
    #[serde(alias = "id")]
    key: u8,
    parts: Vec<u8>,
    flag: Option<bool>,
}

#[derive(Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Key {
    Plain,
    Tuple(u8, u8),
    Some(Option<u8>),
}

#[test]
fn requests_are_json_or_plain_text() {
    for show in ["Show", "\"Show\"", " Show\n", r#"{"Show": null}"#] {
        assert_eq!(read(show), Ok(Request::Show));
    }
    for plain in ["7", " a b ", "[1]", "{", "null"] {
        assert_eq!(read::<String>(format!("{plain}\r\n")).unwrap(), plain);
    }
    assert_eq!(read::<u32>("7"), Ok(7));
    assert!(why::<Request>("Hide").starts_with("unknown variant `Hide`, expected one of `Show`"));
    assert!(why::<Request>(r#"{"Named": {"rows""#).starts_with("EOF"));
    assert!(why::<Request>(r#"{"Rows": []} 1"#).starts_with("trailing characters"));
}

#[test]
fn the_way_that_text_was_saved_changes_nothing_or_is_named() {
    for text in ["\u{feff}Show\r\n", "\u{feff}{\r\n\"Show\": null\r\n}\r\n"] {
        assert_eq!(read(text), Ok(Request::Show));
    }
    for text in [&b"\xff\xfe7\0"[..], b"7\0"] {
        assert!(why::<String>(text).contains("UTF-16"));
    }
}

#[test]
fn ordinary_values_look_as_with_serde_json() {
    fn same<T: Message>(value: T) {
        let json = serde_json::to_string(&value).unwrap();
        check(value, &json);
    }
    same((i128::MIN, u128::MAX, -0.0, 1e300, 0.1_f32, 'ä', '"', ()));
    same(["", "\\", "\\\"", "a\",:]\n\0", "東京 👩‍🔬"].map(str::to_owned));
    same((CString::new([255, 1]).unwrap(), Duration::new(1, 2)));
    same((Some(Some(1)), None::<Option<u8>>, Some(vec![None::<u8>])));
    same(vec![Key::Plain, Key::Tuple(1, 2), Key::Some(None)]);
    same(BTreeMap::from([(i128::MIN, 1), (7, 2)]));
    same(BTreeMap::from([(true, BTreeMap::from([('a', ())]))]));
    same(BTreeMap::from([(Some(Key::Plain), Row::default())]));
    same((Some(Key::Some(None)), Some(Key::Some(Some(1)))));
    same(BTreeMap::<(u8, u8), u8>::new());
}

#[test]
fn what_serde_json_loses_has_a_form_of_its_own() {
    check(
        (f64::NAN, f32::INFINITY, Some(f64::NEG_INFINITY)),
        r#"["NaN","Infinity","-Infinity"]"#,
    );
    check(
        vec![None, Some(None), Some(Some(()))],
        r#"[null,{"Some":null},{"Some":{"Some":null}}]"#,
    );
    check(
        [Some(None), Some(Some(Key::Some(None)))],
        r#"[{"Some":null},{"Some":{"Some":null}}]"#,
    );
    check(BTreeMap::from([((1, 2), 3)]), "[[[1,2],3]]");
    check(BTreeMap::from([((), 1)]), "[[null,1]]");
    check(
        BTreeMap::from([(None, 1), (Some(2), 3)]),
        "[[null,1],[2,3]]",
    );
    check(
        BTreeMap::from([(Key::Plain, 1), (Key::Tuple(2, 3), 4)]),
        r#"[["Plain",1],[{"Tuple":[2,3]},4]]"#,
    );
    assert_eq!(read(r#"{ "Some" : null }"#), Ok(Some(())));
}

#[test]
fn floats_are_exact() {
    let rng = &mut SmallRng::seed_from_u64(1);
    let floats: Vec<_> = (0..5000)
        .map(|_| (f64::from_bits(rng.random()), f32::from_bits(rng.random())))
        .filter(|(double, single)| !double.is_nan() && !single.is_nan())
        .collect();
    assert_eq!(read(to_json(&floats).unwrap()), Ok(floats));

    // As an `f64`, each is exactly halfway between two `f32`s.
    assert_eq!(read("1.00000005960464477539062501"), Ok(1.0 + f32::EPSILON));
    assert_eq!(read("9007199791611905"), Ok(9_007_200_328_482_816_f32));
}

#[test]
fn numbers_that_do_not_fit_are_refused() {
    let too_large = "340282366920938463463374607431768211456";
    for (error, expected) in [
        (why::<f32>("1e39"), "`1e39` is out of range for f32"),
        (why::<f64>("-1e400"), "`-1e400` is out of range for f64"),
        (why::<u128>(too_large), "is out of range for u128"),
        (why::<u8>("256"), "integer `256`, expected u8"),
        (why::<u128>("-1"), "integer `-1`, expected u128"),
        (why::<i64>("1.0"), "floating point `1.0`, expected i64"),
        (why::<f64>(r#""1""#), r#"string "1", expected f64"#),
        (why::<f64>("null"), "null, expected f64"),
    ] {
        assert!(error.ends_with(expected), "{error}");
    }
}

#[test]
fn an_error_names_the_path_of_its_value() {
    type Seats = BTreeMap<(u8, u8), u8>;
    for (error, expected) in [
        (
            why::<Request>(r#"{"Rows": [{}, {"parts": [1, "2"]}]}"#),
            r#"Rows[1].parts[1]: invalid type: string "2", expected u8"#,
        ),
        (
            why::<Request>(r#"{"Named": {"rows": {"a": [1, {"Key": 2}]}}}"#),
            r#"Named.rows["a"][1]: unknown field `Key`, expected one of"#,
        ),
        (
            why::<Request>(r#"{"Named": {}}"#),
            "Named: missing field `rows`",
        ),
        (why::<Request>("Rows"), "the variant `Rows` has contents"),
        (why::<Request>("{}"), "invalid length 0"),
        (
            why::<Request>(r#"{"Rows": [], "Show": null}"#),
            "the object for a variant must have only one member",
        ),
        (why::<(u8,)>("[1, 2]"), "the array has too many elements"),
        (why::<Vec<String>>(r#"["\ud800"]"#), "[0]: the string has"),
        (why::<Seats>("[[[1, 2], 3], [[1, -2], 3]]"), "[1][0][1]: "),
        (why::<Seats>("[[[1, 2], true]]"), "[0][1]: invalid type"),
        (why::<Seats>("[[]]"), "[0]: invalid length 0"),
        (why::<Seats>("[[[1, 2]]]"), "[0]: invalid length 1"),
        (why::<Seats>("[[[1, 2], 3, 4]]"), "[0]: the pair has more"),
        (
            why::<BTreeMap<u8, u8>>(r#"{"01": 1}"#),
            r#"["01"]: invalid"#,
        ),
    ] {
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn duplicates_are_refused() {
    assert_eq!(
        why::<Row>(r#"{"key": 1, "id": 2}"#),
        "duplicate field `key`"
    );
    assert_eq!(
        why::<BTreeMap<String, u8>>(r#"{"a": 1, "b": 1, "\u0061": 2}"#),
        r#"["\u0061"]: duplicate key"#
    );
    let rows = r#"[[{"key": 1, "flag": true}, 1], [{"flag":true,"key":1}, 2]]"#;
    assert_eq!(why::<BTreeMap<Row, u8>>(rows), "[1]: duplicate key");

    let similar = r#"[[["a", "b"], 1], [["ab", ""], 2], [["ab", null], 3], [["ab", "null"], 4]]"#;
    let map: BTreeMap<(String, Option<String>), u8> = read(similar).unwrap();
    assert_eq!(map.len(), 4);
}

#[test]
fn errors_escape_the_users_text_once() {
    assert!(why::<Request>(r#""\n\\n""#).starts_with(r"unknown variant `\n\\n`"));
    assert!(why::<Row>(r#"{"\u001b": 1}"#).starts_with(r"unknown field `\u{1b}`"));
    assert!(why::<u8>(r#""\n""#).starts_with(r#"invalid type: string "\n""#));
}

#[test]
fn values_and_defaults_count_as_in_the_encoding() {
    for text in [
        r#"{"Rows": [{}, {}, [], [1], {"parts": [1, 2, 3], "flag": true}]}"#,
        r#"{"Named": {"rows": {"": [1, {"flag": null}]}}}"#,
    ] {
        let len = encode(&read::<Request>(text).unwrap()).len();
        assert!(read_within::<Request>(text, len).is_ok(), "{text}");
        let error = read_within::<Request>(text, len - 1).unwrap_err();
        assert!(error.is_too_large(), "{text}");
    }
}

#[test]
fn nesting_has_the_same_limit_as_on_a_node() {
    #[derive(Serialize, Deserialize, Debug)]
    enum Tree {
        Leaf(CString),
        Branch { inner: Box<(Self,)> },
    }
    #[derive(Serialize, Deserialize, Debug)]
    struct Chain(Option<Box<Self>>);

    for (levels, fits) in [(NESTING_MAX, true), (NESTING_MAX + 1, false)] {
        let tree = (1..levels).fold(Tree::Leaf(c"a".into()), |tree, _| Tree::Branch {
            inner: Box::new((tree,)),
        });
        assert_eq!(decode_message::<Tree>(&encode(&tree)).is_ok(), fits);
        assert_eq!(read::<Tree>(to_json(&tree).unwrap()).is_ok(), fits);
    }

    // Here the options recurse without reading anything.
    assert_eq!(why::<Chain>("1"), "nested deeper than 128 levels");
    let brackets = "[".repeat(100_000) + &"]".repeat(100_000);
    assert!(why::<Value>(brackets).ends_with("nested deeper than 128 levels"));
}

#[test]
fn a_name_that_is_only_written_is_read_too() {
    #[derive(Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord, Debug)]
    #[serde(rename_all(serialize = "kebab-case"))]
    #[serde(rename_all_fields(serialize = "camelCase"))]
    enum Job {
        #[serde(alias = "Idle")]
        NoWork,
        CleanUp {
            within: Duration,
            dry_run: bool,
        },
    }

    let within = Duration::ZERO;
    let dry_run = true;
    check(
        BTreeMap::from([(Job::NoWork, Job::CleanUp { within, dry_run })]),
        r#"{"no-work":{"clean-up":{"within":{"secs":0,"nanos":0},"dryRun":true}}}"#,
    );
    assert_eq!(
        read(r#"{"CleanUp": {"within": [0, 0], "dry_run": true}}"#),
        Ok(Job::CleanUp { within, dry_run })
    );
    assert!(why::<Job>(r#"{"CleanUp": {"dry-run": true}}"#).contains("unknown field"));
}

#[test]
fn a_type_that_recovers_from_an_error_does_not_shift_later_values() {
    fn or_empty<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        Ok(Vec::deserialize(from).unwrap_or_default())
    }
    #[derive(Deserialize, PartialEq, Debug)]
    struct Lenient(#[serde(deserialize_with = "or_empty")] Vec<u8>, u8);

    for text in ["[[1, [2], 3], 4]", "[true, 4]"] {
        let input = Input {
            text: text.as_bytes(),
            aliases: &Aliases::default(),
            size_max: usize::MAX,
        };
        assert_eq!(input.read(), Ok(Lenient(Vec::new(), 4)));
    }
}
