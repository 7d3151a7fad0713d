//! Embeds a stream of unknown length in another stream, as blocks. Each block has a u32 length,
//! followed by that many bytes. An empty block ends the stream.

use std::io::{self, Read, Write};

/// Maximum length of a written block in bytes. A reader accepts any length.
const BLOCK_MAX: usize = 64 << 10;

/// Writes a byte stream of unknown length as blocks with a length prefix, so that it can be
/// embedded in another stream.
pub(crate) struct BlockWriter<'a> {
    to: &'a mut dyn Write,
    block: Vec<u8>,
}

impl<'a> BlockWriter<'a> {
    pub(crate) fn new(to: &'a mut dyn Write) -> Self {
        Self {
            to,
            block: Vec::new(),
        }
    }

    fn put_block(&mut self) -> io::Result<()> {
        self.to
            .write_all(&(self.block.len() as u32).to_be_bytes())?;
        self.to.write_all(&self.block)?;
        self.block.clear();
        Ok(())
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        if !self.block.is_empty() {
            self.put_block()?;
        }
        self.put_block()
    }
}

impl Write for BlockWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let fits = bytes.len().min(BLOCK_MAX - self.block.len());
        self.block.extend_from_slice(&bytes[..fits]);
        if self.block.len() == BLOCK_MAX {
            self.put_block()?;
        }
        Ok(fits)
    }

    /// Does nothing, so that blocks always have their maximum length. Equal states must give equal
    /// bytes, however often the service flushes.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a stream that was written as length-prefixed blocks, and returns its contents without the
/// lengths.
pub(crate) struct BlockReader<'a> {
    from: &'a mut dyn Read,
    /// Number of bytes left in the present block.
    left: usize,
    /// Whether the empty block at the end was read.
    ended: bool,
    /// The first error from reading the underlying stream `from`. It is kept here because the
    /// service that reads the blocks may convert the error or swallow it.
    pub(crate) error: Option<io::Error>,
}

impl Read for BlockReader<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let read = self.read_some(to);
        if let Err(error) = &read
            && error.kind() != io::ErrorKind::Interrupted
        {
            self.error
                .get_or_insert_with(|| io::Error::new(error.kind(), error.to_string()));
        }
        read
    }
}

impl<'a> BlockReader<'a> {
    pub(crate) fn new(from: &'a mut dyn Read) -> Self {
        Self {
            from,
            left: 0,
            ended: false,
            error: None,
        }
    }

    fn read_some(&mut self, to: &mut [u8]) -> io::Result<usize> {
        if to.is_empty() {
            return Ok(0);
        }
        if self.left == 0 && !self.ended {
            let mut len = [0; 4];
            self.from.read_exact(&mut len)?;
            self.left = u32::from_be_bytes(len) as usize;
            self.ended = self.left == 0;
        }
        let len = to.len().min(self.left);
        if len == 0 {
            return Ok(0);
        }
        let read = self.from.read(&mut to[..len])?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.left -= read;
        Ok(read)
    }
}
