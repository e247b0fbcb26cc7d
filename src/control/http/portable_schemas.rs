//! Rewrites the schemas that schemars derives into forms that code generators translate correctly.

use serde_json::{Map, Value};

/// Rewrites every schema in an OpenAPI document.
pub(super) fn rewrite(json: &mut Value) {
    match json {
        Value::Object(members) => {
            set_integer_format(members);
            merge_constants(members);
            for member in members.values_mut() {
                rewrite(member);
            }
        }
        Value::Array(items) => {
            for item in items {
                rewrite(item);
            }
        }
        _ => {}
    }
}

/// Gives an integer one of the two formats that OpenAPI defines. Generators use 32 bits for any other, even `uint64`.
fn set_integer_format(schema: &mut Map<String, Value>) {
    // A nullable integer has the types `["integer", "null"]`.
    if !schema.get("type").is_some_and(|types| types == "integer" || types[0] == "integer") {
        return;
    }
    let is_small = schema.get("maximum").and_then(Value::as_u64).is_some_and(|max| i32::try_from(max).is_ok());
    schema.insert("format".to_owned(), if is_small { "int32" } else { "int64" }.into());
}

/// Turns a choice of strings into an `enum`. schemars derives a `oneOf` if the variants have doc comments.
fn merge_constants(schema: &mut Map<String, Value>) {
    let Some(Value::Array(variants)) = schema.get("oneOf") else { return };
    if !variants.iter().all(|variant| variant["const"].is_string()) {
        return;
    }
    let column = |name: &str| variants.iter().map(|variant| variant[name].clone()).collect::<Value>();
    let merged = [("type", "string".into()), ("enum", column("const")), ("x-enum-descriptions", column("description"))];
    schema.remove("oneOf");
    schema.extend(merged.map(|(name, value)| (name.to_owned(), value)));
}
