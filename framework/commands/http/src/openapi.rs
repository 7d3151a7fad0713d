//! The description of the server for tools, in the format of OpenAPI 3.1.

use hovercraft_commands::AnyApp;
use serde_json::{Map, Value, json};

use crate::components::{self, ROOTS, reference};

/// Returns the body of `GET /openapi.json`.
///
/// Generated clients name their functions after the ids of the operations, and their classes after
/// the components. So a changed name breaks the programs of callers.
pub(crate) fn describe(app: &AnyApp, has_tokens: bool) -> Value {
    let codec = app.codec();
    let content = |schema: &str| json!({ codec.media_type: { "schema": reference(schema) } });
    let object = |schema: &str| json!({ "application/json": { "schema": reference(schema) } });
    let problem = json!({
        "description": "There is no reply. `executed` says whether the service has executed the request. The status \
            409 means that the version of the service in force refuses the request, and 507 that the quota is exceeded.",
        "content": { "application/problem+json": { "schema": reference("Problem") } },
    });
    let body = json!({ "required": true, "content": content("Request") });
    let call = |id: &str, summary: &str, of_key: &str| {
        let key = json!({
            "name": "Idempotency-Key",
            "in": "header",
            "description": format!("A write with this key is executed once. {of_key} The cluster remembers 65 536 \
                keys for 24 hours. Each client key has its own."),
            "schema": { "type": "string", "minLength": 1, "maxLength": 255 },
        });
        let responses = json!({ "200": { "description": "The reply", "content": content("Reply") }, "default": problem });
        let key = Vec::from_iter((codec.with_key)(&[], "key").map(|_| key));
        json!({ "operationId": id, "summary": summary, "parameters": key, "requestBody": body, "responses": responses })
    };
    let stream = |first: &str| {
        let description = format!(
            "A stream of server-sent events. {first}`message` has an Event. `missed` has the \
             number of messages that were lost. `unreadable` says why this server cannot decode a \
             message. `end` is the last one, and has an End."
        );
        let content = json!({ "text/event-stream": { "schema": { "type": "string" } } });
        json!({ "200": { "description": description, "content": content }, "default": problem })
    };
    let with_reply = stream("`reply` comes first and has the reply. ");
    let done =
        |description: &str| json!({ "204": { "description": description }, "default": problem });
    let secret = json!([{ "name": "session", "in": "path", "required": true, "schema": { "type": "string" } }]);
    let open = json!({
        "operationId": "openSession",
        "summary": "Open a session at this server. It ends when it gets no request for its expiry time",
        "requestBody": { "content": object("HttpSessionOptions") },
        "responses": {
            "201": { "description": "The secret that names the session", "content": object("HttpSession") },
            "default": problem,
        },
    });
    let health = |id: &str, summary: &str| {
        let yes = json!({ "description": "Yes", "content": { "text/plain": { "schema": { "type": "string" } } } });
        let responses = json!({ "200": yes, "default": problem });
        json!({ "get": { "operationId": id, "summary": summary, "security": [], "responses": responses } })
    };
    let paths = json!({
        "/call": {
            "post": call("postCall", "Send a request without a session", "Any server can repeat it."),
        },
        "/sessions": { "post": open },
        "/sessions/{session}": { "parameters": secret, "delete": {
            "operationId": "closeSession",
            "summary": "Close the session",
            "responses": done("The service knows that the session is closed"),
        } },
        "/sessions/{session}/call": {
            "parameters": secret,
            "post": call("postSessionCall", "Send a request in the session", "Only this session can repeat it."),
        },
        "/sessions/{session}/keep-alive": { "parameters": secret, "post": {
            "operationId": "keepAlive",
            "summary": "Keep the session alive",
            "responses": done("The session exists for its expiry time, counted from the sending of this request"),
        } },
        "/sessions/{session}/events": { "parameters": secret, "get": {
            "operationId": "getSessionEvents",
            "summary": "Receive what the service sends to the session",
            "parameters": [{
                "name": "Last-Event-ID",
                "in": "header",
                "description": "The stream resumes after the event with this id",
                "schema": { "type": "integer", "format": "int64", "minimum": 0 },
            }],
            "responses": stream(""),
        } },
        "/events": {
            "post": {
                "operationId": "postEvents",
                "summary": "Send a request in a session that ends with the connection, and receive its messages",
                "requestBody": body,
                "responses": with_reply,
            },
            "get": {
                "operationId": "getEvents",
                "summary": "The same for a request that only reads",
                "parameters": [{
                    "name": "request",
                    "in": "query",
                    "required": true,
                    "description": "A Request, written as in the body of POST /call",
                    "schema": { "type": "string" },
                }],
                "responses": with_reply,
            },
        },
        "/livez": health("getLiveness", "Whether this server responds"),
        "/readyz": health("getReadiness", "Whether the cluster serves through this server; 503 if not"),
        "/limits": { "get": {
            "operationId": "getLimits",
            "summary": "The limits of this server, and their use",
            "responses": { "200": { "description": "By name", "content": object("HttpLimits") }, "default": problem },
        } },
    });
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": app.name,
            "description": app.about,
            "version": env!("CARGO_PKG_VERSION"),
        },
        "security": if has_tokens { json!([{ "token": [] }]) } else { json!([]) },
        "paths": paths,
        "components": {
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
            "schemas": schemas(app),
        },
    })
}

/// Returns the types of the server itself, and those of the service.
fn schemas(app: &AnyApp) -> Map<String, Value> {
    let text = json!({ "type": "string" });
    let count = json!({ "type": "integer", "format": "int64" });
    let one_of = |words: &[&str]| json!({ "type": "string", "enum": words });
    let object = |required: &[&str], all: Value| json!({ "type": "object", "properties": all, "required": required });
    let expiry = json!({
        "type": "number", "format": "double", "minimum": 1, "maximum": 120, "description": "In seconds; 10 by default"
    });
    let problem = json!({ "title": text, "status": count, "detail": text, "executed": reference("ProblemExecuted") });
    let limit = json!({ "used": count, "max": count, "refused": count, "displaced": count, "dropped": count });
    let own = [
        (
            "End",
            object(
                &["reason", "detail"],
                json!({ "reason": reference("EndReason"), "detail": text }),
            ),
        ),
        (
            "EndReason",
            one_of(&[
                "closed", "expired", "lost", "refused", "replaced", "stopping",
            ]),
        ),
        (
            "Problem",
            object(&["title", "status", "detail", "executed"], problem),
        ),
        ("ProblemExecuted", one_of(&["yes", "no", "perhaps"])),
        (
            "HttpSessionOptions",
            object(&[], json!({ "expiry": expiry })),
        ),
        (
            "HttpSession",
            object(
                &["session", "expiry"],
                json!({ "session": text, "expiry": expiry }),
            ),
        ),
        (
            "HttpLimits",
            json!({ "type": "object", "additionalProperties": reference("HttpLimit") }),
        ),
        ("HttpLimit", object(&["used", "max"], limit)),
    ];
    let mut all = Map::from_iter(own.map(|(name, schema)| (name.to_owned(), schema)));
    match &*app.codec().schemas {
        Some(schemas) => components::add(&mut all, schemas),
        None => all.extend(ROOTS.map(|name| {
            (
                name.to_owned(),
                json!({ "type": "string", "format": "binary" }),
            )
        })),
    }
    all
}
