//! `sloop cluster status`: shows each node's state and data, and any problems with the recommended action.

use argh::FromArgs;
use sloop_admin_api::cluster::{ClusterStatus, LayoutSummary, MemberStatus};
use sloop_admin_api::health::PartitionHealth;

use super::hotspots::{self, skew_warning};
use crate::command::{CliError, CommandOutput};
use crate::format::{age, bytes, format_or_unknown, number, table};
use crate::http::AdminClient;

/// Show the state, data size and repair status of every node. Recommends an action for each problem.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "status", help_triggers("-h", "--help"))]
pub(super) struct Show {
    /// print the JSON response from /admin/cluster
    #[argh(switch)]
    json: bool,
}

impl Show {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let status = api.show("/admin/cluster", self.json, render);
        if self.json {
            return status.await;
        }
        let (status, hotspots) = tokio::join!(status, api.get(hotspots::PATH));
        let mut output = status?;
        // The status matters most when nodes are in trouble, so a failure to get the hotspots is ignored.
        if let Some(skew) = hotspots.ok().and_then(|hotspots| skew_warning(&hotspots)) {
            output.line(&skew);
        }
        Ok(output)
    }
}

/// Formats the cluster: a summary line, a table of nodes, and its health.
fn render(cluster: &ClusterStatus) -> CommandOutput {
    let mut output = CommandOutput::default();
    output.line(&summary(cluster));
    let has_certificates = cluster.nodes.iter().any(|node| node.stats.certificate_left_ms.is_some());
    let mut columns = vec!["NAME", "UP", "STATE", "READY", "ZONE", "WEIGHT", "SHARE", "KEYS", "DELETED", "BYTES"];
    columns.extend(["FREE", "HINTS", "IN SYNC", "OUT OF SYNC SINCE", "VERSION"]);
    if has_certificates {
        columns.push("CERTIFICATE EXPIRES");
    }
    let has_distant_nodes = cluster.nodes.iter().any(|node| node.rtt_ms > Some(0));
    if has_distant_nodes {
        columns.push("RTT");
    }
    columns.push("ADDRESS");
    table(&mut output, &columns, cluster.nodes.iter().map(|node| row(node, has_certificates, has_distant_nodes)));
    let PartitionHealth { under_replicated, no_quorum, lost, .. } = cluster.health.partitions;
    output.line(&format!(
        "partitions: {under_replicated} under-replicated, {} without a quorum, {lost} lost",
        no_quorum.any
    ));
    for finding in &cluster.health.findings {
        output.line(&format!("{}: {finding}", finding.severity));
    }
    output
}

/// Summarizes the cluster's ID, layout, replication factor and quorums in one line.
pub(crate) fn summary(cluster: &ClusterStatus) -> String {
    let LayoutSummary { id, n, r, w, partitions, .. } = &cluster.layout;
    format!("cluster {}, layout {}: N {n}, R {r}, W {w}, {partitions} partitions", cluster.cluster, id.number)
}

fn row(node: &MemberStatus, has_certificates: bool, has_distant_nodes: bool) -> Vec<String> {
    let stats = &node.stats;
    let ago = |millis: Option<u64>, never: &str| match (stats.keys, millis) {
        (None, _) => "?".to_owned(),
        (_, None) => never.to_owned(),
        (_, Some(millis)) => format!("{} ago", age(millis)),
    };
    let mut row = vec![
        node.name.clone(),
        node.liveness.to_string(),
        node.state.to_string(),
        node.ready.map_or("?", |ready| if ready { "yes" } else { "no" }).to_owned(),
        if node.zone.is_empty() { "-".to_owned() } else { node.zone.clone() },
        node.weight.to_string(),
        format!("{:.1} %", 100.0 * node.share),
        number(stats.keys),
        number(stats.tombstones),
        format_or_unknown(stats.bytes, bytes),
        format_or_unknown(stats.writable_bytes, bytes),
        number(stats.hints),
        ago(stats.in_sync_age_ms, "not yet"),
        ago(stats.out_of_sync_ms, "-"),
        node.version.as_deref().unwrap_or("?").to_owned(),
    ];
    if has_certificates {
        row.push(match stats.certificate_left_ms {
            None if stats.keys.is_none() => "?".to_owned(),
            None => "-".to_owned(),
            Some(0) => "expired".to_owned(),
            Some(left) => format!("in {}", age(left)),
        });
    }
    if has_distant_nodes {
        row.push(format_or_unknown(node.rtt_ms, |millis| format!("{millis} ms")));
    }
    row.push(node.address.clone());
    row
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    pub(crate) fn node(name: &str, state: &str, liveness: &str) -> Json {
        json!({"name": name, "address": "10.0.0.1:7600", "http": "10.0.0.1:7601", "state": state, "liveness": liveness,
               "zone": "", "weight": 1, "partitions": 512, "share": 0.5, "cores": 1, "keys": 12, "bytes": 3_145_728,
               "tombstones": 2, "hints": 0, "inSyncAgeMs": 4_321, "startCount": 1, "holdsData": false,
               "writableBytes": 1 << 30, "version": "1.2.3", "ready": true})
    }

    pub(crate) fn cluster(nodes: &[Json]) -> ClusterStatus {
        let layout = json!({"number": 3, "hash": "0", "n": 3, "r": 2, "w": 2, "copies": 3, "partitions": 1024});
        let health = sloop_admin_api::health::ClusterHealth::default();
        let cluster =
            json!({"cluster": "c1", "version": 1, "layout": layout, "self": "n1", "health": health, "nodes": nodes});
        serde_json::from_value(cluster).unwrap()
    }

    #[test]
    fn status_has_one_line_per_node() {
        let text = render(&cluster(&[node("n1", "member", "up"), node("node-2", "member", "up")])).0;
        assert_eq!(
            String::from_utf8(text).unwrap(),
            "cluster c1, layout 3: N 3, R 2, W 2, 1024 partitions\n\
             NAME    UP  STATE   READY  ZONE  WEIGHT  SHARE   KEYS  DELETED  BYTES    FREE     HINTS  IN SYNC    \
             OUT OF SYNC SINCE  VERSION  ADDRESS\n\
             n1      up  member  yes    -     1       50.0 %  12    2        3.0 MiB  1.0 GiB  0      4.3 s ago  \
             -                  1.2.3    10.0.0.1:7600\n\
             node-2  up  member  yes    -     1       50.0 %  12    2        3.0 MiB  1.0 GiB  0      4.3 s ago  \
             -                  1.2.3    10.0.0.1:7600\n\
             partitions: 0 under-replicated, 0 without a quorum, 0 lost\n"
        );
    }

    #[test]
    fn round_trips_are_shown_between_regions() {
        let text = |rtt_ms: u64| {
            let mut nodes = [node("n1", "member", "up"), node("n2", "member", "up")];
            nodes[1]["rttMs"] = json!(rtt_ms);
            String::from_utf8(render(&cluster(&nodes)).0).unwrap()
        };
        assert!(!text(0).contains("RTT"));
        assert!(text(80).contains("RTT    ADDRESS") && text(80).contains("80 ms  10.0.0.1:7600"), "{}", text(80));
    }

    #[test]
    fn certificate_expiry_is_shown_if_a_node_has_one() {
        let with = |name: &str, left: Option<u64>| {
            let mut node = node(name, "member", "up");
            node["certificateLeftMs"] = json!(left.map(|days| days * 86_400_000));
            node
        };
        let text = |nodes: &[Json]| String::from_utf8(render(&cluster(nodes)).0).unwrap();
        assert!(!text(&[with("n1", None)]).contains("CERTIFICATE"), "no node has one");
        let healthy = text(&[with("n1", Some(14)), with("n2", None)]);
        let lines: Vec<&str> = healthy.lines().collect();
        assert!(lines.len() == 5 && lines[1].ends_with("CERTIFICATE EXPIRES  ADDRESS"), "{healthy}");
        assert!(lines[2].ends_with("in 14.0 d            10.0.0.1:7600"), "{healthy}");
        assert!(lines[3].ends_with("-                    10.0.0.1:7600"), "{healthy}");
    }
}
