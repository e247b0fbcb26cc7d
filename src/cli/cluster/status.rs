//! `sloop cluster status`: shows all nodes, how much data each holds, whether copies are in sync, and what is wrong.

use argh::FromArgs;
use serde::Deserialize;

use super::hotspots::{self, Hotspots};
use crate::command::{CliError, CommandOutput};
use crate::format::{age, bytes, number, or_unknown, table};
use crate::http::AdminClient;

/// Clock offsets from this many milliseconds on are reported. NTP keeps clocks within a few milliseconds.
const MAX_CLOCK_OFFSET_MS: u64 = 1_000;

/// Certificates that are valid for less than 14 days are reported, as by the alarm `SloopCertificateExpires`.
const CERTIFICATE_WARNING_MS: u64 = 14 * 86_400_000;

/// Show all nodes: state, data and repair. Say what is wrong, and what to do.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "status")]
pub(super) struct Show {
    /// print the JSON of /admin/cluster
    #[argh(switch)]
    json: bool,
}

impl Show {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let status = api.show("/admin/cluster", self.json, Cluster::shown);
        if self.json {
            return status.await;
        }
        let (status, hotspots) = tokio::join!(status, api.get::<Hotspots>(hotspots::PATH));
        let mut output = status?;
        // The status is needed most when nodes are in trouble, so it does not depend on the second report.
        if let Some(skew) = hotspots.ok().and_then(|hotspots| hotspots.skew()) {
            output.line(&skew);
        }
        Ok(output)
    }
}

/// The response of `/admin/cluster`.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Cluster {
    pub(crate) cluster: String,
    pub(crate) layout: Layout,
    pub(crate) change: Option<Change>,
    #[serde(rename = "self")]
    pub(crate) me: String,
    pub(crate) nodes: Vec<Node>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Layout {
    pub(crate) number: u64,
    pub(crate) n: u8,
    pub(crate) r: u8,
    pub(crate) w: u8,
    pub(crate) copies: u8,
    pub(crate) partitions: u16,
}

/// A layout change in progress.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Change {
    pub(crate) to: Stamp,
    pub(crate) step: String,
}

/// The id of a layout.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Stamp {
    pub(crate) number: u64,
}

/// A node. Fields are `None` if the node does not respond.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) http: String,
    pub(crate) state: String,
    pub(crate) liveness: String,
    pub(crate) ready: Option<bool>,
    #[serde(default)]
    pub(crate) problems: Vec<Problem>,
    pub(crate) zone: String,
    pub(crate) weight: u32,
    pub(crate) partitions: u32,
    pub(crate) share: f64,
    pub(crate) keys: Option<u64>,
    pub(crate) tombstones: Option<u64>,
    pub(crate) bytes: Option<u64>,
    pub(crate) hints: Option<u64>,
    pub(crate) unowned_partitions: Option<u64>,
    pub(crate) out_of_sync_partitions: Option<u64>,
    pub(crate) out_of_sync_ms: Option<u64>,
    pub(crate) in_sync_age_ms: Option<u64>,
    pub(crate) transfers_left: Option<u64>,
    pub(crate) holds_data: Option<bool>,
    pub(crate) clock_offset_ms: Option<i64>,
    pub(crate) certificate_left_ms: Option<u64>,
}

/// Something that keeps a node from serving, or that impairs it.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Problem {
    message: String,
    advice: String,
    blocking: bool,
}

impl Problem {
    /// Describes the problem of this node, and what to do about it.
    pub(crate) fn describe(&self, node: &str) -> String {
        let state = if self.blocking { "is not ready" } else { "reports" };
        format!("{node} {state}: {}. {}", self.message, self.advice)
    }
}

impl Cluster {
    /// The node with this name.
    pub(crate) fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name == name)
    }

    /// The id of the cluster, its layout, and its copies and quorums.
    pub(crate) fn summary(&self) -> String {
        let Layout { number, n, r, w, partitions, .. } = self.layout;
        format!("cluster {}, layout {number}: N {n}, R {r}, W {w}, {partitions} partitions", self.cluster)
    }

    /// Formats the cluster for people: a line for the cluster, one for each node, and advice.
    pub(super) fn shown(&self) -> CommandOutput {
        let mut output = CommandOutput::default();
        output.line(&self.summary());
        let has_certificates = self.nodes.iter().any(|node| node.certificate_left_ms.is_some());
        let names = ["NAME", "UP", "STATE", "READY", "ZONE", "WEIGHT", "SHARE", "KEYS", "DELETED", "BYTES", "HINTS"];
        let certificate = has_certificates.then_some("CERTIFICATE EXPIRES");
        let names = names.into_iter().chain(["IN SYNC", "OUT OF SYNC SINCE"]).chain(certificate).chain(["ADDRESS"]);
        table(&mut output, &names.collect::<Vec<_>>(), self.nodes.iter().map(|node| node.row(has_certificates)));
        self.advice().iter().for_each(|line| output.line(line));
        output
    }

    /// What is wrong, and what to do about it.
    pub(crate) fn advice(&self) -> Vec<String> {
        let Layout { n, r, w, copies, .. } = self.layout;
        let members = || self.nodes.iter().filter(|node| node.state == "member");
        let (all, up) = (members().count(), members().filter(|node| node.liveness != "down").count());
        // With fewer nodes than N, the quorums are majorities of the nodes.
        let (r, w) = if copies < n { (copies / 2 + 1, copies / 2 + 1) } else { (r, w) };
        let is_short = up < usize::from(r.max(w));
        let mut advice = vec![];
        if is_short {
            advice.push(format!(
                "Only {up} of {all} members {}. A read needs {r} and a write {w}, so requests fail until more \
                 members are up.",
                if up == 1 { "is up" } else { "are up" }
            ));
        }
        for node in &self.nodes {
            let Node { name, address, http, .. } = node;
            match &*node.liveness {
                "down" if node.state == "leaving" => advice.push(format!(
                    "{name} is down, and has not handed over all its data. Start it again on its data (it was at \
                     {address}). If the data is lost, run `sloop cluster remove {name}`."
                )),
                "down" => {
                    let meanwhile = match &*node.state {
                        "member" if is_short => "",
                        "member" => " The other nodes serve its keys and keep hints for it.",
                        _ => " It owns no data.",
                    };
                    advice.push(format!(
                        "{name} is down.{meanwhile} Start it again on its data (it was at {address}), or replace it: \
                         `sloop cluster replace {name}`."
                    ));
                }
                "suspect" => advice.push(format!("{name} does not respond. It will be up or down within seconds.")),
                _ if node.keys.is_none() && node.problems.is_empty() => advice.push(format!(
                    "{name} did not send its numbers. It may have just stopped; or {} cannot reach http://{http}, or \
                     has another token.",
                    self.me
                )),
                _ => {}
            }
            advice.extend(node.problems.iter().map(|problem| problem.describe(name)));
            if node.state == "staged" {
                advice.push(self.staged(node));
            }
        }
        advice.extend(self.wrong_clocks());
        advice.extend(self.nodes.iter().filter_map(Node::expiring_certificate));
        if let Some(change) = &self.change {
            advice.push(format!(
                "A change to layout {} is in progress ({}): `sloop cluster transfers` shows it.",
                change.to.number, change.step
            ));
        }
        let is_growing = self.change.is_some() || self.nodes.iter().any(|node| node.state == "staged");
        if copies < n && !is_growing {
            let (missing, seed) = (n - copies, self.node(&self.me).map_or("ADDR", |me| &me.address));
            advice.push(format!("Each key has {copies} of {n} copies. Add {missing} more: sloop serve --join {seed}"));
        }
        advice
    }

    /// Clocks that differ from the median of all nodes.
    fn wrong_clocks(&self) -> impl Iterator<Item = String> {
        let mut offsets: Vec<i64> = self.nodes.iter().filter_map(|node| node.clock_offset_ms).collect();
        offsets.sort_unstable();
        let middle = offsets.get(offsets.len().saturating_sub(1) / 2).copied().unwrap_or(0);
        self.nodes.iter().filter_map(move |node| {
            let offset = node.clock_offset_ms?.saturating_sub(middle);
            let (time, direction) = (age(offset.unsigned_abs()), if offset < 0 { "behind" } else { "ahead of" });
            (MAX_CLOCK_OFFSET_MS <= offset.unsigned_abs()).then(|| {
                format!(
                    "The clock of {} is {time} {direction} the others. Fix its NTP. Until then, the node goes by the \
                     median of all clocks.",
                    node.name
                )
            })
        })
    }

    /// Why a node that has joined is not in the layout.
    pub(crate) fn staged(&self, node: &Node) -> String {
        let name = &node.name;
        let absent = self.nodes.iter().find(|other| other.state == "member" && other.liveness == "down");
        match absent {
            _ if self.change.is_some() => {
                format!("{name} has joined, and gets its data after the layout change in progress.")
            }
            // A member is known to hold data.
            _ if self.nodes.iter().any(|node| node.holds_data == Some(true)) => format!(
                "{name} has joined, but has no data yet. See `sloop cluster plan`, and start the transfer with \
                 `sloop cluster commit`."
            ),
            Some(absent) => {
                format!("{name} has joined, and waits for {}: all members must be up for a layout change.", absent.name)
            }
            None => format!("{name} has joined, and gets its data within seconds."),
        }
    }
}

impl Node {
    fn row(&self, has_certificates: bool) -> Vec<String> {
        let ago = |millis: Option<u64>, none: &str| match (self.keys, millis) {
            (None, _) => "?".to_owned(),
            (_, None) => none.to_owned(),
            (_, Some(millis)) => format!("{} ago", age(millis)),
        };
        let mut row = vec![
            self.name.clone(),
            self.liveness.clone(),
            self.state.clone(),
            self.ready.map_or("?", |ready| if ready { "yes" } else { "no" }).to_owned(),
            if self.zone.is_empty() { "-".to_owned() } else { self.zone.clone() },
            self.weight.to_string(),
            format!("{:.1} %", 100.0 * self.share),
            number(self.keys),
            number(self.tombstones),
            or_unknown(self.bytes, bytes),
            number(self.hints),
            ago(self.in_sync_age_ms, "not yet"),
            ago(self.out_of_sync_ms, "-"),
        ];
        if has_certificates {
            row.push(match self.certificate_left_ms {
                None if self.keys.is_none() => "?".to_owned(),
                None => "-".to_owned(),
                Some(0) => "expired".to_owned(),
                Some(left) => format!("in {}", age(left)),
            });
        }
        row.push(self.address.clone());
        row
    }

    /// Says that the certificate expires soon, or has expired.
    fn expiring_certificate(&self) -> Option<String> {
        let (name, left) = (&self.name, self.certificate_left_ms.filter(|left| *left < CERTIFICATE_WARNING_MS)?);
        let state = match left {
            0 => "has expired: clients and nodes refuse it".to_owned(),
            _ => format!("expires in {}. Then clients and nodes refuse it", age(left)),
        };
        Some(format!(
            "The certificate of {name} {state}. Renew it (`sloop tls init`), or its CA if the node's log names that."
        ))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    fn node(name: &str, state: &str, liveness: &str) -> Json {
        json!({"name": name, "address": "10.0.0.1:7600", "http": "10.0.0.1:7601", "state": state, "liveness": liveness,
               "zone": "", "weight": 1, "partitions": 512, "share": 0.5, "cores": 1, "keys": 12, "bytes": 3_145_728,
               "tombstones": 2, "hints": 0, "inSyncAgeMs": 4_321, "startCount": 1, "holdsData": false,
               "ready": true})
    }

    fn cluster(nodes: &[Json]) -> Cluster {
        let layout = json!({"number": 3, "hash": "0", "n": 3, "r": 2, "w": 2, "copies": 3, "partitions": 1024});
        serde_json::from_value(json!({"cluster": "c1", "layout": layout, "self": "n1", "nodes": nodes})).unwrap()
    }

    #[test]
    fn status_shows_a_line_for_the_cluster_and_for_each_node() {
        let text = cluster(&[node("n1", "member", "up"), node("node-2", "member", "up")]).shown().0;
        assert_eq!(
            String::from_utf8(text).unwrap(),
            "cluster c1, layout 3: N 3, R 2, W 2, 1024 partitions\n\
             NAME    UP  STATE   READY  ZONE  WEIGHT  SHARE   KEYS  DELETED  BYTES    HINTS  IN SYNC    \
             OUT OF SYNC SINCE  ADDRESS\n\
             n1      up  member  yes    -     1       50.0 %  12    2        3.0 MiB  0      4.3 s ago  \
             -                  10.0.0.1:7600\n\
             node-2  up  member  yes    -     1       50.0 %  12    2        3.0 MiB  0      4.3 s ago  \
             -                  10.0.0.1:7600\n"
        );
    }

    #[test]
    fn the_end_of_a_certificate_is_shown_and_reported_two_weeks_before() {
        let with = |name: &str, left: Option<u64>| {
            let mut node = node(name, "member", "up");
            node["certificateLeftMs"] = json!(left.map(|days| days * 86_400_000));
            node
        };
        let text = |nodes: &[Json]| String::from_utf8(cluster(nodes).shown().0).unwrap();
        assert!(!text(&[with("n1", None)]).contains("CERTIFICATE"), "no node has one");
        let well = text(&[with("n1", Some(14)), with("n2", None)]);
        let lines: Vec<&str> = well.lines().collect();
        assert!(lines.len() == 4 && lines[1].ends_with("CERTIFICATE EXPIRES  ADDRESS"), "{well}");
        assert!(lines[2].ends_with("in 14.0 d            10.0.0.1:7600"), "{well}");
        assert!(lines[3].ends_with("-                    10.0.0.1:7600"), "{well}");

        let late = cluster(&[with("n1", Some(13)), with("n2", Some(0)), with("n3", Some(300))]).advice();
        assert_eq!(late.len(), 2, "{late:?}");
        assert!(late[0].starts_with("The certificate of n1 expires in 13.0 d. ") && late[0].contains("Renew it"));
        assert!(late[1].starts_with("The certificate of n2 has expired: clients and nodes refuse it. Renew it"));
    }

    #[test]
    fn problems_are_reported_with_advice() {
        let advice = |nodes: &[Json]| cluster(nodes).advice();
        let well = node("n1", "member", "up");

        let down = advice(&[well.clone(), node("n2", "member", "down"), node("n3", "member", "up")]);
        assert!(down.len() == 1 && down[0].starts_with("n2 is down. ") && down[0].contains("Start it"), "{down:?}");
        let short = advice(&[well.clone(), node("n2", "member", "down"), node("n3", "member", "down")]);
        assert!(short[0].starts_with("Only 1 of 3 members is up. A read needs 2"), "{short:?}");
        assert!(short[1].starts_with("n2 is down. Start it again"), "nobody serves its keys: {short:?}");
        let idle = advice(&[well.clone(), node("n2", "member", "up"), node("n3", "staged", "down")]);
        assert!(idle[0].starts_with("n3 is down. It owns no data. Start it"), "{idle:?}");
        let leaving = advice(&[well.clone(), node("n2", "leaving", "down"), node("n3", "member", "up")]);
        assert!(leaving[0].starts_with("n2 is down, and has not handed over"), "{leaving:?}");
        let suspect = advice(&[well.clone(), node("n2", "member", "suspect")]);
        assert_eq!(suspect.len(), 1, "it may be up: {suspect:?}");
        assert!(suspect[0].starts_with("n2 does not respond"), "{suspect:?}");
        let mut mute = node("n2", "member", "up");
        mute["keys"] = Json::Null;
        let mute = advice(&[well.clone(), mute]);
        assert!(mute[0].contains("n1 cannot reach http://10.0.0.1:7601"), "{mute:?}");

        let mut full = node("n2", "member", "up");
        full["problems"] = json!([{"name": "disk_full", "message": "it is full", "advice": "Act.", "blocking": true}]);
        assert_eq!(advice(&[well.clone(), full]), ["n2 is not ready: it is full. Act."]);

        let fresh = advice(&[well.clone(), node("n2", "staged", "up")]);
        assert!(fresh.iter().any(|line| line.contains("within seconds")), "{fresh:?}");
        let held_up = advice(&[well.clone(), node("n2", "staged", "up"), node("n3", "member", "down")]);
        assert!(held_up.iter().any(|line| line.contains("waits for n3")), "{held_up:?}");
        let mut holder = well;
        holder["holdsData"] = json!(true);
        let waits = advice(&[holder, node("n2", "staged", "up")]);
        assert!(waits.iter().any(|line| line.contains("has no data yet")), "{waits:?}");

        let mut changing = cluster(&["n1", "n2"].map(|name| node(name, "member", "up")));
        changing.nodes.extend(cluster(&[node("n3", "staged", "up")]).nodes);
        changing.change = Some(Change { to: Stamp { number: 4 }, step: "transfer".to_owned() });
        let changing = changing.advice();
        assert!(changing[0].contains("after the layout change in progress"), "{changing:?}");
        assert!(changing[1].contains("layout 4 is in progress (transfer): `sloop cluster transfers`"), "{changing:?}");

        let mut clocks = cluster(&["n1", "n2", "n3"].map(|name| node(name, "member", "up")));
        let offsets = |clocks: &mut Cluster, offsets: [i64; 3]| {
            clocks.nodes.iter_mut().zip(offsets).for_each(|(node, offset)| node.clock_offset_ms = Some(offset));
            clocks.advice()
        };
        assert_eq!(offsets(&mut clocks, [0, 900, -30]), Vec::<String>::new());
        let wrong = offsets(&mut clocks, [0, 30, 7_200_000]);
        assert!(wrong.len() == 1 && wrong[0].starts_with("The clock of n3 is 1.9 h ahead of the others"), "{wrong:?}");
        let own = offsets(&mut clocks, [0, 9_000, 9_010]);
        assert!(own.len() == 1 && own[0].starts_with("The clock of n1 is 9.0 s behind the others"), "{own:?}");

        let mut few = cluster(&[node("n1", "member", "up")]);
        few.layout.copies = 1;
        assert!(few.advice()[0].contains("Add 2 more: sloop serve --join 10.0.0.1:7600"), "{:?}", few.advice());
        let mut growing = cluster(&[node("n1", "member", "up"), node("n2", "staged", "up")]);
        growing.layout.copies = 1;
        assert!(!growing.advice().iter().any(|advice| advice.contains("Add ")), "{:?}", growing.advice());
    }
}
