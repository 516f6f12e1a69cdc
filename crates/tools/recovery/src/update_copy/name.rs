//! The name of an update's copy on the nodes. Pure.

use std::fmt;

use jiff::Timestamp;
use journal::{Journal, Step};

use crate::latest_backup::NAME_FORMAT;
use crate::volumes::short_hash;

const MARK: &str = ".copy";

/// The name of an update's copy on the nodes, such as `20270109-155106-1f3a.copy2`.
///
/// It begins like a backup's name, with the time, so the names of both kinds sort together. It ends with the number of
/// the copy's places, which shows whether the nodes still have them all.
#[derive(Clone, Debug, PartialEq)]
pub struct CopyName {
    text: String,
    places: usize,
    /// The names of the parts in the trash, if the nodes do not know them by `text`.
    parts: Vec<String>,
}

impl CopyName {
    /// `owner` distinguishes the copies that begin in the same second.
    pub(super) fn new(began: Timestamp, owner: &str, places: usize) -> CopyName {
        let unique = short_hash(&[owner, &began.to_string()]);
        CopyName {
            text: format!("{}-{unique:.4}{MARK}{places}", began.strftime(NAME_FORMAT)),
            places,
            parts: Vec::new(),
        }
    }

    /// `None` for any other name, such as a backup's.
    pub fn parse(name: &str) -> Option<CopyName> {
        Some(CopyName {
            text: name.to_owned(),
            places: name.rsplit_once(MARK)?.1.parse().ok()?,
            parts: Vec::new(),
        })
    }

    /// The name of the files that `step` has replaced when it restored a copy. They can return as a copy does, under
    /// the step's ID. `None` for other steps.
    pub fn of_replaced(step: &Step) -> Option<CopyName> {
        let parts: Vec<String> = step.places.iter().filter_map(|place| place.kept.clone()).collect();
        let is_whole = step.is_from_trash() && super::restored_by(step).is_some() && step.is_finished();
        (is_whole && !parts.is_empty()).then(|| CopyName {
            text: step.id.clone(),
            places: parts.len(),
            parts,
        })
    }

    /// The copy, or the files that a restore of a copy has replaced, of this name. `None` for a backup's name.
    pub fn find(journal: &Journal, name: &str) -> Option<CopyName> {
        CopyName::parse(name).or_else(|| CopyName::of_replaced(journal.step(name)?))
    }

    /// The names by which the nodes list the parts.
    pub(super) fn names_in_trash(&self) -> impl Iterator<Item = &String> {
        self.parts.iter().chain([&self.text])
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    pub fn places(&self) -> usize {
        self.places
    }
}

impl fmt::Display for CopyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_name_of_a_copy_differs_from_that_of_a_backup() {
        assert_eq!(CopyName::parse("20270109-155106-1f3a.copy12").map(|name| name.places()), Some(12));
        assert_eq!(CopyName::parse("20270109-155106-1f3a"), None);

        let new = CopyName::new(Timestamp::UNIX_EPOCH, "shop/web", 2);
        assert!(new.as_str().starts_with("19700101-000000-"), "{new}");
        assert_eq!(CopyName::parse(new.as_str()), Some(new));
    }
}
