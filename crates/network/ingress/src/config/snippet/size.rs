//! The one limit on the size of a snippet. The work for each request is bounded by its allowance.

use super::syntax::Directive;

/// For the directives and variables of one snippet together.
pub(super) const ITEMS_MAX: usize = 500;

/// The number of directives and variables, at any depth.
pub(super) fn items(directives: &[Directive]) -> usize {
    directives.iter().map(items_of_one).sum()
}

fn items_of_one(directive: &Directive) -> usize {
    let words = directive.words();
    let own = match words[..] {
        // Each argument does the work of a directive.
        [name, ref headers @ ..] if name.starts_with("more_") || name == "proxy_hide_header" => {
            headers.len().max(1)
        }
        _ => 1,
    };
    let variables: usize = words.iter().map(|word| variables(word)).sum();

    own + variables + directive.block.as_deref().map_or(0, items)
}

/// The `$` at the end of an expression is not a variable.
fn variables(word: &str) -> usize {
    let is_name = |rest: &&str| rest.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_' || c == '{');
    word.split('$').skip(1).filter(is_name).count()
}

#[cfg(test)]
mod tests {
    use super::super::syntax::parse;
    use super::*;

    #[test]
    fn directives_variables_and_listed_headers_count_at_any_depth() {
        for (snippet, want) in [
            ("server_tokens off; # $a;", 1),
            ("rewrite ^/(a)$ /$1 last;", 2),
            ("return 200 '${host}$uri';", 3),
            ("location /a { if ($arg_a) { return 403; } }", 4),
            ("more_set_headers 'A: $host' 'B: 1'; more_clear_headers C D E;", 6),
        ] {
            assert_eq!(items(&parse(snippet).unwrap()), want, "{snippet}");
        }
    }
}
