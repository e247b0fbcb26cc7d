//! Collects metrics of the nodes, for the plots that show them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use sloop_cluster::Result;
use sloop_loadgen::now;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::MetricSample;
use super::case::Run;

/// How often metrics are collected.
const PERIOD: Duration = Duration::from_millis(250);

/// Longest time for a response. A paused node does not respond.
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(200);

impl Run<'_, '_> {
    /// Collects the metrics that the job plots, from all running nodes, until the end of the run.
    pub(super) async fn collect_metrics(&self, samples: &mut Vec<MetricSample>) -> Result<()> {
        let trial = &self.nodes.trial;
        let names: BTreeSet<&String> =
            self.job.plots.iter().filter_map(|plot| plot.get_ref().metric.as_ref()).collect();
        while !names.is_empty() && !trial.is_over() {
            let begun = now();
            for (node, http) in trial.running() {
                let Ok(Some(text)) = timeout(RESPONSE_TIME_MAX, metrics(http)).await else { continue };
                let at = now().saturating_duration_since(self.zero).as_secs_f64();
                let sample = |metric: &&String| {
                    let value = sum(&text, metric);
                    MetricSample { at, node: node.clone(), metric: (*metric).clone(), value }
                };
                samples.extend(names.iter().map(sample));
            }
            sleep(PERIOD.saturating_sub(begun.elapsed())).await;
        }
        Ok(())
    }
}

/// Fetches all metrics of a node; `None` after an error.
async fn metrics(http: SocketAddr) -> Option<String> {
    let mut stream = TcpStream::connect(http).await.ok()?;
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {http}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut reply = vec![];
    stream.read_to_end(&mut reply).await.ok()?;
    Some(String::from_utf8_lossy(&reply).into_owned())
}

/// The sum of a metric over all labels.
fn sum(text: &str, name: &str) -> f64 {
    let is_it = |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']));
    let value = |line: &str| line.rsplit(' ').next().and_then(|number| number.trim().parse::<f64>().ok());
    text.lines().filter(is_it).filter_map(value).filter(|value| value.is_finite()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_summed_over_its_labels() {
        let text = "# HELP a b\na{core=\"0\"} 1.5\na{core=\"1\"} 2\nab 7\na_total 9\na 0.5\na{core=\"2\"} NaN\n";
        assert_eq!((sum(text, "a"), sum(text, "ab"), sum(text, "c")), (4.0, 7.0, 0.0));
    }
}
