use hovercraft_commands::nested::{self, Invocation};

use crate::contents::optional_commands;

/// The standard commands, such as `up`, `status` and `cluster`, as a subcommand for your own clap
/// parser.
///
/// Pass the parsed value to [`App::run_command`](crate::App::run_command), which validates its
/// arguments and runs it:
///
/// ```no_run
/// # #[derive(Default, serde::Serialize, serde::Deserialize)]
/// # struct Shop { count: u64 }
/// # #[hovercraft::service]
/// # impl Shop { pub fn add(&mut self, n: u64) -> u64 { self.count += n; self.count } }
/// # fn serve() -> ExitCode { ExitCode::SUCCESS }
/// use std::process::ExitCode;
///
/// use hovercraft::App;
/// use hovercraft::clap::{self, Parser};
///
/// #[derive(Parser)]
/// enum Cli {
///     /// Serve the shop.
///     Serve,
///     #[command(flatten)]
///     Hovercraft(hovercraft::Command),
/// }
///
/// fn main() -> ExitCode {
///     match Cli::parse() {
///         Cli::Serve => serve(),
///         Cli::Hovercraft(command) => App::new("shop", Shop::default).run_command(command),
///     }
/// }
/// ```
///
/// This gives you `shop status` alongside `shop serve`. To get `shop admin status` instead, declare
/// the variant as `#[command(subcommand)] Admin(hovercraft::Command)`.
///
/// # With clap's builder
/// ```
/// use hovercraft::clap::{self, FromArgMatches, Subcommand};
///
/// let shop = clap::Command::new("shop").subcommand(clap::Command::new("serve"));
/// let shop = hovercraft::Command::augment_subcommands(shop);
///
/// let matches = shop.get_matches_from(["shop", "status"]);
/// if matches.subcommand_name() != Some("serve") {
///     let command = hovercraft::Command::from_arg_matches(&matches)?;
/// }
/// # Ok::<(), clap::Error>(())
/// ```
///
/// Note that `augment_subcommands` replaces any function set with [`clap::Command::defer`].
///
/// # Name conflicts
/// - Your subcommands take precedence over ours with the same name.
/// - Your global options work both before and after our command's name. If that command or one of
///   its subcommands has an option with the same name, such as `--config`, the option is yours
///   before the command's name and ours after it.
/// - `completions` and `manual` are omitted, because they wouldn't describe your command line.
#[derive(Clone, Debug)]
pub struct Command(Invocation);

impl Command {
    pub(crate) fn into_invocation(self) -> Invocation {
        self.0
    }
}

impl clap::FromArgMatches for Command {
    fn from_arg_matches(matches: &clap::ArgMatches) -> Result<Self, clap::Error> {
        Invocation::from_matches(matches).map(Self)
    }

    fn update_from_arg_matches(&mut self, matches: &clap::ArgMatches) -> Result<(), clap::Error> {
        if matches.subcommand().is_some() {
            *self = Self::from_arg_matches(matches)?;
        }
        Ok(())
    }
}

impl clap::Subcommand for Command {
    fn augment_subcommands(host: clap::Command) -> clap::Command {
        nested::add_stubs(host, optional_commands(), |stub| {
            nested::expand_stub(stub, optional_commands())
        })
    }

    fn augment_subcommands_for_update(host: clap::Command) -> clap::Command {
        Self::augment_subcommands(host)
    }

    fn has_subcommand(name: &str) -> bool {
        nested::has_command(name, optional_commands())
    }
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind;
    use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

    use super::Command;

    #[derive(Parser, Debug)]
    #[command(version, propagate_version = true)]
    struct Shop<C: Subcommand> {
        /// Our `--config` has the same id but a different type.
        #[arg(long, global = true, default_value = "shop.toml")]
        config: String,
        /// Our `--timeout` has a different id, and accepts fractions.
        #[arg(long = "timeout", global = true)]
        seconds: Option<u8>,
        #[arg(short, long, global = true)]
        verbose: bool,
        #[command(subcommand)]
        command: C,
    }

    #[derive(Subcommand, Debug)]
    enum Flattened {
        /// Serve the shop.
        Serve,
        #[command(flatten)]
        Hovercraft(Command),
    }

    #[derive(Subcommand, Debug)]
    enum Nested {
        /// Operate the cluster.
        #[command(subcommand)]
        Admin(Command),
    }

    #[derive(Subcommand, Debug)]
    enum Shadowing {
        Status,
        #[command(flatten)]
        Hovercraft(Command),
        #[command(alias = "key")]
        Doctor,
        #[command(subcommand)]
        Admin(Command),
    }

    fn parse<C: Subcommand>(line: &str) -> Result<Shop<C>, clap::Error> {
        Shop::try_parse_from(line.split(' '))
    }

    /// Returns the path and the arguments, separated by a colon.
    fn describe(command: &Command) -> String {
        let arguments: Vec<_> = command
            .0
            .arguments()
            .iter()
            .map(|word| word.to_string_lossy())
            .collect();
        format!("{}: {}", command.0.path(), arguments.join(" "))
    }

    fn flattened(line: &str) -> String {
        match parse(line).unwrap().command {
            Flattened::Hovercraft(command) => describe(&command),
            Flattened::Serve => "serve".to_owned(),
        }
    }

    fn nested(line: &str) -> String {
        let Nested::Admin(command) = parse(line).unwrap().command;
        describe(&command)
    }

    fn help<C: Subcommand + std::fmt::Debug>(line: &str) -> String {
        let help = parse::<C>(line).unwrap_err();
        assert_eq!(help.kind(), ErrorKind::DisplayHelp, "{help}");
        help.to_string()
    }

    #[test]
    fn the_definitions_are_valid() {
        Shop::<Flattened>::command().debug_assert();
        Shop::<Nested>::command().debug_assert();
        Shop::<Shadowing>::command().debug_assert();
    }

    #[test]
    fn arguments_arrive_verbatim_in_both_layouts() {
        let many = format!("cluster set{} --json -- x", " key=value".repeat(100));
        for arguments in [
            "status",
            "status --json --timeout 0.5 --config=a.toml",
            "status --help",
            "status -h",
            "status --misspelled -x",
            "cluster",
            "cluster members",
            "cluster add 4 --requests 10.0.0.4:7400",
            "call -5",
            "call --config a.toml -- --verbose",
            many.as_str(),
        ] {
            assert_eq!(
                flattened(&format!("/bin/shop {arguments}")),
                format!("shop: {arguments}")
            );
            assert_eq!(
                nested(&format!("/bin/shop admin {arguments}")),
                format!("shop admin: {arguments}")
            );
        }
        assert_eq!(flattened("shop serve"), "serve");
    }

    #[test]
    fn the_host_gets_its_global_options_unless_ours_has_the_name() {
        let line = "shop --config own.toml --timeout 7 admin cluster wait --config ours.toml -v \
                    --timeout 0.5";
        assert_eq!(
            nested(line),
            "shop admin: cluster wait --config ours.toml --timeout 0.5"
        );
        let shop = parse::<Nested>(line).unwrap();
        assert_eq!(shop.config, "own.toml");
        assert_eq!(shop.seconds, Some(7));
        assert!(shop.verbose);

        let shop = parse::<Flattened>("shop up --config ours.toml --verbose").unwrap();
        assert_eq!(shop.config, "shop.toml");
        assert!(shop.verbose);

        // Unlike `up`, `status` has its own `-v`.
        assert_eq!(flattened("shop status -v"), "shop: status -v");
    }

    #[test]
    fn the_subcommands_of_the_host_win_wherever_they_are_declared() {
        let command = |line| parse::<Shadowing>(line).unwrap().command;
        assert!(matches!(command("shop status"), Shadowing::Status));
        assert!(matches!(command("shop doctor"), Shadowing::Doctor));
        assert!(matches!(command("shop key"), Shadowing::Doctor));
        assert!(matches!(command("shop up"), Shadowing::Hovercraft(_)));
        assert!(matches!(command("shop admin status"), Shadowing::Admin(_)));

        // Another parser on the same thread is unaffected.
        assert_eq!(flattened("shop doctor"), "shop: doctor");
    }

    #[test]
    fn the_help_of_the_host_lists_the_commands() {
        for help in [
            help::<Flattened>("shop --help"),
            help::<Nested>("shop admin --help"),
        ] {
            let row = |name| {
                help.lines()
                    .find(|line| line.split_whitespace().next() == Some(name))
            };
            assert!(
                row("up").is_some_and(|row| row.contains("Run a cluster on this machine")),
                "{help}"
            );
            assert!(row("demo").is_some() && row("cluster").is_some(), "{help}");
            assert_eq!(row("http").is_some(), cfg!(feature = "http"), "{help}");
            assert!(
                row("completions").is_none() && row("manual").is_none(),
                "{help}"
            );
        }
    }

    #[test]
    fn the_help_of_a_command_has_its_options_and_its_path() {
        let status = help::<Flattened>("shop help status");
        assert!(
            status.contains("Usage: shop status [OPTIONS]") && status.contains("--json"),
            "{status}"
        );

        for line in ["shop help admin cluster", "shop admin help cluster"] {
            let cluster = help::<Nested>(line);
            assert!(
                cluster.contains("shop admin cluster init") && !cluster.contains("hovercraft"),
                "{cluster}"
            );
        }
        for line in ["shop admin help cluster add", "shop admin cluster help add"] {
            let add = help::<Nested>(line);
            assert!(
                add.contains("Usage: shop admin cluster add") && add.contains("--requests"),
                "{add}"
            );
        }
    }

    #[test]
    fn the_builder_api_works() {
        let parse = |line: &str| {
            let shop = clap::Command::new("shop").subcommand(clap::Command::new("serve"));
            Command::from_arg_matches(
                &Command::augment_subcommands(shop).get_matches_from(line.split(' ')),
            )
        };
        assert_eq!(
            describe(&parse("shop cluster init").unwrap()),
            "shop: cluster init"
        );
        assert_eq!(
            parse("shop serve").unwrap_err().kind(),
            ErrorKind::InvalidSubcommand
        );
        assert_eq!(
            parse("shop").unwrap_err().kind(),
            ErrorKind::MissingSubcommand
        );
    }
}
