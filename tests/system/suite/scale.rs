//! `hovercraft bench scale` with one short round.

use std::fs;
use std::path::{Path, PathBuf};

use prerequisites::{holds, require, runs};
use system_tests::{Scratch, items, run};

#[test]
fn limited_nodes_are_compared_with_one_server_and_nothing_is_left() {
    // SAFETY: the call has no arguments, and cannot fail.
    require!("root", holds(unsafe { libc::geteuid() } == 0, "only root can run `bench scale`"));
    require!("namespaces", runs("unshare --net ip link add trial type bridge"));
    require!("tbf", runs("unshare --net tc qdisc add dev lo root tbf rate 1mbit burst 16k limit 16k"));
    let orphan = require!("cgroups", orphan());

    let scratch = Scratch::new();
    let out = scratch.path("out");
    let arguments = "bench scale --nodes 3 --rounds 1 --warm-up 0.5 --duration 1 --cpu 15% --link 100mbit \
        --clients 4 --window 2 --service-time 500 --json --out";
    let report = run(arguments.split(' ').chain([&*out])).json();

    let systems = items(&report["results"]["systems"]);
    let names: Vec<_> = systems.iter().map(|system| &system["name"]).collect();
    assert_eq!(names, ["unreplicated, N = 1", "hovercraft, N = 3"]);
    for system in systems {
        let used = |resource: &str| system["utilization"][resource].as_f64().unwrap_or(0.0);
        assert!(system["gain"]["median"].as_f64() > Some(0.0) && used("link") > 0.0, "{system}");
        // Without its cgroup, a node would take up to six times its share. A busy machine only
        // lowers the figure.
        assert!(used("processor") > 0.0 && used("processor") < 2.0, "{system}");
    }
    for name in ["scale.json", "scale.svg"] {
        assert!(Path::new(&out).join(name).exists(), "{name}");
    }
    // Another run on this machine may have cgroups, but its program is alive.
    let cgroups = fs::read_dir(orphan.parent().expect("a cgroup is in a directory")).expect("root may read it");
    for name in cgroups.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()) {
        let creator = name.strip_prefix("hovercraft-bench-").and_then(|rest| rest.split('-').next());
        assert!(creator.is_none_or(|pid| Path::new("/proc").join(pid).exists()), "the cgroup {name} is left");
    }
}

/// Creates a cgroup with the cpu controller, like one that a killed `bench scale` has left.
fn orphan() -> Result<PathBuf, &'static str> {
    for (root, quota) in [("/sys/fs/cgroup/cpu", "cpu.cfs_quota_us"), ("/sys/fs/cgroup", "cpu.max")] {
        let path = Path::new(root).join(format!("hovercraft-bench-{}-{}", u32::MAX, std::process::id()));
        if fs::create_dir(&path).is_ok() && path.join(quota).exists() {
            return Ok(path);
        }
        _ = fs::remove_dir(&path);
    }
    Err("no cgroup with the cpu controller can be created")
}
