//! Runs a replicated counter with three nodes and a client in one process, then stops the leader to
//! show that the counter survives.
//!
//! `cargo run --release --example counter`
//!
//! All the library needs is a service and a configuration shared by nodes and clients. To stay
//! self-contained, this example runs the nodes as threads on free local ports, and keeps their data
//! in a temporary directory.

use std::error::Error;
use std::time::Duration;

use hovercraft::config::{ClusterConfig, FanOut, LocalPorts};
use hovercraft::{Node, NodeId};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Counter {
    count: u64,
}

#[hovercraft::service]
impl Counter {
    pub fn get(&self) -> u64 {
        self.count
    }

    pub fn add(&mut self, amount: u64) -> u64 {
        self.count = self.count.saturating_add(amount);
        self.count
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut config = ClusterConfig::local(3, &LocalPorts::free(3)?);
    if config.probe_multicast().is_err() {
        config.fan_out = FanOut::Unicast;
    }

    let directory = std::env::temp_dir().join(format!("hovercraft-example-{}", std::process::id()));
    config.data_dir = Some(directory.clone());

    let result = run(&config);
    std::fs::remove_dir_all(&directory)?;
    result
}

fn run(config: &ClusterConfig) -> Result<(), Box<dyn Error>> {
    let mut nodes = (1..=3)
        .map(|id| Node::spawn(config, NodeId(id), "counter", Counter::default))
        .collect::<Result<Vec<_>, _>>()?;
    hovercraft::init(config, Duration::from_secs(10))?;

    let mut counter = CounterClient::connect(&config.client_options())?;
    for _ in 0..3 {
        println!("increment: {}", counter.add(1)?);
    }
    println!("read: {}", counter.get()?);

    if let Some(leader) = nodes.iter().position(Node::is_leader) {
        println!("stopping the leader, {}", nodes[leader].id());
        nodes.remove(leader).blocking_shutdown()?;
    }

    println!("increment: {}", counter.add(1)?);
    println!("read: {}", counter.get()?);
    Ok(())
}
