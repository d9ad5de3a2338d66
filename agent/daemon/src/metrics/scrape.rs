//! Collects and encodes the metrics of one scrape.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

/// Label values are host names, VM names or fixed strings, never free text from a user or guest.
pub type MetricLabels = Vec<(&'static str, String)>;

#[derive(Debug, Default)]
pub struct Scrape(Vec<Family>);

#[derive(Debug)]
struct Family {
    name: &'static str,
    help: &'static str,
    samples: Vec<(MetricLabels, f64)>,
}

/// The labelled items that a group of metrics describes.
pub struct MetricRows<'a, T> {
    scrape: &'a mut Scrape,
    rows: Vec<(MetricLabels, T)>,
}

impl Scrape {
    pub fn rows<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        labels: impl Fn(&T) -> MetricLabels,
    ) -> MetricRows<'_, T> {
        MetricRows { scrape: self, rows: items.into_iter().map(|item| (labels(&item), item)).collect() }
    }

    pub fn encode(self) -> String {
        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        text::encode(&mut text, &registry).expect("writing to a String cannot fail");
        text
    }
}

impl<T> MetricRows<'_, T> {
    /// Adds a metric with one sample per item that has a value. A name ending in `_total` makes it a counter.
    pub fn add<V: Into<Option<f64>>>(
        &mut self,
        name: &'static str,
        help: &'static str,
        value: impl Fn(&T) -> V,
    ) -> &mut Self {
        let samples = self.rows.iter().filter_map(|(labels, item)| Some((labels.clone(), value(item).into()?)));
        self.scrape.0.push(Family { name, help, samples: samples.collect() });
        self
    }
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for Family { name, help, samples } in self.0.iter().filter(|family| !family.samples.is_empty()) {
            let counted = name.strip_suffix("_total");
            let kind = if counted.is_some() { MetricType::Counter } else { MetricType::Gauge };
            let mut family = encoder.encode_descriptor(counted.unwrap_or(name), help, None, kind)?;
            for (labels, value) in samples {
                let mut sample = family.encode_family(labels)?;
                match counted {
                    Some(_) => sample.encode_counter::<NoLabelSet, _, f64>(value, None)?,
                    None => sample.encode_gauge(value)?,
                }
            }
        }
        Ok(())
    }
}

#[expect(clippy::cast_precision_loss, reason = "Prometheus stores samples as f64")]
pub fn number(count: impl TryInto<u64>) -> f64 {
    count.try_into().unwrap_or(u64::MAX) as f64
}

pub fn host_labels(host: &str) -> MetricLabels {
    vec![("host", host.to_owned())]
}

/// Returns the labels of an instance. Prometheus reserves the `instance` label for the scrape target.
pub fn instance_labels(instance: &str) -> MetricLabels {
    let (vm, replica) = instance.rsplit_once('-').unwrap_or((instance, ""));
    vec![("vm", vm.to_owned()), ("replica", replica.to_owned())]
}

#[cfg(test)]
impl Scrape {
    pub fn names(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|family| family.name.to_owned())
    }

    /// Returns the rows for `docs/reference/metrics.md`, sorted by name.
    pub fn documented(&self) -> String {
        let mut rows = Vec::new();
        for Family { name, help, samples } in &self.0 {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            let (labels, _) = samples.first().unwrap_or_else(|| panic!("give {name} a sample in tests/samples.rs"));
            let labels: Vec<_> = labels.iter().map(|(label, _)| format!("`{label}`")).collect();
            rows.push(format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", ")));
        }
        rows.sort_unstable();
        rows.concat()
    }
}
