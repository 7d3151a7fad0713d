use hovercraft_commands::args::ModeArg;
use hovercraft_commands::output::Failure;
use simulator::Simulation;
use simulator::swarm::{Case, Overrides};

#[derive(clap::Args, Debug)]
pub(crate) struct CaseArgs {
    /// Seed of the run, decimal or hexadecimal (0x1f).
    #[arg(long, value_parser = parse_seed)]
    seed: u64,
    #[command(flatten)]
    overrides: OverrideArgs,
    /// Inject this mutant, a known protocol bug.
    #[cfg(feature = "mutations")]
    #[arg(long, value_name = "NAME")]
    mutation: Option<hovercraft_core::mutation::Mutation>,
}

impl CaseArgs {
    /// Returns the selected run, and activates its mutant on this thread.
    pub(crate) fn case(&self, simulation: &Simulation) -> Result<Case, Failure> {
        #[cfg(feature = "mutations")]
        hovercraft_core::mutation::set(self.mutation);
        Ok(Case {
            seed: self.seed,
            overrides: self.overrides.overrides(simulation)?,
        })
    }
}

#[derive(clap::Args, Debug)]
pub(crate) struct OverrideArgs {
    /// Use this mode in every run.
    #[arg(long, value_enum)]
    mode: Option<ModeArg>,
    /// Disable features, such as loss,pauses or all,+loss. An unknown name lists them all.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    without: Vec<String>,
    /// Set parameters, such as nodes=3,clients=2,operations=10,fault-time=120ms. An unknown name
    /// lists them all.
    #[arg(long, value_name = "NAME=VALUE,...", value_delimiter = ',')]
    with: Vec<String>,
    /// Keep only these temporary faults, such as split1,kill2, or `none`.
    #[arg(long, value_name = "FAULT,...", value_delimiter = ',')]
    faults: Vec<String>,
}

impl OverrideArgs {
    pub(crate) fn overrides(&self, simulation: &Simulation) -> Result<Overrides, Failure> {
        let mut overrides = Overrides::default();
        if let Some(mode) = self.mode {
            overrides.set_mode(mode.into());
        }

        for name in &self.without {
            overrides
                .disable(&simulation.features(), name)
                .map_err(invalid("--without"))?;
        }
        for setting in &self.with {
            overrides.set_quantity(setting).map_err(invalid("--with"))?;
        }
        for fault in &self.faults {
            match fault.as_str() {
                "none" => overrides.skip_all_faults(),
                fault => overrides.keep_fault(fault.parse().map_err(invalid("--faults"))?),
            }
        }

        Ok(overrides)
    }
}

fn invalid<E: std::fmt::Display>(option: &'static str) -> impl FnOnce(E) -> Failure {
    move |why| Failure::usage(format!("{option}: {why}"))
}

pub(crate) fn parse_seed(text: &str) -> Result<u64, String> {
    let parsed = match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16),
        None => text.parse(),
    };
    parsed.map_err(|_| "expected a number below 2^64, such as 7 or 0x1f".to_owned())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser, Debug)]
    struct Line {
        #[command(flatten)]
        selection: CaseArgs,
    }

    fn parse(line: &str) -> Result<Case, String> {
        let line =
            Line::try_parse_from(line.split_whitespace()).map_err(|error| error.to_string())?;
        line.selection
            .case(&crate::target::registers())
            .map_err(|failure| failure.to_string())
    }

    #[test]
    fn printed_arguments_can_be_parsed() {
        for arguments in [
            "--seed 7",
            "--seed 7 --mode raft --without loss,splits --with fault-time=120000us,nodes=3 \
             --faults pause1,kill2",
            "--seed 7 --faults none",
        ] {
            assert_eq!(
                parse(&format!("x {arguments}")).expect("right").to_string(),
                arguments
            );
        }
        for wrong in [
            "--without snow",
            "--with snow=1",
            "--with nodes=0",
            "--faults snow1",
            "--mode snow",
        ] {
            assert!(parse(&format!("x --seed 7 {wrong}")).is_err(), "{wrong}");
        }
    }

    #[test]
    fn seeds_are_parsed() {
        assert_eq!((parse_seed("31"), parse_seed("0x1f")), (Ok(31), Ok(31)));
        for wrong in ["", "0x", "-1", "1f", "18446744073709551616"] {
            assert!(parse_seed(wrong).is_err(), "{wrong}");
        }
    }
}
