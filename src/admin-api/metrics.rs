//! Reads the Prometheus text format that nodes serve at `/metrics`.

/// One scrape of a node's metrics.
#[derive(Clone, Debug)]
pub struct Metrics(String);

impl Metrics {
    /// Wraps a response body. Lines that are not samples are ignored.
    pub fn new(text: String) -> Metrics {
        Metrics(text)
    }

    /// Returns the sum of all series of a metric, or `None` if it has no finite sample.
    pub fn get(&self, name: &str) -> Option<f64> {
        self.values(name, "").reduce(|sum, value| sum + value)
    }

    /// Returns the sum of all series of a metric, or 0 if there are none.
    pub fn sum(&self, name: &str) -> f64 {
        self.get(name).unwrap_or(0.0)
    }

    /// Returns the sum of the series whose labels contain `filter`, such as `outcome="ok"`.
    pub fn sum_where(&self, name: &str, filter: &str) -> f64 {
        self.values(name, filter).sum()
    }

    /// Returns the finite values of the series whose labels contain `filter`.
    pub fn values(&self, name: &str, filter: &str) -> impl Iterator<Item = f64> {
        self.0.lines().filter_map(move |line| {
            let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
            let is_same_metric = labels.is_empty() || labels.starts_with('{');
            let value: f64 = value.parse().ok()?;
            (is_same_metric && labels.contains(filter) && value.is_finite()).then_some(value)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_is_summed_over_its_labels() {
        let text = "# HELP a b\na{core=\"0\"} 1.5\na{core=\"1\"} 2\nab 7\na_total 9\na 0.5\na{core=\"2\"} NaN\n";
        let metrics = Metrics::new(text.to_owned());
        assert_eq!(["a", "ab", "c"].map(|name| metrics.get(name)), [Some(4.0), Some(7.0), None]);
        assert_eq!(metrics.sum_where("a", "core=\"1\""), 2.0);
    }
}
