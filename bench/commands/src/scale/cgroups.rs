//! Limits on the processor time of processes, by the cpu controller of cgroups v1 or v2.
//!
//! A cgroup outlives a program that is killed. So its name contains the id of the program that
//! created it, and the next run removes it.

use std::fs;
use std::path::{Path, PathBuf};

use hovercraft_program::output::Failure;

/// Period in which a process may use its share, in µs. A process that has used its share stalls
/// until the next period. The default of 100 ms would make followers suspect their leader.
const PERIOD_US: u32 = 10_000;
/// Start of the name of each cgroup. The id of this program and that of the limited process follow.
const PREFIX: &str = "hovercraft-scale-";

/// The hierarchy of cgroups that has the cpu controller.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Controller {
    root: PathBuf,
    version: Version,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Version {
    One,
    Two,
}

/// A cgroup, which is removed when dropped. Its process must have ended by then.
#[derive(Debug)]
pub(super) struct Cgroup(PathBuf);

impl Controller {
    /// Finds the controller among the mounted file systems.
    pub(super) fn find() -> Result<Self, Failure> {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        Self::among(&mounts).ok_or_else(|| unusable("no hierarchy of cgroups is mounted"))
    }

    /// Chooses a line of `/proc/self/mounts`. If v1 has the controller, v2 cannot have it.
    fn among(mounts: &str) -> Option<Self> {
        let find = |version| {
            mounts.lines().find_map(|line| {
                let [_, root, kind, options, ..] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
                let fits = match version {
                    Version::One => kind == "cgroup" && options.split(',').any(|option| option == "cpu"),
                    Version::Two => kind == "cgroup2",
                };
                fits.then(|| Self { root: root.into(), version })
            })
        };
        find(Version::One).or_else(|| find(Version::Two))
    }

    /// Removes the cgroups of programs that were killed. The kernel keeps a cgroup that is in use.
    pub(super) fn remove_orphans(&self) {
        for entry in fs::read_dir(&self.root).into_iter().flatten().flatten() {
            let creator = entry.file_name().to_str().and_then(creator);
            if creator.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
                _ = fs::remove_dir(entry.path());
            }
        }
    }

    /// Limits all threads of the process `pid` together to `percent` of a core.
    pub(super) fn limit(&self, pid: u32, percent: u32) -> Result<Cgroup, Failure> {
        let path = self.root.join(format!("{PREFIX}{}-{pid}", std::process::id()));
        fs::create_dir_all(&path).map_err(|error| unusable(format!("cannot create {}: {error}", path.display())))?;
        let cgroup = Cgroup(path);
        for (name, value) in self.version.settings(percent).into_iter().chain([("cgroup.procs", pid.to_string())]) {
            let file = cgroup.0.join(name);
            fs::write(&file, value).map_err(|error| unusable(format!("cannot write {}: {error}", file.display())))?;
        }
        Ok(cgroup)
    }
}

impl Version {
    /// Names and contents of the files that limit a cgroup to `percent` of a core.
    fn settings(self, percent: u32) -> Vec<(&'static str, String)> {
        let quota_us = percent * PERIOD_US / 100;
        match self {
            Self::One => vec![("cpu.cfs_period_us", PERIOD_US.to_string()), ("cpu.cfs_quota_us", quota_us.to_string())],
            Self::Two => vec![("cpu.max", format!("{quota_us} {PERIOD_US}"))],
        }
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        _ = fs::remove_dir(&self.0);
    }
}

/// Id of the program that created the cgroup with this name. `None` for cgroups of other programs.
fn creator(name: &str) -> Option<u32> {
    name.strip_prefix(PREFIX)?.split_once('-')?.0.parse().ok()
}

fn unusable(why: impl std::fmt::Display) -> Failure {
    Failure::new(format!("cannot limit the processor time of the nodes: {why}"))
        .means("That needs writable cgroups with the cpu controller, which most containers lack. With cgroups v2, the file cgroup.subtree_control of the root must list `cpu`.")
        .todo("Run this outside the container, or limit only the links: --cpu none --link 100mbit.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_chosen_only_if_it_has_the_cpu_controller() {
        let two = "cgroup2 /c/unified cgroup2 rw 0 0\ncgroup /c/cpuset cgroup rw,cpuset 0 0\n";
        let both = format!("{two}cgroup /c/cpu,cpuacct cgroup rw,cpu,cpuacct 0 0\n");
        assert_eq!(Controller::among(two), Some(Controller { root: "/c/unified".into(), version: Version::Two }));
        assert_eq!(Controller::among(&both), Some(Controller { root: "/c/cpu,cpuacct".into(), version: Version::One }));
        assert_eq!(Controller::among("proc /proc proc rw 0 0\n"), None);
    }

    #[test]
    fn a_share_becomes_a_quota() {
        assert_eq!(Version::One.settings(15)[1], ("cpu.cfs_quota_us", "1500".to_owned()));
        assert_eq!(Version::Two.settings(200), [("cpu.max", "20000 10000".to_owned())]);
    }

    #[test]
    fn only_orphans_of_this_command_are_removed() {
        let root = std::env::temp_dir().join(format!("hovercraft-test-cgroups-{}", std::process::id()));
        let names =
            [format!("{PREFIX}{}-7", u32::MAX), format!("{PREFIX}{}-7", std::process::id()), "other-1-7".into()];
        names.iter().for_each(|name| fs::create_dir_all(root.join(name)).expect("the directory is writable"));
        Controller { root: root.clone(), version: Version::Two }.remove_orphans();
        let left = names.map(|name| root.join(name).exists());
        fs::remove_dir_all(&root).expect("the directory is writable");
        assert_eq!(left, [false, true, true]);
    }
}
