//! The commands nested in an application's own clap parser. See `src/bin/jobs/host.rs`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use system_tests::{
    Finished, HANG, Process, Scratch, Up, alive, finish, items, program, signal, until,
};

/// The application, with the commands in one of its two layouts.
struct Host {
    /// The arguments that precede the command name.
    layout: &'static [&'static str],
    temporary: Scratch,
}

impl Host {
    fn both_layouts() -> [Self; 2] {
        [&[][..], &["admin"]].map(|layout| Self {
            layout,
            temporary: Scratch::new(),
        })
    }

    /// Returns what a user types before the command name.
    fn path(&self) -> String {
        [&["jobs"], self.layout].concat().join(" ")
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(program().with_file_name("jobs"));
        command
            .env("JOBS_PROGRAM", "host")
            .env("TMPDIR", self.temporary.path(""));
        command
            .args(["--service", "queue", "--config", "own.toml"])
            .args(self.layout)
            .args(arguments);
        command
    }

    fn run(&self, arguments: &[&str]) -> Finished {
        finish(self.command(arguments), b"")
    }
}

#[test]
fn a_cluster_runs_through_the_parser_of_the_host() {
    for host in Host::both_layouts() {
        let directory = host.temporary.path("cluster");
        let command = host.command(&[
            "up",
            "--json",
            "--verbose",
            "--memory",
            "--gateway",
            "--dir",
            &directory,
        ]);
        let up = Up::spawn(command, directory.into());
        let config = up.config_path();
        let config = config.to_str().unwrap();

        // The nodes would reject this call unless they got the service name from the host's option.
        let added = host.run(&[
            "call",
            r#"{"Add": ["1", "paint"]}"#,
            "--timeout",
            "55",
            "--config",
            config,
        ]);
        assert!(added.good().contains("paint"), "{added:?}");
        until("`status` shows three nodes", || {
            let status = host.run(&["status", "--config", config, "--json"]);
            status.code == Some(0) && items(&status.json()["nodes"]).len() == 3
        });

        let mut http = host.command(&[
            "http",
            "--listen",
            "127.0.0.1:0",
            "--any-user",
            "--config",
            config,
        ]);
        let mut http = Process::spawn(http.stdout(Stdio::piped())).unwrap();
        let mut listening = String::new();
        BufReader::new(http.take_stdout().unwrap())
            .read_line(&mut listening)
            .unwrap();
        let mut stream =
            TcpStream::connect(listening.trim().trim_start_matches("listening on http://"))
                .unwrap();
        stream.set_read_timeout(Some(HANG)).unwrap();
        stream
            .write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        http.signal(libc::SIGTERM);
        until("the server has exited", || http.status().is_some());
        assert!(http.status().unwrap().success());

        let node = up.pid(1);
        assert!(signal(up.own_pid(), libc::SIGTERM));
        let (status, errors) = up.wait_for_exit();
        assert!(status.success() && !alive(node), "{errors}");
    }
}

#[test]
fn help_and_errors_name_the_path_of_the_commands() {
    for host in Host::both_layouts() {
        let path = host.path();

        let help = host.run(&["cluster", "--help"]);
        assert!(
            help.good().contains(&format!("Usage: {path} cluster")),
            "{help:?}"
        );
        assert!(
            help.good().contains(&format!("  {path} cluster init")),
            "{help:?}"
        );
        assert_eq!(
            host.run(&["help", "status"]).good(),
            host.run(&["status", "--help"]).good()
        );

        for (arguments, code, expected) in [
            (
                &["status", "--jsno"][..],
                2,
                format!("Usage: {path} status"),
            ),
            (&["cluster", "members"], 2, format!("`{path} status`")),
            (&["status"], 1, format!("`{path} up`")),
        ] {
            let failed = host.run(arguments);
            assert!(failed.bad(code).contains(&expected), "{failed:?}");
        }
    }
}

#[test]
fn the_host_keeps_its_own_command_and_options() {
    let [flattened, _] = Host::both_layouts();
    assert_eq!(
        flattened.run(&["node", "--verbose"]).good(),
        r#"config Some("own.toml"), verbose true"#
    );
}
