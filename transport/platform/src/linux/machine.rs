use std::fs;
use std::path::{Path, PathBuf};

pub(crate) fn kernel_boot_id() -> Option<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}

pub(crate) fn is_clock_synchronised() -> Option<bool> {
    // SAFETY: the struct only contains integers. With `modes` = 0 the call changes no clock.
    match unsafe { libc::adjtimex(&mut std::mem::zeroed()) } {
        -1 => None,
        state => Some(state != libc::TIME_ERROR),
    }
}

/// Returns the lowest limit among our cgroup and its ancestors.
pub(crate) fn limit_of_cgroup(controller: &str, v1_file: &str, v2_file: &str) -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    limit_files(&groups, controller, v1_file, v2_file)
        .into_iter()
        .filter_map(|file| super::read_number(file, ""))
        .min()
}

/// `groups` is the contents of `/proc/self/cgroup`. Includes the root, where a container sees its
/// own cgroup.
fn limit_files(groups: &str, controller: &str, v1_file: &str, v2_file: &str) -> Vec<PathBuf> {
    let root = Path::new("/sys/fs/cgroup");
    let mut files = Vec::new();
    for line in groups.lines() {
        // Each line is `id:controllers:/path`. In cgroup v2, `controllers` is empty.
        let Some((controllers, own_group)) = line
            .split_once(':')
            .and_then(|(_, rest)| rest.split_once(":/"))
        else {
            continue;
        };

        let groups = Path::new(own_group).ancestors();
        if controllers.is_empty() {
            files.extend(groups.map(|group| root.join(group).join(v2_file)));
        } else if controllers.split(',').any(|name| name == controller) {
            files.extend(groups.map(|group| root.join(controller).join(group).join(v1_file)));
        }
    }
    files
}

pub(crate) fn cpu_model() -> Option<String> {
    let text = fs::read_to_string("/proc/cpuinfo").ok()?;
    text.lines().find_map(|line| {
        let (_, model) = line.strip_prefix("model name")?.split_once(": ")?;
        Some(model.trim().to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_searched_in_all_parents_of_both_versions() {
        let groups = "5:cpuset:/other\n4:cpu,cpuacct:/docker/1\n0::/slice\n";
        let expected = [
            "cpu/docker/1/v1",
            "cpu/docker/v1",
            "cpu/v1",
            "slice/v2",
            "v2",
        ];
        assert_eq!(
            limit_files(groups, "cpu", "v1", "v2"),
            expected.map(|file| Path::new("/sys/fs/cgroup").join(file))
        );
    }
}
