//! Renders metrics in the Prometheus text format.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use restante_proto::job::statistics::{DURATION_BOUNDS_MS, Durations};

/// The `Content-Type` of the rendered page.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Label names and values.
pub type Labels = Vec<(&'static str, String)>;

/// One value for each of `items`.
pub(crate) fn each<T, V>(items: &[(Labels, T)], value: impl Fn(&T) -> V) -> impl Iterator<Item = (Labels, V)> {
    items.iter().map(move |(labels, item)| (labels.clone(), value(item)))
}

/// Several values for each of `items`, which the label `label` tells apart.
pub(crate) fn each_by<T, const N: usize>(
    items: &[(Labels, T)],
    label: &'static str,
    values: impl Fn(&T) -> [(&'static str, u64); N],
) -> impl Iterator<Item = (Labels, u64)> {
    items.iter().flat_map(move |(labels, item)| {
        values(item).map(|(name, value)| ([&labels[..], &[(label, name.to_owned())]].concat(), value))
    })
}

/// The metrics of one scrape. Names get the prefix `restante_` and their unit as a suffix.
#[derive(Debug, Default)]
pub struct MetricsPage {
    families: Vec<Family>,
}

#[derive(Debug)]
struct Family {
    name: &'static str,
    help: &'static str,
    unit: Option<Unit>,
    values: Vec<(Labels, Value)>,
}

#[derive(Debug)]
enum Value {
    Counter(u64),
    Gauge(f64),
    Histogram(Histogram),
    Durations(Box<Durations>),
}

impl Value {
    fn kind(&self) -> MetricType {
        match self {
            Self::Counter(_) => MetricType::Counter,
            Self::Gauge(_) => MetricType::Gauge,
            Self::Histogram(_) | Self::Durations(_) => MetricType::Histogram,
        }
    }
}

impl MetricsPage {
    /// Adds a counter. Its name gets the suffix `_total`.
    pub fn counter(&mut self, name: &'static str, help: &'static str, value: u64) {
        self.put(name, help, None, vec![(Vec::new(), Value::Counter(value))]);
    }

    /// Adds a counter with one value per label set.
    pub fn counters(
        &mut self,
        name: &'static str,
        help: &'static str,
        unit: Option<Unit>,
        values: impl IntoIterator<Item = (Labels, u64)>,
    ) {
        let values = values.into_iter().map(|(labels, value)| (labels, Value::Counter(value)));
        self.put(name, help, unit, values.collect());
    }

    /// Adds a gauge.
    pub fn gauge(&mut self, name: &'static str, help: &'static str, unit: Option<Unit>, value: u64) {
        self.put(name, help, unit, vec![(Vec::new(), Value::Gauge(value as f64))]);
    }

    /// Adds a gauge with one value per label set.
    pub fn gauges(
        &mut self,
        name: &'static str,
        help: &'static str,
        unit: Option<Unit>,
        values: impl IntoIterator<Item = (Labels, u64)>,
    ) {
        self.float_gauges(name, help, unit, values.into_iter().map(|(labels, value)| (labels, value as f64)));
    }

    /// Like [`Self::gauges`], for values that can be negative or fractional.
    pub fn float_gauges(
        &mut self,
        name: &'static str,
        help: &'static str,
        unit: Option<Unit>,
        values: impl IntoIterator<Item = (Labels, f64)>,
    ) {
        let values = values.into_iter().map(|(labels, value)| (labels, Value::Gauge(value)));
        self.put(name, help, unit, values.collect());
    }

    /// Adds a histogram of seconds.
    pub fn histogram(&mut self, name: &'static str, help: &'static str, histogram: &Histogram) {
        let values = vec![(Vec::new(), Value::Histogram(histogram.clone()))];
        self.put(name, help, Some(Unit::Seconds), values);
    }

    /// Adds a histogram of seconds with one value per label set, which the state machine has counted.
    pub fn durations(
        &mut self,
        name: &'static str,
        help: &'static str,
        values: impl IntoIterator<Item = (Labels, Durations)>,
    ) {
        let values = values.into_iter().map(|(labels, value)| (labels, Value::Durations(Box::new(value))));
        self.put(name, help, Some(Unit::Seconds), values.collect());
    }

    fn put(&mut self, name: &'static str, help: &'static str, unit: Option<Unit>, values: Vec<(Labels, Value)>) {
        self.families.push(Family { name, help, unit, values });
    }

    /// Renders the page.
    pub fn text(self) -> String {
        let mut registry = Registry::with_prefix("restante");
        registry.register_collector(Box::new(self));
        let mut text = String::new();
        // Encoding fails only for value types that the text format lacks, and none are used here.
        if let Err(fmt::Error) = prometheus_text::encode(&mut text, &registry) {
            tracing::error!("cannot encode metrics in the Prometheus text format");
        }
        text
    }
}

impl Collector for MetricsPage {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        for Family { name, help, unit, values } in &self.families {
            let Some((_, first)) = values.first() else { continue };
            let mut metric = encoder.encode_descriptor(name, help, unit.as_ref(), first.kind())?;
            for (labels, value) in values {
                let mut one = metric.encode_family(labels)?;
                match value {
                    Value::Counter(value) => ConstCounter::new(*value).encode(one)?,
                    Value::Gauge(value) => ConstGauge::new(*value).encode(one)?,
                    Value::Histogram(histogram) => histogram.encode(one)?,
                    Value::Durations(all) => {
                        let bounds = DURATION_BOUNDS_MS.into_iter().map(|ms| ms as f64 / 1000.0).chain([f64::INFINITY]);
                        let buckets = Vec::from_iter(bounds.zip(all.buckets));
                        one.encode_histogram::<NoLabelSet>(all.sum_ms as f64 / 1000.0, all.count(), &buckets, None)?;
                    }
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_follows_prometheus_text_format() {
        let mut page = MetricsPage::default();
        page.counter("messages_accepted", "Messages.", 7);
        page.gauge("log", "Size.", Some(Unit::Bytes), 1 << 40);
        page.gauges("role", "Role.", None, [(vec![("role", "a\"b".to_owned())], 1)]);
        page.gauges("nothing", "Nothing.", None, []);
        let histogram = Histogram::new([0.5, 1.0]);
        histogram.observe(0.75);
        page.histogram("receipt_latency", "Latency.", &histogram);
        let text = page.text();
        for line in [
            "# HELP restante_messages_accepted_total Messages.",
            "# TYPE restante_messages_accepted_total counter",
            "restante_messages_accepted_total 7",
            "# TYPE restante_log_bytes gauge",
            "restante_log_bytes 1099511627776.0",
            "restante_role{role=\"a\\\"b\"} 1.0",
            "# TYPE restante_receipt_latency_seconds histogram",
            "restante_receipt_latency_seconds_bucket{le=\"1\"} 1",
            "restante_receipt_latency_seconds_bucket{le=\"+Inf\"} 1",
            "restante_receipt_latency_seconds_count 1",
        ] {
            assert!(text.lines().any(|known| known == line), "{line} in\n{text}");
        }
        assert!(!text.contains("nothing"), "{text}");
    }
}
