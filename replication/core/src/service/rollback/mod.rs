//! Undoes a failed call of a typed service, in all its fields
//! (docs/internals/protocol/rollback.md).
//!
//! Rows, timers and events have undo logs. Plain fields can't have one, and copying them before
//! each write would cost their size. So we keep an older image of them, the *base*, and a *journal*
//! of the calls since. A *rebuild* returns to the base and repeats those calls.
//!
//! Nothing here is replicated: when a node takes a base or rebuilds has no effect on the result.

mod attempt;
mod image;
mod journal;
pub mod marks;

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use super::audit::{self, Mistake};
use super::table::{RowChanges, UndoLog};
use super::version::has_cells;
use super::{Context, Service};
use crate::panics::catch;
pub(super) use attempt::{Attempt, Outcome, Plan, Progress, Stop, Unrestored, identity_of};
pub(super) use image::Image;
pub(super) use journal::Call;
use journal::Journal;
use marks::Marks;

/// A base costs about 130 instructions per byte, so this many journal bytes for each of its bytes
/// keep that at a few hundred per call.
const JOURNAL_BYTES_PER_BYTE: usize = 32;
const JOURNAL_BYTES_MIN: usize = 16 << 10;

/// By how much the journal may exceed the size of the base.
const JOURNAL_EXCESS_MAX: usize = 16 << 20;

/// A rebuild takes as long as the journal's calls did. For slow calls, this limits it to about 25
/// times the cost of a base.
const REPLAY_TIME_PER_BYTE: Duration = Duration::from_micros(1);
const REPLAY_TIME_MIN: Duration = Duration::from_millis(2);

/// How many calls to wait after the state had no usable image, since each try costs its size.
const CALLS_BETWEEN_TRIES: u32 = 1024;

type Panic = Box<dyn Any + Send>;

#[derive(Debug, Default)]
pub(super) struct Rollback {
    /// Known to decode.
    base: Option<Image>,
    journal: Journal,
    /// Leads from the current rows back to those of the base.
    rows: RowChanges,
    journal_bytes_max: usize,
    /// An upper bound on how long the journal's calls took.
    replay_time: Duration,
    calls_until_try: u32,
    /// Whether the service can only change a field after a [mark](marks).
    trusts_marks: bool,
    /// By request variant: how many bytes of large values the method may still save before a
    /// rebuild would have been cheaper, or 0 if it saves nothing.
    saving: Vec<usize>,
    /// Set while the state is half restored, and for good if that fails.
    is_broken: bool,
}

impl Rollback {
    /// Whether the last call, if it panicked, has left no trace.
    pub(super) fn is_intact(&self) -> bool {
        !self.is_broken
    }

    /// Must be called when the state has changed outside of [`run`](Self::run).
    pub(super) fn restart(&mut self) {
        self.discard_base();
        self.calls_until_try = 0;
        self.is_broken = false;
    }

    pub(super) fn record_busy_time(&mut self, duration: Duration) {
        let Some(base) = self.base.as_ref().filter(|_| !self.journal.is_empty()) else {
            return;
        };
        self.replay_time += duration;
        let bytes = u32::try_from(base.cost()).unwrap_or(u32::MAX);
        if self.replay_time > REPLAY_TIME_MIN.max(REPLAY_TIME_PER_BYTE * bytes) {
            // The next call that changes a field takes a base.
            self.journal_bytes_max = 0;
        }
    }

    /// Runs `call` by means of `execute`, and undoes it if it fails or panics.
    ///
    /// After a failed transaction, `execute` may be called again, on the state from before.
    #[inline(always)]
    pub(super) fn run<S: Service>(
        &mut self,
        service: &mut S,
        call: Call<&[u8]>,
        context: &mut Context<'_>,
        mut execute: impl FnMut(&mut S, &mut Context<'_>),
    ) {
        if self.base.is_none() {
            self.take_base(service);
        }

        let room = context.effects().timers.room();
        let undo_log = UndoLog::begin();
        let start = context.progress();
        let variant = match call {
            Call::Write([variant, ..]) => usize::from(*variant),
            _ => usize::MAX,
        };
        Marks::begin(self.saving.get(variant).is_some_and(|bytes| *bytes > 0));
        context.begin_attempt::<S>(call, Plan::FIRST);
        let result = catch_unwind(AssertUnwindSafe(|| execute(service, context)));
        let marks = Marks::end();

        match (result, context.end_attempt()) {
            (Ok(()), Outcome::Done) => {
                let has_changed = marks.has_changed() || !self.trusts_marks;
                let saved = marks.discard();
                if saved > 0 {
                    self.saving[variant] = self.saving[variant].saturating_sub(saved);
                }

                // As long as only rows change, the base is also the current state.
                if has_changed || !self.journal.is_empty() {
                    self.rows.keep(undo_log);
                    let (details, timers) = context.timer_log(start);
                    self.journal.push(call, details, (timers, room));
                    if self.journal.bytes() + self.rows.bytes() > self.journal_bytes_max
                        || self.rows.is_outdated()
                    {
                        self.take_base(service);
                    }
                }
            }
            (Ok(()), Outcome::Failed(audited)) => {
                self.is_broken = true;
                undo_log.undo();
                context.undo_effects(start);
                if !(marks.undo(service) && self.trusts_marks) {
                    self.rebuild(service, context);
                    self.start_saving(variant);
                }
                self.is_broken = false;

                if audited.is_some_and(|before| Ok(*before) != Image::of(service)) {
                    audit::report(Mistake::NotUndone);
                }
            }
            (result, outcome) => {
                _ = marks.discard();
                let ended = conclude(result, outcome);
                self.settle(
                    service,
                    call,
                    context,
                    &mut execute,
                    (undo_log, start, ended),
                );
            }
        }
    }

    /// Handles a panic, or repeats a call in which a transaction has failed.
    #[cold]
    fn settle<S: Service>(
        &mut self,
        service: &mut S,
        call: Call<&[u8]>,
        context: &mut Context<'_>,
        execute: &mut dyn FnMut(&mut S, &mut Context<'_>),
        (mut undo_log, start, mut ended): (UndoLog, Progress, Result<Outcome, Panic>),
    ) {
        let mut plan = Plan::FIRST;
        loop {
            let next = match &ended {
                Ok(Outcome::NeedsImages) => Some(Plan::WITH_IMAGES),
                Ok(Outcome::Unrestored(last))
                    if cfg!(panic = "unwind")
                        && plan.stops_at == 0
                        && last.identity == identity_of(service)
                        && last.progress == context.progress()
                        && Image::of(service).is_ok_and(|now| now == last.state) =>
                {
                    Some(Plan {
                        stops_at: last.transaction,
                        ..plan
                    })
                }
                Ok(Outcome::Done | Outcome::Unrestored(_)) => {
                    // Repeating this call would take the same detours, so the journal can't have
                    // it.
                    drop(undo_log);
                    self.discard_base();
                    return;
                }
                Ok(Outcome::Failed(_)) | Err(_) => None,
            };

            self.is_broken = true;
            undo_log.undo();
            context.undo_effects(start);
            audit::retract(&Mistake::NotUndone);
            self.rebuild(service, context);
            self.is_broken = false;

            plan = match (next, ended) {
                (Some(next), _) => next,
                (None, Ok(_)) => return,
                (None, Err(panic)) => resume_unwind(panic),
            };
            undo_log = UndoLog::begin();
            context.repeat_call(start);
            context.begin_attempt::<S>(call, plan);
            let result = catch_unwind(AssertUnwindSafe(|| execute(service, context)));
            let outcome = context.end_attempt();
            ended = conclude(result, outcome);
        }
    }

    /// Returns the plain fields to where they were before the current call, whose rows must have
    /// been undone. Panics if that is impossible.
    #[cold]
    fn rebuild<S: Service>(&mut self, service: &mut S, context: &mut Context<'_>) {
        context.count_rebuild();
        let Some(base) = &self.base else {
            panic!(
                "a failed call cannot be rolled back, because the state cannot be encoded and read \
                 back. A service must store only values that their own `Deserialize` accepts"
            );
        };

        self.rows.undo();
        *service = base
            .decode()
            .unwrap_or_else(|why| panic!("a failed call cannot be rolled back: {why}"));
        if self.journal.is_empty() {
            return;
        }

        let undo_log = UndoLog::begin();
        self.journal.replay(|call, context| {
            context.begin_attempt::<S>(call, Plan::FIRST);
            call.execute(service, context);
        });
        self.rows.keep(undo_log);
        // Otherwise the next failure would repeat the same calls again.
        self.take_base(service);
    }

    fn start_saving(&mut self, variant: usize) {
        if self.saving.len() <= variant {
            self.saving.resize(variant + 1, 0);
        }
        self.saving[variant] = 1 + self.base.as_ref().map_or(0, Image::cost);
    }

    /// Replaces the base with the current state, unless that wouldn't decode.
    #[inline(never)]
    fn take_base<S: Service>(&mut self, service: &S) {
        let image = match self.calls_until_try.checked_sub(1) {
            Some(calls) => {
                self.calls_until_try = calls;
                None
            }
            None => self.usable_image(service),
        };

        let Some(image) = image else {
            // The old base remains valid, and the value that doesn't decode may soon be gone.
            let excess = self.journal.bytes() + self.rows.bytes();
            if self.rows.is_outdated() || excess > self.journal_bytes_max + JOURNAL_EXCESS_MAX {
                self.discard_base();
            }
            return;
        };

        self.discard_base();
        self.rows.watch(image.tables());
        self.trusts_marks = S::IS_MARKED && !has_cells::<S>();
        self.journal_bytes_max = (JOURNAL_BYTES_PER_BYTE * image.cost())
            .clamp(JOURNAL_BYTES_MIN, image.cost() + JOURNAL_EXCESS_MAX);
        self.base = Some(image);
    }

    fn usable_image<S: Service>(&mut self, service: &S) -> Option<Image> {
        let checked = catch(|| {
            let image = Image::of(service)?;
            if self.base.as_ref() != Some(&image) {
                image.decode::<S>()?;
            }
            Ok::<_, String>(image)
        });
        let image = checked.ok().and_then(Result::ok);
        if image.is_none() {
            self.calls_until_try = CALLS_BETWEEN_TRIES;
        }
        image
    }

    fn discard_base(&mut self) {
        self.base = None;
        self.journal.clear(2 * JOURNAL_BYTES_MIN);
        self.rows.clear();
        self.replay_time = Duration::ZERO;
    }
}

fn conclude(result: Result<(), Panic>, outcome: Outcome) -> Result<Outcome, Panic> {
    match (result, outcome) {
        (_, Outcome::NeedsImages) => Ok(Outcome::NeedsImages),
        (Err(panic), _) if panic.is::<Stop>() => Ok(Outcome::Done),
        (result, outcome) => result.map(|()| outcome),
    }
}
