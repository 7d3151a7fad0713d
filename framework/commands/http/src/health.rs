//! `GET /livez` and `GET /readyz`, for Kubernetes probes and load balancers.
//!
//! Anyone can send a probe without authenticating, so a probe only reads the result of a check that
//! runs in the background. The check renews a session with the cluster. A renewal exercises the
//! write path, works with any service, and is admitted even when the cluster is overloaded or over
//! its quota.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hovercraft_config::Frontend;
use hovercraft_control::admin::Operator;
use hovercraft_runtime::client::{ConnectError, LastError};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use crate::problem::Problem;
use crate::response::{Body, response};
use crate::state::State;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a successful check stays valid. This covers one failed check, so that an election
/// doesn't take every server out of the load balancer.
const SUCCESS_VALIDITY: Duration = Duration::from_secs(5);
/// How long a probe waits for the first success. Kubernetes probes time out after 1 s.
const FIRST_CHECK_WAIT: Duration = Duration::from_millis(500);

/// When a check last succeeded. Checks only start with the first probe, so an unprobed server adds
/// nothing to an idle cluster's log.
#[derive(Debug, Default)]
pub(crate) struct Readiness(OnceLock<watch::Receiver<Option<Instant>>>);

#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("the token file is unusable or empty; correct it")]
    NoToken,
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    NoReply(LastError),
}

impl Readiness {
    /// Answers a health probe, or returns `None` for any other path.
    pub(crate) async fn handle_probe(
        &self,
        state: &Arc<State>,
        head: &Parts,
    ) -> Option<Result<Response<Body>, Problem>> {
        let ok = || Ok(response(StatusCode::OK, "text/plain", "ok\n"));
        Some(match head.uri.path() {
            "/livez" | "/readyz" if !matches!(head.method, Method::GET | Method::HEAD) => Err(
                Problem::wrong_method("GET, HEAD", "this path accepts only GET and HEAD"),
            ),
            "/livez" => ok(),
            "/readyz" if self.is_ready(state).await => ok(),
            // Stay vague: the details may mention key files, and the caller is unauthenticated.
            "/readyz" => Err(Problem::unavailable(
                "the cluster is not available through this server",
                "check this server's log, and run `hovercraft doctor`",
            )),
            _ => return None,
        })
    }

    async fn is_ready(&self, state: &Arc<State>) -> bool {
        let mut last_success = self
            .0
            .get_or_init(|| start_checks(Arc::clone(state)))
            .clone();
        _ = timeout(FIRST_CHECK_WAIT, last_success.wait_for(Option::is_some)).await;

        last_success
            .borrow()
            .is_some_and(|succeeded_at| Instant::now() < succeeded_at + SUCCESS_VALIDITY)
    }
}

fn start_checks(state: Arc<State>) -> watch::Receiver<Option<Instant>> {
    let (sender, receiver) = watch::channel(None);
    let mut stopping = state.subscribe_to_shutdown();
    tokio::spawn(async move {
        tokio::select! {
            () = check_forever(&state, &sender) => {}
            _ = stopping.wait_for(|is_stopping| *is_stopping) => {}
        }
    });
    receiver
}

async fn check_forever(state: &State, last_success: &watch::Sender<Option<Instant>>) {
    let mut failures = 0;
    let mut is_failing = false;
    loop {
        let next_check_at = Instant::now() + CHECK_INTERVAL;
        let result = check(state, failures).await;
        match &result {
            Ok(()) if is_failing => tracing::info!("the readiness check recovered"),
            Err(error) if !is_failing => tracing::warn!("the readiness check failed: {error}"),
            _ => {}
        }

        is_failing = result.is_err();
        if is_failing {
            failures += 1;
        } else {
            last_success.send_replace(Some(Instant::now()));
        }
        sleep_until(next_check_at).await;
    }
}

/// Checks that the cluster answers. Each failure rotates to the next key, so that one revoked key
/// doesn't make the server unready for everyone else.
async fn check(state: &State, failures: usize) -> Result<(), CheckError> {
    let callers = state.one_caller_per_key();
    let position = failures
        .checked_rem(callers.len())
        .ok_or(CheckError::NoToken)?;
    let caller = &callers[position];

    let options = state.options_for(caller);
    if options.frontend == Frontend::Router {
        // A router has no sessions, but any node that answers can serve on its own.
        let mut operator = Operator::connect(&options)?;
        return match tokio::task::spawn_blocking(move || operator.members(CHECK_TIMEOUT)).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(CheckError::NoReply(LastError::NoNode)),
        };
    }

    let client = state.shared_client(caller)?;
    match timeout(CHECK_TIMEOUT, client.renew()).await {
        Ok(true) => Ok(()),
        _ => Err(CheckError::NoReply(client.last_error())),
    }
}
