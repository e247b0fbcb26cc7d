//! `sloop cluster status`: shows each node's state and data, and any problems with the recommended action.

use argh::FromArgs;
use sloop_admin::cluster::{ClusterStatus, LayoutSummary, Liveness, MemberState, MemberStatus, Problem};
use sloop_wire::quorum::LOCAL_QUORUM;

use super::hotspots::{self, skew_warning};
use crate::command::{CliError, CommandOutput};
use crate::format::{age, bytes, format_or_unknown, number, table};
use crate::http::AdminClient;

/// Minimum clock offset that is reported. NTP keeps clocks within a few milliseconds.
const MAX_CLOCK_OFFSET_MS: u64 = 1_000;

/// Certificates that expire within 14 days are reported, as in the `SloopCertificateExpires` alert.
const CERTIFICATE_WARNING_MS: u64 = 14 * 86_400_000;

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

/// Formats the cluster: a summary line, a table of nodes, and advice.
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
    for line in advice(cluster) {
        output.line(&line);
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

/// Returns one line for each problem of the cluster, with the recommended action.
pub(crate) fn advice(cluster: &ClusterStatus) -> Vec<String> {
    let LayoutSummary { n, r, w, copies, .. } = cluster.layout;
    let members = cluster.nodes_in(MemberState::Member).count();
    let up = cluster.nodes_in(MemberState::Member).filter(|node| node.liveness != Liveness::Down).count();
    let [r, w] = [r, w].map(|quorum| match quorum.0 {
        // This may be a single replica. A node that cannot reach its local quorum reports that as a problem.
        LOCAL_QUORUM => 1,
        // With fewer than N nodes, both quorums are majorities.
        _ if copies < n => copies / 2 + 1,
        replicas => replicas,
    });
    let has_quorum = up >= usize::from(r.max(w));
    let mut advice = vec![];
    if !has_quorum {
        advice.push(format!(
            "Only {up} of {members} members {}. A read needs {r} and a write {w}, so requests fail until more members \
             are up.",
            if up == 1 { "is up" } else { "are up" }
        ));
    }
    for node in &cluster.nodes {
        advice.extend(liveness_warning(cluster, node, has_quorum));
        advice.extend(node.problems.iter().map(|problem| describe_problem(&node.name, problem)));
        if node.state == MemberState::Staged {
            advice.push(explain_staged(cluster, &node.name));
        }
    }
    advice.extend(clock_warnings(cluster));
    advice.extend(cluster.nodes.iter().filter_map(certificate_warning));
    if let Some(change) = &cluster.change {
        advice.push(format!(
            "A change to layout {} is in progress ({}): `sloop cluster transfers` shows it.",
            change.to.number, change.step
        ));
    } else if copies < n && cluster.nodes_in(MemberState::Staged).next().is_none() {
        let missing = n - copies;
        let seed = cluster.node(&cluster.local_node).map_or("ADDR", |node| &node.address);
        advice.push(format!("Each key has {copies} of {n} replicas. Add {missing} more: sloop serve --join {seed}"));
    }
    advice
}

/// Warns about a node that is down, suspect, or did not report its statistics.
fn liveness_warning(cluster: &ClusterStatus, node: &MemberStatus, has_quorum: bool) -> Option<String> {
    let MemberStatus { name, address, http, .. } = node;
    match node.liveness {
        Liveness::Down if node.state == MemberState::Leaving => Some(format!(
            "{name} is down, and has not handed over all its data. Start it again on its data (it was at {address}). \
             If the data is lost, run `sloop cluster remove {name}`."
        )),
        Liveness::Down => {
            let meanwhile = match node.state {
                MemberState::Member if has_quorum => " The other nodes serve its keys and keep hints for it.",
                MemberState::Member => "",
                _ => " It stores no data.",
            };
            Some(format!(
                "{name} is down.{meanwhile} Start it again on its data (it was at {address}), or replace it: \
                 `sloop cluster replace {name}`."
            ))
        }
        Liveness::Suspect => Some(format!("{name} is not responding. It will be marked up or down within seconds.")),
        Liveness::Up if node.stats.keys.is_none() && node.problems.is_empty() => Some(format!(
            "{name} did not report its statistics. It may have just stopped, or {} cannot reach http://{http} or has \
             another token.",
            cluster.local_node
        )),
        Liveness::Up => None,
    }
}

/// Formats a problem that a node has reported, with the recommended action.
pub(crate) fn describe_problem(node: &str, problem: &Problem) -> String {
    let state = if problem.blocking { "is not ready" } else { "reports" };
    format!("{node} {state}: {}. {}", problem.message, problem.advice)
}

/// Explains why a node that has joined is not in the layout yet.
pub(crate) fn explain_staged(cluster: &ClusterStatus, name: &str) -> String {
    if cluster.change.is_some() {
        format!("{name} has joined, and gets its data after the layout change in progress.")
    } else if cluster.nodes.iter().any(|node| node.holds_data == Some(true)) {
        format!(
            "{name} has joined, but has no data yet. See `sloop cluster plan`, and start the transfer with `sloop \
             cluster commit`."
        )
    } else if let Some(down) = cluster.nodes_in(MemberState::Member).find(|node| node.liveness == Liveness::Down) {
        format!("{name} has joined, and waits for {}: all members must be up for a layout change.", down.name)
    } else {
        format!("{name} has joined, and gets its data within seconds.")
    }
}

/// Warns about each node whose clock deviates from the median of all clocks.
fn clock_warnings(cluster: &ClusterStatus) -> Vec<String> {
    let mut offsets: Vec<i64> = cluster.nodes.iter().filter_map(|node| node.clock_offset_ms).collect();
    offsets.sort_unstable();
    let median = offsets.get(offsets.len().saturating_sub(1) / 2).copied().unwrap_or(0);
    let mut warnings = vec![];
    for node in &cluster.nodes {
        let skew = node.clock_offset_ms.map_or(0, |offset| offset.saturating_sub(median));
        if skew.unsigned_abs() >= MAX_CLOCK_OFFSET_MS {
            warnings.push(format!(
                "The clock of {} is {} {} the others. Fix its NTP. Until then, the node uses the median of all clocks.",
                node.name,
                age(skew.unsigned_abs()),
                if skew < 0 { "behind" } else { "ahead of" }
            ));
        }
    }
    warnings
}

/// Warns about a certificate that has expired or expires soon.
fn certificate_warning(node: &MemberStatus) -> Option<String> {
    let name = &node.name;
    let state = match node.stats.certificate_left_ms? {
        0 => "has expired: clients and nodes reject it".to_owned(),
        left @ ..CERTIFICATE_WARNING_MS => format!("expires in {}. Then clients and nodes reject it", age(left)),
        _ => return None,
    };
    Some(format!(
        "The certificate of {name} {state}. Renew it (`sloop tls init`), or its CA if the node's log names that."
    ))
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    pub(crate) fn node(name: &str, state: &str, liveness: &str) -> Json {
        json!({"name": name, "address": "10.0.0.1:7600", "http": "10.0.0.1:7601", "state": state, "liveness": liveness,
               "zone": "", "weight": 1, "partitions": 512, "share": 0.5, "cores": 1, "keys": 12, "bytes": 3_145_728,
               "tombstones": 2, "hints": 0, "inSyncAgeMs": 4_321, "startCount": 1, "holdsData": false,
               "writableBytes": 1 << 30, "version": "1.2.3", "ready": true, "problems": []})
    }

    pub(crate) fn cluster(nodes: &[Json]) -> ClusterStatus {
        let layout = json!({"number": 3, "hash": "0", "n": 3, "r": 2, "w": 2, "copies": 3, "partitions": 1024});
        serde_json::from_value(json!({"cluster": "c1", "layout": layout, "self": "n1", "nodes": nodes})).unwrap()
    }

    /// Returns a change from layout 3 to 4.
    pub(crate) fn change() -> Option<sloop_admin::cluster::LayoutChange> {
        let id = |number: u64| json!({"number": number, "hash": "0"});
        serde_json::from_value(json!({"from": id(3), "to": id(4), "step": "transfer"})).unwrap()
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
             -                  1.2.3    10.0.0.1:7600\n"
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
    fn certificate_expiry_is_reported_two_weeks_ahead() {
        let with = |name: &str, left: Option<u64>| {
            let mut node = node(name, "member", "up");
            node["certificateLeftMs"] = json!(left.map(|days| days * 86_400_000));
            node
        };
        let text = |nodes: &[Json]| String::from_utf8(render(&cluster(nodes)).0).unwrap();
        assert!(!text(&[with("n1", None)]).contains("CERTIFICATE"), "no node has one");
        let healthy = text(&[with("n1", Some(14)), with("n2", None)]);
        let lines: Vec<&str> = healthy.lines().collect();
        assert!(lines.len() == 4 && lines[1].ends_with("CERTIFICATE EXPIRES  ADDRESS"), "{healthy}");
        assert!(lines[2].ends_with("in 14.0 d            10.0.0.1:7600"), "{healthy}");
        assert!(lines[3].ends_with("-                    10.0.0.1:7600"), "{healthy}");

        let expiring = advice(&cluster(&[with("n1", Some(13)), with("n2", Some(0)), with("n3", Some(300))]));
        assert_eq!(expiring.len(), 2, "{expiring:?}");
        assert!(
            expiring[0].starts_with("The certificate of n1 expires in 13.0 d. ") && expiring[0].contains("Renew it")
        );
        assert!(expiring[1].starts_with("The certificate of n2 has expired: clients and nodes reject it. Renew it"));
    }

    #[test]
    fn problems_are_reported_with_advice() {
        let advice = |nodes: &[Json]| super::advice(&cluster(nodes));
        let healthy = node("n1", "member", "up");

        let down = advice(&[healthy.clone(), node("n2", "member", "down"), node("n3", "member", "up")]);
        assert!(down.len() == 1 && down[0].starts_with("n2 is down. ") && down[0].contains("Start it"), "{down:?}");
        let no_quorum = advice(&[healthy.clone(), node("n2", "member", "down"), node("n3", "member", "down")]);
        assert!(no_quorum[0].starts_with("Only 1 of 3 members is up. A read needs 2"), "{no_quorum:?}");
        assert!(no_quorum[1].starts_with("n2 is down. Start it again"), "nobody serves its keys: {no_quorum:?}");
        let idle = advice(&[healthy.clone(), node("n2", "member", "up"), node("n3", "staged", "down")]);
        assert!(idle[0].starts_with("n3 is down. It stores no data. Start it"), "{idle:?}");
        let leaving = advice(&[healthy.clone(), node("n2", "leaving", "down"), node("n3", "member", "up")]);
        assert!(leaving[0].starts_with("n2 is down, and has not handed over"), "{leaving:?}");
        let suspect = advice(&[healthy.clone(), node("n2", "member", "suspect")]);
        assert_eq!(suspect.len(), 1, "it may be up: {suspect:?}");
        assert!(suspect[0].starts_with("n2 is not responding"), "{suspect:?}");
        let mut no_stats = node("n2", "member", "up");
        no_stats["keys"] = Json::Null;
        let no_stats = advice(&[healthy.clone(), no_stats]);
        assert!(no_stats[0].contains("n1 cannot reach http://10.0.0.1:7601"), "{no_stats:?}");

        let mut full = node("n2", "member", "up");
        full["problems"] = json!([{"name": "disk_full", "message": "it is full", "advice": "Act.", "blocking": true}]);
        assert_eq!(advice(&[healthy.clone(), full]), ["n2 is not ready: it is full. Act."]);

        let fresh = advice(&[healthy.clone(), node("n2", "staged", "up")]);
        assert!(fresh.iter().any(|line| line.contains("within seconds")), "{fresh:?}");
        let blocked = advice(&[healthy.clone(), node("n2", "staged", "up"), node("n3", "member", "down")]);
        assert!(blocked.iter().any(|line| line.contains("waits for n3")), "{blocked:?}");
        let mut with_data = healthy;
        with_data["holdsData"] = json!(true);
        let waits = advice(&[with_data, node("n2", "staged", "up")]);
        assert!(waits.iter().any(|line| line.contains("has no data yet")), "{waits:?}");

        let mut changing = cluster(&["n1", "n2"].map(|name| node(name, "member", "up")));
        changing.nodes.extend(cluster(&[node("n3", "staged", "up")]).nodes);
        changing.change = change();
        let changing = super::advice(&changing);
        assert!(changing[0].contains("after the layout change in progress"), "{changing:?}");
        assert!(changing[1].contains("layout 4 is in progress (transfer): `sloop cluster transfers`"), "{changing:?}");

        let mut clocks = cluster(&["n1", "n2", "n3"].map(|name| node(name, "member", "up")));
        let offsets = |clocks: &mut ClusterStatus, offsets: [i64; 3]| {
            for (node, offset) in clocks.nodes.iter_mut().zip(offsets) {
                node.clock_offset_ms = Some(offset);
            }
            super::advice(clocks)
        };
        assert_eq!(offsets(&mut clocks, [0, 900, -30]), Vec::<String>::new());
        let skewed = offsets(&mut clocks, [0, 30, 7_200_000]);
        assert!(
            skewed.len() == 1 && skewed[0].starts_with("The clock of n3 is 1.9 h ahead of the others"),
            "{skewed:?}"
        );
        let local_skewed = offsets(&mut clocks, [0, 9_000, 9_010]);
        assert!(
            local_skewed.len() == 1 && local_skewed[0].starts_with("The clock of n1 is 9.0 s behind the others"),
            "{local_skewed:?}"
        );

        let mut under_replicated = cluster(&[node("n1", "member", "up")]);
        under_replicated.layout.copies = 1;
        let under_replicated = super::advice(&under_replicated);
        assert!(under_replicated[0].contains("Add 2 more: sloop serve --join 10.0.0.1:7600"), "{under_replicated:?}");
        let mut growing = cluster(&[node("n1", "member", "up"), node("n2", "staged", "up")]);
        growing.layout.copies = 1;
        let growing = super::advice(&growing);
        assert!(!growing.iter().any(|advice| advice.contains("Add ")), "{growing:?}");
    }
}
