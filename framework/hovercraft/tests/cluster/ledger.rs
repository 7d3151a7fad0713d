//! The service used by these tests.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex};

use bytes::Bytes;
use hovercraft_core::service::{BoxError, Metrics};
use hovercraft_core::{Class, Context, QueryContext, Reply, StateMachine};

use crate::harness::GUARD;

/// A set of named totals.
#[derive(Default)]
pub(crate) struct Ledger {
    pub(crate) numbers: BTreeMap<Bytes, u64>,
    pub(crate) gate: Option<Arc<Gate>>,
    /// Stands for a build that no longer panics on `panic unfixed`.
    pub(crate) is_fixed: bool,
}

impl Ledger {
    /// Returns a factory for ledgers whose `wait` requests block on `gate`.
    pub(crate) fn behind(gate: &Arc<Gate>) -> impl Fn() -> Self + use<> {
        let gate = Arc::clone(gate);
        move || Self {
            gate: Some(Arc::clone(&gate)),
            ..Self::default()
        }
    }
}

impl StateMachine for Ledger {
    fn classify(request: &[u8]) -> Class {
        if request.starts_with(b"get ") {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        let words: Vec<&[u8]> = request.splitn(3, |byte| *byte == b' ').collect();
        match words[..] {
            [b"add", name, amount] => {
                let number = self
                    .numbers
                    .entry(Bytes::copy_from_slice(name))
                    .or_default();
                *number += std::str::from_utf8(amount).unwrap().parse::<u64>().unwrap();
                reply.write(number.to_string().as_bytes());
            }
            [b"echo", words] => reply.write(words),
            [b"tell", word] => {
                context.send_bytes(context.client().unwrap(), Bytes::copy_from_slice(word));
                reply.write(b"1");
            }
            [b"wait"] => {
                self.gate.as_ref().unwrap().wait();
                reply.write(b"1");
            }
            [b"fail"] => reply.fail("requested by the test"),
            [b"doom", ..] => context.set_timer(0, context.now()).unwrap(),
            [b"panic", b"unfixed"] if self.is_fixed => reply.write(b"1"),
            [b"panic", ..] => panic!("requested by the test"),
            _ => reply.write(b"?"),
        }
    }

    fn query(&self, request: &Bytes, _: &QueryContext, reply: &mut Reply) {
        let name = &request[4..];
        assert_ne!(name, b"panic", "requested by the test");
        if name == b"audited" {
            self.gate.as_ref().unwrap().wait();
        }
        reply.write(self.numbers.get(name).unwrap_or(&0).to_string().as_bytes());
    }

    /// Reading a name that starts with `a` is slow, and reading `audited` blocks on the gate.
    fn read_view(&self, request: &[u8]) -> Option<Self> {
        request.starts_with(b"get a").then(|| Self {
            numbers: self.numbers.clone(),
            gate: self.gate.clone(),
            is_fixed: self.is_fixed,
        })
    }

    fn timer(&mut self, _: u64, _: &mut Context<'_>) {
        panic!("requested by the test");
    }

    fn state_hash(&self) -> Option<u64> {
        let bytes = self
            .numbers
            .iter()
            .flat_map(|(name, number)| [&name[..], &number.to_be_bytes()].concat());
        Some(bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        }))
    }

    /// Panics while there is a number named `panic`.
    fn metrics(&self, metrics: &mut Metrics) {
        for (name, number) in &self.numbers {
            assert_ne!(&name[..], b"panic", "requested by the test");
            metrics.with_label("name", name.escape_ascii()).gauge(
                "ledger_number",
                "A named number.",
                number,
            );
        }
    }

    fn snapshot(&self) -> Vec<u8> {
        let lines = self
            .numbers
            .iter()
            .map(|(name, number)| [&name[..], format!(" {number}\n").as_bytes()].concat());
        lines.flatten().collect()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        let lines = std::str::from_utf8(snapshot)?.lines();
        let pairs = lines.map(|line| {
            line.rsplit_once(' ')
                .and_then(|(name, number)| Some((name, number.parse().ok()?)))
        });
        let pairs = pairs.map(|pair| {
            pair.map(|(name, number)| (Bytes::copy_from_slice(name.as_bytes()), number))
        });
        self.numbers = pairs
            .collect::<Option<_>>()
            .ok_or("a line does not consist of a name and a number")?;
        Ok(())
    }
}

/// Blocks operations until the test opens it.
#[derive(Default)]
pub(crate) struct Gate {
    state: Mutex<GateState>,
    changed: Condvar,
}

#[derive(Default)]
struct GateState {
    waiting: usize,
    is_open: bool,
}

impl Gate {
    fn wait(&self) {
        let mut state = self.state.lock().unwrap();
        state.waiting += 1;
        self.changed.notify_all();
        let (state, timeout) = self
            .changed
            .wait_timeout_while(state, GUARD, |state| !state.is_open)
            .unwrap();
        assert!(!timeout.timed_out(), "the test makes no progress");
        drop(state);
    }

    pub(crate) fn until_waiting(&self, count: usize) {
        let state = self.state.lock().unwrap();
        let (state, timeout) = self
            .changed
            .wait_timeout_while(state, GUARD, |state| state.waiting < count)
            .unwrap();
        assert!(!timeout.timed_out(), "the test makes no progress");
        drop(state);
    }

    pub(crate) fn open(&self) {
        self.state.lock().unwrap().is_open = true;
        self.changed.notify_all();
    }
}
