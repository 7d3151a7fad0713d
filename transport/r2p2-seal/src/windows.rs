use std::collections::{HashMap, VecDeque};

use ahash::RandomState;
use r2p2::{Address, mutated, verify};

use crate::key::{GateKey, Purpose};
use crate::packet::{SaltId, Sealed, TrafficKey};
use crate::salt::{CLOCK_TOLERANCE, FORGET_AFTER, Salt, WallTime};
use crate::window::Window;

/// Maximum number of client salts, at about 1.3 KiB each. A key may only add one while it holds
/// fewer than remain free.
pub(crate) const CLIENT_SALTS_MAX: usize = if cfg!(test) { 256 } else { 65_536 };
/// Maximum salts for each other purpose, at 9 KiB each. Separate limits keep clients and
/// aggregators from crowding out members.
const OTHER_SALTS_MAX: usize = 4096;
/// Maximum number of old salts accepted without a proof, which may be replays.
const OLD_SALTS_MAX: usize = 64;
const CLIENT_WINDOW: u64 = 4096;
/// Window length for a node's salt. Large because its packets queue on several sockets, and its
/// replies to all clients share one sequence.
pub(crate) const NODE_WINDOW: u64 = 65_536;

#[derive(Debug)]
pub(crate) struct SaltState {
    pub(crate) gate: GateKey,
    /// `None` at gateways and routers for client requests, which they can't decrypt.
    pub(crate) traffic: Option<TrafficKey>,
    pub(crate) window: Window,
    /// Packet number of the proof, or 0 if none was needed.
    pub(crate) proof_number: u32,
    /// A member's declared source address, once confirmed. Multicast packets from elsewhere are
    /// then refused as copies.
    pub(crate) source: Option<Address>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Quota {
    /// A client, by key number.
    Client(u64),
    Purpose(Purpose),
    Old,
}

#[derive(Debug)]
struct Admission {
    admitted_at: WallTime,
    id: SaltId,
    salt: Salt,
    quota: Quota,
}

#[derive(Debug)]
pub(crate) struct Windows {
    salts: HashMap<SaltId, SaltState, RandomState>,
    by_age: VecDeque<Admission>,
    counts: HashMap<Quota, usize, RandomState>,
    /// Salts up to this time may have been accepted and forgotten, possibly before a restart. Never
    /// decreases, so that setting the clock back can't make a replay look fresh.
    horizon: WallTime,
    skew_seen_at: Option<WallTime>,
    window_max: u64,
}

impl Windows {
    pub(crate) fn new(hasher: RandomState, started: WallTime, window_max: u64) -> Self {
        Self {
            salts: HashMap::with_hasher(hasher.clone()),
            by_age: VecDeque::new(),
            counts: HashMap::with_hasher(hasher),
            horizon: started + CLOCK_TOLERANCE,
            skew_seen_at: None,
            window_max: window_max.clamp(64, NODE_WINDOW).next_power_of_two(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.salts.len()
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, id: &SaltId) -> Option<&mut SaltState> {
        self.salts.get_mut(id)
    }

    /// Whether an unknown salt is safe to accept without a challenge.
    pub(crate) fn is_fresh(&self, now: WallTime, salt: Salt) -> bool {
        salt.time() > self.horizon && salt.is_recent(now)
    }

    /// Whether a FEEDBACK's salt could come from a running node. Its timestamp is ignored if an
    /// announcement has recently revealed clock skew.
    pub(crate) fn is_plausible(&self, now: WallTime, salt: Salt) -> bool {
        now.abs_diff(salt.time()) <= FORGET_AFTER
            || self
                .skew_seen_at
                .is_some_and(|skew_seen_at| now.abs_diff(skew_seen_at) <= FORGET_AFTER)
    }

    /// Marks the packet as seen, along with all earlier ones if `reject_earlier` is set. Returns
    /// `false` if the quota is exhausted.
    pub(crate) fn insert(
        &mut self,
        now: WallTime,
        sealed: &Sealed,
        take_keys: impl FnOnce() -> (GateKey, Option<TrafficKey>),
        reject_earlier: bool,
    ) -> bool {
        let Sealed { seal, name, .. } = sealed;
        if name.purpose == Purpose::Announcement && !seal.salt().is_recent(now) {
            self.skew_seen_at = Some(now);
        }

        let is_client = name.purpose == Purpose::Request;
        let (quota, limit) = if is_client {
            let free = CLIENT_SALTS_MAX.saturating_sub(self.len());
            (Quota::Client(name.number), free)
        } else if reject_earlier || seal.salt().is_recent(now) {
            (Quota::Purpose(name.purpose), OTHER_SALTS_MAX)
        } else {
            (Quota::Old, OLD_SALTS_MAX)
        };
        if self.counts.get(&quota).copied().unwrap_or(0) >= limit {
            return false;
        }
        *self.counts.entry(quota).or_default() += 1;

        let len = if is_client {
            CLIENT_WINDOW
        } else {
            NODE_WINDOW
        };
        let mut window = Window::new(self.window_max.min(len));
        if reject_earlier && !mutated!(NumbersBeforeProofAccepted) {
            window.skip_to(seal.number().into());
        } else {
            window.insert(seal.number().into());
        }

        let (gate, traffic) = take_keys();
        let proof_number = if reject_earlier { seal.number() } else { 0 };
        self.salts.insert(
            seal.salt_id(),
            SaltState {
                gate,
                traffic,
                window,
                proof_number,
                source: None,
            },
        );
        self.by_age.push_back(Admission {
            admitted_at: now,
            id: seal.salt_id(),
            salt: seal.salt(),
            quota,
        });

        verify!(
            self.is_consistent(),
            "each salt has one window, and is counted once"
        );
        true
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "a sum does not depend on the order"
    )]
    fn is_consistent(&self) -> bool {
        [self.by_age.len(), self.counts.values().sum()] == [self.salts.len(); 2]
    }

    #[inline]
    pub(crate) fn forget_expired(&mut self, now: WallTime) {
        while self
            .by_age
            .front()
            .is_some_and(|oldest| now.abs_diff(oldest.admitted_at) > FORGET_AFTER)
        {
            self.forget_oldest();
        }
    }

    #[cold]
    fn forget_oldest(&mut self) {
        let Some(Admission {
            admitted_at: since,
            id,
            salt,
            quota,
        }) = self.by_age.pop_front()
        else {
            return;
        };

        self.salts.remove(&id);
        // Capping the horizon is safe, because salts from the future are only accepted for packets
        // that need no proof.
        self.horizon = self.horizon.max(salt.time().min(since + CLOCK_TOLERANCE));
        match self.counts.get_mut(&quota) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.counts.remove(&quota),
        }

        verify!(
            self.is_consistent(),
            "a forgotten salt is no longer counted"
        );
        verify!(
            salt.is_from_the_future(since) || !self.is_fresh(since, salt),
            "a forgotten salt needs a proof, even if the clock is set back"
        );
    }
}
