//! Upstream's legacy flags that correspond to KubeletConfiguration settings.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use serde_json::{Map, Value, json};

/// How a flag's text becomes the setting's value.
#[derive(Clone, Copy, Debug)]
enum Form {
    Switch,
    Number,
    Text,
    /// Separated by commas.
    List,
    /// Names and values, separated by this character; pairs by commas.
    Pairs(char),
    /// `name=true` or `name=false`, separated by commas; may be repeated.
    Gates,
    /// `name:value`, separated by commas; a name may repeat.
    Headers,
    /// `node:resource=amount,…`, once for each NUMA node.
    Memory,
}

use Form::{Gates, Headers, List, Memory, Number, Pairs, Switch, Text};

/// Each flag, and the setting's path in the file.
const FLAGS: &[(&str, &str, Form)] = &[
    ("allowed-unsafe-sysctls", "allowedUnsafeSysctls", List),
    ("anonymous-auth", "authentication.anonymous.enabled", Switch),
    ("authentication-token-webhook", "authentication.webhook.enabled", Switch),
    ("authentication-token-webhook-cache-ttl", "authentication.webhook.cacheTTL", Text),
    ("authorization-webhook-cache-authorized-ttl", "authorization.webhook.cacheAuthorizedTTL", Text),
    ("authorization-webhook-cache-unauthorized-ttl", "authorization.webhook.cacheUnauthorizedTTL", Text),
    ("cgroups-per-qos", "cgroupsPerQOS", Switch),
    ("container-log-max-files", "containerLogMaxFiles", Number),
    ("container-log-max-size", "containerLogMaxSize", Text),
    ("contention-profiling", "enableContentionProfiling", Switch),
    ("cpu-cfs-quota", "cpuCFSQuota", Switch),
    ("cpu-cfs-quota-period", "cpuCFSQuotaPeriod", Text),
    ("cpu-manager-policy", "cpuManagerPolicy", Text),
    ("cpu-manager-policy-options", "cpuManagerPolicyOptions", Pairs('=')),
    ("cpu-manager-reconcile-period", "cpuManagerReconcilePeriod", Text),
    ("enable-controller-attach-detach", "enableControllerAttachDetach", Switch),
    ("enable-debugging-handlers", "enableDebuggingHandlers", Switch),
    ("enable-server", "enableServer", Switch),
    ("enforce-node-allocatable", "enforceNodeAllocatable", List),
    ("event-burst", "eventBurst", Number),
    ("event-qps", "eventRecordQPS", Number),
    ("eviction-max-pod-grace-period", "evictionMaxPodGracePeriod", Number),
    ("eviction-minimum-reclaim", "evictionMinimumReclaim", Pairs('=')),
    ("eviction-pressure-transition-period", "evictionPressureTransitionPeriod", Text),
    ("eviction-soft", "evictionSoft", Pairs('<')),
    ("eviction-soft-grace-period", "evictionSoftGracePeriod", Pairs('=')),
    ("fail-cgroupv1", "failCgroupV1", Switch),
    ("fail-swap-on", "failSwapOn", Switch),
    ("feature-gates", "featureGates", Gates),
    ("file-check-frequency", "fileCheckFrequency", Text),
    ("hairpin-mode", "hairpinMode", Text),
    ("healthz-bind-address", "healthzBindAddress", Text),
    ("healthz-port", "healthzPort", Number),
    ("http-check-frequency", "httpCheckFrequency", Text),
    ("image-gc-high-threshold", "imageGCHighThresholdPercent", Number),
    ("image-gc-low-threshold", "imageGCLowThresholdPercent", Number),
    ("image-service-endpoint", "imageServiceEndpoint", Text),
    ("kernel-memcg-notification", "kernelMemcgNotification", Switch),
    ("kube-api-burst", "kubeAPIBurst", Number),
    ("kube-api-content-type", "contentType", Text),
    ("kube-api-qps", "kubeAPIQPS", Number),
    ("kube-reserved-cgroup", "kubeReservedCgroup", Text),
    ("kubelet-cgroups", "kubeletCgroups", Text),
    ("local-storage-capacity-isolation", "localStorageCapacityIsolation", Switch),
    ("make-iptables-util-chains", "makeIPTablesUtilChains", Switch),
    ("manifest-url-header", "staticPodURLHeader", Headers),
    ("max-open-files", "maxOpenFiles", Number),
    ("memory-manager-policy", "memoryManagerPolicy", Text),
    ("minimum-image-ttl-duration", "imageMinimumGCAge", Text),
    ("node-status-max-images", "nodeStatusMaxImages", Number),
    ("node-status-update-frequency", "nodeStatusUpdateFrequency", Text),
    ("oom-score-adj", "oomScoreAdj", Number),
    ("pod-cidr", "podCIDR", Text),
    ("pods-per-core", "podsPerCore", Number),
    ("qos-reserved", "qosReserved", Pairs('=')),
    ("read-only-port", "readOnlyPort", Number),
    ("registry-burst", "registryBurst", Number),
    ("registry-qps", "registryPullQPS", Number),
    ("reserved-cpus", "reservedSystemCPUs", Text),
    ("reserved-memory", "reservedMemory", Memory),
    ("rotate-certificates", "rotateCertificates", Switch),
    ("rotate-server-certificates", "serverTLSBootstrap", Switch),
    ("runtime-request-timeout", "runtimeRequestTimeout", Text),
    ("seccomp-default", "seccompDefault", Switch),
    ("streaming-connection-idle-timeout", "streamingConnectionIdleTimeout", Text),
    ("sync-frequency", "syncFrequency", Text),
    ("system-cgroups", "systemCgroups", Text),
    ("system-reserved-cgroup", "systemReservedCgroup", Text),
    ("tls-cipher-suites", "tlsCipherSuites", List),
    ("topology-manager-policy", "topologyManagerPolicy", Text),
    ("topology-manager-policy-options", "topologyManagerPolicyOptions", Pairs('=')),
    ("topology-manager-scope", "topologyManagerScope", Text),
    ("volume-plugin-dir", "volumePluginDir", Text),
    ("volume-stats-agg-period", "volumeStatsAggPeriod", Text),
];

/// The settings from flags, structured like the configuration file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FileFlags(pub Map<String, Value>);

fn value(form: Form, text: &str) -> Result<Value, String> {
    let parts = || text.split(',').map(str::trim).filter(|part| !part.is_empty());
    Ok(match form {
        Switch => {
            text.to_lowercase().parse::<bool>().map_err(|_| "expected true or false".to_owned())?.into()
        }
        Number => text.parse::<i64>().map_err(|_| "expected a number".to_owned())?.into(),
        Text => text.into(),
        List => parts().map(Value::from).collect(),
        Pairs(separator) => {
            let pair = |part: &str| {
                let (name, value) = part.split_once(separator)?;
                Some((name.trim().to_owned(), Value::from(value.trim())))
            };
            let pairs: Option<Map<String, Value>> = parts().map(pair).collect();
            pairs.ok_or_else(|| format!("expected pairs such as name{separator}value"))?.into()
        }
        Gates => {
            let mut gates = value(Pairs('='), &text.replace(';', ","))?;
            for on in gates.as_object_mut().into_iter().flat_map(|gates| gates.values_mut()) {
                *on = value(Switch, on.as_str().unwrap_or_default())?;
            }
            gates
        }
        Headers => {
            let mut headers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
            for part in parts() {
                let (name, value) = part.split_once(':').ok_or("expected pairs such as name:value")?;
                headers.entry(name.trim()).or_default().push(value.trim());
            }
            json!(headers)
        }
        Memory => {
            let nodes = text.split(';').map(str::trim).filter(|node| !node.is_empty());
            let reservation = |text: &str| {
                let (node, limits) = text.split_once(':')?;
                let node: u32 = node.trim().parse().ok()?;
                Some(json!({"numaNode": node, "limits": value(Pairs('='), limits).ok()?}))
            };
            let nodes: Option<Vec<Value>> = nodes.map(reservation).collect();
            nodes.ok_or("expected reservations such as 0:memory=1Gi")?.into()
        }
    })
}

fn put(settings: &mut Map<String, Value>, path: &str, value: Value) {
    match path.split_once('.') {
        None => drop(settings.insert(path.to_owned(), value)),
        Some((name, rest)) => {
            let inner = settings.entry(name).or_insert_with(|| Value::Object(Map::new()));
            if let Some(inner) = inner.as_object_mut() {
                put(inner, rest, value);
            }
        }
    }
}

/// Merges settings from flags over those of a file.
pub(super) fn merge(file: &mut Value, flags: &Map<String, Value>) {
    let Some(members) = file.as_object_mut() else { return };
    for (name, value) in flags {
        match (members.get_mut(name), value.as_object()) {
            (Some(there), Some(inner))
                if there.is_object()
                    && matches!(&**name, "authentication" | "authorization" | "webhook" | "featureGates") =>
            {
                merge(there, inner);
            }
            _ => drop(members.insert(name.clone(), value.clone())),
        }
    }
}

impl FromArgMatches for FileFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<FileFlags, clap::Error> {
        let mut settings = Map::new();
        for (flag, path, form) in FLAGS {
            let Some(texts) = matches.get_many::<String>(flag) else { continue };
            let text = texts.map(String::as_str).collect::<Vec<_>>().join(";");
            let value = value(*form, &text).map_err(|why| {
                let message = format!("invalid value {text:?} for --{flag}: {why}\n");
                clap::Error::raw(clap::error::ErrorKind::ValueValidation, message)
            })?;
            put(&mut settings, path, value);
        }
        Ok(FileFlags(settings))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = FileFlags::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for FileFlags {
    fn augment_args(command: Command) -> Command {
        let flag = |(name, path, form): &(&'static str, &'static str, Form)| {
            let flag = Arg::new(*name).long(*name).help(format!("Overrides {path} in the --config file"));
            match form {
                Switch => {
                    flag.num_args(0..=1).require_equals(true).default_missing_value("true").value_name("BOOL")
                }
                Memory | Gates => flag.action(ArgAction::Append).value_name("VALUE"),
                _ => flag.allow_hyphen_values(true).value_name("VALUE"),
            }
        };
        command.args(FLAGS.iter().map(flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        FileFlags::augment_args(command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Value, String> {
        let command = FileFlags::augment_args(Command::new("kubelet").no_binary_name(true));
        let matches = command.try_get_matches_from(line.split_whitespace()).map_err(|e| e.to_string())?;
        FileFlags::from_arg_matches(&matches).map(|flags| flags.0.into()).map_err(|e| e.to_string())
    }

    #[test]
    fn flags_become_settings_of_the_file() {
        let line = "--image-gc-high-threshold=80 --fail-swap-on=false --seccomp-default --eviction-soft=memory.available<1Gi \
            --anonymous-auth=false --authentication-token-webhook --allowed-unsafe-sysctls=a.b,c.d";
        let want = json!({"imageGCHighThresholdPercent": 80, "failSwapOn": false, "seccompDefault": true,
            "evictionSoft": {"memory.available": "1Gi"}, "allowedUnsafeSysctls": ["a.b", "c.d"],
            "authentication": {"anonymous": {"enabled": false}, "webhook": {"enabled": true}}});
        assert_eq!(parse(line).unwrap(), want);
        let line = "--reserved-memory=0:memory=1Gi,hugepages-1Gi=2Gi --reserved-memory=1:memory=2Gi --manifest-url-header=a:b,c:d,a:e";
        let want = json!({"staticPodURLHeader": {"a": ["b", "e"], "c": ["d"]}, "reservedMemory": [
            {"numaNode": 0, "limits": {"memory": "1Gi", "hugepages-1Gi": "2Gi"}}, {"numaNode": 1, "limits": {"memory": "2Gi"}}]});
        assert_eq!(parse(line).unwrap(), want);
        assert!(
            parse("--image-gc-high-threshold=much")
                .unwrap_err()
                .contains("--image-gc-high-threshold: expected a number")
        );
    }

    #[test]
    fn flags_override_the_file() {
        let mut file = json!({"maxPods": 5, "authentication": {"x509": {"clientCAFile": "/a"}}, "evictionSoft": {"a": "1"}});
        let flags = parse("--anonymous-auth=false --eviction-soft=b<2").unwrap();
        merge(&mut file, flags.as_object().unwrap());
        let want = json!({"maxPods": 5, "evictionSoft": {"b": "2"},
            "authentication": {"x509": {"clientCAFile": "/a"}, "anonymous": {"enabled": false}}});
        assert_eq!(file, want);
    }

    #[test]
    fn a_flag_for_the_cache_leaves_tokens_turned_off() {
        let mut file = json!({"authentication": {"webhook": {"enabled": false}}});
        merge(&mut file, parse("--authentication-token-webhook-cache-ttl=1m").unwrap().as_object().unwrap());
        assert_eq!(file["authentication"]["webhook"], json!({"enabled": false, "cacheTTL": "1m"}));
    }
}
