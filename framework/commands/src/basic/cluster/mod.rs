mod accept_state;
mod accept_time;
mod add;
mod archive;
mod backup;
mod can_stop;
mod contact;
mod follow;
mod init;
mod log;
mod point;
mod quota;
mod recover;
mod remove;
mod replay;
mod restore;
mod retention;
mod revoke;
mod set;
mod skip;
mod snapshot;
mod transfer;
mod upgrade;
mod wait;

use std::process::ExitCode;

use clap::Subcommand;

use crate::output::Failure;

/// Initialize a cluster, change its members and settings, or back it up and restore it.
///
/// Most commands only need to reach one of the configured nodes, and discover the other members and
/// the leader from there. To see the current members and settings, use `hovercraft status`.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
    hovercraft cluster init              run once, after first starting the nodes\n  \
    hovercraft cluster wait              wait until all members are ready\n  \
    hovercraft cluster add 4 --requests 10.0.0.4:7400 --peers 10.0.0.4:7401\n  \
    hovercraft cluster remove 3          remove n3\n  \
    hovercraft cluster can-stop 2        check that a majority remains without n2\n  \
    hovercraft cluster transfer 2        make n2 the leader\n  \
    hovercraft cluster upgrade           show the active and supported versions\n  \
    hovercraft cluster set limits.sessions_max=100000\n  \
    hovercraft cluster recover 1 --lose-what-others-acknowledged     last resort")]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

// The help lists the subcommands in this order.
#[derive(Subcommand, Debug)]
enum Command {
    // Initialization and membership.
    Init(init::Args),
    Wait(wait::Args),
    Add(add::Args),
    Remove(remove::Args),

    // Maintenance.
    CanStop(can_stop::Args),
    Transfer(transfer::Args),
    Upgrade(upgrade::Args),

    // Settings.
    Set(set::Args),
    Quota(quota::Args),
    Revoke(revoke::Args),

    // Backups.
    Snapshot(snapshot::Args),
    Backup(backup::Args),
    Log(log::Args),
    Replay(replay::Args),
    Restore(restore::Args),

    // Emergencies, most drastic last.
    Skip(skip::Args),
    AcceptTime(accept_time::Args),
    AcceptState(accept_state::Args),
    Recover(recover::Args),
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    hovercraft_control::log_output::escape_panics();
    match &args.command {
        Command::Init(args) => init::run(args),
        Command::Wait(args) => wait::run(args),
        Command::Add(args) => add::run(args),
        Command::Remove(args) => remove::run(args),
        Command::CanStop(args) => can_stop::run(args),
        Command::Transfer(args) => transfer::run(args),
        Command::Upgrade(args) => upgrade::run(args),
        Command::Set(args) => set::run(args),
        Command::Quota(args) => quota::run(args),
        Command::Revoke(args) => revoke::run(args),
        Command::Snapshot(args) => snapshot::run(args),
        Command::Backup(args) => backup::run(args),
        Command::Log(args) => log::run(args),
        Command::Replay(args) => replay::run(args),
        Command::Restore(args) => restore::run(args),
        Command::Skip(args) => skip::run(args),
        Command::AcceptTime(args) => accept_time::run(args),
        Command::AcceptState(args) => accept_state::run(args),
        Command::Recover(args) => recover::run(args),
    }
}
