//! An operator chooses between two replicas that differ while the third is down.

use hovercraft::service::{Bytes, Reply, StateMachine};
use hovercraft::{Class, Context, NodeId, QueryContext};
use hovercraft_core::service::BoxError;
use hovercraft_runtime::client::Client;
use system_tests::nodes::Nodes;
use system_tests::{cheapest_disk_durability, local_config, run, until};

#[test]
fn an_operator_chooses_the_state_if_no_majority_agrees() {
    let mut config = local_config(3);
    config.durability = Some(cheapest_disk_durability());
    let nodes = Nodes::new(config);
    let start = |id| {
        hovercraft::Node::spawn(&nodes.config, id, "stamp", move || Stamp {
            own: id.0 as u8,
            state: 0,
        })
        .unwrap()
    };
    let mut running: Vec<_> = nodes
        .config
        .nodes
        .iter()
        .map(|entry| start(entry.node()))
        .collect();
    nodes.cluster(&["init"]).good();
    nodes.cluster(&["wait", "--timeout", "60"]).good();

    assert!(
        nodes
            .cluster(&["accept-state", "2"])
            .bad(1)
            .contains("no replica is waiting for a decision")
    );

    drop(running.pop());
    let mut client: Client = Client::connect(&nodes.config.client_options()).unwrap();
    client.call(b"write").unwrap();
    let path = nodes.path();
    until("doctor reports the dispute of n2", || {
        let said = run([
            "doctor",
            "--json",
            "--watch",
            "0.2",
            "--config",
            path.to_str().unwrap(),
        ])
        .stdout;
        ["n2 finds no majority", "may be affected", "accept-state"]
            .iter()
            .all(|part| said.contains(part))
    });

    nodes
        .cluster(&["accept-state", "2", "--timeout", "60"])
        .good();
    for _ in 0..10 {
        assert_eq!(
            client.call_as(Class::Read, &Bytes::from_static(b"read")),
            Ok(Bytes::from_static(&[2]))
        );
    }

    let kept = nodes
        .config
        .node_dir(NodeId(1))
        .unwrap()
        .join("disputed-state");
    assert_eq!(std::fs::read_dir(kept).unwrap().count(), 1);
}

/// A service whose writes store a number that differs on each node.
struct Stamp {
    own: u8,
    state: u8,
}

impl StateMachine for Stamp {
    fn classify(request: &[u8]) -> Class {
        if request == b"read" {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, reply: &mut Reply) {
        self.state = self.own;
        reply.write(&[self.state]);
    }

    fn query(&self, _: &Bytes, _: &QueryContext, reply: &mut Reply) {
        reply.write(&[self.state]);
    }

    fn snapshot(&self) -> Vec<u8> {
        vec![self.state]
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.state = *snapshot.first().ok_or("the snapshot is empty")?;
        Ok(())
    }
}
