//! DynamoDB exports.

use std::fs;

use serde_json::{Value, json};

use super::files::gzip;
use super::{LATER, Target};

const EXPORT: &str = "bucket/AWSDynamoDB/01700000000000-0a1b2c3d";
const OPTIONS: &str = "--key user:{id} --expires-from ttl";

/// Writes an export with these files of items, and returns the directory of its manifests.
fn export(target: &Target, files: &[&[Value]]) -> String {
    let mut manifest = String::new();
    for (i, items) in files.iter().enumerate() {
        let lines: String = items.iter().map(|item| format!("{}\n", json!({"Item": item}))).collect();
        target.file(&format!("{EXPORT}/data/part{i}.json.gz"), gzip(&lines));
        let name = format!("prefix/AWSDynamoDB/01700000000000-0a1b2c3d/data/part{i}.json.gz");
        manifest += &format!("{}\n", json!({"itemCount": items.len(), "dataFileS3Key": name}));
    }
    target.file(&format!("{EXPORT}/manifest-files.json"), manifest);
    let summary = json!({"itemCount": files.concat().len(), "outputFormat": "DYNAMODB_JSON"});
    target.file(&format!("{EXPORT}/manifest-summary.json"), format!("{summary:#}"));
    target.dir.path().join(EXPORT).to_str().unwrap().to_owned()
}

fn user(id: &str, ttl: u64) -> Value {
    json!({"id": {"S": id}, "ttl": {"N": ttl.to_string()}})
}

#[test]
fn every_type_becomes_a_field() {
    const DIGITS: &str = "12345678901234567890123456789012345.678";
    let target = Target::start();
    let item = json!({
        "id": {"N": "1"}, "n": {"N": DIGITS}, "s": {"S": "Zoë"}, "b": {"B": "/wA="}, "yes": {"BOOL": true},
        "none": {"NULL": true}, "ss": {"SS": ["a"]}, "ns": {"NS": ["1.50"]}, "bs": {"BS": ["/w=="]},
        "m": {"M": {"l": {"L": [{"N": DIGITS}, {"NULL": true}, {"B": "/w=="}, {"S": "\""}]}}},
    });
    #[expect(clippy::disallowed_methods, reason = "DynamoDB ignores old TTLs")]
    let yesterday = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs() - 86_400;
    let path = export(&target, &[&[item], &[], &[user("later", LATER), user("past", yesterday), user("zero", 0)]]);
    target.import(&path, OPTIONS).ok();
    assert_eq!(target.keys(), ["user:1", "user:later", "user:zero"]);
    let found = target.get("user:1");
    let expected = json!({
        "id": "1", "n": DIGITS, "s": "Zoë", "yes": "true", "ss": "[\"a\"]", "ns": "[1.50]", "bs": "[\"/w==\"]",
        "m": format!(r#"{{"l":[{DIGITS},null,"/w==","\""]}}"#),
    });
    assert_eq!((&found["fields"], &found["fieldsBase64"]["b"]), (&expected, &json!("/wA=")));
    assert_eq!(target.get("user:later")["fieldsExpireAtMillis"], 1_000 * LATER);
    assert_eq!(target.get("user:zero")["fieldsExpireAtMillis"], Value::Null);
    for other in [format!("{path}/manifest-summary.json"), format!("{path}/../..")] {
        assert_eq!(target.import(&other, &format!("{OPTIONS} --verify --json")).expect_code(0).json()["keys"], 4);
    }
}

#[test]
fn only_seconds_under_the_exact_name_expire_an_item() {
    let target = Target::start();
    #[expect(clippy::disallowed_methods, reason = "DynamoDB ignores old TTLs")]
    let past = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs() - 86_400;
    let items = [
        user("expired", past),
        user("millis", 1_000 * past),
        json!({"id": {"S": "string"}, "ttl": {"S": past.to_string()}}),
        json!({"id": {"S": "text"}, "ttl": {"S": "soon"}}),
        json!({"id": {"S": "capitals"}, "TTL": {"N": past.to_string()}}),
        json!({"id": {"S": "none"}, "views": {"N": "41"}}),
    ];
    let path = export(&target, &[&items]);
    target.assert_rejected(&path, "--key {id} --expires-from Ttl", &["which no record has"]);
    let counts = target.import(&path, &format!("{OPTIONS} --counter views --json")).expect_code(0).json();
    assert_eq!(["keys", "created", "expired", "ignoredExpiries"].map(|name| counts[name].clone()), [6, 5, 1, 4]);
    assert_eq!(target.get("user:millis")["fieldsExpireAtMillis"], Value::Null);
    assert_eq!(target.get("user:none")["counters"], json!({"views": 41}));
}

#[test]
fn incomplete_or_other_export_is_rejected() {
    let target = Target::start();
    let summary = |members: &str| format!("{{\"itemCount\":2,{members}}}").into_bytes();
    let whole = gzip("{\"Item\":{\"id\":{\"S\":\"b\"}}}\n");
    let cases = [
        ("data/part1.json.gz", None, "part1.json.gz: this file of the export is missing"),
        ("data/part1.json.gz", Some(gzip("")), "part1.json.gz: it has 0 items"),
        ("data/part1.json.gz", Some(whole[..whole.len() - 4].to_vec()), "part1.json.gz, line"),
        ("data/part1.json.gz", Some(gzip("{\"Item\":{\"id\":{\"N\":\"x\"}}}")), "line 1: \"x\" is not a number"),
        ("data/part1.json.gz", Some(gzip("{\"Item\":{\"id\":{\"S\":\"a\"}}}")), "part0.json.gz, line 1"),
        ("manifest-files.json", Some(vec![]), "lists 0"),
        ("manifest-summary.json", None, "no manifest-summary.json"),
        ("manifest-summary.json", Some(summary(r#""outputFormat":"ION""#)), "ION"),
        (
            "manifest-summary.json",
            Some(summary(r#""outputFormat":"DYNAMODB_JSON","exportType":"INCREMENTAL_EXPORT""#)),
            "INCREMENTAL_EXPORT",
        ),
    ];
    for (name, contents, text) in cases {
        let path = export(&target, &[&[user("a", LATER)], &[user("b", LATER)]]);
        let file = format!("{path}/{name}");
        contents.map_or_else(|| fs::remove_file(&file), |contents| fs::write(&file, contents)).unwrap();
        target.assert_rejected(&path, OPTIONS, &[text]);
    }
}
