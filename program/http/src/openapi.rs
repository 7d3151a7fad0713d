//! The description of the server for tools, in the format of OpenAPI 3.1.

use hyper::{Response, StatusCode};
use serde_json::{Value, json};

use crate::answer::{Body, response};
use crate::api::Api;

/// Answers `GET /openapi.json`.
pub(crate) fn answer(api: Api) -> Response<Body> {
    let mut text = serde_json::to_string_pretty(&describe(api)).unwrap_or_default();
    text.push('\n');
    response(StatusCode::OK, "application/json", text)
}

fn describe(api: Api) -> Value {
    let [request, reply, event] = (api.codec.schemas)();
    let content = |schema: &str| json!({ api.codec.media_type: { "schema": { "$ref": format!("#/components/schemas/{schema}") } } });
    let problem = json!({
        "description": "There is no reply. `executed` says whether the service has executed the request.",
        "content": { "application/problem+json": { "schema": { "$ref": "#/components/schemas/Problem" } } },
    });
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": api.name,
            "description": api.about,
            "version": env!("CARGO_PKG_VERSION"),
        },
        "paths": {
            "/call": { "post": {
                "summary": "Send a request to the service, and receive the reply",
                "parameters": [{
                    "name": "Idempotency-Key",
                    "in": "header",
                    "description": "A write with this key is executed once, however often and at whichever server it is \
                        repeated. The cluster remembers 65 536 keys for 24 hours.",
                    "schema": { "type": "string", "minLength": 1, "maxLength": 255 },
                }],
                "requestBody": { "required": true, "content": content("Request") },
                "responses": {
                    "200": { "description": "The reply", "content": content("Reply") },
                    "default": problem,
                },
            } },
            "/events": { "get": {
                "summary": "Send a request in a session of its own, and receive what the service sends to that session",
                "parameters": [{
                    "name": "request",
                    "in": "query",
                    "required": true,
                    "content": content("Request"),
                }],
                "responses": {
                    "200": {
                        "description": "A stream of server-sent events. `reply` comes first and has the reply. `message` \
                            has an Event. `missed` has the number of messages that were lost. `end` is the last one.",
                        "content": { "text/event-stream": { "schema": { "type": "string" } } },
                    },
                    "default": problem,
                },
            } },
        },
        "components": { "schemas": {
            "Request": request,
            "Reply": reply,
            "Event": event,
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
