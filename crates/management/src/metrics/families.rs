//! Metrics in the making.

use std::fmt::Write as _;

use prometheus::proto::{
    Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType, Summary as ProtoSummary,
};
use prometheus::{Result, TextEncoder};

/// What a number is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// It only grows.
    Counter,
    Gauge,
    /// RabbitMQ says nothing of it.
    Untyped,
}

/// Names and values of labels.
pub(super) type Labels<'a> = Vec<(&'a str, &'a str)>;

/// A number of something: of a queue, a channel, a replica.
pub(super) struct MetricOf<T: 'static> {
    /// What `/metrics/detailed` calls the group that it is in.
    pub(super) family: &'static str,
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) help: &'static str,
    pub(super) value: fn(&T) -> f64,
}

/// A table of metrics: a line for each with its family, kind, name, help and value.
macro_rules! metrics_of {
    ($($family:ident $kind:ident $name:literal $help:literal $value:expr;)*) => {
        &[$(crate::metrics::families::MetricOf {
            family: $family,
            name: $name,
            kind: crate::metrics::families::Kind::$kind,
            help: $help,
            value: $value,
        }),*]
    };
}
pub(super) use metrics_of;

/// What is in a histogram.
pub(super) struct Classes<'a> {
    /// Upper bounds.
    pub(super) bounds: Vec<f64>,
    /// How these are written, where that is not the shortest way.
    pub(super) texts: &'a [&'a str],
    /// How many things there are up to each bound and above the one before, and how many above all.
    pub(super) counts: &'a [u64],
    /// All of them together.
    pub(super) sum: f64,
}

/// How things are shown.
pub(super) struct Shown<'a, T> {
    /// One sum of all, without labels.
    pub(super) is_aggregated: bool,
    pub(super) labels: fn(&T) -> Labels<'_>,
    /// Of the groups of `/metrics/detailed`, which are asked for.
    pub(super) is_wanted: &'a dyn Fn(&str) -> bool,
}

/// Metrics by name.
pub(super) struct Families {
    prefix: &'static str,
    all: Vec<MetricFamily>,
    /// Metrics of which the encoder writes something in another way than RabbitMQ: what, and how it is to be.
    rewritten: Vec<(MetricFamily, Vec<(String, String)>)>,
    /// Metrics of which there is nothing at present: name, kind and help.
    empty: Vec<(String, Kind, String)>,
}

impl Families {
    /// All names begin with `prefix`.
    pub(super) fn new(prefix: &'static str) -> Self {
        Self { prefix, all: Vec::new(), rewritten: Vec::new(), empty: Vec::new() }
    }

    /// Adds a metric with a value for each set of labels.
    pub(super) fn add<'a>(
        &mut self,
        name: &str,
        kind: Kind,
        help: &str,
        values: impl IntoIterator<Item = (Labels<'a>, f64)>,
    ) {
        let name = format!("{}{name}", self.prefix);
        self.add_whole(name, kind, help, values);
    }

    /// The same without the prefix.
    pub(super) fn add_whole<'a>(
        &mut self,
        name: String,
        kind: Kind,
        help: &str,
        values: impl IntoIterator<Item = (Labels<'a>, f64)>,
    ) {
        let metrics: Vec<Metric> = values.into_iter().map(|(labels, value)| metric(kind, labels, value)).collect();
        if metrics.is_empty() {
            return self.empty.push((name, kind, help.to_owned()));
        }
        let proto_kind = if kind == Kind::Counter { MetricType::COUNTER } else { MetricType::GAUGE };
        let family = family(name, proto_kind, help, metrics);
        if kind == Kind::Untyped {
            // The encoder knows no such type.
            let [from, to] = ["gauge", "untyped"].map(|kind| format!("# TYPE {} {kind}\n", family.name()));
            self.rewritten.push((family, vec![(from, to)]));
        } else {
            self.all.push(family);
        }
    }

    /// Omits the prefix from the metrics that `add` adds.
    pub(super) fn without_prefix(&mut self, add: impl FnOnce(&mut Self)) {
        let prefix = std::mem::take(&mut self.prefix);
        add(self);
        self.prefix = prefix;
    }

    /// Declares the metrics that `add` adds, but omits their samples, because the values are unknown.
    pub(super) fn add_without_samples(&mut self, add: impl FnOnce(&mut Self)) {
        let first = self.all.len();
        add(self);
        for family in self.all.drain(first..) {
            let kind = if family.get_field_type() == MetricType::COUNTER { Kind::Counter } else { Kind::Gauge };
            self.empty.push((family.name().to_owned(), kind, family.help().to_owned()));
        }
    }

    /// Adds the metrics of a table, for things of one kind.
    pub(super) fn add_all<T>(&mut self, table: &[MetricOf<T>], things: &[T], shown: &Shown<'_, T>) {
        for MetricOf { name, kind, help, value, .. } in table.iter().filter(|metric| (shown.is_wanted)(metric.family)) {
            if shown.is_aggregated {
                self.add(name, *kind, help, [(Vec::new(), things.iter().map(value).sum())]);
            } else {
                self.add(name, *kind, help, things.iter().map(|thing| ((shown.labels)(thing), value(thing))));
            }
        }
    }

    /// Adds a histogram, without the prefix.
    pub(super) fn add_histogram<'a>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels<'a>, Classes<'a>)>,
    ) {
        let (mut metrics, mut rewritten) = (Vec::new(), Default::default());
        for (labels, Classes { bounds, texts, counts, sum }) in series {
            let bound = |text: &str| format!("le=\"{text}\"");
            rewritten =
                bounds.iter().zip(texts).map(|(&value, text)| (bound(&value.to_string()), bound(text))).collect();
            let mut seen = 0;
            let bucket = |(bound, count): (f64, &u64)| {
                seen += count;
                let mut bucket = Bucket::default();
                bucket.set_upper_bound(bound);
                bucket.set_cumulative_count(seen);
                bucket
            };
            let mut histogram = Histogram::default();
            histogram.set_bucket(bounds.iter().copied().zip(counts).map(bucket).collect());
            histogram.set_sample_count(counts.iter().sum());
            histogram.set_sample_sum(sum);
            let mut metric = labelled(labels);
            metric.set_histogram(histogram);
            metrics.push(metric);
        }
        self.rewritten.push((family(name.to_owned(), MetricType::HISTOGRAM, help, metrics), rewritten));
    }

    /// Adds a number of things and their sum, without the prefix.
    pub(super) fn add_summary(&mut self, name: &str, help: &str, labels: Labels<'_>, count: u64, sum: f64) {
        let mut summary = ProtoSummary::default();
        summary.set_sample_count(count);
        summary.set_sample_sum(sum);
        let mut metric = labelled(labels);
        metric.set_summary(summary);
        self.all.push(family(name.to_owned(), MetricType::SUMMARY, help, vec![metric]));
    }

    /// As Prometheus reads it.
    ///
    /// # Errors
    /// A metric that cannot be written.
    pub(super) fn into_text(self) -> Result<String> {
        let mut text = TextEncoder::new().encode_to_string(&self.all)?;
        for (family, pieces) in self.rewritten {
            let whole = TextEncoder::new().encode_to_string(&[family])?;
            text += &pieces.iter().fold(whole, |whole, (from, to)| whole.replace(from, to));
        }
        for (name, kind, help) in self.empty {
            let kind = format!("{kind:?}").to_lowercase();
            writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}")
                .map_err(|error| prometheus::Error::Msg(error.to_string()))?;
        }
        Ok(text)
    }
}

fn family(name: String, kind: MetricType, help: &str, metrics: Vec<Metric>) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(name);
    family.set_help(help.to_owned());
    family.set_field_type(kind);
    family.set_metric(metrics);
    family
}

fn labelled(labels: Labels<'_>) -> Metric {
    let pair = |(name, value): (&str, &str)| {
        let mut pair = LabelPair::default();
        pair.set_name(name.to_owned());
        pair.set_value(value.to_owned());
        pair
    };
    Metric::from_label(labels.into_iter().map(pair).collect())
}

fn metric(kind: Kind, labels: Labels<'_>, value: f64) -> Metric {
    let mut metric = labelled(labels);
    if kind == Kind::Counter {
        let mut counter = Counter::default();
        counter.set_value(value);
        metric.set_counter(counter);
    } else {
        let mut gauge = Gauge::default();
        gauge.set_value(value);
        metric.set_gauge(gauge);
    }
    metric
}
