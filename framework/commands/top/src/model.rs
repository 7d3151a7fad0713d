//! The UI state, and how reports and keys update it.

use std::collections::VecDeque;

use hovercraft_commands::health::{Activity, Finding, Interval, diagnose};
use hovercraft_commands::reports::REPLIES_SENT;
use hovercraft_core::node::CounterValue;
use ratatui::termion::event::Key;

use crate::methods::{MethodCost, rank};

/// How many throughput samples and events to keep; more than any terminal can show.
const HISTORY_MAX: usize = 512;

#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Action {
    Quit,
    Transfer(u32),
}

#[derive(Debug, Default)]
pub(crate) struct Model {
    pub(crate) interval: Interval,
    pub(crate) findings: Vec<Finding>,
    /// The most expensive first.
    pub(crate) methods: Vec<(String, MethodCost)>,
    /// Whether the methods replace the overview's charts, to make space for all of them.
    pub(crate) lists_methods: bool,
    /// Sorted node ids. Empty until the first reports arrive.
    pub(crate) node_ids: Vec<u32>,
    /// Replies per second, newest first.
    pub(crate) throughputs: VecDeque<u64>,
    pub(crate) events: VecDeque<String>,
    pub(crate) selected: u32,
    /// The scroll offset of the node view, or `None` in the overview.
    pub(crate) node_view_scroll: Option<usize>,
    /// The target of a leader transfer awaiting confirmation.
    pub(crate) pending_transfer: Option<u32>,
    pub(crate) notice: Option<String>,
}

impl Model {
    /// Replaces the displayed reports with `new`, and extends the throughput and event histories.
    pub(crate) fn update(&mut self, unix_us: u64, new: Interval) {
        self.log_changes(unix_us, &new);

        let throughput: f64 = new.nodes.iter().map(|node| node.rate(REPLIES_SENT)).sum();
        self.throughputs.push_front(throughput.round() as u64);
        self.throughputs.truncate(HISTORY_MAX);

        self.node_ids = new
            .nodes
            .iter()
            .map(|node| node.now.node)
            .chain(new.silent.iter().copied())
            .collect();
        self.node_ids.sort_unstable();
        if !self.node_ids.contains(&self.selected) {
            self.selected = self.node_ids.first().copied().unwrap_or(0);
            self.node_view_scroll = None;
        }

        self.findings = diagnose(&new);
        self.methods = rank(&new);
        self.interval = new;
    }

    fn log_changes(&mut self, unix_us: u64, new: &Interval) {
        let seconds = unix_us / 1_000_000;
        let time = format!(
            "{:02}:{:02}:{:02}",
            seconds / 3600 % 24,
            seconds / 60 % 60,
            seconds % 60
        );
        let mut log = |event: String| self.events.push_front(format!("{time} {event}"));

        let old = &self.interval;
        for id in &new.silent {
            if !old.silent.contains(id) {
                log(format!("n{id} does not answer"));
            }
        }
        for id in &old.silent {
            if new.node(*id).is_some() {
                log(format!("n{id} is reachable again"));
            }
        }

        let leader =
            |interval: &Interval| interval.leader().map(|leader| (leader.node, leader.term));
        if leader(new) != leader(old) {
            log(describe_leader(new));
        }

        self.events.truncate(HISTORY_MAX);
    }

    /// Handles a key press, and returns the action, if any, that the caller must carry out.
    pub(crate) fn handle_key(&mut self, key: Key) -> Option<Action> {
        self.notice = None;
        match (key, self.pending_transfer.take()) {
            (Key::Ctrl('c'), _) | (Key::Char('q'), None) => return Some(Action::Quit),
            (Key::Char('y'), Some(to)) => {
                self.notice = Some(format!("transferring leadership to n{to}"));
                return Some(Action::Transfer(to));
            }
            (_, Some(_)) => {}
            (Key::Char('t'), _) if !self.node_ids.is_empty() => {
                self.pending_transfer = Some(self.selected)
            }
            (Key::Char('m'), _) if self.node_view_scroll.is_none() => {
                self.lists_methods = !self.lists_methods
            }
            (Key::Char('\n') | Key::Right, _) => self.node_view_scroll = Some(0),
            (Key::Esc | Key::Left, _) => self.node_view_scroll = None,
            (Key::Up | Key::Char('k'), _) => self.move_cursor(-1),
            (Key::Down | Key::Char('j'), _) => self.move_cursor(1),
            (Key::PageUp, _) => self.move_cursor(-10),
            (Key::PageDown, _) => self.move_cursor(10),
            _ => {}
        }
        None
    }

    pub(crate) fn counters(&self) -> impl Iterator<Item = (&Activity, &CounterValue)> {
        let node = self.interval.node(self.selected).into_iter();
        node.flat_map(|node| {
            node.now
                .counters
                .iter()
                .filter(|counter| counter.value > 0)
                .map(move |counter| (node, counter))
        })
    }

    /// Scrolls the node view, or moves the selection in the overview, by `delta` rows.
    fn move_cursor(&mut self, delta: isize) {
        let shift = |index: usize, len: usize| {
            let last = len.saturating_sub(1);
            index.saturating_add_signed(delta).min(last)
        };

        if let Some(offset) = self.node_view_scroll {
            self.node_view_scroll = Some(shift(offset, self.counters().count()));
        } else if let Ok(index) = self.node_ids.binary_search(&self.selected) {
            self.selected = self.node_ids[shift(index, self.node_ids.len())];
        }
    }
}

fn describe_leader(interval: &Interval) -> String {
    let Some(leader) = interval.leader() else {
        return "no leader".to_owned();
    };

    let reason = leader
        .election
        .as_ref()
        .map(|election| &*election.suspected_because);
    let cause = match reason {
        Some("asked to") => " (transfer)",
        Some("silence") => " (timeout)",
        Some("connection ended") => " (crash)",
        _ => "",
    };
    format!("n{} leads term {}{cause}", leader.node, leader.term)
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
                .filter_map(|key| model.handle_key(Key::Char(key)))
                .collect::<Vec<_>>()
        };
        assert_eq!(actions("jjjty"), [Action::Transfer(5)]);
        assert_eq!(actions("j\njtyy"), [Action::Transfer(2)]);
        assert_eq!(actions("ytnyq"), [Action::Quit]);
    }
}
