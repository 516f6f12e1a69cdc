//! The members that each resource's row is made from. The API server decodes no others for a table.

const OF_EVERY_OBJECT: &str = "metadata.name metadata.creationTimestamp metadata.deletionTimestamp";

/// For a resource whose objects are small or few.
const ALL_BUT_MANAGED_FIELDS: &str = "metadata.annotations metadata.labels metadata.ownerReferences *";

const OF_POD: &str = "
    spec.containers.name spec.initContainers.name spec.initContainers.restartPolicy spec.nodeName spec.readinessGates
    status.conditions.type status.conditions.status status.conditions.reason
    status.nominatedNodeName status.phase status.podIPs status.reason";

const OF_CONTAINER_STATUS: &str =
    "name ready restartCount started lastState.terminated.finishedAt state.running.#
    state.terminated.exitCode state.terminated.reason state.terminated.signal state.waiting.reason";

const OF_WORKLOAD: &str = "
    spec.completions spec.parallelism spec.replicas spec.selector status.conditions.status status.conditions.type
    spec.template.spec.containers.image spec.template.spec.containers.name spec.template.spec.nodeSelector status.*";

const OF_CRON_JOB: &str = "
    spec.schedule spec.suspend spec.timeZone spec.jobTemplate.spec.selector status
    spec.jobTemplate.spec.template.spec.containers.image spec.jobTemplate.spec.template.spec.containers.name";

const OF_NODE: &str = "
    metadata.labels spec.unschedulable status.addresses status.conditions.status status.conditions.type status.nodeInfo";

const OF_DEFINITION: &str = "
    spec.group spec.names spec.scope spec.versions.name spec.versions.served spec.versions.storage status.conditions";

/// In the syntax of `Projection::parse`.
pub(super) fn paths(group: &str, resource: &str) -> String {
    let own = match (group, resource) {
        ("", "pods") => {
            let below = |list| {
                OF_CONTAINER_STATUS.split_whitespace().map(move |path| format!(" status.{list}.{path}"))
            };
            let statuses: String = below("containerStatuses").chain(below("initContainerStatuses")).collect();
            &format!("{OF_POD}{statuses}")
        }
        ("", "configmaps") => "data.# binaryData.#",
        ("", "secrets") => "data.# type",
        ("", "nodes") => OF_NODE,
        ("", "services") => "spec status.loadBalancer",
        ("", "endpoints") => "subsets.addresses.ip subsets.ports.port",
        ("", "serviceaccounts") | ("rbac.authorization.k8s.io", "roles" | "clusterroles") => "",
        ("apps", "controllerrevisions") => "metadata.ownerReferences revision",
        ("apps", _) | ("batch", "jobs") | ("", "replicationcontrollers") => OF_WORKLOAD,
        ("batch", "cronjobs") => OF_CRON_JOB,
        ("discovery.k8s.io", "endpointslices") => "addressType endpoints.addresses ports",
        ("networking.k8s.io", "ingresses") => "spec.ingressClassName spec.rules.host spec.tls status",
        ("apiextensions.k8s.io", "customresourcedefinitions") => OF_DEFINITION,
        _ => ALL_BUT_MANAGED_FIELDS,
    };
    format!("{OF_EVERY_OBJECT} {own}")
}
