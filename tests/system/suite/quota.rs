//! The default quota keeps a cluster alive when its clients would otherwise fill every disk.

use std::process::Command;
use std::time::Duration;

use hovercraft::client::{CallErrorKind, Client, PipelinedClient};
use hovercraft_config::Durability;
use hovercraft_core::storage::DiskSpace;
use lab::blobs::{Blobs, Request};
use system_tests::disks::Disks;
use system_tests::nodes::Nodes;
use system_tests::{Scratch, program, run, unicast_config, until};

const DISK: DiskSpace = DiskSpace {
    available: DiskSpace::SIZE_MIN,
    size: DiskSpace::SIZE_MIN,
};
const ROW_LEN: usize = 50_000;

fn start(disks: &Disks) -> Nodes {
    let mut config = unicast_config(3);
    config.durability = Some(Durability::Sync);
    config.client.operation_timeout_ms = 600_000;
    let mut nodes = Nodes::new(config);
    let data = nodes
        .config
        .data_dir
        .clone()
        .expect("the nodes are durable");

    for id in 1..=3 {
        disks.mount(&data.join(format!("node-{id}")), DISK.size as usize);
        let enter = disks.enter();
        let mut command = Command::new(&enter[0]);
        command
            .args(&enter[1..])
            .arg(program().with_file_name("jobs"))
            .env("JOBS_PROGRAM", "blobs");
        nodes.start_program(id, command, &[]);
    }
    nodes
}

fn put(key: u32) -> Request {
    Request::Put(key, "x".repeat(ROW_LEN))
}

/// Keeps many writes in flight until one is refused. Returns how many were executed.
fn fill(nodes: &Nodes) -> u64 {
    let mut client = PipelinedClient::<Blobs>::connect(&nodes.config.client_options()).unwrap();
    let mut keys = 0..(DISK.size / ROW_LEN as u64) as u32;
    let mut executed = 0;
    let mut is_refused = false;
    while !is_refused || client.outstanding() > 0 {
        while !is_refused && client.outstanding() < 100 {
            client
                .submit(&put(keys.next().expect("the quota stops the writes")))
                .unwrap();
        }
        for completion in client.wait(Duration::from_secs(1)).unwrap() {
            match completion.result {
                Ok(_) => executed += 1,
                Err(error) if error.kind() == CallErrorKind::OverQuota => is_refused = true,
                other => panic!("{other:?}"),
            }
        }
    }
    executed
}

#[test]
#[ignore = "second tier"]
fn a_full_cluster_reads_backs_up_deletes_and_writes_again() {
    let Some(disks) = Disks::new() else { return };
    let mut nodes = start(&disks);
    let used = || {
        nodes.cluster(&["quota", "--json"]).json()["used"]
            .as_u64()
            .unwrap()
    };

    // An eighth of the capacity is for idempotency keys.
    let quota = DISK.quota() - DISK.quota() / 8;
    let rows = fill(&nodes);
    assert!(
        (quota..quota + (2 << 20)).contains(&used()),
        "{} bytes",
        used()
    );
    let doctor = run([
        "doctor".as_ref(),
        "--config".as_ref(),
        nodes.path().as_os_str(),
    ])
    .stdout;
    assert!(
        doctor.contains("QuotaNearlyFull") && !doctor.contains("QuotaTooLarge"),
        "{doctor}"
    );

    let mut client = Client::<Blobs>::connect(&nodes.config.client_options()).unwrap();
    assert_eq!(client.call(&Request::Count), Ok(rows));
    let scratch = Scratch::new();
    nodes
        .cluster(&["backup", &scratch.path("backup"), "--timeout", "120"])
        .good();

    for key in 0..100 {
        assert_eq!(
            client.call(&Request::Delete(key)),
            Ok(rows - 1 - u64::from(key))
        );
    }
    until("the leader has executed the deletes", || used() < quota);
    assert_eq!(client.call(&put(0)), Ok(rows - 99));
    for id in 1..=3 {
        assert!(nodes.is_running(id), "{}", nodes.log(id));
    }

    let too_large = nodes.cluster(&["quota", "10GiB"]);
    assert!(
        too_large.stderr.contains("to reach the quota of 10"),
        "{too_large:?}"
    );
}
