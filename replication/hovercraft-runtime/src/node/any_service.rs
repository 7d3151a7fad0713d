//! A type-erased service, so that the start of a node is compiled once for all services.

use std::io;

use hovercraft_core::applier::{Applier, ApplierConfig, RestoreError};
use hovercraft_core::service::{Class, StateMachine};
use r2p2_udp::{Clock, Waker};

use super::archive::ArchiveHandle;
use super::execution::{Execution, OnPanic};
use super::inline::Inline;
use super::sockets::Answers;
use super::threaded::Threaded;
use crate::telemetry::Recorder;

/// The part of [`StateMachine`] that a starting node needs.
pub(super) trait AnyService {
    fn version(&self) -> u32;

    fn classifier(&self) -> fn(&[u8]) -> Class;

    fn has_partitions(&mut self) -> bool;

    /// Loads the state of a snapshot as a starting node does, and drops it.
    fn load(self: Box<Self>, config: ApplierConfig, state: &mut dyn io::Read) -> Result<(), RestoreError>;

    /// Starts the execution of this service's requests. Fails if the apply thread cannot be
    /// started.
    fn execute(self: Box<Self>, config: ApplierConfig, parts: ExecutionParts) -> io::Result<Box<dyn Execution>>;
}

/// The parts of a node that an [`Execution`] uses.
pub(super) struct ExecutionParts {
    pub(super) archive: ArchiveHandle,
    /// The sender of the apply thread. Without it, the network thread executes the requests.
    pub(super) answers: Option<Answers>,
    pub(super) clock: Clock,
    pub(super) waker: Waker,
    pub(super) on_panic: OnPanic,
    pub(super) recorder: Recorder,
}

impl<S: StateMachine> AnyService for S {
    fn version(&self) -> u32 {
        S::VERSION
    }

    fn classifier(&self) -> fn(&[u8]) -> Class {
        S::classify
    }

    fn has_partitions(&mut self) -> bool {
        self.partitions().is_some()
    }

    fn load(self: Box<Self>, config: ApplierConfig, state: &mut dyn io::Read) -> Result<(), RestoreError> {
        Applier::new(*self, config).restore(state)
    }

    fn execute(self: Box<Self>, config: ApplierConfig, parts: ExecutionParts) -> io::Result<Box<dyn Execution>> {
        let ExecutionParts { archive, answers, clock, waker, on_panic, recorder } = parts;
        let on_panic = (config.me, on_panic);
        let applier = Applier::new(*self, config);
        Ok(match answers {
            Some(answers) => Box::new(Threaded::spawn(applier, archive, answers, clock, waker, on_panic, recorder)?),
            None => Box::new(Inline::new(applier, archive, clock, waker, on_panic, recorder)),
        })
    }
}
