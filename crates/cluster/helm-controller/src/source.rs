//! Where a chart comes from. Pure.

use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};

use crate::spec::Spec;

const STATIC_PREFIX: &str = "https://%{KUBERNETES_API}%/static/";
const STABLE_REPOSITORY: &str = "https://charts.helm.sh/stable";

#[derive(Debug, PartialEq)]
pub enum Source {
    Archive(Vec<u8>),
    /// A path within the server's static directory.
    Static(PathBuf),
    Url(String),
    Registry(String),
    Repository {
        url: String,
        chart: String,
    },
}

impl Source {
    /// Refuses everything that Helm could take for a file of the server.
    pub fn of(spec: &Spec) -> Result<Source> {
        let Spec { chart, repo, chart_content, .. } = spec;
        let is_http = |url: &str| url.starts_with("https://") || url.starts_with("http://");

        if !chart_content.is_empty() {
            let archive = BASE64_STANDARD.decode(chart_content.split_whitespace().collect::<String>());
            return archive.map(Source::Archive).context("spec.chartContent is not base64");
        }
        if let Some(path) = chart.strip_prefix(STATIC_PREFIX) {
            let is_inside = Path::new(path).components().all(|part| matches!(part, Component::Normal(_)));
            ensure!(is_inside, "spec.chart leads out of the static directory");
            return Ok(Source::Static(path.into()));
        }
        if is_http(chart) {
            return Ok(Source::Url(chart.clone()));
        }
        if chart.starts_with("oci://") {
            return Ok(Source::Registry(chart.clone()));
        }

        let (url, chart) = match chart.strip_prefix("stable/") {
            Some(chart) if repo.is_empty() => (STABLE_REPOSITORY, chart),
            _ => (repo.as_str(), chart.as_str()),
        };
        let is_name = chart.split('/').all(|part| part.starts_with(|c: char| c.is_ascii_alphanumeric()));
        ensure!(
            is_name && !url.is_empty(),
            "spec.chart must be an http, https or oci URL, or the name of a chart in spec.repo"
        );

        match url {
            url if is_http(url) => Ok(Source::Repository { url: url.into(), chart: chart.into() }),
            url if url.starts_with("oci://") => {
                Ok(Source::Registry(format!("{}/{chart}", url.trim_end_matches('/'))))
            }
            _ => bail!("spec.repo must be an http, https or oci URL"),
        }
    }

    /// The chart's name, if `spec.version` selects among its versions.
    pub fn chart_name(&self) -> Option<&str> {
        match self {
            Source::Repository { chart, .. } | Source::Registry(chart) => chart.rsplit('/').next(),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(repo: &str, chart: &str) -> Option<Source> {
        Source::of(&Spec { repo: repo.into(), chart: chart.into(), ..Spec::default() }).ok()
    }

    #[test]
    fn charts_come_from_repositories_registries_urls_and_the_static_directory() {
        for (repo, chart, want) in [
            ("https://r", "a", Source::Repository { url: "https://r".into(), chart: "a".into() }),
            ("", "stable/a", Source::Repository { url: STABLE_REPOSITORY.into(), chart: "a".into() }),
            ("oci://r/", "a", Source::Registry("oci://r/a".into())),
            ("", "http://r/a.tgz", Source::Url("http://r/a.tgz".into())),
            (
                "",
                "https://%{KUBERNETES_API}%/static/charts/a+up1.tgz",
                Source::Static("charts/a+up1.tgz".into()),
            ),
        ] {
            assert_eq!(source(repo, chart), Some(want));
        }
    }

    #[test]
    fn no_spec_names_a_file_of_the_server_or_an_option() {
        for (repo, chart) in [
            ("", ""),
            ("", "/srv/chart"),
            ("", "chart"),
            ("", "file:///srv/chart"),
            ("file:///srv", "a"),
            ("--debug", "a"),
            ("https://r", "--debug"),
            ("https://r", "a/../../b"),
            ("", "https://%{KUBERNETES_API}%/static/charts/../../token"),
            ("", "https://%{KUBERNETES_API}%/static//srv/a"),
        ] {
            assert_eq!(source(repo, chart), None, "{repo} {chart}");
        }
    }
}
