//! Cross-origin attacks from a real browser: `$HOVERCRAFT_CHROMIUM`, or Chromium from the `PATH`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Sender};
use std::thread;

use serde_json::json;
use system_tests::{HANG, Process, Scratch, Up};

use super::server::Server;

/// Tries every way to reach the server at `STRICT`, and one way to reach `OPEN`, which allows this
/// origin. Each write adds a different power of two. The page reports what it could read.
const PAGE: &str = r#"<!doctype html><body><iframe name=frame></iframe>
<form target=frame action="http://STRICT/events"><input name=request value='{"Add":1}'></form>
<script>
const events = request => "http://STRICT/events?request=" + encodeURIComponent(request);
const post = (url, body, more) => fetch(url, { method: "POST", body, ...more });
const read = sent => sent.then(reply => reply.ok ? reply.text() : reply.status, () => "blocked");
const settled = (target, ...names) =>
  new Promise(done => names.forEach(name => target.addEventListener(name, () => done(name))));
(async () => {
  const submitted = settled(document.querySelector("iframe"), "load");
  document.forms[0].submit();
  await submitted;
  await settled(Object.assign(new Image(), { src: events('{"Add":2}') }), "load", "error");
  await read(post("http://STRICT/call", '{"Add":4}', { mode: "no-cors" }));
  await read(post("http://STRICT/events", '{"Add":8}',
    { mode: "no-cors", referrerPolicy: "no-referrer" }));
  await read(post("/call", '{"Add":16}'));
  const source = new EventSource(events("Get"));
  const all = [
    await settled(source, "reply", "error"),
    await read(post("http://STRICT/call", "Get")),
    await read(post("/call", "Get")),
    await read(post("http://OPEN/call", '{"Add":32}', { headers: { "Idempotency-Key": "page" } })),
  ];
  await fetch("/report/" + all.join());
})();
</script>"#;

/// Serves the page and receives its report. POSTs are proxied to `rebound` unchanged, to simulate
/// DNS rebinding.
fn serve(mut stream: TcpStream, page: &str, rebound: &str, report: &Sender<String>) -> Option<()> {
    let mut from = BufReader::new(stream.try_clone().ok()?);
    if from.fill_buf().ok()?.starts_with(b"POST") {
        let mut server = TcpStream::connect(rebound).ok()?;
        let mut to = server.try_clone().ok()?;
        thread::spawn(move || std::io::copy(&mut from, &mut to));
        _ = std::io::copy(&mut server, &mut stream);
        return stream.shutdown(Shutdown::Both).ok();
    }

    let head: Vec<String> = from
        .by_ref()
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty())
        .collect();
    if let Some(text) = head.first()?.split(' ').nth(1)?.strip_prefix("/report/") {
        return report.send(text.to_owned()).ok();
    }
    let length = page.len();
    write!(
        stream,
        "HTTP/1.1 200 OK\r\ncontent-type: text/html\r\nconnection: close\r\ncontent-length: \
         {length}\r\n\r\n{page}"
    )
    .ok()
}

#[test]
#[ignore = "second tier"]
fn a_foreign_page_can_neither_write_nor_read() {
    let browser = prerequisites::require!("chromium", prerequisites::chromium());
    let up = Up::start(&["--app", "counter"]);
    let scratch = Scratch::new();
    let listener = TcpListener::bind("127.0.0.1:0").expect("there is a free port");
    let origin = format!(
        "http://page.example:{}",
        listener.local_addr().expect("it is bound").port()
    );
    let strict = Server::start(&up, "counter");
    let open = Server::with(&up, "counter", 4096, &["--allow-origin", &origin]);
    let page = PAGE
        .replace("STRICT", &strict.address)
        .replace("OPEN", &open.address);

    let rebound = strict.address.clone();
    let (report, reported) = mpsc::channel();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let page = page.clone();
            let rebound = rebound.clone();
            let report = report.clone();
            thread::spawn(move || serve(stream, &page, &rebound, &report));
        }
    });

    let mut command = Command::new(browser);
    command.args([
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--disable-dev-shm-usage",
        "--no-first-run",
    ]);
    command.args([
        "--disable-background-networking",
        "--no-proxy-server",
        "--remote-debugging-port=0",
    ]);
    command.arg(
        "--host-resolver-rules=MAP page.example 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    );
    command
        .arg(format!("--user-data-dir={}", scratch.path("profile")))
        .arg(&origin);
    let browser = Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()))
        .expect("the browser starts");

    let read = reported.recv_timeout(HANG);
    // SAFETY: `kill` takes no pointers. The negative pid selects the browser's own process group.
    unsafe { libc::kill(-(browser.pid() as libc::pid_t), libc::SIGKILL) };

    assert_eq!(read.as_deref(), Ok("error,blocked,403,32"));
    assert_eq!(
        strict.reply("", &json!("Get")),
        32,
        "only the permitted page has written"
    );
}
