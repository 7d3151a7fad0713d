//! Per-node CPU and bandwidth limits.

use std::fmt;
use std::ops::RangeInclusive;

use serde::Serialize;

/// In percent of a core. The kernel's minimum quota is 1 ms, or 10% of our cgroup period.
const CPU_PERCENT: RangeInclusive<u32> = 10..=1600;
const LINK_MBIT: RangeInclusive<u32> = 1..=10_000;

/// A limit, or `None` for unlimited. The alias keeps clap from treating the argument as optional.
pub type Allowance = Option<u32>;

/// Each node's CPU and bandwidth limits.
#[derive(clap::Args, Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Resources {
    /// Share of a core for each node, 10% to 1600%, or `none` for no limit.
    #[arg(long = "cpu", value_name = "SHARE", value_parser = parse_cpu, default_value = "15%")]
    pub cpu_percent: Allowance,
    /// Each node's bandwidth in each direction, 1mbit to 10gbit, or `none` for no limit.
    #[arg(long = "link", value_name = "RATE", value_parser = parse_link, default_value = "none")]
    pub link_mbit: Allowance,
}

impl Resources {
    pub(super) const fn is_unlimited(self) -> bool {
        self.cpu_percent.is_none() && self.link_mbit.is_none()
    }
}

impl fmt::Display for Resources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.cpu_percent, self.link_mbit) {
            (None, None) => f.write_str("no limits for the nodes"),
            (Some(percent), None) => write!(f, "{percent} % of a core for each node"),
            (None, Some(mbit)) => write!(f, "{mbit} Mbit/s for each node"),
            (Some(percent), Some(mbit)) => {
                write!(f, "{percent} % of a core and {mbit} Mbit/s for each node")
            }
        }
    }
}

/// Parses a share of a core, such as `15%` or `none`.
pub fn parse_cpu(text: &str) -> Result<Allowance, String> {
    parse_limit(text, &[("%", 1)], &CPU_PERCENT)
        .ok_or_else(|| "expected 10% to 1600%, such as 15%, or none".to_owned())
}

fn parse_link(text: &str) -> Result<Allowance, String> {
    parse_limit(text, &[("mbit", 1), ("gbit", 1000)], &LINK_MBIT)
        .ok_or_else(|| "expected 1mbit to 10gbit, such as 100mbit, or none".to_owned())
}

/// `units` holds suffixes and multipliers. The outer `None` means invalid.
fn parse_limit(
    text: &str,
    units: &[(&str, u32)],
    range: &RangeInclusive<u32>,
) -> Option<Allowance> {
    let text = text.to_ascii_lowercase();
    if text == "none" {
        return Some(None);
    }

    let amount = |&(unit, factor): &(&str, u32)| {
        text.strip_suffix(unit)?
            .parse::<u32>()
            .ok()?
            .checked_mul(factor)
    };
    units
        .iter()
        .find_map(amount)
        .filter(|amount| range.contains(amount))
        .map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_and_rates_are_parsed_up_to_their_limits() {
        assert_eq!(
            ["10%", "1600%", "none"].map(parse_cpu),
            [Ok(Some(10)), Ok(Some(1600)), Ok(None)]
        );
        assert_eq!(
            ["1Mbit", "10gbit", "none"].map(parse_link),
            [Ok(Some(1)), Ok(Some(10_000)), Ok(None)]
        );
        for wrong in ["", "15", "9%", "1601%", "100mbit"] {
            assert!(parse_cpu(wrong).is_err(), "{wrong}");
        }
        for wrong in ["", "100", "0mbit", "10001mbit", "4294968gbit"] {
            assert!(parse_link(wrong).is_err(), "{wrong}");
        }
    }
}
