//! Files as people save them, and users' text in lists, errors and logs.

use std::fs;
use std::path::Path;
use std::process::Command;

use hovercraft_config::keys::{client_number, create_client};
use hovercraft_config::{ClusterConfig, trusted};
use system_tests::{Scratch, Up, finish, program, run};

/// Returns `text`, which ends with a newline, as various editors save it.
fn saved_forms(text: &str) -> [String; 5] {
    [
        format!("\u{feff}{text}"),
        text.replace('\n', "\r\n"),
        text.trim_end().to_owned(),
        format!("{text}\n"),
        format!("\u{feff}{text}\n").replace('\n', "\r\n"),
    ]
}

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn new_cluster_key(scratch: &Scratch) -> String {
    let file = scratch.path("cluster.key");
    run(["key", "new", &file]).good();
    file
}

#[test]
fn a_key_file_gives_the_same_secrets_however_it_is_saved() {
    let scratch = Scratch::new();
    let file = new_cluster_key(&scratch);
    let text = fs::read_to_string(&file).unwrap();
    let commands = [
        &["redis", "password", &file][..],
        &["key", "metrics", "--cluster", &file],
    ];
    let secrets = || commands.map(|command| run(command).good().to_owned());

    let expected = secrets();
    for form in saved_forms(&text) {
        fs::write(&file, &form).unwrap();
        assert_eq!(secrets(), expected, "{form:?}");
    }

    fs::write(&file, utf16(&text)).unwrap();
    for command in commands {
        assert!(run(command).stderr.contains("save it as UTF-8"));
    }
}

#[test]
fn credentials_are_the_same_however_they_are_saved() {
    let scratch = Scratch::new();
    // This provides a file that only its owner can read.
    let file = new_cluster_key(&scratch);
    for form in saved_forms("sésame\n") {
        fs::write(&file, &form).unwrap();
        let text = trusted::read_credentials(file.as_ref(), true).unwrap();
        assert_eq!(text.lines().next(), Some("sésame"), "{form:?}");
    }

    fs::write(&file, utf16("sesame")).unwrap();
    let error = trusted::read_credentials(file.as_ref(), true).unwrap_err();
    assert!(error.to_string().contains("save it as UTF-8"), "{error}");
}

#[test]
fn a_configuration_in_utf16_is_refused_with_the_remedy() {
    let scratch = Scratch::new();
    let file = scratch.path("cluster.toml");
    for text in ["group = 1\n", "\u{feff}group = 1\n"] {
        trusted::write(file.as_ref(), utf16(text)).unwrap();
        let error = ClusterConfig::load(Path::new(&file)).unwrap_err();
        assert!(error.to_string().contains("save it as UTF-8"), "{error}");
    }
}

#[test]
fn kv_escapes_lists_but_not_values() {
    let up = Up::start(&[]);
    let value = "\u{feff}é\r\n\x1b[2J\u{202e}";
    up.kv_with_input(&["set", "a\nb", "-"], value.as_bytes())
        .good();
    up.kv_with_input(&["set", "--hex", "615c6e62", "-"], b"\xef\xbb\xbfff\r\n")
        .good();

    assert_eq!(up.get("a\nb"), value);
    assert_eq!(up.kv(&["get", "--json", "a\nb"]).json()["value"], value);
    assert_eq!(
        Vec::from_iter(up.kv(&["scan"]).good().split(['\t', '\n'])),
        [
            r"a\nb",
            r"\u{feff}é\r\n\u{1b}[2J\u{202e}",
            r"a\\nb",
            r"\xff"
        ]
    );
}

#[test]
fn a_file_name_cannot_forge_an_error() {
    let failed = run(["status", "--config", "a\x1b[2J\nerror: forged"]);
    let error = failed.bad(2);
    assert!(error.contains("a\\u001b[2J\n  error: forged"), "{error}");
}

#[test]
fn a_name_with_invisible_parts_gets_no_key_but_can_be_revoked() {
    let up = Up::start(&[]);
    let source = up.config().key_source();
    let cluster = source.path().unwrap();
    let scratch = Scratch::new();
    let out = scratch.path("client.key");
    let issue = |name: &str| {
        let mut command = Command::new(program());
        command.args(["key", "client", name, "--out", &out, "--cluster"]);
        command.arg(cluster);
        finish(command, b"")
    };

    for (name, message) in [
        ("alice\r", r"'alice\r' for '<NAME>': the name contains a"),
        ("al\u{202e}ice", "contains a control character"),
        (" alice", "starts or ends with a space"),
        ("alice\u{a0}", "starts or ends with a space"),
        ("", "is empty"),
    ] {
        let refused = issue(name);
        assert!(refused.bad(2).contains(message), "{refused:?}");
    }
    issue("Zoë at the shop").good();

    let old = scratch.path("old.key");
    create_client(cluster, old.as_ref(), "alice\r", 0, None).unwrap();
    let revoked = up.cluster(&["revoke", "--file", &old, "--json"]).json();
    assert_eq!(revoked["revoked"][0], client_number("alice\r"));
}

/// A panic hook belongs to the whole process, so the test runs itself again.
#[test]
fn a_panic_message_stays_on_its_line() {
    const IS_CHILD: &str = "HOVERCRAFT_TEST_PANIC";
    if std::env::var_os(IS_CHILD).is_some() {
        hovercraft_control::log_output::escape_panics();
        panic!("no item a\nb\\n\x1b[2J");
    }

    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "text::a_panic_message_stays_on_its_line"]);
    command.env(IS_CHILD, "1");
    let log = finish(command, b"").stderr;
    let line = log.lines().next().unwrap();
    assert!(line.contains("panicked at "), "{log}");
    assert!(line.ends_with(r": no item a\nb\\n\u{1b}[2J"), "{log}");
}
