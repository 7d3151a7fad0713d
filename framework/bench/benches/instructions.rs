//! `cargo bench -p hovercraft-bench --bench instructions` counts the instructions and allocations
//! of the hot pieces, and of each role for a write in a full bundle. Other programs cannot disturb
//! these figures. They are compared with `framework/bench/instructions.toml`: more than 5 % above
//! is a failure. With another compiler than the recorded one the limit is 25 %, because that
//! compiler may generate more instructions for the same code.
//!
//! `-- --write` replaces the file. A commit that raises a figure says why. Every piece runs twice
//! under callgrind with different numbers of repetitions; the difference excludes the setup.
//! Without valgrind, the program prints that it is skipped and does nothing.

#![allow(missing_docs, reason = "a program")]

mod shared;

use std::alloc::{GlobalAlloc, Layout, System};
use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use shared::group::ROLE_AT_WORK;
use shared::{BUNDLED, LOADS, PIECES};

/// Repetitions of the first run, and additional repetitions of the second.
const FIRST: u64 = 20;
const MORE: u64 = 100;
/// Maximum relative increase with the recorded compiler, and with another one.
const TOLERANCE: f64 = 0.05;
const TOLERANCE_OTHER_COMPILER: f64 = 0.25;
/// The roles in a load, each with its number of processes.
const ROLES: [(&str, usize); 3] = [("leader", 1), ("follower", 2), ("client", 1)];
const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/instructions.toml");

/// Number of allocations, by the [role](ROLE_AT_WORK) that has made them.
static ALLOCATIONS: [AtomicU64; 4] = [const { AtomicU64::new(0) }; 4];

#[global_allocator]
static ALLOCATOR: Counting = Counting;

struct Counting;

impl Counting {
    fn count() {
        ALLOCATIONS[ROLE_AT_WORK.load(Ordering::Relaxed) % ALLOCATIONS.len()]
            .fetch_add(1, Ordering::Relaxed);
    }
}

// SAFETY: each method passes its arguments on to the allocator of the system.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        Self::count();
        // SAFETY: the caller's contract is the same.
        unsafe { System.alloc(layout) }
    }

    unsafe fn realloc(&self, old: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        Self::count();
        // SAFETY: the caller's contract is the same.
        unsafe { System.realloc(old, layout, size) }
    }

    unsafe fn dealloc(&self, old: *mut u8, layout: Layout) {
        // SAFETY: the caller's contract is the same.
        unsafe { System.dealloc(old, layout) }
    }
}

/// Recorded results, as stored in `instructions.toml`.
#[derive(Default, Serialize, Deserialize)]
struct Written {
    /// Output of `rustc --version`.
    compiler: String,
    /// Instructions per repetition of a piece, or per write of a load.
    instructions: BTreeMap<String, u64>,
    /// Allocations per 100 repetitions or writes.
    #[serde(default)]
    allocations: BTreeMap<String, u64>,
}

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    if let Some(at) = arguments.iter().position(|argument| argument == "--piece") {
        let (Some(name), Some(count)) = (arguments.get(at + 1), arguments.get(at + 2)) else {
            return Err("usage: --piece NAME COUNT".into());
        };
        return repeat(name, count.parse()?);
    }
    if Command::new("valgrind")
        .arg("--version")
        .stdout(Stdio::null())
        .status()
        .is_err()
    {
        println!("skipped: valgrind is not installed (apt-get install valgrind)");
        return Ok(ExitCode::SUCCESS);
    }
    let known: Written = match std::fs::read_to_string(FILE) {
        Ok(text) => toml::from_str(&text)?,
        Err(_) => Written::default(),
    };
    let compiler = compiler()?;
    let tolerance = if compiler == known.compiler {
        TOLERANCE
    } else {
        TOLERANCE_OTHER_COMPILER
    };
    let mut written = Written {
        compiler,
        ..Written::default()
    };
    let mut worse = Vec::new();
    println!(
        "{:<26} {:>32} {:>32}",
        "", "instructions", "allocations in 100"
    );
    println!(
        "{:<26}{}",
        "",
        format!(" {:>11} {:>11} {:>8}", "now", "recorded", "change").repeat(2)
    );
    let pieces = PIECES.iter().map(|piece| (piece.name, None, 1));
    let loads = LOADS
        .iter()
        .flat_map(|load| ROLES.map(|(role, count)| (load.name, Some(role), count * BUNDLED)));
    for (piece, role, each) in pieces.chain(loads) {
        let name = role.map_or(piece.to_owned(), |role| format!("{piece}_{role}"));
        let long = count(piece, role, FIRST + MORE)?;
        let short = count(piece, role, FIRST)?;
        let divisor = MORE * each as u64;
        print!("{name:<26}");
        for (now, recorded, found) in [
            (
                (long.0 - short.0) / divisor,
                &known.instructions,
                &mut written.instructions,
            ),
            (
                100 * (long.1 - short.1) / divisor,
                &known.allocations,
                &mut written.allocations,
            ),
        ] {
            let then = recorded.get(&name).copied();
            let change = then.map_or(0.0, |then| (now as f64 - then as f64) / then.max(1) as f64);
            print!(
                " {now:>11} {:>11} {:>+6.1} %",
                then.unwrap_or(0),
                change * 100.0
            );
            worse.extend((change > tolerance).then(|| name.clone()));
            found.insert(name.clone(), now);
        }
        println!();
    }
    worse.dedup();
    if arguments.iter().any(|argument| argument == "--write") {
        let note = "# Written by `cargo bench -p hovercraft-bench --bench instructions -- \
                    --write`. Instructions are for one
# repetition or bundled write, and allocations for 100. A commit that raises a figure says why.
";
        std::fs::write(FILE, format!("{note}{}", toml::to_string(&written)?))?;
        println!("results written to {}", Path::new(FILE).display());
    } else if !worse.is_empty() {
        println!(
            "more than {:.0} % above the recorded counts: {} (-- --write records the new ones)",
            tolerance * 100.0,
            worse.join(", ")
        );
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

/// Version of the `rustc` on the path, which is normally the one that cargo has just used.
fn compiler() -> Result<String, Box<dyn Error>> {
    Ok(
        String::from_utf8(Command::new("rustc").arg("--version").output()?.stdout)?
            .trim()
            .to_owned(),
    )
}

/// Repeats a piece, and prints the allocations. This is the part that runs under callgrind.
fn repeat(name: &str, count: u64) -> Result<ExitCode, Box<dyn Error>> {
    let piece = PIECES
        .iter()
        .chain(LOADS)
        .find(|piece| piece.name == name)
        .ok_or_else(|| format!("there is no piece named '{name}'"))?;
    let mut operation = (piece.make)();
    for _ in 0..count {
        operation();
    }
    println!(
        "{}",
        serde_json::to_string(
            &ALLOCATIONS
                .each_ref()
                .map(|count| count.load(Ordering::Relaxed))
        )?
    );
    Ok(ExitCode::SUCCESS)
}

/// Instructions and allocations of a whole run, including the setup. With a `role`, only its own
/// count.
fn count(name: &str, role: Option<&str>, repetitions: u64) -> Result<(u64, u64), Box<dyn Error>> {
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .args(role.map(|role| format!("--toggle-collect=*::as_{role}")))
        .arg(std::env::current_exe()?)
        .args(["--piece", name, &repetitions.to_string()])
        .output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    let collected = said
        .lines()
        .find_map(|line| line.split_once("Collected : ")?.1.trim().parse().ok());
    let instructions = collected
        .filter(|collected| *collected > 0 && output.status.success())
        .ok_or_else(|| format!("callgrind reported no instructions for {name}:\n{said}"))?;
    let allocations: [u64; 4] = serde_json::from_slice(&output.stdout)?;
    let own = ROLES
        .iter()
        .position(|(name, _)| Some(*name) == role)
        .map(|at| allocations[at + 1]);
    Ok((instructions, own.unwrap_or(allocations.iter().sum())))
}
