//! The `call` command, for a service with methods.

use std::fs;
use std::process::Command;

use hovercraft::client_key_of;
use hovercraft_config::ClusterConfig;
use serde_json::json;
use system_tests::{Finished, Scratch, Up, counter, finish, run, run_with_input, until};

fn till() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jobs"));
    command.env("JOBS_PROGRAM", "till");
    command
}

fn call(config: &str, arguments: &[&str]) -> Finished {
    let mut command = till();
    command.arg("call").args(arguments);
    command.args(["--timeout=30", "--config", config]);
    finish(command, b"")
}

#[test]
fn methods_are_listed_without_a_cluster() {
    let deposit = "deposit(account: String, amount: u128, [cap: Option<u128>]) -> u128";
    let listed = call("none.toml", &[]);
    let start = format!("{deposit}\n    Pays into an account.\nwithdraw(");
    assert!(listed.good().starts_with(&start), "{listed:?}");

    for wrong in [&["depot"][..], &["depot", "ada"], &["deposit", "sum=1"]] {
        let refused = call("none.toml", wrong);
        let message = refused.bad(2);
        assert!(
            message.contains(deposit) && message.contains("Nothing was sent"),
            "{message}"
        );
    }
    assert!(run(["call"]).bad(2).contains("whole requests"));
}

#[test]
fn a_wrong_value_is_named_and_nothing_is_sent() {
    let misspelled = r#"{"number": 0, "hash": 0, "Hash": 1}"#;
    for (arguments, why) in [
        (["ack", misspelled], "cursor: unknown field `Hash`"),
        (["balances", r#"["a", 7]"#], "accounts[1]: invalid type"),
    ] {
        let refused = call("none.toml", &arguments);
        assert!(refused.bad(2).contains(why), "{refused:?}");
    }

    let utf16 = run_with_input(["call", "-"], b"\xff\xfe{\0}\0");
    assert!(utf16.bad(2).contains("UTF-16"), "{utf16:?}");
}

#[test]
fn a_method_prints_its_bare_result_or_fails_with_its_error() {
    let up = Up::start_program(till(), &["--nodes", "1"]);
    let config = up.config_path().to_string_lossy().into_owned();
    let call = |line: &str| call(&config, &Vec::from_iter(line.split(' ')));

    assert_eq!(call("deposit 007 5").good(), "5");
    for _ in 0..2 {
        let repeated = call("deposit amount=2 account=007 --idempotency-key one");
        assert_eq!(repeated.good(), "7");
    }
    // A new argument with its default value doesn't make this another request.
    assert_eq!(call("deposit 007 2 null --idempotency-key one").good(), "7");
    assert_eq!(call("withdraw 007 1").good(), "6");

    let overdrawn = call("withdraw 007 9");
    let message = overdrawn.bad(1);
    assert!(
        message.contains(r#"`withdraw` returned the error {"balance":6}"#),
        "{message}"
    );
    assert_eq!(overdrawn.stdout, "");

    let whole = call(r#"{"Withdraw":{"account":"007","amount":9}}"#);
    assert_eq!(
        whole.json(),
        json!({ "Withdraw": { "Err": { "balance": 6 } } })
    );
}

#[test]
fn without_room_for_its_key_a_write_is_refused_and_a_retry_is_answered() {
    let up = Up::start_program(till(), &["--nodes", "3"]);
    let config = up.config_path().to_string_lossy().into_owned();
    let deposit = |key: u32| {
        let key = key.to_string();
        call(&config, &["deposit", "ada", "1", "--idempotency-key", &key])
    };

    // One client key may use 4,500 bytes, and each of its generations counts 4,096.
    up.cluster(&["set", "limits.idempotency_bytes_max=6000"])
        .good();
    assert_eq!([deposit(1).good(), deposit(2).good()], ["1", "2"]);
    let refused = deposit(3);
    assert!(refused.bad(1).contains("not executed"), "{refused:?}");
    assert!(refused.bad(1).contains("no space"), "{refused:?}");
    assert_eq!(deposit(1).good(), "1");

    up.cluster(&["set", "limits.idempotency_bytes_max=0"])
        .good();
    assert_eq!(deposit(3).good(), "3");
    until("the refusal is counted", || {
        counter(&up.status(), up.leader(), "idempotency.writes_refused") == 1
    });
}

#[test]
fn a_backup_is_read_with_the_configured_key() {
    let scratch = Scratch::new();
    let [backup, ada_key, ada] = ["backup", "ada.key", "ada.toml"].map(|name| scratch.path(name));
    let up = Up::start_program(till(), &["--nodes", "3"]);
    let owner = up.config_path().to_string_lossy().into_owned();
    let source = up.config().key_source();
    let key = source.path().unwrap().to_str().unwrap();

    run(["key", "client", "ada", "--cluster", key, "--out", &ada_key]).good();
    let config = ClusterConfig {
        key_file: Some(ada_key.into()),
        ..up.config()
    };
    fs::write(&ada, config.to_toml()).unwrap();
    up.cluster(&["backup", &backup]).good();

    for (config, number, is_operator) in [
        (&ada, client_key_of("ada"), false),
        (&owner, hovercraft::CLUSTER_KEY, true),
    ] {
        let live = call(config, &["caller"]).json();
        let past = call(config, &["caller", "--backup", &backup, "--key", key]).json();
        for seen in [live, past] {
            assert_eq!(seen["key"], number, "{seen}");
            assert_eq!(seen["is_operator"], is_operator, "{seen}");
        }
    }
}
