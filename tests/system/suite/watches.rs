//! `hovercraft kv watch` and expiring values, across a leader failure.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};

use system_tests::{HANG, Up, program};

#[test]
fn a_watch_prints_each_change_once_while_the_leader_dies() {
    const CHANGES: i64 = 120;
    let up = Up::start(&[]);
    up.set("a/0", "before");
    let watch = Watch::start(&up, "a/");

    for number in 1..=CHANGES {
        if number == CHANGES / 2 {
            up.kill(up.leader());
        }
        // Each change has a distinct value, so a missing or repeated one is detected.
        assert_eq!(
            up.kv(&["--timeout", "60", "incr", "a/n"]).good(),
            number.to_string()
        );
        if number % 10 == 0 {
            up.kv(&["--timeout", "60", "set", "b", "elsewhere"]).good();
        }
    }
    up.kv(&["del", "a/n"]).good();

    for number in 1..=CHANGES {
        assert_eq!(watch.next_line(), format!("set\ta/n\t{number}"));
    }
    assert_eq!(watch.next_line(), "del\ta/n");
    up.set("a/end", "x");
    assert_eq!(
        watch.next_line(),
        "set\ta/end\tx",
        "nothing is repeated later"
    );
}

#[test]
fn a_value_expires_although_the_leader_dies() {
    let up = Up::start(&[]);
    let watch = Watch::start(&up, "");
    up.kv(&["set", "--ttl", "2", "short", "x"]).good();
    up.kv(&["set", "--ttl", "3600", "long", "x"]).good();
    up.kill(up.leader());
    let lines: Vec<String> = (0..3).map(|_| watch.next_line()).collect();
    assert_eq!(lines, ["set\tshort\tx", "set\tlong\tx", "expired\tshort"]);
    up.kv(&["get", "short"]).bad(1);
    assert_eq!(up.get("long"), "x");
}

/// A running `hovercraft kv watch`.
struct Watch {
    child: Child,
    lines: Receiver<String>,
}

impl Watch {
    /// Returns once the watch is established.
    fn start(up: &Up, prefix: &str) -> Self {
        let mut command = Command::new(program());
        command
            .arg("kv")
            .arg("--config")
            .arg(up.config_path())
            .args(["watch", prefix]);
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the process can be started");

        let (sender, lines) = mpsc::channel();
        let (begin, begun) = mpsc::channel();
        let stdout = BufReader::new(child.stdout.take().expect("the stream is piped"));
        let stderr = BufReader::new(child.stderr.take().expect("the stream is piped"));
        std::thread::spawn(move || {
            stdout
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });
        std::thread::spawn(move || {
            stderr
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| begin.send(line))
        });

        let first = begun
            .recv_timeout(HANG)
            .expect("the watch reports that it has started");
        assert!(first.starts_with("watching"), "{first}");
        Self { child, lines }
    }

    #[track_caller]
    fn next_line(&self) -> String {
        self.lines
            .recv_timeout(HANG)
            .expect("the watch prints another change")
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}
