//! Regular expressions of users. Matching takes linear time, so there are no look-arounds and no back references.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use regex_automata::meta::Regex;
use regex_automata::util::captures::Captures;
use regex_automata::util::syntax;

const TEXT_BYTES_MAX: usize = 16 << 10;
const AUTOMATON_BYTES_MAX: usize = 256 << 10;
/// Limits of the faster engines, beyond which a slower one matches. The cache is one for each thread and direction.
const ONE_PASS_BYTES_MAX: usize = 4 << 10;
const CACHE_BYTES_MAX: usize = 16 << 10;
/// The memory of an expression that the library does not report.
const OVERHEAD_BYTES: usize = 4 << 10;
/// The memory of a compiled character, as in the [`Pattern::stand_in`] of an invalid expression.
const BYTES_PER_CHARACTER: usize = 80;

/// By their text. A table is built while the last one still holds its expressions, so only new ones are compiled.
static COMPILED: Mutex<BTreeMap<Arc<str>, Weak<Compiled>>> = Mutex::new(BTreeMap::new());

/// The outcome of compiling an expression, which is not repeated while somebody holds it.
#[derive(Debug)]
pub struct Compiled {
    text: Arc<str>,
    regex: Option<Arc<Regex>>,
    /// An estimate of its memory, or of what the failed attempt took.
    pub bytes: usize,
}

impl Compiled {
    /// The expression of [`Pattern::anywhere`].
    pub fn anywhere(text: &str) -> Arc<Compiled> {
        let known = COMPILED.lock().get(text).and_then(Weak::upgrade);
        known.unwrap_or_else(|| {
            let compiled = Arc::new(Compiled::new(text));
            COMPILED.lock().insert(compiled.text.clone(), Arc::downgrade(&compiled));
            compiled
        })
    }

    /// The expression of [`Pattern::start`].
    pub fn start(text: &str) -> Arc<Compiled> {
        Compiled::anywhere(&format!("(?i)^{text}"))
    }

    /// The expression of [`Pattern::whole`].
    pub fn whole(text: &str) -> Arc<Compiled> {
        Compiled::anywhere(&format!("^(?:{text})$"))
    }

    fn new(text: &str) -> Compiled {
        let failed = |bytes| Compiled { text: text.into(), regex: None, bytes };
        let stand_in_bytes = OVERHEAD_BYTES + text.len() * BYTES_PER_CHARACTER;
        if text.len() > TEXT_BYTES_MAX {
            return failed(stand_in_bytes);
        }

        // An escaped line break must not get a path around a rule that ends in `.*$`.
        let syntax = syntax::Config::new().unicode(false).utf8(false).dot_matches_new_line(true);
        let engines = Regex::config()
            .utf8_empty(false)
            .nfa_size_limit(Some(AUTOMATON_BYTES_MAX))
            .onepass_size_limit(Some(ONE_PASS_BYTES_MAX))
            .hybrid_cache_capacity(CACHE_BYTES_MAX)
            .auto_prefilter(false)
            .backtrack(false)
            .dfa(false);
        let regex = match Regex::builder().syntax(syntax).configure(engines).build(text) {
            Ok(regex) => regex,
            Err(error) if error.syntax_error().is_some() => return failed(stand_in_bytes),
            Err(_) => return failed(AUTOMATON_BYTES_MAX),
        };

        // A search keeps the positions of all groups for each state.
        let bytes = OVERHEAD_BYTES + regex.memory_usage() * regex.captures_len().div_ceil(4);
        Compiled { text: text.into(), regex: Some(Arc::new(regex)), bytes }
    }
}

impl Drop for Compiled {
    fn drop(&mut self) {
        let mut all = COMPILED.lock();
        // Another thread may have compiled the same text meanwhile.
        if all.get(&self.text).is_some_and(|known| known.strong_count() == 0) {
            all.remove(&self.text);
        }
    }
}

#[derive(Clone, Debug)]
pub struct Pattern {
    regex: Arc<Regex>,
    source: Arc<Compiled>,
    written: Arc<str>,
}

#[derive(Debug, thiserror::Error)]
#[error("{0} is no regular expression of RE2's syntax, or too large")]
pub struct InvalidPattern(String);

impl PartialEq for Pattern {
    fn eq(&self, other: &Pattern) -> bool {
        self.source.text == other.source.text
    }
}

impl Eq for Pattern {}

impl Pattern {
    fn new(written: &str, source: Arc<Compiled>) -> Result<Pattern, InvalidPattern> {
        let regex = source.regex.clone().ok_or_else(|| InvalidPattern(written.to_owned()))?;
        Ok(Pattern { regex, source, written: written.into() })
    }

    /// Matches any part of a text.
    pub fn anywhere(written: &str) -> Result<Pattern, InvalidPattern> {
        Pattern::new(written, Compiled::anywhere(written))
    }

    /// Matches the start of a text, in any case.
    pub fn start(written: &str) -> Result<Pattern, InvalidPattern> {
        Pattern::new(written, Compiled::start(written))
    }

    /// Stands in for an expression that cannot be used, and ranks like it.
    pub fn stand_in(written: &str, literal_start: &str) -> Result<Pattern, InvalidPattern> {
        Pattern::new(written, Compiled::start(&regex::escape(literal_start)))
    }

    pub fn whole(written: &str) -> Result<Pattern, InvalidPattern> {
        Pattern::new(written, Compiled::whole(written))
    }

    pub fn written(&self) -> &str {
        &self.written
    }

    /// What a search of a text costs of a request's allowance. In the worst case, each byte visits the whole automaton.
    pub fn cost(&self, text: &[u8]) -> usize {
        text.len().saturating_mul(self.source.bytes / OVERHEAD_BYTES)
    }

    pub fn matches(&self, text: impl AsRef<[u8]>) -> bool {
        self.regex.is_match(text.as_ref())
    }

    pub fn captures(&self, text: &[u8]) -> Option<Captures> {
        let mut groups = self.regex.create_captures();
        self.regex.captures(text, &mut groups);
        groups.is_match().then_some(groups)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expression_is_compiled_once_and_forgotten_with_its_last_user() {
        for text in ["once(.*)", "once(?!valid)"] {
            let first = Compiled::anywhere(text);
            assert!(Arc::ptr_eq(&first, &Compiled::anywhere(text)));

            drop(first);
            assert!(!COMPILED.lock().contains_key(text));
        }
    }
}
