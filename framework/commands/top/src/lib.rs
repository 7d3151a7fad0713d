//! `hovercraft top`: a live view of a cluster in the terminal.
//!
//! Other threads poll the nodes and read keys and signals, so an unresponsive node never delays
//! input.

#![forbid(unsafe_code)]

mod methods;
mod model;
mod view;

use std::io::{self, IsTerminal as _};
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::Duration;

use hovercraft_commands::Command;
use hovercraft_commands::command::ClusterArgs;
use hovercraft_commands::health::{Interval, Observer};
use hovercraft_commands::output::Failure;
use hovercraft_config::ClientOptions;
use hovercraft_control::admin::Operator;
use hovercraft_core::NodeId;
use hovercraft_core::admin::AdminCommand;
use r2p2::Instant;
use r2p2_udp::{Clock, wall_time};
use ratatui::Terminal;
use ratatui::backend::TermionBackend;
use ratatui::termion::event::Key;
use ratatui::termion::input::TermRead as _;
use ratatui::termion::raw::IntoRawMode as _;
use ratatui::termion::screen::IntoAlternateScreen as _;
use signal_hook::consts::{SIGINT, SIGTERM, SIGWINCH};
use signal_hook::iterator::Signals;

use self::model::{Action, Model};

const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// Watch a cluster live: health, throughput, latency, queues and drops.
///
/// Rates and percentiles cover the last interval. Latency is measured on the replying node, from a
/// request's arrival to its reply. For scripts, use `hovercraft status --json`.
#[derive(clap::Args, Debug)]
#[command(after_help = "Keys:\n  \
        up, down   select a node, or scroll its counters\n  \
        Enter      open the selected node; Esc returns\n  \
        m          show or hide the most expensive methods\n  \
        t          make the selected node the leader, after a confirmation\n  \
        q          quit\n\n\
    Columns:\n  \
        share      the node's part of all replies\n  \
        queued     requests that were received but are not in the log yet\n  \
        lag        committed entries that the node has not executed\n\n\
    Examples:\n  \
        hovercraft top\n  \
        hovercraft top --config cluster.toml --interval 5")]
struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Refresh interval, in seconds.
    #[arg(
        long,
        value_name = "SECONDS",
        default_value = "1",
        value_parser = hovercraft_commands::command::parse_timeout
    )]
    interval: Duration,
}

enum Message {
    Observed(Interval),
    Key(Key),
    Transferred(String),
    Resized,
    Exit(Result<ExitCode, Failure>),
}

/// Returns the `top` command.
pub fn command() -> Command {
    Command::new("top", |args| run(&args))
}

fn run(args: &Args) -> Result<ExitCode, Failure> {
    let config = args.cluster.load()?;
    if !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        return Err(Failure::usage("`top` needs a terminal")
            .todo("In scripts, use `hovercraft status --json`."));
    }

    let (sender, messages) = mpsc::sync_channel(0);
    spawn_input_threads(Observer::new(&config)?, args.interval, &sender)
        .and_then(|()| run_ui(&config.client_options(), &sender, &messages))
        .map_err(|error| Failure::new(format!("cannot use the terminal: {error}")))?
}

/// Spawns the threads that forward status reports, keys and signals. They run until the process
/// exits.
#[expect(
    clippy::disallowed_methods,
    reason = "sleeps for the refresh interval that the user chose"
)]
fn spawn_input_threads(
    mut observer: Observer,
    interval: Duration,
    sender: &SyncSender<Message>,
) -> io::Result<()> {
    let mut signals = Signals::new([SIGWINCH, SIGINT, SIGTERM])?;
    let quit = || Message::Exit(Ok(ExitCode::SUCCESS));

    let reports_tx = sender.clone();
    thread::Builder::new().spawn(move || {
        loop {
            let clock = Clock::new();
            let message = match observer.observe() {
                Ok(observed) => Message::Observed(observed),
                Err(failure) => Message::Exit(Err(failure)),
            };
            _ = reports_tx.send(message);

            let elapsed = clock.now().since(Instant::ZERO);
            thread::sleep(interval.saturating_sub(elapsed));
        }
    })?;

    let keys_tx = sender.clone();
    thread::Builder::new().spawn(move || {
        for key in io::stdin().keys().map_while(Result::ok) {
            _ = keys_tx.send(Message::Key(key));
        }
        _ = keys_tx.send(quit());
    })?;

    let signals_tx = sender.clone();
    thread::Builder::new().spawn(move || {
        for signal in signals.forever() {
            let message = match signal {
                SIGWINCH => Message::Resized,
                _ => quit(),
            };
            _ = signals_tx.send(message);
        }
    })?;
    Ok(())
}

/// Redraws after each message, and restores the terminal on exit. The outer error is the
/// terminal's, and the inner result is the command's.
fn run_ui(
    options: &ClientOptions,
    sender: &SyncSender<Message>,
    messages: &Receiver<Message>,
) -> io::Result<Result<ExitCode, Failure>> {
    let screen = io::stdout().into_raw_mode()?.into_alternate_screen()?;
    let mut terminal = Terminal::new(TermionBackend::new(screen))?;
    let has_colours = std::env::var_os("NO_COLOR").is_none();
    let mut model = Model::default();

    loop {
        terminal.draw(|frame| view::draw(frame, &model, has_colours))?;
        match messages.recv().map_err(io::Error::other)? {
            Message::Observed(interval) => model.update(wall_time(), interval),
            Message::Transferred(result) => model.notice = Some(result),
            Message::Resized => {}
            Message::Exit(result) => return Ok(result),
            Message::Key(key) => match model.handle_key(key) {
                Some(Action::Quit) => return Ok(Ok(ExitCode::SUCCESS)),
                Some(Action::Transfer(to)) => {
                    let options = options.clone();
                    let sender = sender.clone();
                    thread::Builder::new().spawn(move || {
                        let notice = transfer_leadership(&options, NodeId(to as u16))
                            .unwrap_or_else(|error| error.to_string());
                        _ = sender.send(Message::Transferred(notice));
                    })?;
                }
                None => {}
            },
        }
    }
}

fn transfer_leadership(
    options: &ClientOptions,
    to: NodeId,
) -> Result<String, Box<dyn std::error::Error>> {
    let command = AdminCommand::Transfer(to.into());
    Operator::connect(options)?.command_until(&command, TRANSFER_TIMEOUT, |report| {
        report.leader == Some(to)
    })?;
    Ok(format!("{to} is the leader"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_definition_is_valid() {
        <Args as clap::Args>::augment_args(clap::Command::new("top")).debug_assert();
    }
}
