//! A service's methods as routes and as OpenAPI operations.

use std::process::Command;

use serde_json::{Value, json};
use system_tests::Up;

use super::server::{Server, parse};

fn till() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jobs"));
    command.env("JOBS_PROGRAM", "till");
    command
}

pub(super) fn start_till() -> (Up, Server) {
    let up = Up::start_program(till(), &["--nodes", "1"]);
    let server = Server::of_program(till(), &up);
    (up, server)
}

#[test]
fn a_method_takes_bare_arguments_and_returns_a_bare_result() {
    let (_up, server) = start_till();
    let post = |path: &str, body: &str| server.send(&format!("POST {path} HTTP/1.1"), body);
    let ada = |amount: u128| format!(r#"{{"account": "ada", "amount": {amount}}}"#);

    let large = u128::MAX - 9;
    assert_eq!(post("/call/deposit", &ada(large)), (200, large.to_string()));
    let (status, body) = post("/call/withdraw", &ada(u128::MAX));
    assert_eq!((status, &parse(&body)["executed"]), (424, &json!("yes")));
    let error = format!(r#""error":{{"balance":{large}}}"#);
    assert!(body.contains(&error), "{body}");
    assert_eq!(post("/call/withdraw", &ada(large - 1)), (200, "1".into()));

    assert_eq!(
        post("/call/add", &ada(1)),
        (200, "2".into()),
        "a former name"
    );
    let capped = r#"{"account": "ada", "amount": 9, "cap": 3}"#;
    assert_eq!(post("/call/deposit", capped), (200, "3".into()));
    let ordered = post("/call/order", r#"{"item": "bolt"}"#);
    assert_eq!(ordered, (200, "null".into()));

    let session = server.open_session(60);
    for (prefix, has_session) in [("", false), (session.as_str(), true)] {
        let (_, caller) = post(&format!("{prefix}/call/caller"), "");
        assert_eq!(parse(&caller)["has_session"], has_session, "{caller}");
    }

    // A key identifies the request, whichever route it came through.
    let with_key = |path: &str, body: &str| {
        server.send(
            &format!("POST {path} HTTP/1.1\r\nidempotency-key: one"),
            body,
        )
    };
    assert_eq!(with_key("/call/deposit", &ada(1)), (200, "4".into()));
    assert_eq!(with_key("/call/deposit", &ada(1)), (200, "4".into()));
    let whole = format!(r#"{{"Add": {}}}"#, ada(1));
    assert_eq!(with_key("/call", &whole), (200, r#"{"Add":4}"#.into()));
    assert_eq!(with_key("/call/deposit", &ada(2)).0, 422);

    let nested = r#"{"after": {"number": 0, "hash": 0, "more": 1}}"#;
    let many = json!({ "accounts": vec![""; 100_000] }).to_string();
    for (path, body, expected, why) in [
        ("/call/depot", "", 404, "`deposit`, `withdraw`"),
        ("/call/deposit", "", 400, "missing field `account`"),
        ("/call/deposit", r#"{"sum": 1}"#, 400, "amount: u128"),
        ("/call/changes", nested, 400, "unknown field `more`"),
        ("/call/balances", many.as_str(), 413, "limits.request_max"),
        ("/sessions/none/call/caller", "", 404, "no such session"),
    ] {
        let (status, problem) = post(path, body);
        assert!(status == expected && problem.contains(why), "{problem}");
        assert_eq!(parse(&problem)["executed"], "no");
    }
    assert_eq!(server.send("GET /call/caller HTTP/1.1", "").0, 405);
}

#[test]
fn each_method_is_a_typed_operation() {
    let (_up, server) = start_till();
    let (_, text) = server.send("GET /openapi.json HTTP/1.1", "");
    let api = parse(&text);
    let schemas = &api["components"]["schemas"];
    let operation = |name: &str| &api["paths"][format!("/call/{name}")]["post"];
    let reference = |name: &str| json!({ "$ref": format!("#/components/schemas/{name}") });
    let schema_of = |part: &Value| part["content"]["application/json"]["schema"].clone();

    let deposit = operation("deposit");
    assert_eq!(deposit["operationId"], "deposit");
    assert_eq!(deposit["summary"], "Pays into an account.");
    assert_eq!(deposit["description"], "Returns the new balance.");
    assert_eq!(deposit["parameters"][0]["name"], "Idempotency-Key");
    assert_eq!(
        schema_of(&deposit["requestBody"]),
        reference("DepositArguments")
    );
    assert_eq!(
        schemas["DepositArguments"]["required"],
        json!(["account", "amount"])
    );
    assert!(schemas["DepositArguments"]["properties"]["cap"].is_object());
    assert!(deposit["responses"]["424"].is_null());
    assert!(operation("add").is_null(), "a former name");
    assert!(operation("caller")["requestBody"].is_null());

    let withdraw = &operation("withdraw")["responses"];
    assert_eq!(schema_of(&withdraw["200"])["format"], "uint128");
    assert_eq!(
        withdraw["424"]["content"]["application/problem+json"]["schema"],
        reference("WithdrawProblem")
    );
    assert_eq!(
        schemas["WithdrawProblem"]["properties"]["error"],
        reference("Overdrawn")
    );
    assert_eq!(
        schema_of(&operation("balances")["responses"]["200"])["items"],
        reference("BalancesResult")
    );

    let in_session = &api["paths"]["/sessions/{session}/call/withdraw"]["post"];
    assert_eq!(in_session["operationId"], "session.withdraw");
    assert_eq!(&in_session["responses"], withdraw);

    for name in schemas.as_object().unwrap().keys() {
        assert!(!name.contains(char::is_numeric), "{name}");
    }
    for rest in text.split("#/components/schemas/").skip(1) {
        let (name, _) = rest.split_once('"').unwrap();
        assert!(schemas[name].is_object(), "{name} is not defined");
    }
}
