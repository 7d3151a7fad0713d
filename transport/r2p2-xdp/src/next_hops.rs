//! A cache of the kernel's routing decisions. Datagrams go through the socket until the
//! [monitor](crate::monitor) has resolved their route.

use std::net::Ipv4Addr;
use std::time::Duration;

use ahash::AHashMap;
use r2p2::Instant;

use crate::frame::Mac;

/// Any further routes use the socket.
const ROUTES_MAX: usize = 4096;
const REFRESH_AFTER: Duration = Duration::from_secs(1);
/// Replaces [`REFRESH_AFTER`] while the neighbour is unknown.
const RETRY_AFTER: Duration = Duration::from_millis(20);
/// Longer than [`REFRESH_AFTER`], so that the rings stay in use during a refresh.
const ROUTE_LIFETIME: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Route {
    /// `None` lets the kernel choose.
    pub(crate) source: Option<Ipv4Addr>,
    pub(crate) destination: Ipv4Addr,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct NextHop {
    pub(crate) source: Ipv4Addr,
    pub(crate) source_mac: Mac,
    pub(crate) mac: Mac,
    pub(crate) mtu: usize,
    /// Whether the destination is a group that this host has joined.
    pub(crate) has_local_members: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Resolution {
    Ring(NextHop),
    /// Routed via our interface, but ARP hasn't resolved yet.
    UnknownNeighbour,
    /// The destination is local, unreachable, or behind another interface.
    Socket,
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Lookup {
    Ring(NextHop),
    Socket,
    /// Use the socket and request a resolution. The kernel only probes neighbours it sends to, so
    /// without these datagrams it would never notice a new MAC address.
    Resolve,
}

#[derive(Debug)]
pub(crate) struct NextHops {
    routes: AHashMap<Route, Cached>,
}

#[derive(Debug)]
struct Cached {
    next_hop: Option<NextHop>,
    refresh_at: Instant,
    expires_at: Instant,
}

impl NextHops {
    pub(crate) fn new() -> Self {
        Self {
            routes: AHashMap::new(),
        }
    }

    /// Returns how to send on `route`, and requests a resolution if the route is new or due for a
    /// refresh.
    #[inline]
    pub(crate) fn lookup(&mut self, now: Instant, route: Route) -> Lookup {
        let Some(cached) = self.routes.get_mut(&route) else {
            return self.insert(now, route);
        };
        if now >= cached.refresh_at {
            cached.refresh_at = now + REFRESH_AFTER;
            return Lookup::Resolve;
        }

        match cached.next_hop {
            Some(next_hop) if now < cached.expires_at => Lookup::Ring(next_hop),
            _ => Lookup::Socket,
        }
    }

    fn insert(&mut self, now: Instant, route: Route) -> Lookup {
        if self.routes.len() >= ROUTES_MAX {
            return Lookup::Socket;
        }

        self.routes.insert(
            route,
            Cached {
                next_hop: None,
                refresh_at: now + REFRESH_AFTER,
                expires_at: now + ROUTE_LIFETIME,
            },
        );
        Lookup::Resolve
    }

    pub(crate) fn store_resolution(&mut self, now: Instant, route: Route, resolution: Resolution) {
        let Some(cached) = self.routes.get_mut(&route) else {
            return;
        };

        let (next_hop, refresh_after) = match resolution {
            Resolution::Ring(next_hop) => (Some(next_hop), REFRESH_AFTER),
            Resolution::UnknownNeighbour => (None, RETRY_AFTER),
            Resolution::Socket => (None, REFRESH_AFTER),
        };
        *cached = Cached {
            next_hop,
            refresh_at: now + refresh_after,
            expires_at: now + ROUTE_LIFETIME,
        };
    }

    #[expect(clippy::disallowed_methods, reason = "the order does not matter")]
    pub(crate) fn expire(&mut self, now: Instant) {
        self.routes.retain(|_, cached| now < cached.expires_at);
    }

    pub(crate) fn clear(&mut self) {
        self.routes.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOP: NextHop = NextHop {
        source: Ipv4Addr::new(10, 0, 0, 1),
        source_mac: [1; 6],
        mac: [2; 6],
        mtu: 1500,
        has_local_members: false,
    };
    const ROUTE: Route = route(0);

    const fn route(number: u32) -> Route {
        Route {
            source: None,
            destination: Ipv4Addr::from_bits(0x0a01_0000 + number),
        }
    }

    fn at(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    /// Sends a datagram each millisecond for ten seconds, to a kernel that answers immediately.
    fn run(kernel: impl Fn(u64) -> Resolution) -> Vec<Lookup> {
        let mut cache = NextHops::new();
        let send = |millis| {
            cache.expire(at(millis));
            let lookup = cache.lookup(at(millis), ROUTE);
            if lookup == Lookup::Resolve {
                cache.store_resolution(at(millis), ROUTE, kernel(millis));
            }
            lookup
        };
        (0..10_000).map(send).collect()
    }

    fn count(lookups: &[Lookup], kind: &Lookup) -> usize {
        lookups.iter().filter(|lookup| *lookup == kind).count()
    }

    #[test]
    fn one_datagram_a_second_uses_the_socket() {
        let lookups = run(|_| Resolution::Ring(HOP));
        assert_eq!(count(&lookups, &Lookup::Resolve), 10);
        assert_eq!(count(&lookups, &Lookup::Ring(HOP)), 9990);
    }

    #[test]
    fn a_new_mac_address_is_used_within_a_second() {
        let moved = NextHop { mac: [3; 6], ..HOP };
        let lookups = run(|millis| Resolution::Ring(if millis < 2500 { HOP } else { moved }));
        assert_eq!(count(&lookups[3500..], &Lookup::Ring(HOP)), 0);
        assert_eq!(lookups[3500], Lookup::Ring(moved));
    }

    #[test]
    fn only_an_unknown_neighbour_is_retried_soon() {
        assert_eq!(
            count(&run(|_| Resolution::UnknownNeighbour), &Lookup::Resolve),
            500
        );
        assert_eq!(count(&run(|_| Resolution::Socket), &Lookup::Resolve), 10);
    }

    #[test]
    fn an_answer_expires_if_the_kernel_stops_answering() {
        let mut cache = NextHops::new();
        assert_eq!(cache.lookup(at(0), ROUTE), Lookup::Resolve);
        assert_eq!(cache.lookup(at(0), ROUTE), Lookup::Socket);
        cache.store_resolution(at(0), ROUTE, Resolution::Ring(HOP));

        assert_eq!(cache.lookup(at(1500), ROUTE), Lookup::Resolve);
        assert_eq!(cache.lookup(at(1999), ROUTE), Lookup::Ring(HOP));
        assert_eq!(cache.lookup(at(2000), ROUTE), Lookup::Socket);
    }

    #[test]
    fn many_destinations_neither_grow_the_cache_nor_evict_a_route_in_use() {
        let mut cache = NextHops::new();
        cache.lookup(at(0), ROUTE);
        cache.store_resolution(at(0), ROUTE, Resolution::Ring(HOP));

        let lookups: Vec<_> = (1..10_000)
            .map(|number| cache.lookup(at(1), route(number)))
            .collect();
        assert_eq!(count(&lookups, &Lookup::Resolve), ROUTES_MAX - 1);
        assert_eq!(cache.lookup(at(2), ROUTE), Lookup::Ring(HOP));

        cache.expire(at(2001));
        assert_eq!(cache.lookup(at(2001), route(9999)), Lookup::Resolve);
    }
}
