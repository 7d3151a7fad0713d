//! The type-erased interface through which the commands use a service.

use bytes::Bytes;
use hovercraft_core::NodeId;
use hovercraft_http::Codec;
use hovercraft_runtime::config::ClusterConfig;
use hovercraft_runtime::node::{RunningNode, StartError, StoredState, TrialService};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use simulator::Simulation;

use crate::checked::CheckedLoad;
use crate::workload::{Draw, Workload};

/// A command of the program that serves clients on a TCP port.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrontEnd {
    pub(crate) command: &'static str,
    /// Returns the command line of a client for this port.
    pub(crate) client: fn(u16) -> String,
}

/// Creates the load of `demo` for clients that together keep this many operations in flight.
pub(crate) type NewCheckedLoad = Box<dyn Fn(usize) -> Box<dyn CheckedLoad> + Send + Sync>;

/// Requests to a counter that the service has under some name. `bench failover` counts with them
/// whether a write was lost or executed twice.
#[derive(Clone, Debug)]
pub struct CounterRequests {
    /// The write that adds one. Its reply is the new value.
    pub increment: Bytes,
    /// The read of the value.
    pub read: Bytes,
    /// Decodes a reply to either. `None` if it is no value.
    pub value: fn(&Bytes) -> Option<i128>,
}

/// Starts a node with a new copy of the service.
pub(crate) type Start = Box<dyn Fn(&ClusterConfig, NodeId) -> Result<RunningNode, StartError> + Send + Sync>;

/// Creates a copy of the service with its resources, as the start of a node does.
pub(crate) type NewTrial = Box<dyn Fn(&ClusterConfig) -> Result<TrialService, String> + Send + Sync>;

/// A type-erased [`App`](crate::App).
pub(crate) struct AnyApp {
    pub(crate) name: String,
    pub(crate) about: String,
    pub(crate) suggestion: Option<String>,
    /// Draws a request to suggest.
    pub(crate) sample: Option<Draw>,
    pub(crate) show_request: fn(&[u8]) -> Option<String>,
    pub(crate) workloads: Vec<Box<dyn Workload>>,
    pub(crate) checked: Option<NewCheckedLoad>,
    pub(crate) counter: Option<fn(&str) -> CounterRequests>,
    pub(crate) simulation: Option<Box<dyn Simulation>>,
    pub(crate) configure: fn(&mut ClusterConfig),
    pub(crate) front_end: Option<FrontEnd>,
    pub(crate) start: Start,
    pub(crate) new_trial: NewTrial,
    /// Starts a node that records all writes, if `demo` needs such nodes.
    pub(crate) start_recording: Option<Start>,
    pub(crate) codec: Codec,
}

impl AnyApp {
    /// Returns the first of `apps` with which `node` can start from `state`.
    ///
    /// # Errors
    /// Why the first of them cannot.
    pub(crate) fn first_to_load<'a>(
        apps: impl IntoIterator<Item = &'a Self>,
        config: &ClusterConfig,
        node: NodeId,
        state: &mut StoredState,
    ) -> Result<&'a Self, String> {
        let mut first_error = None;
        for app in apps {
            let mut config = config.clone();
            (app.configure)(&mut config);
            // A service that asks for the keys must not create them.
            config.insecure |= !matches!(config.key_source().peek(), Ok(Some(_)));
            let trial = (app.new_trial)(&config);
            match trial.and_then(|service| state.try_with(&config, node, service).map_err(|error| error.to_string())) {
                Ok(()) => return Ok(app),
                Err(error) => _ = first_error.get_or_insert(format!("service {}: {error}", app.name)),
            }
        }
        Err(first_error.unwrap_or_else(|| "this program has no such service".to_owned()))
    }

    /// Arguments of a command to try with a new cluster.
    pub(crate) fn suggest(&self) -> String {
        let sample = || {
            let (_, request) = self.sample.as_ref()?(&mut SmallRng::seed_from_u64(1), 0);
            let text = (self.show_request)(&request).filter(|text| text.len() < 100 && !text.contains('\''))?;
            let is_word = text.chars().all(char::is_alphanumeric);
            Some(if is_word { format!("call {text}") } else { format!("call '{text}'") })
        };
        self.suggestion.clone().or_else(sample).unwrap_or_else(|| "status".to_owned())
    }
}
