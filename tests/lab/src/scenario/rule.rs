//! Rules that drop, hold back or count datagrams.

use std::cell::RefCell;
use std::fmt;
use std::rc::Rc;

use bytes::Bytes;
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::message::Message;
use r2p2::Address;
use simulator::flight::message;

use simulator::flight::{Flight, Party};
use simulator::world::{
    World, aggregator_address, client_address, gateway_address, peer_address, request_address,
};

/// A rule for datagrams, which the builder methods narrow down.
///
/// It's active as soon as it's created, and stays active if this handle is dropped.
#[derive(Clone)]
pub struct Rule {
    number: u64,
    shared: Rc<RefCell<Shared>>,
}

type Condition = Box<dyn FnMut(&Flight<'_>) -> bool>;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Action {
    #[default]
    Drop,
    Hold,
    Count,
}

struct Held {
    from: Address,
    to: Address,
    packet: Bytes,
}

#[derive(Default)]
struct Shared {
    kinds: &'static str,
    from: Option<Party>,
    to: Option<Party>,
    not_from: Vec<Party>,
    not_to: Vec<Party>,
    which: Option<Condition>,
    every: u64,
    first: u64,
    /// Datagrams that matched all conditions except `every` and `first`.
    matching: u64,
    hits: u64,
    action: Action,
    held: Vec<Held>,
}

impl Rule {
    pub(super) fn add(world: &mut World, kinds: &'static str, action: Action) -> Self {
        let shared = Rc::new(RefCell::new(Shared {
            kinds,
            every: 1,
            first: u64::MAX,
            action,
            ..Shared::default()
        }));

        let rule = shared.clone();
        let number = world
            .network_mut()
            .lose_when(move |flight| rule.borrow_mut().stops(flight));
        Self { number, shared }
    }

    /// Restricts the rule to datagrams from this party.
    pub fn from(self, party: impl Into<Party>) -> Self {
        self.narrow(|shared| shared.from = Some(party.into()))
    }

    /// Restricts the rule to datagrams to this party.
    pub fn to(self, party: impl Into<Party>) -> Self {
        self.narrow(|shared| shared.to = Some(party.into()))
    }

    /// Excludes datagrams from this party.
    pub fn not_from(self, party: impl Into<Party>) -> Self {
        self.narrow(|shared| shared.not_from.push(party.into()))
    }

    /// Excludes datagrams to this party.
    pub fn not_to(self, party: impl Into<Party>) -> Self {
        self.narrow(|shared| shared.not_to.push(party.into()))
    }

    /// Restricts the rule to datagrams for which `condition` returns true.
    pub fn which(self, condition: impl FnMut(&Flight<'_>) -> bool + 'static) -> Self {
        self.narrow(|shared| shared.which = Some(Box::new(condition)))
    }

    /// Restricts the rule to every `n`th matching datagram.
    ///
    /// # Panics
    /// Panics if `n` is 0.
    pub fn every(self, n: u64) -> Self {
        assert!(
            n > 0,
            "a rule for every 0th datagram matches nothing; use at least 1"
        );
        self.narrow(|shared| shared.every = n)
    }

    /// Restricts the rule to the first `count` matching datagrams.
    pub fn first(self, count: u64) -> Self {
        self.narrow(|shared| shared.first = count)
    }

    /// Returns how many datagrams the rule has dropped, held back or counted.
    pub fn hits(&self) -> u64 {
        self.shared.borrow().hits
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }

    pub(super) fn release(&self, world: &mut World) {
        let held = std::mem::take(&mut self.shared.borrow_mut().held);
        for Held { from, to, packet } in held {
            world.network_mut().send_raw(from, to, packet);
        }
    }

    fn narrow(self, change: impl FnOnce(&mut Shared)) -> Self {
        change(&mut self.shared.borrow_mut());
        self
    }
}

impl Shared {
    fn matches(&mut self, flight: &Flight<'_>) -> bool {
        self.kinds
            .split('|')
            .any(|kind| kind == flight.what || kind == "*")
            && self.from.is_none_or(|from| from == flight.from)
            && self.to.is_none_or(|to| to == flight.to)
            && !self.not_from.contains(&flight.from)
            && !self.not_to.contains(&flight.to)
            && self
                .which
                .as_mut()
                .is_none_or(|condition| condition(flight))
    }

    /// Applies the rule, and returns whether the network should drop the datagram.
    fn stops(&mut self, flight: &Flight<'_>) -> bool {
        if !self.matches(flight) {
            return false;
        }
        self.matching += 1;
        if !self.matching.is_multiple_of(self.every) || self.hits >= self.first {
            return false;
        }

        self.hits += 1;
        if self.action == Action::Hold {
            let is_inside = |party| matches!(party, Party::Node(_) | Party::Aggregator(_));
            let internal = is_inside(flight.from) && is_inside(flight.to);
            self.held.push(Held {
                from: address(flight.from, internal),
                to: address(flight.to, internal),
                packet: flight.packet.clone(),
            });
        }
        self.action != Action::Count
    }
}

/// Whether a datagram is an Append with a settings entry, such as a verdict.
pub fn has_settings_entry(flight: &Flight<'_>) -> bool {
    let Some((_, Message::Append(append))) = message(flight.packet) else {
        return false;
    };
    let mut entries = append.entries.0.iter();
    entries.any(|it| it.entry.kind == EntryKind::Settings)
}

fn address(party: Party, internal: bool) -> Address {
    match party {
        Party::Node(id) if internal => peer_address(id),
        Party::Node(id) => request_address(id),
        Party::Client(number) => client_address(number),
        Party::Aggregator(_) => aggregator_address(),
        Party::Gateway => gateway_address(),
        Party::Raw => panic!(
            "only datagrams between nodes, clients and network roles of the world can be held back"
        ),
    }
}

impl fmt::Debug for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shared = self.shared.borrow();
        f.debug_struct("Rule")
            .field("what", &shared.kinds)
            .field("hits", &shared.hits)
            .finish_non_exhaustive()
    }
}
