//! Reading a feed from Python.

use std::process::Command;

use super::methods::start_till;
use super::server::parse;

const PAGE: &str = include_str!("../../../../docs/guide/http.md");

/// Reads two events, trims the first, and then reads from the start and from a foreign cursor.
const SCRIPT: &str = r#"
call("order", item="bolt")
entries = follow(START)
first = next(entries)
call("order", item="nut")
for entry in first, next(entries):
    print(entry["cursor"]["number"], entry["event"]["Ordered"]["item"])

call("ack", cursor=first["cursor"])
for cursor in START, {"number": 2, "hash": 0}:
    try:
        next(follow(cursor))
    except LookupError as error:
        print(*error.args[0])
"#;

/// Returns the first Python block after `heading`.
fn python_block(heading: &str) -> &'static str {
    let (_, section) = PAGE.split_once(heading).expect("the page has the heading");
    let (_, rest) = section
        .split_once("```python\n")
        .expect("the section has Python code");
    rest.split_once("```").expect("the code ends").0
}

#[test]
fn the_python_consumer_in_the_documentation_works() {
    let (_up, server) = start_till();
    let openapi = parse(&server.send("GET /openapi.json HTTP/1.1", "").1);
    let cursor = &openapi["components"]["schemas"]["Cursor"];
    assert_eq!(cursor["properties"]["hash"]["type"], "integer", "{openapi}");

    let (client, _) = python_block("## Retries\n")
        .split_once("\nprint(")
        .expect("the client ends with a call");
    let code = [client, python_block("## Feeds\n"), SCRIPT]
        .join("\n")
        .replace("localhost:8080", &server.address);
    let output = prerequisites::require!(
        "python3",
        Command::new("python3").args(["-c", &code]).output()
    );
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "1 bolt\n2 nut\nTrimmed\nDiverged\n",
        "{output:?}"
    );
}
