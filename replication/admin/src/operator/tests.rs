use std::io;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use hovercraft_core::admin::{AdminCommand, AdminMessage, MembersReport, Query};
use hovercraft_core::client::{Contacts, Endpoint, EndpointOutput, Receivers, Recipient};
use hovercraft_core::id::{GroupId, Incarnation, MemberId, NodeId};
use hovercraft_core::membership::{Addresses, Membership};
use hovercraft_core::node::AdminRequest;
use r2p2::client::ClientConfig;
use r2p2::server::{Datagram, Server, ServerConfig, ServerEvent, Via};
use r2p2::wire::BASE_PACKET_MAX;

use super::*;

fn address(node: u16) -> Address {
    Address::new([10, 0, 0, 1], 7000 + node)
}

/// A network where only the `foreign` nodes, which belong to group 1, reply.
struct Network {
    now: Instant,
    endpoint: Endpoint,
    foreign: Vec<Address>,
}

impl Network {
    /// Answers membership queries, and panics on any other request to a foreign node.
    fn deliver(&mut self, to: Address, packet: &[u8]) {
        if !self.foreign.contains(&to) {
            return;
        }
        let mut server = Server::new(ServerConfig::default());
        let mut datagram = Datagram::parse(packet);
        let event = server.handle_datagram(self.now, Via::Unicast, address(9), &mut datagram);
        if let Some(ServerEvent::Request(request)) = event {
            let request = AdminRequest::new(request);
            assert!(
                matches!(request.decode(), Ok(AdminMessage::Query(Query::Members))),
                "only queries are sent"
            );

            let reply = foreign_report().encode();
            request.respond(1, &reply, BASE_PACKET_MAX, &mut |packet| {
                self.endpoint.handle_datagram(self.now, to, &packet);
            });
        }
    }
}

impl Transport for Network {
    fn now(&self) -> Instant {
        self.now
    }

    fn lend_endpoint(&mut self, call: &mut dyn FnMut(&mut Endpoint, Instant)) {
        call(&mut self.endpoint, self.now);
    }

    fn completions(&mut self, timeout: Duration) -> BoxFuture<'_, io::Result<Vec<Completion>>> {
        Box::pin(async move {
            let mut completions = Vec::new();
            loop {
                match self.endpoint.poll_output(self.now) {
                    EndpointOutput::Transmit {
                        to: Recipient::Address(to),
                        packet,
                    } => self.deliver(to, &packet),
                    EndpointOutput::Transmit { .. } => {
                        panic!("an operator sends nothing to the group")
                    }
                    EndpointOutput::Done(completion) => completions.push(completion),
                    EndpointOutput::Timeout(..) => break,
                }
            }
            if completions.is_empty() {
                self.now += timeout;
            }
            Ok(completions)
        })
    }
}

/// Returns the report of group 1, whose nodes have the same ids and addresses as those of group 2.
fn foreign_report() -> MembersReport {
    let voter = |node| {
        let addresses = Addresses {
            peers: address(100 + node),
            requests: address(node),
            group_requests: None,
        };
        (MemberId::new(NodeId(node), Incarnation(1)), addresses)
    };
    MembersReport {
        group: GroupId(1),
        cluster: ClusterId::UNKNOWN.complete_with(1),
        membership: Membership::from_voters((1..=4).map(voter)),
        leader: Some(NodeId(1)),
        term: 1,
        ..MembersReport::default()
    }
}

/// An operator for group 2, with four nodes. Group 1 answers at the first `foreign` addresses.
fn operator_among(foreign: u16) -> Operator<Network> {
    let contacts = Contacts {
        group_id: GroupId(2),
        epoch: u64::MAX,
        nodes: (1..=4).map(|node| (NodeId(node), address(node))).collect(),
        group: Receivers::Unicast(Vec::new()),
        has_frontend: false,
    };
    Operator::new(Network {
        now: Instant::ZERO,
        endpoint: Endpoint::new(
            ClientConfig {
                sessions: false,
                ..ClientConfig::default()
            },
            contacts,
            1,
        ),
        foreign: (1..=foreign).map(address).collect(),
    })
}

#[track_caller]
fn error_of<T>(command: impl Future<Output = Result<T, OperatorError>>) -> OperatorError {
    let polled = pin!(command).poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(Err(error)) = polled else {
        panic!("the command must fail without waiting")
    };
    error
}

#[test]
fn no_command_is_sent_to_another_group() {
    for error in [
        error_of(operator_among(4).remove(NodeId(2), QUERY_TIMEOUT)),
        error_of(operator_among(4).recover(NodeId(2), address(2), QUERY_TIMEOUT)),
        error_of(operator_among(4).command_to(
            address(2),
            &AdminCommand::Snapshot(0),
            QUERY_TIMEOUT,
        )),
    ] {
        let is_named = matches!(
            error,
            OperatorError::OtherGroup {
                found: GroupId(1),
                configured: GroupId(2),
                ..
            }
        );
        assert!(is_named, "{error}");
    }
}

#[test]
fn only_a_majority_of_foreign_nodes_explains_why_no_member_answers() {
    for foreign in [1, 2] {
        let error = error_of(operator_among(foreign).members(QUERY_TIMEOUT));
        assert!(
            matches!(error, OperatorError::NoReply { .. }),
            "{foreign} foreign nodes: {error}"
        );
    }
    let error = error_of(operator_among(3).members(QUERY_TIMEOUT));
    assert!(matches!(error, OperatorError::OtherGroup { .. }), "{error}");
}
