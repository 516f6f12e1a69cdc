//! The seeds that a randomized test runs.

/// Those of `ISOPOD_SEEDS`, or else of `default`: numbers and ranges, such as `3,10-20`.
pub fn chosen(default: &str) -> Vec<u64> {
    parse(&std::env::var("ISOPOD_SEEDS").unwrap_or_else(|_| default.to_owned()))
}

fn parse(text: &str) -> Vec<u64> {
    let number =
        |text: &str| text.trim().parse::<u64>().expect("ISOPOD_SEEDS has numbers and ranges: 3,10-20");
    let ranges = text.split(',').map(|range| range.split_once('-').unwrap_or((range, range)));
    let seeds: Vec<u64> = ranges.flat_map(|(first, last)| number(first)..=number(last)).collect();
    assert!(!seeds.is_empty(), "ISOPOD_SEEDS names no seed");
    seeds
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_keep_their_order_and_ranges_include_both_ends() {
        assert_eq!(parse("7, 2-4,1"), [7, 2, 3, 4, 1]);
    }
}
