//! The project that `hovercraft new` generates, as an example of a user's own binary.

use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};
use system_tests::{Scratch, Up, book, root, run, run_book};

#[test]
fn another_binary_runs_the_nodes_and_calls_its_methods() {
    let scratch = Scratch::new();
    let temporary = PathBuf::from(scratch.path(""));
    let up = Up::start(&["--exec", book().to_str().expect("the path is valid UTF-8")]);
    assert_eq!(up.ready["app"], "book");
    let config = up.config_path().to_string_lossy().into_owned();

    let call = |arguments: &[&str]| {
        run_book(
            &temporary,
            [&["call", "--timeout=30", "--config", &config], arguments].concat(),
        )
    };
    assert_eq!(call(&["add", "bolt", "3"]).json(), json!(3));
    assert_eq!(call(&["add", "item=bolt", "count=2"]).json(), json!(5));
    call(&["take", "bolt", "1"]).good();
    let refused = call(&["take", "bolt", "9"]);
    assert!(refused.code.is_some_and(|code| code != 0), "{refused:?}");
    assert_eq!(call(&["show"]).json(), json!({ "bolt": 4 }));
    let unknown = call(&["hide"]);
    assert!(unknown.bad(2).contains("hide"), "{unknown:?}");

    // Placeholders adapt `--exec` to a binary with a different command line.
    let command = format!("{} node --id={{id}} --config={{config}}", book().display());
    let other = Up::start(&["--nodes", "1", "--exec", &command]);
    assert_eq!(other.ids(), [1]);
}

#[test]
fn its_demo_compares_every_reply_with_a_new_execution_of_the_log() {
    let scratch = Scratch::new();
    let temporary = PathBuf::from(scratch.path(""));
    let report = scratch.path("report");
    let finished = run_book(
        &temporary,
        ["demo", "--json", "--seconds", "3", "--report", &report],
    );
    let last = finished.good().lines().last().unwrap_or_default();
    let value: Value = serde_json::from_str(last).expect("the last line is JSON");
    assert_eq!(
        (&value["linearizable"], &value["parts_name"]),
        (&true.into(), &"log entries executed again".into())
    );
    assert!(value["parts"].as_u64() > Some(100), "{value}");
    assert_ne!(value["killed"], value["leader_after"]);
}

#[test]
fn its_texts_have_its_own_name() {
    let scratch = Scratch::new();
    let temporary = PathBuf::from(scratch.path(""));
    let lost = run_book(&temporary, ["status"]);
    assert!(lost.bad(1).contains("`book up`"), "{lost:?}");

    for command in [
        &["help"][..],
        &["help", "up"],
        &["help", "node"],
        &["help", "cluster", "add"],
        &["help", "bench"],
    ] {
        let help = run_book(&temporary, command);
        assert!(
            help.good().contains("book ") && !help.stdout.contains("hovercraft up"),
            "{help:?}"
        );
        assert!(
            !help.stdout.contains("hovercraft node") && !help.stdout.contains("hovercraft bench"),
            "{help:?}"
        );
    }

    let scale = run_book(&temporary, ["help", "bench", "scale"]);
    assert!(
        scale.good().contains("--nodes 5") && !scale.stdout.contains("--service-time"),
        "{scale:?}"
    );

    assert!(
        run_book(&temporary, ["--version"])
            .good()
            .starts_with("book (HovercRaft ")
    );
    let absent = run_book(&temporary, ["kv", "get", "a"]);
    assert!(
        absent.bad(2).contains("unrecognized subcommand"),
        "{absent:?}"
    );
}

#[test]
fn the_recorded_version_of_the_template_is_current() {
    let scratch = Scratch::new();
    let temporary = PathBuf::from(scratch.path(""));
    let directory = scratch.path("versions");
    assert!(
        run_book(&temporary, ["record", &directory])
            .good()
            .contains("recorded version 1 of book")
    );
    let recorded = fs::read_to_string(format!("{directory}/1.txt")).expect("the file exists");

    let file = root().join("apps/template/versions/1.txt");
    if std::env::var_os("HOVERCRAFT_UPDATE_DOCS").is_some() {
        // The binaries embed the old file until they are rebuilt.
        fs::write(&file, &recorded).expect("the file can be written");
        return;
    }
    let is_current = fs::read_to_string(&file).is_ok_and(|text| text == recorded);
    assert!(
        is_current,
        "{} is outdated; run this test with HOVERCRAFT_UPDATE_DOCS=1",
        file.display()
    );

    // A project with another name gets the same file, apart from that name.
    let path = scratch.path("shelf");
    run(["new", "order-shelf", "--path", &path]).good();
    let renamed = run_book(&temporary, ["record", &format!("{path}/versions")]);
    assert!(
        renamed
            .bad(1)
            .contains("the service `order-shelf`, but this build has `book`"),
        "{renamed:?}"
    );
    let text = fs::read_to_string(format!("{path}/versions/1.txt")).expect("the file exists");
    assert_eq!(
        text.replace("order-shelf", "book")
            .replace("OrderShelf", "Book"),
        recorded
    );
}

#[test]
fn a_new_project_never_replaces_files() {
    let scratch = Scratch::new();
    let path = scratch.path("shelf");
    let created = run(["new", "shelf", "--path", &path]);
    assert!(created.good().contains("cargo run"), "{created:?}");
    let by_version = format!(
        "hovercraft = {{ version = \"{}\",",
        env!("CARGO_PKG_VERSION")
    );
    let manifest = fs::read_to_string(format!("{path}/Cargo.toml")).expect("the file exists");
    assert!(
        manifest.contains("name = \"shelf\"") && manifest.contains(&by_version),
        "{manifest}"
    );
    let main = fs::read_to_string(format!("{path}/src/main.rs")).expect("the file exists");
    assert!(
        main.contains("hovercraft::main(\"shelf\", Shelf::default)"),
        "{main}"
    );

    assert!(
        run(["new", "shelf", "--path", &path])
            .bad(2)
            .contains("not empty")
    );
    let nowhere = run([
        "new",
        "shelf",
        "--path",
        &scratch.path("other"),
        "--from-path",
        "/nonexistent",
    ]);
    assert!(
        nowhere.bad(2).contains("HovercRaft was not found"),
        "{nowhere:?}"
    );

    run([
        "new",
        "shelf",
        "--path",
        &scratch.path("other"),
        "--from-path",
        &root().to_string_lossy(),
    ])
    .good();
    let manifest = fs::read_to_string(scratch.path("other/Cargo.toml")).expect("the file exists");
    assert!(manifest.contains("/framework/hovercraft\","), "{manifest}");
}

#[test]
fn a_new_project_can_depend_on_git_and_has_the_exception_for_cargo_audit() {
    let scratch = Scratch::new();
    let path = scratch.path("shelf");
    let url = "https://example.com/hovercraft.git";
    let created = run(["new", "shelf", "--path", &path, "--from-git", url]);
    assert!(!created.good().contains("published"), "{created:?}");

    let read = |name| -> toml::Table {
        toml::from_str(&fs::read_to_string(format!("{path}/{name}")).unwrap()).unwrap()
    };
    assert_eq!(
        read("Cargo.toml")["dependencies"]["hovercraft"]["git"].as_str(),
        Some(url)
    );
    assert_eq!(
        read("Cargo.toml")["profile"]["release"]["overflow-checks"],
        true.into()
    );
    assert!(read("clippy.toml")["disallowed-methods"].is_array());
    assert_eq!(
        read(".cargo/audit.toml")["advisories"]["ignore"],
        vec!["RUSTSEC-2024-0437"].into()
    );
}

#[test]
fn every_binary_has_completions_and_manual_pages_under_its_own_name() {
    let scratch = Scratch::new();
    let directory = PathBuf::from(scratch.path("man1"));
    assert!(
        run_book(scratch.path("").as_ref(), ["completions", "bash"])
            .good()
            .contains("complete -F _book")
    );

    run_book(scratch.path("").as_ref(), ["manual", &scratch.path("man1")]).good();
    let page =
        fs::read_to_string(directory.join("book-cluster-backup.1")).expect("the page exists");
    assert!(
        page.contains("book cluster backup") && !page.contains("hovercraft cluster"),
        "{page}"
    );
    assert!(
        page.contains(".SH EXAMPLES\n") && !page.contains(".SH EXTRA"),
        "{page}"
    );

    for entry in fs::read_dir(&directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let example = format!("hovercraft {}", name.split('-').nth(1).unwrap_or("up"));
        let page = fs::read_to_string(&path).unwrap();
        assert!(!page.contains(&example), "{page}");
    }

    let version = run(["--version"]);
    assert!(
        version.good().contains(", commit ") && version.good().contains("WAL "),
        "{version:?}"
    );
}
