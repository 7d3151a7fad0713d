//! Command-line representation of a run.

pub(super) mod overrides;

use std::fmt;

use hovercraft_core::Mode;

use self::overrides::{OverrideError, Overrides};
use super::options::{Options, UnknownFault};

/// Everything needed to reproduce a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Case {
    /// The seed that generates the options.
    pub seed: u64,
    /// Changes to the generated options.
    pub overrides: Overrides,
}

/// The error from parsing a [`Case`].
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum ParseCaseError {
    #[error("{0} needs a value")]
    MissingValue(String),
    #[error("{0} is not a seed")]
    InvalidSeed(String),
    #[error("{0} is not a mode")]
    UnknownMode(String),
    #[error("unknown option {0}")]
    UnknownOption(String),
    #[error("--seed is missing")]
    MissingSeed,
    #[error(transparent)]
    Override(#[from] OverrideError),
    #[error(transparent)]
    Fault(#[from] UnknownFault),
}

impl Case {
    /// Returns the case for `seed`, without overrides.
    pub fn of(seed: u64) -> Self {
        Self {
            seed,
            overrides: Overrides::default(),
        }
    }

    /// Returns the options of the run.
    pub fn options(&self) -> Options {
        self.overrides.generate(self.seed)
    }

    /// Parses the [`Display`](fmt::Display) format.
    ///
    /// `features` lists the names that `--without` accepts.
    pub(super) fn parse(features: &[&'static str], text: &str) -> Result<Self, ParseCaseError> {
        let mut seed = None;
        let mut overrides = Overrides::default();

        let words: Vec<&str> = text.split_whitespace().collect();
        for pair in words.chunks(2) {
            let [option, value] = pair else {
                return Err(ParseCaseError::MissingValue(pair[0].to_owned()));
            };
            for item in value.split(',') {
                match *option {
                    "--seed" => {
                        let invalid = |_| ParseCaseError::InvalidSeed(item.to_owned());
                        seed = Some(item.parse().map_err(invalid)?);
                    }
                    "--mode" => {
                        let mode = MODES.into_iter().find(|mode| mode.name() == item);
                        let unknown = || ParseCaseError::UnknownMode(item.to_owned());
                        overrides.set_mode(mode.ok_or_else(unknown)?);
                    }
                    "--without" => overrides.disable(features, item)?,
                    "--with" => overrides.set_quantity(item)?,
                    "--faults" if item == "none" => overrides.skip_all_faults(),
                    "--faults" => overrides.keep_fault(item.parse()?),
                    _ => return Err(ParseCaseError::UnknownOption((*option).to_owned())),
                }
            }
        }

        Ok(Self {
            seed: seed.ok_or(ParseCaseError::MissingSeed)?,
            overrides,
        })
    }
}

const MODES: [Mode; 4] = [
    Mode::Unreplicated,
    Mode::Raft,
    Mode::Hovercraft,
    Mode::HovercraftPlusPlus,
];

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--seed {}{}", self.seed, self.overrides)
    }
}

#[cfg(test)]
mod tests {
    use super::overrides::feature_names;
    use super::*;

    #[test]
    fn printed_overrides_can_be_parsed() {
        let parse = |text: &str| {
            Case::parse(&feature_names(), &format!("--seed 1 {text}")).map(|case| case.overrides)
        };
        for text in [
            "",
            " --mode raft --without loss,splits --with fault-time=120000us,nodes=3 --faults \
             pause1,kill2",
            " --faults none",
        ] {
            assert_eq!(parse(text).unwrap().to_string(), text);
        }
        assert_eq!(
            parse("--with fault-time=120ms"),
            parse("--with fault-time=120000us")
        );
        let wrong = [
            "--without snow",
            "--with nodes=10",
            "--with nodes=0",
            "--with nodes",
            "--with fault-time=3",
        ];
        for wrong in wrong.into_iter().chain([
            "--with snow=1",
            "--faults snow1",
            "--with fault-time=99999999999999s",
        ]) {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn printed_runs_can_be_parsed() {
        for text in [
            "--seed 7",
            "--seed 18446744073709551615 --mode hovercraft++ --without loss,splits --with \
             fault-time=120000us,nodes=3 --faults pause1,kill2",
            "--seed 0 --faults none",
        ] {
            assert_eq!(
                Case::parse(&feature_names(), text).unwrap().to_string(),
                text
            );
        }
        for wrong in [
            "",
            "--without loss",
            "--seed",
            "--seed x",
            "--seed 1 --snow 2",
            "--seed 1 --mode snow",
        ] {
            assert!(Case::parse(&feature_names(), wrong).is_err(), "{wrong}");
        }
    }
}
