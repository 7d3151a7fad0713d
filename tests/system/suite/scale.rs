//! `hovercraft bench scale` with short rounds, and its `--datapath` option.

use std::fs;
use std::path::{Path, PathBuf};

use prerequisites::{holds, require, runs};
use system_tests::{Scratch, items, run};

#[test]
fn limited_nodes_are_compared_with_one_server_and_nothing_is_left() {
    require!("root", holds(is_root(), "only root can run `bench scale`"));
    require!(
        "namespaces",
        runs("unshare --net ip link add trial type bridge")
    );
    require!(
        "tbf",
        runs("unshare --net tc qdisc add dev lo root tbf rate 1mbit burst 16k limit 16k")
    );
    let orphan = require!("cgroups", orphan());

    let scratch = Scratch::new();
    let out = scratch.path("out");
    let arguments = "bench scale --nodes 3 --rounds 1 --warm-up 0.5 --duration 1 --cpu 15% --link \
                     100mbit --clients 4 --window 2 --service-time 500 --json --out";
    let report = run(arguments.split(' ').chain([&*out])).json();

    let systems = items(&report["results"]["systems"]);
    let names: Vec<_> = systems.iter().map(|system| &system["name"]).collect();
    assert_eq!(
        names,
        ["unreplicated, N = 1, memory", "hovercraft, N = 3, memory"]
    );
    for system in systems {
        let used = |resource: &str| system["utilization"][resource].as_f64().unwrap_or(0.0);
        assert!(
            system["gain"]["median"].as_f64() > Some(0.0) && used("link") > 0.0,
            "{system}"
        );
        // Without its cgroup, a node would use up to six times its share. A busy machine can only
        // lower the figure.
        assert!(used("cpu") > 0.0 && used("cpu") < 2.0, "{system}");
    }
    for name in ["scale.json", "scale.svg"] {
        assert!(Path::new(&out).join(name).exists(), "{name}");
    }
    // Concurrent runs may have cgroups too, but their creators are still alive.
    let cgroups = fs::read_dir(orphan.parent().expect("a cgroup is in a directory"))
        .expect("root may read it");
    for name in cgroups
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
    {
        let creator = name
            .strip_prefix("hovercraft-bench-")
            .and_then(|rest| rest.split('-').next());
        assert!(
            creator.is_none_or(|pid| Path::new("/proc").join(pid).exists()),
            "the cgroup {name} was left behind"
        );
    }
}

#[test]
fn a_datapath_that_cannot_be_measured_is_refused_with_a_remedy() {
    require!(
        "linux",
        holds(
            hovercraft_platform::has_linux(),
            "`bench scale` needs Linux"
        )
    );
    for (arguments, remedy) in [
        (
            "bench scale --datapath linux,dpdk",
            "Choose linux or portable",
        ),
        ("bench scale --datapath linux:dpdk", "no datapath `dpdk`"),
        ("bench scale --datapath linux:", "such as xdp:linux"),
        (
            "bench scale --datapath linux,xdp --link 100mbit",
            "Leave out --link",
        ),
        (
            "bench scale --datapath linux,linux --cpu none",
            "Add a limit",
        ),
        ("bench failover --datapath dpdk", "Choose linux or portable"),
    ] {
        let refused = run(arguments.split(' '));
        assert!(refused.bad(2).contains(remedy), "{arguments}: {refused:?}");
    }
}

#[test]
#[ignore = "second tier"]
fn xdp_is_compared_with_linux_and_uses_its_rings() {
    require!("xdp", can_use_xdp());

    // The second round reuses the load generator's rings with new nodes.
    let arguments = "bench scale --datapath linux,xdp,xdp:linux --modes hovercraft++ --nodes 3 \
                     --cpu none --rounds 2 --warm-up 0.5 --duration 0.5 --clients 4 --window 1 \
                     --json";
    let report = run(arguments.split(' ')).json();

    let [server, linux, xdp, mixed] = &items(&report["results"]["systems"])[..] else {
        panic!("{report}")
    };
    assert_eq!(server["name"], "unreplicated, N = 1, memory, linux");
    assert_eq!(linux["name"], "hovercraft++, N = 3, memory, linux");
    assert_eq!(
        mixed["name"],
        "hovercraft++, N = 3, memory, xdp, clients on linux"
    );

    let uses_rings = |share| {
        [linux, xdp, mixed].map(|row| row["comparison"][share]["least"].as_f64() > Some(0.5))
    };
    assert_eq!(uses_rings("ring_received"), [false, true, true], "{report}");
    assert_eq!(
        uses_rings("clients_ring_received"),
        [false, true, false],
        "{report}"
    );
    for figure in ["rate", "nodes_us", "total_us", "aggregator_packet_us"] {
        assert!(
            xdp["comparison"][figure]["ratio"]["median"].as_f64() > Some(0.0),
            "{figure}: {xdp}"
        );
    }
}

#[test]
#[ignore = "second tier"]
fn failover_is_measured_on_xdp() {
    require!("xdp", can_use_xdp());

    // The second repetition exercises the replacements of the killed processes.
    let arguments = "bench failover --durability memory --datapath xdp \
                     --mode hovercraft++ --kinds crash,aggregator \
                     --repetitions 2 --rate 1k --json";
    let results = &run(arguments.split(' ')).json()["results"];
    assert_eq!(results["system"], "hovercraft++, N = 3, memory, xdp");
    assert!(
        results["rings"]["received"].as_f64() > Some(0.5),
        "{results}"
    );
}

fn is_root() -> bool {
    // SAFETY: `geteuid` has no preconditions and cannot fail.
    unsafe { libc::geteuid() == 0 }
}

/// Checks for root, for namespaces with veth interfaces, and for the capabilities that XDP needs.
fn can_use_xdp() -> Result<(), String> {
    holds(
        is_root() && hovercraft_platform::has_linux(),
        "it needs root on Linux",
    )?;
    runs("unshare --net ip link add trial type veth")?;
    // Capabilities in a user namespace do not permit loading an XDP program.
    let users = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    holds(
        users.contains(&u32::MAX.to_string()),
        "this is not the initial user namespace",
    )?;
    let protocols = fs::read_to_string("/proc/net/protocols").unwrap_or_default();
    Ok(holds(
        protocols.lines().any(|line| line.starts_with("XDP ")),
        "the kernel has no AF_XDP",
    )?)
}

/// Creates a cgroup with the cpu controller, as a killed `bench scale` would leave behind.
fn orphan() -> Result<PathBuf, &'static str> {
    for (root, quota) in [
        ("/sys/fs/cgroup/cpu", "cpu.cfs_quota_us"),
        ("/sys/fs/cgroup", "cpu.max"),
    ] {
        let path = Path::new(root).join(format!(
            "hovercraft-bench-{}-{}",
            u32::MAX,
            std::process::id()
        ));
        if fs::create_dir(&path).is_ok() && path.join(quota).exists() {
            return Ok(path);
        }
        _ = fs::remove_dir(&path);
    }
    Err("no cgroup with the cpu controller can be created")
}
