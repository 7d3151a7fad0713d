//! CPU and memory limits using cgroups v1 or v2.
//!
//! A cgroup outlives a creator that is killed, so its name includes the creator's pid, which lets
//! the next run remove it.

use std::fs;
use std::path::PathBuf;

use hovercraft_commands::output::Failure;

/// The CPU quota's period. A process that exhausts its quota stalls until the next period, so the
/// default of 100 ms would make followers suspect their leader.
const CPU_PERIOD_US: u32 = 10_000;
const PREFIX: &str = "hovercraft-bench-";

/// The cgroup hierarchy that controls a resource.
#[derive(PartialEq, Eq, Debug)]
pub struct Controller {
    root: PathBuf,
    version: Version,
    resource: Resource,
}

/// A resource that a cgroup can limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resource {
    /// CPU time.
    Cpu,
    /// Memory, including the page cache.
    Memory,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Version {
    One,
    Two,
}

/// A cgroup that is removed on drop. Its process must have exited by then.
#[derive(Debug)]
pub struct Cgroup {
    path: PathBuf,
    resource: Resource,
}

impl Controller {
    /// Finds the controller among the mounted file systems.
    pub fn find(resource: Resource) -> Result<Self, Failure> {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let mut controller = Self::find_in_mounts(&mounts, resource)
            .ok_or_else(|| resource.limit_error("no cgroup hierarchy is mounted"))?;

        // v1 lets us nest inside our own cgroup, so that its memory limit still applies.
        if resource == Resource::Memory && controller.version == Version::One {
            let memberships = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
            if let Some((_, path)) = memberships
                .lines()
                .find_map(|line| line.split_once(":memory:/"))
            {
                let own_cgroup = controller.root.join(path);
                if own_cgroup.is_dir() {
                    controller.root = own_cgroup;
                }
            }
        }
        Ok(controller)
    }

    /// Finds the controller in the text of `/proc/self/mounts`.
    ///
    /// Prefers v1, because a controller bound to v1 is unavailable in v2.
    fn find_in_mounts(mounts: &str, resource: Resource) -> Option<Self> {
        let find_version = |version| {
            mounts.lines().find_map(|line| {
                let [_, root, fs_type, options, ..] = line.split(' ').collect::<Vec<_>>()[..]
                else {
                    return None;
                };
                let has_controller = match version {
                    Version::One => {
                        fs_type == "cgroup"
                            && options.split(',').any(|option| option == resource.name())
                    }
                    Version::Two => fs_type == "cgroup2",
                };
                if !has_controller {
                    return None;
                }
                Some(Self {
                    root: root.into(),
                    version,
                    resource,
                })
            })
        };
        find_version(Version::One).or_else(|| find_version(Version::Two))
    }

    /// Removes cgroups left behind by killed runs. The kernel refuses to remove any still in use.
    pub fn remove_orphans(&self) {
        for entry in fs::read_dir(&self.root).into_iter().flatten().flatten() {
            let creator_pid = entry.file_name().to_str().and_then(parse_creator_pid);
            if creator_pid.is_some_and(|pid| !hovercraft_platform::process::exists(pid)) {
                _ = fs::remove_dir(entry.path());
            }
        }
    }

    /// Limits process `pid` to `percent` of a core.
    pub fn limit_cpu(&self, pid: u32, percent: u32) -> Result<Cgroup, Failure> {
        self.create_cgroup(pid, self.version.cpu_limit_settings(percent))
    }

    /// Limits the memory of process `pid`, including its page cache. With `None`, only measures it.
    pub fn limit_memory(&self, pid: u32, bytes: Option<u64>) -> Result<Cgroup, Failure> {
        let (limit_file, swap_file) = match self.version {
            Version::One => ("memory.limit_in_bytes", "memory.swappiness"),
            Version::Two => ("memory.max", "memory.swap.max"),
        };
        let cgroup = self.create_cgroup(pid, bytes.map(|bytes| (limit_file, bytes.to_string())))?;
        // Disable swapping. The file doesn't exist on kernels without swap.
        _ = cgroup.write_control_file(swap_file, "0");
        Ok(cgroup)
    }

    /// Creates a cgroup, writes `settings` to its control files, and moves `pid` into it.
    fn create_cgroup(
        &self,
        pid: u32,
        settings: impl IntoIterator<Item = (&'static str, String)>,
    ) -> Result<Cgroup, Failure> {
        let resource = self.resource;
        let path = self
            .root
            .join(format!("{PREFIX}{}-{pid}", std::process::id()));
        fs::create_dir_all(&path).map_err(|error| {
            resource.limit_error(format!("cannot create {}: {error}", path.display()))
        })?;

        let cgroup = Cgroup { path, resource };
        for (name, value) in settings {
            cgroup.write_control_file(name, &value)?;
        }
        cgroup.add_process(pid)?;
        Ok(cgroup)
    }
}

impl Cgroup {
    /// Moves the process `pid` into this cgroup.
    pub fn add_process(&self, pid: u32) -> Result<(), Failure> {
        self.write_control_file("cgroup.procs", &pid.to_string())
    }

    /// Peak usage in bytes, including the page cache. `None` with cgroups v2 before Linux 5.19.
    pub fn peak_memory(&self) -> Option<u64> {
        let read = |name| {
            let text = fs::read_to_string(self.path.join(name)).ok()?;
            text.trim().parse().ok()
        };
        read("memory.max_usage_in_bytes").or_else(|| read("memory.peak"))
    }

    fn write_control_file(&self, name: &str, value: &str) -> Result<(), Failure> {
        let file = self.path.join(name);
        fs::write(&file, value).map_err(|error| {
            self.resource
                .limit_error(format!("cannot write {}: {error}", file.display()))
        })
    }
}

impl Resource {
    const fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
        }
    }

    /// Builds the error for a resource that can't be limited.
    fn limit_error(self, why: impl std::fmt::Display) -> Failure {
        let name = self.name();
        let (resource, alternative) = match self {
            Self::Cpu => (
                "CPU time",
                "limit only the links: --cpu none --link 100mbit",
            ),
            Self::Memory => ("memory", "measure without a limit: --memory-mib 0"),
        };
        Failure::new(format!("cannot limit the nodes' {resource}: {why}"))
            .means(format!(
                "That needs writable cgroups with the {name} controller, which most containers \
                 don't provide. With cgroups v2, the root's cgroup.subtree_control must list \
                 `{name}`."
            ))
            .todo(format!("Run this outside the container, or {alternative}."))
    }
}

impl Version {
    fn cpu_limit_settings(self, percent: u32) -> Vec<(&'static str, String)> {
        let quota_us = percent * CPU_PERIOD_US / 100;
        match self {
            Self::One => vec![
                ("cpu.cfs_period_us", CPU_PERIOD_US.to_string()),
                ("cpu.cfs_quota_us", quota_us.to_string()),
            ],
            Self::Two => vec![("cpu.max", format!("{quota_us} {CPU_PERIOD_US}"))],
        }
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        _ = fs::remove_dir(&self.path);
    }
}

fn parse_creator_pid(name: &str) -> Option<u32> {
    name.strip_prefix(PREFIX)?.split_once('-')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_chosen_only_if_it_has_the_controller() {
        let two = "cgroup2 /c/unified cgroup2 rw 0 0\ncgroup /c/cpuset cgroup rw,cpuset 0 0\n";
        let both = format!("{two}cgroup /c/cpu,cpuacct cgroup rw,cpu,cpuacct 0 0\n");
        let among = |mounts, resource| {
            Controller::find_in_mounts(mounts, resource).map(|found| (found.root, found.version))
        };
        assert_eq!(
            among(two, Resource::Cpu),
            Some(("/c/unified".into(), Version::Two))
        );
        assert_eq!(
            among(&both, Resource::Cpu),
            Some(("/c/cpu,cpuacct".into(), Version::One))
        );
        assert_eq!(
            among(&both, Resource::Memory),
            Some(("/c/unified".into(), Version::Two))
        );
        assert_eq!(among("proc /proc proc rw 0 0\n", Resource::Cpu), None);
    }

    #[test]
    fn a_share_becomes_a_quota() {
        assert_eq!(
            Version::One.cpu_limit_settings(15)[1],
            ("cpu.cfs_quota_us", "1500".to_owned())
        );
        assert_eq!(
            Version::Two.cpu_limit_settings(200),
            [("cpu.max", "20000 10000".to_owned())]
        );
    }

    #[test]
    fn only_orphans_of_this_command_are_removed() {
        let root =
            std::env::temp_dir().join(format!("hovercraft-test-cgroups-{}", std::process::id()));
        let names = [
            format!("{PREFIX}{}-7", u32::MAX),
            format!("{PREFIX}{}-7", std::process::id()),
            "other-1-7".into(),
        ];
        for name in &names {
            fs::create_dir_all(root.join(name)).expect("the directory is writable");
        }
        Controller {
            root: root.clone(),
            version: Version::Two,
            resource: Resource::Cpu,
        }
        .remove_orphans();

        let left = names.map(|name| root.join(name).exists());
        fs::remove_dir_all(&root).expect("the directory is writable");
        assert_eq!(left, [false, true, true]);
    }
}
