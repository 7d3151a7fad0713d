//! Background jobs with results.

use std::sync::mpsc::{Receiver, sync_channel};

use hovercraft_core::file_system::{Background, Files};
use hovercraft_core::storage::{StorageError, io_error};

#[derive(Debug)]
pub(crate) struct Task<T> {
    background: Box<dyn Background>,
    result: Receiver<Result<T, StorageError>>,
}

impl<T: Send + 'static> Task<T> {
    pub(crate) fn spawn(
        files: &Files,
        job: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
    ) -> Result<Self, StorageError> {
        let (sender, result) = sync_channel(1);
        let background = files
            .spawn(Box::new(move || _ = sender.send(job())))
            .map_err(io_error)?;
        Ok(Self { background, result })
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.background.is_finished()
    }

    pub(crate) fn join(self) -> Result<T, StorageError> {
        self.background.wait();
        self.result.try_recv().unwrap_or_else(|_| {
            Err(StorageError::Io(
                "a thread that prepares or removes WAL segments panicked; its message is on \
                 standard error"
                    .into(),
            ))
        })
    }
}
