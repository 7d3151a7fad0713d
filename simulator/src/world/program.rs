use std::fmt;
use std::sync::Arc;

use hovercraft_core::applier::{Applier, ApplierConfig};
use hovercraft_core::service::{Machine, Versions};
use hovercraft_core::{Class, Format, NodeId, StateMachine};

use crate::probe::Probe;

/// The service name in every simulated cluster.
pub const SERVICE_NAME: &str = "service";

/// One build of a service; see [`World::with_builds`](crate::World::with_builds).
pub struct Program {
    make: Box<dyn Fn(u16) -> Box<dyn Machine>>,
    versions: Arc<Versions>,
    classify: fn(u32, &[u8]) -> Class,
    probe: Probe,
}

impl Program {
    /// Creates a build whose initial state comes from `make`.
    ///
    /// # Panics
    /// If the encoding doesn't support one of the service's types.
    pub fn new<M: StateMachine>(make: impl Fn() -> M + 'static) -> Self {
        Self::by_node(move |_| make())
    }

    /// Like [`Program::new`], but `make` receives the node id, or 0 for an instance outside any
    /// node.
    pub fn by_node<M: StateMachine>(make: impl Fn(u16) -> M + 'static) -> Self {
        let sample: Box<dyn Machine> = make(0).into();
        let versions = sample
            .versions(SERVICE_NAME)
            .and_then(Versions::into_flawless)
            .unwrap_or_else(|error| panic!("{error}"));
        Self::from_parts(
            Box::new(move |id| make(id).into()),
            Arc::new(versions),
            sample.classifier(),
            Probe::NONE,
        )
    }

    pub(crate) fn from_parts(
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

    /// Acts as a build of the previous release, which supports only format 1.
    #[must_use]
    pub fn of_previous_release(self) -> Self {
        Self {
            versions: Arc::new(self.versions.with_format(Format::FIRST)),
            ..self
        }
    }

    /// The service versions that this build can execute.
    pub fn versions(&self) -> &Arc<Versions> {
        &self.versions
    }

    pub(super) fn make(&self, id: u16) -> Box<dyn Machine> {
        (self.make)(id)
    }

    pub(crate) fn offline_applier(&self, me: NodeId) -> Applier {
        let mut config = ApplierConfig {
            format: self.versions.own().format(),
            ..ApplierConfig::new(me)
        };
        config.settings.service = Arc::new(self.versions.own().with_version(0));
        Applier::new(self.make(0), config)
    }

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
