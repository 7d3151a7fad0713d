//! The Tokio runtime for the load.

use anyhow::{Result, bail};
use tokio::signal::unix::{SignalKind, signal};

/// In an unoptimized build, hiqlite overflows the default stack of 2 MiB.
const STACK_SIZE: usize = 16 << 20;

/// Defaults to one thread per core.
pub fn builder() -> tokio::runtime::Builder {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.thread_stack_size(STACK_SIZE).enable_all();
    builder
}

/// Runs `work` on `threads` threads, until it finishes or the user interrupts it.
pub fn run<T>(threads: u16, work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = builder().worker_threads(threads.into()).build()?;
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;

        // Dropping `work` kills its processes and removes their files.
        tokio::select! {
            result = work => result,
            _ = interrupt.recv() => bail!("interrupted"),
            _ = terminate.recv() => bail!("terminated"),
        }
    })
}
