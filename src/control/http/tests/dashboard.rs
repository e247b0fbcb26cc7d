//! Tests the dashboard's files and the API that it calls.

use std::time::Duration;

use tokio::process::Command;

use super::*;
use crate::node::{Experiment, ExperimentLauncher};
use crate::timeseries::{Event, Sample, TimeSeries};

/// Starts a node that runs this shell script for every experiment.
fn with_experiment(script: &'static str) -> TestServer {
    let launcher: ExperimentLauncher = Arc::new(move |experiment, addresses, token| {
        let is_known = match experiment {
            Experiment::Bench(load) => load.rate == 7,
            Experiment::Lab(job) => job == "ycsb",
        };
        assert!(is_known && addresses.len() == 1 && token.is_none());
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    });
    TestServer::with_node(NodeContext { experiments: Some(launcher), ..testing::node(None).0 }, None)
}

/// Waits until the newest experiment has finished, and returns all runs.
async fn finished_runs(server: &TestServer) -> Json {
    let poll = async {
        loop {
            let runs = server.get("/admin/experiments").await.json();
            if !runs[0]["endedAt"].is_null() {
                return runs;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(30), poll).await.unwrap()
}

#[tokio::test]
async fn page_is_public_and_has_a_csp() {
    let server = TestServer::start(Some("secret")).await;
    let anonymous = TestServer { token: None, ..server };
    for (path, content_type) in [("/", "text/html"), ("/app.js", "text/javascript"), ("/style.css", "text/css")] {
        let response = anonymous.get(path).await;
        assert_eq!(response.status, StatusCode::OK, "{path}");
        assert!(response.header("content-type").starts_with(content_type), "{path}");
        assert!(response.header("content-security-policy").starts_with("default-src 'none'; script-src 'self'"));
    }
    for path in ["/admin/live", "/admin/layout", "/admin/copies/a", "/admin/experiments"] {
        let response = anonymous.get(path).await;
        assert_eq!((response.status, response.header("x-content-type-options")), (StatusCode::UNAUTHORIZED, "nosniff"));
    }
}

#[tokio::test]
async fn starting_node_serves_the_page() {
    let server = TestServer::with_router(unready_router(Phase::Recovering), testing::node(None).0, None);
    assert_eq!(server.get("/").await.status, StatusCode::OK);
    let response = server.get("/admin/live").await;
    response.assert_error(StatusCode::SERVICE_UNAVAILABLE, "starting");
}

#[tokio::test]
async fn overview_returns_history_since_a_time() {
    let (history, receiver) = watch::channel(TimeSeries::default());
    let sample = |t| Sample { t, span: 2_000, counts: [("reads".to_owned(), 42)].into(), ..Sample::default() };
    history.send_modify(|history| {
        for t in [2_000, 4_000] {
            history.add((sample(t), Default::default()));
        }
        history.add_events(3_000, vec!["n2 left".to_owned()]);
    });
    let server = TestServer::with_node(NodeContext { time_series: receiver, ..testing::node(None).0 }, None);

    let all = server.get("/admin/live").await.json();
    assert_eq!(all["history"].as_array().unwrap().len(), 2);
    assert_eq!(all["events"], json!([Event { t: 3_000, text: "n2 left".to_owned() }]));
    assert_eq!((&all["nodes"]["node-a"]["requests"], &all["experiments"]), (&json!(21.0), &json!(false)));
    assert_eq!(all["cluster"]["nodes"][0]["keys"], json!(5));

    let later = server.get("/admin/live?since=2000").await.json();
    assert_eq!(
        later["history"],
        json!([{
            "t": 4_000, "rates": {"reads": 21.0}, "times": {}, "nodes": {"node-a": [21.0, null, null]},
            "attempts": {"node-a": 0}, "missing": 0
        }])
    );
    assert_eq!(server.get("/admin/live?since=yesterday").await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn layout_lists_each_partitions_replicas() {
    let server = TestServer::start(None).await;
    let layout = server.get("/admin/layout").await.json();
    assert_eq!(layout["nodes"], json!(["node-a"]));
    assert_eq!(layout["replicas"], json!(vec![[0]; 16]));
}

#[tokio::test]
async fn versions_list_their_replicas() {
    let server = TestServer::start(None).await;
    let long = "v".repeat(5_000);
    server.put_text("/kv/a/b", &long).await;

    let response = server.get("/admin/copies/a/b").await.json();

    assert_eq!(response["replicas"], json!([{"name": "node-a", "liveness": "up", "answered": true}]));
    let version = &response["versions"][0];
    assert_eq!((&version["by"], &version["on"]), (&json!("node-a"), &json!(["node-a"])));
    assert_eq!(
        (&version["valueBytes"], &version["valueBase64"]),
        (&json!(5_000), &json!(BASE64.encode(&long[..4_096])))
    );
    assert_eq!(
        server.get("/debug/siblings/a/b?value_bytes=3").await.json()["siblings"][0]["valueBase64"],
        json!("dnZ2")
    );
    assert_eq!(server.get("/admin/copies/unknown").await.json()["versions"], json!([]));
}

#[tokio::test]
async fn load_test_reports_its_result() {
    let server = with_experiment(r#"echo '{"throughput": 6.9, "errors": 0, "latencies": {"get": {"p99_us": 1500}}}'"#);
    let request = json!({"workload": "b", "rate": 7, "seconds": 1});
    assert_eq!(server.post("/admin/experiments", &request).await.status, StatusCode::OK);
    let runs = finished_runs(&server).await;
    let result = json!({"throughput": 6.9, "errors": 0, "readP99": 1.5, "writeP99": null});
    assert_eq!((&runs[0]["result"], &runs[0]["workload"]), (&result, &json!("b")));
}

#[tokio::test]
async fn lab_experiment_reports_its_assertions() {
    let server = with_experiment(
        r#"echo '{"assertions": [{"description": "It is fast", "passed": false, "detail": "9 ms"}],
                  "report": "/r.html"}'; exit 1"#,
    );
    assert_eq!(server.post("/admin/experiments/ycsb", &json!({})).await.status, StatusCode::OK);
    let runs = finished_runs(&server).await;
    assert_eq!((&runs[0]["job"], &runs[0]["report"]), (&json!("ycsb"), &json!("/r.html")));
    assert_eq!((&runs[0]["assertions"][0]["passed"], &runs[0]["failure"]), (&json!(false), &json!(null)));
    assert_eq!(server.post("/admin/experiments/--help", &json!({})).await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn experiments_are_exclusive_and_stoppable() {
    let server = with_experiment("sleep 600");
    let request = json!({"workload": "a", "rate": 7, "seconds": 600});
    server.post("/admin/experiments", &request).await;
    let second = server.post("/admin/experiments", &request).await;
    assert_eq!(second.status, StatusCode::CONFLICT);
    assert!(second.error().starts_with("an experiment is running"));
    server.delete("/admin/experiments").await;
    assert_eq!(finished_runs(&server).await[0]["failure"], json!("stopped"));
    for invalid in [json!({"workload": "x"}), json!({"workload": "a", "rate": 0, "seconds": 1}), json!({})] {
        assert_eq!(server.post("/admin/experiments", &invalid).await.status, StatusCode::BAD_REQUEST);
    }
}

#[tokio::test]
async fn experiments_are_disabled_by_default() {
    let server = TestServer::start(None).await;
    let response = server.post("/admin/experiments", &json!({"workload": "a", "rate": 7, "seconds": 1})).await;
    response.assert_error(StatusCode::FORBIDDEN, "experiments = true");
}
