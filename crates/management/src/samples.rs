//! What was counted at the moments before, of everything that the API shows with rates: how it is kept in the [`History`], and how it is told.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use history::{Archive, History, Look, Noted, Number};
use serde_json::{Map, Value, json};

use crate::query::Range;

/// Memory for history. A queue that is always busy takes 20 kB for a month, one at rest 0.3 kB.
const MEMORY_BYTES: u64 = 64 << 20;
/// Most space that it takes on disk: a few times what it is, as the store writes changed pages anew.
const DISK_BYTES: u64 = 256 << 20;
/// How often it is written. So much is lost when the node ends without notice.
const WRITE_INTERVAL: Duration = Duration::from_secs(600);

/// What is counted of something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Messages that wait, by state.
    Lengths,
    /// What happens to messages.
    Rates,
    /// What comes and goes: bytes, connections, figures of the node.
    Data,
}

/// Lengths and rates are one thing to the history: both change at the same moments.
const MESSAGES: u8 = 1;
const DATA: u8 = 2;
/// Lengths come first.
const LENGTHS: usize = 3;

impl Kind {
    /// What the history calls it, and the place of the first number.
    fn stored(self) -> (u8, usize) {
        match self {
            Self::Lengths => (MESSAGES, 0),
            Self::Rates => (MESSAGES, LENGTHS),
            Self::Data => (DATA, 0),
        }
    }
}

/// All samples.
#[derive(Debug)]
pub(crate) struct Samples(History);

impl Default for Samples {
    fn default() -> Self {
        Self(History::new(MEMORY_BYTES))
    }
}

/// Now, in milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

impl Samples {
    /// Begins a look at everything.
    pub(crate) fn look(&self, at_ms: u64) -> Look<'_> {
        self.0.look(at_ms)
    }

    /// Forgets everything.
    pub(crate) fn clear(&self) {
        self.0.clear();
    }

    /// By how much a number of something changes in a second.
    pub(crate) fn rate(&self, kind: Kind, name: &str, place: usize) -> f64 {
        let (kind, first) = kind.stored();
        self.0.past(kind, name, &[]).and_then(|past| past.rates.get(first + place).copied()).unwrap_or(0.0)
    }

    /// Adds each current value, followed by its `_details`: the rate, and samples if a range is requested.
    pub(crate) fn describe(
        &self,
        kind: Kind,
        name: &str,
        now: &[(&str, u64)],
        range: Option<Range>,
        into: &mut Map<String, Value>,
    ) {
        self.describe_if(true, kind, name, now, range, into);
    }

    /// The same, except that the values and rates are null unless `is_known`. Earlier samples are included in both cases.
    pub(crate) fn describe_if(
        &self,
        is_known: bool,
        kind: Kind,
        name: &str,
        now: &[(&str, u64)],
        range: Option<Range>,
        into: &mut Map<String, Value>,
    ) {
        let (kind, first) = kind.stored();
        let moments = range.map(|range| self.moments(range)).unwrap_or_default();
        let past = self.0.past(kind, name, &moments);
        for (place, &(name, value)) in (first..).zip(now) {
            let value = is_known.then_some(value);
            let rate = past.as_ref().and_then(|past| past.rates.get(place)).copied().unwrap_or(0.0);
            let mut details = Map::new();
            details.insert("rate".to_owned(), json!(is_known.then_some(rate)));
            if !moments.is_empty() {
                // An object that has not been sampled yet has only its current value.
                let at = |step: usize| match &past {
                    Some(past) => past.samples[step].as_ref().map(|values| values.get(place).copied().unwrap_or(0)),
                    None => value,
                };
                let points: Vec<_> = moments.iter().enumerate().map(|(step, &moment)| (moment, at(step))).collect();
                add_samples(&points, &mut details);
            }
            into.insert(name.to_owned(), value.into());
            into.insert(format!("{name}_details"), details.into());
        }
    }

    /// The moments of a range, latest first. They end at the last look, because nothing is known about the time since.
    fn moments(&self, range: Range) -> Vec<u64> {
        let end = Some(self.0.last_look_ms()).filter(|ms| *ms > 0).unwrap_or_else(now_ms);
        let last = end / range.step_ms * range.step_ms;
        (0..=range.age_ms / range.step_ms).map(|step| last.saturating_sub(step * range.step_ms)).collect()
    }
}

/// Adds the samples of a range, newest first, and the averages of the known ones.
fn add_samples(points: &[(u64, Option<u64>)], details: &mut Map<String, Value>) {
    let known: Vec<(u64, f64)> = points.iter().filter_map(|&(at_ms, value)| Some((at_ms, value? as f64))).collect();
    let rate = known.first().zip(known.last()).map(|(newest, oldest)| match newest.0.saturating_sub(oldest.0) {
        0 => 0.0,
        elapsed_ms => (newest.1 - oldest.1) / (elapsed_ms as f64 / 1000.0),
    });
    let average = rate.map(|_| known.iter().map(|(_, value)| value).sum::<f64>() / known.len() as f64);
    details.insert("avg".to_owned(), json!(average));
    details.insert("avg_rate".to_owned(), json!(rate));
    let samples = points.iter().map(|&(timestamp, sample)| json!({"sample": sample, "timestamp": timestamp}));
    details.insert("samples".to_owned(), samples.collect());
}

/// Records the queue lengths and message counters of an object. `source` is [`Noted::source`].
pub(crate) fn note_messages(
    look: &Look<'_>,
    name: &str,
    lengths: [u64; LENGTHS],
    counters: &[u64],
    source: u32,
    number: Number,
) {
    let values = [&lengths[..], counters].concat();
    look.note(&Noted { kind: MESSAGES, name, values: &values, counters: !0 << LENGTHS, source, number });
}

/// Records other numbers of an object. The first `gauges` values are gauges, and the rest are counters.
pub(crate) fn note_data(look: &Look<'_>, name: &str, values: &[u64], gauges: usize, source: u32, number: Number) {
    look.note(&Noted { kind: DATA, name, values, counters: !0 << gauges, source, number });
}

/// Records that an object could not be measured.
pub(crate) fn note_unknown(look: &Look<'_>, kind: Kind, name: &str) {
    look.note_unknown(kind.stored().0, name);
}

/// The history on disk, written now and then, and once more when the node stops.
#[derive(Debug)]
pub(crate) struct Keeper {
    samples: std::sync::Arc<Samples>,
    archive: Option<Archive>,
}

impl Keeper {
    /// Reads what is there. Must be called where the disk may be waited for. Without a disk there is history in memory.
    pub(crate) fn open(samples: std::sync::Arc<Samples>, data_dir: &Path) -> Self {
        let opened = Archive::open(&data_dir.join(durable::HISTORY), DISK_BYTES)
            .and_then(|archive| archive.read(&samples.0, now_ms()).map(|()| archive));
        let archive = opened.inspect_err(|error| {
            tracing::warn!(%error, "cannot open the metrics history; keeping it in memory only, so a restart loses it");
        });
        Self { samples, archive: archive.ok() }
    }

    /// Writes it for as long as the API runs.
    pub(crate) async fn run(mut self) {
        while self.archive.is_some() {
            tokio::time::sleep(WRITE_INTERVAL).await;
            let written = tokio::task::spawn_blocking(move || {
                self.write();
                self
            });
            match written.await {
                Ok(keeper) => self = keeper,
                Err(_) => return,
            }
        }
    }

    fn write(&mut self) {
        if let Some(archive) = &mut self.archive
            && let Err(error) = archive.write(&self.samples.0)
        {
            tracing::warn!(%error, "cannot write the metrics history; keeping it in memory only, so a restart loses it");
            self.archive = None;
        }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.write();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(samples: &Samples, seconds_ago: u64, value: u64) {
        let look = samples.look(now_ms() - seconds_ago * 1000);
        note_messages(&look, "q", [0; LENGTHS], &[value], 0, Number::Many);
        look.end();
    }

    fn described(samples: &Samples, range: Option<Range>) -> Value {
        let mut object = Map::new();
        samples.describe(Kind::Rates, "q", &[("publish", 70)], range, &mut object);
        object.into()
    }

    #[test]
    fn rates_are_of_the_last_interval() {
        let samples = Samples::default();
        assert_eq!(described(&samples, None), json!({"publish": 70, "publish_details": {"rate": 0.0}}));
        at(&samples, 10, 10);
        at(&samples, 5, 60);
        let rate = described(&samples, None)["publish_details"]["rate"].as_f64().expect("a number");
        assert!((rate - 10.0).abs() < 0.5, "{rate}");
        at(&samples, 3, 60);
        assert_eq!(described(&samples, None)["publish_details"]["rate"], 0.0);
    }

    #[test]
    fn a_range_has_a_sample_for_each_of_its_moments() {
        let samples = Samples::default();
        let range = Some(Range { age_ms: 20_000, step_ms: 5000 });
        let details = described(&samples, range)["publish_details"].clone();
        assert_eq!((details["samples"].as_array().map(Vec::len), &details["avg"]), (Some(5), &json!(70.0)));
        at(&samples, 12, 0);
        at(&samples, 7, 50);
        at(&samples, 0, 50);
        let details = described(&samples, range)["publish_details"].clone();
        let values: Vec<u64> = details["samples"]
            .as_array()
            .expect("a list")
            .iter()
            .map(|sample| sample["sample"].as_u64().expect("a number"))
            .collect();
        assert_eq!((values.len(), values[0], values[4]), (5, 50, 0), "{values:?}");
        assert!(details["avg_rate"].as_f64() > Some(2.0), "{details}");
    }

    #[test]
    fn unknown_values_are_null_and_keep_their_earlier_samples() {
        let samples = Samples::default();
        at(&samples, 60, 40);
        at(&samples, 30, 40);
        let look = samples.look(now_ms());
        note_unknown(&look, Kind::Rates, "q");
        look.end();
        let (range, mut object) = (Some(Range { age_ms: 45_000, step_ms: 5000 }), Map::new());
        samples.describe_if(false, Kind::Rates, "q", &[("publish", 0)], range, &mut object);
        let details = &object["publish_details"];
        assert_eq!([&object["publish"], &details["rate"], &details["samples"][0]["sample"]], [&Value::Null; 3]);
        assert_eq!((&details["samples"][9]["sample"], &details["avg"]), (&json!(40), &json!(40.0)));
    }
}
