//! Families of counters, gauges and histograms, distinguished by labels.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::native::NativeGate;
use crate::text::{FamilyWriter, Label};
use crate::{Histogram, Timer};

/// The maximum number of label sets per family; further ones are dropped.
const SERIES_MAX: usize = 1000;

/// Upper bounds of a histogram's buckets, in the family's unit.
pub type Bounds = &'static [f64];

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Counter,
    Gauge,
    Histogram(Bounds),
}

#[derive(Default)]
struct Series {
    value: f64,
    observed: Histogram,
}

/// One family: a name and a series for every set of label values.
pub struct Family {
    name: &'static str,
    help: &'static str,
    labels: &'static [&'static str],
    kind: Kind,
    native: NativeGate,
    series: Mutex<BTreeMap<Vec<String>, Series>>,
    /// Counters that are updated without a label lookup.
    cells: Mutex<BTreeMap<Vec<String>, Arc<AtomicU64>>>,
    timers: Mutex<BTreeMap<Vec<String>, Arc<Timer>>>,
}

/// The series with these label values; `None` if it is new and the family is full.
fn find_or_insert<'a, T>(
    all: &'a mut BTreeMap<Vec<String>, T>,
    values: &[&str],
    new: &dyn Fn() -> T,
) -> Option<&'a mut T> {
    // Most families have a few series, and comparing them all is cheaper than allocating a key.
    if let Some(i) = all.keys().take(8).position(|key| key == values) {
        return all.values_mut().nth(i);
    }
    let key: Vec<String> = values.iter().map(|v| (*v).to_owned()).collect();
    (all.len() < SERIES_MAX || all.contains_key(&key)).then(|| all.entry(key).or_insert_with(new))
}

impl Family {
    fn change(&self, values: &[&str], change: impl FnOnce(&mut Series)) {
        if let Some(series) = find_or_insert(&mut self.series.lock(), values, &Series::default) {
            change(series);
        }
    }

    /// Returns a handle to a counter or integer gauge, for updates without a label lookup. A counter is exported once
    /// it is not zero.
    pub fn cell(&self, values: &[&str]) -> Arc<AtomicU64> {
        find_or_insert(&mut self.cells.lock(), values, &Arc::default).cloned().unwrap_or_default()
    }

    /// Returns a handle to a histogram, for updates without a label lookup. It is exported after its first observation.
    pub fn timer(&self, values: &[&str]) -> Arc<Timer> {
        let Kind::Histogram(bounds) = self.kind else { return Arc::new(Timer::new(&[], &self.native)) };
        let new = || Arc::new(Timer::new(bounds, &self.native));
        find_or_insert(&mut self.timers.lock(), values, &new).cloned().unwrap_or_else(new)
    }

    /// Increments a counter.
    pub fn inc(&self, values: &[&str]) {
        self.add(values, 1.0);
    }

    pub fn add(&self, values: &[&str], more: f64) {
        self.change(values, |s| s.value += more);
    }

    pub fn set(&self, values: &[&str], value: f64) {
        self.change(values, |s| s.value = value);
    }

    /// Sets a gauge to the present time, in seconds.
    pub fn set_to_now(&self, values: &[&str]) {
        self.set(values, jiff::Timestamp::now().as_duration().as_secs_f64());
    }

    pub fn observe(&self, values: &[&str], value: f64) {
        let Kind::Histogram(bounds) = self.kind else { return };
        self.change(values, |s| s.observed.observe(bounds, value, self.native.records()));
    }

    pub fn took(&self, values: &[&str], time: Duration) {
        self.observe(values, time.as_secs_f64());
    }

    /// Deletes the series whose label values match `gone`.
    pub fn forget(&self, gone: impl Fn(&[String]) -> bool) {
        let mut series = self.series.lock();
        series.retain(|values, _| !gone(values));
        self.cells.lock().retain(|values, _| !gone(values));
        self.timers.lock().retain(|values, _| !gone(values));
    }

    /// As [`Family::forget`], for a gauge of work in progress: a series stays until that work has ended.
    pub fn forget_if_zero(&self, gone: impl Fn(&[String]) -> bool) {
        self.series.lock().retain(|values, series| series.value != 0.0 || !gone(values));
    }

    /// The value of a series; for a histogram, its count.
    pub fn get(&self, values: &[&str]) -> f64 {
        let series = self.series.lock();
        let found = series.iter().find(|(k, _)| k.iter().map(String::as_str).eq(values.iter().copied()));
        found.map_or(0.0, |(_, s)| {
            if matches!(self.kind, Kind::Histogram(_)) { s.observed.count as f64 } else { s.value }
        })
    }

    fn render(&self, out: &mut String, native: bool) {
        let mut series = self.series.lock();
        for (values, cell) in self.cells.lock().iter() {
            let count = cell.load(Ordering::Relaxed);
            // A series that returned to zero is still exported, and a gauge is exported even at zero.
            if count > 0 || self.kind == Kind::Gauge || series.contains_key(values) {
                series.entry(values.clone()).or_default().value = count as f64;
            }
        }
        for (values, timer) in self.timers.lock().iter() {
            let observed = timer.observed();
            if observed.count > 0 {
                series.entry(values.clone()).or_default().observed = observed;
            }
        }
        if self.kind != Kind::Gauge && self.labels.is_empty() {
            // It has no labels, and exists from the beginning.
            series.entry(Vec::new()).or_default();
        }
        if series.is_empty() {
            return;
        }
        let kind = match self.kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram(_) => "histogram",
        };
        let mut writer = FamilyWriter::new(out, self.name, kind, self.help);
        for (values, series) in series.iter() {
            let labels: Vec<Label<'_>> =
                self.labels.iter().zip(values).map(|(l, v)| (*l, v.as_str())).collect();
            match self.kind {
                Kind::Histogram(bounds) => writer.observations(&labels, bounds, &series.observed, native),
                Kind::Counter | Kind::Gauge => writer.sample(&labels, series.value),
            }
        }
    }
}

/// The metric families of one server; clones share them.
#[derive(Clone, Default)]
pub struct Families {
    all: Arc<Mutex<Vec<Arc<Family>>>>,
    native: NativeGate,
}

impl std::fmt::Debug for Families {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Families")
    }
}

impl Families {
    fn family(
        &self,
        name: &'static str,
        help: &'static str,
        labels: &'static [&'static str],
        kind: Kind,
    ) -> Arc<Family> {
        let mut all = self.all.lock();
        if let Some(known) = all.iter().find(|f| f.name == name) {
            return known.clone();
        }
        let family = Arc::new(Family {
            name,
            help,
            labels,
            kind,
            native: self.native.clone(),
            series: Mutex::default(),
            cells: Mutex::default(),
            timers: Mutex::default(),
        });
        all.push(family.clone());
        family
    }

    /// The counter of that name, registered on first use.
    pub fn counter(
        &self,
        name: &'static str,
        help: &'static str,
        labels: &'static [&'static str],
    ) -> Arc<Family> {
        self.family(name, help, labels, Kind::Counter)
    }

    pub fn gauge(
        &self,
        name: &'static str,
        help: &'static str,
        labels: &'static [&'static str],
    ) -> Arc<Family> {
        self.family(name, help, labels, Kind::Gauge)
    }

    pub fn histogram(
        &self,
        name: &'static str,
        help: &'static str,
        labels: &'static [&'static str],
        bounds: Bounds,
    ) -> Arc<Family> {
        self.family(name, help, labels, Kind::Histogram(bounds))
    }

    /// Deletes the series whose value of `label` is `gone`, in all families whose name begins with `prefix`.
    pub fn forget(&self, prefix: &str, label: &str, gone: &dyn Fn(&str) -> bool) {
        for family in self.all.lock().iter().filter(|family| family.name.starts_with(prefix)) {
            if let Some(position) = family.labels.iter().position(|name| *name == label) {
                family.forget(|values| values.get(position).is_some_and(|value| gone(value)));
            }
        }
    }

    /// Resets counters and histograms; gauges keep their value.
    pub fn reset(&self) {
        for family in self.all.lock().iter().filter(|f| f.kind != Kind::Gauge) {
            family.series.lock().clear();
            for cell in family.cells.lock().values() {
                cell.store(0, Ordering::Relaxed);
            }
            family.timers.lock().values().for_each(|timer| timer.reset());
        }
    }

    /// Only the first call counts, because buckets that were not recorded cannot be shown later.
    pub fn show_native_histograms(&self, shown: bool) {
        self.native.decide(shown);
    }

    pub fn shows_native_histograms(&self) -> bool {
        self.native.shows()
    }

    pub fn records_native_histograms(&self) -> bool {
        self.native.records()
    }

    pub fn render(&self, out: &mut String) {
        for family in self.all.lock().iter() {
            family.render(out, self.shows_native_histograms());
        }
    }
}

/// `sha256:` and a digest, as upstream uses for label values that are too long or sensitive. Empty input gives an empty
/// string.
pub fn hash(text: &[u8]) -> String {
    use sha2::Digest as _;
    if text.is_empty() {
        return String::new();
    }
    format!("sha256:{}", hex::encode(sha2::Sha256::digest(text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_without_labels_are_exported_from_the_beginning() {
        let families = Families::default();
        families.counter("a_total", "As.", &[]);
        families.histogram("b_seconds", "Bs.", &[], &[1.0]);
        let mut out = String::new();
        families.render(&mut out);
        assert_eq!(
            out,
            "# HELP a_total As.\n# TYPE a_total counter\na_total 0\n\
             # HELP b_seconds Bs.\n# TYPE b_seconds histogram\nb_seconds_bucket{le=\"1\"} 0\n\
             b_seconds_bucket{le=\"+Inf\"} 0\nb_seconds_sum 0\nb_seconds_count 0\n"
        );
    }

    #[test]
    fn a_gauge_is_exported_at_zero() {
        let families = Families::default();
        families.gauge("depth", "As.", &["name"]).cell(&["a"]);
        families.counter("adds", "As.", &["name"]).cell(&["a"]);
        let mut out = String::new();
        families.render(&mut out);
        assert_eq!(out, "# HELP depth As.\n# TYPE depth gauge\ndepth{name=\"a\"} 0\n");
    }

    #[test]
    fn renders_counters_gauges_and_histograms() {
        let families = Families::default();
        families.counter("a_total", "As.", &["x"]).inc(&["1"]);
        families.counter("a_total", "As.", &["x"]).inc(&["1"]);
        families.gauge("b", "Bs.", &[]).set(&[], 2.5);
        let histogram = families.histogram("c_seconds", "Cs.", &["y"], &[0.1, 1.0]);
        histogram.took(&["z"], Duration::from_millis(500));
        histogram.observe(&["z"], 3.0);
        families.gauge("unused", "Nothing.", &[]);
        families.counter("d_total", "Ds.", &["x"]).cell(&["1"]).fetch_add(2, Ordering::Relaxed);
        families.counter("d_total", "Ds.", &["x"]).cell(&["2"]);
        let timed = families.histogram("e_seconds", "Es.", &[], &[1.0]);
        let timer = timed.timer(&[]);
        timer.took(Duration::from_millis(100));
        // Another thread's are counted with them.
        std::thread::scope(|scope| scope.spawn(|| timer.took(Duration::from_millis(400))).join()).unwrap();
        let mut out = String::new();
        families.render(&mut out);
        assert_eq!(
            out,
            "# HELP a_total As.\n# TYPE a_total counter\na_total{x=\"1\"} 2\n\
             # HELP b Bs.\n# TYPE b gauge\nb 2.5\n\
             # HELP c_seconds Cs.\n# TYPE c_seconds histogram\nc_seconds_bucket{y=\"z\",le=\"0.1\"} 0\n\
             c_seconds_bucket{y=\"z\",le=\"1\"} 1\nc_seconds_bucket{y=\"z\",le=\"+Inf\"} 2\n\
             c_seconds_sum{y=\"z\"} 3.5\nc_seconds_count{y=\"z\"} 2\n\
             # HELP d_total Ds.\n# TYPE d_total counter\nd_total{x=\"1\"} 2\n\
             # HELP e_seconds Es.\n# TYPE e_seconds histogram\ne_seconds_bucket{le=\"1\"} 2\n\
             e_seconds_bucket{le=\"+Inf\"} 2\ne_seconds_sum 0.5\ne_seconds_count 2\n"
        );
        families.counter("a_total", "As.", &["x"]).forget(|v| v[0] == "1");
        assert_eq!(families.counter("a_total", "As.", &["x"]).get(&["1"]), 0.0);
        assert_eq!(hash(b""), "");
    }

    #[test]
    fn series_with_handles_are_forgotten_too() {
        let families = Families::default();
        families.gauge("a_depth", "As.", &["kind", "name"]).cell(&["x", "gone"]);
        families.histogram("a_seconds", "As.", &["name"], &[1.0]).timer(&["gone"]).took(Duration::ZERO);
        families.counter("b_total", "Bs.", &["name"]).inc(&["gone"]);

        families.forget("a_", "name", &|name| name == "gone");
        let mut out = String::new();
        families.render(&mut out);
        assert_eq!(out, "# HELP b_total Bs.\n# TYPE b_total counter\nb_total{name=\"gone\"} 1\n");
    }

    #[test]
    fn native_buckets_are_recorded_until_the_gate_is_known_to_be_off() {
        for (is_on, want) in [(true, "3 0:2"), (false, "3 0:1")] {
            let families = Families::default();
            let timer = families.histogram("a_seconds", "As.", &[], &[1.0]).timer(&[]);
            timer.took(Duration::from_secs(1));
            assert_eq!(timer.observed().native.to_string(), "3 0:1");

            families.show_native_histograms(is_on);
            timer.took(Duration::from_secs(1));

            assert_eq!(timer.observed().count, 2);
            assert_eq!(timer.observed().native.to_string(), want);
        }
    }
}
