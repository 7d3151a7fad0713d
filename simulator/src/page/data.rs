//! Times are virtual nanoseconds, which JavaScript represents exactly for up to 104 days. To keep
//! the page small, datagrams are stored by column and their descriptions are interned.

use std::collections::BTreeMap;

use hovercraft_core::consensus::Role;
use r2p2::Instant;
use r2p2::client::Class;
use r2p2::server::Via;
use r2p2::wire::MessageType;
use serde_json::{Value, json};

use super::about::About;
use crate::bundles;
use crate::event::EventKind;
use crate::flight::Party;
use crate::recording::{Datagram, Moment, Operation, Recording, outcome_name};

const FATES: [&str; 6] = [
    "delivered",
    "lost",
    "cut off",
    "no receiver",
    "overflowed",
    "in flight",
];

/// Builds the JSON document that the page's script renders.
pub(super) fn to_json(recording: &Recording, about: &About) -> Value {
    let parties = parties(recording);
    let columns: BTreeMap<Party, usize> = parties
        .iter()
        .enumerate()
        .map(|(column, party)| (*party, column))
        .collect();

    let mut moments: Vec<Value> = recording
        .moments()
        .map(|moment| moment_json(moment, &columns))
        .collect();
    // A failed run that recorded no violation shows its verdict as a final event.
    let failure = if about.verdict == "bound" {
        EventKind::BoundMissed
    } else {
        EventKind::Violated
    };
    let mut violation = recording
        .moments()
        .position(|moment| moment.kind == failure);
    if let Some(index) = violation {
        moments[index]["kind"] = json!("violation");
    }
    let is_clean = about.verdict == "clean";
    if violation.is_none() && !is_clean {
        let at = recording.end.as_nanos();
        let text = &about.verdict_text;
        violation = Some(moments.len());
        moments.push(
            json!({ "at": at, "kind": "violation", "process": null, "text": text, "detail": text }),
        );
    }

    for (number, moment) in moments.iter_mut().enumerate() {
        moment["number"] = json!(number);
        moment["headline"] = match moment["kind"].as_str() {
            Some("violation") => json!(about.verdict_text),
            _ => moment["what"].take(),
        };
    }

    let evicted = recording.evicted();
    let last_event_at = recording
        .datagrams()
        .map(|datagram| datagram.fate.at().unwrap_or(datagram.sent_at))
        .chain(recording.moments().map(|moment| moment.at))
        .max()
        .unwrap_or(recording.end);
    let violation = violation.map(|index| json!({ "at": moments[index]["at"], "moment": index }));
    json!({
        "title": about.title,
        "what": if is_clean { about.options.join(" · ") } else { about.verdict_text.clone() },
        "seed": about.seed.map_or_else(|| "none".to_owned(), |seed| seed.to_string()),
        "command": about.command,
        "draw": about.options,
        "verdict": { "name": about.verdict, "text": about.verdict_text },
        "violation": violation,
        "end": recording.end.as_nanos(),
        "lastAt": last_event_at.as_nanos(),
        "leftOut": {
    "datagrams": evicted.datagrams,
    "moments": evicted.moments,
    "operations": evicted.operations,
        },
        "nodes": recording.nodes,
        "processes": parties.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "fates": FATES,
        "operations": operations_json(recording, &columns),
        "moments": moments,
        // The bulky fields go last, so that the rest is easy to read in an editor.
        "kinds": kind_numbers(recording).keys().collect::<Vec<_>>(),
        "datagrams": datagrams_json(recording, &columns),
        "texts": intern_summaries(recording).distinct,
    })
}

/// The parties that get a column, from left to right.
fn parties(recording: &Recording) -> Vec<Party> {
    let mut aggregators: Vec<Party> = recording.datagrams().map(|datagram| datagram.to).collect();
    aggregators.retain(|party| matches!(party, Party::Aggregator(_)));
    aggregators.sort_unstable();
    aggregators.dedup();

    let mut parties: Vec<Party> = (1..=recording.nodes)
        .map(Party::Node)
        .chain((0..recording.clients).map(Party::Client))
        .chain(aggregators)
        .collect();
    let has_gateway = recording
        .datagrams()
        .any(|datagram| datagram.to == Party::Gateway);
    if has_gateway {
        parties.push(Party::Gateway);
    }

    let has_raw_traffic = recording
        .datagrams()
        .any(|datagram| datagram.from == Party::Raw || datagram.to == Party::Raw);
    if has_raw_traffic {
        parties.push(Party::Raw);
    }
    parties
}

fn kind_numbers(recording: &Recording) -> BTreeMap<&'static str, usize> {
    let mut kinds: BTreeMap<&'static str, usize> = recording
        .datagrams()
        .map(|datagram| (datagram.kind, 0))
        .collect();
    for (number, kind) in kinds.values_mut().enumerate() {
        *kind = number;
    }
    kinds
}

struct Summaries {
    distinct: Vec<String>,
    /// For each datagram, an index into `distinct`.
    indices: Vec<usize>,
}

fn intern_summaries(recording: &Recording) -> Summaries {
    let mut index_by_text: BTreeMap<String, usize> = BTreeMap::new();
    let mut distinct = Vec::new();
    let mut indices = Vec::new();
    for datagram in recording.datagrams() {
        let index = index_by_text
            .entry(recording.summary(datagram))
            .or_insert_with_key(|text| {
                distinct.push(text.clone());
                distinct.len() - 1
            });
        indices.push(*index);
    }
    Summaries { distinct, indices }
}

fn datagrams_json(recording: &Recording, party_columns: &BTreeMap<Party, usize>) -> Value {
    let kinds = kind_numbers(recording);
    let column =
        |field: &dyn Fn(&Datagram) -> Value| recording.datagrams().map(field).collect::<Vec<_>>();
    let fate = |datagram: &Datagram| FATES.iter().position(|name| *name == datagram.fate.name());

    json!({
        "id": column(&|datagram| json!(datagram.id)),
        "sent": column(&|datagram| json!(datagram.sent_at.as_nanos())),
        // -1 for datagrams in flight.
        "at": column(&|datagram| datagram.fate.at().map_or(json!(-1), |at| json!(at.as_nanos()))),
        "from": column(&|datagram| json!(party_columns[&datagram.from])),
        "to": column(&|datagram| json!(party_columns[&datagram.to])),
        "kind": column(&|datagram| json!(kinds[datagram.kind])),
        "fate": column(&|datagram| json!(fate(datagram))),
        "len": column(&|datagram| json!(datagram.packet.len())),
        "group": column(&|datagram| json!(u8::from(datagram.via == Via::Group))),
        "corrupted": column(&|datagram| json!(u8::from(datagram.corrupted))),
        "copyOf": column(&|datagram| json!(datagram.copy_of.unwrap_or(0))),
        "text": intern_summaries(recording).indices,
    })
}

fn moment_json(moment: &Moment, columns: &BTreeMap<Party, usize>) -> Value {
    let mut value = json!({
        "at": moment.at.as_nanos(),
        "what": moment.kind.to_string(),
        "text": moment.to_string(),
        "detail": moment.detail,
    });
    let (kind, node) = match moment.kind {
        EventKind::Started(id) => ("started", Some(id)),
        EventKind::Killed(id) => ("killed", Some(id)),
        EventKind::Stopped(id) => ("stopped", Some(id)),
        EventKind::Paused(id) => ("paused", Some(id)),
        EventKind::Resumed(id) => ("resumed", Some(id)),
        EventKind::Role { id, role, term, .. } => {
            value["role"] = json!(match role {
                Role::Leader => "leader",
                Role::Candidate => "candidate",
                Role::Follower => "follower",
            });
            value["term"] = json!(term);
            ("role", Some(id))
        }
        EventKind::Gateway(what) => (what, None),
        EventKind::Disk(id, Some(_)) => ("disk", Some(id)),
        EventKind::Disk(id, None) => ("disk works", Some(id)),
        EventKind::Violated => ("violation", None),
        EventKind::Blocked { .. } | EventKind::Healed | EventKind::NetworkChanged => {
            ("network", None)
        }
        _ => ("other", None),
    };

    value["kind"] = json!(kind);
    value["process"] = json!(node.and_then(|id| columns.get(&Party::Node(id))));
    value
}

fn operations_json(recording: &Recording, columns: &BTreeMap<Party, usize>) -> Vec<Value> {
    let keys = session_labels(recording);
    recording
        .operations()
        .enumerate()
        .map(|(number, operation)| {
            let Operation {
                client,
                ticket,
                class,
                invoked_at: call,
                end,
                ..
            } = operation;
            let completion = end.as_ref().map(|(_, completion)| completion);
            let outcome = completion.map_or("open", |completion| outcome_name(&completion.outcome));
            let description = completion.map(|completion| recording.describe_outcome(completion));

            json!({
                "number": number,
                "process": columns[&Party::Client(*client)],
                "ticket": ticket.0,
                "kind": if *class == Class::Read { "read" } else { "write" },
                "call": call.as_nanos(),
                "end": end.as_ref().map(|(at, _)| at.as_nanos()),
                "asks": recording.describe_request(operation),
                "outcome": outcome,
                "says": description.unwrap_or_default(),
                "index": completion.and_then(|completion| completion.entry_index),
                "attempts": completion.map(|completion| completion.attempts),
                "key": keys[number],
            })
        })
        .collect()
}

struct SentRequest<'a> {
    sent_at: Instant,
    body: &'a [u8],
    session: u64,
    seq: u64,
}

/// Labels each operation with the session and seq of its client's first unclaimed request with the
/// same body.
fn session_labels(recording: &Recording) -> Vec<String> {
    let mut unclaimed = requests_by_client(recording);
    recording
        .operations()
        .map(|operation| {
            let Some(requests) = unclaimed.get_mut(&operation.client) else {
                return String::new();
            };
            let carries_operation = |request: &SentRequest<'_>| {
                request.sent_at >= operation.invoked_at && operation.body.starts_with(request.body)
            };
            let Some(position) = requests.iter().position(carries_operation) else {
                return String::new();
            };

            let SentRequest { session, seq, .. } = requests.remove(position);
            format!("session {session} seq {seq}")
        })
        .collect()
}

/// Collects the first transmission of each operation that was sent in a session.
fn requests_by_client(recording: &Recording) -> BTreeMap<usize, Vec<SentRequest<'_>>> {
    let mut by_client: BTreeMap<usize, Vec<SentRequest<'_>>> = BTreeMap::new();
    for datagram in recording.datagrams() {
        let Party::Client(client) = datagram.from else {
            continue;
        };
        if datagram.kind != "request" {
            continue;
        }

        for (header, body) in bundles::operations(&datagram.packet) {
            if header.kind != MessageType::Request || !header.first {
                continue;
            }
            let Some(session) = header
                .extensions
                .session
                .filter(|session| session.client != 0)
            else {
                continue;
            };

            let requests = by_client.entry(client).or_default();
            let is_retransmission = requests
                .iter()
                .any(|request| request.session == session.client && request.seq == session.seq);
            if !is_retransmission {
                requests.push(SentRequest {
                    sent_at: datagram.sent_at,
                    body,
                    session: session.client,
                    seq: session.seq,
                });
            }
        }
    }
    by_client
}
