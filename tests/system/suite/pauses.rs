//! Nodes that are paused without noticing. See
//! docs/internals/protocol/elections.md#partition-pause-asymmetric-loss.

use std::time::Duration;

use hovercraft_config::FanOut;
use hovercraft_core::Mode;
use hovercraft_kv::{Request, Response};
use hovercraft_runtime::client::{Class, Client, PipelinedClient};
use system_tests::nodes::Nodes;
use system_tests::{items, local_config, until};

const KEY: &str = "key";

#[test]
fn a_resumed_leader_serves_no_stale_reads_in_mode_raft() {
    pause_the_leader_with_pending_reads(Mode::Raft);
}

#[test]
fn a_resumed_leader_serves_no_stale_reads_in_mode_hovercraft() {
    pause_the_leader_with_pending_reads(Mode::Hovercraft);
}

/// Reads queue up in a paused leader's sockets while a new leader accepts writes. When the old
/// leader resumes, it still believes that it leads, and these reads are the first packets it sees.
fn pause_the_leader_with_pending_reads(mode: Mode) {
    let mut config = local_config(3);
    config.mode = mode;
    config.fan_out = FanOut::Unicast;
    config.client.operation_timeout_ms = 60_000;
    let mut cluster = Nodes::new(config);
    cluster.start_each(1..=3);
    let options = cluster.config.client_options();
    let mut writer: Client = Client::connect(&options).expect("a client socket can be opened");
    let mut set = |value: String| {
        let request = Request::Set {
            key: KEY.into(),
            value: value.into(),
        }
        .encode();
        assert_eq!(writer.call(&request), Ok(Response::Stored.encode()));
    };

    for number in 0..4 {
        set(format!("old {number}"));
        let leader = leader(&cluster);
        // This first read gives each reader a session and tells it the leader.
        let mut readers: Vec<_> = (0..8)
            .map(|_| PipelinedClient::connect(&options).expect("a client socket can be opened"))
            .collect();
        for reader in &mut readers {
            ask(reader);
            assert_eq!(answers(reader), [format!("old {number}")]);
        }

        cluster.signal(leader, libc::SIGSTOP);
        let now = format!("new {number}");
        set(now.clone());
        for reader in &mut readers {
            ask(reader);
            reader.flush().expect("the socket works");
        }
        cluster.signal(leader, libc::SIGCONT);
        for reader in &mut readers {
            assert_eq!(
                answers(reader),
                [now.as_str()],
                "n{leader} was the leader before"
            );
        }
    }
}

fn leader(cluster: &Nodes) -> u16 {
    let mut leader = None;
    until("all nodes name the same leader", || {
        let status = cluster.status();
        let nodes = items(&status["nodes"]);
        leader = status["leader"].as_u64();
        leader.is_some() && nodes.iter().all(|node| node["leader"].as_u64() == leader)
    });
    leader
        .and_then(|id| u16::try_from(id).ok())
        .expect("the loop ends with a leader")
}

fn ask(reader: &mut PipelinedClient) {
    reader
        .submit_as(Class::Read, &Request::Get { key: KEY.into() }.encode())
        .expect("the window is not full");
}

/// Waits for all replies to the reader's requests.
fn answers(reader: &mut PipelinedClient) -> Vec<String> {
    let mut all = Vec::new();
    while reader.outstanding() > 0 {
        for completion in reader
            .wait(Duration::from_millis(20))
            .expect("the socket works")
        {
            let Ok(body) = completion.result else {
                panic!("{completion:?}")
            };
            let Ok(Response::Value(Some(value))) = Response::decode(&body) else {
                panic!("{body:?}")
            };
            all.push(String::from_utf8_lossy(&value).into_owned());
        }
    }
    all
}
