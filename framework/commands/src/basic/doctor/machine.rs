use hovercraft_config::ClusterConfig;
use hovercraft_platform::machine;
use hovercraft_platform::process::{self, Resource};
use hovercraft_platform::thread::may_be_realtime;

use crate::health::Finding;
use crate::health::Severity::{self, Advice, Warning};
use crate::output::format_size;

struct Limit {
    resource: Resource,
    name: &'static str,
    min: u64,
    raise_with: &'static str,
}

const LIMITS: [Limit; 3] = [
    Limit {
        resource: Resource::OpenFiles,
        name: "open files",
        min: 512,
        raise_with: "`ulimit -n` or LimitNOFILE=",
    },
    Limit {
        resource: Resource::Processes,
        name: "processes",
        min: 64,
        raise_with: "`ulimit -u` or LimitNPROC=",
    },
    Limit {
        resource: Resource::FileSize,
        name: "file size",
        min: 1 << 32,
        raise_with: "`ulimit -f` or LimitFSIZE=",
    },
];

pub(super) fn check_clock() -> Finding {
    match machine::is_clock_synchronised() {
        None => Advice.of(
            "clock",
            "the system does not report whether the clock is synchronised",
        ),
        Some(false) => Advice
            .of("clock", "the clock is not synchronised")
            .todo("Run `timedatectl set-ntp true`."),
        Some(true) => Severity::Ok.of("clock", "synchronised"),
    }
}

pub(super) fn check_limits(config: &ClusterConfig) -> Vec<Finding> {
    const CHECK: &str = "limits";

    let mut findings = Vec::new();
    for Limit {
        resource,
        name,
        min,
        raise_with,
    } in LIMITS
    {
        if let Some(limit) = process::limit(resource)
            && limit < min
        {
            let finding = Warning.of(CHECK, format!("the limit on {name} is {limit}"));
            findings.push(finding.todo(format!("Raise it to at least {min} with {raise_with}.")));
        }
    }

    // Without `memory_bytes`, a node sizes its log and queues to fit the available memory.
    let needed = config.limits.memory_bytes.unwrap_or(0) as u64;
    if let Some(memory) = machine::memory().filter(|memory| *memory < needed) {
        let [memory, needed] = [memory, needed].map(format_size);
        let what = format!("a node may use {memory} of memory, but its limits add up to {needed}");
        findings.push(
            Warning
                .of(CHECK, what)
                .todo("Give it more memory, or lower `limits.memory_bytes`."),
        );
    }

    if machine::has_cpu_quota() {
        let finding = Advice.of(
            CHECK,
            "a CPU quota can pause a node for long enough to cause an election",
        );
        findings.push(finding.todo("Remove CPUQuota= or the container's CPU limit."));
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
