//! An application that nests the HovercRaft commands in its own command line twice: as
//! `jobs status` and as `jobs admin status`.
//!
//! It includes everything that might interfere with them: a required option, a global `--config`,
//! its own `node` command, a tokio runtime and a `tracing` subscriber.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use hovercraft::{App, Program};

use crate::first::Jobs;

#[derive(Parser)]
struct Cli {
    /// Name of the service.
    #[arg(long)]
    service: String,
    /// Configuration of the application.
    #[arg(long, global = true)]
    config: Option<String>,
    /// Log more.
    #[arg(long, global = true)]
    verbose: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Print the application's own options.
    Node,
    /// Operate the cluster.
    #[command(subcommand)]
    Admin(hovercraft::Command),
    #[command(flatten)]
    Hovercraft(hovercraft::Command),
}

#[tokio::main(flavor = "current_thread")]
pub(super) async fn main() -> ExitCode {
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();

    let cli = Cli::parse();
    match cli.command {
        Command::Node => {
            println!("config {:?}, verbose {}", cli.config, cli.verbose);
            ExitCode::SUCCESS
        }
        Command::Admin(command) | Command::Hovercraft(command) => Program::new("jobs")
            .app(App::new(cli.service, <Jobs>::default))
            .run_command(command),
    }
}
