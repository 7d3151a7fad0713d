//! Opens the page for a recorded run in a headless browser.
//!
//! The browser is `$HOVERCRAFT_CHROMIUM`, or a Chromium on the `PATH`. Without one, these tests
//! print a message and are skipped.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use crate::common::{MS, SECOND, begin, call, config_of, drain};
use r2p2::Instant;
use serde_json::{Value, json};
use simulator::page::{About, page};
use simulator::recording::{Datagram, Fate, Recording, RecordingConfig};
use simulator::registers::{Request, describe_reply, describe_request};
use simulator::{NetworkConfig, Party, Registers, World, WorldConfig};

/// The leader of three nodes is killed under load, on a network that loses a third of all
/// datagrams. The page must show the crash, both leaders, and exactly the datagrams that were in
/// flight during the visible period.
#[test]
#[ignore = "second tier"]
fn the_page_shows_a_crash_and_the_datagrams_around_it() {
    let browser = prerequisites::require!("chromium", Browser::find());
    let Scene {
        recording,
        crashed,
        killed_at,
        from,
        to,
    } = scene();
    let file = browser.file("crash", &page(&recording, &about("clean")));

    let drawn = browser.drawn(&file, &format!("t={from}ns..{to}ns"));
    let crashes = drawn["crashes"].as_array().unwrap();
    assert_eq!(crashes.len(), 1, "{drawn}");
    assert_eq!(crashes[0]["process"], json!(format!("n{crashed}")));
    assert_eq!(crashes[0]["why"], "killed");
    assert_eq!(crashes[0]["from"], json!(killed_at));
    assert_eq!(
        crashes[0]["to"],
        json!(recording.end.as_nanos()),
        "the node stays down until the end"
    );

    // The page shows exactly the datagrams that were in flight during the visible period.
    let visible = |datagram: &&Datagram| {
        let end = datagram.fate.at().unwrap_or(recording.end).as_nanos();
        datagram.from != datagram.to && datagram.sent_at.as_nanos() <= to && end >= from
    };
    let count = |wanted: &dyn Fn(&Datagram) -> bool| {
        recording
            .datagrams()
            .filter(visible)
            .filter(|datagram| wanted(datagram))
            .count()
    };
    let [arrows, lost, no_receiver] = [
        count(&|datagram| matches!(datagram.fate, Fate::Delivered(_))),
        count(&|datagram| matches!(datagram.fate, Fate::Lost(_))),
        count(&|datagram| matches!(datagram.fate, Fate::Unheard(_))),
    ];
    assert!(
        arrows > 50 && lost > 10 && no_receiver > 5,
        "{arrows} {lost} {no_receiver}"
    );
    assert_eq!(drawn["arrows"], json!(arrows));
    assert_eq!(drawn["crosses"]["lost"], json!(lost));
    assert_eq!(drawn["crosses"]["no receiver"], json!(no_receiver));
    assert_eq!(drawn["datagrams"], json!(count(&|_| true)));

    for kind in [
        "request",
        "response",
        "append",
        "append_ack",
        "vote",
        "vote_reply",
    ] {
        assert_eq!(
            drawn["kinds"][kind],
            json!(count(&|datagram| datagram.kind == kind)),
            "{kind}"
        );
        assert_ne!(drawn["kinds"][kind], json!(0), "{kind}");
    }

    let mut leaders: Vec<(u64, &str)> = drawn["terms"]
        .as_array()
        .unwrap()
        .iter()
        .map(|term| {
            (
                term["term"].as_u64().unwrap(),
                term["process"].as_str().unwrap(),
            )
        })
        .collect();
    leaders.sort_unstable();
    assert_eq!(leaders[0].1, format!("n{crashed}"));
    assert!(
        leaders.iter().any(|leader| leader.1 != leaders[0].1),
        "{leaders:?}"
    );

    let operations = recording
        .operations()
        .filter(|operation| operation.invoked_at.as_nanos() <= to)
        .filter(|operation| {
            let end = operation.end.as_ref().map_or(recording.end, |(at, _)| *at);
            end.as_nanos() >= from
        });
    assert_eq!(
        drawn["operations"].as_array().unwrap().len(),
        operations.count()
    );
    assert_eq!(drawn["violation"], Value::Null);

    // Filters in the URL apply too.
    let sender = Party::Node(crashed);
    let less = browser.drawn(
        &file,
        &format!("t={from}ns..{to}ns&kind=append&from=n{crashed}"),
    );
    let appends = count(&|datagram| datagram.kind == "append" && datagram.from == sender);
    assert_eq!(less["kinds"], json!({ "append": appends }));
    assert!(appends > 0 && appends < count(&|_| true));

    let crosses = browser.drawn(&file, &format!("t={from}ns..{to}ns&fate=lost"));
    assert_eq!(
        (&crosses["arrows"], &crosses["crosses"]),
        (&json!(0), &json!({ "lost": lost }))
    );

    let text = "pre-vote request";
    let found = browser.drawn(
        &file,
        &format!("t={from}ns..{to}ns&text=Pre-vote%20request"),
    );
    let asked = count(&|datagram| recording.summary(datagram).contains(text));
    assert_eq!((&found["datagrams"], asked > 0), (&json!(asked), true));

    let picture = browser.screenshot(&file, &format!("t={from}ns..{to}ns"));
    assert!(picture.starts_with(b"\x89PNG\r\n\x1a\n"));
    let size = [16, 20].map(|at| u32::from_be_bytes(picture[at..at + 4].try_into().unwrap()));
    assert_eq!(size, WINDOW);
    assert!(
        picture.len() > 40_000,
        "the picture is too small for a drawn page: {} bytes",
        picture.len()
    );
}

/// Injects a script that calls the functions behind the buttons and reads colours from the canvas.
#[test]
#[ignore = "second tier"]
fn the_page_opens_at_the_failure_and_its_controls_work() {
    let browser = prerequisites::require!("chromium", Browser::find());
    let Scene {
        recording,
        crashed,
        killed_at,
        from,
        to,
    } = scene();
    let replies = browser.ask(
        &page(&recording, &about("liveness")),
        &format!(
            r"
            const page = window.hovercraft;
            const colour = (name) => {{
                const size = {{ width: 1, height: 1 }};
                const pen = Object.assign(document.createElement('canvas'), size).getContext('2d');
                pen.fillStyle = name;
                pen.fillRect(0, 0, 1, 1);
                return Array.from(pen.getImageData(0, 0, 1, 1).data.slice(0, 3));
            }};
            const first = page.drawn;
            const details = document.getElementById('details').textContent;
            page.setView({from}, {to});
            const all = page.drawn;
            const terms = all.terms.filter(
                (term) => Math.min(term.to, {to}) - Math.max(term.from, {from}) > 1e6
            );
            const colours = terms.map((term) => {{
                const middle = (Math.max(term.from, {from}) + Math.min(term.to, {to})) / 2;
                return [term.term, page.colourAt(term.process, middle), colour(term.colour)];
            }});
            const blank = page.colourAt('n{crashed}', {killed_at} + ({to} - {killed_at}) * 0.7);
            page.wanted.processes[page.run.processes.indexOf('n{crashed}')] = false;
            const without = page.filter({{}});
            page.wanted.processes.fill(true);
            page.filter({{ kinds: page.run.kinds.map(() => false) }});
            const none = page.drawn;
            page.filter({{ kinds: page.run.kinds.map(() => true) }});
            page.zoom(1000);
            const whole = page.drawn;
            page.select('datagram', 0);
            const selected = document.getElementById('details').textContent;
            const press = (key) =>
                document.body.dispatchEvent(new KeyboardEvent('keydown', {{ key, bubbles: true }}));
            const span = () => page.view.to - page.view.from;
            const spans = [span()];
            for (const key of ['+', '+', '-']) {{
                press(key);
                spans.push(span());
            }}
            press('Escape');
            const closed = document.getElementById('details').textContent;
            press('n');
            const next = document.getElementById('details').textContent;
            press('v');
            const canvas = document.getElementById('canvas');
            const box = canvas.getBoundingClientRect();
            page.setView({from}, {to});
            const bar = page.placeOf('n{crashed}', {killed_at} + 1e6);
            const at = {{ clientX: box.left + bar.x, clientY: box.top + bar.y, bubbles: true }};
            canvas.dispatchEvent(new PointerEvent('pointermove', at));
            const tip = document.getElementById('tip').textContent;
            canvas.dispatchEvent(new PointerEvent('pointerdown', at));
            canvas.dispatchEvent(new PointerEvent('pointerup', at));
            const clicked = document.getElementById('details').textContent;
            return {{
                first, details, colours, blank, all, without, none, whole,
                selected, spans, closed, next, tip, clicked,
            }};
            "
        ),
    );

    // The page opens at the end of the run, where the liveness check timed out.
    let end = recording.end.as_nanos();
    assert_eq!(replies["first"]["violation"]["at"], json!(end));
    assert!(replies["first"]["to"].as_f64().unwrap() > end as f64);
    assert!(
        replies["details"].as_str().unwrap().contains(SENTENCE),
        "{}",
        replies["details"]
    );

    let colours = replies["colours"].as_array().unwrap();
    assert!(colours.len() >= 2, "{colours:?}");
    for term in colours {
        assert_eq!(
            term[1], term[2],
            "the bar on the canvas has the colour of its term"
        );
        assert_ne!(term[1], replies["blank"]);
    }
    assert_ne!(
        colours[0][1], colours[1][1],
        "every term has its own colour"
    );

    assert_eq!(
        replies["without"]["crashes"],
        json!([]),
        "the crash is in a hidden column"
    );

    let of_others =
        |datagram: &&Datagram| ![datagram.from, datagram.to].contains(&Party::Node(crashed));
    let others = recording
        .datagrams()
        .filter(|datagram| datagram.from != datagram.to)
        .filter(of_others)
        .count();
    assert_eq!(replies["without"]["shown"], json!(others));

    assert_eq!(replies["none"]["datagrams"], json!(0));
    let all = recording
        .datagrams()
        .filter(|datagram| datagram.from != datagram.to)
        .count();
    assert_eq!(replies["whole"]["datagrams"], json!(all));
    let first = recording.datagrams().next().unwrap();
    assert!(
        replies["selected"]
            .as_str()
            .unwrap()
            .contains(&recording.summary(first))
    );

    // Keyboard and mouse input work too.
    let spans: Vec<f64> = replies["spans"]
        .as_array()
        .unwrap()
        .iter()
        .map(|span| span.as_f64().unwrap())
        .collect();
    assert!(
        spans[1] < spans[0] && spans[2] < spans[1] && spans[3] > spans[2],
        "{spans:?}"
    );

    assert_eq!(replies["closed"], "");
    assert!(
        replies["next"].as_str().unwrap().contains("datagram"),
        "{}",
        replies["next"]
    );

    let killed = format!("n{crashed} is killed");
    for seen in ["tip", "clicked"] {
        assert!(
            replies[seen].as_str().unwrap().contains(&killed),
            "{seen}: {}",
            replies[seen]
        );
    }
}

const SENTENCE: &str = "</script> is shown literally, & so is \"this\"";

fn about(verdict: &str) -> About {
    About {
        title: "A leader is killed".to_owned(),
        seed: Some(1),
        verdict: verdict.to_owned(),
        verdict_text: SENTENCE.to_owned(),
        options: vec!["three nodes".to_owned()],
        command: "hovercraft sim replay --seed 1".to_owned(),
    }
}

/// A recorded run with one crash, and the period to view, in nanoseconds.
struct Scene {
    recording: Recording,
    crashed: u16,
    killed_at: u64,
    from: u64,
    to: u64,
}

fn scene() -> Scene {
    let config = WorldConfig {
        clients: 2,
        recording: Some(RecordingConfig {
            request: describe_request,
            reply: describe_reply,
            ..RecordingConfig::default()
        }),
        ..config_of(5, 3)
    };
    let mut world = World::new(config, Registers::default);
    let crashed = world.elect();
    call(&mut world, 0, Request::Add(1, 1));
    // Drain the datagrams in flight before the visible period starts.
    world.run_for(MS);

    let from = world.now().as_nanos();
    world.network_mut().set_config(NetworkConfig {
        loss: 0.33,
        ..NetworkConfig::default()
    });
    for client in [0, 1] {
        for _ in 0..10 {
            begin(&mut world, client, Request::Add(1, 1));
        }
    }
    world.run_for(4 * MS);

    let killed_at = world.now().as_nanos();
    world.node_mut(crashed).kill();
    let elected = world.run_until(2 * SECOND, |world| world.leader().is_some());
    assert!(elected && world.leader() != Some(crashed));
    world.run_for(20 * MS);
    let to = world.now().as_nanos();

    world.network_mut().set_config(NetworkConfig::default());
    for client in [0, 1] {
        let open = 10 - world.client_mut(client).take_completions().len();
        drain(&mut world, client, open);
    }

    let recording = world
        .take_recording()
        .expect("the configuration asks for a recording");

    // The page estimates the length of a lost datagram's arrow, so an earlier loss could reach into
    // the view. We can't predict that estimate, so make sure nothing was lost earlier.
    let is_early = |datagram: &Datagram| datagram.sent_at < Instant::from_nanos(from);
    assert!(
        recording
            .datagrams()
            .all(|datagram| !is_early(datagram) || matches!(datagram.fate, Fate::Delivered(_)))
    );

    Scene {
        recording,
        crashed,
        killed_at,
        from,
        to,
    }
}

const WINDOW: [u32; 2] = [1400, 900];

/// A browser that runs longer than this is killed.
const TIMEOUT: Duration = Duration::from_secs(120);

struct Browser {
    program: PathBuf,
}

impl Browser {
    /// Finds a browser that can open an empty page, or explains why there is none.
    fn find() -> Result<Self, String> {
        let browser = Self {
            program: prerequisites::chromium()?,
        };
        // Some machines lack the sandbox or shared memory that the browser needs to start.
        let empty = browser.file("empty", "<p>nothing</p>");
        match browser
            .try_run(&empty, "", "--dump-dom")
            .map(|dom| String::from_utf8_lossy(&dom).into_owned())
        {
            Ok(dom) if dom.contains("nothing") => Ok(browser),
            found => Err(format!(
                "{} cannot open an empty page: {found:?}",
                browser.program.display()
            )),
        }
    }

    fn file(&self, name: &str, page: &str) -> PathBuf {
        let file = scratch(name).with_extension("html");
        fs::write(&file, page).unwrap();
        file
    }

    /// Opens a page and returns its report of what it drew.
    fn drawn(&self, file: &Path, fragment: &str) -> Value {
        element(
            &self.dump(file, fragment),
            "<output id=\"drawn\" hidden=\"\">",
            "</output>",
        )
    }

    /// Opens a page with an additional script and returns the script's result.
    fn ask(&self, page: &str, script: &str) -> Value {
        let asks = "<pre id=\"answer\"></pre><script>document.getElementById('answer').\
                    textContent = JSON.stringify((() => {";
        let page = page.replacen(
            "</body>",
            &format!("{asks}{script}}})());</script></body>"),
            1,
        );
        let file = self.file("asked", &page);
        element(&self.dump(&file, ""), "<pre id=\"answer\">", "</pre>")
    }

    fn dump(&self, file: &Path, fragment: &str) -> String {
        String::from_utf8(self.run(file, fragment, "--dump-dom")).unwrap()
    }

    fn screenshot(&self, file: &Path, fragment: &str) -> Vec<u8> {
        let picture = file.with_extension("png");
        self.run(
            file,
            fragment,
            &format!("--screenshot={}", picture.display()),
        );
        fs::read(picture).unwrap()
    }

    fn run(&self, file: &Path, fragment: &str, what: &str) -> Vec<u8> {
        self.try_run(file, fragment, what)
            .unwrap_or_else(|error| panic!("{}: {error}", self.program.display()))
    }

    fn try_run(&self, file: &Path, fragment: &str, what: &str) -> Result<Vec<u8>, String> {
        let profile = scratch("profile");
        let [width, height] = WINDOW;
        let mut child = Command::new(&self.program)
            .args([
                "--headless",
                "--no-sandbox",
                "--disable-gpu",
                "--disable-quic",
                "--no-first-run",
            ])
            .args([
                "--disable-background-networking",
                "--disable-component-update",
                "--disable-sync",
            ])
            .args([
                "--disable-dev-shm-usage",
                "--hide-scrollbars",
                "--virtual-time-budget=2000",
            ])
            .arg(format!("--window-size={width},{height}"))
            .arg(format!("--user-data-dir={}", profile.display()))
            .arg(what)
            .arg(format!("file://{}#{fragment}", file.display()))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| error.to_string())?;

        let mut stdout = child.stdout.take().unwrap();
        let (done, output) = mpsc::channel();
        std::thread::spawn(move || {
            let mut bytes = Vec::new();
            let read = stdout.read_to_end(&mut bytes).map(|_| bytes);
            // The receiver is gone if the browser took too long.
            _ = done.send(read);
        });

        let output = output.recv_timeout(TIMEOUT);
        if output.is_err() {
            child.kill().unwrap();
        }
        let status = child.wait().unwrap();
        // This can fail if a leftover browser process is still writing there.
        _ = fs::remove_dir_all(&profile);

        let output =
            output.map_err(|_| format!("the browser did not finish within {TIMEOUT:?}"))?;
        if status.success() {
            output.map_err(|error| error.to_string())
        } else {
            Err(status.to_string())
        }
    }
}

/// Returns a unique temporary path.
fn scratch(name: &str) -> PathBuf {
    use std::sync::atomic::{AtomicUsize, Ordering};
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}-{number}", std::process::id()))
}

/// Parses the JSON inside an element of a page.
fn element(dom: &str, begin: &str, end: &str) -> Value {
    let (_, rest) = dom
        .rsplit_once(begin)
        .unwrap_or_else(|| panic!("no {begin} in {dom:.2000}"));
    let (text, _) = rest.split_once(end).unwrap();
    let text = text
        .replace("&lt;", "<")
        .replace("&gt;", ">")
        .replace("&nbsp;", "\u{a0}")
        .replace("&amp;", "&");
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text:.200}"))
}
