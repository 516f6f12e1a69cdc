//! `--version` for components with upstream's names; scripts check it before starting them.

use anyhow::{Result, anyhow};
use clap::{Arg, ArgMatches, Command};
use kube_apiserver::discovery;
use terminal::print_line;

const KUBERNETES: [&str; 5] =
    ["kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kube-proxy"];
const ETCD: &str = "etcd";

/// Adds `--version` to these components.
pub fn extend_command(mut definition: Command) -> Command {
    for name in KUBERNETES.into_iter().chain([ETCD]) {
        let mut flag = Arg::new("version")
            .long("version")
            .num_args(0..=1)
            .require_equals(true)
            .default_value("false")
            .hide_default_value(true)
            .default_missing_value("true")
            .value_name("VERSION")
            .help("Print the version; =raw prints details");
        if name == "kube-apiserver" {
            flag = flag.help(
                "Print the version (=raw prints details), or set the reported version, such as v1.37.0-mine",
            );
        }
        definition = definition.mut_subcommand(name, |command| command.arg(flag));
    }
    definition
}

/// The action that `--version` requests.
#[derive(Debug, PartialEq)]
enum VersionRequest {
    Nothing,
    Short,
    Raw,
    /// The API server reports this as its version.
    Report(String),
}

fn parse_request(component: &str, value: &str) -> Result<VersionRequest> {
    match value {
        "raw" => Ok(VersionRequest::Raw),
        // The spellings that Go accepts for booleans.
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Ok(VersionRequest::Short),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Ok(VersionRequest::Nothing),
        version if version.starts_with('v') && component == "kube-apiserver" => {
            Ok(VersionRequest::Report(version.to_owned()))
        }
        other => Err(anyhow!("--version: {other:?} is neither true, false nor raw")),
    }
}

/// Handles `--version`. Returns true if the process should exit.
pub fn handle_flag(matches: &ArgMatches) -> Result<bool> {
    let Some((component, inner)) = matches.subcommand() else { return Ok(false) };
    if component != ETCD && !KUBERNETES.contains(&component) {
        return Ok(false);
    }
    let value = inner.get_one::<String>("version").map_or("false", String::as_str);
    let version = discovery::version();
    match parse_request(component, value)? {
        VersionRequest::Nothing => return Ok(false),
        VersionRequest::Report(given) => {
            discovery::report_version(&given).map_err(|why| anyhow!("--version: {why}"))?;
            return Ok(false);
        }
        VersionRequest::Short | VersionRequest::Raw if component == ETCD => {
            print_line!("etcd Version: {}", etcd::rpc::VERSION)
        }
        VersionRequest::Short => {
            print_line!("Kubernetes {}", version["gitVersion"].as_str().unwrap_or_default())
        }
        VersionRequest::Raw => print_line!("{version}"),
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(line: &str) -> String {
        let definition = crate::cli::definition();
        let matches = definition.try_get_matches_from(line.split(' ')).unwrap();
        matches.subcommand().unwrap().1.get_one::<String>("version").unwrap().clone()
    }

    #[test]
    fn components_take_version_as_upstreams_do() {
        for component in KUBERNETES.into_iter().chain([ETCD]) {
            for (flag, want) in [
                ("", VersionRequest::Nothing),
                (" --version", VersionRequest::Short),
                (" --version=true", VersionRequest::Short),
                (" --version=raw", VersionRequest::Raw),
                (" --version=false", VersionRequest::Nothing),
            ] {
                let line = format!("isopod {component}{flag}");
                assert_eq!(parse_request(component, &value(&line)).unwrap(), want, "{line}");
            }
        }
        let custom = value("isopod kube-apiserver --version=v1.37.0-mine");
        assert_eq!(
            parse_request("kube-apiserver", &custom).unwrap(),
            VersionRequest::Report("v1.37.0-mine".into())
        );
        assert!(parse_request("kubelet", "v1.37.0-mine").is_err());
        assert!(parse_request("kube-apiserver", "new").is_err());
    }
}
