//! Runs a replicated counter with three nodes and a client in one process, then stops the leader to
//! show that the counter survives.
//!
//! `cargo run --release --example counter`
//!
//! All the library needs is a [`Service`] and a configuration shared by nodes and clients. To stay
//! self-contained, this example runs the nodes as threads on free local ports, and keeps the
//! cluster key in a temporary directory.

use std::error::Error;
use std::time::Duration;

use hovercraft::client::Client;
use hovercraft::config::{ClusterConfig, FanOut, LocalPorts};
use hovercraft::{Class, Context, Node, NodeId, QueryContext, Service};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Counter(u64);

#[derive(Serialize, Deserialize)]
enum Request {
    Get,
    Add(u64),
}

impl Service for Counter {
    type Request = Request;
    type Reply = u64;
    type Event = ();

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Get) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, _: &mut Context<'_>) -> u64 {
        if let Request::Add(amount) = request {
            self.0 = self.0.saturating_add(amount);
        }
        self.0
    }

    fn query(&self, _: Request, _: &QueryContext) -> u64 {
        self.0
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut config = ClusterConfig::local(3, &LocalPorts::free(3)?);
    if config.probe_multicast().is_err() {
        config.fan_out = FanOut::Unicast;
    }

    let directory = std::env::temp_dir().join(format!("hovercraft-example-{}", std::process::id()));
    config.runtime_dir = Some(directory.clone());

    let result = run(&config);
    std::fs::remove_dir_all(&directory)?;
    result
}

fn run(config: &ClusterConfig) -> Result<(), Box<dyn Error>> {
    let mut nodes = (1..=3)
        .map(|id| Node::spawn(config, NodeId(id), "counter", Counter::default))
        .collect::<Result<Vec<_>, _>>()?;
    hovercraft::init(config, Duration::from_secs(10))?;

    let options = config.client_options();
    let mut client = Client::<Counter>::connect(&options)?;
    for _ in 0..3 {
        println!("increment: {}", client.call(&Request::Add(1))?);
    }
    println!("read: {}", client.call(&Request::Get)?);

    if let Some(leader) = nodes.iter().position(Node::is_leader) {
        println!("stopping the leader, {}", nodes[leader].id());
        nodes.remove(leader).blocking_shutdown()?;
    }

    println!("increment: {}", client.call(&Request::Add(1))?);
    println!("read: {}", client.call(&Request::Get)?);
    Ok(())
}
