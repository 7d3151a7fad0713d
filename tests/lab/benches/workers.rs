//! Simulates long and short operations on an 8-core node, and compares the results with queueing
//! theory.
//!
//! ```text
//! cargo bench -p hovercraft-lab --features cli --bench workers
//! ```
//!
//! The model uses dispatch and handoff costs measured on this machine, or, with the `recorded`
//! argument, those in docs/reference/performance.md. An argument ending in `.svg` is the
//! path to write a chart to.

#![expect(
    clippy::disallowed_methods,
    reason = "the benchmark reads its arguments, times real threads and writes a chart"
)]

use std::time::Duration;

use hovercraft_bench::chart::{self, Labels, Line};
use hovercraft_core::Class;
use hovercraft_measure::statistics::median;
use hovercraft_platform::thread::own_cpu_time;
use hovercraft_runtime::node::handoff::JobQueue;
use lab::workers::{Costs, Load, Model, Operation};
use r2p2_udp::Clock;
use rand::RngExt;
use rand::rngs::SmallRng;

/// The network and apply threads use the other two cores.
const WORKERS: usize = 6;
const OPERATIONS: usize = 20_000;
/// Operations per cost measurement.
const SAMPLE: usize = 4000;
const SHORT: Duration = Duration::from_micros(1);
const LONG: Duration = Duration::from_millis(1);
const LONG_SHARE: f64 = 0.01;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let costs = if std::env::args().any(|word| word == "recorded") {
        Costs::RECORDED
    } else {
        measure_costs()
    };

    print_throughputs(costs);
    let lines = print_latencies(costs);

    if let Some(path) = std::env::args().find(|word| word.ends_with(".svg")) {
        let labels = Labels {
            title: "99 % of 1 µs and 1 % of 1 ms, in virtual time",
            x: "operations per second",
            y: "p99 of the short operations, µs",
        };
        std::fs::write(path, chart::lines(labels, &lines, None)?)?;
    }
    Ok(())
}

fn print_throughputs(costs: Costs) {
    println!("{costs:?}\n\n| writes | partitions | one thread, 1/s | 8 cores, 1/s | gain |");
    for (us, partitions) in [
        (1, 64),
        (10, 64),
        (100, 64),
        (10, 8),
        (10, 2),
        (10, 1),
        (100, 1),
        (1000, 1),
    ] {
        let [one, all] = [0, WORKERS]
            .map(|workers| throughput(Model { workers, costs }, us, partitions, OPERATIONS));
        println!(
            "| {us} µs | {partitions} | {one:.0} | {all:.0} | {:.3} |",
            all / one
        );
    }
}

/// Prints the p99 latency of the short operations, and returns the same data for a chart.
fn print_latencies(costs: Costs) -> [Line; 6] {
    let names = [
        "no long ones",
        "one thread",
        "M/G/1",
        "8 cores, reads",
        "8 cores, writes",
        "64 x M/G/1",
    ];
    let mut lines = names.map(|name| Line {
        name: name.to_owned(),
        points: Vec::new(),
    });

    println!(
        "\np99 of the short operations in µs\n| operations/s | {} |",
        names.join(" | ")
    );
    for rate in [500.0, 2e3, 5e3, 10e3, 20e3, 40e3, 60e3, 80e3] {
        let p99 = |workers, class, share| short_p99(Model { workers, costs }, rate, class, share);
        let alone = p99(WORKERS, Class::Write, 0.0);
        let row = [
            alone,
            p99(0, Class::Write, LONG_SHARE),
            alone + wait_p99(rate, costs),
            p99(WORKERS, Class::Read, LONG_SHARE),
            p99(WORKERS, Class::Write, LONG_SHARE),
            alone + wait_p99(rate / 64.0, costs),
        ];
        println!(
            "| {rate} | {} |",
            row.map(|us| format!("{us:.0}")).join(" | ")
        );
        for (line, us) in lines.iter_mut().zip(row) {
            line.points.push((rate, us));
        }
    }
    lines
}

fn throughput(model: Model, us: u64, partitions: u8, count: usize) -> f64 {
    let cost = Duration::from_micros(us);
    let generate = |rng: &mut SmallRng| Operation {
        class: Class::Write,
        partition: rng.random_range(0..partitions),
        cost,
    };
    model.run(1, Load::Saturated, count, generate).rate
}

/// Returns the median p99 of five rounds, in µs.
fn short_p99(model: Model, rate: f64, class: Class, share: f64) -> f64 {
    let generate = |rng: &mut SmallRng| Operation {
        class,
        partition: rng.random(),
        cost: if rng.random_bool(share) { LONG } else { SHORT },
    };
    let round = |seed| {
        model
            .run(seed, Load::Open(rate), OPERATIONS, generate)
            .p99(SHORT)
            .unwrap_or_default()
    };
    median(&[1, 2, 3, 4, 5].map(|seed| round(seed).as_secs_f64() * 1e6))
}

/// Returns the p99 waiting time of a FIFO M/G/1 queue, in µs.
///
/// Solves the Pollaczek-Khinchine equation W(t) = 1 - ρ + λ ∫ W(t - x) P(S > x) dx in steps of 1
/// µs, counting the short service time as one step.
fn wait_p99(rate: f64, costs: Costs) -> f64 {
    let short_load = rate * (SHORT + costs.entry).as_secs_f64();
    let long_steps = (LONG - SHORT).as_micros() as usize;
    let long_per_step = rate * LONG_SHARE / 1e6;
    let idle = 1.0 - short_load - long_per_step * long_steps as f64;
    if idle <= 0.0 {
        return f64::NAN;
    }

    let mut distribution = vec![idle];
    let mut recent = 0.0;
    while let Some(&last) = distribution.last().filter(|last| **last < 0.99) {
        let oldest = distribution.len().checked_sub(long_steps + 1);
        recent += last - oldest.map_or(0.0, |index| distribution[index]);
        distribution.push(idle + short_load * last + long_per_step * recent);
    }
    (distribution.len() - 1) as f64
}

fn measure_costs() -> Costs {
    // These times include the model's own work, so they are upper bounds.
    let per_write = |workers| {
        let model = Model {
            workers,
            costs: Costs::RECORDED,
        };
        best_cpu_time(|| _ = throughput(model, 10, 64, SAMPLE))
    };
    let entry = per_write(0);
    let scheduled = per_write(WORKERS);

    let queue = JobQueue::default();
    let clock = Clock::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while queue.take(|| false).is_some() {
                _ = queue.finish(clock.now());
            }
        });

        let mut finished = Vec::new();
        let mut calls = Vec::new();
        let mut delays = Vec::new();
        for _ in 0..1000 {
            let before = own_cpu_time();
            let start = clock.now();
            queue.push(start);
            calls.push((own_cpu_time() - before).as_secs_f64());
            // Wait until the worker is asleep again.
            while finished.is_empty() || clock.now().since(start) < Duration::from_micros(200) {
                std::thread::yield_now();
                queue.collect(&mut finished);
            }
            delays.extend(
                finished
                    .drain(..)
                    .map(|woken| woken.since(start).as_secs_f64()),
            );
        }

        let busy = best_cpu_time(|| {
            for _ in 0..SAMPLE {
                queue.push(clock.now());
                queue.collect(&mut finished);
            }
        });
        queue.close();

        Costs {
            entry,
            dispatch: scheduled.saturating_sub(entry),
            queue: busy,
            wake_call: Duration::from_secs_f64(median(&calls)),
            wake_delay: Duration::from_secs_f64(median(&delays)),
        }
    })
}

/// Returns the CPU time per operation, where `run` performs [`SAMPLE`] of them.
///
/// Uses the best of many runs, because other VMs on the host can double the time for a second.
fn best_cpu_time(mut run: impl FnMut()) -> Duration {
    let time = |_| {
        let before = own_cpu_time();
        run();
        (own_cpu_time() - before) / SAMPLE as u32
    };
    (0..500).map(time).min().unwrap_or_default()
}
