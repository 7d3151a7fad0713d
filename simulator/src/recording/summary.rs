use std::fmt::Write;

use bytes::Bytes;
use hovercraft_core::message::{AppendAck, Envelope, Message, Refusal, RepairOffer};
use r2p2::Digest;
use r2p2::wire::{Feedback, Header, Items, MessageType, Nodes, Packet, ReplyStatus, Sack};

use crate::{bundles, flight};

/// Describes a datagram, even a malformed one.
pub fn summary(
    datagram: &Bytes,
    request: fn(&[u8]) -> String,
    reply: fn(&[u8]) -> String,
) -> String {
    let packet = match Packet::new_checked(&datagram[..]) {
        Ok(packet) => packet,
        Err(error) => return format!("malformed: {error}"),
    };
    let header = match Header::parse(&packet) {
        Ok(header) => header,
        Err(error) => return format!("malformed: {error}"),
    };

    let body = packet.payload();
    match header.kind {
        _ if Items::of_packet(&header, body).is_some() => {
            let singles = bundles::packets(datagram.clone());
            let summaries = singles.iter().map(|packet| summary(packet, request, reply));
            let count = header.extensions.bundle.unwrap_or_default();
            format!("bundle of {count}: {}", short_list(summaries))
        }
        MessageType::RaftMessage if header.first && header.last => {
            match flight::message(datagram) {
                Some((envelope, message)) => internal_summary(&envelope, &message),
                None => "malformed internal message".to_owned(),
            }
        }
        MessageType::RaftRequest | MessageType::RaftReply | MessageType::RaftMessage => {
            header.to_string()
        }
        MessageType::Request => request_summary(&header, body, request) + &header_fields(&header),
        MessageType::Response => response_summary(&header, body, reply) + &header_fields(&header),
        MessageType::Feedback if matches!(Nodes::of(&packet), Ok(Some(_))) => {
            "lists the members".to_owned()
        }
        MessageType::Feedback if body.len() > Feedback::LEN => {
            format!("{} requests are answered", body.len() / Feedback::LEN)
        }
        MessageType::Feedback => match Feedback::parse(body) {
            Ok(feedback) => feedback.to_string(),
            Err(error) => format!("malformed: {error}"),
        },
        MessageType::Ack => format!("send the remaining packets of rid {}", header.rid),
        MessageType::Event => match header.extensions.session {
            Some(session) if session.seq == 0 => "probe for missing events".to_owned(),
            Some(session) => format!("event {}", session.seq),
            None => header.to_string(),
        },
        MessageType::InProgress => format!("rid {} is in progress", header.rid),
        MessageType::Drop => format!("rid {} refused", header.rid),
    }
}

fn request_summary(header: &Header, body: &[u8], describe: fn(&[u8]) -> String) -> String {
    // Session control messages are marked by a client id or seq of 0.
    match header.extensions.session {
        _ if header.extensions.admin => "admin".to_owned(),
        Some(_) if header.extensions.entry_index.is_some() && body.is_empty() => "poll".to_owned(),
        Some(_) if header.extensions.entry_index.is_some() => "pull".to_owned(),
        Some(session) if session.client == 0 => "open a session".to_owned(),
        Some(session) if session.seq == 0 && body.len() >= Sack::LEN_MIN => "sack".to_owned(),
        Some(session) if session.seq == 0 => "update the session".to_owned(),
        _ if header.first => describe(body),
        _ => format!("packet {}", header.order),
    }
}

fn response_summary(header: &Header, body: &[u8], describe: fn(&[u8]) -> String) -> String {
    if !header.first {
        return format!("packet {}", header.order);
    }

    match header.extensions.status {
        None => match header.extensions.session {
            Some(session) if session.client == 0 => "session opened".to_owned(),
            Some(session) if session.seq == 0 => "updated".to_owned(),
            _ => describe(body),
        },
        Some(ReplyStatus::ServiceError) => {
            format!("service error: {}", String::from_utf8_lossy(body))
        }
        Some(ReplyStatus::Refused) => format!("refused: {}", String::from_utf8_lossy(body)),
        Some(status) => status.to_string().to_lowercase(),
    }
}

/// Formats the session, rid, entry index and fragment position, where present.
fn header_fields(header: &Header) -> String {
    let mut text = String::new();
    if let Some(session) = header.extensions.session {
        _ = write!(text, " · session {} seq {}", session.client, session.seq);
    }
    _ = write!(text, " · rid {}", header.rid);
    if let Some(index) = header.extensions.entry_index {
        _ = write!(text, " · index {index}");
    }

    if !header.first {
        text.push_str(" · later packet");
    } else if !header.last {
        _ = write!(text, " · first of {}", header.order);
    }
    text
}

fn internal_summary(envelope: &Envelope, message: &Message) -> String {
    let term = envelope.term;
    match message {
        Message::Append(append) => {
            let prev = append.prev;
            let last = append.last();
            let entries = match append.entries.0.len() {
                0 => "no entries".to_owned(),
                1 => format!("entry {last}"),
                _ => format!("entries {}–{last}", prev + 1),
            };
            let arm = arm_suffix(append.arm);
            let prev_term = append.prev_term;
            let commit = append.commit;
            format!("term {term}: {entries} after {prev} of term {prev_term}, commit {commit}{arm}")
        }
        Message::AppendAck(ack) => ack_summary(term, ack),
        Message::Heartbeat(heartbeat) => format!(
            "term {term}: last {}, commit {}",
            heartbeat.last, heartbeat.commit
        ),
        Message::CommitNotice(notice) => format!("term {term}: commit {}", notice.commit),
        Message::ReadRound(message) => {
            let round = message
                .round
                .map(|round| format!(", round {round}"))
                .unwrap_or_default();
            let replies = message
                .replies
                .iter()
                .map(|reply| format!(", read index {} for {}", reply.index, reply.node));
            format!(
                "term {term}: commit {}{round}{}",
                message.commit,
                replies.collect::<String>()
            )
        }
        Message::ReadAck(ack) => {
            let round = ack
                .round
                .map(|round| format!(", confirms round {round}"))
                .unwrap_or_default();
            let query = match ack.query {
                Some(query) if query.needs_entry => ", asks for a new entry as read index",
                Some(_) => ", asks for a read index",
                None => "",
            };
            format!("term {term}{round}{query}")
        }
        Message::Vote(vote) => {
            let kind = if vote.pre {
                "pre-vote request for"
            } else {
                "vote request for"
            };
            let transfer = if vote.transfer {
                ", leader transfer"
            } else {
                ""
            };
            format!(
                "{kind} term {term}: last entry {} of term {}, commit {}{transfer}",
                vote.last, vote.last_term, vote.commit
            )
        }
        Message::VoteReply(reply) => {
            let kind = if reply.pre { "pre-vote" } else { "vote" };
            let result = if reply.reject { "refused" } else { "granted" };
            format!("{kind} {result} for term {term}, commit {}", reply.commit)
        }
        Message::TimeoutNow => format!("term {term}: start an election now"),
        Message::Fetch(fetch) => {
            let wanted = fetch.items.iter().map(|item| match item.index {
                0 => short_identity(item.identity),
                index => format!("{} at {index}", short_identity(item.identity)),
            });
            format!("asks for {}", short_list(wanted))
        }
        Message::Bodies(bodies) => {
            let found = bodies
                .found
                .iter()
                .map(|body| short_identity(body.head.identity));
            let missing = bodies
                .missing
                .iter()
                .map(|missing| short_identity(*missing));
            match (bodies.found.len(), bodies.missing.len()) {
                (_, 0) => format!("delivers {}", short_list(found)),
                (0, _) => format!("does not have {}", short_list(missing)),
                _ => format!(
                    "delivers {}; does not have {}",
                    short_list(found),
                    short_list(missing)
                ),
            }
        }
        Message::ForwardIds(forward_ids) => {
            format!(
                "not ordered yet: {}",
                short_list(forward_ids.identities.iter().copied().map(short_identity))
            )
        }
        Message::Refused(refused) => match refused.reason {
            Refusal::OtherProcess => "another process has used this node identity".to_owned(),
            Refusal::OtherIncarnation => "the group knows another incarnation".to_owned(),
            Refusal::StaleStore => format!(
                "the store is stale; the node had stored batch {}",
                refused.stored
            ),
            Refusal::NoPeerHello => "the process has not introduced itself".to_owned(),
            Refusal::Removed => "the node has been removed from the group".to_owned(),
        },
        Message::Behind(behind) => format!(
            "term {term}: a snapshot at index {} or later is needed",
            behind.min
        ),
        Message::SnapshotFetch(fetch) => {
            let which = if fetch.id == 0 {
                format!("at index {} or later", fetch.min)
            } else {
                format!("{:08x}", fetch.id >> 32)
            };
            format!(
                "asks for {} chunks from chunk {} of snapshot {which}",
                fetch.count, fetch.first
            )
        }
        Message::SnapshotChunk(message) => {
            let number = message.chunk.number + 1;
            let chunks = message.info.chunks();
            format!(
                "chunk {number} of {chunks} of the snapshot at index {}, term {}",
                message.info.index, message.info.term
            )
        }
        Message::SnapshotMissing(missing) if missing.is_in_progress => {
            "taking a snapshot, ask again".to_owned()
        }
        Message::SnapshotMissing(_) => "does not have this snapshot".to_owned(),
        Message::Hold(hold) => format!("term {term}: {hold:?}"),
        Message::Installed(installed) => {
            format!(
                "term {term}: snapshot installed up to entry {} of term {}",
                installed.index, installed.term
            )
        }
        Message::RepairFetch(fetch) => {
            format!("asks for entry {} of term {}", fetch.index, fetch.term)
        }
        Message::RepairReply(reply) => match &reply.offer {
            RepairOffer::Records(bytes) => {
                format!("{} bytes from entry {} on", bytes.len(), reply.fetch.index)
            }
            holding => format!("entry {}: {holding:?}", reply.fetch.index),
        },
        Message::Arm(arm) => {
            let voters = arm.members.iter().filter(|member| member.voter).count();
            format!(
                "term {term}: arm for {voters} voters of epoch {}, from entry {}",
                arm.epoch, arm.first
            )
        }
        Message::Armed(armed) => format!("term {term}: armed with arm id {:08x}", armed.arm >> 32),
        Message::AggCommit(message) => {
            let members: Vec<String> = message
                .members
                .iter()
                .map(|member| {
                    let node = member.id.node();
                    format!("{node} match {} applied {}", member.matched, member.applied)
                })
                .collect();
            format!(
                "term {term}: commit {} ({})",
                message.commit,
                members.join(", ")
            )
        }
        Message::Probe(padding) | Message::Probed(padding) => format!("{padding} bytes of padding"),
        Message::SlowService => "the service has slow reads".to_owned(),
        Message::ExecutionReport(report) => format!("term {term}: {:?}", report.execution),
        Message::Stands(index) => format!("term {term}: entry {index}"),
        Message::Occupation(it) if it.is_free => "free".to_owned(),
        Message::Occupation(it) => format!("stuck in {} methods", it.methods.len()),
        Message::Deaf(count) => format!("term {term}: transfer {count} for deafness"),
        Message::Locate(_) => "asks whether the member has moved here".to_owned(),
        Message::Located(located) => format!("has moved to {}", located.addresses.peers),
        Message::StateHash(state) if state.index == 0 => "has stored more".to_owned(),
        Message::FieldHash(fields) => format!("fields after entry {}", fields.index),
        Message::StateHash(state) => format!(
            "state after entry {}: hash {:016x}",
            state.index, state.replies
        ),
        Message::PeerHelloAck(_) => "accepts the process".to_owned(),
        Message::MembersQuery(_) => "asks for the membership".to_owned(),
        Message::Members(membership) => {
            format!(
                "epoch {}: {}",
                membership.epoch,
                short_list(membership.members.keys().map(|id| format!("{id:?}")))
            )
        }
    }
}

fn ack_summary(term: u64, ack: &AppendAck) -> String {
    let AppendAck {
        matched,
        applied,
        commit,
        heartbeat,
        reject,
        arm,
        ..
    } = ack;
    let result = match reject {
        Some(reject) => format!(
            "rejects {}, try {} of term {}",
            reject.index, reject.hint, reject.hint_term
        ),
        None => format!("match {matched}"),
    };
    let heartbeat = if *heartbeat { " (heartbeat)" } else { "" };
    let arm = arm_suffix(*arm);
    format!("term {term}: {result}, commit {commit}, applied {applied}{heartbeat}{arm}")
}

fn arm_suffix(arm: u64) -> String {
    match arm {
        0 => String::new(),
        _ => format!(", arm id {:08x}", arm >> 32),
    }
}

/// 32 bits are enough to tell requests apart.
fn short_identity(identity: Digest) -> String {
    format!("{:08x}", identity.0 >> 96)
}

fn short_list(items: impl Iterator<Item = String>) -> String {
    const ITEMS_SHOWN: usize = 4;
    let items: Vec<String> = items.collect();
    match items.len().checked_sub(ITEMS_SHOWN) {
        None | Some(0) => items.join(", "),
        Some(more) => format!("{} and {more} more", items[..ITEMS_SHOWN].join(", ")),
    }
}
