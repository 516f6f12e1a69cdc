//! The command line that containerd gives to every shim, in the syntax of Go's flags.

use crate::error::{Code, Result};

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Action {
    #[default]
    Serve,
    Start,
    Delete,
    Info,
    Version,
}

#[derive(Debug, Default, PartialEq)]
pub struct Flags {
    pub action: Action,
    pub namespace: String,
    pub id: String,
    /// containerd's gRPC socket.
    pub address: String,
    pub bundle: Option<String>,
    pub debug: bool,
}

impl Flags {
    pub fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Self> {
        let mut flags = Self::default();

        while let Some(argument) = arguments.next() {
            let (name, inline) = match argument.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (argument.as_str(), None),
            };
            let mut value = || {
                let value = inline.map(str::to_owned).or_else(|| arguments.next());
                value.ok_or_else(|| Code::InvalidArgument.error(format!("{name} needs a value")))
            };

            match name.trim_start_matches('-') {
                "start" => flags.action = Action::Start,
                "delete" => flags.action = Action::Delete,
                "info" => flags.action = Action::Info,
                "v" | "version" => flags.action = Action::Version,
                "debug" => flags.debug = inline != Some("false"),
                "namespace" => flags.namespace = value()?,
                "id" => flags.id = value()?,
                "address" => flags.address = value()?,
                "bundle" => flags.bundle = Some(value()?),
                // For shims that cannot send events over ttrpc.
                "publish-binary" => drop(value()?),
                _ => return Err(Code::InvalidArgument.error(format!("unknown argument {argument}"))),
            }
        }

        let needs_container = !matches!(flags.action, Action::Info | Action::Version);
        if needs_container && (flags.namespace.is_empty() || flags.id.is_empty()) {
            return Err(Code::InvalidArgument.error("containerd runs this program, with -namespace and -id"));
        }
        Ok(flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_lines_are_understood_or_refused() {
        for (line, expected) in [
            ("-namespace n -address /a -publish-binary /b -id c -debug start", Some(Action::Start)),
            ("--namespace=n -id=c -bundle /b delete", Some(Action::Delete)),
            ("-namespace n -id delete", Some(Action::Serve)),
            ("-info", Some(Action::Info)),
            ("-v", Some(Action::Version)),
            ("-id c start", None),
            ("-namespace n -id", None),
            ("-namespace n -id c stop", None),
        ] {
            let flags = Flags::parse(line.split(' ').map(str::to_owned));
            assert_eq!(flags.ok().map(|flags| flags.action), expected, "{line}");
        }
    }
}
