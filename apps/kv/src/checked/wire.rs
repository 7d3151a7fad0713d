//! Conversion between the operations of the checker and the requests of the service.

use bytes::Bytes;
use history::linearizability::kv::{KeyOp, Op, Ret};
use hovercraft_runtime::client::Class;

use crate::{CodecError, Request, Response};

/// Whether the operation reads or writes.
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

/// Encodes the request for an operation.
pub(super) fn encode(op: &Op) -> Bytes {
    let request = match op {
        Op::Key { key, op } => {
            let key = key.clone();
            match op {
                KeyOp::Get | KeyOp::Exists => Request::Get { key },
                KeyOp::Set(value) => Request::Set {
                    key,
                    value: value.clone(),
                },
                KeyOp::Del => Request::Del { key },
                KeyOp::Cas { expect, new } => Request::Cas {
                    key,
                    expect: expect.clone(),
                    new: new.clone(),
                },
                KeyOp::Incr(delta) => Request::Incr { key, delta: *delta },
            }
        }
        Op::Scan { start, end, limit } => Request::Scan {
            start: start.clone(),
            end: end.clone(),
            limit: *limit,
        },
    };
    request.encode()
}

/// Decodes a request as an operation of the checker.
///
/// # Errors
/// The request is malformed, or the checker has no model for it.
pub fn operation(request: &Bytes) -> Result<Op, CodecError> {
    Ok(match Request::decode(request)? {
        Request::Get { key } => Op::get(key),
        Request::Set { key, value } => Op::set(key, value),
        Request::Del { key } => Op::del(key),
        Request::Cas { key, expect, new } => Op::cas(key, expect, new),
        Request::Incr { key, delta } => Op::incr(key, delta),
        Request::Scan { start, end, limit } => Op::Scan { start, end, limit },
        // The checker has no model for time.
        Request::SetFor { .. } | Request::Watch { .. } | Request::Quota { .. } => {
            return Err(CodecError::BadValue("checked operation"));
        }
    })
}

/// Decodes the reply to an operation.
///
/// # Errors
/// The reply is malformed, or is an `Error`, `Page`, `Watching` or `Usage`.
pub(super) fn decode(op: &Op, body: &Bytes) -> Result<Ret, String> {
    Ok(match (op, reply(body)?) {
        (
            Op::Key {
                op: KeyOp::Exists, ..
            },
            Ret::Value(value),
        ) => Ret::Exists(value.is_some()),
        (_, ret) => ret,
    })
}

/// Decodes a response as a reply of the checker.
///
/// # Errors
/// The response is malformed, or is an `Error`, `Page`, `Watching` or `Usage`.
pub fn reply(body: &Bytes) -> Result<Ret, String> {
    Ok(
        match Response::decode(body).map_err(|error| error.to_string())? {
            Response::Value(value) => Ret::Value(value),
            Response::Stored => Ret::Stored,
            Response::Deleted(existed) => Ret::Deleted(existed),
            Response::Swapped => Ret::Swapped,
            Response::Mismatch(found) => Ret::Mismatch(found),
            Response::Number(sum) => Ret::Number(sum),
            other => return Err(format!("{other:?}")),
        },
    )
}
