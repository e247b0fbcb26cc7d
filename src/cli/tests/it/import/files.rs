//! CSV and JSON Lines.

use std::io::Write;
use std::process::Stdio;

use flate2::write::GzEncoder;
use serde_json::{Value, json};

use super::{LATER, Target};
use crate::command::{Run, sloop};
use crate::harness::eventually;

const CLEAN: &str = "sku,name,price\n007,\"Bolt, 6\"\" long\",3.10\n008,Crème brûlée,\n";

pub(super) fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = GzEncoder::new(vec![], flate2::Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn table_as_people_save_it_imports_like_a_clean_one() {
    let target = Target::start();
    let semicolons = "sku;name;price\n007;\"Bolt, 6\"\" long\";3.10\n008;Crème brûlée;\n";
    let texts = [
        CLEAN.to_owned(),
        semicolons.to_owned(),
        semicolons.replace(';', "\t"),
        semicolons.replace(';', "|"),
        semicolons.replace(';', "; "),
        semicolons.replace('\n', ";\n"),
        format!("sep=;\n{semicolons}"),
        format!("SKU\n{semicolons}"),
        format!("SKU,,\n{CLEAN}"),
        format!("{CLEAN}(2 rows)\n"),
        format!("```csv\n{CLEAN}```\n"),
        CLEAN.replace("007", ",,EUR\n007"),
        format!("\u{feff}{}", CLEAN.replace('\n', "\r\n")),
        CLEAN.replace('\n', "\r"),
        CLEAN.trim_end().to_owned(),
        CLEAN.replace('\n', "\n\n  \n,,\n"),
        CLEAN.replace("sku,name", " sku ,\"name\" "),
        format!("\"Q1\" prices, by \"SKU\n,,\n# Exported: today\n{CLEAN}"),
    ];
    let mut files = Vec::from_iter(texts.map(|text| ("a.csv", text.into_bytes())));
    files.push(("A.TXT", format!("\u{feff}{CLEAN}").encode_utf16().flat_map(u16::to_le_bytes).collect()));
    files.push(("a.csv.gz", gzip(CLEAN)));
    for (i, (name, bytes)) in files.into_iter().enumerate() {
        let counts = target.import(&target.file(name, bytes), &format!("--key {i}:{{SKU}} --json")).expect_code(0);
        assert_eq!(counts.json()["keys"], 2, "file {i}");
        let fields = |sku| target.get(&format!("{i}:{sku}"))["fields"].clone();
        assert_eq!(fields("007"), json!({"sku": "007", "name": "Bolt, 6\" long", "price": "3.10"}), "file {i}");
        assert_eq!(fields("008"), json!({"sku": "008", "name": "Crème brûlée", "price": ""}), "file {i}");
    }
}

#[test]
fn table_may_have_one_column_or_numbers_as_names() {
    let target = Target::start();
    target.import(&target.file("a.csv", "Products\n\nsku\n007\n"), "--key {sku}").ok();
    target.import(&target.file("a.csv", "Sales,,\nsku,2026,2027\n008,1,2\n"), "--key {sku}").ok();
    assert_eq!(target.keys(), ["007", "008"]);
    assert_eq!(target.get("008")["fields"], json!({"sku": "008", "2026": "1", "2027": "2"}));
}

#[test]
fn json_as_people_save_it_imports_like_clean_lines() {
    let target = Target::start();
    let (first, second) = (r#"{"id": 1, "note": "a, ] // NaN \"}\\"}"#, r#"{"id": 2, "sizes": [1.50, {"a b": true}]}"#);
    let indented = "{\r\n  \"id\": 2,\r\n  \"sizes\": [\r\n    1.50,\r\n    {\"a b\": true}\r\n  ]\r\n}";
    let files = [
        ("a.jsonl", format!("{first}\n{second}\n")),
        ("a.jsonl", format!("{first},\n{second},\n")),
        ("a.jsonl", format!("```jsonl\n{first}\n{second}\n```")),
        ("a.jsonl", format!("// orders\n# today\r{first}\n{second}")),
        ("a.json", format!("{first}\n{indented}")),
        ("a.json", format!("[{first}]\n[]\n[{second}]")),
        ("orders", format!("[\n  {first},\n{indented}\n]\n")),
    ];
    for (i, (name, text)) in files.into_iter().enumerate() {
        let counts = target.import(&target.file(name, text), &format!("--key {i}:{{id}} --json")).expect_code(0);
        assert_eq!(counts.json()["keys"], 2, "file {i}");
        let fields = |id| target.get(&format!("{i}:{id}"))["fields"].clone();
        assert_eq!(fields(1), json!({"id": "1", "note": "a, ] // NaN \"}\\"}), "file {i}");
        assert_eq!(fields(2), json!({"id": "2", "sizes": "[1.50,{\"a b\":true}]"}), "file {i}");
    }
}

#[test]
fn expiry_with_two_readings_is_rejected() {
    let target = Target::start();
    for (name, text, cause) in [
        ("a.jsonl", "{\"id\":1,\"E\":1700000000}\n{\"id\":2,\"e\":1900000000}\n", "could mean"),
        ("a.csv", "id,e\n1,203003041200\n", "without separators"),
        ("a.csv", "id,e\n1,20300304120000\n", "without separators"),
    ] {
        target.assert_rejected(&target.file(name, text), "--key k:{id} --expires-from e", &[cause]);
    }
}

#[test]
fn cells_and_names_keep_their_text() {
    let target = Target::start();
    let file = target.file("a.csv", "Item No,Note,6\"\r\n 7 , two ,\"a\r\nb\"\r\n");
    target.import(&file, "--key {{t}}:{item_no}").ok();
    assert_eq!(target.get("%7Bt%7D:7")["fields"], json!({"Item No": " 7 ", "Note": " two ", "6\"": "a\r\nb"}));
    assert_eq!(target.keys().len(), 1);
}

#[test]
fn malformed_file_is_rejected_with_line_and_cause() {
    let target = Target::start();
    let cases: [(&str, &[u8], &[&str]); 42] = [
        ("a.csv", b"id,v\r\n\r\n1,\"a\r\nb\"\r\n2,c\r\n1,d\r\n", &["a.csv, line 6: the key \"k:1\"", "a.csv, line 3"]),
        ("a.csv", b"Prices\nsku;price\n1;2\n", &["line 2", "\"id\"", "\"sku\", \"price\""]),
        ("a.csv", b"id,v\r1,a\r,b\r", &["line 3", "\"id\" is empty"]),
        ("a.csv", b"id,v\n1,a\n2,\"b\n3,c\n", &["line 3", "never closed"]),
        ("a.csv", b"id,v\n1,a\n2,\"b\n3,\"c\"\n", &["line 3", "text follows the quote"]),
        ("a.csv", b"id,v\n1,a\n2,3,5\n", &["line 3", "3 cells"]),
        ("a.csv", b"id,v,w\n1,a,b\n2,c", &["line 3", "2 cells"]),
        ("a.csv", b"id,v\n1,a\n2,cr\xe8me\n", &["line 3", "UTF-8"]),
        ("a.csv", b"id,gr\xf6\xdfe\n1,a\n", &["line 1", "UTF-8"]),
        ("a.csv", b"id,v,v\n1,a,b\n", &["line 1", "\"v\" occurs twice"]),
        ("a.csv", b"ID,Id\n1,2\n", &["could mean \"ID\" or \"Id\""]),
        ("a.csv", b",id\n0,1\n", &["line 2", "column 1 has a value, but no name"]),
        ("a.csv", b"id,v\n1,2\nTotal,2\n\n", &["line 3", "totals"]),
        ("a.csv", b"id;v\n1;2,50\nSumme;2,50\n", &["line 3", "totals"]),
        ("a.csv", b"id,v\nBP,2\nShell,3\nTotal,4\n", &["line 4", "totals"]),
        ("a.csv", b"id,v\nBP,0\nShell,0\nTotal,0\n", &["line 4", "totals"]),
        ("a.csv", b"id,v\n,Bolt\n2,Nut\n", &["line 2", "\"id\" is empty"]),
        ("a.csv", b"id,v\n,5\n2,6\n", &["line 2", "\"id\" is empty"]),
        ("a.csv", b"no,kind\n1,ID\n2,passport\n", &["line 2", "line 1, which has \"no\", \"kind\""]),
        ("a.csv", b"sku,v\n1,a\n2,b\n\nid,v,w\n4,d,30\n", &["line 5", "may start in line 1"]),
        ("a.csv", b"| id | v |\n|----|---|\n| 1  | a |\n", &["line 2", "save it as CSV"]),
        ("a.csv", b" id | v \n----+---\n  1 | a\n(1 row)\n", &["line 2", "psql --csv"]),
        ("a.csv", b"id,v\n1,a\n(2 rows)\n", &["line 3", "1 cells"]),
        ("a.csv", b"id;v\n4,00638E+12;a\n", &["line 2", "rounded"]),
        ("a.jsonl", b"{\"id\":{\"S\":\"a\"}}\n", &["line 1", "\"id\" is the object"]),
        ("a.csv", b"", &["a.csv: the file is empty"]),
        ("a.jsonl", b"\n", &["a.jsonl: the file is empty"]),
        ("a.jsonl", b"{\"id\":1}\n\n{\"id\": 3, \"sta", &["a.jsonl, line 3", "truncated"]),
        ("a.jsonl", b"{\"id\":1}\n{\"id\":2 3}\n", &["line 2", "invalid JSON near", "2 3"]),
        ("a.jsonl", b"{\"id\":1}\r\n{\"id\":\"a\r\n{\"id\":3}\r\n", &["line 2", "invalid JSON"]),
        ("a.jsonl", b"{\"id\":1}\r{\"id\":2\r{\"id\":3}\r", &["line 2", "invalid JSON"]),
        ("a.jsonl", b"{\"id\":1}\n/* a\n{\"id\":2}\n", &["line 2", "must be an object"]),
        ("a.jsonl", b"{\"id\":1}\nDone\n", &["line 2", "\"Done\"", "must be an object"]),
        ("a.jsonl", b"{\"id\":\"cr\xe8me\"}\n", &["line 1", "UTF-8"]),
        ("a.jsonl", b"{\"id\":1}\n{\"sku\":2}\n", &["line 2", "needs the attribute \"id\"", "\"sku\""]),
        ("a.jsonl", b"{\"id\":null}\n", &["line 1", "\"id\" is empty"]),
        ("a.jsonl", b"{\"id\":1,\"v\":1,\"v\":2}\n", &["line 1", "\"v\" occurs twice"]),
        ("a.json", b"[{\"id\":1},{\"sku\":2}]", &["line 1, record 2", "needs the attribute"]),
        ("a.json", b"[\n{\"id\":1},", &["line 2", "truncated"]),
        ("a.json", b"[[1, 2]]", &["line 1", "must be an object"]),
        ("a.xlsx", b"PK\x03\x04", &["save the sheet as CSV"]),
        ("dump.rdb", b"REDIS0011\xfa", &["redis-server", "--dbfilename dump.rdb"]),
    ];
    for (name, bytes, texts) in cases {
        target.assert_rejected(&target.file(name, bytes), "--key k:{id} --skip-unsupported", texts);
    }
    let file = target.file("a.csv", "id,v\n1,a\n");
    target.assert_rejected(&file, "--key k:{id} --expires-from ttl", &["\"ttl\"", "\"id\", \"v\""]);
    target.assert_rejected(&file, "--key k:{id} --prune", &["need a Redis URL"]);
    target.assert_rejected(&file, "--key k", &["the same key"]);
    target.assert_rejected(&file, "--key k:{id", &["literal brace"]);
    target.assert_rejected(&file, "", &["--key"]);
}

#[test]
fn expiry_has_the_usual_spellings() {
    const HOUR: u64 = 3_600_000;
    let target = Target::start();
    let spellings = [
        (0, "3382041600|3382041600000|3382041600.0|2077-03-04|2077/3/4|20770304|04.03.2077| 4 Mar 2077 |04-MAR-2077"),
        (0, "March 4th, 2077|2077-03-04T00:00:00Z|2077-03-04 00:00|2077-03-04T05:30:00+05:30|3/3/2077 7:00 PM -0500"),
        (0, "Thu, 04 Mar 2077 00:00:00 GMT|Thu Mar  4 00:00:00 UTC 2077|2077-03-04 01:00:00+01|Mar 4, 2077 12:00 AM"),
        (0, "Thu Mar 04 2077 01:00:00 GMT+0100 (Central European Standard Time)|2077-03-04 00:00:00 +0000 UTC"),
        (250, "3382041600.25|2077-03-04T00:00:00.250999Z"),
        (11 * HOUR, "2077-03-05+13:00|2077-03-04-11:00"),
        (12 * HOUR, "2077-03-04 12:00:00 PM|2077-03-04T12:00"),
        (9 * 24 * HOUR, "13/03/2077|3/13/2077|13-03-2077"),
    ];
    let rows = Vec::from_iter(spellings.iter().flat_map(|(after, texts)| texts.split('|').map(move |it| (after, it))));
    let lines: String = rows.iter().enumerate().map(|(i, (_, text))| format!("{i};{text}\n")).collect();
    let file = target.file("a.csv", format!("id;Expires At\n{lines}never;\npast;2020-01-01\n"));
    let counts = target.import(&file, "--key {id} --expires-from expires_at --json").expect_code(0).json();
    assert_eq!((&counts["created"], &counts["expired"]), (&json!(rows.len() + 1), &json!(1)));
    for (i, (after, text)) in rows.into_iter().enumerate() {
        assert_eq!(target.get(&i.to_string())["fieldsExpireAtMillis"], 1_000 * LATER + after, "{text}");
    }
    assert_eq!(target.get("never")["fieldsExpireAtMillis"], Value::Null);
    assert_eq!(target.node.get("/kv/past").status, 404);
    target.import(&file, "--key {id} --expires-from expires_at --verify").ok();
}

#[test]
fn short_years_and_placeholders_are_understood() {
    let target = Target::start();
    let import = |text: &str, options: &str| {
        let file = target.file("a.csv", format!("id;ttl\n1;{text}\n"));
        target.import(&file, &format!("--key {{id}} --expires-from ttl {options}")).ok();
        let found = target.get("1");
        assert_eq!(found["fields"]["ttl"], text);
        found["fieldsExpireAtMillis"].as_u64()
    };
    let expected = import("2067-03-14", "");
    assert!(expected.is_some());
    for (order, texts) in
        [("day", "14.03.67|14-Mar-67|14/03/67"), ("month", "Mar 14, 67|03/14/67 12:00 AM"), ("year", "67.03.14")]
    {
        for text in texts.split('|') {
            assert_eq!(import(text, &format!("--dates {order}-first")), expected, "{text}");
        }
    }
    let unset = "0001-01-01|0001-01-01 00:00:00 +0000 UTC|1/1/0001 12:00:00 AM|00010101|0000-00-00 00:00:00";
    for text in unset.split('|').chain("NULL|infinity|Never|2999-12-31|253402300799999|9999999999".split('|')) {
        assert_eq!(import(text, ""), None, "{text}");
    }
}

#[test]
fn ambiguous_expiry_is_not_guessed() {
    let target = Target::start();
    let file = |text: &str| target.file("a.csv", format!("id;ttl\n1;\n2;{text}\n"));
    let options = "--key {id} --expires-from ttl";
    for (text, cause) in [
        ("03/04/2077", "--dates day-first"),
        ("3/14/77", "four digits"),
        ("27/03/04", "--dates day-first"),
        ("28.03.15", "--dates year-first"),
        ("14-Mar-67", "--dates day-first"),
        ("1970-01-01T00:00:00Z", "may mean never"),
        ("3600", "duration"),
        ("47921", "format the column as dates"),
        ("604800000", "duration"),
        ("1209600000", "--dates unix"),
        ("2592000000", "duration in milliseconds"),
        ("0", "never expires"),
        ("3.38E+09", "is not a time"),
        ("3382041600000000", "too large"),
        ("2077-02-30", "not a valid date"),
        ("2077-03-04 12:00 CST", "time zone"),
        ("2077-03-04 25:00", "is not a time"),
        ("é:é", "is not a time"),
    ] {
        target.assert_rejected(&file(text), options, &["a.csv, line 3", text, cause]);
    }
    for (text, order) in [("04/03/2077", "day-first"), ("03/04/2077", "month-first")] {
        target.import(&file(text), &format!("{options} --dates {order}")).ok();
        assert_eq!(target.get("2")["fieldsExpireAtMillis"], 1_000 * LATER);
    }
}

#[test]
fn other_dates_settle_the_order_if_they_agree() {
    let target = Target::start();
    let file = |dates: &str| {
        let rows: String = dates.split(' ').enumerate().map(|(i, date)| format!("{i},{date}\n")).collect();
        target.file("a.csv", format!("id,ttl\n{rows}"))
    };
    let options = "--key {id} --expires-from ttl";
    for dates in
        ["04/03/2077 14/03/2077 03/14/2077", "04/03/2077 14.03.2077 2077-03-14 05/05/2077", "28/03/15 14/03/2077"]
    {
        target.assert_rejected(&file(dates), options, &["line 2", "--dates day-first"]);
    }
    for dates in ["04/03/2077 14/03/2077", "3/4/2077 3/14/2077"] {
        target.import(&file(dates), options).ok();
        assert_eq!(target.get("0")["fieldsExpireAtMillis"], 1_000 * LATER, "{dates}");
    }
}

#[test]
fn json_keeps_its_digits_and_becomes_a_hash() {
    let target = Target::start();
    let lines = "\u{feff}{\"id\": 9007199254740993, \"total\": 19.90, \"paid\": false, \"coupon\": null}\r\n\r\n\
                 {\"ID\": \"\\u00e9\", \"items\": [{\"n\":1e400}]}";
    target.import(&target.file("orders", lines), "--key =db0/order:{id}").ok();
    let expected = json!({"id": "9007199254740993", "total": "19.90", "paid": "false"});
    assert_eq!(json!(target.hash("order:9007199254740993")), expected);
    assert_eq!(json!(target.hash("order:é")), json!({"ID": "é", "items": "[{\"n\":1e400}]"}));
}

#[test]
fn first_pass_names_exactly_the_keys_beyond_a_limit() {
    let target = Target::start();
    let wide = |id: &str, fields: usize| {
        let more: String = (2..fields).map(|i| format!(",\"f{i}\":{i}")).collect();
        format!("{{\"id\":\"{id}\",\"ttl\":{LATER}{more}}}")
    };
    let large = |id: &str, bytes: usize| json!({"id": id, "ttl": LATER, "v": "x".repeat(bytes - 17)}).to_string();
    let lines = [
        wide("a", 1_000),
        large("b", 1 << 20),
        wide("=c", 1_025),
        wide("d", 1_001),
        large("e", (1 << 20) + 1),
        large("=f", 10 << 20),
        json!({"id": "g".repeat(1_041)}).to_string(),
        json!({"id": "h", "": 1}).to_string(),
    ];
    let (file, options) = (target.file("a.jsonl", lines.join("\n")), "--key {id} --expires-from ttl");
    let named = ["line 4", "line 5", "line 6", "line 7", "line 8", "cannot hold 5 of the keys"];
    target.assert_rejected(&file, options, &named);
    let dry_run = || sloop(&["import", &file, "--dry-run", "--key", "{id}", "--expires-from", "ttl"]);
    dry_run().run().expect_error(1, "line 8");
    assert_eq!(dry_run().arg("--skip-unsupported").run().ok(), "3 keys can be imported: 0 expired, 5 unsupported\n");
    target.import(&file, &format!("{options} --skip-unsupported")).expect_error(0, "line 4");
    assert_eq!(target.keys(), ["=c", "a", "b"]);
    target.import(&file, &format!("{options} --verify")).expect_error(1, "cannot hold");
    target.import(&file, &format!("{options} --verify --skip-unsupported")).ok();
}

#[test]
fn verify_names_what_a_repeat_repairs() {
    for prefix in ["k", "=k"] {
        let target = Target::start();
        let options = format!("--key {prefix}{{id}} --expires-from ttl --json");
        // Enough new keys that the existing ones after them are expected to be absent.
        let new: String = (10..400).map(|i| format!("{i},,\n")).collect();
        target.import(&target.file("a.csv", "id,ttl,v,old\n1,,a,x\n"), &options).ok();
        target.import(&target.file("a.csv", format!("id,ttl,v\n2,,b\n3,{LATER},c\n")), &options).ok();
        let file = target.file("a.csv", format!("id,ttl,v\n{new}1,,a\n2,,b\n3,{LATER},d\n"));
        let verified = target.import(&file, &format!("{options} --verify")).expect_code(1);
        assert_eq!(
            ["keys", "missing", "different", "extra"].map(|name| verified.json()[name].clone()),
            [393, 390, 2, 0]
        );
        verified.expect_error(1, &format!("different value: \"{prefix}3\"")).expect_error(1, "missing: ");
        let changes = |options: &str| {
            let counts = target.import(&file, options).expect_code(0).json();
            ["created", "replaced", "unchanged"].map(|name| counts[name].as_u64().unwrap())
        };
        assert_eq!(changes(&format!("{options} --keep")), [390, 0, 3]);
        assert_eq!(changes(&options), [0, 2, 391]);
        target.import(&file, &format!("{options} --verify")).ok();
        target.import(&file, &format!("--key {prefix}{{id}} --verify")).expect_error(1, "different expiry");
    }
}

#[test]
fn expired_record_deletes_a_live_key_only_with_consent() {
    let target = Target::start();
    let file = target.file("a.csv", "Users\nid,ttl\n1,2020-01-01\n2,2020-01-01\n\n3,2999-01-01\n");
    let options = "--key {id} --expires-from ttl";
    target.node.put("1", "live");
    target.import(&file, options).expect_error(2, "This deletes 1 keys that have expired in the source");
    assert_eq!(target.keys(), ["1"]);
    let summary = target.import(&file, &format!("{options} --yes")).ok();
    let expected = "3 keys read: 1 created, 0 replaced, 0 unchanged, 2 expired, 1 deleted, 0 unsupported\n\
                    skipped: 1 lines above the header, 1 empty rows\n1 keys never expire";
    assert!(summary.starts_with(expected), "{summary}");
    assert_eq!(target.keys(), ["3"]);
}

#[test]
fn counter_can_be_added_to_and_is_not_doubled() {
    let target = Target::start();
    let file = target.file("a.csv", format!("id,views,ttl\na,41,{LATER}\nb,0,\n"));
    target.import(&file, "--key {id} --dry-run").expect_error(0, "--counter");
    let options = "--key {id} --counter views --expires-from ttl --json";
    for unchanged in [0, 2] {
        assert_eq!(target.import(&file, options).expect_code(0).json()["unchanged"], unchanged);
    }
    target.node.run(&["patch", "a", "--add", "views=1"]).ok();
    assert_eq!(
        (&target.get("a")["counters"], &target.get("a")["fields"]["views"]),
        (&json!({"views": 42}), &Value::Null)
    );
    target.import(&file, options).ok();
    assert_eq!(target.get("a")["counters"], json!({"views": 41}));
    target.import(&file, &format!("{options} --verify")).ok();
}

#[test]
fn killed_import_leaves_only_whole_keys() {
    const KEYS: usize = 1_500;
    let target = Target::start();
    let rows: String = (0..KEYS).map(|i| format!("{}{i},{LATER},a,b,c\n", if i % 2 == 0 { "=" } else { "" })).collect();
    let file = target.file("a.csv", format!("id,ttl,a,b,c\n{rows}"));
    let words = ["import", &file, "--key", "{id}", "--expires-from", "ttl"];
    let mut child = target.node.command(&words).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    eventually("the import writes", || target.node.get("/kv/1").status == 200);
    child.kill().unwrap();
    child.wait().unwrap();
    let verify = || target.node.command(&words).args(["--verify", "--json"]).run();
    assert_eq!(verify().json()["different"], 0);
    target.node.run(&words).ok();
    assert_eq!(verify().expect_code(0).json()["keys"], KEYS);
}
