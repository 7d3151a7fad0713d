//! Description of a run, as given on a command line.

use std::fmt;

use hovercraft_core::Mode;

use super::options::Options;
use super::overrides::Overrides;
use crate::Simulation;

/// A run: its seed, and the changes to the options that the seed draws.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Case {
    /// The seed.
    pub seed: u64,
    /// Changes to the drawn options.
    pub overrides: Overrides,
}

impl Case {
    /// Returns the unchanged run of a seed.
    pub fn of(seed: u64) -> Self {
        Self { seed, overrides: Overrides::default() }
    }

    /// Returns the options of the run.
    pub fn options(&self) -> Options {
        self.overrides.draw(self.seed)
    }

    /// Formats the run as command-line arguments, like [`Display`](fmt::Display). If it is shorter,
    /// it lists the features that the run keeps instead of those that it leaves out.
    pub fn arguments(&self, simulation: &Simulation) -> String {
        let kept = simulation.features().into_iter().filter(|feature| simulation.without(self, feature).is_some());
        let kept: String = kept.map(|feature| format!(",+{feature}")).collect();
        let (long, short) = (
            self.to_string(),
            format!("--seed {} --without all{kept}{}", self.seed, self.overrides.with_all_features()),
        );
        let is_same =
            |case: Self| case.options() == self.options() && simulation.describe(&case) == simulation.describe(self);
        if short.len() < long.len() && Self::parse(simulation, &short).is_ok_and(is_same) { short } else { long }
    }

    /// Parses the arguments that [`Display`](fmt::Display) formats, for a run of `simulation`.
    ///
    /// # Errors
    /// An option or its value is unknown, or the seed is missing.
    pub fn parse(simulation: &Simulation, text: &str) -> Result<Self, String> {
        let (mut seed, mut overrides) = (None, Overrides::default());
        let words: Vec<&str> = text.split_whitespace().collect();
        for pair in words.chunks(2) {
            let [option, value] = pair else { return Err(format!("{} needs a value", pair[0])) };
            for item in value.split(',') {
                match *option {
                    "--seed" => seed = Some(item.parse().map_err(|_| format!("{item} is not a seed"))?),
                    "--mode" => {
                        let mode = MODES.into_iter().find(|mode| mode.name() == item);
                        overrides.set_mode(mode.ok_or_else(|| format!("{item} is not a mode"))?);
                    }
                    "--without" => overrides.leave_out(simulation, item)?,
                    "--with" => overrides.set(item)?,
                    "--faults" if item == "none" => overrides.keep_none(),
                    "--faults" => overrides.keep(item.parse()?),
                    _ => return Err(format!("unknown option {option}")),
                }
            }
        }
        Ok(Self { seed: seed.ok_or("--seed is missing")?, overrides })
    }
}

/// All replication modes, for the lookup of a mode by its name.
const MODES: [Mode; 4] = [Mode::Unreplicated, Mode::Raft, Mode::Hovercraft, Mode::HovercraftPlusPlus];

impl fmt::Display for Case {
    /// Formats the run as command-line arguments.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--seed {}{}", self.seed, self.overrides)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_with_few_features_names_those() {
        let simulation = Simulation::of_registers();
        for seed in 0..20 {
            let case = Case::parse(&simulation, &format!("--seed {seed} --without all,+loss --faults none")).unwrap();
            let kept = if case.options().network.loss > 0.0 { ",+loss" } else { "" };
            assert_eq!(case.arguments(&simulation), format!("--seed {seed} --without all{kept} --faults none"));
        }
    }

    #[test]
    fn printed_runs_can_be_parsed() {
        for text in [
            "--seed 7",
            "--seed 18446744073709551615 --mode hovercraft++ --without loss,splits --with fault-time=120000us,nodes=3 \
             --faults pause1,kill2",
            "--seed 0 --faults none",
        ] {
            assert_eq!(Case::parse(&Simulation::of_registers(), text).unwrap().to_string(), text);
        }
        for wrong in ["", "--without loss", "--seed", "--seed x", "--seed 1 --snow 2", "--seed 1 --mode snow"] {
            assert!(Case::parse(&Simulation::of_registers(), wrong).is_err(), "{wrong}");
        }
    }
}
