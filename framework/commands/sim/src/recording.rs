//! `sim replay --html` and `--pcap`: writes a run to files for inspection.

use std::path::{Path, PathBuf};

use hovercraft_commands::output::{Failure, tell};
use simulator::page::{self, About};
use simulator::pcap;
use simulator::recording::Recording;
use simulator::swarm::{Case, Report};

use crate::target::Target;

#[derive(clap::Args, Debug, Default)]
pub(crate) struct RecordingArgs {
    /// Write an HTML page with a space-time diagram of the run.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Write a Wireshark capture of all sent datagrams, including lost ones, with virtual
    /// timestamps.
    #[arg(long, value_name = "FILE")]
    pcap: Option<PathBuf>,
    /// Maximum number of datagrams in the page and the capture; the most recent are kept.
    #[arg(long, value_name = "COUNT", default_value_t = DATAGRAMS_MAX, value_parser = parse_count)]
    datagrams: usize,
}

/// About as many as a browser can render smoothly.
const DATAGRAMS_MAX: usize = 50_000;

fn parse_count(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count) if count > 0 => Ok(count),
        _ => Err("expected a number greater than 0".to_owned()),
    }
}

impl RecordingArgs {
    pub(crate) fn datagrams(&self) -> Option<usize> {
        if self.html.is_none() && self.pcap.is_none() {
            return None;
        }
        Some(self.datagrams)
    }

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
