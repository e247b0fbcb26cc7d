//! Reads files without a cluster.

use std::collections::BTreeMap;
use std::fs;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value as Json, json};

use super::findings::Findings;
use super::item::Pass;
use super::*;

type Fields = BTreeMap<String, String>;

/// Returns the fields of each record and the counts of the skipped rows, or the error.
fn read(name: &str, text: &str, options: &str) -> Result<(Vec<Fields>, Json), String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(name);
    fs::write(&path, text).unwrap();
    let words = [path.to_str().unwrap(), "--key", "k:{id}"].into_iter().chain(options.split_whitespace());
    let import = Import::from_args(&["import"], &Vec::from_iter(words)).map_err(|exit| exit.output)?;
    let (mut records, mut findings) = (vec![], Findings::default());
    let source = Records::open(&path, import.record_options()).map_err(|error| error.message)?;
    let result = source.read(Pass::Copy, &mut |item| {
        if let Some((_, values)) = findings.add(item) {
            records.push(Fields::from_iter(values.iter().map(|saved| {
                let field = saved.field.as_ref().unwrap();
                let name = format!("{}{}", if field.is_counter { "+" } else { "" }, field.name);
                (name, String::from_utf8(saved.value.as_bytes().to_vec()).unwrap())
            })));
        }
        Ok(())
    });
    result.map_err(|error| error.message)?;
    Ok((records, json!(findings.skipped)))
}

/// Returns the records as `id=1 v=a; id=2 v=b`.
#[track_caller]
fn shown(name: &str, text: &str, options: &str) -> String {
    let show = |fields: &Fields| Vec::from_iter(fields.iter().map(|(name, value)| format!("{name}={value}"))).join(" ");
    Vec::from_iter(read(name, text, options).unwrap().0.iter().map(show)).join("; ")
}

#[track_caller]
fn assert_refused(name: &str, text: &str, options: &str, expected: &[&str]) {
    let error = read(name, text, options).unwrap_err();
    assert!(expected.iter().all(|it| error.contains(it)), "{text:?}: expected {expected:?}: {error}");
}

#[test]
fn row_that_could_be_a_record_needs_an_option() {
    for (text, line, option, expected) in [
        ("id\napple\nid\nzebra\n", 3, "--all-rows", "id=apple; id=id; id=zebra"),
        ("id\napple\nid\nzebra\n", 3, "--skip-rows headers", "id=apple; id=zebra"),
        ("id,n\nand,2\nof,1\nsum,3\n", 4, "--all-rows", "id=and n=2; id=of n=1; id=sum n=3"),
        ("id,n\nand,2\nof,1\nsum,3\n\n", 4, "--skip-rows totals", "id=and n=2; id=of n=1"),
        ("id,v\n1,bolt\nv,id\nnut,2\n", 3, "--skip-rows headers", "id=1 v=bolt; id=2 v=nut"),
        ("id,v\n1,bolt\n\u{feff}\"V\",\"ID\"\nnut,2\n", 3, "--skip-rows headers", "id=1 v=bolt; id=2 v=nut"),
        ("id,v\nde,German\nid,Indonesian\n", 3, "--all-rows", "id=de v=German; id=id v=Indonesian"),
        ("code,name\nde,German\nid,v\nit,Italian\n", 3, "--skip-rows 1-2", "id=it v=Italian"),
        ("1,a,\nid,v,w\n2,b,c\n", 2, "--skip-rows 1-1", "id=2 v=b w=c"),
        ("Ada King,a,\nid,v,w\nbob,b,c\n", 2, "--skip-rows 1-1", "id=bob v=b w=c"),
        ("code\nid\nit\n", 2, "--skip-rows 1-1", "id=it"),
        ("id\n1\n(1 row)\n", 3, "--skip-rows totals", "id=1"),
        ("id,v\n1,a\nsee below\n", 3, "--skip-rows 3", "id=1 v=a"),
    ] {
        assert_refused("a.csv", text, "", &[&format!("a.csv, line {line}: "), option]);
        assert_eq!(shown("a.csv", text, option), expected, "{text:?}");
    }
    assert_refused("a.csv", "id,v\n1,a\nw,id\nb,2\n", "--skip-rows headers", &["line 3", "other columns"]);
    let reports = "id,n\n1,2\nTotal,2\nn,id\n3,2\n";
    assert_eq!(shown("a.csv", reports, "--skip-rows headers,totals"), "id=1 n=2; id=2 n=3");
}

#[test]
fn rows_that_only_resemble_others_are_records() {
    assert_eq!(shown("a.csv", "id,v\n7,ID\nsum,5\n8,4\n", ""), "id=7 v=ID; id=sum v=5; id=8 v=4");
    assert_eq!(shown("a.csv", "id\napple\ntotal\n", ""), "id=apple; id=total");
    assert_eq!(shown("a.csv", "id,v\n1,C:\\temp\\new\n", ""), "id=1 v=C:\\temp\\new");
    for title in ["Sales, March\n", "Sales,\n,\n", "# a,b\n", "ID\n"] {
        assert_eq!(shown("a.csv", &format!("{title}id,v\n1,a\n"), ""), "id=1 v=a", "{title:?}");
    }
}

#[test]
fn whole_days_in_milliseconds_are_unix_seconds_only_if_that_is_certain() {
    let options = "--expires-from at";
    assert_refused("a.csv", "id,at\n1,4060800000\n2,1080000000\n", options, &["line 2", "--dates unix"]);
    assert_eq!(read("a.csv", "id,at\n1,4060800000\n", &format!("{options} --dates unix")).unwrap().0.len(), 1);
    assert_eq!(read("a.csv", "id,at\n1,4060800000\n2,4060886400\n", options).unwrap().0.len(), 2);
}

#[test]
fn every_row_is_counted() {
    let text = "Stock\n\nv,id,n\n,,kg\na,1,2\n,,\n\nb,2,3\nc,3,4\nTotal,,5\n```\n";
    let (records, skipped) = read("a.csv", text, "--skip-rows 9").unwrap();
    assert_eq!(records.len(), 2);
    assert_eq!(skipped, json!({"aboveHeader": 2, "withoutKey": 2, "empty": 2, "requested": 1, "comment": 1}));
    assert_eq!(read("a.jsonl", "// today\n{\"id\":1}\n", "").unwrap().1, json!({"comment": 1}));
}

#[test]
fn quotes_and_backslashes_with_two_readings_need_a_dialect() {
    for (text, dialect, expected) in [
        ("id\tv\n1\t\"a\n2\tb\n3\t27\"\n", "text", "id=1 v=\"a; id=2 v=b; id=3 v=27\""),
        ("id\tv\n1\t\"a\n2\tb\n3\t27\"\n", "csv", "id=1 v=a\n2\tb\n3\t27"),
        ("id|v\n1|\"a\"\n", "text", "id=1 v=\"a\""),
        ("id\tv\n1\t\"a\" b\n", "text", "id=1 v=\"a\" b"),
        ("id\n\"a\nb\"\n", "text", "id=\"a; id=b\""),
        ("id,v\n1,say \\\"hi\\\"\n", "csv-backslash", "id=1 v=say \"hi\""),
        ("id,v\n1,\"{\\\"a\\\":1,\\\"b\\\":2}\"\n", "csv-backslash", "id=1 v={\"a\":1,\"b\":2}"),
        ("id,v\n1,\\\\host\n", "csv", "id=1 v=\\\\host"),
        ("id,v\n1,\\N\n", "csv-backslash", "id=1"),
        ("id\tv\n1\ta\\tb\\\nc\n", "text-backslash", "id=1 v=a\tb\nc"),
    ] {
        assert_refused("a.txt", text, "", &["line 2", "--dialect"]);
        assert_eq!(shown("a.txt", text, &format!("--dialect {dialect}")), expected, "{text:?}");
    }
    assert_refused("a.txt", "id\tv\n1\tC:\\Users\n", "--dialect text-backslash", &["line 2", "\\U is not an escape"]);
    for (text, expected) in [
        ("\"id\"\t\"v\"\n\"1\"\t\"a\"\n", "id=1 v=a"),
        ("id\tv\n1\t\"6\"\" long\"\n", "id=1 v=6\" long"),
        ("id\tv\n1\t\"a\nb\"\n", "id=1 v=a\nb"),
        ("id\tv\n1\t27\"\n", "id=1 v=27\""),
    ] {
        assert_eq!(shown("a.txt", text, ""), expected);
    }
}

#[test]
fn counters_are_exact_integers() {
    let text = "id,Views\n1, +041\n2,\n3,-7.0\n";
    assert_eq!(shown("a.csv", text, "--counter views"), "+Views=41 id=1; id=2; +Views=-7 id=3");
    let text = r#"{"id":1,"n":4.1e1} {"id":2,"n":"9007199254740993"} {"id":3,"n":null}"#;
    assert_eq!(shown("a.json", text, "--counter n"), "+n=41 id=1; +n=9007199254740993 id=2; id=3");
    for count in ["1.5", "1.000", "1e3", "9223372036854775808", "many"] {
        assert_refused("a.csv", &format!("id,n\n1,{count}\n"), "--counter n", &["line 2", count, "integer"]);
    }
    assert_refused("a.csv", "id,n\n1,2\n", "--counter m", &["--counter names \"m\""]);
}

#[test]
fn json_is_read_across_the_ends_of_its_buffer() {
    let line = |id: usize| format!("{{\"id\":{id},\"n\":1.5,\"v\":\"{}\"}}\r\n", "é".repeat(id * id * id));
    let text: String = (0..60).map(line).collect();
    assert_eq!(read("a.jsonl", &text, "").unwrap().0.len(), 60);
    assert_refused("a.jsonl", &format!("{text}{{\"id\":"), "", &["line 61", "truncated"]);
    assert_refused("a.jsonl", "{\"id\":1}\n// {\"id\":2}\n", "", &["line 2", "must be an object"]);
    assert_refused("a.json", r#"{"Items": [{"id": {"S": "a"}}], "Count": 1}"#, "", &["aws dynamodb scan"]);
}

const NAMES: [&str; 3] = ["id", "name", "n"];
const PIECES: [&str; 18] =
    ["id", "name", "n", "total", "Sum", "3", "é", " ", "\"", "\\", "\\N", "\n", "\r\n", "\t", ",", ";", "|", "--"];

/// Writes a row as the tools of a dialect do. Only those with backslashes get nulls.
fn write_row(cells: &[Option<String>], dialect: &str, delimiter: char) -> String {
    if dialect == "csv" {
        let mut writer = csv::WriterBuilder::new().delimiter(delimiter as u8).from_writer(vec![]);
        writer.write_record(cells.iter().flatten()).unwrap();
        return String::from_utf8(writer.into_inner().unwrap()).unwrap();
    }
    let write = |cell: &Option<String>| {
        let Some(cell) = cell else { return "\\N".to_owned() };
        let escaped = cell.replace('\\', "\\\\");
        match dialect {
            "text" => cell.clone(),
            "text-backslash" => {
                let escaped = escaped.replace('\n', "\\n").replace('\r', "\\r").replace('\t', "\\t");
                escaped.replace(delimiter, &format!("\\{delimiter}"))
            }
            _ if cell.contains([delimiter, '\r', '\n']) => format!("\"{}\"", escaped.replace('"', "\\\"")),
            _ => escaped.replace('"', "\\\""),
        }
    };
    Vec::from_iter(cells.iter().map(write)).join(&delimiter.to_string()) + "\n"
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(256) })]

    #[test]
    fn table_imports_exactly_or_is_refused(
        dialect in select(&["csv", "csv-backslash", "text", "text-backslash"][..]),
        delimiter in select(&['\t', '|', ',', ';'][..]),
        names in (1..=3_usize).prop_flat_map(|count| Just(NAMES[..count].to_vec()).prop_shuffle()),
        table in vec(vec(proptest::option::weighted(0.9, vec(select(&PIECES[..]), 0..4)), 3), 1..5),
    ) {
        let is_csv = dialect.starts_with("csv");
        let delimiter = match (is_csv, delimiter) {
            (true, _) if names.len() == 1 => ',',
            (false, ',' | ';') => '\t',
            (false, _) if names.len() == 1 => '\t',
            _ => delimiter,
        };
        let header = Vec::from_iter(names.iter().map(|name| Some((*name).to_owned())));
        let (mut text, mut expected) = (write_row(&header, dialect, delimiter), Vec::<Fields>::new());
        for row in table {
            let cells = Vec::from_iter(row.into_iter().take(names.len()).map(|pieces| {
                let cell = if dialect.ends_with("backslash") { pieces? } else { pieces.unwrap_or_default() }.concat();
                Some(if dialect == "text" { cell.replace([delimiter, '\r', '\n'], "") } else { cell })
            }));
            let fields = names.iter().zip(&cells).filter_map(|(name, cell)| Some(((*name).to_owned(), cell.clone()?)));
            let fields = Fields::from_iter(fields);
            let id = fields.get("id").map_or("", |id| id.trim());
            if !id.is_empty() && expected.iter().all(|other| other["id"].trim() != id) {
                text += &write_row(&cells, dialect, delimiter);
                expected.push(fields);
            }
        }
        let name = if is_csv { "a.csv" } else { "a.txt" };
        for options in [String::new(), format!("--dialect {dialect}"), format!("--dialect {dialect} --all-rows")] {
            match read(name, &text, &options) {
                Ok(found) => prop_assert_eq!(found, (expected.clone(), json!({})), "{:?} {}", text, options),
                // These options settle everything, except whether a table has a second column.
                Err(error) => {
                    let is_settled = options.ends_with("--all-rows") && names.len() > 1;
                    prop_assert!(!is_settled && error.contains(", line "), "{:?}: {}", text, error);
                }
            }
        }
    }
}
