//! Makes the API server's errors readable.
//!
//! The kube library prints an error as `ApiError: MESSAGE (Status { … })`, with a dump of the whole Rust value. The
//! error is often wrapped in others or turned into a string before it is logged, so the text is what gets shortened.

use std::borrow::Cow;

/// Returns `text` with each error of the API server reduced to its message and reason.
pub fn shorten_api_errors(text: &str) -> Cow<'_, str> {
    let mut shortened = String::new();
    let mut rest = text;

    while let Some((before, error)) = rest.split_once("ApiError: ")
        && let Some((message, dump)) = error.split_once(" (Status { status: ")
        && let Some(after) = skip_dump(dump)
    {
        shortened.extend([before, message]);
        // A chain of causes repeats the message.
        rest = after.strip_prefix(": ").and_then(|cause| cause.strip_prefix(message)).unwrap_or(after);
    }

    if shortened.is_empty() { rest.into() } else { (shortened + rest).into() }
}

/// Returns what follows the parenthesis that closes the dump. `text` begins inside the dump.
fn skip_dump(text: &str) -> Option<&str> {
    let mut depth = 0_usize;
    let mut is_quoted = false;
    let mut characters = text.chars();

    loop {
        match characters.next()? {
            '\\' => _ = characters.next(),
            '"' => is_quoted = !is_quoted,
            _ if is_quoted => {}
            '(' => depth += 1,
            ')' if depth == 0 => return Some(characters.as_str()),
            ')' => depth -= 1,
            _ => {}
        }
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub fn forbidden(message: &str) -> kube::Error {
        kube::Error::Api(Box::new(kube::core::Status::failure(message, "Forbidden")))
    }

    #[test]
    fn an_error_keeps_its_message_and_its_context() {
        for message in ["exceeded quota", r#"pods "wéb" is forbidden"#, "a ) and a \"", "a ( and a \\", ""] {
            let error = forbidden(message);
            let twice = format!("{error}, then {error}; retrying");
            let chain = format!("{:#}", anyhow::Error::new(error).context("create the pod"));

            let short = format!("{message}: Forbidden");
            assert_eq!(shorten_api_errors(&twice), format!("{short}, then {short}; retrying"));
            assert_eq!(shorten_api_errors(&chain), format!("create the pod: {short}"));
        }
    }

    #[test]
    fn other_text_and_truncated_errors_are_unchanged() {
        for text in
            ["", "timed out (5 s)", "ApiError: gone", "ApiError: gone (Status { status: Some(Failure), "]
        {
            assert_eq!(shorten_api_errors(text), text);
        }
    }
}
