use super::*;
use crate::DataLocation;
use crate::exclusions::Exclusions;
use crate::listing::{Listing, shown};
use crate::plan::spare_excluded;
use crate::source::Source;

fn patterns(texts: &[&str]) -> Exclusions {
    Exclusions(texts.iter().map(|text| text.parse().unwrap()).collect())
}

/// The volume after the script, as of an instant after the script `later`.
fn list(script: &str, later: &str, excluded: &[&str]) -> Listing {
    let node = TestNode::with(script);
    node.ask(|stream| {
        let opened =
            Source::open_without(stream, vec![DataLocation::Volume("v".into())], vec![patterns(excluded)]);
        let (source, mut listings) = opened.unwrap();
        node.shell(later);
        source.capture(&mut listings, false).unwrap();
        listings.remove(0)
    })
}

fn paths(listing: &Listing) -> Vec<String> {
    listing.records[1..].iter().map(|record| shown(record.path())).collect()
}

#[test]
fn no_pass_lists_excluded_files_and_a_pattern_without_a_match_is_reported() {
    let excluded = ["thumbs", "**/*.tmp", "typo"];
    let listing = list("mkdir a thumbs; touch a/b a/c.tmp thumbs/d", "touch v/e v/f.tmp", &excluded);

    assert_eq!(paths(&listing), ["a", "a/b", "e"]);
    let notes = Vec::from_iter(listing.notes);
    assert_eq!(notes, ["excluded: **/*.tmp, thumbs", "nothing matches the exclusion typo"]);
}

#[test]
fn a_rollback_spares_excluded_files_and_their_directories_but_no_log_of_a_restored_database() {
    let excluded = patterns(&["**/*.tmp", "*-wal"]);
    let mut present = list("mkdir new; touch db db-wal new/a.tmp new/b", "", &[]);
    assert!(spare_excluded(&excluded, &list("touch new", "", &[]), &mut present).is_err());

    spare_excluded(&excluded, &list("truncate -s 512 db", "", &[]), &mut present).unwrap();
    assert_eq!(paths(&present), ["db", "db-wal", "new/b"]);
}
