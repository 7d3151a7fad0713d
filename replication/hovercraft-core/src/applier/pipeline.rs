//! Requests in flight: a service may begin requests before their turn (protocol.md §5.7).
//!
//! The applier only looks ahead, and changes no replicated state for that. Admission, cached
//! replies, messages and the applied index follow entry by entry, as for any other service. So they
//! do not depend on how many entries a replica has seen at once.
//!
//! A request that has begun cannot be taken back. The applier therefore stops at the first entry
//! that it might refuse, or before which it has to call the service for another reason.

use r2p2::wire::Session;

use super::failure::catch;
use super::{Applier, Committed, Work};
use crate::entry::EntryKind;
use crate::service::Class;
use crate::session::excludes;

impl Applier {
    /// Lets the service [begin](crate::StateMachine::begin) the requests at the front of `upcoming`,
    /// unless earlier ones are still in flight. The caller then passes exactly this work to
    /// [`handle`](Self::handle), in order.
    ///
    /// The call is optional, and costs nothing for a service without a pipeline.
    #[inline]
    pub fn look_ahead<'a>(&mut self, upcoming: impl IntoIterator<Item = &'a Work>) {
        if self.in_flight_max == 0 || self.begun > self.applied || self.broken {
            return;
        }
        let due = self.agenda().due;
        let mut time = self.sessions.time();
        let mut earlier: Vec<Session> = Vec::new();
        for work in upcoming.into_iter().take(self.in_flight_max) {
            let &Work::Apply(Committed { index, ref entry, ref body, replayed }) = work else { return };
            time = time.max(entry.time);
            if entry.kind != EntryKind::Request || self.skip == index || time >= due {
                return;
            }
            if let Some(session) = entry.request.session {
                let is_excluded = earlier.iter().any(|other| excludes(other, &session)) && !mutated!(CopiesBegun);
                if is_excluded || !self.sessions.would_admit(session, entry.request.key) {
                    return;
                }
                earlier.push(session);
            }
            if !entry.read_only || (entry.replier == self.me && !replayed) {
                let class = if entry.read_only { Class::Read } else { Class::Write };
                let context = self.context(index, time, self.sessions.caller(&entry.request));
                if !catch(|| self.service.begin(&context, class, body)).unwrap_or(false) {
                    return;
                }
            }
            self.begun = index;
        }
    }
}
