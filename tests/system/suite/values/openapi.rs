//! Validates JSON with the parts of JSON Schema that our OpenAPI description uses.

use serde_json::Value;
use system_tests::items;

/// Asserts that each element of `list` is valid in the result of `method`.
#[track_caller]
pub(super) fn assert_describes(api: &Value, method: &str, list: &Value) {
    let response = &api["paths"][format!("/call/{method}")]["post"]["responses"]["200"];
    let schema = &response["content"]["application/json"]["schema"]["items"];
    assert!(!is_valid(api, schema, &Value::Null), "{schema}");
    for element in items(list) {
        assert!(is_valid(api, schema, element), "{element}");
    }
}

fn is_valid(api: &Value, schema: &Value, value: &Value) -> bool {
    let valid = |schema: &Value, value: &Value| is_valid(api, schema, value);
    let valid_count = |all: &Value| items(all).iter().filter(|it| valid(it, value)).count();
    let elements = || value.as_array().into_iter().flatten();
    let members = || value.as_object().into_iter().flatten();
    let is_listed = |name: &str| schema["properties"].get(name).is_some();

    let Some(keywords) = schema.as_object() else {
        return *schema == true;
    };
    keywords.iter().all(|(keyword, rule)| match &**keyword {
        "$ref" => valid(api.pointer(&rule.as_str().unwrap()[1..]).unwrap(), value),
        "anyOf" => valid_count(rule) > 0,
        "oneOf" => valid_count(rule) == 1,
        "enum" => items(rule).contains(value),
        "type" => match value {
            Value::Null => rule == "null",
            Value::Bool(_) => rule == "boolean",
            Value::Number(number) => {
                rule == "number" || (rule == "integer" && number.as_f64().unwrap().fract() == 0.0)
            }
            Value::String(_) => rule == "string",
            Value::Array(_) => rule == "array",
            Value::Object(_) => rule == "object",
        },
        "minimum" => value.as_f64() >= rule.as_f64(),
        "maximum" => value.as_f64() <= rule.as_f64(),
        "minLength" => value.as_str().map(|it| it.chars().count() as u64) >= rule.as_u64(),
        "maxLength" => value.as_str().map(|it| it.chars().count() as u64) <= rule.as_u64(),
        "minItems" => Some(elements().count() as u64) >= rule.as_u64(),
        "maxItems" => Some(elements().count() as u64) <= rule.as_u64(),
        "items" => elements().all(|element| valid(rule, element)),
        "prefixItems" => items(rule).iter().zip(elements()).all(|(a, b)| valid(a, b)),
        "required" => items(rule)
            .iter()
            .all(|name| value.get(name.as_str().unwrap()).is_some()),
        // Stricter than JSON Schema, because a generated client would drop an unlisted member.
        "properties" => members().all(|(name, member)| valid(&rule[name], member)),
        "additionalProperties" => members().all(|(name, it)| is_listed(name) || valid(rule, it)),
        "description" | "format" => true,
        _ => panic!("the test does not know the keyword `{keyword}`"),
    })
}
