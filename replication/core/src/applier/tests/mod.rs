mod bundles;
mod callbacks;
mod calls;
mod client_hellos;
mod execution;
mod pipeline;
mod replies;
mod retransmissions;
mod snapshots;
mod streaming;
mod timelines;
mod views;
mod workers;

use std::net::Ipv4Addr;
use std::time::Duration;

use r2p2::wire::{Extensions, Header, MessageType, Packet, Policy, ReplyStatus, Session};
use r2p2::{DigestKey, Instant};

use super::*;
use crate::Format;
use crate::id::ClusterId;
use crate::log::entry::{Entry, EntryKind, RequestHead, identity};
use crate::log::settings::Skip;
use crate::log::tick_entry::{SessionUpdate, TickEntry};
use crate::mixing::mix_bytes;
use crate::service::{BoxError, Class, ClientId, Context, Descriptor, QueryContext, StateMachine};

/// Appends to a string, and panics or fails on demand.
#[derive(Debug, Default)]
struct Text {
    text: String,
    contexts: Vec<QueryContext>,
}

impl StateMachine for Text {
    fn classify(request: &[u8]) -> Class {
        if request.starts_with(b"read") {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        let request = str::from_utf8(request).unwrap();
        match request.split_once(' ').unwrap_or((request, "")) {
            ("append", more) => self.text.push_str(more),
            ("set", text) => text.clone_into(&mut self.text),
            ("long", len) => return reply.write(&vec![b'L'; len.parse().unwrap()]),
            ("context", _) => self.contexts.push(**context),
            _ => panic!("asked for: {request}"),
        }
        // Only the tail, so that the reply fits in a packet.
        reply.write(&self.text.as_bytes()[self.text.len().saturating_sub(8)..]);
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        match str::from_utf8(request).unwrap() {
            "read" => reply.write(&self.text.as_bytes()[self.text.len().saturating_sub(8)..]),
            "read client" => reply.write(&[context.client().map_or(0, |client| client.0 as u8)]),
            "read operator" => reply.write(&[context.is_operator().into()]),
            "read long 101" => reply.write(&[b'L'; 101]),
            request => panic!("asked for: {request}"),
        }
    }

    fn read_view(&self, request: &[u8]) -> Option<Self> {
        (request == b"read").then(|| Self {
            text: self.text.clone(),
            contexts: Vec::new(),
        })
    }

    fn state_hash(&self) -> Option<u64> {
        Some(mix_bytes(self.text.as_bytes()))
    }

    fn snapshot(&self) -> Vec<u8> {
        self.text.clone().into_bytes()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.text = String::from_utf8(snapshot.to_vec())?;
        match self.text.as_str() {
            "unrestorable" => return Err("the state is invalid".into()),
            "unspeakable" => std::panic::panic_any(7),
            "forgettable" => self.text.clear(),
            _ => {}
        }
        Ok(())
    }
}

/// Nodes that execute the same log.
struct Group {
    nodes: Vec<Applier>,
    index: LogIndex,
    time: Instant,
    config: ApplierConfig,
    /// Entries to skip.
    skipped: Vec<LogIndex>,
}

/// A packet received by a client.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Received {
    from: u16,
    to: Address,
    kind: MessageType,
    policy: Policy,
    rid: u16,
    extensions: Extensions,
    body: Vec<u8>,
    raw: Vec<u8>,
}

impl Received {
    /// Everything but the timing, which cached replies don't carry.
    fn contents(&self) -> (MessageType, u16, Extensions, &[u8]) {
        let extensions = Extensions {
            timing: None,
            ..self.extensions
        };
        (self.kind, self.rid, extensions, &self.body)
    }
}

const TICK: Duration = Duration::from_millis(1);

const PACKET_MAX: usize = 400;

fn client() -> Address {
    Address::v4(Ipv4Addr::LOCALHOST, 4000)
}

fn config(node: u16) -> ApplierConfig {
    let settings = Settings {
        seed: 7,
        ..Settings::default()
    };
    ApplierConfig {
        packet_max: PACKET_MAX,
        settings,
        ..ApplierConfig::new(NodeId(node))
    }
}

impl Group {
    fn new() -> Self {
        Self::with(|_| ())
    }

    /// Creates two nodes with an adjusted configuration.
    fn with(adjust: impl FnOnce(&mut ApplierConfig)) -> Self {
        let mut config = config(0);
        adjust(&mut config);
        let mut group = Self {
            nodes: Vec::new(),
            index: 0,
            time: Instant::ZERO,
            config,
            skipped: Vec::new(),
        };
        group.nodes = vec![group.applier(1), group.applier(2)];
        group
    }

    fn applier(&self, node: u16) -> Applier {
        let config = ApplierConfig {
            me: NodeId(node),
            ..self.config.clone()
        };
        Applier::new(Text::default(), config)
    }

    /// Applies the next entry on every node, returning their effects and all packets sent.
    fn apply(&mut self, (entry, body): (Entry, Bytes)) -> (Vec<Effect>, Vec<Received>) {
        self.index += 1;
        self.time += TICK;
        let time = if entry.kind == EntryKind::TermStart {
            entry.time
        } else {
            self.time
        };
        let committed = Committed {
            index: self.index,
            entry: Entry { time, ..entry },
            body,
            received: Instant::ZERO,
            replayed: false,
            part: Part::WHOLE,
        };

        let mut packets = Vec::new();
        let mut effects = Vec::new();
        for node in &mut self.nodes {
            let from = node.me.0;
            let mut send = |to, packet: Bytes| packets.push(receive(from, to, &packet));
            if self.skipped.contains(&self.index) {
                node.handle(Work::Skip(self.index, Skip::FIRST), &mut send)
                    .unwrap();
            }
            effects.push(
                node.handle(Work::Apply(committed.clone()), &mut send)
                    .unwrap(),
            );
            assert_eq!(node.check(), Ok(()));
        }
        (effects, packets)
    }

    /// Applies the entry of a [`request`](Self::request).
    fn execute(
        &mut self,
        replier: u16,
        session: Option<(u64, u64, u64)>,
        body: &str,
    ) -> (Vec<Effect>, Vec<Received>) {
        self.apply(self.request(replier, session, body))
    }

    fn service(&self, at: usize) -> &Text {
        self.nodes[at].service().downcast()
    }

    fn resend_reply(&mut self, node: u16, request: &RequestHead) -> (Effect, Vec<Received>) {
        let mut packets = Vec::new();
        let mut send = |to, packet: Bytes| packets.push(receive(node, to, &packet));
        let applier = &mut self.nodes[usize::from(node) - 1];
        let effect = applier
            .handle(Work::RetransmitReply { request: *request }, &mut send)
            .unwrap();
        (effect, packets)
    }

    fn term_start(&mut self) {
        self.apply((Entry::term_start(), Bytes::new()));
    }

    /// Applies the first settings of a cluster.
    fn found(&mut self) {
        let cluster = ClusterId::UNKNOWN.complete_with(1);
        let settings = Settings {
            cluster,
            ..self.config.settings.with_service_version(1)
        }
        .emit();
        self.apply((Entry::settings(settings.len(), self.time), settings));
    }

    /// Opens a session and returns its id.
    fn open(&mut self) -> u64 {
        self.apply(self.open_entry(1, self.index));
        self.index
    }

    fn open_entry(&self, replier: u16, nonce: u64) -> (Entry, Bytes) {
        let (entry, _) = self.request(replier, Some((0, nonce, 0)), "");
        let entry = Entry {
            kind: EntryKind::SessionOpen,
            ..entry
        };
        (entry, Bytes::new())
    }

    /// `session` is the session id, seq and first unacknowledged seq.
    fn request(
        &self,
        replier: u16,
        session: Option<(u64, u64, u64)>,
        body: &str,
    ) -> (Entry, Bytes) {
        let session = session.map(|(client, seq, first_unacked)| Session {
            client,
            seq,
            first_unacked,
        });
        let body = Bytes::copy_from_slice(body.as_bytes());
        let identity = identity(
            &DigestKey::default(),
            client(),
            5,
            session.as_ref(),
            0,
            &body,
        );
        let request = RequestHead {
            client: client(),
            rid: 5,
            session,
            identity,
            body_len: body.len() as u32,
            ..RequestHead::NONE
        };

        let read_only = Text::classify(&body) == Class::Read;
        let entry = Entry {
            kind: EntryKind::Request,
            read_only,
            mark: Default::default(),
            replier: NodeId(replier),
            request,
            time: self.time,
        };
        (entry, body)
    }

    /// The same request with a different replier.
    fn for_replier(&self, (entry, body): (Entry, Bytes), replier: u16) -> (Entry, Bytes) {
        let replier = NodeId(replier);
        (Entry { replier, ..entry }, body)
    }
}

fn receive(from: u16, to: Address, packet: &[u8]) -> Received {
    let header = Header::parse(&Packet::new_checked(packet).unwrap()).unwrap();
    let Header {
        kind,
        policy,
        rid,
        extensions,
        ..
    } = header;
    let body = packet[header.header_len()..].to_vec();
    Received {
        from,
        to,
        kind,
        policy,
        rid,
        extensions,
        body,
        raw: packet.to_vec(),
    }
}

fn only(packets: Vec<Received>) -> Received {
    match <[Received; 1]>::try_from(packets) {
        Ok([packet]) => packet,
        Err(packets) => panic!("expected one packet, got {packets:?}"),
    }
}
