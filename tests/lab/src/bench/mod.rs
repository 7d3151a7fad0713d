//! `cargo lab bench`: the standard benchmarks, plus our own for the machine's baseline, the
//! clients, HTTP, Redis, long runs, large states, and the paper's experiments.

mod against_redis;
pub(crate) mod aging;
mod clients;
mod compare;
mod floor;
mod http;
mod rounds;
mod scale;
mod servers;
pub(crate) mod state;
mod testbed;

use std::process::ExitCode;

use hovercraft_bench::{Subcommands, curve, failover, run};
use hovercraft_commands::output::Failure;

#[derive(clap::Subcommand, Debug)]
enum Command {
    Run(run::Args),
    Curve(curve::Args),
    Compare(compare::Args),
    Scale(scale::Args),
    Failover(failover::Args),
    Floor(floor::Args),
    Clients(clients::Args),
    Http(http::Args),
    /// Run the server that `bench http` compares with.
    #[command(hide = true)]
    BareHttp,
    AgainstRedis(against_redis::Args),
    Aging(aging::Args),
    State(state::Args),
}

impl Subcommands for Command {
    fn run(&self) -> Result<ExitCode, Failure> {
        match self {
            Self::Run(args) => run::run(args),
            Self::Curve(args) => curve::run(args),
            Self::Compare(args) => compare::run(args),
            Self::Scale(args) => scale::run(args),
            Self::Failover(args) => failover::run(args),
            Self::Floor(args) => floor::run(args),
            Self::Clients(args) => clients::run(args),
            Self::Http(args) => http::run(args),
            Self::BareHttp => http::serve_bare(),
            Self::AgainstRedis(args) => against_redis::run(args),
            Self::Aging(args) => aging::run(args),
            Self::State(args) => state::run(args),
        }
    }
}

/// Returns the `bench` command. The binary must include the bundled services' workloads.
pub(crate) fn command() -> hovercraft_commands::Command {
    hovercraft_bench::command_with::<Command>()
}

/// Orders our own options among flattened ones in `--help`. This is a trait because `#[command(…)]`
/// can only call methods.
trait HelpOrder {
    /// Lists `id` directly after `previous`.
    fn list_after(self, previous: &str, id: &str) -> Self;
}

impl HelpOrder for clap::Command {
    fn list_after(self, previous: &str, id: &str) -> Self {
        let previous = self.get_arguments().find(|arg| arg.get_id() == previous);
        let position = previous
            .expect("the command has the previous option")
            .get_display_order()
            + 1;

        self.mut_args(|arg| {
            let order = arg.get_display_order();
            if arg.get_id() == id {
                arg.display_order(position)
            } else if order >= position {
                arg.display_order(order + 1)
            } else {
                arg.display_order(order)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::Subcommand;

    use super::*;

    fn definition() -> clap::Command {
        Command::augment_subcommands(clap::Command::new("bench"))
    }

    #[test]
    fn the_command_line_definition_is_valid() {
        definition().debug_assert();
    }

    #[test]
    fn the_help_lists_added_options_among_the_standard_ones() {
        for (name, options) in [
            (
                "compare",
                &["--rounds", "--floor", "--one-core", "--out"][..],
            ),
            ("scale", &["--modes", "--standard", "--paper", "--cpu"]),
        ] {
            let help = definition()
                .find_subcommand_mut(name)
                .expect("the subcommand exists")
                .render_help()
                .to_string();
            let place = |option: &&str| {
                help.find(&format!("  {option}"))
                    .expect("the help has the option")
            };
            assert!(options.iter().map(place).is_sorted(), "{help}");
        }
    }
}
