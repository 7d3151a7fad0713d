//! A running `hovercraft http` and a minimal client for it.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use system_tests::{HANG, Process, Up, program, until};

/// A running `hovercraft http`. Dropping it kills the process.
pub(crate) struct Server {
    pub(super) process: Process,
    pub(super) address: String,
}

/// A stream of server-sent events.
pub(crate) struct Stream(BufReader<TcpStream>);

impl Server {
    pub(super) fn start(up: &Up, app: &str) -> Self {
        Self::with(up, app, 4096, &[])
    }

    /// Starts a server with an open-file limit and extra arguments.
    pub(super) fn with(up: &Up, app: &str, files: usize, args: &[&str]) -> Self {
        Self::spawn(up, app, files, &[&["--timeout", "60"], args].concat())
    }

    /// Starts a server whose calls time out after 3 s.
    pub(super) fn with_short_timeout(up: &Up, app: &str) -> Self {
        Self::spawn(up, app, 4096, &["--timeout", "3"])
    }

    fn spawn(up: &Up, app: &str, files: usize, args: &[&str]) -> Self {
        let mut command = Command::new("sh");
        command
            .args(["-c", &format!("ulimit -n {files}; exec \"$0\" \"$@\"")])
            .arg(program());
        command.args(["http", "--listen", "127.0.0.1:0", "--app", app, "--config"]);
        command.arg(up.config_path()).args(args);
        Self::run(command)
    }

    /// Starts the `http` command of another binary.
    pub(super) fn of_program(mut program: Command, up: &Up) -> Self {
        program.args(["http", "--listen", "127.0.0.1:0", "--timeout", "60"]);
        program.arg("--config").arg(up.config_path());
        Self::run(program)
    }

    /// Runs an `http` command, and waits until it listens.
    pub(crate) fn run(mut command: Command) -> Self {
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut process = Process::spawn(&mut command).expect("the process can be started");

        let mut line = String::new();
        let stdout = process.take_stdout().expect("the stream is piped");
        BufReader::new(stdout)
            .read_line(&mut line)
            .expect("the output can be read");
        let address = line.trim().split_once("://").expect(&line).1.to_owned();
        Self { process, address }
    }

    pub(super) fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(&self.address).expect("the server accepts connections");
        stream
            .set_read_timeout(Some(HANG))
            .expect("the timeout is valid");
        stream
    }

    /// Sends a request and reads the response headers. Returns the status and the unread body.
    pub(crate) fn begin(&self, head: &str, body: &str) -> (u16, Stream) {
        let mut stream = self.connect();
        let length = body.len();
        let request = format!(
            "{head}\r\nhost: localhost\r\nconnection: close\r\ncontent-length: \
             {length}\r\n\r\n{body}"
        );
        stream
            .write_all(request.as_bytes())
            .expect("the server reads");

        let mut stream = Stream(BufReader::new(stream));
        let status = stream
            .line()
            .split(' ')
            .nth(1)
            .and_then(|status| status.parse().ok());
        while !stream.line().is_empty() {}
        (status.expect("the reply has a status"), stream)
    }

    /// Sends a request, and returns the status and the body of the reply.
    pub(crate) fn send(&self, head: &str, body: &str) -> (u16, String) {
        let (status, mut stream) = self.begin(head, body);
        let mut body = String::new();
        stream
            .0
            .read_to_string(&mut body)
            .expect("the server answers");
        (status, body)
    }

    pub(super) fn call(&self, request: &Value) -> (u16, String) {
        self.send("POST /call HTTP/1.1", &request.to_string())
    }

    pub(super) fn call_with_key(&self, request: &Value, key: &str) -> (u16, String) {
        self.send(
            &format!("POST /call HTTP/1.1\r\nidempotency-key: {key}"),
            &request.to_string(),
        )
    }

    /// Opens a session, and returns its path.
    pub(super) fn open_session(&self, expiry: u32) -> String {
        let (status, body) = self.send(
            "POST /sessions HTTP/1.1",
            &json!({ "expiry": expiry }).to_string(),
        );
        assert_eq!(status, 201, "{body}");
        format!(
            "/sessions/{}",
            parse(&body)["session"]
                .as_str()
                .expect("the reply has the secret")
        )
    }

    /// Sends a request to `path/call`, and returns the reply.
    #[track_caller]
    pub(super) fn reply(&self, path: &str, request: &Value) -> Value {
        let (status, body) = self.send(&format!("POST {path}/call HTTP/1.1"), &request.to_string());
        assert_eq!(status, 200, "{body}");
        parse(&body)
    }

    pub(super) fn limits(&self) -> Value {
        parse(&self.send("GET /limits HTTP/1.1", "").1)
    }

    /// Waits until the server has no streams or sessions left.
    pub(super) fn until_empty(&self) {
        until("all slots are free", || {
            ["streams", "sessions"]
                .iter()
                .all(|of| self.limits()[of]["used"] == 0)
        });
    }
}

impl Stream {
    fn line(&mut self) -> String {
        let mut line = String::new();
        assert_ne!(
            self.0.read_line(&mut line).expect("the server sends"),
            0,
            "the connection is closed"
        );
        line.trim_end_matches(['\r', '\n']).to_owned()
    }

    /// Returns the next event's name, id and data.
    pub(super) fn next(&mut self) -> (String, Option<u64>, Value) {
        let (name, id, data) = self.next_text();
        (name, id, parse(&data))
    }

    /// Each event is its own HTTP chunk, so chunk framing can be skipped like comments.
    pub(crate) fn next_text(&mut self) -> (String, Option<u64>, String) {
        let [name, id, data] = self.next_fields();
        (name, id.parse().ok(), data)
    }

    /// Returns the name, id and data of the next event.
    pub(super) fn next_fields(&mut self) -> [String; 3] {
        let mut name = String::new();
        let mut id = String::new();
        for _ in 0..100 {
            match self.line().split_once(": ") {
                Some(("event", value)) => name = value.to_owned(),
                Some(("id", value)) => id = value.to_owned(),
                Some(("data", value)) => return [name, id, value.to_owned()],
                _ => {}
            }
        }
        panic!("the stream has only comments");
    }

    /// Expects an `end` event, and returns its reason.
    #[track_caller]
    pub(super) fn end(&mut self) -> Value {
        let (name, _, data) = self.next();
        assert_eq!(name, "end", "{data}");
        data["reason"].clone()
    }
}

#[track_caller]
pub(super) fn parse(text: &str) -> Value {
    serde_json::from_str(text).expect(text)
}
