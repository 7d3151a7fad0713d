//! Counts the instructions and allocations of the hot paths, and of each role for a write in a full
//! bundle. Unlike timings, these are unaffected by other processes.
//!
//! `cargo bench -p hovercraft-bench --bench instructions` fails if a count is more than 5% above
//! its value in `framework/bench/instructions.toml`. With a different compiler, the margin is 25%.
//!
//! `-- --write` updates that file; a commit that raises a count should say why. Each piece runs
//! twice under callgrind with different repetition counts, so that the setup cancels out. The
//! benchmark is skipped without valgrind.

#![allow(missing_docs, reason = "a binary")]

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

const BASE_REPETITIONS: u64 = 20;
const EXTRA_REPETITIONS: u64 = 100;
const TOLERANCE: f64 = 0.05;
const TOLERANCE_OTHER_COMPILER: f64 = 0.25;
/// Each role in a load, and how many processes play it.
const ROLES: [(&str, usize); 3] = [("leader", 1), ("follower", 2), ("client", 1)];
const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/instructions.toml");
const FILE_HEADER: &str = "\
# Written by `cargo bench -p hovercraft-bench --bench instructions -- --write`. \
Instructions are for one
# repetition or bundled write, and allocations for 100. A commit that raises a figure says why.
";

/// Indexed by [`ROLE_AT_WORK`].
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

// SAFETY: every method forwards to the system allocator.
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

/// The contents of `instructions.toml`.
#[derive(Default, Serialize, Deserialize)]
struct Recorded {
    /// Output of `rustc --version`.
    compiler: String,
    /// Instructions per repetition of a piece, or per write of a load.
    instructions: BTreeMap<String, u64>,
    /// Allocations per 100 repetitions or writes.
    #[serde(default)]
    allocations: BTreeMap<String, u64>,
}

struct Counts {
    instructions: u64,
    allocations: u64,
}

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    if let Some(at) = arguments.iter().position(|argument| argument == "--piece") {
        let [name, count, ..] = &arguments[at + 1..] else {
            return Err("usage: --piece NAME COUNT".into());
        };
        return repeat(name, count.parse()?);
    }

    let valgrind = Command::new("valgrind")
        .arg("--version")
        .stdout(Stdio::null())
        .status();
    if valgrind.is_err() {
        println!("skipped: valgrind is not installed (apt-get install valgrind)");
        return Ok(ExitCode::SUCCESS);
    }

    let baseline: Recorded = match std::fs::read_to_string(FILE) {
        Ok(text) => toml::from_str(&text)?,
        Err(_) => Recorded::default(),
    };
    let mut current = Recorded {
        compiler: compiler()?,
        ..Recorded::default()
    };
    let tolerance = if current.compiler == baseline.compiler {
        TOLERANCE
    } else {
        TOLERANCE_OTHER_COMPILER
    };
    let regressions = measure_all(&baseline, &mut current, tolerance)?;

    if arguments.iter().any(|argument| argument == "--write") {
        std::fs::write(FILE, format!("{FILE_HEADER}{}", toml::to_string(&current)?))?;
        println!("results written to {}", Path::new(FILE).display());
    } else if !regressions.is_empty() {
        println!(
            "more than {:.0} % above the recorded counts: {} (-- --write records the new ones)",
            tolerance * 100.0,
            regressions.join(", ")
        );
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

/// Fills in `current`, printing a row per piece. Returns the pieces that regressed.
fn measure_all(
    baseline: &Recorded,
    current: &mut Recorded,
    tolerance: f64,
) -> Result<Vec<String>, Box<dyn Error>> {
    println!(
        "{:<26} {:>32} {:>32}",
        "", "instructions", "allocations in 100"
    );
    let columns = format!(" {:>11} {:>11} {:>8}", "now", "recorded", "change");
    println!("{:<26}{}", "", columns.repeat(2));

    let pieces = PIECES.iter().map(|piece| (piece.name, None, 1));
    let loads = LOADS
        .iter()
        .flat_map(|load| ROLES.map(|(role, count)| (load.name, Some(role), count * BUNDLED)));
    let mut regressions = Vec::new();
    for (piece, role, per_repetition) in pieces.chain(loads) {
        let name = role.map_or(piece.to_owned(), |role| format!("{piece}_{role}"));
        let long = count(piece, role, BASE_REPETITIONS + EXTRA_REPETITIONS)?;
        let short = count(piece, role, BASE_REPETITIONS)?;
        let divisor = EXTRA_REPETITIONS * per_repetition as u64;
        let instructions = (long.instructions - short.instructions) / divisor;
        let allocations = 100 * (long.allocations - short.allocations) / divisor;

        print!("{name:<26}");
        let instruction_change = print_change(instructions, baseline.instructions.get(&name));
        let allocation_change = print_change(allocations, baseline.allocations.get(&name));
        println!();

        current.instructions.insert(name.clone(), instructions);
        current.allocations.insert(name.clone(), allocations);
        if instruction_change > tolerance || allocation_change > tolerance {
            regressions.push(name);
        }
    }
    Ok(regressions)
}

/// Prints a count next to its recorded value, and returns the relative change.
fn print_change(count: u64, recorded: Option<&u64>) -> f64 {
    let change = match recorded {
        Some(&recorded) => (count as f64 - recorded as f64) / recorded.max(1) as f64,
        None => 0.0,
    };
    print!(
        " {count:>11} {:>11} {:>+6.1} %",
        recorded.unwrap_or(&0),
        change * 100.0
    );
    change
}

/// The version of the `rustc` on the path, which is normally the one cargo just used.
fn compiler() -> Result<String, Box<dyn Error>> {
    let output = Command::new("rustc").arg("--version").output()?;
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Runs under callgrind: repeats a piece and prints the allocation counts.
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

    let allocations = ALLOCATIONS
        .each_ref()
        .map(|count| count.load(Ordering::Relaxed));
    println!("{}", serde_json::to_string(&allocations)?);
    Ok(ExitCode::SUCCESS)
}

/// Counts a whole run, including the setup, optionally for one `role` only.
fn count(name: &str, role: Option<&str>, repetitions: u64) -> Result<Counts, Box<dyn Error>> {
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .args(role.map(|role| format!("--toggle-collect=*::as_{role}")))
        .arg(std::env::current_exe()?)
        .args(["--piece", name, &repetitions.to_string()])
        .output()?;

    let stderr = String::from_utf8_lossy(&output.stderr);
    let collected = stderr
        .lines()
        .find_map(|line| line.split_once("Collected : ")?.1.trim().parse().ok());
    let instructions = collected
        .filter(|collected| *collected > 0 && output.status.success())
        .ok_or_else(|| format!("callgrind reported no instructions for {name}:\n{stderr}"))?;

    let allocations: [u64; 4] = serde_json::from_slice(&output.stdout)?;
    let own = ROLES
        .iter()
        .position(|(name, _)| Some(*name) == role)
        .map(|at| allocations[at + 1]);
    Ok(Counts {
        instructions,
        allocations: own.unwrap_or(allocations.iter().sum()),
    })
}
