//! The metrics of an embedded node, in the registry of its host.
//!
//! They are read from the page `/metrics`, because some of them exist only as its text.

use super::thread::Shared;
use prometheus::core::{Collector, Desc};
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric};
use prometheus::proto::{MetricFamily, MetricType};
use std::collections::HashMap;
use std::sync::Arc;

const NODE_LABEL: &str = "node";

/// Collects the metrics of one node, each with the label `node`. After the node's end it has none.
#[derive(Clone)]
pub(super) struct NodeMetrics {
    shared: Arc<Shared>,
    address: String,
    desc: Desc,
}

impl NodeMetrics {
    pub(super) fn new(shared: Arc<Shared>, address: String) -> prometheus::Result<NodeMetrics> {
        let labels = HashMap::from([(NODE_LABEL.to_owned(), address.clone())]);
        let help = "The metrics of an embedded node.".to_owned();
        let desc = Desc::new("flotilla_node".to_owned(), help, Vec::new(), labels)?;
        Ok(NodeMetrics { shared, address, desc })
    }
}

impl Collector for NodeMetrics {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.desc]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        families(&self.shared.metrics_text().unwrap_or_default(), &self.address)
    }
}

type Labels = Vec<(String, String)>;

/// The families of `page`, without those of the process, which are the host's.
fn families(page: &str, node: &str) -> Vec<MetricFamily> {
    let blocks = page.trim_start_matches("# HELP ").split("\n# HELP ");
    let blocks = blocks.filter(|block| block.starts_with("flotilla_"));
    blocks.filter_map(|block| family(block, node)).collect()
}

/// `block` has the rest of the line `# HELP`, the line `# TYPE`, and the samples.
fn family(block: &str, node: &str) -> Option<MetricFamily> {
    let mut lines = block.lines();
    let (name, help) = lines.next()?.split_once(' ')?;
    let kind = match lines.next()?.rsplit(' ').next()? {
        "counter" => MetricType::COUNTER,
        "histogram" => MetricType::HISTOGRAM,
        _ => MetricType::GAUGE,
    };
    let (mut metrics, mut buckets, mut sum) = (Vec::new(), Vec::new(), 0.0);
    for (suffix, mut labels, value) in lines.filter_map(|line| sample(line.strip_prefix(name)?)) {
        let mut metric = Metric::default();
        match (kind, suffix) {
            (MetricType::HISTOGRAM, "_bucket") => {
                let (_, bound) = labels.iter().find(|(name, _)| name == "le")?;
                let mut bucket = Bucket::default();
                bucket.set_upper_bound(bound.parse().ok()?);
                bucket.set_cumulative_count(value as u64);
                // An encoder adds the last bucket itself.
                buckets.extend((bound != "+Inf").then_some(bucket));
                continue;
            }
            (MetricType::HISTOGRAM, "_sum") => {
                sum = value;
                continue;
            }
            (MetricType::HISTOGRAM, _) => {
                let mut histogram = Histogram::default();
                histogram.set_bucket(std::mem::take(&mut buckets));
                histogram.set_sample_sum(sum);
                histogram.set_sample_count(value as u64);
                metric.set_histogram(histogram);
            }
            (MetricType::COUNTER, _) => {
                let mut counter = Counter::default();
                counter.set_value(value);
                metric.set_counter(counter);
            }
            _ => {
                let mut gauge = Gauge::default();
                gauge.set_value(value);
                metric.set_gauge(gauge);
            }
        }
        labels.push((NODE_LABEL.to_owned(), node.to_owned()));
        metric.set_label(labels.into_iter().map(label_pair).collect());
        metrics.push(metric);
    }
    let mut family = MetricFamily::default();
    family.set_name(name.to_owned());
    family.set_help(help.to_owned());
    family.set_field_type(kind);
    family.set_metric(metrics);
    Some(family)
}

fn label_pair((name, value): (String, String)) -> LabelPair {
    let mut pair = LabelPair::default();
    pair.set_name(name);
    pair.set_value(value);
    pair
}

/// Reads `_suffix{name="value",…} 1`, which is a line without the name of its family.
fn sample(line: &str) -> Option<(&str, Labels, f64)> {
    let (series, value) = line.rsplit_once(' ')?;
    let (suffix, mut rest) = series.split_once('{').unwrap_or((series, ""));
    let mut labels = Vec::new();
    while let Some((name, quoted)) = rest.split_once("=\"") {
        let (mut text, mut chars) = (String::new(), quoted.chars());
        loop {
            text.push(match chars.next()? {
                '"' => break,
                '\\' => chars.next().map(|escaped| if escaped == 'n' { '\n' } else { escaped })?,
                plain => plain,
            });
        }
        labels.push((name.trim_start_matches(',').to_owned(), text));
        rest = chars.as_str();
    }
    Some((suffix, labels, value.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus::TextEncoder;

    #[test]
    fn a_page_keeps_its_samples_and_loses_those_of_the_process() {
        let page = |node: &str, only: &str| {
            format!(
                r##"# HELP flotilla_a_total A counter.
# TYPE flotilla_a_total counter
flotilla_a_total{{name="a \"b\"\n\\ # HELP ,c=}}"{node}}} 3
# HELP flotilla_b A gauge.
# TYPE flotilla_b gauge
flotilla_b{only} -0.5
# HELP flotilla_c A histogram.
# TYPE flotilla_c histogram
flotilla_c_bucket{{op="get"{node},le="0.1"}} 1
flotilla_c_bucket{{op="get"{node},le="+Inf"}} 2
flotilla_c_sum{{op="get"{node}}} 7.5
flotilla_c_count{{op="get"{node}}} 2
"##
            )
        };
        let process = "# HELP process_threads Threads.\n# TYPE process_threads gauge\n";
        let read = families(&format!("{process}process_threads 4\n{}", page("", "")), "n:1");
        let written = TextEncoder::new().encode_to_string(&read).unwrap();
        assert_eq!(written, page(",node=\"n:1\"", "{node=\"n:1\"}"));
    }
}
