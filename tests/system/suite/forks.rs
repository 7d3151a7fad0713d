//! Clients in forked processes, and on a machine that was suspended.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use bytes::Bytes;
use hovercraft::client::{
    AsyncClient, CallErrorKind, Client, ClientOptions, Executed, Notification, PipelinedClient,
};
use system_tests::{HANG, Up};

/// `Request::Add(1)` of the counter, whose replies are one byte up to 127.
const ADD_ONE: &[u8] = &[1, 1];

fn counter() -> (Up, ClientOptions) {
    let up = Up::start(&["--app", "counter"]);
    let options = ClientOptions {
        timeout: HANG,
        session_expiry: Some(Duration::from_secs(100)),
        // A child must not reuse even a configured seed.
        seed: Some(1),
        ..up.config().client_options()
    };
    (up, options)
}

/// Runs `test` in a child process, and waits for it. Use `--nocapture` to see why it failed.
#[track_caller]
fn in_child(test: impl FnOnce()) {
    let mut status = -1;
    // SAFETY: the child exits without returning. It allocates, which the C library allows.
    unsafe {
        match libc::fork() {
            0 => {
                libc::alarm(HANG.as_secs() as u32);
                libc::_exit(catch_unwind(AssertUnwindSafe(test)).is_err().into())
            }
            child => libc::waitpid(child, &raw mut status, 0),
        };
    }
    assert_eq!(status, 0, "the child has failed");
}

#[test]
fn every_process_gets_the_replies_to_its_own_calls() {
    let (_up, options) = counter();
    let mut client = Client::<Bytes>::connect(&options).unwrap();
    let add = |client: &mut Client| client.call(ADD_ONE).unwrap()[0];
    assert_eq!(add(&mut client), 1);
    let position = client.position();

    in_child(|| {
        assert_eq!(client.session_until(), None);
        assert_eq!(add(&mut client), 2);
        in_child(|| assert_eq!(add(&mut client), 3));
        assert_eq!(add(&mut client), 4);
        let event = client.next_event(Duration::ZERO).unwrap();
        assert_eq!(event, Some(Notification::SessionEnded));
    });
    in_child(|| assert_eq!(add(&mut client), 5));
    in_child(|| {
        client.close(HANG).unwrap();
        assert_eq!(client.position(), position);
    });

    // The session is still open.
    assert_eq!(add(&mut client), 6);
    assert_eq!(client.next_event(Duration::ZERO).unwrap(), None);
}

#[test]
fn operations_in_flight_stay_with_the_parent() {
    let (_up, options) = counter();
    let mut client = PipelinedClient::<Bytes>::connect(&options).unwrap();
    let waker = client.waker();
    let inherited = client.submit(ADD_ONE).unwrap();

    in_child(|| {
        assert!(client.socket().is_err() && !client.cancel(inherited));
        let completion = client.poll().unwrap().remove(0);
        let error = completion.result.unwrap_err();
        assert_eq!(
            (completion.ticket, error.kind(), error.executed()),
            (inherited, CallErrorKind::Cancelled, Executed::Maybe)
        );
        assert!(client.socket().is_ok());

        // The first wait ends because of the reconnection. A lost wake-up would trigger the alarm.
        for _ in 0..2 {
            assert!(client.wait(2 * HANG).unwrap().is_empty());
            waker.wake();
        }
        assert!(client.submit(ADD_ONE).unwrap() > inherited);
        assert_eq!(only_reply(&mut client), 1);
    });
    assert_eq!(only_reply(&mut client), 2);
}

fn only_reply(client: &mut PipelinedClient) -> u8 {
    loop {
        if let Some(completion) = client.wait(HANG).unwrap().pop() {
            return completion.result.unwrap()[0];
        }
    }
}

#[test]
fn an_async_client_refuses_calls_in_a_child() {
    let (_up, options) = counter();
    let new_runtime = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().unwrap()
    };
    let connect = async || AsyncClient::<Bytes>::connect(&options).unwrap();
    let runtime = new_runtime();
    let client = runtime.block_on(connect());
    assert_eq!(runtime.block_on(client.call(ADD_ONE)).unwrap()[0], 1);

    in_child(|| {
        new_runtime().block_on(async {
            let error = client.call(ADD_ONE).await.unwrap_err();
            assert_eq!(
                (error.kind(), error.executed()),
                (CallErrorKind::ClientStopped, Executed::No)
            );
            assert_eq!(client.subscribe().next().await, None);
            client.close().await;
            assert_eq!(connect().await.call(ADD_ONE).await.unwrap()[0], 2);
        });
    });
    assert_eq!(runtime.block_on(client.call(ADD_ONE)).unwrap()[0], 3);
}

/// Entering a time namespace advances the uptime but not the monotonic clock, as a suspend does.
/// Only a process with a single thread can do that.
#[cfg(target_os = "linux")]
#[test]
fn a_session_is_not_vouched_for_after_a_suspend() {
    use std::os::fd::AsRawFd;

    prerequisites::require!("namespaces", prerequisites::runs("unshare --time true"));
    let (_up, options) = counter();
    in_child(|| {
        let mut client = Client::<Bytes>::connect(&options).unwrap();
        client.call(ADD_ONE).unwrap();
        assert!(client.session_until() > Some(client.now()));

        // SAFETY: the call only takes an integer.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWTIME) }, 0);
        let offsets = std::fs::read_to_string("/proc/self/timens_offsets").unwrap();
        let before: i64 = offsets.split_whitespace().nth(4).unwrap().parse().unwrap();
        let after = format!("boottime {} 0", before + 1000);
        std::fs::write("/proc/self/timens_offsets", after).unwrap();
        let namespace = std::fs::File::open("/proc/self/ns/time_for_children").unwrap();
        // SAFETY: as above.
        assert_eq!(unsafe { libc::setns(namespace.as_raw_fd(), 0) }, 0);

        assert!(client.session_until().unwrap() < client.now());
    });
}
