use std::time::Duration;

use hovercraft_admin::start::{Refusal, Socket, Startup, Write};
use hovercraft_core::storage::Identity;
use hovercraft_core::{ClusterId, NodeId};
use r2p2::Address;
use r2p2::server::Via;

use super::disk::DiskMut;
use super::hosts::Nodes;
use super::starter::{Action, Decision, Launch};
use crate::addresses::START_PORT;
use crate::event::EventKind;
use crate::flight::Party;
use crate::world::context::Context;
use crate::world::datagram::Datagram;
use crate::world::fabric::path::Fabric;
use crate::world::fabric::seals::Thread;
use crate::world::time::event_queue::ScheduledEvent;

const RESTART_DELAY_MAX: Duration = Duration::from_millis(10);

/// Drives a host's startup, retrying on failure. Its methods return the [`Startup`] once the node's
/// identity is known.
pub(super) struct Launcher<'a> {
    id: u16,
    nodes: &'a mut Nodes,
    fabric: &'a mut Fabric,
    cx: &'a mut Context,
}

impl<'a> Launcher<'a> {
    pub(super) fn new(
        id: u16,
        nodes: &'a mut Nodes,
        fabric: &'a mut Fabric,
        cx: &'a mut Context,
    ) -> Self {
        Self {
            id,
            nodes,
            fabric,
            cx,
        }
    }

    /// Creates a new startup process and drives it.
    pub(super) fn launch(&mut self, launch: Launch) -> Option<Startup> {
        let now = self.cx.now();
        let launch = Launch {
            join: launch.join || self.id > self.cx.config.nodes,
            ..launch
        };

        let host = &mut self.nodes[self.id];
        host.launch(
            now,
            launch,
            self.fabric.routes(),
            &self.cx.config,
            &self.cx.programs,
        );

        self.fabric
            .start_protectors(Party::Node(self.id), None, host.wall_time(now));
        if !launch.is_prompt {
            self.cx.record(EventKind::Start(self.id, "is launched"));
        }

        self.drive()
    }

    /// Feeds a datagram to the startup process and drives it.
    ///
    /// `socket` is `None` for the client socket that queries the members.
    pub(super) fn receive(
        &mut self,
        socket: Option<Socket>,
        datagram: Datagram,
    ) -> Option<Startup> {
        let now = self.cx.now();
        let host = &mut self.nodes[self.id];
        self.fabric
            .record_delivery(&datagram, host.is_starting(), self.cx);

        let date = host.wall_time(now);
        let starter = host.startup_process_mut()?;
        let datagram = self.fabric.unseal(datagram, date, self.cx)?;
        starter.receive(now, socket, datagram.source, datagram.packet);
        self.drive()
    }

    /// Performs the startup process's actions until it waits or finishes.
    pub(super) fn drive(&mut self) -> Option<Startup> {
        let id = self.id;
        let me = Party::Node(id);
        let now = self.cx.now();
        let addresses = self.nodes[id].addresses();
        self.nodes[id]
            .startup_process_mut()?
            .set_addresses(addresses);

        loop {
            match self.nodes[id].startup_process_mut()?.poll(now) {
                Action::Send(socket, to, packet) => {
                    let from = match socket {
                        Some(Socket::Requests) => addresses.requests,
                        Some(Socket::Peers) => addresses.peers,
                        None => Address::new(addresses.requests.ip(), START_PORT),
                    };
                    self.fabric
                        .transmit((me, from), to, Via::Unicast, packet, self.cx);
                    self.fabric
                        .flush(me, Thread::Network, self.nodes[id].wall_time(now), self.cx);
                }
                Action::Write(write) => self.apply_write(write),
                Action::Wait(None) => return None,
                Action::Wait(Some(at)) => {
                    self.cx
                        .event_queue
                        .schedule(at, ScheduledEvent::Start { id });
                    return None;
                }
                Action::End(decision) => return self.finish_or_retry(decision),
            }
        }
    }

    /// Applies a startup write to the host, first letting the checkers see any identity that it
    /// stores.
    fn apply_write(&mut self, write: Write) {
        match &write {
            Write::SetAside(_) => self.cx.tally.count("stale_stores_set_aside"),
            // An identity in the first epoch belongs to a founding member.
            Write::Store(identity) if identity.membership.epoch == 1 => {
                match self
                    .cx
                    .lineage
                    .check_founding(NodeId(self.id), identity.cluster)
                {
                    Ok(Some(old)) => self.replace_cluster(old, identity),
                    Ok(None) => {}
                    Err(violation) => self.cx.record_verdict(Err(violation)),
                }
            }
            Write::Store(identity) if !self.cx.lineage.is_replaced(identity.cluster) => {
                let verdict = self.cx.checkers_of(self.id).check_stored_identity(identity);
                self.cx.record_verdict(verdict);
            }
            _ => {}
        }
        self.nodes[self.id].apply_startup_write(write, &self.cx.config);
    }

    /// Switches to the new, empty cluster that `founder` started, and discards all data of the
    /// `old` one.
    fn replace_cluster(&mut self, old: ClusterId, founder: &Identity) {
        self.cx.tally.count("clusters_founded");
        self.cx.record(EventKind::Start(
            founder.member.node().0,
            "founds a cluster",
        ));

        // A host may still have stored an identity that the old cluster gave it.
        for id in 1..=self.cx.config.hosts() {
            if self.nodes[id].stored_identity().is_some() {
                DiskMut::new(id, self.nodes, self.cx).discard_data();
            }
        }

        let new_checkers = self.cx.new_checkers();
        self.cx.checkers[0].restore(new_checkers, old, 0);
        self.cx.checkers[0].set_initial_membership(&founder.membership);
    }

    fn finish_or_retry(&mut self, decision: Decision) -> Option<Startup> {
        let host = &mut self.nodes[self.id];
        let starter = host.take_startup_process()?;
        let failure = match decision {
            // A world has only one cluster at a time. A real node would wait for its operator to
            // wipe it.
            Ok(startup)
                if !startup.is_stored && self.cx.lineage.is_replaced(startup.identity.cluster) =>
            {
                host.replace_disk(&self.cx.config);
                "joined a cluster that was replaced"
            }
            Ok(startup) => return Some(startup),
            Err(Refusal::Host(_)) => {
                self.cx.tally.count("launches_crashed");
                if !self.cx.config.node.durable {
                    host.replace_disk(&self.cx.config);
                }
                "crashes during startup"
            }
            Err(Refusal::Incompatible(_)) => {
                host.record_rejected_build();
                self.cx.tally.count("builds_refused");
                "cannot start with its build"
            }
            Err(Refusal::Unreadable | Refusal::Alone { .. }) => {
                host.record_refused_disk();
                "cannot start"
            }
            Err(Refusal::Stopped) => "cannot start",
        };

        self.cx.record(EventKind::Start(self.id, failure));
        self.launch(Launch {
            delay_max: RESTART_DELAY_MAX,
            ..starter.options()
        })
    }
}
