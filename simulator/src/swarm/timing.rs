//! Time limits. See docs/internals/simulation.md#time-limits.

use std::time::Duration;

use r2p2::Instant;

use crate::World;

/// How long the cluster should need after the last fault to recover and answer all clients.
pub const HEAL_BOUND: Duration = Duration::from_secs(20);

/// A wait has stalled if it makes no progress for this long, without new faults. That's twice the
/// protocol's longest wait, in which a gateway refuses a node's FEEDBACK for 30 s.
pub const STALL_LIMIT: Duration = Duration::from_secs(60);

/// Maximum interval between polls of the cluster and its clients.
pub const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Times a wait, and tells what is merely late from what has stalled.
#[derive(Clone, Copy, Debug)]
pub struct StallTimer {
    start: Instant,
    last_progress: Instant,
    bound: Duration,
}

impl StallTimer {
    /// Starts a wait that should end within `bound`, and must end within [`STALL_LIMIT`].
    pub fn start(world: &World, bound: Duration) -> Self {
        Self {
            start: world.now(),
            last_progress: world.now(),
            bound,
        }
    }

    /// Restarts the [`STALL_LIMIT`], but not the bound. The caller must only have a finite number
    /// of such steps, or the wait may never end.
    pub fn record_progress(&mut self, world: &World) {
        self.last_progress = world.now();
    }

    /// Checks a wait that isn't over, because of `what`. Past the bound, this records the miss and
    /// lets the wait continue.
    ///
    /// # Errors
    /// Describes the stall once [`STALL_LIMIT`] has passed, or a violation has stopped the world.
    pub fn check(self, world: &mut World, what: &str) -> Result<(), String> {
        let now = world.now();
        if now >= self.last_progress + STALL_LIMIT || world.observer().violation().is_some() {
            return Err(format!("after {STALL_LIMIT:?}, {what}"));
        }
        if self.bound.is_zero() {
            world.miss_bound(what.to_owned());
        } else if now >= self.start + self.bound {
            world.miss_bound(format!("after {:?}, {what}", self.bound));
        }
        Ok(())
    }

    /// Runs `world` until `unfinished` has nothing left to describe.
    ///
    /// # Errors
    /// As for [`check`](Self::check).
    pub fn wait(
        self,
        world: &mut World,
        unfinished: impl Fn(&World) -> Option<String>,
    ) -> Result<(), String> {
        for end in [self.start + self.bound, self.last_progress + STALL_LIMIT] {
            let remaining = end.since(world.now());
            world.run_until(remaining, |world| unfinished(world).is_none());
            match unfinished(world) {
                Some(what) => self.check(world, &what)?,
                None => break,
            }
        }
        Ok(())
    }
}
