//! The types and descriptions are those that `#[hovercraft::service]` would generate.

use serde::{Deserialize, Serialize};

use super::*;
use crate::json::{Aliases, Input, to_json};

#[derive(Serialize, Deserialize, PartialEq, Debug)]
enum Request {
    Clear,
    Pay {
        to: Account,
        amount: u128,
    },
    Tag {
        side: Side,
        #[serde(alias = "change")]
        delta: i32,
        parts: Vec<u8>,
    },
    ClearV2 {
        #[serde(default)]
        keep: u32,
    },
    PayV2 {
        to: Account,
        amount: u128,
        #[serde(default)]
        note: Option<String>,
    },
}

#[derive(Serialize, Deserialize)]
enum Reply {
    Clear(()),
    Pay(Result<u128, String>),
    Tag(Side),
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
struct Account(String);

#[derive(Serialize, Deserialize, PartialEq, Debug)]
enum Side {
    Ok(u8),
    Err(u8),
    Buy,
}

const fn form(variant: &'static str, index: usize, arguments: &'static [&'static str]) -> Form {
    Form {
        variant,
        index,
        arguments,
    }
}

const METHODS: &[Method] = &[
    Method {
        name: "transfer",
        former_names: &["pay"],
        doc: " Moves money\n to an account.\n\n Fails if:\n   - it is closed\n",
        class: Class::Write,
        forms: &[
            form("Pay", 1, &["to", "amount"]),
            form("PayV2", 4, &["to", "amount", "note"]),
        ],
    },
    Method {
        name: "clear",
        former_names: &[],
        doc: "",
        class: Class::Write,
        forms: &[form("Clear", 0, &[]), form("ClearV2", 3, &["keep"])],
    },
    Method {
        name: "tag",
        former_names: &[],
        doc: " Tags.\n",
        class: Class::Read,
        forms: &[form("Tag", 2, &["side", "delta", "parts"])],
    },
];

fn methods() -> JsonMethods {
    let request = Schema::of_text::<Request>();
    JsonMethods::new(METHODS, &request, &Schema::of_text::<Reply>())
}

fn from_json(name: &str, arguments: &str) -> Result<Request, String> {
    let methods = methods();
    let method = methods.find(name).unwrap();
    let input = Input {
        text: &method.request(arguments.as_bytes())?,
        aliases: &Aliases::default(),
        size_max: usize::MAX,
    };
    input.read().map_err(|error| method.explain(error))
}

fn from_words(line: &str) -> Result<Request, String> {
    let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
    let arguments = methods()
        .find(&words[0])
        .unwrap()
        .parse_words(&words[1..])?;
    from_json(&words[0], &arguments)
}

fn pay(to: &str, amount: u128) -> Request {
    let to = Account(to.to_owned());
    let note = None;
    Request::PayV2 { to, amount, note }
}

#[test]
fn a_call_may_omit_the_arguments_that_were_added() {
    for empty in ["", " \n", "{}", "\u{feff}\r\n", "\u{feff}{}\r\n"] {
        assert_eq!(from_json("clear", empty), Ok(Request::ClearV2 { keep: 0 }));
    }
    assert_eq!(
        from_json("clear", r#"{"keep": 2}"#),
        Ok(Request::ClearV2 { keep: 2 })
    );
    assert_eq!(
        from_json("transfer", r#"{"amount": 1, "to": "ada"}"#),
        Ok(pay("ada", 1))
    );
    assert!(matches!(
        from_json("transfer", r#"{"note": "rent", "to": "ada", "amount": 1}"#),
        Ok(Request::PayV2 { note: Some(_), .. })
    ));
}

#[test]
fn a_former_name_works_but_is_not_listed() {
    let methods = methods();
    assert_eq!(methods.find("pay").map(JsonMethod::name), Some("transfer"));
    assert!(methods.find("Pay").is_none());
    assert_eq!(
        methods.listing(),
        "\
transfer(to: Account, amount: u128, [note: Option<String>]) -> Result<u128, String>
    Moves money to an account.
clear([keep: u32])
tag(side: Side, delta: i32, parts: Vec<u8>) -> Side
    Tags."
    );
    assert_eq!(methods.all()[0].docs().1, "Fails if:\n  - it is closed");
}

#[test]
fn invalid_arguments_are_explained_with_the_signature() {
    for (arguments, why) in [
        (r#"{"kepe": 1}"#, "unknown argument `kepe`"),
        ("[1]", "expected an object"),
        ("{\0}\0", "UTF-16"),
        (r#"{"a\nb": 1}"#, r"unknown argument `a\nb`"),
        (r#"{"keep": "1"}"#, "`: keep: invalid type"),
        (r#"{"keep": 1}, "Pay": {}"#, "trailing characters"),
        (r#"{"keep": 1"#, "EOF"),
    ] {
        let error = from_json("clear", arguments).expect_err(arguments);
        assert!(
            error.contains("`clear([keep: u32])`") && error.contains(why),
            "{error}"
        );
    }

    let error = from_json("transfer", r#"{"to": "ada"}"#).unwrap_err();
    assert!(error.ends_with("missing field `amount`"), "{error}");
}

#[test]
fn results_are_bare_and_keep_all_digits() {
    let methods = methods();
    let check = |name: &str, reply: Reply, expected: Option<Outcome<'_>>| {
        let reply = to_json(&reply).unwrap();
        let outcome = methods.find(name).unwrap().outcome(reply.as_bytes());
        assert_eq!(outcome.ok(), expected, "{reply}");
    };

    let max = u128::MAX.to_string();
    let value = Some(Outcome::Value(max.as_bytes()));
    check("transfer", Reply::Pay(Ok(u128::MAX)), value);
    let error = Some(Outcome::Error(br#""closed""#));
    check("transfer", Reply::Pay(Err("closed".into())), error);
    check("clear", Reply::Clear(()), Some(Outcome::Value(b"null")));
    // Only a `Result` is unwrapped, whatever another enum calls its variants.
    let own_enum = Some(Outcome::Value(br#"{"Err":1}"#));
    check("tag", Reply::Tag(Side::Err(1)), own_enum);
    check("tag", Reply::Clear(()), None);
}

#[test]
fn words_are_strings_or_json_depending_on_the_type() {
    let max = u128::MAX;
    for (line, to, amount) in [
        (format!("transfer ada {max}"), "ada", max),
        ("transfer 7 7".to_owned(), "7", 7),
        ("transfer 5 to=a=\"b".to_owned(), "a=\"b", 5),
        ("transfer amount=5 null".to_owned(), "null", 5),
        ("transfer ada 5 null".to_owned(), "ada", 5),
        ("transfer /a?b=c 5".to_owned(), "/a?b=c", 5),
        ("transfer \t[\"a\"]\n 5".to_owned(), "\t[\"a\"]\n", 5),
    ] {
        assert_eq!(from_words(&line), Ok(pay(to, amount)), "{line}");
    }

    let tag = Request::Tag {
        side: Side::Buy,
        delta: -3,
        parts: vec![1, 2],
    };
    assert_eq!(from_words("tag Buy change=-3 [1,2]"), Ok(tag));
    assert_eq!(from_words("clear"), Ok(Request::ClearV2 { keep: 0 }));
}

#[test]
fn wrong_words_are_refused() {
    for (line, why) in [
        ("transfer too=ada 5", "unknown argument `too`"),
        (
            "transfer ada 5 rent more",
            "`more` is one argument too many",
        ),
        ("transfer ada five", "invalid arguments for `transfer("),
        ("transfer to=a to=b 5", "duplicate field `to`"),
        ("transfer ada", "missing field `amount`"),
        ("tag Buy 1 [1,256]", "`: parts[1]: invalid value"),
        ("tag Buy 1 [1,", "`parts` is not valid JSON"),
        // A word can't add a member to the object.
        ("clear 1,\"keep\":2", "expected u32"),
    ] {
        let error = from_words(line).expect_err(line);
        assert!(error.contains(why), "{error}");
    }
}

#[test]
fn an_endless_chain_of_options_is_not_a_string() {
    #[derive(Serialize, Deserialize)]
    struct Chain(Option<Box<Self>>);

    assert!(!is_string(&Schema::of_text::<Chain>(), Schema::ROOT));
}
