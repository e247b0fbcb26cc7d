//! Tests the OpenAPI document against the routes and their responses.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::http::openapi::document;

fn paths(document: &Json) -> BTreeMap<String, BTreeSet<String>> {
    let methods = |path: &Json| path.as_object().unwrap().keys().map(|method| method.to_uppercase()).collect();
    let paths = document["paths"].as_object().unwrap();
    paths.iter().map(|(path, item)| (path.clone(), methods(item))).collect()
}

/// Resolves a schema's `$ref`, if it has one.
fn resolve<'a>(document: &'a Json, schema: &'a Json) -> &'a Json {
    match schema["$ref"].as_str() {
        Some(reference) => {
            let pointer = reference.strip_prefix('#').unwrap();
            document.pointer(pointer).unwrap_or_else(|| panic!("dangling reference {reference}"))
        }
        None => schema,
    }
}

fn each_object(json: &Json, visit: &mut impl FnMut(&Json)) {
    match json {
        Json::Object(fields) => {
            visit(json);
            for field in fields.values() {
                each_object(field, visit);
            }
        }
        Json::Array(items) => {
            for item in items {
                each_object(item, visit);
            }
        }
        _ => {}
    }
}

/// Returns why a value violates a schema, if it does. Supports only the parts of JSON Schema that the document uses.
fn schema_violation(document: &Json, schema: &Json, value: &Json, location: &str) -> Option<String> {
    let schema = resolve(document, schema);
    if let Some(schemas) = schema["anyOf"].as_array().or(schema["oneOf"].as_array()) {
        let violations: Option<Vec<_>> =
            schemas.iter().map(|schema| schema_violation(document, schema, value, location)).collect();
        return violations.map(|violations| violations.join(", and "));
    }
    let types: Vec<&str> = match &schema["type"] {
        Json::Array(types) => types.iter().filter_map(Json::as_str).collect(),
        single => single.as_str().into_iter().collect(),
    };
    let has_type = |name: &&str| match *name {
        "null" => value.is_null(),
        "boolean" => value.is_boolean(),
        "integer" => value.is_i64() || value.is_u64(),
        "number" => value.is_number(),
        "string" => value.is_string(),
        "array" => value.is_array(),
        "object" => value.is_object(),
        other => panic!("{location}: the type {other:?}"),
    };
    if !types.iter().any(has_type) {
        return Some(format!("{location}: {value} is none of {types:?}"));
    }
    if schema["enum"].as_array().is_some_and(|allowed| !allowed.contains(value)) {
        return Some(format!("{location}: {value} is not listed"));
    }
    match value {
        Json::Array(items) => {
            items.iter().find_map(|item| schema_violation(document, &schema["items"], item, location))
        }
        Json::Object(fields) => {
            let missing = schema["required"].as_array().into_iter().flatten();
            let missing = missing.filter_map(Json::as_str).find(|name| !fields.contains_key(*name));
            if let Some(missing) = missing {
                return Some(format!("{location}: {missing} is missing in {value}"));
            }
            fields.iter().find_map(|(name, field)| {
                let known = schema["properties"].get(name).or(schema.get("additionalProperties"));
                match known {
                    Some(known) => schema_violation(document, known, field, &format!("{location}.{name}")),
                    None if schema.get("properties").is_none() => None,
                    None => Some(format!("{location}: {name} is not documented")),
                }
            })
        }
        _ => None,
    }
}

/// Returns the paths that support GET.
fn get_paths(document: &Json) -> Vec<String> {
    let paths = paths(document).into_iter().filter(|(_, methods)| methods.contains("GET"));
    paths.map(|(path, _)| path).collect()
}

/// Returns a valid request for each topology command.
fn topology_requests() -> [(&'static str, Json); 10] {
    let node = json!({"node": "node-a"});
    [
        ("/admin/cluster/leave", node.clone()),
        ("/admin/cluster/remove", node.clone()),
        ("/admin/cluster/replace", node),
        ("/admin/cluster/weight", json!({"node": "node-a", "weight": 2})),
        ("/admin/cluster/zone", json!({"node": "node-a", "zone": "z"})),
        ("/admin/cluster/replicas", json!({"replicas": 5})),
        ("/admin/cluster/commit", json!({})),
        ("/admin/cluster/cancel", json!({})),
        ("/admin/cluster/finalize-upgrade", json!({})),
        ("/admin/cluster/clear", json!({})),
    ]
}

#[tokio::test]
async fn document_matches_the_routes() {
    let server = TestServer::start(None).await;
    let mut served = BTreeMap::new();
    for path in served_paths() {
        // These routes only exist to report a missing key.
        if path.ends_with('/') && !["/kv/", "/admin/ring/", "/admin/copies/"].contains(&path) {
            assert!(served_paths().iter().any(|other| *other == format!("{path}{{*key}}")), "{path}");
            continue;
        }
        let response = server.send(Method::TRACE, &path.replace("{*key}", "k"), &[], "").await;
        assert_eq!(response.status, StatusCode::METHOD_NOT_ALLOWED, "{path}");
        let allowed = response.header("allow").split(',').map(|method| method.trim().to_owned());
        let methods: BTreeSet<String> = allowed.filter(|method| method != "HEAD").collect();
        served.insert(path.replace("{*key}", "{key}"), methods);
    }
    assert_eq!(served, paths(&document()));
}

#[test]
fn document_is_internally_consistent() {
    let document = document();
    let mut used = BTreeSet::new();
    each_object(&document, &mut |object| {
        resolve(&document, object);
        used.extend(object["$ref"].as_str().map(str::to_owned));
    });
    for name in document["components"]["schemas"].as_object().unwrap().keys() {
        assert!(used.contains(&format!("#/components/schemas/{name}")), "{name} is unused");
    }
    let mut ids = BTreeSet::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            assert!(ids.insert(operation["operationId"].as_str().unwrap()), "{path} {method}");
            let parameters = operation["parameters"].as_array().unwrap();
            let in_path = parameters.iter().filter(|parameter| parameter["in"] == "path");
            assert_eq!(in_path.count(), path.matches('{').count(), "{path} {method}");
        }
    }
}

/// The `codegen` tier runs the generators. This finds their known problems without them.
#[test]
fn document_avoids_what_generators_mistranslate() {
    let document = document();
    each_object(&document, &mut |object| {
        if let Some(format) = object["format"].as_str() {
            assert!(["int32", "int64", "double", "binary"].contains(&format), "{object}");
        }
        if let Some(branches) = object["anyOf"].as_array() {
            assert_eq!(branches[1..], [json!({"type": "null"})], "use oneOf, or one type: {object}");
        }
        if object["in"].is_string() {
            assert!(object["schema"]["type"].is_string() && object["name"] != "r", "{object}");
        }
    });
    let schemas = document["components"]["schemas"].as_object().unwrap();
    let mut constants = BTreeSet::new();
    for schema in schemas.values() {
        for name in schema["x-enum-varnames"].as_array().or(schema["enum"].as_array()).into_iter().flatten() {
            assert!(constants.insert(name.as_str().unwrap()), "two enums have the constant {name}, which Go rejects");
        }
    }
}

#[tokio::test]
async fn null_is_an_omitted_body() {
    let server = TestServer::with_membership(None, |_| Ok(Box::new(topology::plan()))).await;
    for (method, path, headers) in [
        (Method::PATCH, "/kv/k", &[("x-sloop-ttl", "1h")][..]),
        (Method::DELETE, "/kv/k", &[]),
        (Method::POST, "/admin/cluster/clear", &[]),
    ] {
        assert_eq!(server.send(method, path, headers, "null\n").await.status, StatusCode::OK, "{path}");
    }
}

#[tokio::test]
async fn quorum_is_another_name_for_r() {
    let server = TestServer::start(None).await;
    for path in ["/kv/k", "/kv/"] {
        let rejected = server.get(&format!("{path}?quorum=9")).await;
        assert_eq!(rejected.json()["asked"], 9, "{path}");
        assert_eq!(rejected.json(), server.get(&format!("{path}?r=9")).await.json(), "{path}");
    }
    server.delete("/kv/k?quorum=1").await.assert_error(StatusCode::BAD_REQUEST, "unknown parameter");
}

#[tokio::test]
async fn responses_conform_to_the_document() {
    let document = document();
    let server = TestServer::with_membership(None, |_| Ok(Box::new(topology::plan()))).await;
    let assert_conforms = |path: &str, method: &str, response: &HttpResponse| {
        let responses = &document["paths"][path][method]["responses"];
        let content_type = response.header("content-type").split(';').next().unwrap();
        let content = &responses[response.status.as_str()]["content"][content_type];
        assert!(content.is_object(), "{method} {path}: {} {content_type}", response.status);
        if content_type == "application/json" {
            let violation = schema_violation(&document, &content["schema"], &response.json(), path);
            assert_eq!(violation, None, "{method} {path}");
        }
    };
    let written = json!({"valueBase64": "aGk=", "opId": "o"});
    assert_conforms("/kv/{key}", "put", &server.put("/kv/k", &written).await);
    assert_conforms("/kv/{key}", "put", &server.put("/kv/k", &json!({"valueBase64": "", "opId": "o"})).await);
    assert_conforms("/kv/{key}", "put", &server.put("/kv/k", &json!({"valueBase64": "*"})).await);
    for path in get_paths(&document) {
        assert_conforms(&path, "get", &server.get(&path.replace("{key}", "k")).await);
    }
    for path in ["/admin/contents", "/admin/copies/"] {
        let response = server.get(&format!("{path}?hex=6b")).await;
        assert_eq!(response.status, StatusCode::OK, "{path}");
        assert_conforms(path, "get", &response);
    }
    let raw = server.send(Method::GET, "/kv/k", &[("accept", "application/octet-stream")], "").await;
    assert_conforms("/kv/{key}", "get", &raw);
    assert_conforms("/kv/{key}", "get", &server.get("/kv/k?r=9").await);
    server.put_text("/kv/=k", "text").await;
    for query in ["=k?touch=1h", "=k?add=1", "=count?add=1", "=absent?touch=1h", "=k", "k?add=1"] {
        assert_conforms("/kv/{key}", "post", &server.send(Method::POST, &format!("/kv/{query}"), &[], "").await);
    }
    let once = json!({"if": {"n": {"exists": false}}, "add": {"n": 1}}).to_string();
    for status in [StatusCode::OK, StatusCode::PRECONDITION_FAILED] {
        let response = server.send(Method::PATCH, "/kv/=once", &[], once.clone()).await;
        assert_eq!(response.status, status);
        assert_conforms("/kv/{key}", "patch", &response);
    }
    assert_conforms("/kv/", "get", &server.get("/kv/?values=true").await);
    for (query, keys) in [("", json!(["k", "=k", "absent"])), ("?r=9", json!(["k"])), ("", json!([""]))] {
        let response = server.post(&format!("/batch/get{query}"), &json!({"keys": keys})).await;
        assert_conforms("/batch/get", "post", &response);
    }
    assert_conforms("/kv/{key}", "delete", &server.delete("/kv/k").await);
    assert_conforms("/kv/{key}", "get", &server.get("/kv/k").await);
    assert_conforms("/debug/siblings/{key}", "get", &server.get("/debug/siblings/k").await);

    let invalid = [("/admin/cluster/leave", json!({"node": "node-x"})), ("/admin/cluster/zone", json!({"zone": ""}))];
    for (path, body) in invalid {
        assert_conforms(path, "post", &server.post(path, &body).await);
    }
    for (path, body) in topology_requests() {
        assert_conforms(path, "post", &server.post(path, &body).await);
    }

    let (node, _) = testing::node(Some("secret"));
    let anonymous = TestServer::with_node(node, None);
    for path in get_paths(&document) {
        assert_conforms(&path, "get", &anonymous.get(&path.replace("{key}", "k")).await);
    }
    for (path, body) in topology_requests() {
        assert_conforms(path, "post", &anonymous.post(path, &body).await);
    }
    assert_eq!(server.get("/admin/openapi.json").await.json(), document);
}

#[test]
fn the_served_document_is_current() {
    let generated = format!("{:#}\n", document());
    if std::env::var("SLOOP_GOLDEN").as_deref() == Ok("write") {
        return std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/http/openapi.json"), generated).unwrap();
    }
    let hint = "the HTTP API has changed: run `SLOOP_GOLDEN=write cargo test openapi`, and review the difference";
    assert!(generated == include_str!("../openapi.json"), "{hint}");
}
