//! The one reader of a request's method and path. Authorization and the handlers both act on its result.

use http::Method;

/// The pod that a request names.
#[derive(Debug, PartialEq)]
pub struct PodName {
    pub namespace: String,
    pub name: String,
    /// If given, a later pod of the same name does not match.
    pub uid: Option<String>,
}

#[derive(Debug, PartialEq)]
pub enum Route {
    Health,
    Pods,
    RunningPods,
    Config,
    Metrics(Metrics),
    Summary,
    Status,
    Flags,
    /// A path below /var/log.
    HostLogs(Vec<String>),
    ContainerLogs(PodName, String),
    Report(PodName, String),
    Evidence,
    NeighbourTables,
    Exec(PodName, String),
    Attach(PodName, String),
    Run(PodName, String),
    Checkpoint(PodName, String),
    PortForward(PodName),
    ListVolumes,
    RestoreVolume(String),
    EraseDeletedVolume(String),
    CreateVolume(String),
    DeleteVolume(String),
    CopyVolumes,
    LoadedImages,
    WrongMethod,
    NotFound,
}

#[derive(Debug, PartialEq)]
pub enum Metrics {
    Kubelet,
    Resource,
    Cadvisor,
    Probes,
    /// Health checks as metrics.
    Slis,
}

/// What a request does, and the permission that it needs.
#[derive(Debug, PartialEq)]
pub struct Call {
    pub route: Route,
    pub verb: &'static str,
    /// Subresources of the node; any one suffices.
    pub subresources: &'static [&'static str],
}

impl Call {
    pub fn read(method: &Method, path: &str) -> Call {
        let path = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
        let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
        let verb = match *method {
            Method::GET | Method::HEAD => "get",
            Method::POST => "create",
            Method::PUT => "update",
            Method::PATCH => "patch",
            Method::DELETE => "delete",
            _ => "",
        };
        let route = Route::read(verb, &parts);
        // A WebSocket is opened with GET, but permission to read must not run commands.
        let is_stream = matches!(route, Route::Exec(..) | Route::Attach(..) | Route::PortForward(_));
        let subresources: &[&str] = match parts[0] {
            "stats" => &["stats"],
            "metrics" => &["metrics"],
            "logs" => &["log"],
            "checkpoint" => &["checkpoint"],
            "statusz" => &["statusz"],
            "flagz" => &["configz"],
            "pods" | "runningpods" => &["pods", "proxy"],
            "healthz" | "livez" | "readyz" => &["healthz", "proxy"],
            "configz" => &["configz", "proxy"],
            _ => &["proxy"],
        };
        Call { route, verb: if is_stream { "create" } else { verb }, subresources }
    }
}

impl Route {
    fn read(verb: &str, parts: &[&str]) -> Route {
        const GET: &[&str] = &["get"];
        const STREAM: &[&str] = &["get", "create"];
        let pod = |namespace: &str, name: &str, uid: &[&str]| PodName {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: uid.first().map(|uid| (*uid).to_owned()),
        };
        let (verbs, route): (&[&str], Route) = match *parts {
            ["healthz" | "livez" | "readyz"] | ["healthz", "ping" | "log" | "syncloop"] => {
                (GET, Route::Health)
            }
            ["pods"] => (GET, Route::Pods),
            ["runningpods"] => (GET, Route::RunningPods),
            ["configz"] => (GET, Route::Config),
            ["statusz"] => (GET, Route::Status),
            ["flagz"] => (GET, Route::Flags),
            ["metrics"] => (GET, Route::Metrics(Metrics::Kubelet)),
            ["metrics", "resource"] => (GET, Route::Metrics(Metrics::Resource)),
            ["metrics", "cadvisor"] => (GET, Route::Metrics(Metrics::Cadvisor)),
            ["metrics", "probes"] => (GET, Route::Metrics(Metrics::Probes)),
            ["metrics", "slis"] => (GET, Route::Metrics(Metrics::Slis)),
            ["stats"] | ["stats", "summary"] => (GET, Route::Summary),
            ["logs", ref rest @ ..] => (GET, Route::HostLogs(rest.iter().map(|p| (*p).to_owned()).collect())),
            ["containerLogs", namespace, name, container] => {
                (GET, Route::ContainerLogs(pod(namespace, name, &[]), container.into()))
            }
            ["containerLogs", namespace, name, container, "report"] => {
                (GET, Route::Report(pod(namespace, name, &[]), container.into()))
            }
            ["exec", namespace, name, ref uid @ .., container] if uid.len() <= 1 => {
                (STREAM, Route::Exec(pod(namespace, name, uid), container.into()))
            }
            ["attach", namespace, name, ref uid @ .., container] if uid.len() <= 1 => {
                (STREAM, Route::Attach(pod(namespace, name, uid), container.into()))
            }
            ["run", namespace, name, ref uid @ .., container] if uid.len() <= 1 => {
                (&["create"], Route::Run(pod(namespace, name, uid), container.into()))
            }
            ["checkpoint", namespace, name, container] => {
                (&["create"], Route::Checkpoint(pod(namespace, name, &[]), container.into()))
            }
            ["portForward", namespace, name, ref uid @ ..] if uid.len() <= 1 => {
                (STREAM, Route::PortForward(pod(namespace, name, uid)))
            }
            ["evidence"] => (GET, Route::Evidence),
            ["neighbourTables"] => (GET, Route::NeighbourTables),
            ["localVolumes"] => (GET, Route::ListVolumes),
            ["localVolumes", name, "restore"] => (&["create"], Route::RestoreVolume(name.into())),
            ["localVolumes", name, "trash"] => (&["delete"], Route::EraseDeletedVolume(name.into())),
            ["localVolumes", name] if verb == "delete" => (&["delete"], Route::DeleteVolume(name.into())),
            ["localVolumes", name] => (&["update"], Route::CreateVolume(name.into())),
            // It gives away the files of pods, so it needs the same permission as running commands in them.
            ["volumeCopies"] => (&["create"], Route::CopyVolumes),
            // It decides what pods run, which is as much as running commands in them.
            ["loadedImages"] => (&["create"], Route::LoadedImages),
            _ => return Route::NotFound,
        };
        if verbs.contains(&verb) { route } else { Route::WrongMethod }
    }

    /// Whether `enableDebuggingHandlers` governs it.
    pub fn is_for_debugging(&self) -> bool {
        use Route::{Attach, Config, ContainerLogs, Exec, HostLogs, PortForward, Run, RunningPods};
        matches!(
            self,
            Exec(..)
                | Attach(..)
                | Run(..)
                | PortForward(_)
                | ContainerLogs(..)
                | RunningPods
                | HostLogs(_)
                | Config
                | Route::Checkpoint(..)
                | Route::Report(..)
                | Route::Evidence
                | Route::Status
                | Route::Flags
        )
    }

    /// Whether the read-only port serves it, to anybody.
    pub fn is_public(&self) -> bool {
        matches!(self, Route::Health | Route::Pods | Route::Metrics(_) | Route::Summary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(line: &str) -> Call {
        let (method, path) = line.split_once(' ').unwrap();
        Call::read(&method.parse().unwrap(), path)
    }

    #[test]
    fn a_request_needs_the_permission_for_what_it_does() {
        for (line, want) in [
            ("GET /pods", "get pods,proxy"),
            ("GET /healthz/ping", "get healthz,proxy"),
            ("GET /configz", "get configz,proxy"),
            ("GET /metrics/cadvisor", "get metrics"),
            ("GET /metrics/slis", "get metrics"),
            ("GET /stats/summary", "get stats"),
            ("GET /logs/syslog", "get log"),
            ("GET /%6cogs/syslog", "get log"),
            ("GET /logs%2Fsyslog", "get log"),
            ("GET /statsx", "get proxy"),
            ("GET /containerLogs/n/p/c", "get proxy"),
            ("GET /containerLogs/n/p/c/report", "get proxy"),
            ("GET /exec/n/p/c", "create proxy"),
            ("GET /attach/n/p/uid/c", "create proxy"),
            ("GET /portForward/n/p", "create proxy"),
            ("POST /run/n/p/c", "create proxy"),
            ("POST /volumeCopies", "create proxy"),
            ("POST /loadedImages", "create proxy"),
            ("PUT /localVolumes/v", "update proxy"),
            ("DELETE /localVolumes/v", "delete proxy"),
            ("POST /checkpoint/n/p/c", "create checkpoint"),
        ] {
            let call = call(line);
            assert_eq!(format!("{} {}", call.verb, call.subresources.join(",")), want, "{line}");
        }
    }

    #[test]
    fn other_methods_and_paths_reach_no_handler() {
        for line in
            ["OPTIONS /run/n/p/c", "GET /run/n/p/c", "X /exec/n/p/c", "GET /localVolumes/v", "POST /pods"]
        {
            assert_eq!(call(line).route, Route::WrongMethod, "{line}");
        }
        for line in ["GET /metrics/../exec/n/p/c", "GET /stats/%2e%2e/pods", "GET /exec/n/p/a/b/c", "GET /"] {
            assert_eq!(call(line).route, Route::NotFound, "{line}");
        }
    }

    #[test]
    fn the_configuration_is_served_only_with_the_debugging_handlers() {
        assert!(call("GET /configz").route.is_for_debugging());
        assert!(!call("GET /pods").route.is_for_debugging());
    }

    /// CVE-2025-0426 (checkpoints on the read-only port), CVE-2019-11248 (profiles without authorization).
    #[test]
    fn the_read_only_port_serves_nothing_that_acts_or_debugs() {
        for line in ["GET /pods", "GET /healthz", "GET /metrics", "GET /stats/summary"] {
            assert!(call(line).route.is_public(), "{line}");
        }
        for line in [
            "POST /checkpoint/n/p/c",
            "GET /debug/pprof/heap",
            "GET /exec/n/p/c",
            "POST /run/n/p/c",
            "GET /logs/",
            "GET /containerLogs/n/p/c",
            "GET /containerLogs/n/p/c/report",
            "GET /configz",
            "GET /flagz",
            "POST /loadedImages",
            "GET /statusz",
            "GET /localVolumes",
            "POST /localVolumes/v/restore",
            "DELETE /localVolumes/v/trash",
            "DELETE /localVolumes/v",
        ] {
            assert!(!call(line).route.is_public(), "{line}");
        }
    }

    #[test]
    fn volumes_are_copied_neither_for_readers_nor_on_the_read_only_port() {
        std::assert_matches!(call("GET /volumeCopies").route, Route::WrongMethod);
        assert!(!call("POST /volumeCopies").route.is_public());
    }
}
