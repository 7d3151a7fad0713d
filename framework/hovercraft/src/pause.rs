//! The pauses between the reads of a consumer or a watch.

use std::time::Duration;

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// Returns the pause after a failed read, given that after the `previous` one if it has failed too.
pub(crate) fn backoff(previous: Option<Duration>) -> Duration {
    previous.map_or(BACKOFF_MIN, |previous| BACKOFF_MAX.min(2 * previous))
}

#[expect(
    clippy::disallowed_methods,
    reason = "no node is holding a read, so there is no event to wait for"
)]
pub(crate) fn block(delay: Duration) {
    std::thread::sleep(delay);
}

/// Sleeps on the runtime that polls it. A tokio timer stays with its first runtime, so it would
/// hang or panic if the stream moved on from one that has stopped.
#[cfg(feature = "tokio")]
pub(crate) async fn sleep(delay: Duration) {
    use tokio::runtime::Handle;

    // Even a zero-length sleep would wait for the timer's next tick.
    if delay.is_zero() {
        return;
    }

    let mut timer = std::pin::pin!(tokio::time::sleep(delay));
    let mut runtime = Handle::current().id();
    std::future::poll_fn(|context| {
        let current = Handle::current().id();
        if std::mem::replace(&mut runtime, current) != current {
            let deadline = timer.deadline();
            timer.set(tokio::time::sleep_until(deadline));
        }
        timer.as_mut().poll(context)
    })
    .await;
}
