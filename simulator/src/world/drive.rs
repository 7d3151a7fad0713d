//! Delivery of events to the cores, and execution of their outputs.

use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::applier::Work;
use hovercraft_core::message::{AppendAck, Message};
use hovercraft_core::node::StopReason;
use hovercraft_core::snapshot::ArchiveEvent;
use hovercraft_core::{Destination, NodeId, Output};
use r2p2::server::Via;
use r2p2::{Address, Instant};

use super::addresses::{PEER_PORT, peer_address};
use super::archive::Job;
use super::disk::Disk;
use super::host::{Host, Running};
use super::network::Datagram;
use super::{EventKind, ScheduledEvent, World, mix};
use crate::checkers::notices::{self, Knowledge};
use crate::checkers::{self, Checkers};
use crate::flight::{Party, internal, message};

impl World {
    /// Hands a datagram to its receiver, and lets the receiver act.
    pub(super) fn deliver(&mut self, datagram: Datagram) {
        let to = datagram.to;
        self.hand_in(datagram, true);
        if let Party::Node(id) = to
            && self.node(id).is_some()
        {
            self.drive_node(id);
        }
    }

    /// Hands a datagram to its receiver. A node acts only when it is driven, all others at once.
    pub(super) fn hand_in(&mut self, datagram: Datagram, is_first_of_batch: bool) {
        let Datagram { id, to, address, via, from, what, packet, is_corrupt } = datagram;
        self.delivered += 1;
        self.trace = mix(self.trace, self.now.as_nanos());
        self.trace = mix(self.trace, address.word());
        let (words, rest) = packet.as_chunks::<8>();
        for word in words {
            self.trace = mix(self.trace, u64::from_be_bytes(*word));
        }
        self.trace = mix(self.trace, rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)));
        let now = self.local_now(to);
        let sender = self.party(from);
        self.traffic.delivered(sender, to, id, if is_corrupt { "garbage" } else { what });
        let len = packet.len();
        self.record_event(match to {
            Party::Node(node) if self.host(node).running.is_none() => {
                EventKind::Unheard { id, from: sender, to, what, len }
            }
            _ => EventKind::Delivered { id, from: sender, to, what, len },
        });
        match to {
            Party::Node(id) => {
                let group = self.group_of(id);
                if self.host(id).running.is_some()
                    && sender != Party::Raw
                    && Checkers::inspects(what)
                    && let Some((envelope, message)) = message(&packet)
                {
                    self.checkers[group].received(NodeId(id), &envelope, &message);
                }
                // An earlier datagram of the batch may have stopped the node, which then counts
                // nothing.
                if address.port() == PEER_PORT && is_first_of_batch {
                    self.deceive_node(id, from, &packet);
                }
                // A real socket need not deliver the sender's own multicast, so it does not count
                // as received.
                let own = from == self.peers_of(id);
                let host = self.host_mut(id);
                let Some(running) = &mut host.running else { return };
                host.packets.received += u64::from(!own);
                if address.port() == PEER_PORT {
                    let before = Knowledge::at(what, running.node.consensus());
                    running.node.handle_peer_packet(now, from, &packet);
                    if let Some(before) = before
                        && let Some(after) = Knowledge::at(what, running.node.consensus())
                        && let Err(violation) = notices::check(NodeId(id), before, after)
                    {
                        self.report(violation);
                    }
                } else {
                    running.node.handle_client_packet(now, via, from, &packet);
                }
            }
            Party::Client(number) => {
                self.clients[number].core.handle_datagram(now, from, &packet);
                self.drive_client(number);
            }
            Party::Aggregator(number) => self.deliver_to_aggregator(number, from, packet),
            Party::Gateway => self.deliver_to_gateway(from, packet),
            Party::Raw => {
                self.export(from, address, &packet);
                self.mailboxes.entry(address).or_default().push(packet);
            }
        }
    }

    pub(super) fn wake_node(&mut self, id: u16) {
        let now = self.local_now(Party::Node(id));
        let host = self.host_mut(id);
        if let Some(running) = &mut host.running {
            running.node.handle_timeout(now);
            running.node.probe_paths(now);
            self.drive_node(id);
        }
    }

    /// Executes all outputs of a node, and schedules its next timeout.
    pub(super) fn drive_node(&mut self, id: u16) {
        let drained = self.drain_node(id);
        let Drained { sends, replies, feedback, sync, archive, end, .. } = drained;
        // A node that crashes or stops in the middle of its work may leave its queues unsettled.
        let settled = matches!(end, End::Waits(_));
        if let Err(violation) = drained.found.and_then(|()| self.check_node(id, settled, &sends, &replies)) {
            self.report(violation);
        }
        self.record_role_change(id);
        if let Some(wait) = sync {
            let process = self.host(id).process;
            self.schedule(self.now + wait, ScheduledEvent::Synced { id, process });
        }
        if let Some(wait) = archive {
            let process = self.host(id).process;
            self.schedule(self.now + wait, ScheduledEvent::Archived { id, process });
        }
        for output in sends {
            self.send(id, output);
        }
        for (to, packet) in replies.into_iter().chain(feedback) {
            self.send(id, Output::Client { to, packet });
        }
        match end {
            End::Crashed => self.kill(id),
            End::Stopped(reason) => {
                self.record_event_with(EventKind::Stopped(id), || reason.to_string());
                self.forget(id);
                self.host_mut(id).stopped = Some(reason);
            }
            End::Waits(timeout) => {
                if self.host(id).running.is_some() {
                    self.set_alarm(Party::Node(id), timeout);
                    self.schedule_report(id);
                }
            }
        }
    }

    /// Takes a node's outputs until it has none left, and collects what it sends.
    fn drain_node(&mut self, id: u16) -> Drained {
        let now = self.local_now(Party::Node(id));
        let mut drained = Drained {
            sends: Vec::new(),
            replies: Vec::new(),
            feedback: Vec::new(),
            sync: None,
            archive: None,
            found: Ok(()),
            end: End::Waits(Instant::FAR_FUTURE),
        };
        let group = self.group_of(id);
        // Jumps and stalls of a host's monotonic clock do not change its time of day.
        let (uptime, time_of_day) = (self.now.since(Instant::ZERO), self.time_of_day(id));
        let Host { running, disk, archive, crash_after, others, epoch, service, .. } =
            &mut self.hosts[usize::from(id - 1)];
        let Some(running) = running else { return drained };
        running.node.set_time_of_day(now, uptime, time_of_day);
        loop {
            let output = running.node.poll_output(now);
            if !matches!(output, Output::Timeout(..))
                && let Some(left) = crash_after
            {
                let Some(less) = left.checked_sub(1) else {
                    drained.end = End::Crashed;
                    return drained;
                };
                *left = less;
            }
            match output {
                Output::Apply(Work::Snapshot(wanted)) => {
                    let wait = archive.push(Job::Take(wanted, Box::new(running.applier.freeze())));
                    drained.archive = drained.archive.or(wait);
                }
                Output::Apply(Work::Install(info)) => {
                    let mut opened = archive
                        .open(&info)
                        .expect("an archive keeps its snapshots intact")
                        .expect("an archive keeps a snapshot until it is installed");
                    drained.found = drained.found.and(running.finish_workers());
                    running.applier.restore(&mut opened.state).expect("a frozen state can be restored");
                    running.twin.iter_mut().for_each(|twin| twin.install(&running.applier));
                    let installed = self.checkers[group].installed(&running.node, info.index, &running.applier);
                    drained.found = drained.found.and(installed);
                    running.node.handle_archive(now, ArchiveEvent::Installed(info));
                }
                Output::Archive(work) => drained.archive = drained.archive.or(archive.push(Job::Work(work))),
                Output::Apply(work) => {
                    let entry = match &work {
                        Work::Apply(committed) => Some((committed.index, committed.entry, committed.body.clone())),
                        Work::Answer { .. }
                        | Work::Epoch(_)
                        | Work::AnswerAt(..)
                        | Work::Forwarders(_)
                        | Work::Checkpoint
                        | Work::Snapshot(_)
                        | Work::Install(_)
                        | Work::Skip(_)
                        | Work::SkipCallbacks(_)
                        | Work::Repeat { .. }
                        | Work::Reset => None,
                        Work::Query { request, .. } => {
                            drained.found =
                                drained.found.and(self.checkers[group].read_directly(&running.node, request));
                            None
                        }
                    };
                    let (twin, earlier) =
                        (running.twin.as_mut().map(|twin| (twin, work.clone())), drained.replies.len());
                    let effect = running
                        .applier
                        .handle(work, &mut |to, packet| drained.replies.push((to, packet)))
                        .expect("simulated services do not panic");
                    running.applier.flush_feedback(&mut |to, packet| drained.feedback.push((to, packet)));
                    let checkpoint = running.applier.take_checkpoint();
                    if let Some(checkpoint) = checkpoint {
                        running.node.handle_checkpoint(now, checkpoint);
                    }
                    if let Some((index, entry, body)) = entry {
                        let applied = self.checkers[group].applied(
                            &running.node,
                            index,
                            (&entry, &body),
                            effect,
                            &running.applier,
                        );
                        drained.found = drained.found.and(applied);
                    }
                    if let Some((twin, work)) = twin {
                        drained.found = drained.found.and(twin.follow(work, &drained.replies[earlier..], checkpoint));
                    }
                }
                Output::Persist(batch) => match disk.as_mut().expect("durable nodes have disks").submit(batch) {
                    Ok(wait) => drained.sync = drained.sync.or(wait),
                    Err(error) => running.node.handle_storage_error(error),
                },
                Output::Members(members) => {
                    *epoch = members.epoch;
                    let all = members.members.values().map(|member| member.addresses.peers);
                    *others = all.filter(|at| super::addresses::octets(*at)[3] != id as u8).collect();
                }
                Output::Admin(request) => {
                    if running.node.serve_admin(now, &request).is_some() {
                        running.node.answer_admin(&request, &[]);
                    }
                }
                Output::Stop(reason) => {
                    drained.end = End::Stopped(reason);
                    return drained;
                }
                Output::Timeout(..)
                    if service.delay.is_zero() && running.applier.applied() > running.node.applied() =>
                {
                    running.report_applied(now);
                }
                Output::Timeout(deadline, _) => {
                    drained.end = End::Waits(deadline);
                    return drained;
                }
                output @ (Output::Peers { .. } | Output::Client { .. }) => {
                    // The leader may begin a membership change before it has no more outputs.
                    if let Output::Peers { to: to @ Destination::Aggregator { .. }, packet } = &output
                        && internal(packet) == "arm"
                        && let Some((envelope, arm)) = message(packet)
                    {
                        drained.found =
                            drained.found.and(self.checkers[group].sent(&running.node, *to, &envelope, &arm));
                    }
                    drained.sends.push(output);
                }
            }
        }
    }

    /// Runs the checkers for the state of a node between two datagrams of a batch.
    pub(super) fn check_between(&mut self, id: u16) {
        if let Err(violation) = self.check_node(id, false, &[], &[]) {
            self.report(violation);
        }
    }

    /// Runs the checkers for the state of a node and for everything that it sends.
    fn check_node(
        &mut self,
        id: u16,
        settled: bool,
        sends: &[Output],
        replies: &[(Address, Bytes)],
    ) -> checkers::Result {
        let group = self.group_of(id);
        let Host { running, disk, archive, .. } = &self.hosts[usize::from(id - 1)];
        let Some(Running { node, .. }) = running else { return Ok(()) };
        self.checkers[group].acted(node)?;
        if settled {
            self.checkers[group].settled(node)?;
        }
        // Entries in a snapshot may be missing from the log on disk.
        let safe_term = |disk: &Disk, index| archive.term_at(index).or_else(|| disk.term_at(index));
        if let Some(disk) = disk {
            let persisted = node.consensus().persisted();
            let term = node.consensus().log().term_at(persisted);
            checkers::persisted::counted(NodeId(id), persisted, term, safe_term(disk, persisted))?;
        }
        for output in sends {
            let Output::Peers { to, packet } = output else { continue };
            let what = internal(packet);
            if !Checkers::inspects(what) || what == "arm" {
                continue;
            }
            let Some((envelope, message)) = message(packet) else { continue };
            self.checkers[group].sent(node, *to, &envelope, &message)?;
            if let Some(disk) = disk {
                let to = match to {
                    Destination::Peer { node, .. } => Some(*node),
                    Destination::Group | Destination::Aggregator { .. } => None,
                };
                let safe = disk.hard_state();
                checkers::persisted::voted(node.me(), safe, envelope.term, to, &message)?;
                if let Message::AppendAck(AppendAck { matched, .. }) = message {
                    checkers::persisted::acknowledged(NodeId(id), envelope.term, matched, safe.term)?;
                    // A later datagram of the same batch may have replaced the entry.
                    if envelope.term == node.consensus().term() {
                        let term = node.consensus().log().term_at(matched);
                        checkers::persisted::counted(NodeId(id), matched, term, safe_term(disk, matched))?;
                    }
                }
            }
        }
        for (_, packet) in replies {
            self.checkers[group].answered(NodeId(id), packet)?;
        }
        Ok(())
    }

    fn send(&mut self, id: u16, output: Output) {
        let me = Party::Node(id);
        if let Output::Peers { to: Destination::Group, packet } = &output
            && self.config.unicast
        {
            let aggregator = self.config.node.aggregator;
            for at in self.host(id).others.clone().into_iter().chain(aggregator) {
                self.host_mut(id).packets.sent += 1;
                self.transmit(me, self.peers_of(id), self.party(at), at, Via::Group, packet.clone());
            }
            return;
        }
        self.host_mut(id).packets.sent += 1;
        match output {
            Output::Peers { to: Destination::Peer { at, .. } | Destination::Aggregator { at }, packet } => {
                self.transmit(me, self.peers_of(id), self.party(at), at, Via::Unicast, packet);
            }
            Output::Peers { to: Destination::Group, packet } => {
                self.transmit_to_group(me, self.peers_of(id), peer_address, packet);
            }
            Output::Client { to, packet } => {
                self.transmit(me, self.requests_of(id), self.party(to), to, Via::Unicast, packet);
            }
            _ => {}
        }
    }
}

/// Collected outputs of a node.
struct Drained {
    sends: Vec<Output>,
    replies: Vec<(Address, Bytes)>,
    /// FEEDBACK for gateways and routers.
    feedback: Vec<(Address, Bytes)>,
    /// Duration of a sync that has begun.
    sync: Option<Duration>,
    /// Duration of an archive job that has begun.
    archive: Option<Duration>,
    found: checkers::Result,
    end: End,
}

/// Reason why a node has no more outputs.
enum End {
    /// The node waits, at most until this time.
    Waits(Instant),
    Stopped(StopReason),
    /// The node has crashed ([`World::crash_after`]): its next outputs are lost.
    Crashed,
}
