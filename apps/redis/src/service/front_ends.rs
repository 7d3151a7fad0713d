//! The process behind each session, so that a restarted front end ends the waits and subscriptions
//! of its predecessor at once.

use std::collections::BTreeMap;

use hovercraft_core::service::ClientId;
use serde::{Deserialize, Serialize};

use crate::request::Origin;

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct FrontEnds {
    by_session: BTreeMap<ClientId, Origin>,
    /// Number of processes whose last session has ended.
    departures: u64,
}

impl FrontEnds {
    /// Notes the process of a session. Returns the sessions of earlier processes at its place.
    pub(super) fn note(&mut self, client: ClientId, origin: Origin) -> Vec<ClientId> {
        if self.by_session.insert(client, origin).is_some() {
            return Vec::new();
        }
        let earlier = self.by_session.iter().filter(|(_, it)| it.place == origin.place && it.started < origin.started);
        earlier.map(|(client, _)| *client).collect()
    }

    pub(super) fn remove(&mut self, client: ClientId) {
        if let Some(origin) = self.by_session.remove(&client) {
            self.departures += u64::from(self.by_session.values().all(|other| *other != origin));
        }
    }

    pub(super) fn departures(&self) -> u64 {
        self.departures
    }
}
