//! Bounds the memory that the events of one call take (docs/internals/protocol/services.md#events).

use std::sync::LazyLock;

use bytes::Bytes;

use super::{ClientId, QueryContext};
use crate::Format;

/// Limit on the bytes of unacknowledged events, each counted as its body plus
/// [`MESSAGE_COST`](r2p2::wire::MESSAGE_COST).
///
/// Beyond it, the session with the largest backlog loses its oldest events. A very large
/// `reply_max` [raises](message_bytes_max) the limit.
pub const MESSAGE_BYTES_MAX: usize = 24 << 20;

/// Once a call has filled the limit, it may still send events of this size, up to twice the limit.
/// They may be for sessions that a broadcast of large ones must not push out.
const SMALL_BODY_MAX: usize = 1024;

/// Stands for a body that a call had no room for. Only its address means anything, so it's on the
/// heap: a static could share its address with an equal constant that a service sends.
static FORGOTTEN: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0]);

/// Returns [`MESSAGE_BYTES_MAX`], or the size of four maximal events if that is more.
pub fn message_bytes_max(reply_max: usize) -> usize {
    MESSAGE_BYTES_MAX.max(reply_max.saturating_mul(4))
}

/// Whether the receiver of `body` must be told that it has missed an event.
pub(crate) fn is_forgotten(body: &Bytes) -> bool {
    body.as_ptr() == FORGOTTEN.as_ptr() && !body.is_empty()
}

/// The size of the bodies in a list of events, in which equal neighbours share theirs.
///
/// It depends on the list alone, so replicas agree on it however they have undone a failed step.
#[derive(Debug, Default)]
pub(super) struct BodyBytes(usize);

impl BodyBytes {
    pub(super) fn push(
        &mut self,
        events: &mut Vec<(ClientId, Bytes)>,
        (client, body): (ClientId, Bytes),
        context: &QueryContext,
    ) {
        // The list's owner drains it between calls.
        if events.is_empty() {
            self.0 = 0;
        }

        let body = match events.last() {
            Some((_, previous)) if can_share(previous, &body) => previous.clone(),
            _ if self.has_room(body.len(), context) => {
                self.0 += body.len();
                body
            }
            _ => Bytes::from_static(&FORGOTTEN),
        };
        events.push((client, body));
    }

    #[inline]
    pub(super) fn truncate(&mut self, events: &mut Vec<(ClientId, Bytes)>, len: usize) {
        while events.len() > len
            && let Some((_, body)) = events.pop()
        {
            let was_shared = events.last().is_some_and(|it| can_share(&it.1, &body));
            if !was_shared && !is_forgotten(&body) {
                self.0 = self.0.saturating_sub(body.len());
            }
        }
    }

    fn has_room(&self, len: usize, context: &QueryContext) -> bool {
        let limit = message_bytes_max(context.reply_max as usize);
        let factor = if len <= SMALL_BODY_MAX { 2 } else { 1 };
        self.0 + len <= limit.saturating_mul(factor) || context.format() == Format::FIRST
    }
}

fn can_share(previous: &Bytes, body: &Bytes) -> bool {
    !is_forgotten(previous) && !is_forgotten(body) && previous == body
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::{Context, Effects};

    const MIB: usize = 1 << 20;

    fn send(at: QueryContext, write: impl FnOnce(&mut Context<'_>)) -> Vec<Bytes> {
        let at = QueryContext {
            reply_max: MIB as u32,
            ..at
        };
        let mut effects = Effects::default();
        write(&mut Context::new(at, &mut effects));
        effects.messages.into_iter().map(|it| it.1).collect()
    }

    fn send_distinct(context: &mut Context<'_>, count: usize, len: usize) {
        for number in 0..count {
            context.send_bytes(ClientId(1), vec![number as u8; len]);
        }
    }

    fn kept(bodies: &[Bytes]) -> usize {
        bodies.iter().take_while(|it| !is_forgotten(it)).count()
    }

    #[test]
    fn a_broadcast_holds_its_body_once() {
        let bodies = send(QueryContext::at(1), |context| {
            for client in 0..100 {
                context.send_bytes(ClientId(client), vec![7; MIB]);
            }
        });
        assert_eq!(kept(&bodies), 100);
        assert!(bodies.iter().all(|it| it.as_ptr() == bodies[0].as_ptr()));
    }

    #[test]
    fn large_bodies_end_at_the_limit_and_small_ones_at_twice_that() {
        let [large, small] = [MIB, SMALL_BODY_MAX].map(|len| MESSAGE_BYTES_MAX / len);
        let write = |context: &mut Context<'_>| {
            send_distinct(context, large + 1, MIB);
            send_distinct(context, small + 1, SMALL_BODY_MAX);
        };
        let bodies = send(QueryContext::at(1), write);
        assert_eq!((kept(&bodies), kept(&bodies[large + 1..])), (large, small));

        let bodies = send(QueryContext::at(1).in_format_1(), write);
        assert_eq!(kept(&bodies), large + small + 2);
    }

    #[test]
    fn undone_events_give_their_room_back() {
        let large = MESSAGE_BYTES_MAX / MIB;
        let bodies = send(QueryContext::at(1), |context| {
            send_distinct(context, 1, MIB);
            send_distinct(context, large + 1, MIB);
            context.truncate_events(1);
            send_distinct(context, large + 1, MIB);
        });
        assert_eq!((kept(&bodies), bodies.len()), (large + 1, large + 2));
    }

    #[test]
    fn an_event_that_looks_like_a_forgotten_one_is_kept() {
        let bodies = send(QueryContext::at(1), |context| {
            send_distinct(context, MESSAGE_BYTES_MAX / MIB + 1, MIB);
            context.send_bytes(ClientId(1), FORGOTTEN.to_vec());
        });
        let last_two = bodies.last_chunk::<2>().unwrap();
        assert_eq!(last_two.each_ref().map(is_forgotten), [true, false]);
    }
}
