//! A web server in front of a replicated counter. All requests share one client, which acts for
//! anyone: the service does not take two users of the web server for the same client.
//!
//! ```console
//! $ cargo run -p hovercraft --features tokio --example axum &
//! $ curl -X POST localhost:8080/add/5
//! 5
//! ```

use std::error::Error;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Router, routing};
use hovercraft::client::{ActsFor, AsyncClient, ClientOptions};
use hovercraft::config::{FanOut, LocalPorts};
use hovercraft::{Class, ClusterConfig, Context, Executed, NodeId, QueryContext, Service};
use serde::{Deserialize, Serialize};

async fn add(
    State(counter): State<AsyncClient<Counter>>,
    Path(amount): Path<u64>,
) -> Result<String, (StatusCode, &'static str)> {
    match counter.call(&Request::Add(amount)).await {
        Ok(count) => Ok(format!("{count}\n")),
        Err(error) if error.executed() == Executed::No => Err((StatusCode::SERVICE_UNAVAILABLE, "not executed\n")),
        _ => Err((StatusCode::GATEWAY_TIMEOUT, "no reply: it may have been executed\n")),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    // The nodes run in this process. Usually, each has its own machine.
    let mut config = ClusterConfig::local(3, &LocalPorts::free(3)?);
    if config.fan_out_works().is_err() {
        config.fan_out = FanOut::Unicast;
    }
    let start = |id| hovercraft::start(&config, NodeId(id), "counter", Counter::default());
    let _nodes = [start(1)?, start(2)?, start(3)?];
    hovercraft::init(&config, Duration::from_secs(10))?;

    let client = AsyncClient::connect(&ClientOptions { acts_for: ActsFor::Anyone, ..config.client_options() })?;
    let router = Router::new().route("/add/{amount}", routing::post(add)).with_state(client);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:8080").await?;
    println!("listening on {}", listener.local_addr()?);
    axum::serve(listener, router).await?;
    Ok(())
}

#[derive(Default, Serialize, Deserialize)]
struct Counter(u64);

#[derive(Serialize, Deserialize)]
enum Request {
    Add(u64),
}

impl Service for Counter {
    type Request = Request;
    type Reply = u64;
    type Event = ();

    fn classify(_: &Request) -> Class {
        Class::Write
    }

    fn apply(&mut self, Request::Add(amount): Request, _: &mut Context<'_>) -> u64 {
        self.0 += amount;
        self.0
    }

    fn query(&self, _: Request, _: &QueryContext) -> u64 {
        self.0
    }
}
