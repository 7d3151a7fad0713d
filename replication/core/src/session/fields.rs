//! Streaming big-endian I/O for snapshot sections, so that large ones are never in memory twice.

use std::io::{self, Read, Write};

use super::SnapshotError;

const PREALLOCATION_MAX: u64 = 64 << 10;

pub(crate) struct FieldReader<'a> {
    from: io::Take<&'a mut dyn Read>,
    /// The underlying I/O error, which the methods report as truncation.
    error: Option<io::Error>,
}

impl<'a> FieldReader<'a> {
    pub(crate) fn new(from: &'a mut dyn Read, len: u64) -> Self {
        Self {
            from: from.take(len),
            error: None,
        }
    }

    pub(crate) fn u8(&mut self) -> Result<u8, SnapshotError> {
        self.array().map(u8::from_be_bytes)
    }

    pub(crate) fn u16(&mut self) -> Result<u16, SnapshotError> {
        self.array().map(u16::from_be_bytes)
    }

    pub(crate) fn u32(&mut self) -> Result<u32, SnapshotError> {
        self.array().map(u32::from_be_bytes)
    }

    pub(crate) fn u64(&mut self) -> Result<u64, SnapshotError> {
        self.array().map(u64::from_be_bytes)
    }

    pub(crate) fn array<const LEN: usize>(&mut self) -> Result<[u8; LEN], SnapshotError> {
        let mut bytes = [0; LEN];
        self.from
            .read_exact(&mut bytes)
            .map_err(|error| self.fail(error))?;
        Ok(bytes)
    }

    pub(crate) fn body(&mut self) -> Result<Vec<u8>, SnapshotError> {
        let len = self.u64()?;
        // The length is untrusted, so cap the initial allocation.
        let mut body = Vec::with_capacity(len.min(PREALLOCATION_MAX) as usize);
        (&mut self.from)
            .take(len)
            .read_to_end(&mut body)
            .map_err(|error| self.fail(error))?;
        body.shrink_to_fit();

        if body.len() as u64 != len {
            return Err(SnapshotError::Truncated);
        }
        Ok(body)
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.from.limit() == 0
    }

    pub(crate) fn into_error(self) -> Option<io::Error> {
        self.error
    }

    fn fail(&mut self, error: io::Error) -> SnapshotError {
        self.error = Some(error);
        SnapshotError::Truncated
    }
}

pub(crate) fn write_u64s(
    to: &mut dyn Write,
    numbers: impl IntoIterator<Item = u64>,
) -> io::Result<()> {
    for number in numbers {
        to.write_all(&number.to_be_bytes())?;
    }
    Ok(())
}

pub(crate) fn write_body(to: &mut dyn Write, body: &[u8]) -> io::Result<()> {
    write_u64s(to, [body.len() as u64])?;
    to.write_all(body)
}
