//! Checks of the clock and of the limits that the system sets.

use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_platform::machine;
use hovercraft_platform::process::{self, Resource};
use hovercraft_platform::thread::may_be_realtime;

use crate::health::Finding;
use crate::health::Severity::{self, Advice, Warning};
use crate::output::short_bytes;

/// The process limits that `doctor` checks. Each entry has the resource, its name, the lowest safe
/// value, and the ways to raise it.
const LIMITS: [(Resource, &str, u64, &str); 3] = [
    (
        Resource::OpenFiles,
        "open files",
        512,
        "`ulimit -n` or LimitNOFILE=",
    ),
    (
        Resource::Processes,
        "processes",
        64,
        "`ulimit -u` or LimitNPROC=",
    ),
    (
        Resource::FileSize,
        "file size",
        1 << 32,
        "`ulimit -f` or LimitFSIZE=",
    ),
];

pub(super) fn clock() -> Finding {
    match machine::is_clock_synchronised() {
        None => Advice.of(
            "clock",
            "the system does not tell whether the clock is synchronised",
        ),
        Some(false) => Advice
            .of("clock", "the clock is not synchronised")
            .todo("Run `timedatectl set-ntp true`."),
        Some(true) => Severity::Ok.of("clock", "synchronised"),
    }
}

pub(super) fn limits(config: &ClusterConfig) -> Vec<Finding> {
    const CHECK: &str = "limits";
    let mut findings = Vec::new();
    for (resource, name, min, how) in LIMITS {
        if let Some(limit) = process::limit(resource).filter(|limit| *limit < min) {
            let finding = Warning.of(CHECK, format!("the limit on {name} is {limit}"));
            findings.push(finding.todo(format!("Raise it to at least {min}, with {how}.")));
        }
    }
    let limits = &config.limits;
    // Without `memory_bytes`, a durable node sizes its queues for the memory that it finds.
    let (key, needed) = match config.durability() {
        Durability::Memory => (
            "log_bytes_max",
            limits.log_bytes_max + limits.unordered_bytes_max + limits.reply_cache_bytes_max,
        ),
        _ => ("memory_bytes", limits.memory_bytes.unwrap_or(0)),
    };
    if let Some(memory) = machine::memory().filter(|memory| *memory < needed as u64) {
        let [memory, needed] = [memory, needed as u64].map(short_bytes);
        let what = format!("a node may use {memory} of memory, but its limits add up to {needed}");
        findings.push(
            Warning
                .of(CHECK, what)
                .todo(format!("Give it more memory, or lower `limits.{key}`.")),
        );
    }
    if machine::has_processor_quota() {
        let finding = Advice.of(
            CHECK,
            "a CPU quota can pause a node for long enough to cause an election",
        );
        findings.push(finding.todo("Remove CPUQuota= or the CPU limit of the container."));
    }
    if config.realtime && !may_be_realtime() {
        let finding = Warning.of(
            CHECK,
            "realtime = true, but the system does not permit that priority",
        );
        findings.push(finding.todo("Permit it with `ulimit -r 1` or LimitRTPRIO=1."));
    }
    if findings.is_empty() {
        findings.push(Severity::Ok.of(CHECK, "enough files, threads and memory"));
    }
    findings
}
