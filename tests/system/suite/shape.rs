//! The shape of the source code: the methods of a type are in its own file, and the parts of a node
//! depend on each other as the picture in architecture.md shows.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

use system_tests::root;

/// Environment variable with which the test draws the picture instead of comparing it.
const UPDATE: &str = "HOVERCRAFT_UPDATE_DOCS";

/// The parts of a node: module, the types by which other parts borrow it, and what it owns. A part
/// may borrow only later ones.
const PARTS: [(&str, &[&str], &str); 16] = [
    ("follower", &["Follower"], "Appends, acknowledgements, commit notices"),
    ("time", &["Timekeeper"], "log time, time of day, timers, session updates"),
    ("leader", &["Leader"], "ordering, replication, the aggregator"),
    ("election", &["Election"], "suspicion of the leader, turns to campaign"),
    ("repair", &["Repair", "RepairSource"], "the search for what the disk has lost"),
    ("peers", &["Peers"], "who may speak, at which address"),
    ("log_reader", &["LogReader"], "reads of old entries from the journal"),
    ("scrubber", &["Scrubber"], "the search for damage on the disk"),
    ("replica", &["Replica"], "Raft, its log, and what is persisted"),
    ("snapshots", &["Snapshots", "Transfer"], "taking, serving and receiving snapshots"),
    ("intake", &["Intake"], "requests of clients, refusals, feedback"),
    ("execution", &["Execution"], "progress of the applier, panics, divergence"),
    ("reads", &["Reads"], "reads without an entry of their own"),
    ("bodies", &["Bodies"], "bodies without an entry, missing bodies"),
    ("load", &["Load"], "overload, and the resource that limits"),
    ("output", &["Outbox"], "outputs for the driver, counters"),
];

#[test]
fn the_methods_of_a_type_are_in_the_file_that_defines_it() {
    let is_test = |path: &Path| path.iter().any(|name| name == "tests" || name == "tests.rs");
    let root = root();
    for path in rust_files(&root).iter().filter(|path| !is_test(path.strip_prefix(&root).unwrap())) {
        let code = fs::read_to_string(path).unwrap();
        for name in code.lines().filter_map(implemented_type) {
            let is_defined = ["struct", "enum"].iter().any(|kind| contains_word(&code, &format!("{kind} {name}")));
            assert!(is_defined, "{} has methods of `{name}`; move them to the file of that type", path.display());
        }
    }
}

#[test]
fn a_part_of_a_node_borrows_only_later_parts() {
    for (row, (part, ..)) in PARTS.iter().enumerate() {
        let code = code_of(part);
        assert!(!contains_word(&code, "Node"), "the part `{part}` names `Node`; return a result instead");
        for (earlier, types, _) in &PARTS[..row] {
            assert_eq!(access(&code, types), None, "the part `{part}` borrows `{earlier}`, which comes before it");
        }
    }
}

#[test]
fn the_picture_of_a_node_shows_what_its_parts_borrow() {
    let (path, drawn) = (root().join("docs/internals/node.svg"), picture());
    if env::var_os(UPDATE).is_some() {
        fs::write(&path, &drawn).unwrap();
    }
    assert!(
        fs::read_to_string(&path).unwrap() == drawn,
        "docs/internals/node.svg is outdated; run this test with {UPDATE}=1"
    );
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Access {
    Reads,
    Changes,
}

/// How `code` borrows one of these types.
fn access(code: &str, types: &[&str]) -> Option<Access> {
    let borrows = |prefix: &str| types.iter().any(|name| contains_word(code, &format!("{prefix}{name}")));
    if borrows("&mut ") { Some(Access::Changes) } else { borrows("&").then_some(Access::Reads) }
}

/// A table with one row for each part, and a mark in the column of each part that it borrows.
fn picture() -> String {
    const LEFT: usize = 470;
    const TOP: usize = 150;
    const CELL: usize = 30;
    let (width, bottom) = (LEFT + CELL * PARTS.len() + 40, TOP + CELL * PARTS.len());
    let mark = |x: usize, y: usize, access| {
        let fill = if access == Access::Changes { "#1f5fa8" } else { "white" };
        format!("<circle cx='{x}' cy='{y}' r='7' fill='{fill}' stroke='#1f5fa8' stroke-width='2'/>")
    };
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' font-family='sans-serif' font-size='14'>
<rect width='{width}' height='{height}' fill='white'/>
<rect x='10' y='10' width='{inner}' height='56' rx='6' fill='#1f5fa8'/>
<text x='24' y='34' fill='white' font-weight='bold'>Node</text>
<text x='120' y='34' fill='white'>takes all inputs, calls the parts in order, and alone lets Raft take a step</text>
<text x='120' y='54' fill='white'>no part knows it; every part may read Raft's state and the configuration</text>
{changes}<text x='44' y='135'>may change</text>{reads}<text x='164' y='135'>may read</text>
",
        height = bottom + 10,
        inner = width - 20,
        changes = mark(30, 130, Access::Changes),
        reads = mark(150, 130, Access::Reads),
    );
    for (row, (part, _, owns)) in PARTS.iter().enumerate() {
        let (y, x, code) = (TOP + CELL * row, LEFT + CELL * row, code_of(part));
        let (fill, text, inner) = (if row % 2 == 0 { "#eef3f9" } else { "white" }, y + 20, width - 20);
        _ = writeln!(svg, "<rect x='10' y='{y}' width='{inner}' height='{CELL}' fill='{fill}'/>");
        _ = writeln!(
            svg,
            "<text x='24' y='{text}' font-weight='bold'>{part}</text><text x='120' y='{text}'>{owns}</text>"
        );
        _ = writeln!(svg, "<text transform='translate({} {}) rotate(-55)'>{part}</text>", x + 16, TOP - 6);
        _ = writeln!(svg, "<rect x='{x}' y='{y}' width='{CELL}' height='{CELL}' fill='#c9d3df'/>");
        for (column, (_, types, _)) in PARTS.iter().enumerate().skip(row + 1) {
            if let Some(access) = access(&code, types) {
                _ = writeln!(svg, "{}", mark(LEFT + CELL * column + CELL / 2, y + CELL / 2, access));
            }
        }
    }
    svg + "</svg>\n"
}

/// The code of a part of a node, without tests and comments.
fn code_of(part: &str) -> String {
    let folder = root().join("replication/core/src/node").join(part);
    let files = if folder.is_dir() { rust_files(&folder) } else { vec![folder.with_extension("rs")] };
    let mut code = String::new();
    for path in files.iter().filter(|path| !path.ends_with("tests.rs")) {
        let text = fs::read_to_string(path).unwrap();
        let lines = text.lines().take_while(|line| *line != "mod tests {");
        lines.filter(|line| !line.trim_start().starts_with("//")).for_each(|line| _ = writeln!(code, "{line}"));
    }
    code
}

/// The type whose own methods begin in this line. Implementations of traits may be anywhere.
fn implemented_type(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("impl")?.strip_suffix(" {").filter(|rest| !rest.contains(" for "))?;
    let rest = if rest.starts_with('<') { rest.rsplit_once("> ")?.1 } else { rest.strip_prefix(' ')? };
    rest.split(|letter: char| !letter.is_alphanumeric()).next().filter(|name| name.starts_with(char::is_uppercase))
}

fn contains_word(code: &str, word: &str) -> bool {
    let is_name = |letter: char| letter.is_alphanumeric() || letter == '_';
    code.match_indices(word)
        .any(|(at, _)| !code[..at].ends_with(is_name) && !code[at + word.len()..].starts_with(is_name))
}

fn rust_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.file_name().unwrap().to_string_lossy();
        if path.is_dir() && name != "target" && name != "node_modules" && !name.starts_with('.') {
            files.extend(rust_files(&path));
        } else if name.ends_with(".rs") {
            files.push(path);
        }
    }
    files
}
