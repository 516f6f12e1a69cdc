//! Samples collected at scrape time.

use std::collections::BTreeMap;
use std::fmt::Write;

use crate::text::write_sample;

/// Samples by family: Prometheus requires those of one family to be contiguous.
#[derive(Default)]
pub struct Samples(BTreeMap<&'static str, (&'static str, String)>);

impl Samples {
    /// Adds a sample to a family of type `kind`: `counter` or `gauge`.
    pub fn add(&mut self, name: &'static str, kind: &'static str, labels: &[(&str, &str)], value: f64) {
        self.put(name, kind, labels, value, None);
    }

    /// Adds a sample with the timestamp `at`, in Unix milliseconds.
    pub fn add_at(
        &mut self,
        name: &'static str,
        kind: &'static str,
        labels: &[(&str, &str)],
        value: f64,
        at: i64,
    ) {
        self.put(name, kind, labels, value, Some(at));
    }

    fn put(
        &mut self,
        name: &'static str,
        kind: &'static str,
        labels: &[(&str, &str)],
        value: f64,
        at: Option<i64>,
    ) {
        let (_, out) = self.0.entry(name).or_insert_with(|| (kind, String::new()));
        match at {
            Some(at) => write_sample(out, name, labels, &format_args!("{value} {at}")),
            None => write_sample(out, name, labels, &value),
        }
    }

    pub fn render(&self, out: &mut String) {
        for (name, (kind, samples)) in &self.0 {
            let _ = write!(out, "# TYPE {name} {kind}\n{samples}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_grouped_by_family() {
        let mut samples = Samples::default();
        samples.add("b", "gauge", &[("x", "say \"hi\"\\\n"), ("y", "ä")], 1.5);
        samples.add_at("a_total", "counter", &[], 2.0, 1000);
        samples.add("b", "gauge", &[("x", "1")], 3.0);
        let mut out = String::new();
        samples.render(&mut out);
        let lines = [
            "# TYPE a_total counter",
            "a_total 2 1000",
            "# TYPE b gauge",
            r#"b{x="say \"hi\"\\\n",y="ä"} 1.5"#,
            "b{x=\"1\"} 3",
        ];
        assert_eq!(out.lines().collect::<Vec<_>>(), lines);
    }
}
