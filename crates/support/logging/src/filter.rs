//! The value of `--log-level`, such as `info,scheduler=debug`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use tracing::Level;
use tracing::level_filters::LevelFilter;

use crate::components::{self, COMPONENTS, CONTROLLER_MANAGER, CONTROLLERS, LIBRARIES, is_within};

/// Limits for the modules of libraries whose lines would mislead.
const MISLEADING: [(&str, LevelFilter); 2] = [
    // Callers log their failed requests. The library would log them again, even while `up` waits for the server.
    ("kube_client::client::builder", LevelFilter::OFF),
    // It warns of each request by which a token finds its cluster, which is verified afterwards.
    ("kube_client::client::tls", LevelFilter::ERROR),
];

/// Modules that act for all controllers, and so log as much as the most verbose controller.
const SHARED_BY_CONTROLLERS: [&str; 2] = ["client::workers", "kube_controller_manager::support"];

/// A default level, and the levels of single components.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    default: LevelFilter,
    levels: BTreeMap<&'static str, LevelFilter>,
}

#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    #[error("unknown level {0:?}. Use off, error, warn, info, debug or trace, as in info,scheduler=debug")]
    Level(String),
    #[error("unknown component {name:?}\n\n{}", known_names())]
    Component { name: String },
}

fn known_names() -> String {
    let list = |table| components::names(table).collect::<Vec<_>>().join(", ");
    format!("Components: {}\n\nControllers: {}", list(COMPONENTS), list(CONTROLLERS))
}

impl Filter {
    /// Whether a log statement with this target and level is written.
    pub fn allows(&self, target: &str, level: Level) -> bool {
        if MISLEADING.iter().any(|(module, limit)| level > *limit && is_within(target, module)) {
            return false;
        }

        let is_shared = SHARED_BY_CONTROLLERS.iter().any(|module| is_within(target, module));
        level <= self.level_of(components::of_target(target))
            || is_shared
                && components::names(CONTROLLERS).chain(["helm"]).any(|name| level <= self.level_of(name))
    }

    fn level_of(&self, component: &str) -> LevelFilter {
        match self.levels.get(component) {
            Some(level) => *level,
            None if component == LIBRARIES => self.default.min(LevelFilter::INFO),
            None if components::is_controller(component) => self.level_of(CONTROLLER_MANAGER),
            None => self.default,
        }
    }

    pub(crate) fn most_verbose(&self) -> LevelFilter {
        self.levels.values().copied().fold(self.default, Ord::max)
    }
}

impl From<LevelFilter> for Filter {
    fn from(default: LevelFilter) -> Filter {
        Filter { default, levels: BTreeMap::new() }
    }
}

impl Default for Filter {
    fn default() -> Filter {
        LevelFilter::INFO.into()
    }
}

impl FromStr for Filter {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Filter, ParseError> {
        // An empty value means `error`, as it does for a `LevelFilter`.
        if text.is_empty() {
            return Ok(LevelFilter::ERROR.into());
        }

        let mut filter = Filter::default();
        for part in text.to_lowercase().split(',') {
            let Some((name, level)) = part.split_once('=') else {
                filter.default = parse_level(part)?;
                continue;
            };
            let name = name.trim();
            let component =
                components::by_name(name).ok_or_else(|| ParseError::Component { name: name.into() })?;
            filter.levels.insert(component, parse_level(level)?);
        }
        Ok(filter)
    }
}

fn parse_level(text: &str) -> Result<LevelFilter, ParseError> {
    let text = text.trim();
    text.parse().ok().filter(|_| !text.is_empty()).ok_or_else(|| ParseError::Level(text.into()))
}

impl fmt::Display for Filter {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", self.default)?;
        self.levels.iter().try_for_each(|(component, level)| write!(out, ",{component}={level}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_are_printed_in_a_form_that_reads_back() {
        for (written, printed) in [
            ("DEBUG", "debug"),
            ("4", "debug"),
            ("", "error"),
            ("kube-scheduler=debug", "info,scheduler=debug"),
            ("job-controller = debug, off", "off,job=debug"),
            ("dns=debug,cluster-dns=warn,kube-proxy=off", "info,dns=warn,kube-proxy=off"),
        ] {
            let filter: Filter = written.parse().unwrap();
            assert_eq!(filter.to_string(), printed);
            assert_eq!(printed.parse::<Filter>().unwrap(), filter);
        }
    }

    #[test]
    fn mistakes_are_refused_with_the_valid_choices() {
        for (written, advice) in [
            ("sheduler=debug", "scheduler, "),
            ("=debug", "deployment, "),
            ("kubelet", "scheduler=debug"),
            ("kubelet=", "warn, "),
            ("debug,", "warn, "),
        ] {
            let error = written.parse::<Filter>().unwrap_err().to_string();
            assert!(error.contains(advice), "{written}: {error}");
        }
    }

    #[test]
    fn a_line_gets_the_level_of_its_component() {
        for (filter, target, level, expected) in [
            ("debug", "kubelet::pod", Level::DEBUG, true),
            ("debug", "h2::codec", Level::DEBUG, false),
            ("debug", "x509_parser", Level::DEBUG, false),
            ("warn", "h2::codec", Level::INFO, false),
            ("libraries=debug", "h2::codec", Level::DEBUG, true),
            ("libraries=debug", "kube_client::client::builder", Level::ERROR, false),
            ("controller-manager=debug", "kube_controller_manager::job::plan", Level::DEBUG, true),
            ("controller-manager=debug,job=info", "kube_controller_manager::job", Level::DEBUG, false),
            ("endpoints=debug", "kube_controller_manager::endpointslice", Level::DEBUG, false),
            ("job=debug", "client::workers", Level::DEBUG, true),
            ("kubelet=debug", "client::workers", Level::DEBUG, false),
            ("access=off", "access", Level::INFO, false),
        ] {
            assert_eq!(
                filter.parse::<Filter>().unwrap().allows(target, level),
                expected,
                "{filter} {target}"
            );
        }
    }
}
