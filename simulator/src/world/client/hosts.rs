//! The hosts of all clients.

use std::collections::BTreeSet;

use hovercraft_core::LogIndex;
use hovercraft_core::client::{Completion, Endpoint, Outcome};
use r2p2::Instant;

use super::host::ClientHost;
use crate::world::config::WorldConfig;

/// The clients of a world, numbered from 0. The hosts of operators are further clients, numbered
/// after the others.
pub struct Clients {
    hosts: Vec<ClientHost>,
    first_operator: usize,
    /// The clients with completions that were not taken yet.
    completed: BTreeSet<usize>,
    /// Highest log index in any successful reply that a client has received.
    acknowledged: LogIndex,
}

impl Clients {
    pub(crate) fn new(config: &WorldConfig) -> Self {
        Self {
            hosts: (0..config.clients)
                .map(|number| ClientHost::new(number, config))
                .collect(),
            first_operator: config.clients - config.operators,
            completed: BTreeSet::new(),
            acknowledged: 0,
        }
    }

    /// Returns the number of clients, without those of operators.
    pub fn count(&self) -> usize {
        self.first_operator
    }

    /// Returns the endpoints of all clients, without those of operators.
    pub fn iter(&self) -> impl Iterator<Item = &Endpoint> {
        self.hosts[..self.first_operator]
            .iter()
            .map(ClientHost::endpoint)
    }

    /// Returns the number of the client on which the commands of this `operator` run.
    pub(crate) fn of_operator(&self, operator: usize) -> usize {
        self.first_operator + operator
    }

    /// Returns whether any client has completions that were not taken yet.
    pub fn has_completions(&self) -> bool {
        !self.completed.is_empty()
    }

    /// Returns whether this client has completions that were not taken yet.
    pub fn has_completions_of(&self, client: usize) -> bool {
        self.hosts[client].has_completions()
    }

    /// Returns the first client with completions that were not taken yet.
    pub fn first_with_completions(&self) -> Option<usize> {
        self.completed.first().copied()
    }

    /// Returns the highest log index in any successful reply that a client has received.
    pub(crate) fn acknowledged(&self) -> LogIndex {
        self.acknowledged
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

    /// Keeps a completion until [`take_completions`](Self::take_completions).
    pub(super) fn complete(&mut self, client: usize, now: Instant, completion: Completion) {
        if let (Outcome::Ok(_), Some(index)) = (&completion.outcome, completion.entry_index)
            && !self.is_operator(client)
        {
            self.acknowledged = self.acknowledged.max(index);
        }
        self.hosts[client].complete(now, completion);
        self.completed.insert(client);
    }

    pub(super) fn take_completions(&mut self, client: usize) -> Vec<(Instant, Completion)> {
        self.completed.remove(&client);
        self.hosts[client].take_completions()
    }
}
