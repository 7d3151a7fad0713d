//! The server's OpenAPI 3.1 description.

use hovercraft_commands::AnyApp;
use hovercraft_commands::any_app::Codec;
use hovercraft_runtime::client::Class;
use serde_json::{Map, Value, json};

use crate::components::{self, MethodTypes, ROOTS, reference};
use crate::problem;

const RETRY_ANYWHERE: &str = "It can be retried on any server.";
const RETRY_IN_SESSION: &str = "It can only be retried in this session.";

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
    let mut schemas = server_schemas();
    let methods = add_service_schemas(&mut schemas, app.codec());
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": app.name,
            "description": app.about,
            "version": env!("CARGO_PKG_VERSION"),
        },
        "security": security,
        "paths": paths(app.codec(), &methods),
        "components": {
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
            "schemas": schemas,
        },
    })
}

fn paths(codec: &Codec, methods: &[MethodTypes<'_>]) -> Value {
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
        RETRY_ANYWHERE,
    );
    let session_call = call_operation(
        codec,
        "postSessionCall",
        "Send a request in the session",
        RETRY_IN_SESSION,
    );

    let mut paths = json!({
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
        "/watch": { "post": watch_operation(json!({
            "operationId": "postWatch",
            "summary": "Follow the latest reply to a read",
            "requestBody": request_body(codec),
        })) },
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
    });

    // Generators make a module of each tag. That keeps a method such as `keep_alive` apart from our
    // `keepAlive`, and the dot keeps the ids unique whatever the methods are called.
    for types in methods {
        let name = types.method.name();
        let plain = method_operation(types, "methods", name, RETRY_ANYWHERE);
        let id = format!("session.{name}");
        let in_session = method_operation(types, "session_methods", &id, RETRY_IN_SESSION);
        paths[format!("/call/{name}")] = json!({ "post": plain });
        paths[format!("/sessions/{{session}}/call/{name}")] =
            json!({ "parameters": session, "post": in_session });
        if types.method.class() == Class::Read {
            let mut watch = method_operation(types, "watches", &format!("watch.{name}"), "");
            if let Some(body) = watch.get_mut("requestBody") {
                body["required"] = false.into();
            }
            paths[format!("/watch/{name}")] = json!({ "post": watch_operation(watch) });
        }
    }
    paths
}

fn method_operation(types: &MethodTypes<'_>, tag: &str, id: &str, retry_scope: &str) -> Value {
    let success = json!({
        "description": "The result",
        "content": { "application/json": { "schema": types.value } },
    });
    let mut operation = json!({
        "operationId": id,
        "tags": [tag],
        "responses": responses("200", success),
    });

    let (summary, description) = types.method.docs();
    for (key, text) in [("summary", summary), ("description", description)] {
        if !text.is_empty() {
            operation[key] = text.into();
        }
    }
    if types.method.class() == Class::Write {
        operation["parameters"] = json!([idempotency_parameter(retry_scope)]);
    }
    if let Some(schema) = &types.arguments {
        operation["requestBody"] = json!({
            "required": types.method.requires_arguments(),
            "content": { "application/json": { "schema": schema } },
        });
    }
    if let Some(schema) = &types.problem {
        operation["responses"][problem::METHOD_ERROR.as_str()] = json!({
            "description": "The method was executed, and returned `error`.",
            "content": { "application/problem+json": { "schema": schema } },
        });
    }
    operation
}

/// Turns the operation that makes a read into the one that follows it.
fn watch_operation(mut operation: Value) -> Value {
    let description = "A stream of server-sent events. `message` carries the latest result, or a \
                       feed's next page. `failed` carries a method's error, or the page with which \
                       a feed can't go on. `end` comes last and carries an End.";
    let content = json!({ "text/event-stream": { "schema": { "type": "string" } } });
    operation["responses"] = responses(
        "200",
        json!({ "description": description, "content": content }),
    );
    operation["parameters"] = json!([{
        "name": "Last-Event-ID",
        "in": "header",
        "description": "The stream resumes after the event with this id",
        "schema": { "type": "string" },
    }]);
    operation
}

fn idempotency_parameter(retry_scope: &str) -> Value {
    let description = format!(
        "A write with this key is executed once. {retry_scope} The cluster remembers a key \
         for at least two minutes, and for 24 hours while there is space. Each client key has its \
         own."
    );
    json!({
        "name": "Idempotency-Key",
        "in": "header",
        "description": description,
        "schema": { "type": "string", "minLength": 1, "maxLength": 255 },
    })
}

/// Describes a `POST` that calls the service. `retry_scope` is a sentence that says where the call
/// can be retried.
fn call_operation(codec: &Codec, id: &str, summary: &str, retry_scope: &str) -> Value {
    let mut parameters = Vec::new();
    let supports_idempotency_keys = (codec.with_key)(&[], "key").is_some();
    if supports_idempotency_keys {
        parameters.push(idempotency_parameter(retry_scope));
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
         event. `end` comes last and carries an End. Binary data is sent as {{\"hex\":\"…\"}}."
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

fn server_schemas() -> Map<String, Value> {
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

    Map::from_iter(server_schemas.map(|(name, schema)| (name.to_owned(), schema)))
}

/// Adds the service's schemas to `all`, and returns those of its methods.
fn add_service_schemas<'a>(all: &mut Map<String, Value>, codec: &'a Codec) -> Vec<MethodTypes<'a>> {
    let methods = codec.methods().all();
    match &*codec.schemas {
        Some(schemas) if methods.is_empty() => components::add_service_types(all, schemas),
        Some(schemas) => return components::add_method_types(all, schemas, methods),
        None => {
            for name in ROOTS {
                all.insert(
                    name.to_owned(),
                    json!({ "type": "string", "format": "binary" }),
                );
            }
        }
    }
    Vec::new()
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
