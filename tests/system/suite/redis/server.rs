//! The Redis server as a child process of its node: sandboxing, output, failures and versions.

use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::{env, fs};

use hovercraft_config::{ClusterConfig, Durability};
use system_tests::nodes::Nodes;
use system_tests::{Process, finish, program, run, unicast_config, until};

use super::harness::{Client, connect, kill_server};

/// Nodes whose `redis-server` is a wrapper script controlled by the test.
struct Wrapped {
    front_ends: Vec<Process>,
    nodes: Nodes,
    /// The installed server.
    real: PathBuf,
}

impl Wrapped {
    /// Returns `None` if Redis is not installed.
    fn new(count: usize, durability: Durability) -> Option<Self> {
        let paths = env::var_os("PATH").unwrap_or_default();
        let all = env::split_paths(&paths)
            .flat_map(|path| ["redis-server", "valkey-server"].map(|it| path.join(it)));
        let real = prerequisites::check(
            "redis",
            all.into_iter()
                .find(|path| path.is_file())
                .ok_or("it is not in PATH"),
        )?;
        let config = ClusterConfig {
            durability: Some(durability),
            ..unicast_config(count)
        };
        let cluster = Self {
            front_ends: Vec::new(),
            nodes: Nodes::new(config),
            real,
        };
        cluster.wrap("");
        Some(cluster)
    }

    fn file(&self, name: &str) -> String {
        self.nodes.directory().join(name).display().to_string()
    }

    fn install(&self, name: &str, contents: &[u8]) {
        fs::write(self.file("new"), contents).unwrap();
        fs::set_permissions(self.file("new"), fs::Permissions::from_mode(0o700)).unwrap();
        fs::rename(self.file("new"), self.file(name)).unwrap();
    }

    /// Makes future server starts run `commands` first.
    fn wrap(&self, commands: &str) {
        let script = format!(
            "#!/bin/bash\n{commands}\nexec {} \"$@\"\n",
            self.real.display()
        );
        self.install("redis-server", script.as_bytes());
    }

    /// Compiles intruder.c, and returns the command that preloads it.
    fn intruder(&self) -> String {
        let mut compiler = Command::new("cc");
        compiler.args([
            "-shared",
            "-fPIC",
            "-xc",
            "-",
            "-ldl",
            "-o",
            &self.file("intruder.so"),
        ]);
        finish(compiler, include_bytes!("intruder.c")).good();
        format!("LD_PRELOAD+=' {}'", self.file("intruder.so"))
    }

    /// Returns a `hovercraft` command with a secret in its environment and the key file open as
    /// fd 200.
    fn command(&self) -> Command {
        let mut command = Command::new("bash");
        command
            .args(["-c", r#"exec "$@" 200<"$0""#, &self.file("key")])
            .arg(program());
        command.env(
            "PATH",
            format!("{}:{}", self.file(""), env::var("PATH").unwrap()),
        );
        command.env("SECRET", "1").env("TMPDIR", self.file(""));
        command
    }

    fn start(&mut self, id: u16) {
        self.nodes
            .start_program(id, self.command(), &["--app", "redis"]);
    }

    /// Waits for the cluster, then starts a front end and connects to it.
    fn connect(&mut self) -> Client {
        self.nodes.cluster(&["wait", "--timeout", "55"]).good();
        let mut command = Command::new(program());
        command
            .args(["redis", "--listen", "127.0.0.1:0", "--config"])
            .arg(self.nodes.path());
        let mut front_end =
            Process::spawn(command.stdout(Stdio::piped()).stderr(Stdio::null())).unwrap();
        let line = BufReader::new(front_end.take_stdout().unwrap())
            .lines()
            .next()
            .unwrap()
            .unwrap();
        self.front_ends = vec![front_end];
        connect(&line.replace("listening on redis://", ""))
    }

    /// Returns the process ids of a node's latest server and of the node itself.
    fn pids(&self, id: u16) -> [u32; 2] {
        until("the log names the server", || {
            self.nodes.log(id).contains("server pid=")
        });
        let log = self.nodes.log(id);
        let server = log
            .rsplit("server pid=")
            .next()
            .unwrap()
            .split(' ')
            .next()
            .unwrap();
        let status = fs::read_to_string(format!("/proc/{server}/status")).unwrap();
        [
            server,
            status
                .lines()
                .find_map(|line| line.strip_prefix("PPid:\t"))
                .unwrap(),
        ]
        .map(|it| it.parse().unwrap())
    }

    /// Waits for a node to exit, and checks its exit code and last error.
    #[track_caller]
    fn expect_end(&mut self, id: u16, code: i32, words: &[&str]) {
        let ended = self.nodes.wait_for_exit(id);
        let log = self.nodes.log(id);
        let last = log
            .rsplit("\nerror")
            .next()
            .unwrap()
            .rsplit("ERROR")
            .next()
            .unwrap();
        let last = Vec::from_iter(last.split_whitespace()).join(" ");
        assert!(
            ended == Some(code) && words.iter().all(|it| last.contains(it)),
            "{ended:?} {log}"
        );
        assert!(!log.contains("skip"), "{log}");
    }
}

#[test]
fn an_escaped_server_reaches_nothing_of_its_node() {
    let Some(mut cluster) = Wrapped::new(1, Durability::Os) else {
        return;
    };
    let doctor = run([
        "doctor",
        "--json",
        "--before-start",
        "--app",
        "redis",
        "--config",
        &cluster.file("cluster.toml"),
    ]);
    let is_enforced = ["confines the Redis server", "seccomp denies"]
        .iter()
        .all(|it| doctor.stdout.contains(it));
    assert!(
        is_enforced || doctor.stdout.contains("is not available"),
        "{doctor:?}"
    );
    prerequisites::require!(
        "sandbox",
        prerequisites::holds(is_enforced, "the kernel lacks Landlock or seccomp")
    );

    cluster.wrap(&format!(
        "export KEY={}\n{}",
        cluster.file("key"),
        cluster.intruder()
    ));
    cluster.start(1);
    let mut client = cluster.connect();
    client.expect("SET a 1", "OK");
    let reports = |when: &str| {
        let log = cluster.nodes.log(1);
        Vec::from_iter(
            log.lines()
                .filter_map(|line| Some(line.split_once(when)?.1.to_owned())),
        )
    };
    // Yama or a container may forbid the remaining attempts anyway.
    let possible = "read write neither chmod utimes link symlink plant environ descriptor tcp udp \
                    unix pair kill tgkill sigqueue setown ioctl prlimit";
    let free = reports("free:").concat();
    assert!(
        possible
            .split(' ')
            .all(|name| free.split(' ').any(|it| it == name)),
        "{free}"
    );

    let [server, _] = cluster.pids(1);
    let mut attacks = 0;
    for thread in fs::read_dir(format!("/proc/{server}/task"))
        .unwrap()
        .flatten()
    {
        let status = fs::read_to_string(thread.path().join("status")).unwrap();
        assert!(status.contains("Seccomp:\t2"), "{status}");
        let blocked = status
            .lines()
            .find_map(|line| line.strip_prefix("SigBlk:\t"))
            .unwrap();
        if u64::from_str_radix(blocked, 16).unwrap() & 1 << (libc::SIGWINCH - 1) == 0 {
            let thread: libc::pid_t = thread.file_name().to_str().unwrap().parse().unwrap();
            // SAFETY: `tgkill` takes no pointers.
            unsafe { libc::syscall(libc::SYS_tgkill, server, thread, libc::SIGWINCH) };
            attacks += 1;
            until("the thread has reported", || {
                reports("confined:").len() == attacks
            });
        }
    }
    assert!(attacks > 2, "{attacks}");
    assert_eq!(
        reports("confined:"),
        vec![" own."; attacks],
        "without the sandbox:{free}"
    );

    assert!(client.info("used_memory_rss") > 1 << 20);
    assert!(cluster.nodes.log(1).contains("Landlock (version"));
    let doctor = run([
        "doctor",
        "--json",
        "--watch",
        "0.1",
        "--config",
        &cluster.file("cluster.toml"),
    ]);
    assert!(doctor.stdout.contains("seccomp denies"), "{doctor:?}");
}

#[test]
fn a_node_whose_log_is_not_read_serves_a_server_that_logs() {
    let Some(mut cluster) = Wrapped::new(1, Durability::Memory) else {
        return;
    };
    let mut command = cluster.command();
    command
        .args(["node", "--app", "redis", "--id", "1", "--config"])
        .arg(cluster.nodes.path());
    let mut node = Process::spawn(command.env("RUST_LOG", "warn").stderr(Stdio::piped())).unwrap();
    cluster.nodes.init(&["--timeout", "55"]).good();

    let script = "for n = 1, 5000 do redis.log(redis.LOG_WARNING, 'noise' .. string.rep('x', \
                  900)) end return 7";
    cluster
        .connect()
        .expect(&format!("EVAL \"{script}\" 0"), "7");

    let mut lines = BufReader::new(node.take_stderr().unwrap())
        .lines()
        .map(Result::unwrap);
    assert!(
        lines
            .find(|line| line.contains("noise"))
            .unwrap()
            .contains("WARN redis_server")
    );
}

#[test]
#[ignore = "second tier"]
fn a_local_failure_ends_the_node_and_only_a_crash_blames_the_entry() {
    let Some(mut cluster) = Wrapped::new(1, Durability::Os) else {
        return;
    };
    let intruder = cluster.intruder();
    cluster.start(1);
    let mut client = cluster.connect();
    client.expect(
        format!("SET long {}\n", "x".repeat(60_000))
            .repeat(10)
            .trim_end(),
        "OK",
    );

    // The next two servers are killed as they start.
    let tokens = ["one", "two"].map(|name| cluster.file(name));
    for token in &tokens {
        fs::write(token, "").unwrap();
    }
    cluster.wrap(&format!(
        "if rm {} || rm {}; then kill -9 $$; fi",
        tokens[0], tokens[1]
    ));
    kill_server(cluster.pids(1)[1]);
    client.expect("APPEND long x", "60001");
    assert!(!fs::exists(&tokens[1]).unwrap());

    cluster.wrap("echo out of order; exit 1");
    kill_server(cluster.pids(1)[1]);
    client.send("GET long");
    cluster.expect_end(1, 1, &["did not start", "out of order"]);

    cluster.wrap(&intruder);
    cluster.start(1);
    let mut client = cluster.connect();
    client.send("INCRBYFLOAT number 9.9");
    cluster.expect_end(1, 1, &["cannot continue on this node", "SIGKILL"]);

    // The entry itself was harmless, so it applies after a restart.
    cluster.wrap("ulimit -d 400000");
    cluster.start(1);
    let mut client = cluster.connect();
    client.expect("GET number", "9.9");
    client.send("SETRANGE long 500000000 x");
    cluster.expect_end(
        1,
        1,
        &["cannot continue on this node", "could not allocate memory"],
    );

    fs::remove_dir_all(cluster.file("data")).unwrap();
    cluster.wrap(&intruder);
    cluster.start(1);
    cluster.nodes.init(&["--timeout", "55"]).good();
    let mut client = cluster.connect();
    client.expect("INCRBYFLOAT number 6.6", "ERR the outcome is unknown");
    client.expect("INCR number", "1");
}

#[test]
#[ignore = "second tier"]
fn only_another_patch_release_of_the_server_is_admitted() {
    for durability in [Durability::Os, Durability::Memory] {
        let Some(mut cluster) = Wrapped::new(3, durability) else {
            return;
        };
        let output = Command::new(&cluster.real)
            .arg("--version")
            .output()
            .unwrap()
            .stdout;
        let version = str::from_utf8(&output)
            .unwrap()
            .split(' ')
            .find_map(|it| it.strip_prefix("v="))
            .unwrap();
        let release = |version: &str| {
            let minor = version.rsplit_once('.').unwrap().0;
            format!(" {minor} for {}", env::consts::ARCH)
        };

        // Installs a copy of the server with one digit of its version changed.
        let pretend = |cluster: &Wrapped, at: usize| {
            let mut bytes = fs::read(&cluster.real).unwrap();
            let mut other = version.to_owned();
            other.replace_range(
                at..=at,
                if version[at..].starts_with('9') {
                    "8"
                } else {
                    "9"
                },
            );
            let text = String::from_iter(bytes.iter().map(|byte| char::from(byte & 127)));
            for (at, _) in text.match_indices(version) {
                bytes[at..][..other.len()].copy_from_slice(other.as_bytes());
            }
            cluster.install("redis-server", &bytes);
            other
        };

        for id in 1..=3 {
            cluster.start(id);
        }
        let mut client = cluster.connect();
        client.expect("INCR a", "1");

        let minor = pretend(&cluster, version.find('.').unwrap() + 1);
        let both = [release(version), release(&minor)];
        let both = [both[0].as_str(), &both[1]];
        cluster.nodes.stop(3);
        cluster.start(3);
        cluster.expect_end(3, 78, &both);

        pretend(&cluster, version.len() - 1);
        cluster.start(3);
        cluster.nodes.cluster(&["wait", "--timeout", "55"]).good();

        if durability == Durability::Os {
            // The package is replaced under a running node.
            pretend(&cluster, version.find('.').unwrap() + 1);
            kill_server(cluster.pids(3)[1]);
            client.expect("INCR a", "2");
            cluster.expect_end(3, 1, &both);

            fs::remove_dir_all(
                cluster
                    .nodes
                    .config
                    .node_dir(hovercraft_core::NodeId(3))
                    .unwrap(),
            )
            .unwrap();
            cluster.start(3);
            cluster.expect_end(3, 78, &both);
        }
    }
}
