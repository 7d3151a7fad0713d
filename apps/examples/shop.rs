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
//! $ shop call --config shop.toml restock item=tea count=10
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
use hovercraft::{Alarms, Context, Feed, Metrics, QueryContext, Table};
use hovercraft::{App, CallError, ClusterConfig, Executed, Node, NodeId, Position};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

/// The replicated state. A hold, its alarm and the resulting order all share one id.
#[derive(Default, Serialize, Deserialize)]
struct Shop {
    stock: Table<String, u32>,
    holds: Table<u64, String>,
    expiries: Alarms<u64>,
    orders: Table<u64, Order>,
    /// Orders whose webhook hasn't been acknowledged yet.
    outbox: Feed<Order>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    id: u64,
    item: String,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Error {
    NotFound,
    SoldOut,
    Forbidden,
    LimitExceeded,
}

#[hovercraft::service]
impl Shop {
    /// Returns how many units of an item are neither held nor sold.
    pub fn stock(&self, item: &str) -> Result<u32, Error> {
        self.stock.get(item).ok_or(Error::NotFound)
    }

    /// Looks up an order.
    pub fn order(&self, id: u64) -> Result<Order, Error> {
        self.orders.get(&id).ok_or(Error::NotFound)
    }

    /// Reserves one unit of an item for some time, and returns the hold's id.
    pub fn place_hold(
        &mut self,
        item: String,
        seconds: u16,
        context: &mut Context<'_>,
    ) -> Result<u64, Error> {
        let remaining = self.stock(&item)?.checked_sub(1).ok_or(Error::SoldOut)?;
        self.stock.put(&item, &remaining);

        let id = context.token();
        let expiry = context.wall_clock() + Duration::from_secs(seconds.into());
        self.holds.put(&id, &item);
        self.expiries.set(&id, expiry, context);
        Ok(id)
    }

    /// Turns a hold into an order.
    pub fn place_order(&mut self, hold: u64, context: &mut Context<'_>) -> Result<Order, Error> {
        // Alarms can be late, so an expired hold may still be here. Its alarm restocks the item.
        if self.expiries.is_due(&hold, context) {
            return Err(Error::NotFound);
        }

        let item = self.holds.delete(&hold).ok_or(Error::NotFound)?;
        self.expiries.cancel(&hold);

        let order = Order { id: hold, item };
        self.orders.put(&order.id, &order);
        self.outbox
            .push(order.clone(), context)
            .map_err(|_| Error::LimitExceeded)?;
        Ok(order)
    }

    /// Adds units of an item, and returns its stock. Only for operators.
    pub fn restock(
        &mut self,
        item: &str,
        count: u32,
        context: &mut Context<'_>,
    ) -> Result<u32, Error> {
        require_operator(context)?;
        Ok(self.add_stock(item, count))
    }

    /// Returns the orders that still need a webhook. Only for operators.
    pub fn outbox(&self, after: Cursor, context: &QueryContext) -> Result<Page<Order>, Error> {
        require_operator(context)?;
        Ok(self.outbox.read(after))
    }

    /// Removes the orders up to `cursor` from the outbox. Only for operators.
    #[over_quota]
    pub fn ack(&mut self, cursor: Cursor, context: &mut Context<'_>) -> Result<Cursor, Error> {
        require_operator(context)?;
        Ok(self.outbox.trim(cursor))
    }

    fn add_stock(&mut self, item: &str, count: u32) -> u32 {
        let stock = self.stock.get(item).unwrap_or(0).saturating_add(count);
        self.stock.put(item, &stock);
        stock
    }

    fn timer(&mut self, timer: u64, context: &mut Context<'_>) {
        for hold in self.expiries.take_due(timer, context) {
            if let Some(item) = self.holds.delete(&hold) {
                self.add_stock(&item, 1);
            }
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

fn require_operator(context: &QueryContext) -> Result<(), Error> {
    context.is_operator().then_some(()).ok_or(Error::Forbidden)
}

/// Response header with the log position of a write. Sending it back with a read guarantees that
/// the read sees the write, whichever process serves it.
const POSITION_HEADER: &str = "shop-position";

/// How long a read waits for the local replica before asking the cluster.
const LOCAL_READ_TIMEOUT: Duration = Duration::from_millis(200);

/// The outer error is the cluster's, and the inner one is the service's.
type Outcome<T> = Result<Result<T, Error>, CallError>;

#[derive(Clone)]
struct Web {
    node: Node<Shop>,
    shop: AsyncShopClient,
    hold_seconds: u16,
}

impl Web {
    /// Responds to a write, with its log position in a header.
    fn respond_to_write(&self, name: &str, outcome: Outcome<impl Serialize>) -> Response {
        let position = self.shop.position().to_string();
        ([(POSITION_HEADER, position)], respond(name, outcome)).into_response()
    }
}

/// Falls back to the other nodes while this one is restarting or catching up.
async fn prefer_local<T>(
    local: impl Future<Output = Outcome<T>>,
    remote: impl Future<Output = Outcome<T>>,
) -> Outcome<T> {
    if let Ok(Ok(reply)) = timeout(LOCAL_READ_TIMEOUT, local).await {
        return Ok(reply);
    }
    remote.await
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn position(headers: &HeaderMap) -> Position {
    header(headers, POSITION_HEADER)
        .and_then(|text| text.parse().ok())
        .unwrap_or_default()
}

/// Responds with `{name: value}`, or with the status of the error.
fn respond(name: &str, outcome: Outcome<impl Serialize>) -> Response {
    let status = match outcome {
        Ok(Ok(value)) => return Json(json!({ name: value })).into_response(),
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
    let local = web.node.stale_after(position(&headers)).stock(&item);
    respond("stock", prefer_local(local, web.shop.stock(&item)).await)
}

async fn get_order(State(web): State<Web>, Path(id): Path<u64>, headers: HeaderMap) -> Response {
    let local = web.node.stale_after(position(&headers)).order(id);
    respond("order", prefer_local(local, web.shop.order(id)).await)
}

async fn place_hold(
    State(web): State<Web>,
    Path(item): Path<String>,
    headers: HeaderMap,
) -> Response {
    let seconds = web.hold_seconds;
    let outcome = match header(&headers, "idempotency-key") {
        Some(key) => web.shop.idempotent(key).place_hold(item, seconds).await,
        None => web.shop.place_hold(item, seconds).await,
    };
    web.respond_to_write("hold", outcome)
}

async fn place_order(
    State(web): State<Web>,
    Path(hold): Path<u64>,
    headers: HeaderMap,
) -> Response {
    let outcome = match header(&headers, "idempotency-key") {
        Some(key) => web.shop.idempotent(key).place_order(hold).await,
        None => web.shop.place_order(hold).await,
    };
    web.respond_to_write("order", outcome)
}

async fn ready(State(web): State<Web>) -> Result<(), (StatusCode, String)> {
    match web.node.unready_reason() {
        Some(reason) => Err((StatusCode::SERVICE_UNAVAILABLE, reason)),
        None => Ok(()),
    }
}

/// Runs the outbox worker only on the leader, which keeps duplicate webhooks rare.
async fn deliver_while_leader(node: Node<Shop>, shop: AsyncShopClient, url: String) {
    let mut roles = node.role_changes();
    let mut worker = JoinSet::new();
    while let Some(role) = roles.changed().await {
        worker.shutdown().await;
        if role == Role::Leader {
            worker.spawn(deliver_webhooks(shop.clone(), url.clone()));
        }
    }
}

/// Posts each order at least once. After a crash, the next worker resends the unacknowledged batch.
async fn deliver_webhooks(shop: AsyncShopClient, url: String) {
    let http = ureq::Agent::config_builder()
        .timeout_global(Some(Duration::from_secs(5)))
        .build()
        .new_agent();
    let mut outbox = AsyncConsumer::new(shop.clone(), Start::Outbox, AsyncShopClient::outbox);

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

        while let Err(error) = shop.ack(batch.cursor).await {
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
    let operator = AsyncShopClient::connect(&settings.hovercraft.client_options())?;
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
    let shop = AsyncShopClient::connect(&ClientOptions {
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
            shop,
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
