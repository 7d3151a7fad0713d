//! Test services that differ from [`Registers`] in only a few methods.

use bytes::Bytes;
use hovercraft_core::service::BoxError;
use hovercraft_core::{Class, Context, QueryContext, Reply, StateMachine};
use simulator::Registers;

/// The [`StateMachine`] methods that a test can override. The defaults delegate to `registers`.
pub(crate) trait Hooks: Send + 'static {
    const VERSION: u32 = 1;

    fn apply(
        &self,
        registers: &mut Registers,
        request: &Bytes,
        context: &mut Context<'_>,
        reply: &mut Reply,
    ) {
        registers.apply(request, context, reply);
    }

    fn query(
        &self,
        registers: &Registers,
        request: &Bytes,
        context: &QueryContext,
        reply: &mut Reply,
    ) {
        registers.query(request, context, reply);
    }

    fn state_hash(&self, registers: &Registers) -> Option<u64> {
        registers.state_hash()
    }
}

/// [`Registers`] with [`Hooks`]. Snapshots contain only the registers.
#[derive(Default)]
pub(crate) struct Hooked<H> {
    pub(crate) registers: Registers,
    pub(crate) hooks: H,
}

impl<H> Hooked<H> {
    pub(crate) fn new(hooks: H) -> Self {
        Self {
            registers: Registers::default(),
            hooks,
        }
    }
}

impl<H: Hooks> StateMachine for Hooked<H> {
    const VERSION: u32 = H::VERSION;

    fn classify(request: &[u8]) -> Class {
        Registers::classify(request)
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        self.hooks
            .apply(&mut self.registers, request, context, reply);
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        self.hooks.query(&self.registers, request, context, reply);
    }

    fn state_hash(&self) -> Option<u64> {
        self.hooks.state_hash(&self.registers)
    }

    fn snapshot(&self) -> Vec<u8> {
        self.registers.snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.registers.restore(snapshot)
    }
}
