//! The state of the view, and how reports and keys change it.

use std::collections::VecDeque;

use hovercraft_commands::health::{Activity, Finding, Interval, diagnose};
use hovercraft_commands::reports::REPLIES;
use hovercraft_core::node::CounterValue;
use ratatui::termion::event::Key;

/// Number of throughputs and of events that are kept. No terminal shows more.
const HISTORY_MAX: usize = 512;

/// An effect of a key press that the model cannot carry out itself.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Action {
    Quit,
    Transfer(u32),
}

#[derive(Debug, Default)]
pub(crate) struct Model {
    pub(crate) interval: Interval,
    pub(crate) findings: Vec<Finding>,
    /// Ids of all nodes, in ascending order. Empty before the first reports.
    pub(crate) ids: Vec<u32>,
    /// Replies per second, the newest first.
    pub(crate) throughputs: VecDeque<u64>,
    /// Changes of the leader and of the nodes, the newest first.
    pub(crate) events: VecDeque<String>,
    /// Id of the selected node.
    pub(crate) selected: u32,
    /// The number of counters that are scrolled out of the detail view of the selected node. `None`
    /// while the overview is shown.
    pub(crate) open: Option<usize>,
    /// The target of a leader transfer that waits for the user's confirmation.
    pub(crate) asks: Option<u32>,
    pub(crate) notice: Option<String>,
}

impl Model {
    pub(crate) fn update(&mut self, unix_us: u64, new: Interval) {
        let old = &self.interval;
        let lost = new
            .silent
            .iter()
            .filter(|id| !old.silent.contains(id))
            .map(|id| format!("n{id} does not answer"));
        let back = old
            .silent
            .iter()
            .filter(|id| new.node(**id).is_some())
            .map(|id| format!("n{id} answers again"));
        let leader =
            |interval: &Interval| interval.leader().map(|leader| (leader.node, leader.term));
        let change = (leader(&new) != leader(old)).then(|| {
            let Some(leader) = new.leader() else {
                return "no leader".to_owned();
            };
            let why = match leader
                .election
                .as_ref()
                .map(|election| &*election.suspected_because)
            {
                Some("asked to") => " (transfer)",
                Some("silence") => " (timeout)",
                Some("connection ended") => " (crash)",
                _ => "",
            };
            format!("n{} leads term {}{why}", leader.node, leader.term)
        });
        let second = unix_us / 1_000_000;
        for event in lost.chain(back).chain(change) {
            self.events.push_front(format!(
                "{:02}:{:02}:{:02} {event}",
                second / 3600 % 24,
                second / 60 % 60,
                second % 60
            ));
        }
        self.events.truncate(HISTORY_MAX);
        self.throughputs.push_front(
            new.nodes
                .iter()
                .map(|node| node.rate(REPLIES))
                .sum::<f64>()
                .round() as u64,
        );
        self.throughputs.truncate(HISTORY_MAX);
        self.ids = new
            .nodes
            .iter()
            .map(|node| node.now.node)
            .chain(new.silent.iter().copied())
            .collect();
        self.ids.sort_unstable();
        if !self.ids.contains(&self.selected) {
            (self.selected, self.open) = (self.ids.first().copied().unwrap_or(0), None);
        }
        self.findings = diagnose(&new);
        self.interval = new;
    }

    pub(crate) fn press(&mut self, key: Key) -> Option<Action> {
        self.notice = None;
        match (key, self.asks.take()) {
            (Key::Ctrl('c'), _) | (Key::Char('q'), None) => return Some(Action::Quit),
            (Key::Char('y'), Some(to)) => {
                self.notice = Some(format!("transferring the leadership to n{to}"));
                return Some(Action::Transfer(to));
            }
            (_, Some(_)) => {}
            (Key::Char('t'), _) if !self.ids.is_empty() => self.asks = Some(self.selected),
            (Key::Char('\n') | Key::Right, _) => self.open = Some(0),
            (Key::Esc | Key::Left, _) => self.open = None,
            (Key::Up | Key::Char('k'), _) => self.step(-1),
            (Key::Down | Key::Char('j'), _) => self.step(1),
            (Key::PageUp, _) => self.step(-10),
            (Key::PageDown, _) => self.step(10),
            _ => {}
        }
        None
    }

    /// The counters of the selected node that are not 0.
    pub(crate) fn counters(&self) -> impl Iterator<Item = (&Activity, &CounterValue)> {
        let node = self.interval.node(self.selected).into_iter();
        node.flat_map(|node| {
            node.now
                .counters
                .iter()
                .filter(|found| found.value > 0)
                .map(move |found| (node, found))
        })
    }

    fn step(&mut self, by: isize) {
        let moved = |at: usize, len: usize| at.saturating_add_signed(by).min(len.saturating_sub(1));
        if let Some(scrolled) = self.open {
            self.open = Some(moved(scrolled, self.counters().count()));
        } else if let Ok(at) = self.ids.binary_search(&self.selected) {
            self.selected = self.ids[moved(at, self.ids.len())];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_needs_a_confirmation() {
        let actions = |keys: &str| {
            let mut model = Model::default();
            model.update(
                0,
                Interval {
                    silent: vec![1, 2, 5],
                    ..Interval::default()
                },
            );
            keys.chars()
                .filter_map(|key| model.press(Key::Char(key)))
                .collect::<Vec<_>>()
        };
        assert_eq!(actions("jjjty"), [Action::Transfer(5)]);
        assert_eq!(actions("j\njtyy"), [Action::Transfer(2)]);
        assert_eq!(actions("ytnyq"), [Action::Quit]);
    }
}
