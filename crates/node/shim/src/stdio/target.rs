//! Where containerd wants a process's output.

use percent_encoding::percent_decode_str;

use crate::error::{Code, Context, Result};

#[derive(Debug, PartialEq)]
pub enum Target {
    Null,
    /// A named pipe or a file that exists.
    Existing(String),
    /// A file to create or append to, for both streams.
    File(String),
    /// A program that reads both streams.
    Logger(Program),
}

#[derive(Debug, PartialEq)]
pub struct Program {
    pub path: String,
    pub arguments: Vec<String>,
    /// Whether it reports readiness with a byte, rather than by closing the pipe.
    pub must_confirm: bool,
}

impl Target {
    pub fn parse(text: &str) -> Result<Self> {
        if text.is_empty() {
            return Ok(Self::Null);
        }
        let Some((scheme, rest)) = text.split_once(':').filter(|(scheme, _)| !scheme.contains('/')) else {
            return Ok(Self::Existing(text.into()));
        };

        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let path = decode(path.strip_prefix("//").unwrap_or(path))?;
        if !path.starts_with('/') {
            return Err(Code::InvalidArgument.error(format!("the output {text} has no absolute path")));
        }

        match scheme {
            "fifo" => Ok(Self::Existing(path)),
            "file" => Ok(Self::File(path)),
            "binary" | "binary-v2" => {
                let pairs = query.split('&').filter(|pair| !pair.is_empty());
                let words =
                    pairs.flat_map(|pair| <[&str; 2]>::from(pair.split_once('=').unwrap_or((pair, ""))));
                let arguments = words.map(|word| decode(&word.replace('+', " "))).collect::<Result<_>>()?;
                Ok(Self::Logger(Program { path, arguments, must_confirm: scheme == "binary-v2" }))
            }
            _ => Err(Code::InvalidArgument.error(format!("unknown scheme {scheme} for output"))),
        }
    }
}

fn decode(text: &str) -> Result<String> {
    percent_decode_str(text).decode_utf8().map(String::from).context("failed to decode the output's URL")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_urls_are_understood_or_refused() {
        let logger = |arguments: &[&str], must_confirm| {
            let arguments = arguments.iter().map(|word| word.to_string()).collect();
            Some(Target::Logger(Program { path: "/log".into(), arguments, must_confirm }))
        };
        for (text, expected) in [
            ("", Some(Target::Null)),
            ("/run/a:b%20?", Some(Target::Existing("/run/a:b%20?".into()))),
            ("file:///a%20b+c", Some(Target::File("/a b+c".into()))),
            ("binary:///log?a=b+c%26&d", logger(&["a", "b c&", "d", ""], false)),
            ("binary-v2:/log", logger(&[], true)),
            ("binary://log", None),
            ("ttrpc+unix:///stream", None),
        ] {
            assert_eq!(Target::parse(text).ok(), expected, "{text}");
        }
    }
}
