//! The contract between `demo` and a service.

use bytes::Bytes;
use history::History;
use hovercraft_runtime::client::Kind;

use crate::output::Failure;

/// Operations of the clients: kind and body of each request, and the body of its reply.
pub type ClientHistory = History<(Kind, Bytes), Bytes>;

/// Requests of the clients of `demo`, and the check of the replies.
pub trait CheckedLoad: Send + Sync {
    /// Names the kinds of operations, such as "get, set, del".
    fn operations(&self) -> String;

    /// Creates client `id`, from 1.
    fn client(&self, id: u64) -> Box<dyn CheckedClient + '_>;

    /// Decides whether a correct service can have given these replies. `read` sends reads to the
    /// cluster after the load, and returns their history.
    fn judge(
        &self,
        history: ClientHistory,
        read: &mut dyn FnMut(Vec<Bytes>) -> Result<ClientHistory, Failure>,
    ) -> Judgement;
}

/// One client of a [`CheckedLoad`].
pub trait CheckedClient {
    /// Draws the next request.
    fn draw(&mut self) -> (Kind, Bytes);

    /// Called for each reply.
    fn answered(&mut self, _request: &Bytes, _reply: &Bytes) {}
}

/// The verdict on a history.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct Judgement {
    /// Acknowledged writes that were not executed.
    pub lost_acknowledged: i128,
    /// Writes that were executed more than once.
    pub duplicated: i128,
    /// Whether one order of all operations explains every reply.
    pub linearizable: bool,
    /// Set if no violation was found, but the check of some part gave up.
    pub undecided: bool,
    /// The first violation, or else why the check could not decide.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Noun for the writes that are counted above, in the singular, such as "increment".
    pub counted: &'static str,
    /// Number of independent parts of the history, such as keys.
    pub parts: usize,
    /// Name of these parts, in the plural.
    pub parts_name: &'static str,
}

impl Judgement {
    /// Whether no check failed.
    pub fn passed(&self) -> bool {
        self.linearizable && self.lost_acknowledged == 0 && self.duplicated == 0 && self.reason.is_none()
    }
}
