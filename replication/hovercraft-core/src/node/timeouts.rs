//! Work that is due at a certain time, and the time of the next such work.

use r2p2::Instant;

use super::Node;
use super::leading::Leading;
use super::output::Output;
use super::snapshots::Receiver;
use crate::config::Mode;

impl Node {
    /// Does what is due. Must be called when the time of the last [`Output::Timeout`] has come.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.is_stopped {
            return;
        }
        self.is_unsettled = true;
        self.server.handle_timeout(now);
        self.drain_server(now);
        self.announce_to_forwarders(now);
        if self.config.mode == Mode::Unreplicated {
            self.keep_up_alone(now);
            return;
        }
        if let Some(leading) = &mut self.leading {
            leading.aggregation.check_deadline(now);
        }
        if now >= self.next_tick {
            // A process that was paused does not make up for the ticks that it has missed. It would
            // conclude from its own absence that the leader has failed, although datagrams of the
            // leader may be waiting in its sockets.
            self.next_tick = now + self.config.timing.tick;
            self.tick(now);
        }
        let (term, last) = (self.consensus.term(), self.consensus.log().last());
        if let Some(append) = self.pending_appends.take_overdue(now, term, last) {
            self.reject_overdue_append(now, append);
        }
        self.stand_in_turn(now);
        self.fetch_missing_bodies(now);
        self.repeat_unacknowledged(now);
        self.continue_transfer(now);
    }

    /// Advances Raft's clock, and does what is due at regular intervals.
    fn tick(&mut self, now: Instant) {
        self.inquiries.tick();
        self.count_leader_silence(now);
        if self.may_stand(now) {
            self.consensus.tick();
        }
        self.advance(now);
        // A leader drops requests earlier than its followers do: it may no longer order them, and
        // they would take the room of others.
        let expired = match self.leading {
            Some(_) => self.unordered.expire_older(now, self.config.timing.order_age_max),
            None => self.unordered.expire(now),
        };
        self.counters.unordered_requests_expired += expired as u64;
        self.expire_reads(now);
        self.counters.peer_messages_ignored_incomplete += self.peer_packets.expire(now) as u64;
        if self.leading.is_some() {
            if self.heard_quorum(now, self.config.timing.election_min()) {
                self.note_commit_of_leader(now, self.consensus.commit());
            }
            self.check_time_of_day(now);
            self.watch_for_deafness(now);
            self.watch_for_standstill(now);
            self.record_moves(now);
        } else {
            self.send_hint(now);
            self.search_for_leader(now);
        }
        self.introduce_itself(now);
        self.ask_refuser(now);
        self.check_addresses(now);
        self.exchange_storage_news(now);
        self.compare_states(now);
        self.maintain_snapshots(now);
        self.server.set_acknowledging(self.acknowledges_handshakes(now));
    }

    pub(super) fn next_timeout(&self) -> Output {
        if self.is_stopped {
            return Output::Timeout(Instant::FAR_FUTURE, "stopped");
        }
        let mut next = (Instant::FAR_FUTURE, "nothing");
        let mut at = |candidate: Option<Instant>, why: &'static str| {
            if let Some(candidate) = candidate
                && candidate < next.0
            {
                next = (candidate, why);
            }
        };
        at(self.server.next_timeout(), "forget incomplete requests");
        at(self.forwarders.next_announcement(), "report to gateways or routers");
        at(self.timekeeper.wake_at(), "fire timers, or keep sessions alive");
        if self.config.mode != Mode::Unreplicated {
            at(Some(self.next_tick), "tick");
            at(self.election.next_due(), "stand for election");
            at(self.fetcher.next_due(), "ask for missing bodies");
            at(self.pending_appends.next_overdue(self.consensus.log().last()), "give up on a missing Append");
            at(self.following.report_at(), "report applied entries");
            at(self.leading.as_ref().and_then(Leading::next_repeat), "repeat an unacknowledged Append");
            at(self.aggregator_due(), "arm the aggregator, or continue without it");
            at(self.snapshots.receiver.as_ref().and_then(Receiver::next_due), "ask again for a snapshot");
        }
        Output::Timeout(next.0, next.1)
    }
}
