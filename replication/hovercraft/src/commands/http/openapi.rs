//! The description of the server for tools, in the format of OpenAPI 3.1.

use hovercraft_program::AnyApp;
use hyper::{Response, StatusCode};
use serde_json::{Value, json};

use super::answer::{Body, response};

/// Answers `GET /openapi.json`.
pub(super) fn answer(app: &'static AnyApp, has_tokens: bool) -> Response<Body> {
    let mut text = serde_json::to_string_pretty(&describe(app, has_tokens)).unwrap_or_default();
    text.push('\n');
    response(StatusCode::OK, "application/json", text)
}

fn describe(app: &'static AnyApp, has_tokens: bool) -> Value {
    let [request, reply, event] = (app.codec.schemas)();
    let content = |schema: &str| json!({ app.codec.media_type: { "schema": { "$ref": format!("#/components/schemas/{schema}") } } });
    let problem = json!({
        "description": "There is no reply. `executed` says whether the service has executed the request. The status \
            409 means that the version of the service in force refuses the request.",
        "content": { "application/problem+json": { "schema": { "$ref": "#/components/schemas/Problem" } } },
    });
    let body = json!({ "required": true, "content": content("Request") });
    let call = |summary: &str, of_key: &str| {
        let key = json!({
            "name": "Idempotency-Key",
            "in": "header",
            "description": format!("A write with this key is executed once. {of_key} The cluster remembers 65 536 \
                keys for 24 hours. Each client key has its own."),
            "schema": { "type": "string", "minLength": 1, "maxLength": 255 },
        });
        let responses =
            json!({ "200": { "description": "The reply", "content": content("Reply") }, "default": problem });
        json!({ "summary": summary, "parameters": [key], "requestBody": body, "responses": responses })
    };
    let stream = |first: &str| {
        let description = format!(
            "A stream of server-sent events. {first}`message` has an Event. `missed` has the number of messages that \
             were lost. `unreadable` says why this server cannot decode a message. `end` is the last one, and has an End."
        );
        let content = json!({ "text/event-stream": { "schema": { "type": "string" } } });
        json!({ "200": { "description": description, "content": content }, "default": problem })
    };
    let with_reply = stream("`reply` comes first and has the reply. ");
    let done = |description: &str| json!({ "204": { "description": description }, "default": problem });
    let secret = json!([{ "name": "session", "in": "path", "required": true, "schema": { "type": "string" } }]);
    let object =
        |properties: Value| json!({ "application/json": { "schema": { "type": "object", "properties": properties } } });
    let expiry = json!({ "type": "number", "minimum": 1, "maximum": 120, "default": 10, "description": "In seconds" });
    let open = json!({
        "summary": "Open a session at this server. It ends when it gets no request for its expiry time",
        "requestBody": { "content": object(json!({ "expiry": expiry })) },
        "responses": {
            "201": {
                "description": "The secret that names the session",
                "content": object(json!({ "session": { "type": "string" }, "expiry": expiry })),
            },
            "default": problem,
        },
    });
    let paths = json!({
        "/call": { "post": call("Send a request without a session, and receive the reply", "Any server can repeat it.") },
        "/sessions": { "post": open },
        "/sessions/{session}": { "parameters": secret, "delete": {
            "summary": "Close the session",
            "responses": done("The service knows that the session is closed"),
        } },
        "/sessions/{session}/call": {
            "parameters": secret,
            "post": call("Send a request in the session, and receive the reply", "Only this session can repeat it."),
        },
        "/sessions/{session}/keep-alive": { "parameters": secret, "post": {
            "summary": "Keep the session alive",
            "responses": done("The session exists for its expiry time, counted from the sending of this request"),
        } },
        "/sessions/{session}/events": { "parameters": secret, "get": {
            "summary": "Receive what the service sends to the session",
            "parameters": [{
                "name": "Last-Event-ID",
                "in": "header",
                "description": "The stream resumes after the event with this id",
                "schema": { "type": "integer", "minimum": 0 },
            }],
            "responses": stream(""),
        } },
        "/events": {
            "post": {
                "summary": "Send a request in a session that ends with the connection, and receive its messages",
                "requestBody": body,
                "responses": with_reply,
            },
            "get": {
                "summary": "The same for a request that only reads",
                "parameters": [{ "name": "request", "in": "query", "required": true, "content": content("Request") }],
                "responses": with_reply,
            },
        },
        "/limits": { "get": {
            "summary": "The limits of this server for connections, calls, streams and sessions, and their use",
            "responses": { "200": { "description": "The limits", "content": object(json!({})) }, "default": problem },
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
        "components": { "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } }, "schemas": {
            "Request": request,
            "Reply": reply,
            "Event": event,
            "End": {
                "type": "object",
                "properties": {
                    "reason": { "enum": ["closed", "expired", "lost", "refused", "replaced", "stopping"] },
                    "detail": { "type": "string" },
                },
                "required": ["reason", "detail"],
            },
            "Problem": {
                "type": "object",
                "properties": {
                    "title": { "type": "string" },
                    "status": { "type": "integer" },
                    "detail": { "type": "string" },
                    "executed": { "enum": ["yes", "no", "perhaps"] },
                },
                "required": ["title", "status", "detail", "executed"],
            },
        } },
    })
}
