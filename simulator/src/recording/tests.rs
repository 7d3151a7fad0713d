use std::net::Ipv4Addr;

use r2p2::client::Outcome;
use r2p2::server::Via;

use super::*;

fn config(max: usize) -> RecordingConfig {
    RecordingConfig {
        datagrams_max: max,
        moments_max: max,
        ..RecordingConfig::default()
    }
}

fn at(nanos: u64) -> Instant {
    Instant::from_nanos(nanos)
}

fn send(recording: &mut Recording, id: u64) {
    let address = Address::v4(Ipv4Addr::LOCALHOST, 1);
    let from = Party::Node(1);
    let to = Party::Node(2);
    let packet = Bytes::from_static(b"x");
    let flight = Flight {
        at: at(id),
        from,
        to,
        via: Via::Unicast,
        what: "append",
        packet: &packet,
        wire: &packet,
    };
    recording.record_datagram(id, &flight, [address; 2], SendEffects::default());
}

fn happen(recording: &mut Recording, nanos: u64, what: EventKind) {
    recording.record_event(
        Event {
            at: at(nanos),
            kind: what,
        },
        || "why".to_owned(),
    );
}

fn ends(id: u64, fate: Fate) -> EventKind {
    EventKind::Datagram {
        id,
        fate,
        from: Party::Node(1),
        to: Party::Node(2),
        what: "append",
        len: 1,
    }
}

#[test]
fn each_datagram_gets_its_fate() {
    let mut recording = Recording::new(config(10), 2, 1);
    for id in 1..=3 {
        send(&mut recording, id);
    }
    happen(&mut recording, 20, ends(2, Fate::Delivered(at(20))));
    happen(&mut recording, 30, ends(1, Fate::Lost(at(30))));

    let fates: Vec<Fate> = recording
        .datagrams()
        .map(|datagram| datagram.fate)
        .collect();
    assert_eq!(
        fates,
        [Fate::Lost(at(30)), Fate::Delivered(at(20)), Fate::InFlight]
    );
    assert_eq!(recording.end, at(30));
    assert_eq!(
        recording.moments().count(),
        0,
        "the fate of a datagram is not an event of its own"
    );
}

#[test]
fn the_oldest_records_are_dropped_first_and_counted() {
    let mut recording = Recording::new(config(2), 2, 1);
    for id in 1..=5 {
        send(&mut recording, id);
        happen(&mut recording, id, EventKind::Killed(id as u16));
        recording.record_invocation(at(id), 0, Ticket(id), Class::Write, Bytes::new());
    }

    // Late events for evicted records must not touch the remaining ones.
    happen(&mut recording, 9, ends(1, Fate::Lost(at(9))));
    happen(&mut recording, 9, ends(4, Fate::Delivered(at(9))));
    assert_eq!(
        recording
            .datagrams()
            .map(|datagram| datagram.id)
            .collect::<Vec<_>>(),
        [4, 5]
    );
    assert_eq!(
        recording
            .datagrams()
            .map(|datagram| datagram.fate.name())
            .collect::<Vec<_>>(),
        ["delivered", "in flight"]
    );
    assert_eq!(
        recording
            .moments()
            .map(|moment| moment.kind)
            .collect::<Vec<_>>(),
        [EventKind::Killed(4), EventKind::Killed(5)]
    );
    assert_eq!(
        recording.evicted(),
        Evicted {
            datagrams: 3,
            moments: 3,
            operations: 3
        }
    );

    let completion = |ticket| Completion {
        has_waited: false,
        ticket: Ticket(ticket),
        outcome: Outcome::Unknown,
        entry_index: None,
        from: None,
        attempts: 1,
        submitted: at(ticket),
    };
    recording.record_completion(at(10), 0, &completion(1));
    recording.record_completion(at(11), 0, &completion(5));
    let ends: Vec<_> = recording
        .operations()
        .map(|operation| operation.end.as_ref().map(|(at, _)| *at))
        .collect();
    assert_eq!(ends, [None, Some(at(11))]);
}

#[test]
fn a_partition_is_one_event() {
    let mut recording = Recording::new(config(9), 3, 1);
    let blocked = |from, to| EventKind::Blocked {
        from: Party::Node(from),
        to: Party::Node(to),
        more: 0,
    };
    for (nanos, from, to) in [(1, 1, 2), (1, 2, 1), (1, 1, 3), (2, 1, 2)] {
        recording.record_event(
            Event {
                at: at(nanos),
                kind: blocked(from, to),
            },
            String::new,
        );
    }
    let texts: Vec<String> = recording.moments().map(ToString::to_string).collect();
    let together = "n1 is cut off from n2 (and 2 more pairs): n1→n2, n2→n1, n1→n3";
    assert_eq!(texts, [together, "n1 is cut off from n2"]);
}

#[test]
fn an_event_shows_its_details() {
    let mut recording = Recording::new(config(2), 2, 1);
    happen(&mut recording, 1, EventKind::Stopped(2));
    assert_eq!(
        recording
            .moments()
            .next()
            .map(ToString::to_string)
            .as_deref(),
        Some("n2 stops: why")
    );
}

#[test]
fn bytes_without_a_description_are_shown_in_hexadecimal() {
    assert_eq!(hex_prefix(&[1, 0xab]), "01ab");
    assert_eq!(hex_prefix(&[0; 17]), format!("{}…", "0".repeat(32)));
}
