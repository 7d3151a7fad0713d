//! `sim replay --html` and `--pcap`: files that show a run.

use std::path::{Path, PathBuf};

use hovercraft_commands::output::{Failure, tell};
use simulator::page::{self, About};
use simulator::pcap;
use simulator::recording::Recording;
use simulator::swarm::{Case, Report};

use crate::target::Target;

/// Files to write, and their limits.
#[derive(clap::Args, Debug, Default)]
pub(crate) struct RecordingArgs {
    /// Write an HTML page with a space-time diagram of the run.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Write all sent datagrams as a capture for Wireshark, including lost ones, with virtual
    /// timestamps.
    #[arg(long, value_name = "FILE")]
    pcap: Option<PathBuf>,
    /// Maximum number of datagrams in the page and in the capture; the last ones are kept.
    #[arg(long, value_name = "COUNT", default_value_t = DATAGRAMS_MAX, value_parser = parse_count)]
    datagrams: usize,
}

/// Number of datagrams that a browser can still draw smoothly.
const DATAGRAMS_MAX: usize = 50_000;

fn parse_count(text: &str) -> Result<usize, String> {
    text.parse()
        .ok()
        .filter(|count| *count > 0)
        .ok_or_else(|| "expected a number greater than 0".to_owned())
}

impl RecordingArgs {
    /// Number of datagrams of the simulated run to record for the `--html` or `--pcap` file. `None`
    /// if neither file was requested.
    pub(crate) fn datagrams(&self) -> Option<usize> {
        (self.html.is_some() || self.pcap.is_some()).then_some(self.datagrams)
    }

    /// Writes the HTML page and the packet capture of a run, if they were requested.
    pub(crate) fn write(
        &self,
        target: Target<'_>,
        case: &Case,
        report: &Report,
        recording: &Recording,
    ) -> Result<(), Failure> {
        if let Some(path) = &self.html {
            let about = About::of(target.simulation, case, report, target.replay_command(case));
            write(path, page::page(recording, &about).as_bytes())?;
            tell(format!("wrote {}; open it in a browser", path.display()));
        }
        if let Some(path) = &self.pcap {
            write(path, &pcap::pcap(recording))?;
            tell(format!("wrote {}", path.display()));
        }
        Ok(())
    }
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    hovercraft_config::trusted::write(path, bytes)
        .map_err(|error| Failure::new(format!("cannot write {}: {error}", path.display())))
}
