//! The salts that a receiver has accepted, with the numbers seen under each.

use std::collections::{HashMap, VecDeque};

use ahash::RandomState;
use r2p2::{Address, mutated, verify};

use crate::key::{GateKey, Purpose};
use crate::packet::{SaltId, Sealed, Traffic};
use crate::salt::{CLOCK_TOLERANCE, FORGET_AFTER, Salt, WallTime};
use crate::window::Window;

/// Maximum number of salts of requests. Each takes about 1.3 KiB. A key gets at most as many as are
/// free.
pub(crate) const CLIENT_SALTS_MAX: usize = if cfg!(test) { 256 } else { 65_536 };
/// Maximum number of salts of each other purpose. Each takes 9 KiB. The limits are separate, so
/// that neither clients nor an aggregator can keep members out.
const OTHER_SALTS_MAX: usize = 4096;
/// Maximum number of old salts of packets that need no proof. They may be recorded ones.
const OLD_SALTS_MAX: usize = 64;
/// Numbers remembered for each salt of a client.
const CLIENT_WINDOW: u64 = 4096;
/// Numbers remembered for each salt of a node. Its packets arrive on several sockets, and those of
/// one socket may wait in the receive buffer. A node counts its replies to all clients together.
pub(crate) const NODE_WINDOW: u64 = 65_536;

/// A salt that was accepted.
#[derive(Debug)]
pub(crate) struct Known {
    pub(crate) gate: GateKey,
    /// `None` in a gateway or router, which cannot open requests.
    pub(crate) traffic: Option<Traffic>,
    pub(crate) window: Window,
    /// Number of the proof, if the salt needed one; else 0.
    pub(crate) proved_at: u32,
    /// The address that a member has stated as its source, once a packet has come from there.
    pub(crate) source: Option<Address>,
}

/// Purpose of a key, and its number if it seals requests. `None` for old salts without a proof.
type Owner = Option<(Purpose, u32)>;

/// All accepted salts.
#[derive(Debug)]
pub(crate) struct Windows {
    known: HashMap<SaltId, Known, RandomState>,
    /// The same salts in the order of their acceptance, with its time.
    by_age: VecDeque<(WallTime, SaltId, Salt, Owner)>,
    counts: HashMap<Owner, usize, RandomState>,
    /// Packets under salts up to this time may have been accepted and forgotten, perhaps by an
    /// earlier process. It never decreases, so a clock that is set back makes no recorded packet
    /// new.
    horizon: WallTime,
    /// When a node has last proved an announcement whose salt shows a wrong clock.
    wrong_clock_at: Option<WallTime>,
    /// Limit on the length of each window.
    window_max: u64,
}

impl Windows {
    pub(crate) fn new(hash: RandomState, started: WallTime, window_max: u64) -> Self {
        Self {
            known: HashMap::with_hasher(hash.clone()),
            by_age: VecDeque::new(),
            counts: HashMap::with_hasher(hash),
            horizon: started + CLOCK_TOLERANCE,
            wrong_clock_at: None,
            window_max: window_max.clamp(64, NODE_WINDOW).next_power_of_two(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.known.len()
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, id: &SaltId) -> Option<&mut Known> {
        self.known.get_mut(id)
    }

    /// Whether no packet under an unknown salt can have been accepted before, or be an old one.
    pub(crate) fn is_fresh(&self, now: WallTime, salt: Salt) -> bool {
        salt.time() > self.horizon && salt.is_young(now)
    }

    /// Whether a running node can be sealing FEEDBACK under this salt.
    ///
    /// An announcement shows a wrong clock only when it has an unknown salt. After a step of either
    /// clock, the known salt may last for as long as this protector remembers it. So FEEDBACK may
    /// be that old, or that far ahead.
    pub(crate) fn is_plausible(&self, now: WallTime, salt: Salt) -> bool {
        now.abs_diff(salt.time()) <= FORGET_AFTER
            || self.wrong_clock_at.is_some_and(|at| now.abs_diff(at) <= FORGET_AFTER)
    }

    /// Adds the salt of a packet. With `all_before`, earlier numbers count as seen too. Returns
    /// `false` if there is no room.
    pub(crate) fn insert(
        &mut self,
        now: WallTime,
        sealed: &Sealed,
        keys: impl FnOnce() -> (GateKey, Option<Traffic>),
        all_before: bool,
    ) -> bool {
        let Sealed { seal, name, .. } = sealed;
        if name.purpose == Purpose::Announcement && !seal.salt().is_young(now) {
            self.wrong_clock_at = Some(now);
        }
        let is_client = name.purpose == Purpose::Request;
        let (owner, limit) = if is_client {
            (Some((name.purpose, name.number())), CLIENT_SALTS_MAX.saturating_sub(self.len()))
        } else if all_before || seal.salt().is_young(now) {
            (Some((name.purpose, 0)), OTHER_SALTS_MAX)
        } else {
            (None, OLD_SALTS_MAX)
        };
        if self.counts.get(&owner).copied().unwrap_or(0) >= limit {
            return false;
        }
        *self.counts.entry(owner).or_default() += 1;
        let mut window = Window::new(self.window_max.min(if is_client { CLIENT_WINDOW } else { NODE_WINDOW }));
        if all_before && !mutated!(NumbersBeforeProofAccepted) {
            window.skip_to(seal.number().into());
        } else {
            window.insert(seal.number().into());
        }
        let (gate, traffic) = keys();
        let proved_at = if all_before { seal.number() } else { 0 };
        self.known.insert(seal.salt_id(), Known { gate, traffic, window, proved_at, source: None });
        self.by_age.push_back((now, seal.salt_id(), seal.salt(), owner));
        verify!(self.is_consistent(), "each salt has one window, and is counted once");
        true
    }

    #[expect(clippy::disallowed_methods, reason = "a sum does not depend on the order")]
    fn is_consistent(&self) -> bool {
        [self.by_age.len(), self.counts.values().sum()] == [self.known.len(); 2]
    }

    /// Removes the salts that their senders have replaced by now.
    #[inline]
    pub(crate) fn forget(&mut self, now: WallTime) {
        while let Some(&(since, id, salt, owner)) = self.by_age.front()
            && now.abs_diff(since) > FORGET_AFTER
        {
            self.by_age.pop_front();
            self.known.remove(&id);
            // Only packets that need no proof can have had a later time.
            self.horizon = self.horizon.max(salt.time().min(since + CLOCK_TOLERANCE));
            match self.counts.get_mut(&owner) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = self.counts.remove(&owner),
            }
            verify!(self.is_consistent(), "a forgotten salt is no longer counted");
            verify!(
                salt.is_from_the_future(since) || !self.is_fresh(since, salt),
                "a forgotten salt needs a proof, also if the clock is set back"
            );
        }
    }
}
