//! A cluster with an archiver, and an operator who follows the documentation.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use hovercraft_config::keys::create_client;
use hovercraft_config::{ClusterConfig, Durability};
use r2p2::wire::ClientKey;
use serde_json::Value;
use system_tests::nodes::Nodes;
use system_tests::{
    Finished, Process, Scratch, finish, items, program, root, unicast_config, until,
};

/// The binary and service that a site runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Build {
    Kv,
    #[cfg_attr(not(target_os = "linux"), expect(dead_code))]
    Redis,
    Ledger,
    /// A service of the `jobs` binary.
    Jobs(&'static str),
}

/// Runs commands in a private working directory, with the archive in `archive`.
pub(crate) struct Site {
    archiver: Option<Process>,
    pub(crate) nodes: Nodes,
    /// Used for all processes started from now on.
    pub(super) build: Build,
    work: Scratch,
}

impl Site {
    /// Starts a durable cluster, without an archiver.
    pub(crate) fn start(build: Build, nodes: usize) -> Self {
        Self::with_config(build, unicast_config(nodes))
    }

    pub(super) fn with_config(build: Build, config: ClusterConfig) -> Self {
        let first: Vec<u16> = config
            .nodes
            .iter()
            .filter(|entry| !entry.join)
            .map(|entry| entry.id)
            .collect();
        let nodes = Nodes::new(ClusterConfig {
            durability: Some(Durability::Os),
            ..config
        });
        let mut site = Self {
            archiver: None,
            nodes,
            build,
            work: Scratch::new(),
        };

        for id in first {
            site.start_node(id);
        }
        site.nodes.cluster(&["wait"]).good();
        site
    }

    pub(crate) fn start_node(&mut self, id: u16) {
        let options: &[&str] = if self.build == Build::Redis {
            &["--app", "redis"]
        } else {
            &[]
        };
        let command = self.command(&self.binary());
        self.nodes.start_program(id, command, options);
    }

    /// Kills the leader with SIGKILL, and returns its id.
    pub(crate) fn kill_leader(&mut self) -> u16 {
        let leader = self.nodes.members()["leader"].as_u64().unwrap() as u16;
        self.nodes.signal(leader, libc::SIGKILL);
        self.nodes.wait_for_exit(leader);
        leader
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.work.path(name).into()
    }

    fn binary(&self) -> PathBuf {
        match self.build {
            Build::Kv | Build::Redis => program().to_owned(),
            Build::Ledger => program().with_file_name("ledger-under-test"),
            Build::Jobs(_) => program().with_file_name("jobs"),
        }
    }

    fn command(&self, executable: &Path) -> Command {
        let mut command = Command::new(executable);
        command.current_dir(self.path(""));
        if let Build::Jobs(name) = self.build {
            command.env("JOBS_PROGRAM", name);
        }
        command
    }

    /// Runs the binary with the cluster's configuration.
    pub(super) fn run(&self, arguments: &[&str]) -> Finished {
        let mut command = self.command(&self.binary());
        command
            .args(arguments)
            .arg("--config")
            .arg(self.nodes.path());
        finish(command, b"")
    }

    /// Sends a request to the cluster, and returns the reply.
    #[track_caller]
    pub(super) fn call(&self, request: Value) -> Value {
        self.run(&["call", "--timeout=30", &request.to_string()])
            .json()
    }

    /// Sends a read to a backup, and returns the reply.
    #[track_caller]
    pub(super) fn read(&self, backup: &str, request: Value) -> Value {
        self.run(&["call", "--backup", backup, &request.to_string()])
            .json()
    }

    pub(super) fn replay(&self, until: &str, out: &str, options: &[&str]) -> Finished {
        self.run(
            &[
                &[
                    "cluster", "replay", "archive", "--until", until, "--out", out,
                ],
                options,
            ]
            .concat(),
        )
    }

    /// Returns the ranges that can be recovered.
    #[track_caller]
    pub(super) fn ranges(&self) -> Vec<Value> {
        items(&self.run(&["cluster", "log", "archive", "--json"]).json()["ranges"]).clone()
    }

    /// Returns the executed writes after the first base whose request contains `text`.
    #[track_caller]
    pub(crate) fn writes(&self, text: &str) -> Vec<Value> {
        let since = self.ranges()[0]["first"].as_u64().unwrap() + 1;
        let mut writes = parse_writes(
            self.run(&["cluster", "log", "archive", "--since", &since.to_string()])
                .good(),
        );
        writes.retain(|write| write["request"].to_string().contains(text));
        writes
    }

    /// Starts the archiver, and waits until the archive is up to date.
    #[track_caller]
    pub(crate) fn start_archiver(&mut self) {
        self.start_archiver_with(&self.nodes.path(), &[]);
    }

    #[track_caller]
    pub(super) fn start_archiver_with(&mut self, config: &Path, options: &[&str]) {
        assert!(self.archiver.is_none(), "the archiver is already running");
        let mut command = self.command(&self.binary());
        command
            .args(["cluster", "backup", "archive", "--follow", "--config"])
            .arg(config)
            .args(options);
        command
            .env("RUST_LOG", "info")
            .stdout(Stdio::null())
            .stderr(File::create(self.path("archiver.log")).unwrap());

        self.archiver = Some(Process::spawn(&mut command).unwrap());
        self.await_archiver("the archive is up to date", 1);
    }

    /// Waits until the running archiver has logged `text` at least `times` times.
    #[track_caller]
    pub(super) fn await_archiver(&mut self, text: &str, times: usize) {
        until(text, || {
            assert_eq!(
                self.archiver.as_mut().unwrap().status(),
                None,
                "the archiver has exited"
            );
            self.archiver_log().matches(text).count() >= times
        });
    }

    /// Returns the log of the latest archiver.
    pub(super) fn archiver_log(&self) -> String {
        fs::read_to_string(self.path("archiver.log")).unwrap_or_default()
    }

    /// Stops the archiver with SIGTERM, after which every acknowledged write is in the archive.
    #[track_caller]
    pub(crate) fn stop_archiver(&mut self) {
        let mut archiver = self.archiver.take().expect("the archiver is running");
        assert_eq!(archiver.status(), None, "the archiver has exited");
        archiver.signal(libc::SIGTERM);
        until("the archiver has exited", || archiver.status().is_some());
        assert_eq!(archiver.status().unwrap().code(), Some(0));
    }

    /// Restarts the archiver, which is quicker than waiting for its next file.
    #[track_caller]
    pub(crate) fn flush(&mut self) {
        self.stop_archiver();
        self.start_archiver();
    }

    pub(crate) fn kill_archiver(&mut self) {
        self.archiver
            .take()
            .expect("the archiver is running")
            .kill();
    }

    /// Runs a shell block from the docs and returns its output. `systemctl` lines are emulated on
    /// this site's processes, and the rest goes to bash.
    #[track_caller]
    pub(crate) fn follow(&mut self, block: &str) -> String {
        let is_systemctl = |line: &str| line.starts_with("systemctl ");
        let lines: Vec<&str> = block.lines().collect();
        let mut output = String::new();
        for lines in lines.chunk_by(|first, second| !is_systemctl(first) && !is_systemctl(second)) {
            if is_systemctl(lines[0]) {
                self.systemctl(lines[0]);
            } else {
                output += self.bash(&lines.join("\n"), &[]).good();
                output.push('\n');
            }
        }
        output
    }

    /// Runs a block written for node 1 on each of the three nodes.
    #[track_caller]
    pub(super) fn follow_on_each_node(&mut self, block: &str) {
        let data = self.nodes.config.data_dir.clone().unwrap();
        for id in 1..=3 {
            let mut own = block.to_owned();
            for prefix in ["node@", "node-", "--id "] {
                own = own.replace(&format!("{prefix}1"), &format!("{prefix}{id}"));
            }
            self.follow(&own.replace("/var/lib/hovercraft/", &format!("{}/", data.display())));
        }
    }

    /// Follows the "Roll back" section to restore the backup `before`. Returns the later writes,
    /// which that section saves.
    #[track_caller]
    pub(crate) fn roll_back(&mut self, incident: &Incident) -> Vec<Value> {
        self.follow(&incident.block("1. Save the later writes", 0));
        self.follow_on_each_node(&incident.block("2. Restore every node", 0));
        self.follow_on_each_node(&incident.block("3. Start the nodes", 0));
        self.follow(&incident.block("4. Repeat later settings", 0));
        self.follow(&incident.block("5. Start the archiver", 0));
        parse_writes(&fs::read_to_string(self.path("lost.jsonl")).unwrap())
    }

    /// Issues a client's key, and returns the path of a configuration that uses it.
    #[track_caller]
    pub(super) fn issue(&self, name: &str) -> String {
        let cluster = self.nodes.config.key_file.as_ref().unwrap();
        let key = self.path(&format!("{name}.key"));
        create_client(cluster, &key, name, ClientKey::WRITE, None).unwrap();
        let config = ClusterConfig {
            key_file: Some(key),
            ..self.nodes.config.clone()
        };
        let path = self.work.path(&format!("{name}.toml"));
        fs::write(&path, config.to_toml()).unwrap();
        path
    }

    /// Issues a client's key and revokes it. Returns the numbers of all revoked keys.
    #[track_caller]
    pub(crate) fn revoke(&self, name: &str) -> Vec<u64> {
        self.issue(name);
        let file = format!("--file={name}.key");
        let revoked = self.run(&["cluster", "revoke", &file, "--json"]).json();
        items(&revoked["revoked"])
            .iter()
            .map(|number| number.as_u64().unwrap())
            .collect()
    }

    pub(super) fn bash(&self, script: &str, variables: &[(&str, &str)]) -> Finished {
        let script = format!("hc() {{ \"$BINARY\" \"$@\" --config \"$CONFIG\"; }}\n{script}");
        let mut command = self.command(Path::new("bash"));
        command
            .args(["-euo", "pipefail", "-c", &script])
            .envs(variables.iter().copied());
        command
            .env("BINARY", self.binary())
            .env("CONFIG", self.nodes.path())
            .env("TMPDIR", self.path(""));
        finish(command, b"")
    }

    #[track_caller]
    fn systemctl(&mut self, line: &str) {
        let node = |unit: &str| -> u16 {
            unit.strip_prefix("hovercraft-node@")
                .expect(line)
                .parse()
                .unwrap()
        };
        match line.split(' ').skip(1).collect::<Vec<_>>()[..] {
            ["start", "hovercraft-archiver"] => self.start_archiver(),
            ["stop", "hovercraft-archiver"] => self.stop_archiver(),
            ["start", "--no-block", unit] => self.start_node(node(unit)),
            ["stop", unit] => self.nodes.stop(node(unit)),
            _ => panic!("the test cannot run `{line}`"),
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("log of the archiver:\n{}", self.archiver_log());
        }
    }
}

/// The values that replace the examples in undo.md.
#[derive(Default)]
pub(crate) struct Incident {
    /// A time before the bad write.
    pub(crate) since: String,
    pub(crate) bad_entry: u64,
}

impl Incident {
    /// Returns a block of undo.md with these values.
    #[track_caller]
    pub(crate) fn block(&self, heading: &str, number: usize) -> String {
        block("undo.md", heading, number)
            .replace(
                "--until 8811",
                &format!("--until {}", self.bad_entry.saturating_sub(1)),
            )
            .replace("--since 8812", &format!("--since {}", self.bad_entry))
            .replace("2027-01-04T09:00:00Z", &self.since)
    }
}

/// Returns the `number`th shell block (from 0) under a heading in docs/operations.
#[track_caller]
pub(super) fn block(page: &str, heading: &str, number: usize) -> String {
    let text = fs::read_to_string(root().join("docs/operations").join(page)).unwrap();
    let (_, rest) = text.split_once(&format!("# {heading}\n")).expect(heading);
    let section = rest.split("\n#").next().unwrap();
    let block = section.split("```sh\n").nth(number + 1).expect(heading);
    block.split("```").next().unwrap().to_owned()
}

/// Returns the executed writes in the output of `cluster log`.
#[track_caller]
pub(crate) fn parse_writes(output: &str) -> Vec<Value> {
    let lines = output.lines().filter(|line| line.starts_with('{'));
    let parsed = lines.map(|line| serde_json::from_str::<Value>(line).expect(line));
    parsed.filter(|line| line["effect"] == "wrote").collect()
}

#[track_caller]
pub(crate) fn entry(write: &Value) -> u64 {
    write["entry"].as_u64().unwrap()
}
