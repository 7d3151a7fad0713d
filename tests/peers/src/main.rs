//! Measures HovercRaft, etcd, hiqlite and Redis under the same load.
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

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use hovercraft::App;

use self::systems::hiqlite;
use self::systems::typed::Records;

/// Measure HovercRaft, etcd, hiqlite and Redis under the same load.
#[derive(Parser, Debug)]
enum Command {
    Compare(compare::Args),
    EtcdFailover(failover::Args),
    #[command(hide = true)]
    HiqliteNode(hiqlite::node::Args),
    #[command(subcommand, hide = true)]
    Typed(hovercraft::Command),
}

fn main() -> Result<ExitCode> {
    match Command::parse() {
        Command::Compare(args) => compare::run(&args)?,
        Command::EtcdFailover(args) => failover::run(&args)?,
        Command::HiqliteNode(args) => hiqlite::node::run(&args)?,
        Command::Typed(command) => {
            return Ok(App::new("records", Records::default).run_command(command));
        }
    }
    Ok(ExitCode::SUCCESS)
}
