//! Reads `ETCD_…` variables as etcd does: an empty one is unset, and a flag's older name works too.

use std::ffi::OsString;

use clap::{Arg, ArgMatches, Command, FromArgMatches};

/// The variables of flags' older names.
const OLDER_VARIABLES: &[&str] = &[
    "ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME",
    "ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK",
    "ETCD_EXPERIMENTAL_MAX_LEARNERS",
    "ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL",
];

/// Adds no flag, but chooses the variable of each flag that is declared before it.
#[derive(Clone, Debug, Default)]
pub struct Variables;

impl FromArgMatches for Variables {
    fn from_arg_matches(_: &ArgMatches) -> Result<Variables, clap::Error> {
        Ok(Variables)
    }

    fn update_from_arg_matches(&mut self, _: &ArgMatches) -> Result<(), clap::Error> {
        Ok(())
    }
}

impl clap::Args for Variables {
    fn augment_args(command: Command) -> Command {
        command.mut_args(|flag| choose_variable(flag, |name| std::env::var_os(name)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

/// The flag that a variable such as `ETCD_DATA_DIR` sets.
pub(super) fn flag_name(variable: &str) -> Option<String> {
    Some(variable.strip_prefix("ETCD_")?.to_ascii_lowercase().replace('_', "-"))
}

/// `value_of` looks a variable up in the environment.
fn choose_variable(flag: Arg, value_of: impl Fn(&str) -> Option<OsString>) -> Arg {
    let own = flag.get_env().and_then(|name| name.to_str()).filter(|name| name.starts_with("ETCD_"));
    let Some(own) = own else { return flag };
    let own_value = value_of(own);
    if own_value.as_ref().is_some_and(|value| !value.is_empty()) {
        return flag;
    }

    let aliases = flag.get_all_aliases().unwrap_or_default();
    let older = OLDER_VARIABLES.iter().copied().find(|variable| {
        flag_name(variable).is_some_and(|name| aliases.contains(&name.as_str()))
            && value_of(variable).is_some_and(|value| !value.is_empty())
    });
    match older {
        Some(variable) => flag.env(variable),
        None if own_value.is_some() => flag.env(None::<&str>),
        None => flag,
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::flags::unsupported::Alone;

    #[test]
    fn a_flag_reads_the_first_of_its_variables_that_has_a_value() {
        let (new, old) = ("ETCD_MAX_LEARNERS", "ETCD_EXPERIMENTAL_MAX_LEARNERS");
        for (environment, want) in [
            (vec![], Some(new)),
            (vec![(new, "")], None),
            (vec![(old, "2")], Some(old)),
            (vec![(old, "")], Some(new)),
            (vec![(new, ""), (old, "2")], Some(old)),
            (vec![(new, "3"), (old, "2")], Some(new)),
        ] {
            let flag = Arg::new("learners").long("max-learners").alias("experimental-max-learners").env(new);
            let value_of = |name: &str| environment.iter().find(|set| set.0 == name).map(|set| set.1.into());

            let flag = choose_variable(flag, value_of);
            assert_eq!(flag.get_env().and_then(|name| name.to_str()), want, "{environment:?}");
        }
    }

    #[test]
    fn every_older_name_has_its_variable() {
        let command = Alone::command();
        let mut aliases: Vec<&str> =
            command.get_arguments().filter_map(Arg::get_all_aliases).flatten().collect();
        aliases.sort_unstable();
        let covered: Vec<String> = OLDER_VARIABLES.iter().copied().filter_map(flag_name).collect();
        assert_eq!(aliases, covered);
    }
}
