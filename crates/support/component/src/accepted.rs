//! Upstream flags that are accepted without effect, so that existing manifests and scripts keep working.

use crate::feature_gates;

/// Why the value of a flag stops the start: it asks for protection that Isopod does not give, and ignoring it would be unsafe.
#[derive(Debug, PartialEq, Eq)]
pub struct Unsupported(pub String);

impl std::fmt::Display for Unsupported {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} is not supported", self.0)
    }
}

impl std::error::Error for Unsupported {}

/// Reads a boolean as Go does. A flag without a value is true.
pub(crate) fn boolean(text: &str) -> Option<bool> {
    match text {
        "" | "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// For a switch that Isopod has in one position only.
pub fn only<const VALUE: bool>(text: &str) -> Result<(), Unsupported> {
    if boolean(text) == Some(VALUE) {
        Ok(())
    } else {
        Err(Unsupported(format!("a value other than {VALUE}")))
    }
}

/// For the flag of a feature that Isopod lacks.
pub fn unset(text: &str) -> Result<(), Unsupported> {
    if text.is_empty() { Ok(()) } else { Err(Unsupported("this flag".to_owned())) }
}

/// Declares flags that have no effect. They accept any value, or those that the function after `=>` accepts.
#[macro_export]
macro_rules! accepted_flags {
    ($(#[$meta:meta])* $name:ident: $($flag:literal $(=> $check:expr)?),* $(,)?) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, Default)]
        pub struct $name;

        impl clap::FromArgMatches for $name {
            fn from_arg_matches(_: &clap::ArgMatches) -> Result<Self, clap::Error> {
                Ok($name)
            }

            fn update_from_arg_matches(&mut self, _: &clap::ArgMatches) -> Result<(), clap::Error> {
                Ok(())
            }
        }

        impl clap::Args for $name {
            fn augment_args(command: clap::Command) -> clap::Command {
                let flag = |name: &'static str| {
                    clap::Arg::new(name)
                        .long(name)
                        .hide(true)
                        .num_args(0..=1)
                        .action(clap::ArgAction::Append)
                        .allow_hyphen_values(true)
                };
                command.args([$(
                    flag($flag)$(
                        .default_missing_value("")
                        .value_parser(|text: &str| $check(text).map(|()| text.to_owned()))
                    )?
                ),*])
            }

            fn augment_args_for_update(command: clap::Command) -> clap::Command {
                Self::augment_args(command)
            }
        }
    };
}

/// Declares flags that are accepted but not implemented; `given` lists those that the user set.
#[macro_export]
macro_rules! ignored_flags {
    ($(#[$meta:meta])* $name:ident: $($flag:literal),* $(,)?) => {
        $crate::accepted_flags! { All: $($flag),* }

        $(#[$meta])*
        #[derive(Clone, Debug, Default)]
        pub struct $name {
            pub given: Vec<&'static str>,
        }

        impl clap::FromArgMatches for $name {
            fn from_arg_matches(matches: &clap::ArgMatches) -> Result<Self, clap::Error> {
                let given = |flag: &&'static str| matches.contains_id(flag);
                Ok($name { given: [$($flag),*].into_iter().filter(given).collect() })
            }

            fn update_from_arg_matches(&mut self, matches: &clap::ArgMatches) -> Result<(), clap::Error> {
                *self = Self::from_arg_matches(matches)?;
                Ok(())
            }
        }

        impl clap::Args for $name {
            fn augment_args(command: clap::Command) -> clap::Command {
                All::augment_args(command)
            }

            fn augment_args_for_update(command: clap::Command) -> clap::Command {
                All::augment_args(command)
            }
        }
    };
}

accepted_flags! {
    /// Flags for logging, profiling and client rate limits: Isopod logs by `--log-level`, and the API server limits
    /// rates by itself.
    AcceptedByAll:
    "allow-metric-labels", "allow-metric-labels-manifest", "contention-profiling", "disabled-metrics", "emulated-version",
    "http2-max-streams-per-connection", "kube-api-burst", "kube-api-content-type", "kube-api-qps", "leader-elect-resource-lock",
    "log-flush-frequency", "log-text-info-buffer-size", "log-text-split-stream", "logging-format", "min-compatibility-version",
    "permit-address-sharing", "permit-port-sharing", "profiling", "show-hidden-metrics-for-version", "v", "vmodule",
    "disable-http2-serving" => only::<false>,
    "feature-gates" => feature_gates::check,
    "tls-curve-preferences" => unset,
}

/// The value of `--feature-gates`, for components that have gated features. [`AcceptedByAll`] declares the flag.
#[derive(Clone, Debug, Default)]
pub struct FeatureGates(pub Vec<String>);

impl FeatureGates {
    /// Whether a feature that is off by default was switched on.
    pub fn is_on(&self, name: &str) -> bool {
        let mut given = self.0.iter().flat_map(|list| feature_gates::parse(list));
        given.rfind(|(gate, _)| *gate == name).is_some_and(|(_, value)| value == Some(true))
    }
}

impl clap::FromArgMatches for FeatureGates {
    fn from_arg_matches(matches: &clap::ArgMatches) -> Result<Self, clap::Error> {
        let given = matches.try_get_many::<String>("feature-gates").ok().flatten();
        Ok(FeatureGates(given.into_iter().flatten().cloned().collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &clap::ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl clap::Args for FeatureGates {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        _accepted: AcceptedByAll,
        #[command(flatten)]
        gates: FeatureGates,
    }

    #[test]
    fn the_last_value_of_a_feature_gate_wins() {
        for (flags, on) in [
            (&[][..], false),
            (&["--feature-gates=A=true"], true),
            (&["--feature-gates=B=true,A=true"], true),
            (&["--feature-gates", "A=true", "--feature-gates=A=false"], false),
            (&["--feature-gates=AB=true"], false),
            (&["--feature-gates"], false),
        ] {
            let flags = Flags::parse_from(std::iter::once(&"program").chain(flags));
            assert_eq!(flags.gates.is_on("A"), on, "{:?}", flags.gates);
        }
    }

    #[test]
    fn security_settings_that_would_be_ignored_are_refused_by_name() {
        for (flag, refused) in [
            ("--profiling=false", None),
            ("--disable-http2-serving=false", None),
            ("--disable-http2-serving", Some("--disable-http2-serving")),
            ("--tls-curve-preferences=23", Some("--tls-curve-preferences")),
            ("--feature-gates=RotateKubeletServerCertificate=true,Other=false,", None),
            (
                "--feature-gates=A=true,AllowServiceExternalIPs=false",
                Some("AllowServiceExternalIPs=false is not"),
            ),
            ("--feature-gates=kube:PodCertificateRequest=True", Some("PodCertificateRequest=true is not")),
            ("--feature-gates=A=yes", Some("A without true or false")),
        ] {
            let error = Flags::try_parse_from(["program", flag]).err().map(|error| error.to_string());
            assert_eq!(error.is_some(), refused.is_some(), "{flag}: {error:?}");
            assert!(error.unwrap_or_default().contains(refused.unwrap_or_default()), "{flag}");
        }
    }
}
