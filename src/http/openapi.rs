//! Writes the OpenAPI 3.1 document for the listed methods.

use serde_json::{Map, Value, json};

use super::{Action, Api};
use crate::{
    json::{ComponentId, Components, Method, Signatures},
    machine::StateMachine,
    types::text::pascal_case,
};

const DESCRIPTION: &str = "Send a unique Idempotency-Key with each command. After 502, 503, 504 or \
    a broken connection, resend the command with the same key. Send a decimal as a string, or it may \
    be rounded.";

const KEY: &str =
    "Identifies the command, so that a retry with the same key does not run it again.";

const WAIT: &str = "Waits for the command's turn, but at most this long, as in `30s`. The command \
    then runs even if its turn has not come. Cannot be combined with `turn`.";

const TURN: &str = "Waits for the command's turn, but at most this long, as in `30s`. If its turn \
    has not come, the command does not run, and the status is 409. Cannot be combined with `wait`.";

const NO_TURN: &str = "The limit in `turn` has passed, and this attempt did not run. To keep \
    waiting, resend the command with the same key.";

const EVENTS: &str = "Server-sent events. Each has the query's latest result as its data, except that \
    an event called `failure` has the body of a failure.";

const APPLIED: &str = "Whether this attempt ran, or null if that is unknown.";

pub(super) fn document<S: StateMachine>(api: &Api<S>) -> Value {
    let Signatures { commands, queries } = api
        .openapi_signatures
        .get_or_init(Signatures::for_openapi::<S::Command, S::Response, S::Query, S::Answer>);

    let mut components = Components::new(api.integers);
    let mut paths = Map::new();
    for (name, (action, served)) in api.routes.iter() {
        if *action == Action::Write {
            let method = commands.method(served.variant);
            let mut command = operation(&mut components, name, method, served.note(S::__COMMANDS));
            command["tags"] = json!(["commands"]);
            command["parameters"] = command_parameters(served.can_wait());
            command["requestBody"] = request_body(&mut components, method);
            if served.can_wait() {
                command["responses"]["409"] = json_content(NO_TURN, &api_failure(&mut components));
            }
            paths.insert(format!("/{name}"), json!({ "post": command }));
            continue;
        }

        let method = queries.method(served.variant);
        let mut query = operation(&mut components, name, method, served.note(S::__QUERIES));
        query["tags"] = json!(["queries"]);
        let verb = if let Some(parameters) = components.query_parameters(method) {
            query["parameters"] = json!(parameters);
            "get"
        } else {
            query["requestBody"] = request_body(&mut components, method);
            "post"
        };
        paths.insert(format!("/{name}"), json!({ verb: query }));
        paths.insert(format!("/{name}/watch"), json!({ verb: into_watch(query, name) }));
    }

    json!({
        "openapi": "3.1.0",
        "info": { "title": S::data_name(), "version": S::RELEASE.to_string(), "description": DESCRIPTION },
        // This is relative to the document, so it holds wherever a router or a proxy puts the API.
        "servers": [{ "url": "." }],
        "paths": paths,
        "components": { "schemas": components.schemas },
    })
}

/// Describes what commands and queries have in common.
fn operation(
    components: &mut Components,
    name: &str,
    method: Method<'_>,
    note: Option<(&str, bool)>,
) -> Value {
    let failure = api_failure(components);
    let (result, error) = components.outcomes(method);
    let mut responses = json!({
        "200": json_content("The method's result.", &result),
        "default": json_content("A failure.", &failure),
    });

    if let Some(error) = error {
        let error = components.define(ComponentId::MethodFailure(pascal_case(name)), |_| {
            let properties = json!({
                "code": { "type": "string", "const": "application" },
                "error": error,
                "applied": { "type": "boolean" },
            });
            json!({ "type": "object", "properties": properties, "required": ["code", "error", "applied"] })
        });
        let schema = json!({ "oneOf": [error, failure] });
        responses["422"] = json_content("The method's error, or a reused key.", &schema);
    }

    let docs = note.unwrap_or_default().0.lines();
    let docs = Vec::from_iter(docs.map(|line| line.strip_prefix(' ').unwrap_or(line)));
    json!({ "operationId": name, "description": docs.join("\n"), "responses": responses })
}

/// Describes the body of every failure but a method's own error.
fn api_failure(components: &mut Components) -> Value {
    components.define(ComponentId::ApiFailure, |_| {
        let properties = json!({
            "code": { "type": "string" },
            "message": { "type": "string" },
            "applied": { "type": ["boolean", "null"], "description": APPLIED },
        });
        json!({ "type": "object", "properties": properties, "required": ["code", "message", "applied"] })
    })
}

fn command_parameters(can_wait: bool) -> Value {
    let text = json!({ "type": "string", "minLength": 1 });
    let key =
        json!({ "name": "Idempotency-Key", "in": "header", "description": KEY, "schema": text });
    if !can_wait {
        return json!([key]);
    }
    let limit = json!({ "type": "string", "pattern": r"^[0-9]+(\.[0-9]+)?(ms|s|m|h)$" });
    let wait = json!({ "name": "wait", "in": "query", "description": WAIT, "schema": limit });
    let turn = json!({ "name": "turn", "in": "query", "description": TURN, "schema": limit });
    json!([key, wait, turn])
}

/// The body is required even without arguments, because a cross-origin `POST` needs its content type.
fn request_body(components: &mut Components, method: Method<'_>) -> Value {
    let mut body = json_content("The arguments.", &components.body(method));
    body["required"] = json!(true);
    body
}

fn into_watch(mut query: Value, name: &str) -> Value {
    query["operationId"] = json!(format!("{name}.watch"));
    query["tags"] = json!(["watches"]);
    // Tools disagree on whether a schema would describe the stream or each event.
    let events = json!({ "description": EVENTS, "content": { "text/event-stream": {} } });
    query["responses"] = json!({ "200": events, "default": query["responses"]["default"] });
    query
}

fn json_content(description: &str, schema: &Value) -> Value {
    json!({ "description": description, "content": { "application/json": { "schema": schema } } })
}
