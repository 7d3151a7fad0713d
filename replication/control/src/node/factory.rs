use std::fmt;
use std::sync::Arc;

use hovercraft_config::ClusterConfig;
use hovercraft_core::service::{IntoStateMachine, Machine};

type Create = dyn Fn(&ClusterConfig) -> Result<Box<dyn Machine>, String> + Send + Sync;

/// Creates a service in its initial state each time a node starts.
#[derive(Clone)]
pub struct ServiceFactory(Arc<Create>);

impl ServiceFactory {
    /// Wraps a function that returns the initial state.
    pub fn new<Kind, S: IntoStateMachine<Kind>>(
        new: impl Fn() -> S + Send + Sync + 'static,
    ) -> Self {
        Self::fallible(move |_| Ok(new()))
    }

    /// Wraps a function that also acquires the service's resources, and may fail.
    pub fn fallible<Kind, S: IntoStateMachine<Kind>>(
        create: impl Fn(&ClusterConfig) -> Result<S, String> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(move |config| {
            Ok(create(config)?.into_state_machine().into())
        }))
    }

    pub(super) fn create(&self, config: &ClusterConfig) -> Result<Box<dyn Machine>, String> {
        (self.0)(config)
    }
}

impl fmt::Debug for ServiceFactory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceFactory").finish_non_exhaustive()
    }
}
