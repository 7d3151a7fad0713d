//! HovercRaft, driven by `hovercraft bench run`, which starts three node processes for each run.

use std::path::Path;

use anyhow::{Context, Result};
use serde::Deserialize;
use tokio::process::Command;

use super::{Access, Case};
use crate::load::{Load, Measurement, Operation, TIMEOUT};
use crate::servers::{self, NODES};

/// The part of `bench run --json` that we need.
#[derive(Deserialize)]
struct Document {
    results: Results,
}

#[derive(Deserialize)]
struct Results {
    run: Run,
}

#[derive(Deserialize)]
struct Run {
    rate: f64,
    latency: Latency,
    timed_out: u64,
    refused: u64,
    failed: u64,
}

#[derive(Deserialize)]
struct Latency {
    p50_us: f64,
    p99_us: f64,
}

pub fn version(binary: &Path) -> Result<String> {
    let output = std::process::Command::new(binary)
        .arg("--version")
        .output()
        .with_context(|| {
            format!(
                "cannot run {}; build it with `cargo build --release`, or set --hovercraft",
                binary.display()
            )
        })?;
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text
        .split(['(', '\n'])
        .next()
        .unwrap_or_default()
        .trim()
        .to_owned())
}

pub async fn measure(binary: &Path, case: Case, load: Load) -> Result<Measurement> {
    let directory = servers::scratch()?;
    let mut command = Command::new(binary);
    command
        .args(arguments(case, load).split_whitespace())
        .env("TMPDIR", directory.path())
        .kill_on_drop(true);
    let output = command.output().await?;

    // Ignore the exit code, which is 1 if a statistical check fails. The other systems get no such
    // checks, so any run with a result counts.
    let document: Document = serde_json::from_slice(&output.stdout).with_context(|| {
        format!(
            "`hovercraft bench run` has no result ({}): {}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        )
    })?;
    let run = document.results.run;
    Ok(Measurement {
        rate: run.rate,
        p50_us: run.latency.p50_us,
        p99_us: run.latency.p99_us,
        failed: run.timed_out + run.refused + run.failed,
    })
}

fn arguments(case: Case, load: Load) -> String {
    let workload = load.workload;
    let clients = load.connections();
    let reads = match load.operation {
        Operation::Write => "0%",
        Operation::Read => "100%",
    };

    let mut arguments = vec![
        format!(
            "bench run --json --attempts 1 --nodes {NODES} --durability {}",
            case.durability.name()
        ),
        format!(
            "--workload kv --reads {reads} --records {} --value-size {}",
            workload.records, workload.value_size
        ),
        format!("--clients {clients} --window {}", load.in_flight / clients),
        format!(
            "--load-threads {} --timeout {}",
            workload.load_threads.min(clients),
            TIMEOUT.as_secs()
        ),
        format!(
            "--warm-up {} --duration {}",
            workload.warm_up_ms as f64 / 1e3,
            workload.duration_ms as f64 / 1e3
        ),
    ];
    if case.access == Access::Unbundled {
        arguments.push("--as-in-paper".to_owned());
    }
    arguments.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::Workload;
    use crate::systems::{Durability, System};

    #[test]
    fn clients_and_window_give_the_number_in_flight() {
        let workload = Workload {
            connections: 4,
            load_threads: 2,
            records: 10,
            value_size: 24,
            warm_up_ms: 0,
            duration_ms: 1,
        };
        let case = Case::all(System::Hovercraft, Durability::Sync)[0];
        for (in_flight, expected) in [
            (1, "--clients 1 --window 1 --load-threads 1 "),
            (1024, "--clients 4 --window 256 --load-threads 2 "),
        ] {
            let arguments = arguments(
                case,
                Load {
                    workload,
                    operation: case.operation,
                    in_flight,
                },
            );
            assert!(
                arguments.contains(expected) && arguments.contains("--durability sync"),
                "{arguments}"
            );
        }
    }
}
