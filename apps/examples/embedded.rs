//! Nodes inside a program that already uses tokio: a readiness check, and work that only the leader
//! does.
//!
//! `cargo run --release --example embedded`
//!
//! A node has threads of its own, so it needs nothing from the async runtime. Here all three nodes
//! run in one process. Usually each of them is part of another process, on another machine.

use std::error::Error;
use std::time::Duration;

use hovercraft::config::{ClusterConfig, FanOut, LocalPorts};
use hovercraft::node::{Role, RunningNode};
use hovercraft::{NodeId, start};
use hovercraft_kv::Kv;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

fn main() -> Result<(), Box<dyn Error>> {
    let directory = std::env::temp_dir().join(format!("hovercraft-embedded-{}", std::process::id()));
    let mut config = ClusterConfig::local(3, &LocalPorts::free(3)?);
    config.runtime_dir = Some(directory.clone());
    if config.fan_out_works().is_err() {
        config.fan_out = FanOut::Unicast;
    }
    let nodes: Vec<RunningNode> =
        (1..=3).map(|id| start(&config, NodeId(id), "kv", Kv::default())).collect::<Result<_, _>>()?;
    hovercraft::init(&config, Duration::from_secs(10))?;

    let result = tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(serve(nodes));
    std::fs::remove_dir_all(&directory)?;
    result
}

async fn serve(mut nodes: Vec<RunningNode>) -> Result<(), Box<dyn Error>> {
    for node in &nodes {
        let (id, mut roles) = (node.id(), node.role_changes());
        tokio::spawn(async move {
            while let Some(role) = roles.changed().await {
                if role == Role::Leader {
                    println!("{id} leads and begins the periodic work");
                }
            }
        });
    }
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    while ask(&listener, address, &nodes).await? != "ready" {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    println!("all nodes are ready");

    // Dropping a node stops it. That waits, so a thread for blocking work does it.
    let leader = nodes.iter().position(RunningNode::is_leader).ok_or("there is no leader")?;
    let stopped = nodes.remove(leader);
    println!("stopping the leader, {}", stopped.id());
    tokio::task::spawn_blocking(move || drop(stopped)).await?;
    while !nodes.iter().any(RunningNode::is_leader) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    tokio::time::sleep(Duration::from_millis(10)).await;
    tokio::task::spawn_blocking(move || drop(nodes)).await?;
    Ok(())
}

/// Sends a readiness check, as a load balancer does, and answers it.
async fn ask(listener: &TcpListener, address: std::net::SocketAddr, nodes: &[RunningNode]) -> std::io::Result<String> {
    let mut client = TcpStream::connect(address).await?;
    let (mut server, _) = listener.accept().await?;
    let is_ready = nodes.iter().all(RunningNode::caught_up);
    server.write_all(if is_ready { b"ready" } else { b"not ready" }).await?;
    drop(server);
    let mut reply = String::new();
    client.read_to_string(&mut reply).await?;
    Ok(reply)
}
