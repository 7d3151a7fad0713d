use bytes::Bytes;
use hovercraft_core::service::{Descriptor, Effects, Machine, Reply, SessionEnd, Timers};
use hovercraft_core::{Class, ClientId, Context, QueryContext};
use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    Write(Vec<u8>),
    Read(Vec<u8>),
    Timer(u64),
    SessionOpened(ClientId),
    SessionClosed(ClientId, SessionEnd),
}

/// The service's part of a node's snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) state: Vec<u8>,
    pub(crate) timers: Timers,
}

/// A service with its pending timers. The caller decides when a timer fires.
pub(crate) struct Replica {
    machine: Box<dyn Machine>,
    effects: Effects,
}

impl Replica {
    pub(crate) fn new(machine: impl Into<Box<dyn Machine>>) -> Self {
        Self {
            machine: machine.into(),
            effects: Effects::default(),
        }
    }

    pub(crate) fn effects(&self) -> &Effects {
        &self.effects
    }

    pub(crate) fn classify(&self, version: u32, request: &[u8]) -> Call {
        match self.machine.classifier()(version, request) {
            Class::Read => Call::Read(request.to_vec()),
            Class::Write => Call::Write(request.to_vec()),
        }
    }

    /// Executes `call` and returns its reply, which is empty for timers and session callbacks.
    pub(crate) fn execute(
        &mut self,
        query_context: QueryContext,
        call: &Call,
        reply_max: usize,
    ) -> Reply {
        let mut reply = Reply::new(reply_max);
        self.effects.messages.clear();
        if let Call::Timer(id) = call {
            self.effects.timers.cancel(*id);
        }

        let mut context = Context::new(query_context, &mut self.effects);
        match call {
            Call::Write(request) => {
                self.machine
                    .apply(&Bytes::copy_from_slice(request), &mut context, &mut reply)
            }
            Call::Read(request) => {
                self.machine
                    .query(&Bytes::copy_from_slice(request), &query_context, &mut reply)
            }
            Call::Timer(id) => self.machine.timer(*id, &mut context),
            Call::SessionOpened(client) => self.machine.session_opened(*client, &mut context),
            Call::SessionClosed(client, reason) => {
                self.machine.session_closed(*client, *reason, &mut context)
            }
        }
        reply
    }

    pub(crate) fn snapshot(&self) -> Result<Snapshot, String> {
        let mut state = Vec::new();
        self.machine
            .view()
            .write(&mut state)
            .map_err(|error| error.to_string())?;
        Ok(Snapshot {
            state,
            timers: self.effects.timers.clone(),
        })
    }

    /// Replaces the state and timers. On error, the state is unspecified.
    pub(crate) fn restore(&mut self, snapshot: &Snapshot) -> Result<(), String> {
        self.effects.timers = snapshot.timers.clone();
        self.machine.restore_from(&mut &snapshot.state[..])
    }

    pub(crate) fn upgrade(
        &mut self,
        to: &Descriptor,
        query_context: QueryContext,
    ) -> Result<(), String> {
        self.effects.messages.clear();
        let mut context = Context::new(query_context, &mut self.effects);
        self.machine.upgrade(to, &mut context)
    }
}
