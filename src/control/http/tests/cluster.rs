//! Tests what the API reports about the cluster and its nodes.

use std::net::SocketAddr;

use sloop_replication::ids::ClusterVersion;
use sloop_replication::ring::{ClusterClock, Layout, LayoutNode, Liveness, Member, ReplicationConfig, View};
use sloop_runtime::metrics::status::NodeStatus;
use sloop_wire::ring::ShardMap;
use sloop_wire::types::{Key, NodeId};

use super::*;

fn member(name: &str, http: SocketAddr, liveness: Liveness) -> Member {
    let node = NodeId::from_name(name);
    let cores = ShardMap { count: 3, salt: 4 };
    let address = ([127, 0, 0, 1], 7_600).into();
    Member {
        node,
        name: name.into(),
        data_dir_id: 1,
        boot_id: 0,
        is_removed: false,
        is_rolled_back: false,
        address,
        http,
        cores,
        liveness,
        rtt: std::time::Duration::ZERO,
        proximity: sloop_replication::ring::Proximity::SameZone,
        slowness: None,
        is_demoted: false,
    }
}

/// Builds the cluster view that "node-a" has. The layout contains all members except the last.
fn view(mut members: Vec<Member>) -> Arc<View> {
    let layout_node = |member: &Member| LayoutNode { id: member.node, data_dir_id: 1, zone: "z".into(), weight: 2 };
    let nodes = members.iter().take(members.len() - 1).map(layout_node).collect();
    let first = Layout::bootstrap(16, ReplicationConfig::default(), layout_node(&members[0]));
    let layout = Arc::new(first.next(nodes, ReplicationConfig::default()));
    members.sort_unstable_by_key(|member| member.node);
    Arc::new(View {
        version: ClusterVersion::PREVIOUS,
        me: NodeId::from_name("node-a"),
        epoch: 1,
        layout,
        change: None,
        members,
        clock: ClusterClock::default(),
        cleaned_up: None,
        outgrown: [].into(),
        cluster: testing::CLUSTER,
        records: Arc::default(),
    })
}

fn node_with(view: Arc<View>, token: Option<&'static str>) -> NodeContext {
    NodeContext { snapshot: testing::fixed_snapshot(view), ..testing::node(token).0 }
}

#[tokio::test]
async fn single_node_reports_a_cluster_of_one() {
    let server = TestServer::start(None).await;
    let cluster = server.get("/admin/cluster").await.json();
    assert_eq!(cluster["cluster"], json!(testing::CLUSTER.to_string()));
    assert_eq!((&cluster["self"], &cluster["layout"]["number"]), (&json!("node-a"), &json!(1)));
    assert_eq!((&cluster["layout"]["n"], &cluster["layout"]["copies"]), (&json!(3), &json!(1)));
    let nodes = cluster["nodes"].as_array().unwrap();
    assert_eq!(nodes.len(), 1);
    let node = &nodes[0];
    assert_eq!((&node["name"], &node["state"], &node["liveness"]), (&json!("node-a"), &json!("member"), &json!("up")));
    assert_eq!((&node["partitions"], &node["share"]), (&json!(16), &json!(1.0)));
    assert_eq!((&node["keys"], &node["bytes"], &node["hints"]), (&json!(5), &json!(600), &json!(7)));
}

#[tokio::test]
async fn node_without_a_view_returns_503() {
    let node = NodeContext { snapshot: tokio::sync::watch::channel(Default::default()).1, ..testing::node(None).0 };
    let server = TestServer::with_node(node, None);
    for path in ["/admin/cluster", "/admin/ring/k"] {
        let response = server.get(path).await;
        response.assert_error(StatusCode::SERVICE_UNAVAILABLE, "starting");
    }
}

#[tokio::test]
async fn only_responding_nodes_have_statistics() {
    let node_b = NodeContext {
        name: "node-b".into(),
        status: Arc::new(|| NodeStatus { keys: 1, bytes: 2, hints: 3, ..NodeStatus::default() }),
        ..testing::node(Some("secret")).0
    };
    let other = TestServer::with_node(node_b, Some("secret"));
    let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let unresponsive = unresponsive.local_addr().unwrap();
    let nowhere = SocketAddr::from(([127, 0, 0, 1], 1));
    let view = view(vec![
        member("node-a", nowhere, Liveness::Up),
        member("node-b", other.address, Liveness::Up),
        // A different node responds at that address.
        member("node-c", other.address, Liveness::Suspect),
        member("node-d", unresponsive, Liveness::Up),
        member("node-e", other.address, Liveness::Down),
        member("node-f", nowhere, Liveness::Up),
    ]);
    let server = TestServer::with_node(node_with(view, Some("secret")), Some("secret"));

    let cluster = server.get("/admin/cluster").await.json();

    let nodes = cluster["nodes"].as_array().unwrap();
    let stats = |name: &str| {
        let node = nodes.iter().find(|node| node["name"] == name).unwrap();
        (node["keys"].as_u64(), node["bytes"].as_u64(), node["hints"].as_u64())
    };
    assert_eq!(stats("node-a"), (Some(5), Some(600), Some(7)));
    assert_eq!(stats("node-b"), (Some(1), Some(2), Some(3)));
    for unresponsive in ["node-c", "node-d", "node-e", "node-f"] {
        assert_eq!(stats(unresponsive), (None, None, None), "{unresponsive}");
    }
    let names: Vec<_> = nodes.iter().map(|node| node["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["node-a", "node-b", "node-c", "node-d", "node-e", "node-f"]);
    let staged: Vec<_> = nodes.iter().filter(|node| node["state"] == "staged").map(|node| &node["name"]).collect();
    assert_eq!(staged, ["node-f"], "members outside the layout are staged");
    let shares: f64 = nodes.iter().map(|node| node["share"].as_f64().unwrap()).sum();
    assert!((shares - 1.0).abs() < 1e-9, "{shares}");
    assert_eq!((&nodes[0]["zone"], &nodes[0]["weight"], &nodes[0]["cores"]), (&json!("z"), &json!(2), &json!(3)));
    assert_eq!(nodes[4]["liveness"], "down");
}

#[tokio::test]
async fn ring_locates_the_replicas_of_a_key() {
    let nowhere = SocketAddr::from(([127, 0, 0, 1], 1));
    let names = ["node-a", "node-b", "node-c", "node-d", "node-e"];
    let view = view(names.map(|name| member(name, nowhere, Liveness::Up)).to_vec());
    let server = TestServer::with_node(node_with(Arc::clone(&view), None), None);
    let key = Key::new("cart/17").unwrap();
    let partition = server.node.ring.partition(&key);

    let response = server.get("/admin/ring/cart/17").await.json();

    assert_eq!((&response["key"], &response["partition"]), (&json!("cart/17"), &json!(partition.0)));
    let names = |field: &str| -> Vec<String> {
        let locations = response[field].as_array().unwrap();
        locations.iter().map(|location| location["name"].as_str().unwrap().to_owned()).collect()
    };
    let named = |node| view.member(node).unwrap().name.to_string();
    assert_eq!(names("replicas"), view.layout.replicas(partition).map(named).collect::<Vec<_>>());
    assert_eq!(names("fallbacks"), view.fallbacks(partition).into_iter().map(named).collect::<Vec<_>>());
    assert_eq!((names("replicas").len(), names("fallbacks").len()), (3, 1));
    assert_eq!(response["replicas"][0]["core"], json!(ShardMap { count: 3, salt: 4 }.core_of(partition).0));

    for same in ["/admin/ring/cart%2F17", "/admin/ring/?hex=636172742f3137"] {
        assert_eq!(server.get(same).await.json(), response, "{same}");
    }
    for (path, reason) in [
        ("/admin/ring/", "key"),
        ("/admin/ring/?hex=6", "not hexadecimal"),
        ("/admin/ring/?hex=", "key"),
        ("/admin/ring/a?hex=61", "use only one"),
        ("/admin/ring/a?deep=1", "this path accepts hex"),
    ] {
        let response = server.get(path).await;
        response.assert_error(StatusCode::BAD_REQUEST, reason);
    }
    assert_eq!(server.get("/admin/cluster?a=b").await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn broken_links_affect_readiness_only_without_quorum() {
    use sloop_runtime::metrics::heartbeat::LinkState::{Connecting, Disconnected, Stalled, Working};
    let nowhere = SocketAddr::from(([127, 0, 0, 1], 1));
    let members = ["node-a", "node-b", "node-c", "staged"].map(|name| member(name, nowhere, Liveness::Up));
    let server = TestServer::with_node(node_with(view(members.to_vec()), None), None);
    let cases = [
        ([Working, Working], json!([true, null, null]), vec![]),
        ([Working, Stalled], json!([true, null, false]), vec!["link_stalled"]),
        ([Connecting, Connecting], json!([false, null, null]), vec!["link_connecting", "link_connecting", "no_quorum"]),
        ([Disconnected, Stalled], json!([false, null, null]), vec!["link_disconnected", "link_stalled", "no_quorum"]),
    ];
    for (states, ready, problems) in cases {
        let mut links = [(members[1].node, states[0]), (members[2].node, states[1])];
        links.sort_unstable();
        for core in [CoreId(0), CoreId(1)] {
            server.node.heartbeats.record_heartbeat(core);
            server.node.heartbeats.set_links(core, links.into_iter());
        }
        let is_ready = server.get("/health/ready").await.status == StatusCode::OK;
        let cluster = server.get("/admin/cluster").await.json();
        let nodes = &cluster["nodes"];
        assert_eq!(json!([nodes[0]["ready"], nodes[1]["ready"], nodes[2]["ready"]]), ready, "{states:?}");
        assert_eq!(ready[0], is_ready, "{states:?}");
        let reported = cluster["health"]["findings"].as_array().unwrap();
        let reported = reported.iter().filter(|finding| finding["node"] == "node-a");
        let mut names: Vec<&str> = reported.map(|problem| problem["name"].as_str().unwrap()).collect();
        names.sort_unstable();
        assert_eq!(names, problems);
    }
}

#[tokio::test]
async fn majority_stays_ready_if_it_can_only_read() {
    use sloop_runtime::metrics::heartbeat::LinkState::{Disconnected, Working};
    let nowhere = SocketAddr::from(([127, 0, 0, 1], 1));
    let members = ["node-a", "node-b", "node-c", "staged"].map(|name| member(name, nowhere, Liveness::Up));
    let mut view = Arc::unwrap_or_clone(view(members.to_vec()));
    view.layout = Arc::new(view.layout.next(view.layout.nodes().to_vec(), ReplicationConfig { n: 3, r: 1, w: 3 }));
    let server = TestServer::with_node(node_with(Arc::new(view), None), None);
    for (state, status) in [(Working, StatusCode::OK), (Disconnected, StatusCode::SERVICE_UNAVAILABLE)] {
        for core in [CoreId(0), CoreId(1)] {
            server.node.heartbeats.record_heartbeat(core);
            server.node.heartbeats.set_links(core, [(members[1].node, state)].into_iter());
        }
        assert_eq!(server.get("/health/ready").await.status, status);
    }
}
