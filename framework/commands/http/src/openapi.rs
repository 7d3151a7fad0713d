//! The server's OpenAPI 3.1 description.

use hovercraft_commands::AnyApp;
use hovercraft_commands::any_app::Codec;
use serde_json::{Map, Value, json};

use crate::components::{self, ROOTS, reference};

/// Returns the body of `GET /openapi.json`.
///
/// Generated clients name their functions after operation ids and their classes after components,
/// so renaming either is a breaking change.
pub(crate) fn describe(app: &AnyApp, has_tokens: bool) -> Value {
    let security = if has_tokens {
        json!([{ "token": [] }])
    } else {
        json!([])
    };
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": app.name,
            "description": app.about,
            "version": env!("CARGO_PKG_VERSION"),
        },
        "security": security,
        "paths": paths(app.codec()),
        "components": {
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
            "schemas": schemas(app),
        },
    })
}

fn paths(codec: &Codec) -> Value {
    let session = json!([{
        "name": "session",
        "in": "path",
        "required": true,
        "schema": { "type": "string" },
    }]);
    let call = call_operation(
        codec,
        "postCall",
        "Send a request without a session",
        "It can be retried on any server.",
    );
    let session_call = call_operation(
        codec,
        "postSessionCall",
        "Send a request in the session",
        "It can only be retried in this session.",
    );

    json!({
        "/call": { "post": call },
        "/sessions": { "post": {
            "operationId": "openSession",
            "summary": "Open a session on this server. It ends after its expiry time passes \
                        without a request",
            "requestBody": { "content": json_content("HttpSessionOptions") },
            "responses": responses("201", json!({
                "description": "The secret that identifies the session",
                "content": json_content("HttpSession"),
            })),
        } },
        "/sessions/{session}": { "parameters": session, "delete": {
            "operationId": "closeSession",
            "summary": "Close the session",
            "responses": empty_responses("The service has been told that the session is closed"),
        } },
        "/sessions/{session}/call": { "parameters": session, "post": session_call },
        "/sessions/{session}/keep-alive": { "parameters": session, "post": {
            "operationId": "keepAlive",
            "summary": "Keep the session alive",
            "responses": empty_responses(
                "The session will last for its expiry time, counted from when this request was sent"
            ),
        } },
        "/sessions/{session}/events": { "parameters": session, "get": {
            "operationId": "getSessionEvents",
            "summary": "Receive the events that the service sends to the session",
            "parameters": [{
                "name": "Last-Event-ID",
                "in": "header",
                "description": "The stream resumes after the event with this id",
                "schema": { "type": "integer", "format": "int64", "minimum": 0 },
            }],
            "responses": stream_responses(""),
        } },
        "/events": events_path(codec),
        "/livez": health_path("getLiveness", "Whether this server responds"),
        "/readyz": health_path(
            "getReadiness",
            "Whether the cluster is available through this server; 503 if not",
        ),
        "/limits": { "get": {
            "operationId": "getLimits",
            "summary": "This server's limits and current usage",
            "responses": responses("200", json!({
                "description": "By name",
                "content": json_content("HttpLimits"),
            })),
        } },
    })
}

/// Describes a `POST` that calls the service. `retry_scope` is a sentence that says where the call
/// can be retried.
fn call_operation(codec: &Codec, id: &str, summary: &str, retry_scope: &str) -> Value {
    let mut parameters = Vec::new();
    let supports_idempotency_keys = (codec.with_key)(&[], "key").is_some();
    if supports_idempotency_keys {
        let description = format!(
            "A write with this key is executed once. {retry_scope} The cluster remembers 65,536 \
             keys for 24 hours. Each client key has its own."
        );
        parameters.push(json!({
            "name": "Idempotency-Key",
            "in": "header",
            "description": description,
            "schema": { "type": "string", "minLength": 1, "maxLength": 255 },
        }));
    }

    let reply = json!({ "description": "The reply", "content": content(codec, "Reply") });
    json!({
        "operationId": id,
        "summary": summary,
        "parameters": parameters,
        "requestBody": request_body(codec),
        "responses": responses("200", reply),
    })
}

fn events_path(codec: &Codec) -> Value {
    let responses = stream_responses("`reply` comes first and carries the reply. ");
    json!({
        "post": {
            "operationId": "postEvents",
            "summary": "Send a request in a session that ends with the connection, and receive \
                        its events",
            "requestBody": request_body(codec),
            "responses": responses,
        },
        "get": {
            "operationId": "getEvents",
            "summary": "Like POST /events, for a read-only request",
            "parameters": [{
                "name": "request",
                "in": "query",
                "required": true,
                "description": "A Request, written as in the body of POST /call",
                "schema": { "type": "string" },
            }],
            "responses": responses,
        },
    })
}

fn health_path(id: &str, summary: &str) -> Value {
    let healthy = json!({
        "description": "Yes",
        "content": { "text/plain": { "schema": { "type": "string" } } },
    });
    json!({ "get": {
        "operationId": id,
        "summary": summary,
        "security": [],
        "responses": responses("200", healthy),
    } })
}

fn responses(status: &str, success: Value) -> Value {
    let problem = json!({
        "description": "There is no reply. `executed` says whether the service executed the \
                        request. Status 409 means that the active version of the service refuses \
                        the request, and 507 that the quota is exceeded.",
        "content": { "application/problem+json": { "schema": reference("Problem") } },
    });
    Value::from_iter([(status, success), ("default", problem)])
}

fn empty_responses(description: &str) -> Value {
    responses("204", json!({ "description": description }))
}

fn stream_responses(first_event: &str) -> Value {
    let description = format!(
        "A stream of server-sent events. {first_event}`message` carries an Event, and `missed` \
         the number of events that were lost. `unreadable` says why this server cannot decode an \
         event. `end` comes last and carries an End."
    );
    let content = json!({ "text/event-stream": { "schema": { "type": "string" } } });
    responses(
        "200",
        json!({ "description": description, "content": content }),
    )
}

fn request_body(codec: &Codec) -> Value {
    json!({ "required": true, "content": content(codec, "Request") })
}

fn content(codec: &Codec, schema: &str) -> Value {
    json!({ codec.media_type: { "schema": reference(schema) } })
}

fn json_content(schema: &str) -> Value {
    json!({ "application/json": { "schema": reference(schema) } })
}

/// Returns the server's own schemas along with the service's.
fn schemas(app: &AnyApp) -> Map<String, Value> {
    let string = json!({ "type": "string" });
    let integer = json!({ "type": "integer", "format": "int64" });
    let expiry = json!({
        "type": "number",
        "format": "double",
        "minimum": 1,
        "maximum": 120,
        "description": "In seconds; 10 by default",
    });

    let end = json!({ "reason": reference("EndReason"), "detail": string });
    let end_reasons = [
        "closed", "expired", "lost", "refused", "replaced", "stopping",
    ];
    let problem = json!({
        "title": string,
        "status": integer,
        "detail": string,
        "executed": reference("ProblemExecuted"),
    });
    let session = json!({ "session": string, "expiry": expiry });
    let limits = json!({ "type": "object", "additionalProperties": reference("HttpLimit") });
    let limit = json!({
        "used": integer,
        "max": integer,
        "refused": integer,
        "displaced": integer,
        "dropped": integer,
    });

    let server_schemas = [
        ("End", object(&["reason", "detail"], end)),
        ("EndReason", string_enum(&end_reasons)),
        (
            "Problem",
            object(&["title", "status", "detail", "executed"], problem),
        ),
        ("ProblemExecuted", string_enum(&["yes", "no", "perhaps"])),
        (
            "HttpSessionOptions",
            object(&[], json!({ "expiry": expiry })),
        ),
        ("HttpSession", object(&["session", "expiry"], session)),
        ("HttpLimits", limits),
        ("HttpLimit", object(&["used", "max"], limit)),
    ];

    let mut all = Map::from_iter(server_schemas.map(|(name, schema)| (name.to_owned(), schema)));
    match &*app.codec().schemas {
        Some(schemas) => components::add_service_types(&mut all, schemas),
        None => {
            for name in ROOTS {
                all.insert(
                    name.to_owned(),
                    json!({ "type": "string", "format": "binary" }),
                );
            }
        }
    }
    all
}

fn string_enum(words: &[&str]) -> Value {
    json!({ "type": "string", "enum": words })
}

fn object(required: &[&str], properties: Value) -> Value {
    Value::from_iter([
        ("type", json!("object")),
        ("properties", properties),
        ("required", json!(required)),
    ])
}
