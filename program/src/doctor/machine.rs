//! Checks of the clock and of the limits that the system sets.

use std::fs;
use std::path::Path;

use hovercraft_runtime::config::ClusterConfig;
use hovercraft_runtime::node::may_be_realtime;

use crate::health::Finding;
use crate::health::Severity::{self, Advice, Warning};
use crate::output::short_bytes;

/// Lines of `/proc/self/limits`, with the lowest safe value and the ways to raise it.
const LIMITS: [(&str, u64, &str); 3] = [
    ("open files", 512, "`ulimit -n` or LimitNOFILE="),
    ("processes", 64, "`ulimit -u` or LimitNPROC="),
    ("file size", 1 << 32, "`ulimit -f` or LimitFSIZE="),
];

pub(super) fn clock() -> Finding {
    // SAFETY: the structure consists of integers. With `modes` = 0 the call changes no clock.
    let state = unsafe { libc::adjtimex(&mut std::mem::zeroed()) };
    match state {
        -1 => Advice.of("clock", "the system does not tell whether the clock is synchronised"),
        libc::TIME_ERROR => Advice.of("clock", "the clock is not synchronised").todo("Run `timedatectl set-ntp true`."),
        _ => Severity::Ok.of("clock", "synchronised"),
    }
}

pub(super) fn limits(config: &ClusterConfig) -> Vec<Finding> {
    const CHECK: &str = "limits";
    let mut findings = Vec::new();
    for (name, min, how) in LIMITS {
        if let Some(limit) = number("/proc/self/limits", &format!("Max {name}")).filter(|limit| *limit < min) {
            let finding = Warning.of(CHECK, format!("the limit on {name} is {limit}"));
            findings.push(finding.todo(format!("Raise it to at least {min}, with {how}.")));
        }
    }
    let limits = &config.limits;
    let queues = (limits.log_bytes_max + limits.unordered_bytes_max + limits.reply_cache_bytes_max) as u64;
    let machine = number("/proc/meminfo", "MemTotal:").map(|kib| kib << 10);
    if let Some(memory) = machine.into_iter().chain(of_cgroup("memory.max")).min().filter(|memory| *memory < queues) {
        let what = format!("a node may use {} of memory, but its queues {}", short_bytes(memory), short_bytes(queues));
        findings.push(Warning.of(CHECK, what).todo("Give it more memory, or lower `limits.log_bytes_max`."));
    }
    if of_cgroup("cpu.max").is_some() {
        let finding = Advice.of(CHECK, "a CPU quota can pause a node for long enough to cause an election");
        findings.push(finding.todo("Remove CPUQuota= or the CPU limit of the container."));
    }
    if config.realtime && !may_be_realtime() {
        let finding = Warning.of(CHECK, "realtime = true, but the system does not permit that priority");
        findings.push(finding.todo("Permit it with `ulimit -r 1` or LimitRTPRIO=1."));
    }
    if findings.is_empty() {
        findings.push(Severity::Ok.of(CHECK, "enough files, threads and memory"));
    }
    findings
}

/// Returns the lowest value of the limit in `file` among this process's control group and its
/// parents.
fn of_cgroup(file: &str) -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = Path::new(groups.lines().find_map(|line| line.strip_prefix("0::/"))?);
    own.ancestors().filter_map(|group| number(Path::new("/sys/fs/cgroup").join(group).join(file), "")).min()
}

/// The number after `prefix` in a file of the kernel. `None` also for "unlimited" and "max".
pub(super) fn number(file: impl AsRef<Path>, prefix: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(prefix))?.split_whitespace().next()?.parse().ok()
}
