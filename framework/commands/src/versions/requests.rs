//! Chooses the requests of a recording, given what the earlier ones have returned and reached.

use bytes::Bytes;
use history::subject::{Exercised, Hints, Keys, Methods, NamedKey, Received};
use hovercraft_core::service::Reply;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::recording::TrialCall;
use super::trial::Candidate;
use crate::output::Failure;
use crate::replica::Call;
use crate::requests::{RequestGenerator, missing_generator_failure};

/// How many random requests to look through for one that fills a gap.
const SEARCH_LEN_MAX: usize = 200;

pub(super) struct Requests<'a> {
    candidate: &'a Candidate,
    custom: Option<&'a RequestGenerator>,
    keys: &'a Keys,
    is_typed: bool,
    methods: Methods,
    received: Received,
    exercised: Exercised,
    /// Half of the requests aim at the gaps in this earlier state. If it were current, a method
    /// would be dropped after its first success, which covers little of it.
    aim: Option<Exercised>,
}

impl<'a> Requests<'a> {
    pub(super) fn new(
        candidate: &'a Candidate,
        custom: Option<&'a RequestGenerator>,
        keys: &'a Keys,
        is_typed: bool,
    ) -> Self {
        let methods = candidate.trace_methods();
        Self {
            candidate,
            custom,
            keys,
            is_typed,
            received: Received::default(),
            exercised: Exercised::new(&methods),
            methods,
            aim: None,
        }
    }

    pub(super) fn exercised(&self) -> &Exercised {
        &self.exercised
    }

    /// From now on, favours the methods and variants that haven't succeeded so far.
    ///
    /// This mixes random requests into those of a custom generator, which can't see replies.
    pub(super) fn aim_at_gaps(&mut self) {
        // Random bytes are hardly ever valid requests for an untyped state machine.
        self.aim = (self.is_typed && self.exercised.has_gaps()).then(|| self.exercised.clone());
    }

    /// Generates a request for the client with this number.
    pub(super) fn generate(&self, rng: &mut SmallRng, client: usize) -> Result<Bytes, Failure> {
        let hints = Hints {
            keys: self.keys.all(),
            sender: Some(self.keys.of(client)),
            received: Some(&self.received),
        };
        if let Some(aim) = &self.aim
            && rng.random()
            && let Some(request) = (0..SEARCH_LEN_MAX)
                .map_while(|_| self.candidate.random_request(rng, hints).ok())
                .find(|request| aim.is_gap(&self.methods, request))
        {
            return Ok(request);
        }

        match self.custom {
            Some(generate) => Ok(generate(rng, client as u64).1),
            None => (self.candidate.random_request(rng, hints))
                .map_err(|_| missing_generator_failure("record")),
        }
    }

    /// Learns from a call. `reply` is `None` if it has panicked.
    pub(super) fn on_call(&mut self, step: &TrialCall, reply: Option<&Reply>) {
        let request = match &step.call {
            Call::Write(request) | Call::Read(request) => request,
            Call::Timer(_) => return self.exercised.on_timer(),
            Call::SessionOpened(_) => return self.exercised.on_session_opened(),
            Call::SessionClosed(_, reason) => return self.exercised.on_session_closed(*reason),
        };

        let reply = reply.filter(|reply| !reply.refused() && !reply.failed());
        let reply = reply.map(Reply::as_bytes);
        self.exercised.on_request(&self.methods, request, reply);
        if let Some(value) = reply.and_then(|reply| self.candidate.reply_value(reply))
            && let Some(sender) = &step.key
        {
            self.received.add(&value, sender);
        }
    }

    pub(super) fn on_timer_set(&mut self) {
        self.exercised.on_timer_set();
    }

    pub(super) fn on_event(&mut self, event: &[u8], recipient: &NamedKey) {
        if let Some(value) = self.candidate.event_value(event) {
            self.received.add(&value, recipient);
        }
    }
}
