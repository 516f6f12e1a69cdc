//! The rule for tags, with a case for each way in which images are commonly tagged.

use super::*;

struct Case {
    name: &'static str,
    running: &'static str,
    /// The repository's tags, with spaces between.
    tags: &'static str,
    /// A major version has an exclamation mark.
    newer: &'static str,
}

#[rustfmt::skip]
const CASES: &[Case] = &[
    Case { name: "the newest of each level", running: "1.2.3", tags: "2.0.1 1.2.9 1.2.4 1.10.0 1.9.7 2.0.0 1.1.9", newer: "1.2.9 1.10.0 2.0.1!" },
    Case { name: "nothing is higher", running: "1.2.3", tags: "1.2.3 1.2.2 latest", newer: "" },
    Case { name: "the suffix stays", running: "16-alpine", tags: "17-alpine 18 18-slim 17.2-alpine 18-alpine3.9", newer: "17-alpine!" },
    Case { name: "the precision stays", running: "1.2", tags: "1.2.5 1.3 2 2.0.0", newer: "1.3" },
    Case { name: "the prefix stays", running: "v1.2", tags: "1.4 v1.3 arm64-v1.5", newer: "v1.3" },
    Case { name: "a word before the version", running: "amd64-1.2", tags: "amd64-1.3 arm64-1.4 1.5", newer: "amd64-1.3" },
    Case { name: "release candidates", running: "1.2.3", tags: "1.3.0-rc.1 1.3.0rc1 1.3.0b2 1.3.0-beta 1.3.0.dev5 1.3.0-M01 1.3.0-nightly", newer: "" },
    Case { name: "a release candidate with a suffix", running: "7-alpine", tags: "8beta1-alpine 8-rc-alpine", newer: "" },
    Case { name: "a release candidate leads to its release", running: "2.0.0-rc.1-slim", tags: "2.0.0-rc.2-slim 2.0.0-slim 1.9.0-slim", newer: "2.0.0-slim" },
    Case { name: "a numbered preview leads to no later preview", running: "2.8-dev3", tags: "2.9-dev3 2.8", newer: "2.8" },
    Case { name: "a security fix follows its release", running: "9.1.2", tags: "9.1.2-security-01 9.1.2-security-02-slim", newer: "9.1.2-security-01" },
    Case { name: "a release follows a security fix", running: "9.1.2-security-01", tags: "9.1.2 9.2.0", newer: "9.2.0" },
    Case { name: "a channel stays", running: "1.2.3-develop", tags: "1.2.4-develop 1.2.5", newer: "1.2.4-develop" },
    Case { name: "a day beside a major version", running: "3", tags: "4 20260102 912", newer: "4!" },
    Case { name: "a dotted date beside versions", running: "10.8.1", tags: "10.9.0 2022.11.3", newer: "10.9.0" },
    Case { name: "a day as a later number", running: "1.2.3", tags: "1.2.20260102 1.20260102.0 1.2.4", newer: "1.2.4" },
    Case { name: "a stray major version", running: "5.0.1", tags: "5.1.0 15.3.2 22.04.1", newer: "5.1.0" },
    Case { name: "a stray version beside old builds' numbers", running: "5.0.1", tags: "14 15 16 15.3.2", newer: "" },
    Case { name: "a padded stray version nearby", running: "8.0.1", tags: "8.1.0 12.04.1", newer: "8.1.0" },
    Case { name: "a leap with an alias", running: "8.1", tags: "8.2 27.1 27", newer: "8.2 27.1!" },
    Case { name: "a short leap", running: "5.5", tags: "10.0 11.2", newer: "11.2!" },
    Case { name: "years as major versions", running: "23.10", tags: "24.04 24.10", newer: "24.10!" },
    Case { name: "calendar versions", running: "2025.3.1", tags: "2025.3.4 2025.12.0 2026.1.2 2026.2.0b1", newer: "2025.3.4 2026.1.2!" },
    Case { name: "a time stamp", running: "RELEASE.2025-03-01T10-00-00Z", tags: "RELEASE.2025-11-02T09-30-00Z RELEASE.2025-12-01T00-00-00Z.fips", newer: "RELEASE.2025-11-02T09-30-00Z!" },
    Case { name: "days follow days", running: "stable-20250301-slim", tags: "stable-20260102-slim testing-20260202-slim", newer: "stable-20260102-slim!" },
    Case { name: "below 1.0, a minor version may break", running: "0.4.1", tags: "0.4.2 0.6.0 1.0.0", newer: "0.4.2 0.6.0! 1.0.0!" },
    Case { name: "numbers of builds", running: "140", tags: "141 180 9000", newer: "180!" },
    Case { name: "a rebuild's counter", running: "1.2.3-r0-ls99", tags: "1.2.3-r0-ls100 1.3.0-r1-ls120 1.4.0", newer: "1.2.3-r0-ls100 1.3.0-r1-ls120" },
    Case { name: "a bare counter", running: "1.2.3-1", tags: "1.2.3-2 1.2.4-1", newer: "1.2.4-1" },
    Case { name: "the base's version moves on", running: "6.1-alpine3.9", tags: "6.2-alpine3.9 6.4-alpine3.10 6.4-alpine3.11 6.5-alpine", newer: "6.4-alpine3.11" },
    Case { name: "a number that names a variant", running: "2.1.0-pg14", tags: "2.2.0-pg14 2.3.0-pg16", newer: "2.2.0-pg14" },
    Case { name: "a distribution's number", running: "4.1.0-debian-12-r3", tags: "4.1.1-debian-12-r0 4.1.2-debian-13-r0", newer: "4.1.1-debian-12-r0" },
    Case { name: "a commit after the version", running: "1.4.0-a1b2c3d4e", tags: "1.4.0-fffffff01 1.5.0-123456789", newer: "1.5.0-123456789" },
    Case { name: "no version: a name", running: "latest", tags: "1 2", newer: "" },
    Case { name: "no version: a commit", running: "1234567", tags: "1234999 2b3c4d5", newer: "" },
    Case { name: "no version: a pull request", running: "pr-12", tags: "pr-13", newer: "" },
    Case { name: "texts that are no tags", running: "1.2", tags: "1.3;reboot 1.99999999999999999999999 1.é", newer: "" },
];

#[test]
fn a_tag_leads_to_the_newest_tags_of_its_form() {
    for Case { name, running, tags, newer } in CASES {
        let tags: Vec<String> = tags.split(' ').map(str::to_owned).collect();
        let found: Vec<String> = newer_tags(running, &tags)
            .into_iter()
            .map(|NewerTag { tag, is_major }| if is_major { tag + "!" } else { tag })
            .collect();

        assert_eq!(found.join(" "), *newer, "{name}");
    }
}
