//! Decides in log order which work enters the window, and what it claims there.

use std::time::Duration;

use r2p2::wire::{Session, SessionTerms};
use r2p2::{Address, Instant};

use super::slot::{Claim, Request, Slot, State};
use super::{Lender, Scheduler, Ticket, VIEW_AGE_MAX, VIEW_ENTRIES_MAX, WINDOW_MAX};
use crate::applier::failure::catch;
use crate::applier::{Committed, Work};
use crate::entry::EntryKind;
use crate::id::LogIndex;
use crate::service::{Class, ClientId, Partitions};
use crate::session::SessionTable;
use crate::upkeep::Upkeep;

/// Number of upcoming pieces of work that the scheduler searches for an independent request.
const SIGHT: usize = 8;

/// The next step for the oldest work that a driver has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// Execute it as without workers.
    Now,
    /// Pass it to [`Applier::schedule`](crate::applier::Applier::schedule).
    Schedule(Plan),
    /// Ask again after a step, or after a job is complete.
    Wait,
}

/// The partitions and the time that a piece of work needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    claim: Claim,
    cost: Duration,
}

impl Scheduler {
    /// Whether this work is too short for a worker, and nothing is in flight.
    #[inline]
    pub(in crate::applier) fn is_bypassed(&self, service: &dyn Partitions, work: &Work) -> bool {
        let is_short = |request: Request<'_>| cost(service, request.body) < self.cost_min;
        self.is_idle() && Request::of(work, self.me).is_none_or(is_short)
    }

    pub(in crate::applier) fn route(
        &mut self,
        lender: &mut Lender<'_>,
        work: &Work,
        upcoming: &mut dyn Iterator<Item = &Work>,
    ) -> Route {
        if matches!(work, Work::AnswerAt(..)) {
            return Route::Now;
        }
        if self.outlives_view(work) {
            lender.counters.waits_for_old_views += u64::from(!std::mem::replace(&mut self.is_held_up, true));
            return Route::Wait;
        }
        if self.window.len() >= WINDOW_MAX {
            lender.counters.waits_for_full_window += u64::from(!std::mem::replace(&mut self.is_held_up, true));
            return Route::Wait;
        }
        self.is_held_up = false;
        if !self.window.is_empty() {
            let plan = if self.is_draining { None } else { self.plan(lender, work) };
            return plan.map_or(Route::Wait, Route::Schedule);
        }
        self.last = (lender.applied, lender.sessions.time());
        (self.expiry_of_new, self.is_draining) = (Instant::FAR_FUTURE, false);
        match self.plan(lender, work) {
            Some(plan) if self.pays(lender.service, plan, upcoming) => Route::Schedule(plan),
            _ => Route::Now,
        }
    }

    pub(in crate::applier) fn push(
        &mut self,
        sessions: &SessionTable,
        (work, Plan { claim, cost }): (Work, Plan),
        answer_at: (LogIndex, Address),
    ) -> Ticket {
        let may_overtake = Request::of(&work, self.me)
            .is_some_and(|request| request.head.session.is_none_or(|session| self.leaves_alone(session)));
        if let Work::Apply(Committed { index, entry, body, .. }) = &work {
            self.last = (*index, self.last.1.max(entry.time));
            match (entry.kind, entry.request.session) {
                (EntryKind::Request, Some(session)) => self.fences.push(*index, session),
                (EntryKind::SessionOpen, nonce) => {
                    let own = Some(SessionTerms::of(nonce).expiry).filter(|own| !own.is_zero());
                    let expiry = sessions.limits().session_expiry.min(own.unwrap_or(Duration::MAX));
                    self.expiry_of_new = self.expiry_of_new.min(self.last.1 + expiry);
                }
                (EntryKind::Upkeep, _) => {
                    let updates = Upkeep::parse(body).into_iter().flat_map(|upkeep| upkeep.updates);
                    // The end of a session excludes every seq.
                    for update in updates.filter(|update| update.end.is_some()) {
                        self.fences
                            .push(*index, Session { client: update.client, seq: u64::MAX, first_unacked: u64::MAX });
                    }
                }
                _ => {}
            }
        }
        let state = if may_overtake { State::Waiting } else { State::InOrder };
        self.window.push_back(Slot { work, state, answer_at, at: self.last, claim, cost });
        self.first + self.window.len() as u64 - 1
    }

    /// Whether no entry in the window can make the session refuse this request.
    fn leaves_alone(&self, request: Session) -> bool {
        !self.fences.exclude(request) || mutated!(CopiesOvertake)
    }

    fn outlives_view(&self, work: &Work) -> bool {
        let (Some((_, (index, time))), Work::Apply(next)) = (self.views.iter().min(), work) else { return false };
        next.index > index + VIEW_ENTRIES_MAX || next.entry.time > *time + VIEW_AGE_MAX
    }

    /// Returns `None` for a barrier: work that needs the whole state, or changes how later work is
    /// executed.
    fn plan(&self, lender: &mut Lender<'_>, work: &Work) -> Option<Plan> {
        if lender.is_halted {
            return None;
        }
        let committed = match work {
            Work::Apply(committed) => committed,
            Work::Query { .. } => return self.plan_request(lender.service, work),
            Work::Answer { .. } | Work::Repeat { .. } => return Some(Plan::default()),
            Work::Checkpoint if mutated!(CheckpointOvertaken) => return Some(Plan::default()),
            _ => return None,
        };
        let expiry = lender.sessions.next_expiry().unwrap_or(Instant::FAR_FUTURE).min(self.expiry_of_new);
        let may_expire = self.last.1.max(committed.entry.time) >= expiry && !mutated!(ExpiryOvertaken);
        if may_expire || lender.skip == committed.index {
            return None;
        }
        let mut plan = Plan::default();
        let mut call_back = |client, end| {
            let set = catch(|| lender.service.of_session(ClientId(client), end)).ok()?;
            if !mutated!(CallbacksOvertaken) {
                plan.claim.add(Claim::new(Class::Write, set));
            }
            Some(())
        };
        match committed.entry.kind {
            EntryKind::Request => return self.plan_request(lender.service, work),
            EntryKind::TermStart => {}
            EntryKind::Membership | EntryKind::Settings => return None,
            // The new session might evict any other.
            EntryKind::SessionOpen
                if lender.sessions.len() + self.window.len() >= lender.sessions.limits().sessions_max =>
            {
                return None;
            }
            EntryKind::SessionOpen => call_back(committed.index, None)?,
            EntryKind::Upkeep => {
                let upkeep = Upkeep::parse(&committed.body).filter(|upkeep| upkeep.clock.is_none())?;
                for update in upkeep.updates.iter().filter(|update| update.end.is_some()) {
                    call_back(update.client, update.end)?;
                }
            }
        }
        Some(plan)
    }

    fn plan_request(&self, service: &dyn Partitions, work: &Work) -> Option<Plan> {
        let Some(request) = Request::of(work, self.me) else { return Some(Plan::default()) };
        // A panic occurs again when the request is executed, as on a replica without workers.
        let set = catch(|| service.of_request(request.body)).ok()??;
        Some(Plan { claim: Claim::new(request.class, set), cost: cost(service, request.body) })
    }

    /// Whether a request should open the window: it is long, or another one can run beside it.
    fn pays(&mut self, service: &dyn Partitions, plan: Plan, upcoming: &mut dyn Iterator<Item = &Work>) -> bool {
        if plan.cost >= super::LONG || plan.cost < self.cost_min {
            return plan.cost >= self.cost_min;
        }
        if self.known_dependent > 0 {
            self.known_dependent -= 1;
            return false;
        }
        let mut dependent = 0;
        let plans = upcoming.take(SIGHT).map_while(|work| self.plan_request(service, work));
        for other in plans.filter(|other| other.cost >= self.cost_min) {
            if !other.claim.conflicts_with(plan.claim) {
                return true;
            }
            dependent += 1;
        }
        self.known_dependent = dependent;
        false
    }
}

#[inline]
fn cost(service: &dyn Partitions, request: &[u8]) -> Duration {
    catch(|| service.cost(request)).unwrap_or_default()
}
