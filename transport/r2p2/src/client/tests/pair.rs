//! A client and a server on a simulated network.

use super::*;
use crate::server::{self, ServerConfig, ServerEvent, Via};

/// Faults of the network and the server in a [`Pair`], as probabilities per packet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Faults {
    pub(super) loss: f64,
    pub(super) duplication: f64,
    /// Probability that the server answers DROP.
    pub(super) refusal: f64,
    /// Probability that the server loses all sessions.
    pub(super) expiry: f64,
    pub(super) latency_min: Duration,
    pub(super) latency_max: Duration,
}

impl Faults {
    pub(super) const fn none() -> Self {
        Self {
            loss: 0.0,
            duplication: 0.0,
            refusal: 0.0,
            expiry: 0.0,
            latency_min: ms(1),
            latency_max: ms(1),
        }
    }

    pub(super) const fn bad() -> Self {
        Self {
            loss: 0.3,
            duplication: 0.2,
            refusal: 0.1,
            expiry: 0.0,
            latency_min: ms(0),
            latency_max: ms(30),
        }
    }
}

pub(super) struct Pair {
    now: Instant,
    pub(super) client: Client,
    server: Server,
    faults: Faults,
    rng: SmallRng,
    network: BTreeMap<(Instant, u64), Datagram>,
    carried: u64,
    pub(super) transmitted: u64,
    /// Each operation, with the number of completions at the time that it was submitted.
    submitted: Vec<(Ticket, Bytes, usize)>,
    pub(super) done: Vec<Completion>,
    /// The nodes that are actually running.
    listening: Members,
    /// The nodes that the client's caller sends to.
    group: Members,
}

#[derive(Clone)]
struct Members {
    epoch: u64,
    nodes: Vec<Address>,
}

enum Datagram {
    ToServer(Bytes),
    ToClient(Address, Bytes),
}

impl Pair {
    pub(super) fn new(config: ClientConfig, faults: Faults, seed: u64) -> Self {
        let members = Members {
            epoch: 1,
            nodes: NODES.to_vec(),
        };
        Self {
            now: Instant::ZERO,
            server: Server::new(config.seq_window),
            client: Client::new(config, seed),
            faults,
            rng: SmallRng::seed_from_u64(seed),
            network: BTreeMap::new(),
            carried: 0,
            transmitted: 0,
            submitted: Vec::new(),
            done: Vec::new(),
            listening: members.clone(),
            group: members,
        }
    }

    /// Returns whether the client's caller knows the current nodes.
    pub(super) fn is_up_to_date(&self) -> bool {
        self.group.epoch == self.listening.epoch
    }

    /// Gives the node at index `place` a new address.
    pub(super) fn replace(&mut self, place: usize) {
        self.listening.epoch += 1;
        let address = Address::v4(Ipv4Addr::new(10, 0, 1, self.listening.epoch as u8), 9000);
        self.listening.nodes[place] = address;
    }

    /// Adopts the current members once the client has seen a newer epoch, like a real caller.
    fn follow(&mut self) {
        if self
            .client
            .newest_epoch()
            .is_some_and(|newest| newest.epoch > self.group.epoch)
        {
            self.group = self.listening.clone();
            self.client.set_nodes(self.now, &self.group.nodes);
        }
    }

    fn reaches_a_node(&self, target: Target) -> bool {
        match target {
            Target::Group => self
                .group
                .nodes
                .iter()
                .any(|node| self.listening.nodes.contains(node)),
            Target::Address(node) => self.listening.nodes.contains(&node),
        }
    }

    /// Submits an operation with a unique body. Every seventh body needs several packets.
    pub(super) fn submit(&mut self) {
        let number = self.submitted.len();
        let mut body = number.to_string().into_bytes();
        if number % 7 == 6 {
            body.resize(3000, b' ');
        }
        let body = Bytes::from(body);
        let ticket = self
            .client
            .submit(self.now, Class::Write, body.clone())
            .unwrap();
        self.submitted.push((ticket, body, self.done.len()));
    }

    /// Runs until the network is empty and the client is idle.
    pub(super) fn drive(&mut self) {
        while self.step(Instant::FAR_FUTURE) {}
    }

    /// Runs for `time`.
    pub(super) fn drive_bounded(&mut self, time: Duration) {
        let end = self.now + time;
        while self.step(end) {}
        self.now = end;
    }

    /// Drains the client and processes the next event. Returns `false` if there is none by `end`.
    fn step(&mut self, end: Instant) -> bool {
        let timeout = loop {
            match self.client.poll_output(self.now) {
                ClientOutput::Transmit { target, packet } => {
                    self.transmitted += 1;
                    if self.reaches_a_node(target) {
                        self.carry(|| Datagram::ToServer(packet.clone()));
                    }
                }
                ClientOutput::Done(completion) => {
                    assert!(self.now.since(completion.submitted) <= self.client.config().timeout);
                    self.done.push(completion);
                }
                ClientOutput::Timeout(at, _) => break at,
            }
        };

        let arrival = self
            .network
            .first_key_value()
            .map_or(Instant::FAR_FUTURE, |(&(at, _), _)| at);
        let next = arrival.min(timeout);
        if next == Instant::FAR_FUTURE || next > end {
            return false;
        }

        self.now = self.now.max(next);
        if arrival > timeout {
            self.client.handle_timeout(self.now);
            return true;
        }

        match self.network.pop_first() {
            None => {}
            Some((_, Datagram::ToClient(from, packet))) => {
                self.client.handle_datagram(self.now, from, &packet);
                self.follow();
            }
            Some((_, Datagram::ToServer(packet))) => {
                if self.rng.random_bool(self.faults.expiry) {
                    self.server.sessions.clear();
                }
                let refuse = self.rng.random_bool(self.faults.refusal);
                let Members { epoch, nodes } = &self.listening;
                let node = nodes[self.rng.random_range(0..nodes.len())];
                for reply in self.server.handle(self.now, &packet, refuse, *epoch) {
                    self.carry(|| Datagram::ToClient(node, reply.clone()));
                }
            }
        }
        true
    }

    fn carry(&mut self, datagram: impl Fn() -> Datagram) {
        let copies = 1 + u32::from(self.rng.random_bool(self.faults.duplication));
        for _ in 0..copies {
            if self.rng.random_bool(self.faults.loss) {
                continue;
            }
            let latency = self
                .rng
                .random_range(self.faults.latency_min..=self.faults.latency_max);
            self.carried += 1;
            self.network
                .insert((self.now + latency, self.carried), datagram());
        }
    }

    pub(super) fn check(&self) {
        let mut ended: BTreeMap<Ticket, &Outcome> = BTreeMap::new();
        for completion in &self.done {
            assert!(
                ended
                    .insert(completion.ticket, &completion.outcome)
                    .is_none(),
                "ended twice: {completion:?}"
            );
        }

        for (ticket, body, _) in &self.submitted {
            let executions = self
                .server
                .executed
                .iter()
                .filter(|(_, executed)| executed == body)
                .count();
            assert!(executions <= 1, "executed {executions} times: {body:?}");
            match ended.get(ticket) {
                None => panic!("never ended: {body:?}"),
                Some(Outcome::Ok(reply)) => {
                    assert_eq!(executions, 1);
                    assert_eq!(
                        reply.strip_suffix(&body[..]),
                        Some(&b"did "[..]),
                        "the reply belongs to another operation"
                    );
                }
                Some(Outcome::NotExecuted(NotExecuted::NeverSent | NotExecuted::Overloaded)) => {
                    assert_eq!(executions, 0)
                }
                Some(Outcome::Unknown) => {}
                Some(Outcome::Expired) => assert!(self.faults.expiry > 0.0),
                Some(outcome) => panic!("{outcome:?}"),
            }
        }

        assert_eq!(self.done.len(), self.submitted.len());
        self.check_fencing();
        assert_eq!(
            (
                self.client.outstanding(),
                self.client.sender.requests().in_flight(),
                self.client.held()
            ),
            (0, 0, 0)
        );

        // With nothing outstanding, the invariants rule out timers and old sessions.
        assert_eq!(
            (self.client.sender.requests().len(), self.client.check()),
            (0, Ok(()))
        );
        // Abandoned operations advance `first_unacked` too, so it now equals the next seq.
        if let Some(session) = self
            .client
            .session()
            .and_then(|client| self.client.sessions.table.get(client))
        {
            assert!(session.has_space(1));
        }
    }
}

impl Pair {
    /// Within a session, an operation never executes after one that was submitted after it ended.
    fn check_fencing(&self) {
        let executions: BTreeMap<&Bytes, (usize, u64)> = self
            .server
            .executed
            .iter()
            .enumerate()
            .map(|(order, ((client, _), body))| (body, (order, *client)))
            .collect();
        let execution = |ticket| {
            let (_, body, _) = self.submitted.iter().find(|(other, ..)| *other == ticket)?;
            executions.get(body).copied()
        };
        for (ticket, _, ended_before) in &self.submitted {
            let Some((order, client)) = execution(*ticket) else {
                continue;
            };
            for ended in &self.done[..*ended_before] {
                if let Some((earlier, same)) = execution(ended.ticket)
                    && same == client
                {
                    assert!(earlier < order, "{ended:?} was executed after {ticket:?}");
                }
            }
        }
    }
}

/// A minimal server that executes each seq once, and ignores those below `first_unacked`.
struct Server {
    seq_window: u64,
    endpoint: server::Server,
    next_index: u64,
    sessions: BTreeMap<u64, Table>,
    executed: Vec<((u64, u64), Bytes)>,
}

#[derive(Default)]
struct Table {
    first_unacked: u64,
    replies: BTreeMap<u64, (u64, Bytes)>,
}

impl Server {
    fn new(seq_window: u64) -> Self {
        let config = config();
        Self {
            seq_window,
            endpoint: server::Server::new(ServerConfig {
                reassembly: config.reassembly,
                ..ServerConfig::default()
            }),
            next_index: 1,
            sessions: BTreeMap::new(),
            executed: Vec::new(),
        }
    }

    fn handle(&mut self, now: Instant, packet: &[u8], refuse: bool, epoch: u64) -> Vec<Bytes> {
        self.endpoint.handle_timeout(now);
        let mut datagram = server::Datagram::parse(packet);
        let event = self.endpoint.handle_datagram(
            now,
            Via::Group,
            Address::v4(Ipv4Addr::LOCALHOST, 5000),
            &mut datagram,
        );
        let Some(ServerEvent::Request(request)) = event else {
            return self
                .endpoint
                .poll_transmit()
                .map(|(_, ack)| ack)
                .into_iter()
                .collect();
        };

        // Pulls aren't supported, so the client has to retransmit the request.
        if request.extensions.entry_index.is_some() {
            return Vec::new();
        }
        if refuse {
            return vec![control_packet(MessageType::Drop, request.rid, b"DROP")];
        }

        let asked = request.extensions.session.unwrap();
        let mut head = MessageHead {
            kind: MessageType::Response,
            policy: request.policy,
            rid: request.rid,
            extensions: Extensions {
                session: Some(asked),
                epoch: Some(epoch),
                ..Extensions::default()
            },
        };

        if asked.client == 0 {
            let index = self.order();
            self.sessions.insert(
                index,
                Table {
                    first_unacked: 1,
                    ..Table::default()
                },
            );
            head.extensions.session = Some(wire::Session {
                client: index,
                ..asked
            });
            head.extensions.entry_index = Some(index);
            return packets_of(&head, b"");
        }

        let index = self.next_index;
        let Some(table) = self.sessions.get_mut(&asked.client) else {
            head.extensions.status = Some(ReplyStatus::Expired);
            return packets_of(&head, b"");
        };

        let is_keep_alive = asked.seq == 0;
        if is_keep_alive {
            return packets_of(&head, b"");
        }

        assert!(asked.first_unacked <= asked.seq);
        table.first_unacked = table.first_unacked.max(asked.first_unacked);
        table.replies = table.replies.split_off(&table.first_unacked);
        if asked.seq < table.first_unacked {
            return Vec::new();
        }
        assert!(
            asked.seq < asked.first_unacked + self.seq_window,
            "beyond the window: {asked:?}"
        );

        let (index, reply) = table.replies.entry(asked.seq).or_insert_with(|| {
            self.executed
                .push(((asked.client, asked.seq), request.body.clone()));
            (index, [b"did ", &request.body[..]].concat().into())
        });
        head.extensions.entry_index = Some(*index);
        let packets = packets_of(&head, reply);
        self.order();
        packets
    }

    fn order(&mut self) -> u64 {
        self.next_index += 1;
        self.next_index - 1
    }
}
