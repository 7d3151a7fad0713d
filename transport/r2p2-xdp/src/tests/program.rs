//! Runs the program on single frames.

use std::os::fd::AsFd;
use std::sync::Arc;

use super::network;
use crate::device::Device;
use crate::frame::tests::{HEADERS, frame};
use crate::frame::{Datagram, FRAME_MAX, HEADERS_LEN};
use crate::program::{XDP_PASS, XDP_REDIRECT};
use crate::sys::bpf::test_run;

#[test]
fn only_whole_udp_datagrams_for_a_claimed_address_are_redirected() {
    let Some((_switch, [host])) = network(1) else {
        return;
    };
    let device = Arc::new(host.run(|| Device::attach("eth0")).unwrap());
    let run = |frame: &mut [u8]| test_run(device.program().as_fd(), frame).unwrap();
    let assert_passes = |what: &str, original: &[u8]| {
        let mut frame = original.to_vec();
        assert_eq!(run(&mut frame), XDP_PASS, "{what}");
        assert_eq!(frame, original, "{what}");
    };
    let valid = frame(HEADERS, b"payload");

    assert_passes("before the claim", &valid);
    let rings = device.claim(HEADERS.destination).unwrap();
    for len in [0, 1, FRAME_MAX - HEADERS_LEN] {
        let before = hovercraft_platform::machine::monotonic_nanos();
        let mut frame = frame(HEADERS, &vec![7; len]);
        assert_eq!(run(&mut frame), XDP_REDIRECT);
        let timestamp = Datagram::parse(&frame).unwrap().timestamp;
        assert!((before..=hovercraft_platform::machine::monotonic_nanos()).contains(&timestamp));
    }

    let changes: [(&str, usize, &[u8]); 12] = [
        ("ARP", 12, &[0x08, 0x06]),
        ("IPv6", 12, &[0x86, 0xdd]),
        ("VLAN", 12, &[0x81, 0x00]),
        ("IP options", 14, &[0x46]),
        ("another IP version", 14, &[0x55]),
        ("a first fragment", 20, &[0x20, 0]),
        ("a last fragment", 20, &[0, 1]),
        ("IGMP", 23, &[2]),
        ("TCP", 23, &[6]),
        ("another host", 33, &[3]),
        ("another port", 36, &[0]),
        ("the next port", 37, &[0xe9]),
    ];
    for (what, at, bytes) in changes {
        let mut frame = valid.clone();
        frame[at..at + bytes.len()].copy_from_slice(bytes);
        assert_passes(what, &frame);
    }
    assert_passes("a truncated header", &valid[..HEADERS_LEN - 1]);
    assert_passes(
        "a jumbo frame",
        &frame(HEADERS, &[7; FRAME_MAX - HEADERS_LEN + 1]),
    );

    drop(rings);
    assert_passes("after the release", &valid);
}
