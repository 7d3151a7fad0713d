use std::collections::BTreeSet;

use hovercraft_core::LogIndex;
use hovercraft_core::client::{Completion, Endpoint, Outcome};
use r2p2::Instant;

use super::host::ClientHost;
use crate::world::config::WorldConfig;

/// A world's clients, numbered from 0, followed by the operators' hosts.
pub struct Clients {
    hosts: Vec<ClientHost>,
    first_operator: usize,
    with_completions: BTreeSet<usize>,
    highest_acknowledged: LogIndex,
}

impl Clients {
    pub(crate) fn new(config: &WorldConfig) -> Self {
        Self {
            hosts: (0..config.clients)
                .map(|number| ClientHost::new(number, config))
                .collect(),
            first_operator: config.clients - config.operators,
            with_completions: BTreeSet::new(),
            highest_acknowledged: 0,
        }
    }

    /// The number of clients, excluding operators.
    pub fn count(&self) -> usize {
        self.first_operator
    }

    /// The clients' endpoints, excluding operators.
    pub fn iter(&self) -> impl Iterator<Item = &Endpoint> {
        self.hosts[..self.first_operator]
            .iter()
            .map(ClientHost::endpoint)
    }

    pub(crate) fn operator_client(&self, operator: usize) -> usize {
        self.first_operator + operator
    }

    /// Whether any client has unread completions.
    pub fn has_completions(&self) -> bool {
        !self.with_completions.is_empty()
    }

    /// Whether `client` has unread completions.
    pub fn has_completions_of(&self, client: usize) -> bool {
        self.hosts[client].has_completions()
    }

    /// The first client with unread completions.
    pub fn first_with_completions(&self) -> Option<usize> {
        self.with_completions.first().copied()
    }

    pub(crate) fn highest_acknowledged(&self) -> LogIndex {
        self.highest_acknowledged
    }

    pub(crate) fn host(&self, client: usize) -> &ClientHost {
        &self.hosts[client]
    }

    pub(crate) fn host_mut(&mut self, client: usize) -> &mut ClientHost {
        &mut self.hosts[client]
    }

    pub(super) fn is_operator(&self, client: usize) -> bool {
        client >= self.first_operator
    }

    pub(super) fn complete(&mut self, client: usize, now: Instant, completion: Completion) {
        if let Outcome::Ok(_) = completion.outcome
            && let Some(index) = completion.entry_index
            && !self.is_operator(client)
        {
            self.highest_acknowledged = self.highest_acknowledged.max(index);
        }

        self.hosts[client].complete(now, completion);
        self.with_completions.insert(client);
    }

    pub(super) fn take_completions(&mut self, client: usize) -> Vec<(Instant, Completion)> {
        self.with_completions.remove(&client);
        self.hosts[client].take_completions()
    }
}
