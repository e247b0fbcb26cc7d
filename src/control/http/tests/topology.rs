//! Tests the topology commands: what reaches the gossip task, and how its results are returned.

use sloop_replication::membership::{ChangeKind, CommandError, Plan, PlannedLoad, StagedChange};
use sloop_replication::ring::{ChangeStep, LayoutChange, LayoutNode, ReplicationConfig, View};
use sloop_wire::ring::{LayoutId, Partition, ShardMap};
use sloop_wire::types::NodeId;

use super::*;
use crate::http::plan_warnings::{partition_warning, placement_warnings};

fn id() -> NodeId {
    NodeId::from_name("node-a")
}

/// Returns a plan with a join, a weight change and a replacement.
pub(super) fn plan() -> Plan {
    let staged =
        |name: &str, kind| StagedChange { node: NodeId::from_name(name), name: name.into(), kind, is_committed: false };
    let load = |name: &str, before, after, gains| {
        let node = NodeId::from_name(name);
        PlannedLoad { node, name: name.into(), old_zone: None, zone: Some("".into()), weight: 1, before, after, gains }
    };
    Plan {
        current: LayoutId { number: 3, hash: 0xabc },
        pending: None,
        cancel_waits_for: None,
        staged: vec![
            staged("node-b", ChangeKind::Join),
            staged("node-a", ChangeKind::Weight { from: 1, to: 2 }),
            staged("node-c", ChangeKind::Replace { has_joined: false }),
        ],
        loads: vec![load("node-b", 0, 8, 8), load("node-a", 16, 16, 0)],
        replication: ReplicationConfig::default(),
        next_replication: ReplicationConfig::default(),
        replication_factor: 2,
        without_majority: 0,
        lost: [].into(),
        error: Some(CommandError::ReplacementMissing { name: "node-c".into() }),
    }
}

#[tokio::test]
async fn plan_reports_changes_costs_and_rejection() {
    let server = TestServer::with_membership(None, |command| {
        assert_eq!(command, AdminCommand::Plan);
        Ok(Box::new(plan()))
    })
    .await;
    let response = server.get("/admin/cluster/plan").await.json();
    assert_eq!(response["stored"], json!({"number": 3, "hash": "0000000000000abc"}));
    assert_eq!((&response["pending"], &response["copies"]), (&json!(null), &json!(2)));
    let join = json!({"node": "node-b", "change": "join", "from": null, "to": null, "hasJoined": null,
                      "isCommitted": false});
    assert_eq!((&response["staged"][0]["node"], &response["staged"][1]), (&json!("node-a"), &join), "by name");
    assert_eq!((&response["staged"][0]["from"], &response["staged"][0]["to"]), (&json!("1"), &json!("2")));
    assert_eq!(response["staged"][2]["hasJoined"], json!(false));
    // The node has 5 keys with 600 bytes in 16 partitions, so the time is all fixed overhead.
    let gain = json!({"name": "node-b", "zone": "", "before": 0, "after": 8, "gains": 8, "estimatedBytes": 300,
                      "estimatedMs": 500});
    assert_eq!((&response["nodes"][0]["name"], &response["nodes"][1]), (&json!("node-a"), &gain), "by name");
    assert_eq!((&response["rate"], &response["estimatedBytes"]), (&json!(1 << 20), &json!(300)));
    assert!(response["rejection"].as_str().unwrap().contains("--name node-c and --join"), "{response}");
}

#[tokio::test]
async fn commands_reach_membership_unchanged() {
    let (sender, received) = flume::unbounded();
    let server = TestServer::with_membership(None, move |command| {
        if command != AdminCommand::Plan {
            sender.send(command).unwrap();
        }
        Ok(Box::new(plan()))
    })
    .await;
    let node = json!({"node": "node-a"});
    let by = json!({"node": "node-a", "by": "node-a"});
    for (path, body, command) in [
        ("leave", &node, AdminCommand::Leave(id())),
        ("remove", &node, AdminCommand::Remove(id())),
        ("replace", &node, AdminCommand::Replace { node: id(), by: None }),
        ("replace", &by, AdminCommand::Replace { node: id(), by: Some(id()) }),
        ("weight", &json!({"node": "node-a", "weight": 7}), AdminCommand::Weight(id(), 7)),
        ("zone", &json!({"node": "node-a", "zone": "z"}), AdminCommand::Zone(id(), "z".into())),
        (
            "replicas",
            &json!({"replicas": 6, "writeQuorum": "local"}),
            AdminCommand::Replicas { n: 6, r: None, w: Some(sloop_wire::quorum::LOCAL_QUORUM) },
        ),
        ("replicas", &json!({"replicas": 5, "readQuorum": 2}), AdminCommand::Replicas { n: 5, r: Some(2), w: None }),
        ("commit", &json!({}), AdminCommand::Commit),
        ("commit", &json!({"acceptDataLoss": [3]}), AdminCommand::CommitWithLoss([Partition(3)].into())),
        ("cancel", &json!({}), AdminCommand::Cancel),
        ("clear", &json!({}), AdminCommand::Clear),
    ] {
        let response = server.post(&format!("/admin/cluster/{path}"), body).await;
        assert_eq!(response.status, StatusCode::OK, "{path}: {:?}", response.body);
        assert_eq!(response.json()["staged"].as_array().unwrap().len(), 3, "{path}");
        assert_eq!(received.try_recv(), Ok(command), "{path}");
    }
    let empty = server.send(Method::POST, "/admin/cluster/commit", &[], "").await;
    assert_eq!(empty.status, StatusCode::OK, "the body is optional");
}

#[tokio::test]
async fn revision_reaches_membership_with_its_command() {
    let (sender, received) = flume::unbounded();
    let server = TestServer::with_membership(None, move |command| {
        if command == AdminCommand::Plan {
            return Ok(Box::new(plan()));
        }
        sender.send(command).unwrap();
        Err(CommandError::PlanChanged)
    })
    .await;
    let shown = server.get("/admin/cluster/plan").await.json();
    for (path, mut body, command) in [
        ("commit", json!({}), AdminCommand::Commit),
        ("clear", json!({}), AdminCommand::Clear),
        ("cancel", json!({}), AdminCommand::Cancel),
        ("leave", json!({"node": "node-a"}), AdminCommand::Leave(id())),
        ("remove", json!({"node": "node-a"}), AdminCommand::Remove(id())),
        ("replace", json!({"node": "node-a"}), AdminCommand::Replace { node: id(), by: None }),
        ("weight", json!({"node": "node-a", "weight": 2}), AdminCommand::Weight(id(), 2)),
        ("zone", json!({"node": "node-a", "zone": "z"}), AdminCommand::Zone(id(), "z".into())),
    ] {
        body["revision"] = shown["revision"].clone();
        let response = server.post(&format!("/admin/cluster/{path}"), &body).await;
        response.assert_error(StatusCode::CONFLICT, "the plan has changed");
        let expected = AdminCommand::IfPlan { revision: plan().revision(), command: Box::new(command) };
        assert_eq!(received.try_recv().unwrap(), expected);
    }
}

#[tokio::test]
async fn rejected_commands_return_status_and_reason() {
    let server = TestServer::with_membership(None, |command| {
        Err(match command {
            AdminCommand::Weight(..) => CommandError::Invalid { reason: "weight: 0".to_owned() },
            AdminCommand::Zone(..) => CommandError::NoSuchNode,
            _ => CommandError::StillUp { name: "node-a".into() },
        })
    })
    .await;
    let node = json!({"node": "node-a"});
    let weight = |weight: i32| json!({"node": "node-a", "weight": weight});
    for (path, body, status, reason) in [
        ("remove", &node, StatusCode::CONFLICT, "sloop cluster leave node-a"),
        ("weight", &weight(0), StatusCode::BAD_REQUEST, "weight: 0"),
        ("zone", &json!({"node": "node-a", "zone": ""}), StatusCode::NOT_FOUND, "no such node"),
        ("leave", &json!({"node": "node-x"}), StatusCode::NOT_FOUND, "there is no node \"node-x\""),
        ("replace", &json!({"node": "node-a", "by": "node-y"}), StatusCode::NOT_FOUND, "\"node-y\""),
        ("leave", &json!({}), StatusCode::BAD_REQUEST, "{\"node\": \"..\"}"),
        ("leave", &json!({"node": "node-a", "yes": true}), StatusCode::BAD_REQUEST, "yes"),
        ("leave", &json!(["node-a"]), StatusCode::BAD_REQUEST, "not a JSON object"),
        ("weight", &weight(-1), StatusCode::BAD_REQUEST, "an integer from 1 to"),
        ("commit", &node, StatusCode::BAD_REQUEST, "node"),
    ] {
        let response = server.post(&format!("/admin/cluster/{path}"), body).await;
        response.assert_error(status, reason);
    }
    let stopping = TestServer::start(None).await;
    let response = stopping.post("/admin/cluster/leave", &node).await;
    assert_eq!(response.status, StatusCode::SERVICE_UNAVAILABLE, "the gossip task has stopped");
}

#[tokio::test]
async fn transfers_report_the_change_in_progress() {
    let server = TestServer::start(None).await;
    assert_eq!(server.get("/admin/cluster/transfers").await.json(), json!({"change": null}));

    let (mut node, _) = testing::node(None);
    let before = node.snapshot.borrow().view.clone().unwrap();
    let layout_node = LayoutNode { id: id(), data_dir_id: 0, zone: "z".into(), weight: 2 };
    let pending = Arc::new(before.layout.next(vec![layout_node], ReplicationConfig::default()));
    let change = LayoutChange {
        current: Arc::clone(&before.layout),
        pending: Arc::clone(&pending),
        step: ChangeStep::Transfer,
        has_transferred: false,
    };
    node.snapshot = testing::fixed_snapshot(Arc::new(View { change: Some(change.into()), ..View::clone(&before) }));
    let response = TestServer::with_node(node, None).get("/admin/cluster/transfers").await.json();
    assert_eq!(response["change"]["from"]["number"], json!(before.layout.id().number));
    assert_eq!(response["change"]["to"]["number"], json!(pending.id().number));
    assert_eq!(
        (&response["change"]["step"], &response["change"]["nodes"]),
        (&json!("transfer"), &json!([])),
        "the member table is empty"
    );
}

#[test]
fn plan_warns_of_a_forgotten_or_mistyped_zone() {
    let warnings = |zone: &str, others, after| {
        let joining = PlannedLoad { zone: Some(zone.into()), after, ..plan().loads.remove(0) };
        let zone = Some(Arc::from("eu/a"));
        let member = PlannedLoad { old_zone: zone.clone(), zone, before: 512, after: others, ..joining.clone() };
        placement_warnings(&Plan { loads: [vec![member; 6], vec![joining]].concat(), ..plan() })
    };
    assert!(warnings("eu/b", 439, 438).is_empty());
    for (zone, expected) in [("", "has no zone"), ("eu-a", "new region \"eu-a\"")] {
        let [cause, share] = warnings(zone, 341, 1024).try_into().unwrap();
        assert!(cause.contains(expected), "{cause}");
        assert!(share.contains("1024 partitions instead of the 439"), "{share}");
    }
}

#[test]
fn plan_warns_of_fewer_than_four_partitions_per_core() {
    let warning = |count| partition_warning(&plan(), &View::standalone("node-a", ShardMap { count, salt: 0 }, 64));
    assert_eq!(warning(16), None);
    assert!(warning(17).unwrap().starts_with("17 cores will share 64 partitions"));
}
