use bytes::Bytes;
use history::linearizability::kv::{KeyOp, Op, Ret};
use hovercraft::Class;

use crate::{CodecError, Request, Response};

pub(super) fn class(op: &Op) -> Class {
    match op {
        Op::Key {
            op: KeyOp::Get | KeyOp::Exists,
            ..
        }
        | Op::Scan { .. } => Class::Read,
        Op::Key { .. } => Class::Write,
    }
}

pub(super) fn encode(op: &Op) -> Bytes {
    let request = match op.clone() {
        Op::Key { key, op } => match op {
            KeyOp::Get | KeyOp::Exists => Request::Get { key },
            KeyOp::Set(value) => Request::Set { key, value },
            KeyOp::Del => Request::Del { key },
            KeyOp::Cas { expect, new } => Request::Cas { key, expect, new },
            KeyOp::Incr(delta) => Request::Incr { key, delta },
        },
        Op::Scan { start, end, limit } => Request::Scan { start, end, limit },
    };
    request.encode()
}

/// Decodes a request into a checker operation. Fails if the checker can't model it.
pub fn decode_operation(request: &Bytes) -> Result<Op, CodecError> {
    Ok(match Request::decode(request)? {
        Request::Get { key } => Op::get(key),
        Request::Set { key, value } => Op::set(key, value),
        Request::Del { key } => Op::del(key),
        Request::Cas { key, expect, new } => Op::cas(key, expect, new),
        Request::Incr { key, delta } => Op::incr(key, delta),
        Request::Scan { start, end, limit } => Op::Scan { start, end, limit },
        // The model has no clock, sessions or quota.
        Request::SetFor { .. } | Request::Watch { .. } | Request::Quota { .. } => {
            return Err(CodecError::BadValue("checked operation"));
        }
    })
}

/// Also handles `Exists`, which is sent as a `Get`.
pub(super) fn decode_reply_to(op: &Op, body: &Bytes) -> Result<Ret, ReplyError> {
    let is_exists = matches!(
        op,
        Op::Key {
            op: KeyOp::Exists,
            ..
        }
    );
    match decode_reply(body)? {
        Ret::Value(value) if is_exists => Ok(Ret::Exists(value.is_some())),
        ret => Ok(ret),
    }
}

/// Decodes a response into a checker result. Fails if the checker has no equivalent.
pub fn decode_reply(body: &Bytes) -> Result<Ret, ReplyError> {
    Ok(match Response::decode(body)? {
        Response::Value(value) => Ret::Value(value),
        Response::Stored => Ret::Stored,
        Response::Deleted(existed) => Ret::Deleted(existed),
        Response::Swapped => Ret::Swapped,
        Response::Mismatch(found) => Ret::Mismatch(found),
        Response::Number(sum) => Ret::Number(sum),
        other => return Err(ReplyError::Unexpected(other)),
    })
}

/// An error from [`decode_reply`].
#[derive(Debug, thiserror::Error)]
pub enum ReplyError {
    /// The response couldn't be decoded.
    #[error(transparent)]
    Malformed(#[from] CodecError),
    /// The checker has no equivalent for this response.
    #[error("{0:?}")]
    Unexpected(Response),
}
