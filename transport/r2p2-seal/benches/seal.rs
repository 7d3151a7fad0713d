//! Benchmarks for sealing and opening packets.

use std::net::Ipv4Addr;

use bytes::Bytes;
use divan::{Bencher, black_box};
use r2p2::Address;
use r2p2::wire::ClientKey;
use r2p2_seal::{
    Accepted, Batch, KeyName, PacketProtector, ProtectorConfig, Purpose, Secret, SocketRole, Source,
};

const NOW: u64 = 1_800_000_000_000_000;
const BATCH: Batch = Batch {
    now: NOW,
    random: 0,
};
const CLIENT: Address = Address::v4(Ipv4Addr::LOCALHOST, 1);
const NODE: Address = Address::v4(Ipv4Addr::LOCALHOST, 2);

fn main() {
    divan::main();
}

fn protectors() -> (PacketProtector, PacketProtector) {
    let source = Source::new(&Secret::new([7; 32]));
    let name = KeyName {
        number: ClientKey::OWNER,
        rights: ClientKey::WRITE,
        purpose: Purpose::Request,
        epoch: 1,
        expiry: 0,
    };
    let sender = ProtectorConfig {
        requests: Some(source.key(name)),
        ..ProtectorConfig::new(Secret::new([1; 32]), NOW - 10_000_000)
    };
    let receiver = ProtectorConfig {
        accepted: vec![Accepted::Of(Purpose::Request, 1, source)],
        sockets: vec![SocketRole {
            address: NODE,
            answers: 0,
        }],
        ..ProtectorConfig::new(Secret::new([2; 32]), NOW - 10_000_000)
    };
    (PacketProtector::new(sender), PacketProtector::new(receiver))
}

fn packet(len: usize) -> Bytes {
    let mut packet = vec![0xcc, 8, 2, 0xc0, 0, 0, 0, 1];
    packet.resize(8 + len, 7);
    packet.into()
}

#[divan::bench(args = [64, 1390])]
fn seal(bencher: Bencher<'_, '_>, len: usize) {
    let (mut sender, _) = protectors();
    let packet = packet(len);
    bencher.bench_local(|| sender.seal(BATCH, 0, NODE, black_box(&packet), true));
}

#[divan::bench(args = [64, 1390])]
fn seal_and_open(bencher: Bencher<'_, '_>, len: usize) {
    let (mut sender, mut receiver) = protectors();
    let packet = packet(len);
    let mut arrived = Vec::new();

    bencher.bench_local(|| {
        let sealed = sender
            .seal(BATCH, 0, NODE, black_box(&packet), true)
            .expect("the sender has a key");
        arrived.clear();
        arrived.extend_from_slice(&sealed);
        receiver
            .open(NOW, 0, CLIENT, &mut arrived)
            .expect("the packet is genuine")
    });
}

/// A well-formed datagram from an unauthenticated peer, with a new salt each time.
#[divan::bench(args = [64, 1390])]
fn refuse_forged(bencher: Bencher<'_, '_>, len: usize) {
    let (mut sender, mut receiver) = protectors();
    let packet = packet(len);
    let mut sealed = sender
        .seal(BATCH, 0, NODE, &packet, true)
        .expect("the sender has a key")
        .to_vec();
    let mut salt = 0_u32;
    bencher.bench_local(|| {
        salt += 1;
        sealed[30..34].copy_from_slice(&salt.to_be_bytes());
        assert!(
            receiver
                .open(NOW, 0, CLIENT, black_box(&mut sealed))
                .is_none()
        );
    });
}
