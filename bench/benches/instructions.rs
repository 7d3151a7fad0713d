//! `cargo bench -p hovercraft-bench --bench instructions` counts the instructions that the hot
//! pieces execute. Other programs cannot disturb this figure. It is compared with
//! `bench/instructions.toml`: more than 5 % above is a failure. With another compiler than the
//! recorded one the limit is 25 %, because that compiler may generate more instructions for the
//! same code.
//!
//! `-- --write` replaces the file. Every piece runs twice under callgrind with different numbers of
//! repetitions; the difference excludes the setup. Without valgrind, the program prints that it is
//! skipped and does nothing.

#![allow(missing_docs, reason = "a program")]

mod shared;

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use serde::{Deserialize, Serialize};
use shared::PIECES;

/// Repetitions of the first run, and additional repetitions of the second.
const FIRST: u64 = 20;
const MORE: u64 = 100;
/// Maximum relative increase with the recorded compiler, and with another one.
const TOLERANCE: f64 = 0.05;
const TOLERANCE_OTHER_COMPILER: f64 = 0.25;
const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/instructions.toml");

/// Recorded results, as stored in `instructions.toml`.
#[derive(Default, Serialize, Deserialize)]
struct Written {
    /// Output of `rustc --version`.
    compiler: String,
    /// Instructions per repetition, by piece.
    instructions: BTreeMap<String, u64>,
}

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    if let Some(at) = arguments.iter().position(|argument| argument == "--piece") {
        let (Some(name), Some(count)) = (arguments.get(at + 1), arguments.get(at + 2)) else {
            return Err("usage: --piece NAME COUNT".into());
        };
        return repeat(name, count.parse()?);
    }
    if Command::new("valgrind").arg("--version").stdout(Stdio::null()).status().is_err() {
        println!("skipped: valgrind is not installed (apt-get install valgrind)");
        return Ok(ExitCode::SUCCESS);
    }
    let known: Written = match std::fs::read_to_string(FILE) {
        Ok(text) => toml::from_str(&text)?,
        Err(_) => Written::default(),
    };
    let compiler = compiler()?;
    let tolerance = if compiler == known.compiler { TOLERANCE } else { TOLERANCE_OTHER_COMPILER };
    let mut found = BTreeMap::new();
    let mut worse = Vec::new();
    println!("{:<26} {:>12} {:>12} {:>8}", "instructions", "now", "recorded", "change");
    for piece in PIECES {
        let now = (count(piece.name, FIRST + MORE)? - count(piece.name, FIRST)?) / MORE;
        let then = known.instructions.get(piece.name).copied();
        let change = then.map_or(0.0, |then| now as f64 / then.max(1) as f64 - 1.0);
        println!("{:<26} {now:>12} {:>12} {:>+7.1} %", piece.name, then.unwrap_or(0), change * 100.0);
        if change > tolerance {
            worse.push(piece.name);
        }
        found.insert(piece.name.to_owned(), now);
    }
    if arguments.iter().any(|argument| argument == "--write") {
        let note = "# Instructions per repetition, written by `cargo bench -p hovercraft-bench --bench instructions -- --write`.\n";
        let written = Written { compiler, instructions: found };
        std::fs::write(FILE, format!("{note}{}", toml::to_string(&written)?))?;
        println!("results written to {}", Path::new(FILE).display());
    } else if !worse.is_empty() {
        println!(
            "more than {:.0} % above the recorded instructions: {} (-- --write records the new ones)",
            tolerance * 100.0,
            worse.join(", ")
        );
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

/// Version of the `rustc` on the path, which is normally the one that cargo has just used.
fn compiler() -> Result<String, Box<dyn Error>> {
    Ok(String::from_utf8(Command::new("rustc").arg("--version").output()?.stdout)?.trim().to_owned())
}

/// Repeats a piece. This is the part that runs under callgrind.
fn repeat(name: &str, count: u64) -> Result<ExitCode, Box<dyn Error>> {
    let piece =
        PIECES.iter().find(|piece| piece.name == name).ok_or_else(|| format!("there is no piece named '{name}'"))?;
    let mut operation = (piece.make)();
    for _ in 0..count {
        operation();
    }
    Ok(ExitCode::SUCCESS)
}

/// Instructions of a whole run, including the setup.
fn count(name: &str, repetitions: u64) -> Result<u64, Box<dyn Error>> {
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .arg(std::env::current_exe()?)
        .args(["--piece", name, &repetitions.to_string()])
        .output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    let collected = said.lines().find_map(|line| line.split_once("Collected : ")?.1.trim().parse().ok());
    collected.ok_or_else(|| format!("callgrind reported no instructions for {name}:\n{said}").into())
}
