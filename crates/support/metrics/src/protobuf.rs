//! Prometheus' protobuf format, the only one that carries native histograms. Few scrapers ask for it, so it is
//! converted from the text that all sources of metrics write.

use prost::Message;

use crate::native::{NativeBuckets, ZERO_THRESHOLD};
use crate::text::NATIVE;

const COUNTER: i32 = 0;
const GAUGE: i32 = 1;
const UNTYPED: i32 = 3;
const HISTOGRAM: i32 = 4;

#[derive(Message)]
struct Family {
    #[prost(string, tag = 1)]
    name: String,
    #[prost(string, tag = 2)]
    help: String,
    #[prost(int32, required, tag = 3)]
    kind: i32,
    #[prost(message, repeated, tag = 4)]
    series: Vec<Series>,
}

#[derive(Message)]
struct Series {
    #[prost(message, repeated, tag = 1)]
    labels: Vec<Label>,
    #[prost(message, optional, tag = 2)]
    gauge: Option<Value>,
    #[prost(message, optional, tag = 3)]
    counter: Option<Value>,
    #[prost(message, optional, tag = 5)]
    untyped: Option<Value>,
    #[prost(int64, optional, tag = 6)]
    timestamp: Option<i64>,
    #[prost(message, optional, tag = 7)]
    histogram: Option<Histogram>,
}

#[derive(Message, PartialEq)]
struct Label {
    #[prost(string, required, tag = 1)]
    name: String,
    #[prost(string, required, tag = 2)]
    value: String,
}

#[derive(Message)]
struct Value {
    #[prost(double, required, tag = 1)]
    value: f64,
}

#[derive(Message)]
struct Histogram {
    #[prost(uint64, required, tag = 1)]
    count: u64,
    #[prost(double, required, tag = 2)]
    sum: f64,
    #[prost(message, repeated, tag = 3)]
    buckets: Vec<Bucket>,
    #[prost(sint32, optional, tag = 5)]
    schema: Option<i32>,
    #[prost(double, tag = 6)]
    zero_threshold: f64,
    #[prost(uint64, tag = 7)]
    zero_count: u64,
    #[prost(message, repeated, tag = 12)]
    spans: Vec<Span>,
    /// Each native bucket's count, less that of the bucket before.
    #[prost(sint64, repeated, tag = 13)]
    deltas: Vec<i64>,
}

#[derive(Message)]
struct Bucket {
    #[prost(uint64, required, tag = 1)]
    cumulative_count: u64,
    #[prost(double, required, tag = 2)]
    upper_bound: f64,
}

/// A run of `length` native buckets that begins `offset` buckets after the run before.
#[derive(Message)]
struct Span {
    #[prost(sint32, required, tag = 1)]
    offset: i32,
    #[prost(uint32, required, tag = 2)]
    length: u32,
}

struct Sample<'a> {
    name: &'a str,
    labels: Vec<Label>,
    value: f64,
    timestamp: Option<i64>,
}

pub(crate) fn encode(text: &str) -> Vec<u8> {
    let mut families = Vec::new();
    for line in text.lines() {
        add_line(&mut families, line);
    }

    families.retain(|family| !family.series.is_empty());
    families.iter().flat_map(Message::encode_length_delimited_to_vec).collect()
}

/// Returns `None` for a line that carries nothing, such as a comment.
fn add_line(families: &mut Vec<Family>, line: &str) -> Option<()> {
    if let Some(rest) = line.strip_prefix("# HELP ") {
        let (name, help) = rest.split_once(' ')?;
        current(families, name)?.help = help.to_owned();
    } else if let Some(rest) = line.strip_prefix("# TYPE ") {
        let (name, kind) = rest.split_once(' ')?;
        current(families, name)?.kind = match kind {
            "counter" => COUNTER,
            "gauge" => GAUGE,
            "histogram" => HISTOGRAM,
            _ => UNTYPED,
        };
    } else if let Some(rest) = line.strip_prefix(NATIVE) {
        let histogram = families.last_mut()?.series.last_mut()?.histogram.as_mut()?;
        histogram.set_native(&NativeBuckets::parse(rest)?);
    } else if !line.starts_with('#') {
        let sample = Sample::parse(line)?;
        let (base, part) = sample.name.rsplit_once('_').unwrap_or_default();
        match families.last_mut().filter(|family| family.kind == HISTOGRAM && family.name == base) {
            Some(family) => family.add_to_histogram(part, sample)?,
            None => current(families, sample.name)?.add(sample),
        }
    }
    Some(())
}

/// The last family if it has this name, or else a new one.
fn current<'a>(families: &'a mut Vec<Family>, name: &str) -> Option<&'a mut Family> {
    if families.last().is_none_or(|family| family.name != name) {
        families.push(Family { name: name.to_owned(), kind: UNTYPED, ..Family::default() });
    }
    families.last_mut()
}

impl Family {
    fn add(&mut self, sample: Sample<'_>) {
        let mut series = Series { labels: sample.labels, timestamp: sample.timestamp, ..Series::default() };
        let value = Some(Value { value: sample.value });
        match self.kind {
            COUNTER => series.counter = value,
            GAUGE => series.gauge = value,
            _ => series.untyped = value,
        }
        self.series.push(series);
    }

    fn add_to_histogram(&mut self, part: &str, mut sample: Sample<'_>) -> Option<()> {
        let bound = sample.labels.pop_if(|label| label.name == "le");
        if self.series.last().is_none_or(|series| series.labels != sample.labels) {
            self.series.push(Series { labels: sample.labels, ..Series::default() });
        }

        let histogram = self.series.last_mut()?.histogram.get_or_insert_default();
        match part {
            "sum" => histogram.sum = sample.value,
            "count" => histogram.count = sample.value as u64,
            _ => {
                let upper_bound = bound?.value.parse().ok().filter(|bound: &f64| bound.is_finite())?;
                histogram.buckets.push(Bucket { cumulative_count: sample.value as u64, upper_bound });
            }
        }
        Some(())
    }
}

impl Histogram {
    fn set_native(&mut self, native: &NativeBuckets) {
        self.schema = Some(native.schema);
        self.zero_threshold = ZERO_THRESHOLD;
        self.zero_count = self.count.saturating_sub(native.counts.values().sum());

        let (mut next_index, mut last_count) = (0, 0);
        for (&index, &count) in &native.counts {
            match self.spans.last_mut() {
                Some(span) if index == next_index => span.length += 1,
                _ => self.spans.push(Span { offset: index - next_index, length: 1 }),
            }
            self.deltas.push(count as i64 - last_count);
            (next_index, last_count) = (index + 1, count as i64);
        }
    }
}

impl Sample<'_> {
    fn parse(line: &str) -> Option<Sample<'_>> {
        let (name, mut rest) = line.split_at(line.find(['{', ' '])?);

        let mut labels = Vec::new();
        while let Some((label, quoted)) = rest.split_once("=\"") {
            let (value, after) = unquote(quoted)?;
            labels.push(Label { name: label.trim_start_matches(['{', ',']).to_owned(), value });
            rest = after;
        }

        let mut numbers = rest.split(' ').skip(1);
        let value = numbers.next()?.parse().ok()?;
        Some(Sample { name, labels, value, timestamp: numbers.next().and_then(|time| time.parse().ok()) })
    }
}

/// Returns a label's value, and the text after its closing quote.
fn unquote(text: &str) -> Option<(String, &str)> {
    let (mut value, mut characters) = (String::new(), text.chars());
    loop {
        match characters.next()? {
            '"' => return Some((value, characters.as_str())),
            '\\' => value.push(characters.next().map(|c| if c == 'n' { '\n' } else { c })?),
            c => value.push(c),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Families;

    #[test]
    fn a_histogram_has_both_kinds_of_buckets_and_labels_keep_their_text() {
        let label = "a=\"b\"} \\\n";
        let families = Families::default();
        families.show_native_histograms(true);
        families.counter("a_total", "As.", &["x", "y"]).inc(&[label, ""]);
        let histogram = families.histogram("b_seconds", "Bs.", &["x"], &[1.0]);
        [0.0, 1.0, 1.01, 1.02, 2.0].into_iter().for_each(|value| histogram.observe(&["z"], value));
        let mut text = String::new();
        families.render(&mut text);

        let encoded = encode(&text);
        let mut rest = encoded.as_slice();
        let [a, b] = [(); 2].map(|()| Family::decode_length_delimited(&mut rest).unwrap());

        assert!(rest.is_empty());
        assert_eq!((a.name.as_str(), a.help.as_str(), a.kind), ("a_total", "As.", COUNTER));
        assert_eq!(a.series[0].labels.iter().map(|label| &label.value).collect::<Vec<_>>(), [label, ""]);
        assert_eq!(a.series[0].counter.as_ref().unwrap().value, 1.0);

        let histogram = b.series[0].histogram.as_ref().unwrap();
        assert_eq!((histogram.count, histogram.zero_count, histogram.buckets[0].cumulative_count), (5, 1, 2));
        assert_eq!(
            histogram.spans.iter().map(|s| (s.offset, s.length)).collect::<Vec<_>>(),
            [(0, 2), (6, 1)]
        );
        assert_eq!(histogram.deltas, [1, 1, -1]);
    }
}
