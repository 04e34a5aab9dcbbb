//! Writes metrics in Prometheus' text format.
//!
//! A component's own counters belong in a registry of the `prometheus` crate, and [`registered`]
//! writes them. Other values, such as those for every pod, are computed during a scrape. These
//! belong in a [`Family`]. A `Family` stores only the finished text, which saves memory. The
//! `prometheus` crate would keep two strings for each label of each sample until the page is
//! complete.

mod process;

use std::fmt::{Display, Write};

pub use process::{build_info, process};
pub use prometheus::TEXT_FORMAT as CONTENT_TYPE;
use prometheus::{Registry, TextEncoder};

/// The names and values of a sample's labels, in the order in which they are written.
pub type Labels<'a> = &'a [(&'a str, &'a str)];

/// A Prometheus metric family: one metric with all its samples, stored as text.
pub struct Family {
    name: String,
    header: String,
    samples: String,
}

/// Returns all metrics of `registry` in Prometheus' text format. If that fails, logs the error and
/// returns an empty text.
pub fn registered(registry: &Registry) -> String {
    let text = TextEncoder::new().encode_to_string(&registry.gather());
    text.inspect_err(
        |error| tracing::error!(%error, "cannot encode the metrics in Prometheus' text format"),
    )
    .unwrap_or_default()
}

/// Returns the metric families in Prometheus' text format, one after the other. The texts that this
/// module produces may be concatenated into one page.
pub fn page(families: impl IntoIterator<Item = Family>) -> String {
    families.into_iter().flat_map(|family| [family.header, family.samples]).collect()
}

impl Family {
    /// Creates a counter without samples. A counter is a metric whose value only grows.
    pub fn counter(name: &str, help: &str) -> Self {
        Self::new("counter", name, help)
    }

    /// Creates a gauge without samples. A gauge is a metric whose value can go up and down.
    pub fn gauge(name: &str, help: &str) -> Self {
        Self::new("gauge", name, help)
    }

    /// Creates a histogram without samples. Use [`Self::add_buckets`] to add them.
    pub fn histogram(name: &str, help: &str) -> Self {
        Self::new("histogram", name, help)
    }

    /// Adds a sample with the given labels and value.
    pub fn add(&mut self, labels: Labels<'_>, value: impl Display) {
        self.append_sample("", labels, &value);
    }

    /// Adds a sample with these labels and this value to the metric. Returns the metric, so that
    /// calls can be chained.
    pub fn with(mut self, labels: Labels<'_>, value: impl Display) -> Self {
        self.add(labels, value);
        self
    }

    /// Adds a sample together with the time at which it was measured.
    pub fn add_at(&mut self, labels: Labels<'_>, value: impl Display, unix_millis: i64) {
        self.append_sample("", labels, &format_args!("{value} {unix_millis}"));
    }

    /// Adds one series of a histogram. `counts` contains the number of observations in each bucket,
    /// and is not cumulative. It has one entry for each upper bound in `bounds`, and a last entry
    /// for the observations above all bounds.
    pub fn add_buckets(&mut self, labels: Labels<'_>, bounds: &[f64], counts: &[u64], sum: f64) {
        let mut total = 0;
        for (bound, count) in bounds.iter().map(f64::to_string).chain(["+Inf".into()]).zip(counts) {
            total += count;
            self.append_sample("_bucket", &[labels, &[("le", &bound)]].concat(), &total);
        }
        self.append_sample("_sum", labels, &sum);
        self.append_sample("_count", labels, &total);
    }

    /// Returns true if at least one sample has been added.
    pub fn has_samples(&self) -> bool {
        !self.samples.is_empty()
    }

    fn new(kind: &str, name: &str, help: &str) -> Self {
        let help = help.replace('\\', r"\\").replace('\n', r"\n");
        let header = format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        Self { name: name.to_owned(), header, samples: String::new() }
    }

    fn append_sample(&mut self, suffix: &str, labels: Labels<'_>, value: &dyn Display) {
        let text = &mut self.samples;
        text.extend([&self.name, suffix]);
        for (position, (name, value)) in labels.iter().enumerate() {
            text.extend([if position == 0 { "{" } else { "," }, name, "=\""]);
            for character in value.chars() {
                match character {
                    '\n' => text.push_str(r"\n"),
                    '\\' | '"' => text.extend(['\\', character]),
                    _ => text.push(character),
                }
            }
            text.push('"');
        }
        let _ = writeln!(text, "{} {value}", if labels.is_empty() { "" } else { "}" });
    }
}

#[cfg(test)]
mod tests {
    use prometheus::{HistogramOpts, HistogramVec};

    use super::*;

    #[test]
    fn values_of_labels_are_escaped() {
        let family = Family::gauge("m", "").with(&[("a", "x\"\\\n"), ("b", "")], 1).with(&[], 0.5);
        assert_eq!(Vec::from_iter(family.samples.lines()), [r#"m{a="x\"\\\n",b=""} 1"#, "m 0.5"]);
    }

    #[test]
    fn a_histogram_is_written_as_the_library_writes_it() {
        let special_text = "é\"\\\n";
        let bounds = [0.00025, 1.0];
        let registry = Registry::new();
        let options = HistogramOpts::new("m", special_text).buckets(bounds.into());
        let library_histogram = HistogramVec::new(options, &["a"]).unwrap();
        for value in [0.0, 0.5, 1.0, 7.0] {
            library_histogram.with_label_values(&[special_text]).observe(value);
        }
        registry.register(Box::new(library_histogram)).unwrap();
        let mut family = Family::histogram("m", special_text);
        family.add_buckets(&[("a", special_text)], &bounds, &[1, 2, 1], 8.5);
        assert_eq!(page([family]), registered(&registry));
    }
}
