//! Puts Isopod's figures beside upstream's, the worst first.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result};

/// No work should cost more than so many times as much at ten times the size.
const GROWTH_MAX: f64 = 15.0;
/// Upstream should need at least so many times our CPU time.
const RATIO_MIN: f64 = 3.0;

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Flags {
    /// What `testkit requests` has printed for Isopod
    ours: PathBuf,
    /// The same for upstream; may be empty
    upstream: PathBuf,
}

/// Milliseconds by work and size.
type Figures<'a> = BTreeMap<&'a str, BTreeMap<usize, f64>>;

#[derive(Debug, PartialEq)]
struct Row<'a> {
    work: &'a str,
    /// The larger one, to which all but `small` refers.
    size: usize,
    small: f64,
    large: f64,
    upstream: Option<f64>,
}

impl Row<'_> {
    fn growth(&self) -> f64 {
        self.large / self.small
    }

    fn ratio(&self) -> Option<f64> {
        self.upstream.map(|upstream| upstream / self.large)
    }

    /// Above 1 if the row misses an aim.
    fn badness(&self) -> f64 {
        self.ratio().map_or(0.0, |ratio| RATIO_MIN / ratio).max(self.growth() / GROWTH_MAX)
    }
}

fn parse(text: &str) -> Result<Figures<'_>> {
    let mut figures = Figures::new();
    for line in text.lines() {
        let [work, size, cost] = Vec::from_iter(line.split('\t'))[..] else {
            anyhow::bail!("{line:?} is no figure")
        };
        figures.entry(work).or_default().insert(size.parse()?, cost.parse()?);
    }
    Ok(figures)
}

fn rank<'a>(ours: &Figures<'a>, upstream: &Figures<'_>) -> Vec<Row<'a>> {
    let rows = ours.iter().filter_map(|(work, costs)| {
        let ((_, &small), (&size, &large)) = costs.first_key_value().zip(costs.last_key_value())?;
        let upstream = upstream.get(work).and_then(|costs| costs.get(&size)).copied();
        Some(Row { work, size, small, large, upstream })
    });

    let mut rows: Vec<Row<'_>> = rows.collect();
    rows.sort_by(|a, b| b.badness().total_cmp(&a.badness()));
    rows
}

pub fn run(flags: &Flags) -> Result<()> {
    let read =
        |path: &PathBuf| std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()));
    let (ours, upstream) = (read(&flags.ours)?, read(&flags.upstream)?);
    let rows = rank(&parse(&ours)?, &parse(&upstream)?);

    println!(
        "{:58}{:>7}{:>11}{:>11}{:>8}{:>11}{:>7}",
        "CPU time in ms", "size", "a tenth", "Isopod", "growth", "upstream", "ratio"
    );
    for row @ Row { work, size, small, large, .. } in &rows {
        let beside =
            row.upstream.zip(row.ratio()).map(|(upstream, ratio)| format!("{upstream:11.2}{ratio:7.1}"));
        println!(
            "{work:58}{size:7}{small:11.2}{large:11.2}{:8.1}{}",
            row.growth(),
            beside.unwrap_or_default()
        );
    }

    let missing = rows.iter().filter(|row| row.badness() > 1.0).count();
    println!("{missing} of {} grow by more than {GROWTH_MAX}, or have a ratio below {RATIO_MIN}", rows.len());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_row_that_is_farthest_from_either_aim_comes_first() {
        let ours = "good\t1\t1\ngood\t10\t10\ngrowing\t10\t60\ngrowing\t1\t1\nslow\t1\t5\nslow\t10\t10\n";
        let rows = rank(&parse(ours).unwrap(), &parse("good\t10\t100\nslow\t10\t15\n").unwrap());

        assert_eq!(Vec::from_iter(rows.iter().map(|row| row.work)), ["growing", "slow", "good"]);
        assert_eq!((rows[0].growth(), rows[1].ratio()), (60.0, Some(1.5)));
        assert!(parse("a\t1").is_err());
    }
}
