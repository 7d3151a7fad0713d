//! A service that uses every serde shape. `tests/clients/run` generates clients from the recorded
//! components, and round-trips the samples through them.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::net::IpAddr;
use std::num::NonZeroU8;
use std::time::Duration;
use std::{env, fs};

use hovercraft_commands::json::{Aliases, Input, to_json};
use serde::{Deserialize, Serialize};

use super::*;

#[derive(Serialize, Deserialize)]
enum Shapes {
    Show,
    #[serde(alias = "hide")]
    Hide,
    None,
    Place {
        side: Side,
        price: f64,
        note: Option<String>,
        within: Duration,
    },
    Cancel(u64),
    Swap(Side, NonZeroU8, Page<bool>),
    Empty {},
    Nothing(()),
    Wide(i128, u128),
    Small {
        byte: i8,
        ratio: f32,
        letter: char,
        address: IpAddr,
        digest: [u8; 2],
        raw: CString,
    },
    Maybe(Option<Option<Term>>),
    Maps {
        sides: BTreeMap<u32, Side>,
        nested: BTreeMap<String, BTreeMap<String, Vec<Term>>>,
    },
    Seats(BTreeMap<(u8, u8), u8>),
    Ratio(f64),
    Pages(Vec<Page<String>>),
    Numbers(Page<u64>),
    Term(Term),
    Tree(Tree),
    Lists(Lists),
    Outcome(Result<Response, String>),
    Clash(ShapesShow, Point),
    #[serde(rename = "kebab-case")]
    Renamed {
        r#type: Id,
        from: Option<Side>,
    },
}

#[derive(Serialize, Deserialize)]
enum Side {
    Buy,
    Sell,
}

#[derive(Serialize, Deserialize)]
struct Page<T> {
    items: Vec<T>,
}

#[derive(Serialize, Deserialize)]
enum Term {
    Zero,
    Sum(Box<Self>, Box<Self>),
    Number(i64),
}

#[derive(Serialize, Deserialize)]
struct Tree {
    children: Vec<Self>,
    next: Option<Box<Self>>,
}

#[derive(Serialize, Deserialize)]
struct Lists(Vec<Self>);

#[derive(Serialize, Deserialize)]
struct Id(u16);

#[derive(Serialize, Deserialize)]
struct Point(i32, i32);

/// Clashes with a class in the generated Python.
#[derive(Serialize, Deserialize)]
struct Response {
    ok: bool,
}

/// Clashes with the reply's `Show` variant.
#[derive(Serialize, Deserialize)]
#[serde(rename = "reply_show")]
struct ShapesShow {
    shown: bool,
}

/// Distinct from the reply type, so that it gets its own components.
#[derive(Serialize, Deserialize)]
enum Request {
    Ping,
    Echo { value: Shapes },
}

const SAMPLES: &str = r#""Show"
"Hide"
"None"
{"Place":{"side":"Buy","price":1.5,"note":null,"within":{"secs":1,"nanos":2}}}
{"Cancel":18446744073709551615}
{"Swap":["Sell",7,{"items":[true]}]}
{"Empty":{}}
{"Nothing":null}
{"Wide":[-170141183460469231731687303715884105728,340282366920938463463374607431768211455]}
{"Small":{"byte":-1,"ratio":0.5,"letter":"ä","address":"::1","digest":[1,2],"raw":[255]}}
{"Maybe":null}
{"Maybe":{"Some":null}}
{"Maybe":"Zero"}
{"Seats":{}}
{"Seats":[[[1,2],3]]}
{"Ratio":"NaN"}
{"Ratio":"-Infinity"}
{"Maps":{"sides":{"1":"Buy"},"nested":{"a":{"b":["Zero",{"Number":1}]}}}}
{"Pages":[{"items":["a"]}]}
{"Numbers":{"items":[9007199254740993]}}
{"Term":{"Sum":[{"Sum":["Zero",{"Number":-1}]},"Zero"]}}
{"Tree":{"children":[{"children":[],"next":null}],"next":{"children":[],"next":null}}}
{"Lists":[[],[[]]]}
{"Outcome":{"Ok":{"ok":true}}}
{"Outcome":{"Err":"no"}}
{"Clash":[{"shown":true},[1,-1]]}
{"kebab-case":{"type":3,"from":"Sell"}}"#;

fn components() -> Map<String, Value> {
    let mut components = Map::new();
    add_service_types(
        &mut components,
        &[
            Schema::of_text::<Request>(),
            Schema::of_text::<Shapes>(),
            Schema::of_text::<()>(),
        ],
    );
    components
}

#[test]
fn the_samples_are_the_json_of_the_server() {
    for sample in SAMPLES.lines() {
        let input = Input {
            text: sample.as_bytes(),
            aliases: &Aliases::default(),
            size_max: 100,
        };
        let value: Shapes = input.read().expect(sample);
        assert_eq!(to_json(&value).unwrap(), sample);
    }
}

#[test]
fn every_object_and_every_enum_has_a_name() {
    fn is_nameless(part: &Value) -> bool {
        part["type"] == "object" || part["enum"].is_array() || has_nameless_part(part)
    }
    fn has_nameless_part(value: &Value) -> bool {
        let members = value.as_object().into_iter().flat_map(Map::values);
        members
            .chain(value.as_array().into_iter().flatten())
            .any(is_nameless)
    }
    for (name, component) in components() {
        assert!(!has_nameless_part(&component), "{name}: {component}");
    }
}

#[test]
fn equal_types_share_a_component_and_different_ones_do_not() {
    let all = components();
    let items =
        ["Page", "Page2", "Page3"].map(|name| &all[name]["properties"]["items"]["items"]["type"]);
    assert_eq!(items, ["boolean", "string", "integer"]);
    assert_eq!(
        all["RequestEchoFields"]["properties"]["value"],
        reference("Reply")
    );
    assert_eq!(
        all["TermSum"]["properties"]["Sum"]["items"],
        reference("Term")
    );
    assert_eq!(
        [&all["ReplyShow"]["type"], &all["ReplyShow2"]["type"]],
        ["string", "object"]
    );
    assert!(!all.contains_key("Side2") && !all.contains_key("Response"));
}

#[test]
fn the_recorded_components_are_current() {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../tests/clients/shapes.json"
    );
    let lines: Vec<_> = components()
        .iter()
        .map(|(name, component)| format!("\"{name}\": {component}"))
        .collect();
    let samples = SAMPLES.replace('\n', ",\n");
    let text = format!(
        "{{\"samples\": [\n{samples}\n], \"schemas\": {{\n{}\n}}}}\n",
        lines.join(",\n")
    );
    if env::var_os("HOVERCRAFT_UPDATE_DOCS").is_some() {
        fs::write(path, &text).unwrap();
    }
    assert!(
        fs::read_to_string(path).unwrap() == text,
        "{path} is outdated; run this test with HOVERCRAFT_UPDATE_DOCS=1"
    );
}
