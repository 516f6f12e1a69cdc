//! Upstream flags that are accepted without effect, so that existing manifests and scripts keep working.

/// Declares flags that are accepted with any value and have no effect.
#[macro_export]
macro_rules! accepted_flags {
    ($(#[$meta:meta])* $name:ident: $($flag:literal),* $(,)?) => {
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
                command.args([$($flag),*].map(flag))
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
    "allow-metric-labels", "allow-metric-labels-manifest", "contention-profiling", "disable-http2-serving", "disabled-metrics",
    "emulated-version", "feature-gates", "http2-max-streams-per-connection", "kube-api-burst", "kube-api-content-type",
    "kube-api-qps", "leader-elect-resource-lock", "log-flush-frequency", "log-text-info-buffer-size", "log-text-split-stream",
    "logging-format", "min-compatibility-version", "permit-address-sharing", "permit-port-sharing", "profiling",
    "show-hidden-metrics-for-version", "tls-curve-preferences", "v", "vmodule",
}

/// The value of `--feature-gates`, for components that have gated features. [`AcceptedByAll`] declares the flag.
#[derive(Clone, Debug, Default)]
pub struct FeatureGates(pub Vec<String>);

impl FeatureGates {
    /// Whether a feature that is off by default was switched on.
    pub fn is_on(&self, name: &str) -> bool {
        let mut said = self.0.iter().flat_map(|list| list.split(',')).filter_map(|gate| gate.split_once('='));
        said.rfind(|(gate, _)| gate.trim() == name).is_some_and(|(_, value)| value.trim() == "true")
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
}
