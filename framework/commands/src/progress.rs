use std::io::{self, IsTerminal};

use crate::output::tell_progress;

const WIDTH: usize = 25;

#[derive(Debug)]
pub(crate) struct ProgressBar {
    label: &'static str,
    total: u64,
    is_enabled: bool,
    shown_percent: Option<usize>,
}

impl ProgressBar {
    pub(crate) fn new(label: &'static str, total: u64) -> Self {
        Self {
            label,
            total,
            is_enabled: io::stderr().is_terminal(),
            shown_percent: None,
        }
    }

    pub(crate) fn set_position(&mut self, done: u64) {
        let percent = (done.min(self.total) as f64 / self.total.max(1) as f64 * 100.0) as usize;
        if !self.is_enabled || self.shown_percent == Some(percent) {
            return;
        }

        self.shown_percent = Some(percent);
        let filled = "#".repeat(percent * WIDTH / 100);
        tell_progress(format_args!(
            "\r{} [{filled:WIDTH$}] {percent:3} %",
            self.label
        ));
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        if self.shown_percent.is_some() {
            tell_progress("\r\x1b[K");
        }
    }
}
