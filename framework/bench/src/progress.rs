//! A progress bar on the terminal.

use std::io::{self, IsTerminal};
use std::sync::{Arc, Mutex, PoisonError};

use hovercraft_commands::output::{group_digits, tell_progress, terminal_width};
use hovercraft_commands::processes::Events;
use hovercraft_measure::generator::Observer;

const DEFAULT_STEPS: u64 = 1000;
const WIDTH_CHARS: u64 = 32;

/// A progress bar on stderr, shared by its clones and hidden unless stderr is a terminal.
#[derive(Clone, Debug)]
pub struct ProgressBar {
    state: Arc<Mutex<State>>,
    is_visible: bool,
}

#[derive(Debug)]
struct State {
    name: String,
    position: u64,
    length: u64,
    message: String,
}

/// Creates an empty bar.
pub fn bar(name: impl Into<String>) -> ProgressBar {
    let state = State {
        name: name.into(),
        position: 0,
        length: DEFAULT_STEPS,
        message: String::new(),
    };
    ProgressBar {
        state: Arc::new(Mutex::new(state)),
        is_visible: io::stderr().is_terminal(),
    }
}

impl ProgressBar {
    /// Sets the text before the bar.
    pub fn set_name(&self, name: String) {
        self.update(|state| state.name = name);
    }

    /// Sets the total number of steps.
    pub fn set_length(&self, length: u64) {
        self.update(|state| state.length = length);
    }

    pub(crate) fn set_position(&self, position: u64) {
        self.update(|state| state.position = position);
    }

    /// Sets the completed fraction, from 0 to 1.
    pub fn set_share(&self, share: f64) {
        self.set_position((share * DEFAULT_STEPS as f64) as u64);
    }

    /// Advances the bar by one step.
    pub fn inc(&self) {
        self.update(|state| state.position += 1);
    }

    /// Sets the text after the bar.
    pub fn set_message(&self, message: impl Into<String>) {
        self.update(|state| state.message = message.into());
    }

    /// Removes the bar from the terminal.
    pub fn clear(&self) {
        if self.is_visible {
            tell_progress("\r\x1b[K");
        }
    }

    fn update(&self, modify: impl FnOnce(&mut State)) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        modify(&mut state);
        if self.is_visible {
            // Truncate the line, because a wrapped line can't be erased.
            let line: String = state
                .render()
                .chars()
                .take(terminal_width().saturating_sub(1))
                .collect();
            tell_progress(format_args!("\r\x1b[K{line}"));
        }
    }
}

impl State {
    fn render(&self) -> String {
        let position = self.position.min(self.length);
        let length = self.length.max(1);
        let filled = "=".repeat((position * WIDTH_CHARS / length) as usize);
        format!(
            "{} [{filled:<32}] {:>3} % {}",
            self.name,
            position * 100 / length,
            self.message
        )
    }
}

/// An [`Observer`] that updates a progress bar and reports the measurement's start and end.
pub struct ProgressObserver<'a> {
    /// The bar to update.
    pub bar: ProgressBar,
    /// A stop event here cancels the load.
    pub events: &'a Events,
    /// Called at the start and end of the measurement, with the operations answered so far.
    pub on_boundary: Box<dyn FnMut(u64) + 'a>,
}

impl Observer for ProgressObserver<'_> {
    fn progress(&mut self, share: f64, answered: u64) {
        self.bar.set_share(share);
        self.bar
            .set_message(format!("{} operations", group_digits(answered)));
    }

    fn measurement_started(&mut self, answered: u64) {
        (self.on_boundary)(answered);
    }

    fn measurement_ended(&mut self, answered: u64) {
        (self.on_boundary)(answered);
    }

    fn should_abort(&mut self) -> bool {
        self.events.take_stop()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bar_shows_the_share() {
        let bar = bar("floor");
        bar.set_length(4);
        for _ in 0..3 {
            bar.inc();
        }
        bar.set_message("3 of 4");
        let line = |bar: &ProgressBar| bar.state.lock().expect("no test panics").render();
        assert_eq!(
            line(&bar),
            format!("floor [{}{}]  75 % 3 of 4", "=".repeat(24), " ".repeat(8))
        );
        bar.set_position(9);
        assert!(line(&bar).contains("100 %"));
    }
}
