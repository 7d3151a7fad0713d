//! The contract between `demo` and a service.

use bytes::Bytes;
use history::History;
use hovercraft_runtime::client::Class;

use crate::output::Failure;

/// Operations of the clients: class and body of each request, and the body of its reply.
pub type ClientHistory = History<(Class, Bytes), Bytes>;

/// A workload for the `demo` command: it generates the clients' requests, and checks that the
/// service's replies are correct.
pub trait CheckedLoad: Send + Sync {
    /// Names the kinds of operations, such as "get, set, del".
    fn operations(&self) -> String;

    /// Creates the request generator for client `id`. Ids start at 1.
    fn client(&self, id: u64) -> Box<dyn CheckedClient + '_>;

    /// Decides whether a correct service could have given the replies that the clients have
    /// recorded in `history`. `read` sends further reads to the cluster after the load has ended,
    /// and returns their history.
    fn judge(
        &self,
        history: ClientHistory,
        read: &mut dyn FnMut(Vec<Bytes>) -> Result<ClientHistory, Failure>,
    ) -> Judgement;
}

/// One client of a [`CheckedLoad`], a test workload whose replies are checked for correctness. It
/// generates requests and observes their replies.
pub trait CheckedClient {
    /// Draws the next request.
    fn draw(&mut self) -> (Class, Bytes);

    /// Called with each reply that this client receives, and the request that it answers.
    fn answered(&mut self, _request: &Bytes, _reply: &Bytes) {}
}

/// The verdict on a history.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct Judgement {
    /// Number of acknowledged writes that were not executed.
    pub lost_acknowledged: i128,
    /// Number of writes that were executed more than once.
    pub duplicated: i128,
    /// Whether one order of all operations explains every reply.
    pub linearizable: bool,
    /// Whether the consistency check is inconclusive: it found no violation, but gave up on some
    /// part of the history of operations.
    pub undecided: bool,
    /// The first violation, or else why the check could not decide.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Singular noun for the writes that `lost_acknowledged` and `duplicated` count, such as
    /// "increment".
    pub counted: &'static str,
    /// Number of independent parts of the history, such as keys.
    pub parts: usize,
    /// Plural noun for the independent parts of the history that `parts` counts, such as "keys".
    pub parts_name: &'static str,
}

impl Judgement {
    /// Whether the history is linearizable, without lost or duplicated writes, and `reason` reports
    /// neither a violation nor an inconclusive check.
    pub fn passed(&self) -> bool {
        self.linearizable
            && self.lost_acknowledged == 0
            && self.duplicated == 0
            && self.reason.is_none()
    }
}
