//! Recordings of whole runs, and the capture files made from them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use lab::swarm::registers;
use prerequisites::sample;
use r2p2::Address;
use r2p2::server::Via;
use simulator::pcap::{GROUP, pcap};
use simulator::recording::{Fate, RecordingConfig};
use simulator::registers::{describe_reply, describe_request};
use simulator::swarm::{self, Case};
use simulator::world::EventKind;

fn config() -> RecordingConfig {
    RecordingConfig {
        request: describe_request,
        reply: describe_reply,
        datagrams_max: usize::MAX,
        moments_max: usize::MAX,
    }
}

#[test]
fn recording_does_not_change_a_run() {
    for number in sample(0..6, 1) {
        // Leave out the phases that use their own cluster, because they aren't recorded.
        let seed = swarm::seed_of(3, number);
        let without = format!(
            "--seed {seed} --without overload,catch-up,starts,timelines,rekeying,bugs,failed-calls,\
             scripts,logs"
        );
        let case = registers().parse(&without).unwrap();
        let run = |recording| registers().run_options(&case, &case.options(), recording);
        let (report, recording) = run(Some(config()));
        assert_eq!(report, registers().run(&case), "seed {seed}");
        assert_eq!(run(None).1.map(|recording| recording.end), None);

        let recording = recording.expect("a recording was requested");
        let count = |wanted: fn(Fate) -> bool| {
            recording
                .datagrams()
                .filter(|datagram| wanted(datagram.fate))
                .count()
        };
        let arrived = count(|fate| matches!(fate, Fate::Delivered(_) | Fate::Unheard(_)));
        assert_eq!(arrived as u64, report.delivered);
        assert_eq!(
            count(|fate| matches!(fate, Fate::Lost(_))) as u64,
            report.faults.lost
        );
        assert_eq!(
            count(|fate| matches!(fate, Fate::Cut(_))) as u64,
            report.faults.cut
        );
        assert_eq!(
            recording
                .datagrams()
                .filter(|datagram| datagram.copy_of.is_some())
                .count() as u64,
            { report.faults.duplicated }
        );

        let kills = recording
            .moments()
            .filter(|moment| matches!(moment.kind, EventKind::Killed(_)))
            .count();
        assert_eq!(kills as u64, report.faults.kills);
        let answered = recording
            .operations()
            .filter(|operation| operation.end.is_some())
            .count();
        assert!(answered as u64 >= report.answered && report.answered > 0);
        for datagram in recording.datagrams() {
            assert!(!recording.summary(datagram).is_empty());
        }
    }
}

/// A capture must contain every datagram with its original bytes and send time, and each multicast
/// only once.
#[test]
fn a_capture_contains_exactly_the_datagrams_sent() {
    let case = Case::of(swarm::seed_of(3, 1));
    let (_, recording) = registers().run_options(&case, &case.options(), Some(config()));
    let recording = recording.expect("a recording was requested");
    let file = pcap(&recording);

    let (header, mut rest) = file.split_at(24);
    assert_eq!(
        header,
        [
            [0x4d, 0x3c, 0xb2, 0xa1].as_slice(),
            &[2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            &65_535u32.to_le_bytes(),
            &101u32.to_le_bytes()
        ]
        .concat()
    );

    let word = |bytes: &[u8], at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap());
    let mut captured: BTreeMap<(u64, Address, Vec<u8>), u64> = BTreeMap::new();
    let mut groups = 0;
    let mut last = 0;
    while !rest.is_empty() {
        let seconds = word(rest, 0);
        let nanos = word(rest, 4);
        let len = word(rest, 8) as usize;
        assert_eq!(word(rest, 12) as usize, len, "packets are not truncated");
        let time = u64::from(seconds) * 1_000_000_000 + u64::from(nanos);
        assert!(
            time >= last && nanos < 1_000_000_000,
            "packets are in the order of sending"
        );
        last = time;

        let packet = &rest[16..16 + len];
        let source = Ipv4Addr::new(packet[12], packet[13], packet[14], packet[15]);
        let source = Address::new(source, u16::from_be_bytes([packet[20], packet[21]]));
        if packet[16..20] == GROUP.octets() {
            groups += 1;
        }
        *captured
            .entry((time, source, packet[28..].to_vec()))
            .or_default() += 1;
        rest = &rest[16 + len..];
    }

    let sent: BTreeSet<(u64, Address, Vec<u8>)> = recording
        .datagrams()
        .map(|datagram| {
            (
                datagram.sent_at.as_nanos(),
                datagram.source,
                datagram.packet.to_vec(),
            )
        })
        .collect();
    assert_eq!(captured.keys().cloned().collect::<BTreeSet<_>>(), sent);
    assert!(groups > 100, "{groups}");

    let unicasts = recording.datagrams().filter(|datagram| {
        datagram.copy_of.is_none() && (datagram.via == Via::Unicast || datagram.corrupted)
    });
    assert_eq!(
        captured.values().sum::<u64>(),
        groups + unicasts.count() as u64
    );
}
