//! Finds the hash maps whose order could make replicas differ.
//!
//! Only reads may use them, because a read runs on one replica and changes nothing.

use crate::panics::catch;
use crate::service::schema::{HashedPart, Schema, Traced, sample_at};
use crate::service::{Class, Service};

/// Describes the first hash map or set that a write can store, receive, return or send.
pub(super) fn find_flaw<S: Service>(
    [requests, replies, events, state]: [&Traced; 4],
) -> Option<String> {
    let in_state = || Some(("the state", state.hashed_parts.first()?));
    let in_event = || Some(("an event", events.hashed_parts.first()?));
    let in_argument = || {
        let mut parts = requests.hashed_parts.iter();
        let part = parts.find(|part| !is_read::<S>(&part.route))?;
        Some(("an argument of a write", part))
    };
    let in_result = || {
        let mut parts = replies.hashed_parts.iter();
        let part = parts.find(|part| answers_write::<S>(part, requests, replies))?;
        Some(("the result of a write", part))
    };

    let (role, part) = in_state()
        .or_else(in_event)
        .or_else(in_argument)
        .or_else(in_result)?;
    let HashedPart { name, place, .. } = part;
    let kind = name.trim_start_matches("Hash");
    Some(format!(
        "{role} has a `{name}` in {place}. Its order differs between replicas, so they would \
         behave differently. Use a `BTree{kind}`, or an `Index{kind}` from the `indexmap` crate. \
         Both read the existing data, and need no new `VERSION`"
    ))
}

/// Whether the requests that contain the part at `route` are reads.
fn is_read<S: Service>(route: &[usize]) -> bool {
    let calls = |form: &crate::service::Form| route.first() == Some(&form.index);
    if let Some(method) = S::METHODS.iter().find(|it| it.forms.iter().any(calls)) {
        return method.class == Class::Read;
    }
    sample_at::<S::Request>(route).is_some_and(|it| catch(|| S::classify(&it)) == Ok(Class::Read))
}

/// Whether a part of the reply is known to belong to a write.
///
/// A handwritten service doesn't say which request a reply answers, so this relies on variants
/// with equal names. If it misses a write, the replicas notice that their replies differ.
fn answers_write<S: Service>(part: &HashedPart, requests: &Traced, replies: &Traced) -> bool {
    let variants = requests.schema.variants(Schema::ROOT);
    let reply = part
        .route
        .first()
        .and_then(|position| replies.schema.variants(Schema::ROOT).get(*position));
    let namesake = reply.and_then(|reply| variants.iter().position(|it| it.names == reply.names));

    match namesake {
        Some(position) if !S::METHODS.is_empty() => !is_read::<S>(&[position]),
        Some(position) => !has_read::<S>(requests, &[position]),
        None => !has_read::<S>(requests, &[]),
    }
}

/// Whether some request that follows `prefix` is a read.
fn has_read<S: Service>(requests: &Traced, prefix: &[usize]) -> bool {
    let mut routes = requests.routes.iter();
    routes.any(|route| route.starts_with(prefix) && is_read::<S>(route))
}
