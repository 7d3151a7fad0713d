//! A program that simulated hosts can run.

use std::fmt;
use std::sync::Arc;

use hovercraft_core::applier::{Applier, ApplierConfig};
use hovercraft_core::service::{Machine, Versions};
use hovercraft_core::{Class, NodeId, StateMachine};

use crate::probe::Probe;

/// Name of the service in every simulated cluster.
pub const SERVICE_NAME: &str = "service";

/// One build of a service. A world has one program or several; see
/// [`World::with_programs`](crate::World::with_programs).
pub struct Program {
    make: Box<dyn Fn(u16) -> Box<dyn Machine>>,
    versions: Arc<Versions>,
    classify: fn(u32, &[u8]) -> Class,
    probe: Probe,
}

impl Program {
    /// Creates a program whose nodes begin with the state that `make` returns.
    ///
    /// # Panics
    /// If the encoding cannot carry a type of the service.
    pub fn new<M: StateMachine>(make: impl Fn() -> M + 'static) -> Self {
        Self::by_node(move |_| make())
    }

    /// Creates a program like [`Program::new`]. `make` gets the id of the node that starts, or 0
    /// for a copy of the service that is not a node.
    ///
    /// # Panics
    /// If the encoding cannot carry a type of the service.
    pub fn by_node<M: StateMachine>(make: impl Fn(u16) -> M + 'static) -> Self {
        let sample: Box<dyn Machine> = make(0).into();
        let versions = sample
            .versions(SERVICE_NAME)
            .unwrap_or_else(|error| panic!("{error}"));
        Self::erased(
            Box::new(move |id| make(id).into()),
            Arc::new(versions),
            sample.classifier(),
            Probe::NONE,
        )
    }

    /// Creates a program from the parts of a service whose type is erased.
    pub(crate) fn erased(
        make: Box<dyn Fn(u16) -> Box<dyn Machine>>,
        versions: Arc<Versions>,
        classify: fn(u32, &[u8]) -> Class,
        probe: Probe,
    ) -> Self {
        Self {
            make,
            versions,
            classify,
            probe,
        }
    }

    /// Makes this a program of a made-up later release, which supports the next format version. Its
    /// encodings are those of the present format, so it tests only how a cluster agrees on the
    /// change.
    #[must_use]
    pub fn with_next_format(self) -> Self {
        Self {
            versions: Arc::new(
                self.versions
                    .with_format(self.versions.own().format().next()),
            ),
            ..self
        }
    }

    /// Returns the versions of the service that the program can execute.
    pub fn versions(&self) -> &Arc<Versions> {
        &self.versions
    }

    /// Creates the initial state for the node with this id.
    pub(super) fn make(&self, id: u16) -> Box<dyn Machine> {
        (self.make)(id)
    }

    /// Creates an applier that belongs to no node, into which a command can load a backup.
    pub(crate) fn offline_applier(&self, me: NodeId) -> Applier {
        let mut config = ApplierConfig {
            format: self.versions.own().format(),
            ..ApplierConfig::new(me)
        };
        config.settings.service = Arc::new(self.versions.own().with_version(0));
        Applier::new(self.make(0), config)
    }

    /// Returns the function that classifies a request as a read or a write, given the service
    /// version in force and the request's body.
    pub(super) fn classifier(&self) -> fn(u32, &[u8]) -> Class {
        self.classify
    }

    pub(super) fn probe(&self) -> Probe {
        self.probe
    }
}

impl fmt::Debug for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Program")
            .field("version", &self.versions.version())
            .finish_non_exhaustive()
    }
}
