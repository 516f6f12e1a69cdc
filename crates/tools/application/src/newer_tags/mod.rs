//! Decides which tags of a repository are newer versions of the one that runs. Pure.
//!
//! Tags follow no standard, so only tags of the same *form* are compared: the same text before and after the version,
//! and as many numbers in it. `16-alpine` leads to `17-alpine`, but neither to `17`, `17.2-alpine` nor
//! `18beta1-alpine`.

#[cfg(test)]
mod tests;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::versions::NewerTag;

/// The largest jump from one major version to the next that counts as plausible when newer image tags are chosen.
/// MariaDB went from 5 to 10, whereas a tag 14.3.9 beside 5.1.2 is an accident of packaging. Large numbers, which count
/// builds, may instead grow by half. See [`plausible_majors`] for the exception.
const MAJOR_STEP_MAX: u64 = 6;
/// The smallest number in a tag that is taken for a date or a build number instead of a version. Such a tag is ignored,
/// unless the running tag has a similarly large number in the same position.
const STAMP_MIN: u64 = 100_000;
const YEARS: RangeInclusive<u64> = 2000..=2099;
/// The possible lengths of an abbreviated or full commit hash.
const HASH_LENGTHS: RangeInclusive<usize> = 7..=64;
/// The words in a tag's suffix whose number may change between newer tags. The number counts rebuilds, as in `-ls250`
/// and `-r5`, or is the version of a base that gets replaced, as in `-alpine3.20`.
const COUNTERS: [&str; 4] = ["ls", "r", "alpine", "k3s"];
const PRERELEASES: [&str; 5] = ["alpha", "beta", "rc", "a", "b"];
/// The words that mark a prerelease only if a number follows, as in `-dev3`. Without a number, a word such as `dev`
/// names a channel or a variant.
const NUMBERED_PRERELEASES: [&str; 5] = ["dev", "ea", "m", "pre", "preview"];
/// The text that marks a security fix of a release, as in Grafana's `1.2.3-security-01`. Such a tag counts as newer
/// than `1.2.3`.
const SECURITY_FIX: &str = "-security-";

/// A tag that names a version, such as `v1.2.3-r5`.
struct Version<'a> {
    /// The text before the numbers, such as `v`.
    prefix: &'a str,
    numbers: Vec<u64>,
    /// Whether a number has a leading zero, as in `24.04`.
    is_padded: bool,
    /// The text after the numbers, without a prerelease's mark, and with a placeholder for each counter and hash: `-r#`.
    suffix: String,
    counters: Vec<u64>,
    is_prerelease: bool,
}

/// Whether a tag names a version, so that a repository's other tags are worth listing.
pub fn is_version(tag: &str) -> bool {
    Version::parse(tag).is_some()
}

/// Orders two tags by their versions. `None` unless both are versions with the same text around their numbers. Of tags
/// with more and fewer numbers, such as `16` and `16.4`, only the numbers that both have count.
pub fn compare(one: &str, other: &str) -> Option<Ordering> {
    let (one, other) = (Version::parse(one)?, Version::parse(other)?);
    if one.prefix != other.prefix || one.suffix != other.suffix {
        return None;
    }

    let shared = one.numbers.len().min(other.numbers.len());
    Some(match one.numbers.len() == other.numbers.len() {
        true => one.rank().cmp(&other.rank()),
        false => one.numbers[..shared].cmp(&other.numbers[..shared]),
    })
}

/// Returns the `tags` that are worth offering in place of the tag `running`, the nearest first: the newest of its minor
/// version, the newest of its major version, and the newest of all. Each is included only if it is higher than the one
/// before. Only tags of the same form count (the same text around the version, and as many numbers), and no prereleases
/// or implausible leaps of the major version.
pub fn newer_tags(running: &str, tags: &[String]) -> Vec<NewerTag> {
    let Some(running) = Version::parse(running) else { return Vec::new() };
    let mut family: Vec<(&String, Version<'_>)> =
        tags.iter().filter_map(|tag| Some((tag, Version::parse(tag)?))).collect();
    family.retain(|(_, version)| {
        !version.is_prerelease && version.prefix == running.prefix && version.suffix == running.suffix
    });

    let mut candidates: Vec<_> = family.iter().filter(|(_, version)| version.can_follow(&running)).collect();
    let majors = plausible_majors(&running, &candidates, &family);
    candidates.retain(|(_, version)| majors.contains(&version.numbers[0]));

    newest_of_each_step(&running, candidates)
}

/// Merges the results of [`newer_tags`] for two parts of a repository's tags. Major versions are not checked for
/// plausibility again: each part has passed that check, and the few tags in the results would be too few to pass it.
pub fn merge_newer_tags(running: &str, first: &[NewerTag], second: &[NewerTag]) -> Vec<NewerTag> {
    let Some(running) = Version::parse(running) else { return Vec::new() };
    let tags = first.iter().chain(second).map(|newer| &newer.tag);
    let versions: Vec<_> = tags.filter_map(|tag| Some((tag, Version::parse(tag)?))).collect();
    newest_of_each_step(
        &running,
        versions.iter().filter(|(_, version)| version.can_follow(&running)).collect(),
    )
}

fn newest_of_each_step(running: &Version<'_>, candidates: Vec<&(&String, Version<'_>)>) -> Vec<NewerTag> {
    let mut newest: BTreeMap<Step, &(&String, Version<'_>)> = BTreeMap::new();
    for candidate in candidates {
        let known = newest.entry(running.step_to(&candidate.1)).or_insert(candidate);
        if candidate.1.rank() > known.1.rank() {
            *known = candidate;
        }
    }
    newest
        .into_iter()
        .map(|(step, (tag, _))| NewerTag { tag: (*tag).clone(), is_major: step >= Step::Breaking })
        .collect()
}

/// How far a newer tag's version is from the version in the running image's tag.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Patch,
    Minor,
    /// Another minor version below 1.0, which by convention may change anything.
    Breaking,
    /// Another major version or, in a version that begins with a year, another month. A date does not say how much has
    /// changed.
    Major,
}

/// Returns the major versions among `candidates` that follow the running one without an implausible leap. After a leap,
/// a major version counts only if the repository has it both alone and with a minor version, as `26` and `26.1`. A
/// stray tag has no such aliases. `family` is all of the repository's tags with the running tag's prefix and suffix,
/// other than prereleases.
fn plausible_majors(
    running: &Version<'_>,
    candidates: &[&(&String, Version<'_>)],
    family: &[(&String, Version<'_>)],
) -> BTreeSet<u64> {
    let majors = |length: usize| -> BTreeSet<u64> {
        let chosen = family.iter().filter(|(_, version)| version.numbers.len() == length);
        chosen.map(|(_, version)| version.numbers[0]).collect()
    };
    let aliased = &majors(1) & &majors(2);

    let mut last = running.numbers[0];
    let mut plausible = BTreeSet::from([last]);
    for major in candidates.iter().map(|(_, version)| version.numbers[0]).collect::<BTreeSet<u64>>() {
        let is_near = major - last <= MAJOR_STEP_MAX.max(last / 2);
        if is_near || aliased.contains(&major) {
            plausible.insert(major);
            last = major;
        }
    }
    plausible
}

impl<'a> Version<'a> {
    fn parse(tag: &'a str) -> Option<Version<'a>> {
        if !tag.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte)) {
            return None;
        }

        let mut starts = tag.match_indices(|next: char| next.is_ascii_digit()).map(|(start, _)| start);
        starts.find_map(|start| Version::parse_at(tag, start))
    }

    /// Parses `tag` as a version whose numbers begin at the byte offset `start`. A single number after a word, as in
    /// `pr-123`, is no version unless it is a date.
    fn parse_at(tag: &'a str, start: usize) -> Option<Version<'a>> {
        let (prefix, text) = tag.split_at(start);
        let word = prefix.strip_suffix('v').unwrap_or(prefix);
        let follows_word = word.ends_with('-') || word.strip_suffix('.').is_some_and(is_word);
        if !word.is_empty() && !follows_word || is_hash(text.split('-').next()?) {
            return None;
        }

        let (digits, rest) = split_numbers(text);
        let numbers: Vec<u64> = digits.iter().map(|digits| digits.parse().ok()).collect::<Option<_>>()?;
        if follows_word && numbers.len() == 1 && !is_date(digits[0]) {
            return None;
        }

        let (rest, is_prerelease) = without_prerelease(rest);
        let (suffix, counters) = split_counters(rest);
        let is_padded = digits.iter().any(|digits| digits.len() > 1 && digits.starts_with('0'));
        Some(Version { prefix, numbers, is_padded, suffix, counters, is_prerelease })
    }

    /// Returns the sort key that orders versions with the same prefix and suffix, the newest last: the numbers, whether
    /// it is a final release, and the counters in its suffix, such as the 5 of `-r5`.
    fn rank(&self) -> (&[u64], bool, &[u64]) {
        (&self.numbers, !self.is_prerelease, &self.counters)
    }

    /// Whether this version, which must have the prefix and suffix of `running`, can be offered as its successor: it is
    /// higher, has as many numbers, and has no date, build number or year where `running` has an ordinary number.
    fn can_follow(&self, running: &Version<'_>) -> bool {
        let is_stamp = |(own, theirs): (&u64, &u64)| *own >= STAMP_MIN && *theirs < own / 10;
        // Ubuntu's 24.04 follows 23.10, but a year and its padded month do not follow 8.1.
        let is_other_scheme = self.is_padded && self.numbers[0] >= 10 && running.numbers[0] < 10;

        self.numbers.len() == running.numbers.len()
            && self.rank() > running.rank()
            && !self.numbers.iter().zip(&running.numbers).any(is_stamp)
            && !is_other_scheme
    }

    fn step_to(&self, newer: &Version<'_>) -> Step {
        let kept = self.numbers.iter().zip(&newer.numbers).take_while(|(own, theirs)| own == theirs).count();
        match kept {
            _ if kept == self.numbers.len() => Step::Patch,
            0 => Step::Major,
            1 if YEARS.contains(&self.numbers[0]) => Step::Major,
            1 if self.numbers[0] == 0 => Step::Breaking,
            1 => Step::Minor,
            _ => Step::Patch,
        }
    }
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphabetic())
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether digits are a day such as `20240131`, with or without a time after it.
fn is_date(text: &str) -> bool {
    is_number(text) && text.len() >= 8 && text.starts_with("20") && ("01"..="12").contains(&&text[4..6])
}

/// Whether a text looks like the hash of a commit: 7 to 64 hexadecimal digits, which may all be decimal, unless they
/// are a date.
fn is_hash(text: &str) -> bool {
    HASH_LENGTHS.contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit()) && !is_date(text)
}

/// Splits a text after its leading digits.
fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

/// Splits `1.2.3-alpine` into its numbers and `-alpine`. A date such as `2024-01-31T10-00-00Z` has other separators.
fn split_numbers(text: &str) -> (Vec<&str>, &str) {
    let (first, mut rest) = split_digits(text);
    let is_dashed_date = first.parse().is_ok_and(|year| YEARS.contains(&year)) && rest.starts_with('-');
    let separators: &[char] = if is_dashed_date { &['-', 'T'] } else { &['.'] };

    let mut numbers = vec![first];
    while let Some((number, after)) = rest.strip_prefix(separators).map(split_digits)
        && !number.is_empty()
        && (!is_dashed_date || number.len() == 2)
    {
        numbers.push(number);
        rest = after;
    }
    (numbers, rest)
}

/// Removes a prerelease's mark, such as `-rc.1` or `b2`, from the beginning of the text after a tag's version numbers.
/// Returns the rest, and whether there was such a mark.
fn without_prerelease(suffix: &str) -> (&str, bool) {
    let text = suffix.strip_prefix(['-', '.', '_']).unwrap_or(suffix);
    let (mark, rest) = text.split_at(text.find('-').unwrap_or(text.len()));
    let word = mark.trim_end_matches(|last: char| last.is_ascii_digit() || last == '.');

    let numbered = NUMBERED_PRERELEASES.iter().filter(|_| word != mark);
    let is_mark =
        PRERELEASES.iter().chain(numbered).any(|known| known.eq_ignore_ascii_case(word)) && !is_hash(mark);
    if is_mark { (rest, true) } else { (suffix, false) }
}

/// Splits a tag's suffix into its form, with placeholders for hashes and for the numbers that may grow in newer tags,
/// and these numbers: `-debian-12-r5` gives `-debian-12-r#` and 5. Other numbers, as in `-pg16`, name a variant and
/// stay in the form.
fn split_counters(mut suffix: &str) -> (String, Vec<u64>) {
    let mut form = String::new();
    let mut counters = Vec::new();
    if let Some((number, rest)) = suffix.strip_prefix(SECURITY_FIX).map(split_digits)
        && let Ok(number) = number.parse()
    {
        counters.push(number);
        suffix = rest;
    }

    for (position, piece) in suffix.split_inclusive(['-', '_']).enumerate() {
        let part = piece.trim_end_matches(['-', '_']);
        let name = COUNTERS
            .into_iter()
            .find(|name| part.strip_prefix(name).is_some_and(|number| number.split('.').all(is_number)));
        // A bare number counts builds if it follows the version, as in `1.2.3-4`.
        let is_bare_counter = is_date(part) || position == 1 && is_number(part);

        if is_hash(part) {
            form.push('#');
        } else if name.is_some() || is_bare_counter {
            let name = name.unwrap_or_default();
            counters.extend(part[name.len()..].split('.').filter_map(|number| number.parse::<u64>().ok()));
            form.push_str(name);
            form.push_str(if name.is_empty() { "+" } else { "#" });
        } else {
            form.push_str(part);
        }
        form.push_str(&piece[part.len()..]);
    }
    (form, counters)
}
