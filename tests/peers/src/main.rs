//! Measures HovercRaft, etcd and hiqlite under the same load.
//!
//! See docs/reference/performance/peers.md for the method, its caveats, and the results.

mod chart;
mod compare;
mod failover;
mod load;
mod machine;
mod report;
mod runtime;
mod servers;
mod systems;

use anyhow::Result;
use clap::Parser;

use self::systems::hiqlite;

/// Measure HovercRaft, etcd and hiqlite under the same load.
#[derive(Parser, Debug)]
enum Command {
    Compare(compare::Args),
    EtcdFailover(failover::Args),
    #[command(hide = true)]
    HiqliteNode(hiqlite::node::Args),
}

fn main() -> Result<()> {
    match Command::parse() {
        Command::Compare(args) => compare::run(&args),
        Command::EtcdFailover(args) => failover::run(&args),
        Command::HiqliteNode(args) => hiqlite::node::run(&args),
    }
}
