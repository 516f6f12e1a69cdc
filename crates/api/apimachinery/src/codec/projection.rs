//! Cuts stored JSON down to the members that a reader needs, without decoding the rest.

use std::sync::atomic::{AtomicU64, Ordering};

use super::scan;

/// In a path, stands for all members that no other path names.
const OTHERS: &str = "*";
/// Like [`OTHERS`], but their values become null. That is enough to count them.
const OTHER_NAMES: &str = "#";

/// A choice of members. A path that meets a list goes on in each of its items.
#[derive(Clone, Debug)]
pub struct Projection {
    root: Part,
    /// Differs between any two projections that choose different members.
    id: u64,
}

#[derive(Clone, Debug)]
enum Part {
    Whole,
    Null,
    Members(Members),
}

#[derive(Clone, Debug, Default)]
struct Members {
    named: Vec<(String, Part)>,
    others: Option<Box<Part>>,
}

impl Projection {
    /// Chooses the members at these paths, each of which is a list of names. An empty path chooses everything.
    pub fn of_names<'a>(paths: impl IntoIterator<Item = Vec<&'a str>>) -> Projection {
        let mut projection = Projection::empty();
        for path in paths {
            if let Some(part) = projection.root.reach(&path) {
                *part = Part::Whole;
            }
        }
        projection
    }

    /// Chooses the members at dotted paths, which white space separates. A path may end in `*` for all members that no
    /// other path names, or in `#` for only their names.
    pub fn parse(paths: &str) -> Projection {
        let mut projection = Projection::empty();
        for path in paths.split_whitespace() {
            let mut names: Vec<&str> = path.split('.').collect();
            let wildcard = names.pop_if(|last| [OTHERS, OTHER_NAMES].contains(last));

            match (projection.root.reach(&names), wildcard) {
                (Some(part), None) => *part = Part::Whole,
                (Some(Part::Members(members)), Some(wildcard)) => {
                    members.others =
                        Some(Box::new(if wildcard == OTHERS { Part::Whole } else { Part::Null }));
                }
                _ => {}
            }
        }
        projection
    }

    fn empty() -> Projection {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        Projection { root: Part::Members(Members::default()), id: NEXT_ID.fetch_add(1, Ordering::Relaxed) }
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// The JSON of the chosen members of an object. `json` is taken to be valid.
    pub fn apply(&self, json: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(json.len().min(1024));
        self.root.copy(json, scan::after_spaces(json, 0), &mut out);
        out
    }
}

impl Part {
    /// The part at `path`, which is added if it is new. `None` if a part above it is chosen whole.
    fn reach(&mut self, path: &[&str]) -> Option<&mut Part> {
        let Some((name, below)) = path.split_first() else { return Some(self) };
        let Part::Members(Members { named, .. }) = self else { return None };

        let position = named.iter().position(|(known, _)| known == name).unwrap_or_else(|| {
            named.push(((*name).to_owned(), Part::Members(Members::default())));
            named.len() - 1
        });
        named[position].1.reach(below)
    }

    /// Appends this part of the value that begins at `at`, and returns the position after that value.
    fn copy(&self, json: &[u8], at: usize, out: &mut Vec<u8>) -> usize {
        match (self, json.get(at)) {
            (Part::Members(members), Some(b'{')) => members.copy(json, at + 1, out),
            (Part::Members(_), Some(b'[')) => self.copy_items(json, at + 1, out),
            _ => {
                let end = scan::end_of_value(json, at);
                let text = json.get(at..end).unwrap_or_default();
                out.extend_from_slice(if matches!(self, Part::Null) { b"null" } else { text });
                end
            }
        }
    }

    fn copy_items(&self, json: &[u8], mut at: usize, out: &mut Vec<u8>) -> usize {
        out.push(b'[');
        at = scan::after_spaces(json, at);
        while json.get(at).is_some_and(|byte| *byte != b']') {
            at = scan::after_spaces(json, self.copy(json, at, out));
            if json.get(at) != Some(&b',') {
                break;
            }
            out.push(b',');
            at = scan::after_spaces(json, at + 1);
        }

        out.push(b']');
        at + 1
    }
}

impl Members {
    /// `quoted` is a name as it stands in the JSON.
    fn part(&self, quoted: &[u8]) -> Option<&Part> {
        let find = |name: &[u8]| self.named.iter().find(|(known, _)| known.as_bytes() == name);
        let named = match quoted {
            [_, name @ .., _] if !name.contains(&b'\\') => find(name),
            escaped => serde_json::from_slice::<String>(escaped).ok().and_then(|name| find(name.as_bytes())),
        };
        named.map(|(_, part)| part).or(self.others.as_deref())
    }

    fn copy(&self, json: &[u8], mut at: usize, out: &mut Vec<u8>) -> usize {
        out.push(b'{');
        let empty = out.len();
        while let Some(member) = scan::next_member(json, at) {
            at = match self.part(member.quoted_name) {
                Some(part) => {
                    out.extend((out.len() > empty).then_some(b','));
                    out.extend_from_slice(member.quoted_name);
                    out.push(b':');
                    part.copy(json, member.value, out)
                }
                None => scan::end_of_value(json, member.value),
            };
        }

        out.push(b'}');
        scan::after_spaces(json, at) + 1
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn object() -> Value {
        json!({
            "data": {"a": "x\"}".repeat(40), "b": "y".repeat(100)},
            "metadata": {"name": "n", "managedFields": [{"name": "]"}]},
            "spec": {"items": [{"name": "a", "rest": 1}, [{"name": "b", "rest": {}}], [], 3], "none": null},
            "type": "t",
        })
    }

    #[test]
    fn only_the_chosen_members_are_left_however_the_json_is_laid_out() {
        let object = object();
        for (paths, want) in [
            ("", json!({})),
            ("metadata.name type absent.below", json!({"metadata": {"name": "n"}, "type": "t"})),
            ("data.# type.below", json!({"data": {"a": null, "b": null}, "type": "t"})),
            ("spec.items.name", json!({"spec": {"items": [{"name": "a"}, [{"name": "b"}], [], 3]}})),
            ("spec.none.below spec.absent", json!({"spec": {"none": null}})),
            ("metadata.name metadata", json!({"metadata": object["metadata"]})),
            ("metadata metadata.name", json!({"metadata": object["metadata"]})),
            ("data.z spec.z metadata.z *", json!({"data": {}, "metadata": {}, "spec": {}, "type": "t"})),
        ] {
            for text in [format!("{object}"), format!(" {object:#}")] {
                let projected = Projection::parse(paths).apply(text.as_bytes());
                assert_eq!(serde_json::from_slice::<Value>(&projected).unwrap(), want, "{paths}");
            }
        }
    }

    #[test]
    fn a_name_is_plain_text_and_may_be_escaped_in_the_json() {
        let projection = Projection::of_names([vec!["a.b"], vec!["<"], vec!["*"]]);
        let json = br#"{"*":0,"\u003c":1,"a":{"b":2},"a.b":3}"#;

        assert_eq!(projection.apply(json), br#"{"*":0,"\u003c":1,"a.b":3}"#);
        assert_eq!(Projection::of_names([vec!["a"], vec![]]).apply(json), json);
    }

    #[test]
    fn truncated_json_gives_no_more_than_its_own_bytes_and_the_closing_brackets() {
        let json = object().to_string();
        let projection = Projection::parse("data.a metadata spec.items.name");
        for length in 0..json.len() {
            assert!(projection.apply(&json.as_bytes()[..length]).len() <= length + 5);
        }
    }
}
