//! The rules of CoreDNS' plugin `rewrite` that replace a queried name. Pure.
//!
//! The server answers a rewritten name with a CNAME, so a rule's instructions for changing the answer back are not
//! needed.

use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use regex::Regex;

use crate::hosts;
use crate::zone::{Answer, Lookup, TTL_S, Zone};

/// How a rule's text is found in a name.
#[derive(Debug)]
enum Matcher {
    Exact,
    Prefix,
    Suffix,
    Substring,
    Pattern(Regex),
}

/// One rule, such as `rewrite name suffix .a.test .b.test`.
#[derive(Debug)]
pub struct Rewrite {
    matcher: Matcher,
    /// The rule's two arguments, as they are written.
    from: String,
    to: String,
    /// The domains of the rule's server block. The rule applies only to names within them.
    zones: Vec<Name>,
}

/// Whether `options`, the words after a rule, only change the answer back to the queried name.
fn only_restores_name(options: &[&str]) -> bool {
    match options {
        [] | ["answer", "auto"] => true,
        ["answer", "name", _, _, rest @ ..] => only_restores_name(rest),
        _ => false,
    }
}

/// The text in lower case, with the dot that ends a full name.
fn with_last_dot(text: &str) -> String {
    format!("{}.", text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase())
}

impl Rewrite {
    /// Reads the words after `rewrite`. `None` if this server cannot follow the rule.
    pub fn parse(words: &[&str], zones: &[&str]) -> Option<Rewrite> {
        let (kind, from, to, options) = match words.strip_prefix(&["stop"]).unwrap_or(words) {
            ["name", from, to] => ("exact", from, to, &[][..]),
            ["name", kind, from, to, options @ ..] => (*kind, from, to, options),
            _ => return None,
        };
        let matcher = match kind.to_ascii_lowercase().as_str() {
            "exact" => Matcher::Exact,
            "prefix" => Matcher::Prefix,
            "suffix" => Matcher::Suffix,
            "substring" => Matcher::Substring,
            "regex" => Matcher::Pattern(apimachinery::regexp::compile(from).ok()?),
            _ => return None,
        };

        let zones = zones.iter().filter_map(|zone| Name::from_ascii(with_last_dot(zone)).ok()).collect();
        only_restores_name(options).then(|| Rewrite {
            matcher,
            from: from.to_string(),
            to: to.to_string(),
            zones,
        })
    }

    /// The name and its replacement, if the rule is for a single name and that name is within the rule's zones.
    pub fn exact_names(&self) -> Option<(String, String)> {
        let is_in_zones = hosts::name(&self.from).is_some_and(|name| self.is_for(&name));
        (matches!(self.matcher, Matcher::Exact) && is_in_zones).then(|| (self.from.clone(), self.to.clone()))
    }

    /// Why the rule can have no effect, or only a wrong one. The cluster's own names are never rewritten.
    pub fn problem(&self, cluster: &Zone) -> Option<String> {
        let Rewrite { from, to, .. } = self;
        let unescaped = format!(".{}", from.replace(['\\', '[', ']', '$'], ""));
        if with_last_dot(&unescaped).ends_with(&format!(".{}.", cluster.domain())) {
            return Some(format!("{from} is within the cluster's domain"));
        }

        let invalid = [from, to].into_iter().find(|text| match self.matcher {
            Matcher::Exact => hosts::name(text).is_none_or(|name| name.is_wildcard()),
            _ => false,
        });
        invalid.map(|text| format!("{text} is no name"))
    }

    fn is_for(&self, name: &Name) -> bool {
        self.zones.iter().any(|zone| zone.zone_of(name))
    }

    /// What the rule makes of `name`, which is in lower case and ends with a dot. `None` if the rule does not match.
    fn apply(&self, name: &str) -> Option<String> {
        let Rewrite { from, to, .. } = self;
        match &self.matcher {
            Matcher::Exact => {
                let is_equal = name.trim_end_matches('.').eq_ignore_ascii_case(from.trim_end_matches('.'));
                is_equal.then(|| to.clone())
            }
            Matcher::Prefix => Some(format!("{to}{}", name.strip_prefix(&from.to_ascii_lowercase())?)),
            Matcher::Suffix => Some(format!("{}{to}", name.strip_suffix(&with_last_dot(from))?)),
            Matcher::Substring => {
                let from = from.to_ascii_lowercase();
                name.contains(&from).then(|| name.replace(&from, to))
            }
            Matcher::Pattern(pattern) => {
                let mut target = to.clone();
                for (number, group) in pattern.captures(name)?.iter().enumerate() {
                    target =
                        target.replace(&format!("{{{number}}}"), group.map_or("", |group| group.as_str()));
                }
                Some(target)
            }
        }
    }
}

/// Answers a query by the first rule that matches. `None` if no rule matches, or the rule leaves the name as it is.
pub fn lookup(rules: &[Rewrite], name: &Name, kind: RecordType) -> Option<Lookup> {
    if rules.is_empty() {
        return None;
    }
    let text = with_last_dot(&name.to_ascii());
    let target = rules.iter().filter(|rule| rule.is_for(name)).find_map(|rule| rule.apply(&text))?;

    // A name that was meant to be replaced must not reach the outside resolvers.
    let Some(target) = hosts::name(&target) else { return Some(Lookup::NxDomain) };
    if target == *name {
        return None;
    }
    let records = vec![Record::from_rdata(name.clone(), TTL_S, RData::CNAME(CNAME(target.clone())))];
    let chase = (kind != RecordType::CNAME).then_some(target);
    Some(Lookup::Found(Answer { records, chase, ..Answer::default() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The target of the CNAME for `name`, or else what the lookup gives.
    fn rewritten(lines: &str, zone: &str, name: &str) -> String {
        let read = |line: &str| Rewrite::parse(&line.split(' ').collect::<Vec<_>>(), &[zone]).unwrap();
        let rules: Vec<Rewrite> = lines.lines().map(read).collect();
        match lookup(&rules, &Name::from_ascii(name).unwrap(), RecordType::A) {
            Some(Lookup::Found(answer)) => answer.chase.unwrap().to_ascii(),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn the_first_rule_that_matches_replaces_the_name() {
        for (rules, name, want) in [
            ("name A.test b.test", "a.TEST.", "b.test."),
            ("name exact a.test b.test answer auto", "x.a.test.", "None"),
            ("name suffix .a.test .b.test", "x.y.a.test.", "x.y.b.test."),
            ("stop name suffix .a.test. .b.test answer auto", "a.test.", "None"),
            ("name prefix old- new-", "old-x.test.", "new-x.test."),
            ("name substring .eu. .us.", "x.eu.test.", "x.us.test."),
            (r"name regex (.*)\.a\.test proxy.b.test", "x.a.test.", "proxy.b.test."),
            (r"name regex ^(\w+)-(\w+)\.test\.$ {2}.{1}.b answer name (.*) {1}", "X-y.test.", "y.x.b."),
            (r"name regex (.*)\.test proxy.test", "proxy.test.", "None"),
            (r"name regex (x?)a\.test {1}.b", "a.test.", "Some(NxDomain)"),
            ("name suffix .test .first\nname a.test second", "a.test.", "a.first."),
        ] {
            assert_eq!(rewritten(rules, ".", name), want, "{rules}");
        }
    }

    #[test]
    fn a_rule_applies_only_within_the_zone_of_its_block() {
        assert_eq!(rewritten("name regex .* proxy", "a.test", "x.a.test."), "proxy.");
        assert_eq!(rewritten("name regex .* proxy", "a.test", "x.b.test."), "None");
    }
}
