use bytes::Bytes;
use history::History;
use hovercraft_runtime::client::Class;

use crate::output::Failure;

/// The clients' operations, as each request's class and body, and its reply.
pub type ClientHistory = History<(Class, Bytes), Bytes>;

/// A workload that generates requests and verifies the service's replies.
pub trait CheckedLoad: Send + Sync {
    /// Lists the kinds of operations, such as "get, set, del".
    fn operations(&self) -> String;

    /// Creates the request generator for client `id`. Ids start at 1.
    fn client(&self, id: u64) -> Box<dyn CheckedClient + '_>;

    /// Decides whether a correct service could have produced `history`. `read` sends further reads
    /// to the now idle cluster and returns their history.
    fn judge(
        &self,
        history: ClientHistory,
        read: &mut dyn FnMut(Vec<Bytes>) -> Result<ClientHistory, Failure>,
    ) -> Judgement;
}

/// One client's side of a [`CheckedLoad`].
pub trait CheckedClient {
    /// Generates the next request.
    fn next_request(&mut self) -> (Class, Bytes);

    /// Called for each reply that this client receives.
    fn on_reply(&mut self, _request: &Bytes, _reply: &Bytes) {}
}

/// The verdict on a history.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct Judgement {
    /// Acknowledged writes that weren't executed.
    pub lost_acknowledged: i128,
    /// Writes that were executed more than once.
    pub duplicated: i128,
    /// Whether one order of all operations explains every reply.
    pub linearizable: bool,
    /// Whether the check found no violation but couldn't finish part of the history.
    pub undecided: bool,
    /// The first violation, or why the check was inconclusive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// What the counted writes are called, in the singular, such as "increment".
    pub counted: &'static str,
    /// Number of independent parts of the history, such as keys.
    pub parts: usize,
    /// What the parts are called, in the plural, such as "keys".
    pub parts_name: &'static str,
}

impl Judgement {
    /// Whether every check passed conclusively.
    pub fn passed(&self) -> bool {
        self.linearizable
            && self.lost_acknowledged == 0
            && self.duplicated == 0
            && self.reason.is_none()
    }
}
