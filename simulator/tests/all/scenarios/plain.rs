//! Clients without sessions, such as those of the published C implementation (protocol.md §3.3).

use std::time::Duration;

use bytes::Bytes;
use r2p2::Address;
use simulator::Scenario;
use simulator::registers::Request::Add;
use simulator::world::request_address;

/// A client of the C library that was started again sends the same bytes under the same RPC id.
/// Copies are recognised for 6 s, and count as a new request after that, whichever node receives
/// them.
#[test]
pub(crate) fn the_same_bytes_are_a_new_request_later_at_every_node() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, follower, _] = s.cast();
    let client: Address = "10.9.9.9:33000".parse().unwrap();
    let packet: Bytes = [&[0xcc, 8, 1, 0xc0, 0, 1, 0, 1][..], &Add(1, 1).encode()].concat().into();
    for (value, node) in [(1, follower), (2, leader), (3, follower)] {
        s.send_raw(client, request_address(node), packet.clone());
        s.run_for(Duration::from_millis(100));
        assert_eq!(s.mailbox(client).len(), 1, "the request to n{node} is answered");
        assert_eq!(s.service(leader).value(1), value);
        s.run_for(Duration::from_secs(7));
    }
    s.converge();
}
