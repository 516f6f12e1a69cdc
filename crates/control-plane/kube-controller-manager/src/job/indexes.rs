//! Sets of completion indexes and their text form, such as `0,3-5`. A job may have a billion of them, so they are kept as
//! runs.

use std::collections::BTreeMap;

/// First and last index of each run; runs neither touch nor overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Indexes(BTreeMap<i32, i32>);

impl Indexes {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.0.iter().map(|(first, last)| (i64::from(*last) - i64::from(*first) + 1) as usize).sum()
    }

    /// The last index of the run that an index is in.
    pub(super) fn run_end(&self, index: i32) -> Option<i32> {
        self.0.range(..=index).next_back().map(|(_, last)| *last).filter(|last| *last >= index)
    }

    pub(super) fn contains(&self, index: i32) -> bool {
        self.run_end(index).is_some()
    }

    pub(super) fn insert(&mut self, index: i32) {
        self.insert_run(index, index);
    }

    fn insert_run(&mut self, mut first: i32, mut last: i32) {
        if first > last {
            return;
        }
        // Merge the runs that overlap or adjoin the new one, highest first.
        while let Some((start, end)) =
            self.0.range(..=last.saturating_add(1)).next_back().map(|(s, e)| (*s, *e))
            && end >= first.saturating_sub(1)
        {
            self.0.remove(&start);
            (first, last) = (first.min(start), last.max(end));
        }
        self.0.insert(first, last);
    }

    /// How many indexes are in both.
    pub(super) fn shared(&self, other: &Indexes) -> usize {
        let shared = |(first, last): (&i32, &i32)| -> usize {
            let before = other.0.range(..first).next_back();
            let runs = before.into_iter().chain(other.0.range(first..=last));
            let overlap =
                |(start, end): (&i32, &i32)| i64::from(*end.min(last)) - i64::from(*start.max(first)) + 1;
            runs.map(|run| overlap(run).max(0) as usize).sum()
        };
        self.0.iter().map(shared).sum()
    }
}

impl Extend<i32> for Indexes {
    fn extend<T: IntoIterator<Item = i32>>(&mut self, indexes: T) {
        indexes.into_iter().for_each(|index| self.insert(index));
    }
}

/// Parses the indexes below `completions`, skipping invalid entries.
pub(super) fn parse(text: &str, completions: i32) -> Indexes {
    let mut indexes = Indexes::default();
    for part in text.split(',').filter(|p| !p.is_empty()) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        if let (Ok(first), Ok(last)) = (first.parse::<i32>(), last.parse::<i32>()) {
            indexes.insert_run(first.max(0), last.min(completions.saturating_sub(1)));
        }
    }
    indexes
}

pub(super) fn format(indexes: &Indexes) -> String {
    let text = |(first, last): (&i32, &i32)| match last - first {
        0 => first.to_string(),
        1 => format!("{first},{last}"),
        _ => format!("{first}-{last}"),
    };
    indexes.0.iter().map(text).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_sets_are_parsed_and_formatted() {
        for (text, completions, want) in [
            ("", 5, ""),
            ("0,2,3,4,9", 10, "0,2-4,9"),
            ("1-3,7", 3, "1,2"),
            ("a,1-b,2", 5, "2"),
            ("0-9", 10, "0-9"),
            ("5,3,4,0-1,2", 10, "0-5"),
            ("2-8,4,0-9", 10, "0-9"),
            ("0-999999999", i32::MAX, "0-999999999"),
        ] {
            assert_eq!(format(&parse(text, completions)), want);
        }
    }

    #[test]
    fn counts_without_listing() {
        let all = parse("0-999999999", 1_000_000_000);
        let some = parse("1,5-7,999999999", i32::MAX);
        assert_eq!((all.len(), some.len()), (1_000_000_000, 5));
        assert_eq!((all.shared(&some), some.shared(&all)), (5, 5));
        assert_eq!(parse("0-4,8", 10).shared(&parse("3-8", 10)), 3);
        assert_eq!(
            (some.run_end(5), some.run_end(4), some.contains(7), some.contains(8)),
            (Some(7), None, true, false)
        );
    }
}
