//! The salts that a receiver has accepted, each with its anti-replay window. A salt identifies one
//! sequence of packets from one sending thread.

use std::collections::{HashMap, VecDeque};

use ahash::RandomState;
use r2p2::{Address, mutated, verify};

use crate::key::{GateKey, Purpose};
use crate::packet::{SaltId, Sealed, Traffic};
use crate::salt::{CLOCK_TOLERANCE, FORGET_AFTER, Salt, WallTime};
use crate::window::Window;

/// Maximum number of client packet sequences for which a receiver keeps anti-replay state. Each
/// sequence is identified by a salt and takes about 1.3 KiB. A client credential may add a sequence
/// only while it occupies fewer slots than remain free.
pub(crate) const CLIENT_SALTS_MAX: usize = if cfg!(test) { 256 } else { 65_536 };
/// Maximum number of anti-replay windows for each class of traffic other than client requests.
/// There is one window of 9 KiB for each salt, which identifies one sender's sequence of packets.
/// Each class has its own limit, so that neither clients nor an aggregator can crowd out the
/// group's members.
const OTHER_SALTS_MAX: usize = 4096;
/// Maximum number of anti-replay windows that a receiver keeps for packet sequences that might be
/// replays. Each sequence is identified by a salt, which contains a timestamp. A sequence counts
/// here if its salt was already old when first accepted, and its sender need not prove freshness by
/// answering a challenge.
const OLD_SALTS_MAX: usize = 64;
/// Size of the anti-replay window, in packet numbers, for each packet sequence of a client. A
/// sequence is identified by the salt from which its keys derive.
const CLIENT_WINDOW: u64 = 4096;
/// Size of the anti-replay window, in packet numbers, for each sequence of packets that a server
/// node sends.
///
/// It is large because a node's packets arrive on several sockets, and those of one socket may wait
/// in the receive buffer. A node also numbers its replies to all clients in one sequence.
pub(crate) const NODE_WINDOW: u64 = 65_536;

/// The keys and the anti-replay window of an accepted salt, which identifies one packet sequence of
/// a sender.
#[derive(Debug)]
pub(crate) struct Known {
    pub(crate) gate: GateKey,
    /// The key that decrypts this sequence of packets from one sender. `None` for clients' requests
    /// in a gateway or router, which cannot decrypt them.
    pub(crate) traffic: Option<Traffic>,
    pub(crate) window: Window,
    /// Packet number of the sender's response to an anti-replay challenge, or 0 if this packet
    /// sequence was accepted without a challenge.
    pub(crate) proved_at: u32,
    /// The source address that the sending cluster member declares in its packets. It is set once a
    /// packet has really arrived from that address. The member's multicast packets from any other
    /// address are then refused as copies.
    pub(crate) source: Option<Address>,
}

/// Identifies the quota that an anti-replay window counts against. A receiver keeps one window for
/// each salt, the id of one sender's packet sequence.
///
/// The first field is the purpose of the sender's encryption key. The second is the number of that
/// key if the sender is a client, and otherwise 0. The value is `None` for old salts that were
/// accepted without an anti-replay challenge.
type Owner = Option<(Purpose, u32)>;

/// A receiver's keys and anti-replay windows for all the packet sequences that it has accepted.
/// Each sequence comes from one sender, and is identified by a salt.
#[derive(Debug)]
pub(crate) struct Windows {
    known: HashMap<SaltId, Known, RandomState>,
    /// The senders' packet sequences in `known`, oldest first. Each element holds the time at which
    /// the sequence was accepted, the salt that identifies it, and its owner. The number of
    /// sequences per owner is limited.
    by_age: VecDeque<(WallTime, SaltId, Salt, Owner)>,
    counts: HashMap<Owner, usize, RandomState>,
    /// Cut-off time for replay protection. A sender's packet sequence that began at or before this
    /// time may have been accepted and then forgotten, perhaps before a restart. The value never
    /// decreases, so setting the clock back cannot make a replayed packet look new.
    horizon: WallTime,
    /// When this receiver last accepted an announcement whose timestamp showed that a clock is
    /// wrong. Nodes send announcements to gateways and routers. The sender had first answered a
    /// challenge, to prove that the packet was not a replay.
    wrong_clock_at: Option<WallTime>,
    /// Limit on the length of each anti-replay window, in packet numbers.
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

    /// Whether an unknown packet sequence can be accepted without a risk of replay. `salt` is the
    /// id of the sequence, and contains a timestamp. That time must be recent, and later than that
    /// of any sequence that this receiver may have accepted and since forgotten.
    pub(crate) fn is_fresh(&self, now: WallTime, salt: Salt) -> bool {
        salt.time() > self.horizon && salt.is_young(now)
    }

    /// Whether the timestamp in `salt` is plausible for a FEEDBACK packet from a running node. Such
    /// packets report finished requests to a gateway or router. The salt is the value from which
    /// the node derives its encryption keys.
    ///
    /// The timestamp may differ from `now` by `FORGET_AFTER`, the time for which this receiver
    /// remembers a salt. If a node's announcement with a new salt reveals a wrong clock, any
    /// timestamp is plausible for that long afterwards.
    pub(crate) fn is_plausible(&self, now: WallTime, salt: Salt) -> bool {
        now.abs_diff(salt.time()) <= FORGET_AFTER
            || self
                .wrong_clock_at
                .is_some_and(|at| now.abs_diff(at) <= FORGET_AFTER)
    }

    /// Starts an anti-replay window for the packet sequence to which the packet `sealed` belongs,
    /// and marks that packet's number as seen. With `all_before`, all lower numbers count as seen
    /// too. `keys` supplies the keys that are stored to verify and decrypt the sequence's packets.
    /// Returns `false` if there is no room for another window.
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
            (
                Some((name.purpose, name.number())),
                CLIENT_SALTS_MAX.saturating_sub(self.len()),
            )
        } else if all_before || seal.salt().is_young(now) {
            (Some((name.purpose, 0)), OTHER_SALTS_MAX)
        } else {
            (None, OLD_SALTS_MAX)
        };
        if self.counts.get(&owner).copied().unwrap_or(0) >= limit {
            return false;
        }
        *self.counts.entry(owner).or_default() += 1;
        let mut window = Window::new(self.window_max.min(if is_client {
            CLIENT_WINDOW
        } else {
            NODE_WINDOW
        }));
        if all_before && !mutated!(NumbersBeforeProofAccepted) {
            window.skip_to(seal.number().into());
        } else {
            window.insert(seal.number().into());
        }
        let (gate, traffic) = keys();
        let proved_at = if all_before { seal.number() } else { 0 };
        self.known.insert(
            seal.salt_id(),
            Known {
                gate,
                traffic,
                window,
                proved_at,
                source: None,
            },
        );
        self.by_age
            .push_back((now, seal.salt_id(), seal.salt(), owner));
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
        [self.by_age.len(), self.counts.values().sum()] == [self.known.len(); 2]
    }

    /// Removes the anti-replay state of each salt (the id of a sender's packet sequence) that is so
    /// old that its sender has replaced it by now.
    #[inline]
    pub(crate) fn forget(&mut self, now: WallTime) {
        while self
            .by_age
            .front()
            .is_some_and(|(since, ..)| now.abs_diff(*since) > FORGET_AFTER)
        {
            self.forget_oldest();
        }
    }

    #[cold]
    fn forget_oldest(&mut self) {
        let Some((since, id, salt, owner)) = self.by_age.pop_front() else {
            return;
        };
        self.known.remove(&id);
        // Only packets that need no proof can have had a later time.
        self.horizon = self.horizon.max(salt.time().min(since + CLOCK_TOLERANCE));
        match self.counts.get_mut(&owner) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.counts.remove(&owner),
        }
        verify!(
            self.is_consistent(),
            "a forgotten salt is no longer counted"
        );
        verify!(
            salt.is_from_the_future(since) || !self.is_fresh(since, salt),
            "a forgotten salt needs a proof, also if the clock is set back"
        );
    }
}
