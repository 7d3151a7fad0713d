//! Large writes whose last [`Piece`] hasn't arrived yet.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use hovercraft::ClientId;
use hovercraft::service::decode;
use serde::{Deserialize, Serialize};

use super::waiters::Owner;
use crate::request::{LEN_MAX, PIECE_LEN, Piece};
use crate::resp::Blob;

/// Memory limit for all incomplete uploads.
const BYTES_MAX: usize = 16 * LEN_MAX;

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct Uploads(BTreeMap<Owner, Blob>);

impl Uploads {
    /// Adds an encoded piece, and returns the whole request once it's complete.
    pub(super) fn add(
        &mut self,
        client: Option<ClientId>,
        piece: &[u8],
    ) -> Result<Option<Blob>, &'static str> {
        const MISSING_PIECE: &str = "a piece of the request is missing; send it again";

        let Piece {
            connection,
            offset,
            bytes,
        } = decode(piece).map_err(|_| MISSING_PIECE)?;
        let owner = Owner {
            client: client.ok_or(MISSING_PIECE)?,
            connection,
        };

        let mut request = match self.0.remove(&owner) {
            Some(request) if offset > 0 => request,
            _ => Blob::default(),
        };
        if request.len() != offset || offset + bytes.len() > LEN_MAX {
            return Err(MISSING_PIECE);
        }

        request.0.extend_from_slice(&bytes);
        if bytes.len() < PIECE_LEN {
            return Ok(Some(request));
        }

        let others_len: usize = self.0.values().map(|upload| upload.len()).sum();
        if others_len + request.len() > BYTES_MAX {
            return Err("too many long commands arrive at once; try later");
        }
        self.0.insert(owner, request);
        Ok(None)
    }

    pub(super) fn remove(&mut self, owners: &RangeInclusive<Owner>) {
        self.0.retain(|owner, _| !owners.contains(owner));
    }
}
