//! The threads of the load.

use anyhow::{Result, bail};
use tokio::signal::unix::{SignalKind, signal};

/// In an unoptimized build, hiqlite overflows the default stack of 2 MiB.
const STACK_SIZE: usize = 16 << 20;

/// Returns the builder of a runtime with one thread for each core.
pub fn builder() -> tokio::runtime::Builder {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.thread_stack_size(STACK_SIZE).enable_all();
    builder
}

/// Runs `work` until it ends or the user interrupts it. Its tasks run on `threads` threads.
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
