//! What `up` does with its data between runs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use system_tests::{Finished, Process, Scratch, Up, book, finish, program, signal, until};

/// A working directory for `up`, which also serves as its temporary directory.
struct Project(Scratch);

impl Project {
    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(program());
        command.args(["up", "--json"]).args(args);
        command
            .current_dir(self.path(""))
            .env("TMPDIR", self.path(""));
        command
    }

    fn up(&self, args: &[&str]) -> Up {
        let mut up = Up::spawn(self.command(args), PathBuf::new());
        let config = self.path(up.ready["config"].as_str().unwrap());
        config.parent().unwrap().clone_into(&mut up.directory);
        up
    }

    fn run(&self, args: &[&str]) -> Finished {
        finish(self.command(args), b"")
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path(name).into()
    }
}

/// Presses Ctrl-C, and returns stderr.
fn stop(up: Up) -> String {
    signal(up.own_pid(), libc::SIGINT);
    let (status, stderr) = up.wait_for_exit();
    assert!(status.success(), "{stderr}");
    stderr
}

fn data_of(up: &Up) -> &Path {
    up.ready["data"].as_str().unwrap().as_ref()
}

#[test]
fn up_continues_with_its_data_until_it_is_told_to_start_over() {
    let project = Project(Scratch::new());
    let up = project.up(&["--nodes", "1"]);
    let data = data_of(&up).to_owned();
    assert!(data.ends_with("hovercraft-data"), "{data:?}");
    assert_eq!(fs::read_to_string(data.join(".gitignore")).unwrap(), "*\n");
    assert_eq!(up.incr("visits"), "1");
    stop(up);

    // None of these may touch the data.
    let resized = project.run(&["--nodes", "3"]);
    assert!(resized.bad(2).contains("with 1 node, not 3") && resized.stderr.contains("--fresh"));
    let unreplicated = project.run(&["--fresh", "--mode", "unreplicated"]);
    assert!(unreplicated.bad(2).contains("--memory"));
    let counter = project.up(&["--nodes", "1", "--app", "counter"]);
    assert!(data_of(&counter).ends_with("hovercraft-counter-data"));
    stop(counter);
    let in_memory = project.up(&["--nodes", "1", "--memory"]);
    assert!(in_memory.ready["data"].is_null());
    assert_eq!(in_memory.incr("visits"), "1");
    stop(in_memory);

    let up = project.up(&[]);
    assert_eq!((up.ids(), up.incr("visits")), (vec![1], "2".to_owned()));
    stop(up);

    fs::write(data.join("notes"), "mine").unwrap();
    let key = fs::read(data.join("key")).unwrap();
    let up = project.up(&["--fresh"]);
    assert_eq!((up.ids().len(), up.incr("visits")), (3, "1".to_owned()));
    assert!(stop(up).contains(&format!("deleted {}", data.join("node-1").display())));
    assert!(data.join("notes").exists());
    assert_eq!(fs::read(data.join("key")).unwrap(), key);
}

#[test]
fn a_build_that_cannot_use_the_data_suggests_fresh() {
    let project = Project(Scratch::new());
    stop(project.up(&["--nodes", "1", "--data", "data"]));
    let other = project.run(&["--data", "data", "--exec", book().to_str().unwrap()]);
    assert!(other.bad(1).contains("add --fresh"), "{other:?}");
}

#[test]
fn fresh_deletes_nothing_that_is_in_use() {
    let project = Project(Scratch::new());
    let up = project.up(&["--nodes", "1"]);
    assert_eq!(up.incr("visits"), "1");
    assert!(project.run(&["--fresh"]).bad(1).contains("already running"));
    let shared = project.run(&["--fresh", "--dir", "second", "--data", "hovercraft-data"]);
    assert!(shared.bad(1).contains("another process is using"));

    let second = project.up(&["--fresh", "--nodes", "1", "--dir", "second"]);
    assert!(data_of(&second).ends_with("second/hovercraft-data"));
    assert_eq!(up.incr("visits"), "2");

    // Run the node by hand, without `up` and its lock.
    let config = project.0.path("cluster.toml");
    let mut by_hand = up.config();
    by_hand.nodes = system_tests::unicast_config(1).nodes;
    by_hand.fan_out = hovercraft_config::FanOut::Unicast;
    fs::write(&config, by_hand.to_toml()).unwrap();
    stop(up);
    let mut node = Command::new(program());
    let _node = Process::spawn(node.args(["node", "--id", "1", "--config", &config])).unwrap();
    let visits = || system_tests::run(["kv", "get", "visits", "--config", &config]).stdout;
    until("the node serves", || visits().trim_end() == "2");

    let refused = project.run(&["--fresh"]);
    assert!(refused.bad(1).contains("another process is using"));
    assert!(!refused.stderr.contains("deleted"));
}

#[test]
fn a_directory_that_up_did_not_create_is_left_alone() {
    let project = Project(Scratch::new());
    let letter = project.path("hovercraft-data/node-1/letter");
    fs::create_dir_all(letter.parent().unwrap()).unwrap();
    fs::write(&letter, "dear").unwrap();

    for args in [&[][..], &["--fresh", "--data", "hovercraft-data"]] {
        assert!(project.run(args).bad(1).contains("not marked as created"));
    }
    assert_eq!(
        fs::read_dir(project.path("hovercraft-data"))
            .unwrap()
            .count(),
        1
    );
    assert!(letter.exists());

    let unusable = project.run(&["--data", "hovercraft-data/node-1/letter/data"]);
    assert!(unusable.bad(1).contains("--memory"), "{unusable:?}");
}
