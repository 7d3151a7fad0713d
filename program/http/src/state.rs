//! State that all connections share.

use bytes::Bytes;
use hovercraft_runtime::client::{AsyncClient, ClientOptions};
use tokio::sync::watch;

use crate::api::Api;

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) api: Api,
    /// Client of all calls.
    pub(crate) client: AsyncClient<Bytes>,
    /// Options for the clients of event streams.
    pub(crate) options: ClientOptions,
    /// Changes when the server stops. Streams of events then end.
    pub(crate) stopping: watch::Sender<bool>,
}
