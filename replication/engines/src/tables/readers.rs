//! Threads that keep several disk reads in flight.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use crossbeam_channel::{Receiver, Sender, bounded};

/// Each thread waits for one read at a time. This many fill a disk with 16,000 IOPS even if a read
/// takes 2 ms.
const THREADS: usize = 32;

/// Enough for a window of replayed bundles. A full queue drops the task, whose read then happens on
/// demand.
const QUEUE_CAPACITY: usize = 8192;

type Task = Box<dyn FnOnce() + Send>;

/// A pool of threads, which start on first use.
#[derive(Default)]
pub(super) struct Readers(Mutex<State>);

#[derive(Default)]
enum State {
    #[default]
    Unstarted,
    Running {
        sender: Sender<Task>,
        receiver: Receiver<Task>,
        threads: Vec<JoinHandle<()>>,
    },
    Closed,
}

impl Readers {
    /// Queues `task` without blocking, and returns whether it fit.
    pub(super) fn submit(&self, task: impl FnOnce() + Send + 'static) -> bool {
        let mut state = self.state();
        if matches!(*state, State::Unstarted) {
            *state = start();
        }
        match &*state {
            State::Running { sender, .. } => sender.try_send(Box::new(task)).is_ok(),
            State::Unstarted | State::Closed => false,
        }
    }

    /// Drops the queued tasks and waits for the running ones, so that none keeps the tree locked.
    pub(super) fn close(&self) {
        let state = std::mem::replace(&mut *self.state(), State::Closed);
        if let State::Running {
            sender,
            receiver,
            threads,
        } = state
        {
            drop(sender);
            receiver.try_iter().for_each(drop);
            for thread in threads {
                _ = thread.join();
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn start() -> State {
    let (sender, receiver) = bounded::<Task>(QUEUE_CAPACITY);
    // Prefetching is optional, so we make do with the threads that the system allows.
    let threads = std::iter::repeat_n(receiver.clone(), THREADS)
        .filter_map(|tasks| {
            let builder = thread::Builder::new().name("prefetch".to_owned());
            builder
                .spawn(move || tasks.iter().for_each(|task| task()))
                .ok()
        })
        .collect();
    State::Running {
        sender,
        receiver,
        threads,
    }
}
