//! A cluster with a front end, and a minimal client.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use system_tests::{HANG, Process, Scratch, Up, program, run, signal, until};

pub(super) struct Cluster {
    /// Declared first so that these processes are killed before `up` removes their directory.
    others: Vec<Process>,
    pub(super) up: Up,
}

impl Cluster {
    /// Returns `None` if Redis is not installed.
    pub(super) fn start(options: &[&str]) -> Option<Self> {
        require_server()?;
        Some(Self {
            up: Up::start(&[&["--app", "redis"], options].concat()),
            others: Vec::new(),
        })
    }

    /// Returns the address of the front end started by `up`.
    pub(super) fn address(&self) -> String {
        self.up.ready["front_end"]["address"]
            .as_str()
            .expect("`up` names the front end")
            .to_owned()
    }

    pub(super) fn connect(&self) -> Client {
        connect(&self.address())
    }

    /// Starts another front end, and returns its address.
    pub(super) fn front_end(&mut self, options: &[&str]) -> String {
        self.front_end_at("127.0.0.1:0", options)
    }

    pub(super) fn front_end_at(&mut self, address: &str, options: &[&str]) -> String {
        let stdout = self
            .spawn(&[&["redis", "--listen", address], options].concat())
            .take_stdout()
            .unwrap();
        BufReader::new(stdout)
            .lines()
            .next()
            .unwrap()
            .unwrap()
            .rsplit('/')
            .next()
            .unwrap()
            .to_owned()
    }

    /// Returns the process id of the most recently started front end or node.
    pub(super) fn newest(&self) -> u32 {
        self.others.last().unwrap().pid()
    }

    /// Kills the most recently started front end and waits for it to exit.
    pub(super) fn kill_newest(&mut self) {
        self.others.pop().unwrap().kill();
    }

    /// Creates a client key file in `scratch`, and returns its path.
    pub(super) fn key(&self, scratch: &Scratch, name: &str, permissions: &[&str]) -> String {
        let directory = self
            .up
            .config()
            .data_dir
            .unwrap_or_else(|| self.up.directory.join("run"));
        let file = scratch.path(name);
        let secret = directory.join("key");
        run([
            "key",
            "client",
            name,
            "--cluster",
            secret.to_str().unwrap(),
            "--out",
            &file,
        ]
        .iter()
        .chain(permissions))
        .good();
        file
    }

    /// Starts a front end that authenticates with `key`, and returns its address.
    pub(super) fn front_end_with_key(&mut self, key: &str) -> String {
        let mut config = self.up.config();
        let path = format!("{key}.toml");
        config.key_file = Some(key.into());
        fs::write(&path, config.to_toml()).unwrap();
        self.front_end(&["--config", &path])
    }

    /// Restarts a node, and returns its process id.
    pub(super) fn restart(&mut self, id: u16) -> u32 {
        self.spawn(&["node", "--app", "redis", "--id", &id.to_string()])
            .pid()
    }

    /// Kills the Redis server of every node started by `up`.
    pub(super) fn kill_servers(&self) {
        for id in self.up.ids() {
            kill_server(self.up.pid(id));
        }
    }

    fn spawn(&mut self, arguments: &[&str]) -> &mut Process {
        let mut command = Command::new(program());
        command.args(arguments);
        if !arguments.contains(&"--config") {
            command.arg("--config").arg(self.up.config_path());
        }
        self.others
            .push(Process::spawn(command.stdout(Stdio::piped()).stderr(Stdio::null())).unwrap());
        self.others.last_mut().unwrap()
    }

    /// Sums a counter over all nodes.
    pub(super) fn count(&self, name: &str) -> u64 {
        let status = self.up.status();
        self.up
            .ids()
            .into_iter()
            .map(|id| system_tests::counter(&status, id, name))
            .sum()
    }
}

/// Returns `None` if neither Redis nor Valkey is installed, so that the test is skipped.
pub(super) fn require_server() -> Option<()> {
    let trial = prerequisites::runs("valkey-server --version")
        .or_else(|_| prerequisites::runs("redis-server --version"));
    prerequisites::check("redis", trial).map(drop)
}

/// Returns a command for `redis-<tool>`, or for `valkey-<tool>` if Redis isn't installed.
pub(super) fn installed(tool: &str) -> Command {
    let is_redis = prerequisites::runs("redis-server --version").is_ok();
    Command::new(format!(
        "{}-{tool}",
        if is_redis { "redis" } else { "valkey" }
    ))
}

/// A standalone Redis server.
pub(super) struct Plain {
    _process: Process,
    pub(super) address: String,
}

impl Plain {
    /// Starts a server that loads and saves `file` in `scratch`.
    pub(super) fn start(scratch: &Scratch, file: &str) -> Self {
        let address = TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let mut command = installed("server");
        command.args([
            "--bind",
            "127.0.0.1",
            "--port",
            &address.port().to_string(),
            "--dir",
            &scratch.path(""),
        ]);
        command.args([
            "--dbfilename",
            file,
            "--save",
            "",
            "--enable-debug-command",
            "yes",
        ]);
        let _process = Process::spawn(
            command
                .args(["--repl-diskless-sync-delay", "0"])
                .stdout(Stdio::null()),
        )
        .unwrap();
        let address = address.to_string();
        until("Redis answers", || {
            TcpStream::connect(&address).is_ok() && connect(&address).call("PING") == "PONG"
        });
        Self { _process, address }
    }

    pub(super) fn connect(&self) -> Client {
        connect(&self.address)
    }
}

/// Writes a file that only its owner can read, and returns its path.
pub(super) fn write_secret(path: &str, text: &str) -> String {
    fs::write(path, text)
        .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o600)))
        .unwrap();
    path.to_owned()
}

pub(super) fn kill_server(node: u32) {
    for server in hovercraft_platform::process::children(node) {
        signal(server, libc::SIGKILL);
    }
}

/// Sends a command directly to a node's Redis server, and returns the reply.
pub(super) fn ask_server(node: u32, command: &str) -> String {
    let mut reply = String::new();
    until("the server of the node answers", || {
        let servers = hovercraft_platform::process::children(node);
        let socket = servers
            .iter()
            .find_map(|server| UnixStream::connect(format!("/proc/{server}/cwd/socket")).ok());
        reply = socket.map_or(CLOSED.into(), |socket| {
            Client(BufReader::new(socket)).call(command)
        });
        reply != CLOSED
    });
    reply
}

pub(super) const CLOSED: &str = "(closed)";

pub(super) fn connect(address: &str) -> Client {
    let stream = TcpStream::connect(address).expect("the front end listens");
    stream
        .set_read_timeout(Some(HANG))
        .and(stream.set_nodelay(true))
        .unwrap();
    Client(BufReader::new(stream))
}

/// A client that sends inline commands, and renders arrays as `[a b]` and null as `nil`.
pub(super) struct Client<S = TcpStream>(BufReader<S>);

impl<S: Read + Write> Client<S> {
    pub(super) fn socket(&mut self) -> &mut S {
        self.0.get_mut()
    }

    pub(super) fn send(&mut self, line: &str) {
        // A closed connection shows up when reading the reply.
        _ = self.0.get_mut().write_all(format!("{line}\r\n").as_bytes());
    }

    /// Sends one command for each line, and returns the last reply.
    pub(super) fn call(&mut self, lines: &str) -> String {
        self.send(lines);
        lines.lines().fold(String::new(), |_, _| self.read())
    }

    #[track_caller]
    pub(super) fn expect(&mut self, lines: &str, start: &str) {
        let reply = self.call(lines);
        assert!(
            reply.starts_with(start),
            "{lines:.200}: expected {start}, got {reply:.200}"
        );
    }

    pub(super) fn read(&mut self) -> String {
        let mut line = String::new();
        if let Err(error) = self.0.read_line(&mut line) {
            assert_eq!(
                error.kind(),
                std::io::ErrorKind::ConnectionReset,
                "no reply"
            );
        }
        let Some((tag, rest)) = line.trim_end().split_at_checked(1) else {
            return CLOSED.into();
        };
        match (tag, rest.parse::<usize>()) {
            ("$" | "=", Ok(len)) => {
                let mut string = vec![0; len + 2];
                self.0.read_exact(&mut string).unwrap();
                String::from_utf8_lossy(&string[..len]).into_owned()
            }
            ("*" | "~" | ">" | "%", Ok(count)) => {
                let items: Vec<_> = (0..if tag == "%" { 2 * count } else { count })
                    .map(|_| self.read())
                    .collect();
                format!("[{}]", items.join(" "))
            }
            ("$" | "*" | "_", _) => "nil".into(),
            _ => rest.into(),
        }
    }

    /// Returns a numeric field of `INFO`.
    pub(super) fn info(&mut self, name: &str) -> u64 {
        let info = self.call("INFO");
        info.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok())
            .expect(&info)
    }
}
