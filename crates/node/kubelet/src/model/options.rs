//! Reads a pod's [`Options`], and checks that it may have them.

use k8s_openapi::api::core::v1::Pod;
use pod_options::{GROUP_LABEL, HOST_ACCESS, MEMBER_LABEL, Options, ulimits};

use super::spec;

/// In `/proc/PID/limits`, the width of the column with the resource's name.
const LIMIT_NAME_WIDTH: usize = 26;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Refused(#[from] pod_options::Error),
    #[error("the option addresses works only in a pod with the label {GROUP_LABEL}")]
    NoGroup,
    #[error("the limit of {0} is above the node's own, which needs the hostPath volume {HOST_ACCESS}")]
    RaisedLimit(String),
}

pub fn label<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    pod.metadata.labels.as_ref()?.get(key).map(String::as_str)
}

/// The pod's name as a member of its group.
pub fn member(pod: &Pod) -> Option<&str> {
    label(pod, MEMBER_LABEL)
}

/// The name of the container that the options are for.
pub fn main_container(pod: &Pod) -> &str {
    spec::spec(pod).containers.first().map_or("", |container| &container.name)
}

pub fn check_host_access(pod: &Pod) -> Result<(), Error> {
    let mut sources = spec::spec(pod).volumes.iter().flatten().filter_map(|volume| volume.host_path.as_ref());
    if sources.any(|source| source.path == HOST_ACCESS) {
        Ok(())
    } else {
        Err(pod_options::Error::NoHostAccess.into())
    }
}

/// The pod's options, or an error if it may not have one of them.
pub fn of(pod: &Pod) -> Result<Options, Error> {
    let options = Options::read(|key| pod.metadata.annotations.as_ref()?.get(key).map(String::as_str))?;
    if options.need_host_access() {
        check_host_access(pod)?;
    }
    if !options.addresses.is_empty() && label(pod, GROUP_LABEL).is_none() {
        return Err(Error::NoGroup);
    }
    Ok(options)
}

/// See [`Options::quick_restarts`].
pub fn restarts_quickly(pod: &Pod, container: &str) -> bool {
    container == main_container(pod)
        && (member(pod).is_some() || of(pod).is_ok_and(|options| options.quick_restarts))
}

/// Refuses a hard limit above the node's, which an administrator may have set lower than usual. `node_limits` is the
/// text of `/proc/self/limits`.
pub fn check_not_raised(options: &Options, node_limits: &str) -> Result<(), Error> {
    let hard_limit = |name: &str| -> Option<u64> {
        let row = node_limits.lines().nth(1 + ulimits::number_of(name)?)?;
        match row.get(LIMIT_NAME_WIDTH..)?.split_whitespace().nth(1)? {
            "unlimited" => Some(ulimits::UNLIMITED),
            number => number.parse().ok(),
        }
    };

    for (name, limit) in &options.ulimits {
        if hard_limit(name).is_none_or(|allowed| limit.values().1 > allowed) {
            return Err(Error::RaisedLimit(name.clone()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use pod_options::{ANNOTATION, EARLIER_ANNOTATION};
    use serde_json::json;

    use super::*;

    #[test]
    fn an_annotation_alone_opens_no_device_and_raises_no_limit() {
        for key in [ANNOTATION, EARLIER_ANNOTATION] {
            for text in [r#"{"cdiDevices":["a/b=c"]}"#, r#"{"ulimits":{"memlock":{"soft":-1,"hard":-1}}}"#] {
                for (path, is_allowed) in [(HOST_ACCESS, true), ("/srv", false)] {
                    let pod = json!({"metadata": {"annotations": {key: text}},
                        "spec": {"containers": [], "volumes": [{"name": "v", "hostPath": {"path": path}}]}});
                    let options = of(&apimachinery::object::typed(&pod).unwrap());
                    assert_eq!(options.is_ok(), is_allowed, "{key} {text} {path}");
                }
            }
        }
    }

    #[test]
    fn a_limit_counts_as_raised_if_the_node_has_a_lower_one() {
        let node = "Limit                     Soft Limit           Hard Limit           Units\n\
            Max cpu time              unlimited            unlimited            seconds\n\
            Max file size             10                   100                  bytes\n";

        for (name, hard, is_allowed) in [
            ("cpu", -1, true),
            ("fsize", 100, true),
            ("fsize", 101, false),
            ("fsize", -1, false),
            ("data", 1, false),
        ] {
            let options =
                apimachinery::object::typed(&json!({"ulimits": {name: {"soft": 0, "hard": hard}}})).unwrap();
            assert_eq!(check_not_raised(&options, node).is_ok(), is_allowed, "{name} {hard}");
        }
    }
}
