//! A web shop that runs as three processes, each with an axum server and an embedded node.
//!
//! Customers put an item on hold and then order it. Holds expire, and every order triggers a
//! webhook even if a process crashes. A real shop would also authenticate its customers. See
//! docs/guide/embedding.md.
//!
//! ```console
//! $ cargo build --release --example shop && PATH=$PWD/target/release/examples:$PATH
//! $ mkdir run && install -m 644 apps/examples/shop.toml run && cd run
//! $ shop key new && shop key client web
//! $ for n in 1 2 3; do shop serve --id $n --listen 127.0.0.1:808$n & done
//! $ shop cluster init --config shop.toml
//! $ shop call --config shop.toml '{"Restock": {"item": "tea", "count": 10}}'
//! $ hold=$(curl -X POST localhost:8081/items/tea/holds | jq .hold)
//! $ curl -X POST localhost:8082/holds/$hold/order -H "Idempotency-Key: order-$hold"
//! $ curl localhost:8083/items/tea
//! {"stock":9}
//! ```

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use clap::Parser;
use hovercraft::client::{ActsFor, CallErrorKind, ClientOptions};
use hovercraft::feed::{AsyncConsumer, Cursor, Entry, Page, Start};
use hovercraft::node::Role;
use hovercraft::{App, AsyncClient, CallError, ClusterConfig, Executed, Node, NodeId};
use hovercraft::{Class, Context, Feed, Metrics, QueryContext, Service, Table};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

/// The replicated state. A hold, its timer and the resulting order all share one id.
#[derive(Default, Serialize, Deserialize)]
struct Shop {
    stock: Table<String, u32>,
    holds: Table<u64, String>,
    orders: Table<u64, Order>,
    /// Orders whose webhook hasn't been acknowledged yet.
    outbox: Feed<Order>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    id: u64,
    item: String,
}

#[derive(Serialize, Deserialize)]
enum Request {
    GetStock { item: String },
    GetOrder { id: u64 },
    Hold { item: String, seconds: u16 },
    Order { hold: u64 },
    // The remaining requests need an operator key.
    Restock { item: String, count: u32 },
    ReadOutbox(Cursor),
    AckOutbox(Cursor),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Reply {
    Stock(u32),
    Hold(u64),
    Order(Order),
    Outbox(Page<Order>),
    Acked(Cursor),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Error {
    NotFound,
    SoldOut,
    Forbidden,
    LimitExceeded,
}

impl Shop {
    fn write(&mut self, request: Request, context: &mut Context<'_>) -> Result<Reply, Error> {
        match request {
            Request::Hold { item, seconds } => self.hold(item, seconds, context),
            Request::Order { hold } => self.order(hold, context),
            Request::Restock { item, count } if context.is_operator() => {
                Ok(Reply::Stock(self.restock(&item, count)))
            }
            Request::AckOutbox(cursor) if context.is_operator() => {
                Ok(Reply::Acked(self.outbox.trim(cursor)))
            }
            _ => Err(Error::Forbidden),
        }
    }

    fn hold(
        &mut self,
        item: String,
        seconds: u16,
        context: &mut Context<'_>,
    ) -> Result<Reply, Error> {
        let stock = self.stock.get(&item).ok_or(Error::NotFound)?;
        let remaining = stock.checked_sub(1).ok_or(Error::SoldOut)?;
        self.stock.put(&item, &remaining);

        let id = context.token();
        let expiry = context.now() + Duration::from_secs(seconds.into());
        self.holds.put(&id, &item);
        context
            .set_timer(id, expiry)
            .map_err(|_| Error::LimitExceeded)?;
        Ok(Reply::Hold(id))
    }

    fn order(&mut self, hold: u64, context: &mut Context<'_>) -> Result<Reply, Error> {
        // Timers can be late, so an expired hold may still be here. Its timer restocks the item.
        if context.is_timer_overdue(hold) {
            return Err(Error::NotFound);
        }

        let item = self.holds.delete(&hold).ok_or(Error::NotFound)?;
        context.cancel_timer(hold);

        let order = Order { id: hold, item };
        self.orders.put(&order.id, &order);
        self.outbox
            .push(order.clone(), context)
            .map_err(|_| Error::LimitExceeded)?;
        Ok(Reply::Order(order))
    }

    fn restock(&mut self, item: &str, count: u32) -> u32 {
        let stock = self.stock.get(item).unwrap_or(0).saturating_add(count);
        self.stock.put(item, &stock);
        stock
    }
}

impl Service for Shop {
    type Request = Request;
    type Reply = Result<Reply, Error>;
    type Event = ();

    fn classify(request: &Request) -> Class {
        match request {
            Request::GetStock { .. } | Request::GetOrder { .. } | Request::ReadOutbox(_) => {
                Class::Read
            }
            _ => Class::Write,
        }
    }

    fn allow_over_quota(request: &Request) -> bool {
        matches!(request, Request::AckOutbox(_))
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_>) -> Self::Reply {
        context.transaction(self, |shop, context| shop.write(request, context))
    }

    fn query(&self, request: Request, context: &QueryContext) -> Self::Reply {
        match request {
            Request::GetStock { item } => {
                let stock = self.stock.get(&item).ok_or(Error::NotFound)?;
                Ok(Reply::Stock(stock))
            }
            Request::GetOrder { id } => {
                let order = self.orders.get(&id).ok_or(Error::NotFound)?;
                Ok(Reply::Order(order))
            }
            Request::ReadOutbox(after) if context.is_operator() => {
                Ok(Reply::Outbox(self.outbox.read(after)))
            }
            _ => Err(Error::Forbidden),
        }
    }

    fn timer(&mut self, hold: u64, _: &mut Context<'_>) {
        if let Some(item) = self.holds.delete(&hold) {
            self.restock(&item, 1);
        }
    }

    fn metrics(&self, metrics: &mut Metrics) {
        metrics.counter("shop_orders_total", "Orders placed.", self.orders.len());
        metrics.gauge(
            "shop_webhooks_pending",
            "Webhooks that are not delivered yet.",
            self.outbox.len(),
        );
    }
}

/// Response header with the log position of a write. Sending it back with a read guarantees that
/// the read sees the write, whichever process serves it.
const POSITION_HEADER: &str = "shop-position";

/// How long a read waits for the local replica before asking the cluster.
const LOCAL_READ_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Clone)]
struct Web {
    node: Node<Shop>,
    client: AsyncClient<Shop>,
    hold_seconds: u16,
}

impl Web {
    /// Executes a write, and returns its log position in a response header.
    async fn write(&self, headers: &HeaderMap, request: Request) -> Response {
        let result = match header(headers, "idempotency-key") {
            Some(key) => self.client.call_idempotent(key, &request).await,
            None => self.client.call(&request).await,
        };

        let position = self.client.position().to_string();
        ([(POSITION_HEADER, position)], respond(result)).into_response()
    }

    /// Serves a read from the local replica once it has reached the position in `headers`.
    async fn read(&self, headers: &HeaderMap, request: Request) -> Response {
        let position = header(headers, POSITION_HEADER)
            .and_then(|text| text.parse().ok())
            .unwrap_or_default();

        let local_read = self.node.read_stale_after(position, &request);
        match timeout(LOCAL_READ_TIMEOUT, local_read).await {
            Ok(Ok(reply)) => respond(Ok(reply)),
            // Fall back to the other nodes while this one is restarting or catching up.
            _ => respond(self.client.call(&request).await),
        }
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn respond(result: Result<Result<Reply, Error>, CallError>) -> Response {
    let status = match result {
        Ok(Ok(reply)) => return Json(reply).into_response(),
        Ok(Err(Error::NotFound)) => StatusCode::NOT_FOUND,
        Ok(Err(Error::Forbidden)) => StatusCode::FORBIDDEN,
        Ok(Err(Error::SoldOut | Error::LimitExceeded)) => StatusCode::CONFLICT,
        Err(error) => {
            tracing::warn!("request failed: {error}");
            status_for_call_error(&error)
        }
    };
    status.into_response()
}

fn status_for_call_error(error: &CallError) -> StatusCode {
    match error.kind() {
        CallErrorKind::InvalidIdempotencyKey | CallErrorKind::IdempotencyKeyReused => {
            StatusCode::BAD_REQUEST
        }
        _ if !error.is_transient() => StatusCode::INTERNAL_SERVER_ERROR,
        _ if error.executed() == Executed::No => StatusCode::SERVICE_UNAVAILABLE,
        // The request may have executed, so a retry must use the same idempotency key.
        _ => StatusCode::GATEWAY_TIMEOUT,
    }
}

async fn get_stock(
    State(web): State<Web>,
    Path(item): Path<String>,
    headers: HeaderMap,
) -> Response {
    web.read(&headers, Request::GetStock { item }).await
}

async fn get_order(State(web): State<Web>, Path(id): Path<u64>, headers: HeaderMap) -> Response {
    web.read(&headers, Request::GetOrder { id }).await
}

async fn place_hold(
    State(web): State<Web>,
    Path(item): Path<String>,
    headers: HeaderMap,
) -> Response {
    let seconds = web.hold_seconds;
    web.write(&headers, Request::Hold { item, seconds }).await
}

async fn place_order(
    State(web): State<Web>,
    Path(hold): Path<u64>,
    headers: HeaderMap,
) -> Response {
    web.write(&headers, Request::Order { hold }).await
}

async fn ready(State(web): State<Web>) -> Result<(), (StatusCode, String)> {
    match web.node.unready_reason() {
        Some(reason) => Err((StatusCode::SERVICE_UNAVAILABLE, reason)),
        None => Ok(()),
    }
}

/// Runs the outbox worker only on the leader, which keeps duplicate webhooks rare.
async fn deliver_while_leader(node: Node<Shop>, client: AsyncClient<Shop>, url: String) {
    let mut roles = node.role_changes();
    let mut worker = JoinSet::new();
    while let Some(role) = roles.changed().await {
        worker.shutdown().await;
        if role == Role::Leader {
            worker.spawn(deliver_webhooks(client.clone(), url.clone()));
        }
    }
}

/// Posts each order at least once. After a crash, the next worker resends the unacknowledged batch.
async fn deliver_webhooks(client: AsyncClient<Shop>, url: String) {
    let http = ureq::Agent::config_builder()
        .timeout_global(Some(Duration::from_secs(5)))
        .build()
        .new_agent();
    let mut outbox = AsyncConsumer::new(
        client.clone(),
        Start::Outbox,
        Request::ReadOutbox,
        |reply| match reply {
            Ok(Reply::Outbox(page)) => Some(page),
            _ => None,
        },
    );

    while let Some(batch) = outbox.next().await {
        let batch = match batch {
            Ok(batch) => batch,
            Err(error) => {
                tracing::warn!("cannot read the outbox: {error}");
                continue;
            }
        };

        for entry in &batch.entries {
            while let Err(error) = post_webhook(&http, &url, entry).await {
                tracing::warn!("retrying the webhook for order {}: {error}", entry.event.id);
                sleep(Duration::from_secs(1)).await;
            }
        }

        while let Err(error) = client.call(&Request::AckOutbox(batch.cursor)).await {
            tracing::warn!("cannot acknowledge webhooks, retrying: {error}");
            sleep(Duration::from_secs(1)).await;
        }
    }
}

async fn post_webhook(http: &ureq::Agent, url: &str, entry: &Entry<Order>) -> anyhow::Result<()> {
    let request = http
        .post(url)
        .header("idempotency-key", entry.cursor.to_string())
        .content_type("application/json");
    let body = serde_json::to_string(&entry.event)?;
    spawn_blocking(move || request.send(body).map(drop)).await??;
    Ok(())
}

#[derive(Deserialize)]
struct Settings {
    web_key: PathBuf,
    webhook: String,
    hold_seconds: u16,
    hovercraft: ClusterConfig,
}

#[derive(Parser)]
enum Command {
    /// Run a web server and a node until SIGTERM or Ctrl-C.
    Serve(Serve),
    #[command(flatten)]
    Hovercraft(hovercraft::Command),
}

#[derive(clap::Args)]
struct Serve {
    #[arg(long, default_value = "shop.toml")]
    config: PathBuf,
    /// Id of the node to run.
    #[arg(long)]
    id: u16,
    /// Address for the web server to listen on.
    #[arg(long)]
    listen: SocketAddr,
}

#[tokio::main]
async fn serve(args: Serve) -> anyhow::Result<()> {
    // The node logs on its own threads, so a stalled log reader must not block them.
    tracing_subscriber::fmt()
        .with_writer(hovercraft::LogWriter::stderr())
        .init();
    hovercraft::LogWriter::capture_panics();

    let mut terminate = signal(SignalKind::terminate())?;

    let text = std::fs::read_to_string(&args.config)
        .with_context(|| format!("cannot read {:?}", args.config))?;
    let settings: Settings = toml::from_str(&text)?;

    let node = Node::spawn(&settings.hovercraft, NodeId(args.id), "shop", Shop::default)?;
    let operator = AsyncClient::connect(&settings.hovercraft.client_options())?;
    tokio::spawn(deliver_while_leader(
        node.clone(),
        operator,
        settings.webhook,
    ));

    // Customers get a separate client and key, so a bug in a handler can't give them operator
    // permissions.
    let options = settings
        .hovercraft
        .client_options()
        .with_key_file(settings.web_key);
    let client = AsyncClient::connect(&ClientOptions {
        acts_for: ActsFor::Anyone,
        ..options
    })?;

    let router = Router::new()
        .route("/items/{item}", get(get_stock))
        .route("/items/{item}/holds", post(place_hold))
        .route("/holds/{id}/order", post(place_order))
        .route("/orders/{id}", get(get_order))
        .route("/ready", get(ready))
        .with_state(Web {
            node: node.clone(),
            client,
            hold_seconds: settings.hold_seconds,
        });

    let watched = node.clone();
    let stop = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
            _ = watched.stopped() => {}
        }
    };

    let listener = TcpListener::bind(args.listen).await?;
    axum::serve(listener, router)
        .with_graceful_shutdown(stop)
        .await?;

    // All requests have been answered by now. If the node failed, this returns its error.
    Ok(node.shutdown().await?)
}

fn main() -> anyhow::Result<ExitCode> {
    match Command::parse() {
        Command::Serve(args) => {
            let result = serve(args);
            hovercraft::LogWriter::drain(Duration::from_secs(1));
            result.map(|()| ExitCode::SUCCESS)
        }
        Command::Hovercraft(command) => Ok(App::new("shop", Shop::default).run_command(command)),
    }
}

#[cfg(test)]
mod shop_tests;
