//! Embeds a stream of unknown length in another, as blocks with a `u32` length prefix. An empty
//! block marks the end.

use std::io::{self, Read, Write};

/// Only limits the writer; the reader accepts any length.
const BLOCK_MAX: usize = 64 << 10;

pub(crate) struct BlockWriter<'a> {
    inner: &'a mut dyn Write,
    block: Vec<u8>,
}

impl<'a> BlockWriter<'a> {
    pub(crate) fn new(inner: &'a mut dyn Write) -> Self {
        Self {
            inner,
            block: Vec::new(),
        }
    }

    fn write_block(&mut self) -> io::Result<()> {
        let len = self.block.len() as u32;
        self.inner.write_all(&len.to_be_bytes())?;
        self.inner.write_all(&self.block)?;
        self.block.clear();
        Ok(())
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        if !self.block.is_empty() {
            self.write_block()?;
        }
        self.write_block()
    }
}

impl Write for BlockWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(BLOCK_MAX - self.block.len());
        self.block.extend_from_slice(&bytes[..len]);
        if self.block.len() == BLOCK_MAX {
            self.write_block()?;
        }
        Ok(len)
    }

    /// A no-op, because equal states must produce identical bytes however often the service
    /// flushes.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) struct BlockReader<'a> {
    inner: &'a mut dyn Read,
    remaining: usize,
    ended: bool,
    /// Kept because the service may convert or swallow it.
    pub(crate) error: Option<io::Error>,
}

impl Read for BlockReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let result = self.read_some(buf);
        if let Err(error) = &result
            && error.kind() != io::ErrorKind::Interrupted
        {
            self.error
                .get_or_insert_with(|| io::Error::new(error.kind(), error.to_string()));
        }
        result
    }
}

impl<'a> BlockReader<'a> {
    pub(crate) fn new(inner: &'a mut dyn Read) -> Self {
        Self {
            inner,
            remaining: 0,
            ended: false,
            error: None,
        }
    }

    fn read_some(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if buf.is_empty() {
            return Ok(0);
        }
        if self.remaining == 0 && !self.ended {
            let mut len = [0; 4];
            self.inner.read_exact(&mut len)?;
            self.remaining = u32::from_be_bytes(len) as usize;
            self.ended = self.remaining == 0;
        }

        let len = buf.len().min(self.remaining);
        if len == 0 {
            return Ok(0);
        }
        let bytes_read = self.inner.read(&mut buf[..len])?;
        if bytes_read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.remaining -= bytes_read;
        Ok(bytes_read)
    }
}
