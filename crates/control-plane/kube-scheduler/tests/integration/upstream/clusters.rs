//! Random clusters, each with a pod to place. A seed gives the same cluster forever: `decisions.txt` depends on every draw.

use std::cell::Cell;

use serde_json::{Map, Value, json};

const HOST: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
const GPU: &str = "example.com/gpu";
const DRIVER: &str = "csi.example.com";
const APPS: [&str; 3] = ["a", "b", "c"];
const ZONES: [&str; 3] = ["x", "y", "z"];
const IMAGES: [(&str, i64); 4] = [
    ("small:1", 30 << 20),
    ("medium:latest", 400 << 20),
    ("large:1", 1500 << 20),
    ("host:5000/app:2", 900 << 20),
];

/// `configuration` is a KubeSchedulerConfiguration, `objects` the cluster, `pod` the one to place.
pub fn case(seed: u64) -> Value {
    let mut random = Generator { state: Cell::new(seed), nodes: 0, has_storage: false };
    random.nodes = 2 + random.below(6);
    random.has_storage = random.chance(25);
    let mut case = random.case();
    drop_nulls(&mut case);
    case
}

fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(members) => {
            members.retain(|_, member| !member.is_null());
            members.values_mut().for_each(drop_nulls);
        }
        Value::Array(items) => {
            items.retain(|item| !item.is_null());
            items.iter_mut().for_each(drop_nulls);
        }
        _ => {}
    }
}

fn object(version: &str, kind: &str, namespace: Option<&str>, name: &str, mut body: Value) -> Value {
    body["apiVersion"] = version.into();
    body["kind"] = kind.into();
    body["metadata"]["namespace"] = namespace.into();
    body["metadata"]["name"] = name.into();
    body["metadata"]["uid"] = name.into();
    body["metadata"]["resourceVersion"] = "1".into();
    body
}

fn owner(version: &str, kind: &str, name: &str) -> Value {
    json!([{"apiVersion": version, "kind": kind, "name": name, "uid": name, "controller": true}])
}

struct Generator {
    state: Cell<u64>,
    nodes: usize,
    has_storage: bool,
}

impl Generator {
    /// SplitMix64, because the sequences of `rand` change with its version.
    fn below(&self, limit: usize) -> usize {
        self.state.set(self.state.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        let mut z = self.state.get();
        z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ z >> 31) % limit as u64) as usize
    }

    fn chance(&self, percent: usize) -> bool {
        self.below(100) < percent
    }

    fn pick<T: Copy>(&self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    fn maybe<T: Into<Value>>(&self, percent: usize, make: impl FnOnce() -> T) -> Value {
        if self.chance(percent) { make().into() } else { Value::Null }
    }

    fn maybe_pick(&self, percent: usize, items: &[&str]) -> Value {
        self.maybe(percent, || self.pick(items))
    }

    /// One or two, with the given chance of any.
    fn some(&self, percent: usize, make: impl FnMut(usize) -> Value) -> Value {
        self.maybe(percent, || (0..self.pick(&[1, 1, 2])).map(make).collect::<Value>())
    }

    fn node_name(&self) -> String {
        format!("n{}", self.below(self.nodes))
    }

    fn case(&self) -> Value {
        let mut objects: Vec<Value> = (0..self.nodes).map(|i| self.node(i)).collect();
        for name in ["default", "other"] {
            let labels = json!({"metadata": {"labels": {"team": self.pick(&["red", "blue"])}}});
            objects.push(object("v1", "Namespace", None, name, labels));
        }
        for app in APPS {
            let named = |version, kind, body| object(version, kind, Some("default"), app, body);
            let spec = json!({"selector": {"matchLabels": {"app": app}}});
            objects
                .push(self.maybe(20, || named("v1", "Service", json!({"spec": {"selector": {"app": app}}}))));
            objects.push(self.maybe(50, || named("apps/v1", "ReplicaSet", json!({"spec": spec}))));
            let budget = json!({"spec": spec, "status": {"disruptionsAllowed": self.below(2)}});
            objects.push(self.maybe(20, || named("policy/v1", "PodDisruptionBudget", budget)));
        }
        if self.has_storage {
            objects.extend(self.storage());
        }
        objects.extend((0..self.below(self.nodes * 3)).map(|i| self.existing_pod(i)));
        let mut pod = self.pod("new", 2);
        pod["spec"]["priority"] = self.pick(&[0, 10, 100, 1000]).into();
        if self.chance(10) {
            pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] =
                self.pick(&["3900m", "7900m"]).into();
            pod["spec"]["resources"] = Value::Null;
        }
        json!({"configuration": self.configuration(), "objects": objects, "pod": pod})
    }

    fn configuration(&self) -> Value {
        let resources = |most: usize| {
            let others =
                ["memory", "ephemeral-storage", GPU, "hugepages-2Mi"].into_iter().filter(|_| self.chance(60));
            let names = ["cpu"].into_iter().chain(others);
            names.map(|name| json!({"name": name, "weight": 1 + self.below(most)})).collect::<Value>()
        };
        let strategy = self.pick(&["LeastAllocated", "MostAllocated", "RequestedToCapacityRatio"]);
        let shape = [self.below(30), 30 + self.below(40), 100]
            .map(|at| json!({"utilization": at, "score": self.below(11)}));
        let arguments = [
            (
                "NodeResourcesFit",
                json!({
                "scoringStrategy": {"type": strategy, "resources": resources(5),
                    "requestedToCapacityRatio": strategy.starts_with("Req").then(|| json!({"shape": shape}))},
                "ignoredResources": self.maybe(15, || json!([self.pick(&[GPU, "hugepages-2Mi"])])),
                "ignoredResourceGroups": self.maybe(10, || json!(["example.com"]))}),
            ),
            ("NodeResourcesBalancedAllocation", json!({"resources": resources(1)})),
            (
                "InterPodAffinity",
                json!({"hardPodAffinityWeight": self.pick(&[0, 1, 50]),
                "ignorePreferredTermsOfExistingPods": self.chance(40)}),
            ),
            ("NodeAffinity", json!({"addedAffinity": self.node_affinity()})),
            (
                "PodTopologySpread",
                json!({"defaultingType": "List", "defaultConstraints": self.some(80, |i| json!({
                "maxSkew": 1 + self.below(3), "topologyKey": ([ZONE, HOST][i]),
                "whenUnsatisfiable": self.pick(&["DoNotSchedule", "ScheduleAnyway"])}))}),
            ),
        ];
        let arguments = arguments.map(|(name, args)| self.maybe(40, || json!({"name": name, "args": args})));
        let scoring = [
            "TaintToleration",
            "NodeAffinity",
            "NodeResourcesFit",
            "PodTopologySpread",
            "InterPodAffinity",
            "NodeResourcesBalancedAllocation",
            "ImageLocality",
        ];
        let filtering =
            ["NodeUnschedulable", "NodePorts", "VolumeRestrictions", "NodeVolumeLimits", "VolumeZone"];
        let plugins = match self.below(6) {
            0 => json!({"score": {"enabled": [{"name": self.pick(&scoring), "weight": 1 + self.below(9)}]}}),
            1 => json!({"score": {"disabled": [{"name": self.pick(&scoring)}]}}),
            2 => {
                json!({"multiPoint": {"disabled": [{"name": self.pick(&scoring)}, {"name": self.pick(&filtering)}]}})
            }
            3 => {
                json!({"filter": {"disabled": [{"name": self.pick(&["TaintToleration", "InterPodAffinity", "PodTopologySpread"])}]}})
            }
            _ => Value::Null,
        };
        json!({"apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration",
            "profiles": self.maybe(40, || json!([{"plugins": plugins, "pluginConfig": arguments}]))})
    }

    fn node(&self, i: usize) -> Value {
        let name = format!("n{i}");
        let body = json!({
            "metadata": {"labels": {HOST: self.maybe(97, || &*name), ZONE: self.maybe_pick(90, &ZONES),
                "rack": self.maybe_pick(75, &["1", "2", "10"])}},
            "spec": {"unschedulable": self.chance(4), "taints": self.some(25, |i| json!({"key": (["k", "l"][i]),
                "value": self.maybe_pick(70, &["v", "w"]),
                "effect": self.pick(&["NoSchedule", "NoExecute", "PreferNoSchedule", "PreferNoSchedule"])}))},
            "status": {
                "allocatable": {"cpu": self.pick(&["2", "4", "7900m", "8"]), "memory": self.pick(&["4Gi", "7500M", "16Gi"]),
                    "pods": self.pick(&["3", "110", "110", "110"]), "ephemeral-storage": self.maybe_pick(90, &["10Gi", "100G"]),
                    GPU: self.maybe_pick(70, &["0", "2", "8"]), "hugepages-2Mi": self.maybe_pick(70, &["128Mi", "1Gi"])},
                "images": IMAGES.map(|(name, size)| self.maybe(25, || json!({"names": [name], "sizeBytes": size}))),
                "declaredFeatures": self.maybe(70, || json!(["RestartAllContainersOnContainerExits"]))},
        });
        object("v1", "Node", None, &name, body)
    }

    fn requests(&self) -> Value {
        json!({"cpu": self.maybe_pick(70, &["0", "50m", "250m", "333m", "1"]),
            "memory": self.maybe_pick(70, &["0", "64Mi", "500M", "1Gi", "2Gi"]),
            "ephemeral-storage": self.maybe_pick(10, &["1Gi", "6Gi"]),
            GPU: self.maybe_pick(6, &["1", "2"]), "hugepages-2Mi": self.maybe_pick(4, &["64Mi", "128Mi"])})
    }

    fn container(&self, name: String) -> Value {
        json!({"name": name, "image": self.pick(&["small:1", "medium", "large:1", "host:5000/app:2", "absent"]),
            "resources": {"requests": self.maybe(85, || self.requests())},
            "ports": self.some(15, |i| json!({"containerPort": 80 + i, "hostPort": 80 + i,
                "protocol": self.pick(&["TCP", "TCP", "UDP"]),
                "hostIP": self.maybe_pick(40, &["0.0.0.0", "127.0.0.1", "127.0.0.2", "::1"])}))})
    }

    /// `often` multiplies the chance of each constraint.
    fn pod(&self, name: &str, often: usize) -> Value {
        let app = self.pick(&APPS);
        let namespace = if self.chance(88) { "default" } else { "other" };
        let terms = |required| {
            json!({
            "requiredDuringSchedulingIgnoredDuringExecution": self.some(required, |_| self.pod_term()),
            "preferredDuringSchedulingIgnoredDuringExecution": self.some(70, |_| {
                json!({"weight": 1 + self.below(100), "podAffinityTerm": self.pod_term()})
            })})
        };
        let mut body = json!({
            "metadata": {"labels": {"app": app, "tier": self.maybe_pick(60, &["web", "db"])},
                "ownerReferences": self.maybe(if namespace == "default" { 40 } else { 0 }, || owner("apps/v1", "ReplicaSet", app))},
            "spec": {
                "schedulerName": "default-scheduler",
                "containers": self.some(100, |i| self.container(format!("c{i}"))),
                "initContainers": self.some(20, |i| {
                    let mut container = self.container(format!("i{i}"));
                    container["restartPolicy"] = self.maybe(50, || "Always");
                    container
                }),
                "overhead": self.maybe(5, || json!({"cpu": self.maybe(70, || "110m"), "memory": "70Mi"})),
                "resources": self.maybe(8, || json!({"requests": {"cpu": self.maybe_pick(60, &["1500m", "2"]),
                    "memory": self.maybe_pick(60, &["3Gi", "4Gi"])}})),
                "nodeSelector": self.maybe(3 * often, || json!({ZONE: self.pick(&ZONES)})),
                "tolerations": self.some(20 * often, |_| self.toleration()),
                "affinity": {"nodeAffinity": self.maybe(15 * often, || self.node_affinity()),
                    "podAffinity": self.maybe(11 * often, || terms(30)),
                    "podAntiAffinity": self.maybe(11 * often, || terms(35))},
                "topologySpreadConstraints": self.some(18 * often, |i| self.spread(i)),
                "volumes": self.volumes(often)},
        });
        if self.chance(2 * often) {
            let container = &mut body["spec"]["containers"][0];
            container["restartPolicy"] = "Never".into();
            container["restartPolicyRules"] =
                json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [1]}}]);
        }
        object("v1", "Pod", Some(namespace), name, body)
    }

    fn existing_pod(&self, i: usize) -> Value {
        let mut pod = self.pod(&format!("p{i}"), 1);
        pod["spec"]["priority"] = self.pick(&[-5, 0, 0, 10, 100]).into();
        // All claims are in the default namespace, and no pod runs without its claims.
        if pod["metadata"]["namespace"] != "default" {
            pod["spec"]["volumes"].as_array_mut().unwrap().retain(|v| v["persistentVolumeClaim"].is_null());
        }
        if self.chance(4) {
            pod["status"] = json!({"nominatedNodeName": self.node_name()});
            return pod;
        }
        pod["spec"]["nodeName"] = self.node_name().into();
        pod["metadata"]["deletionTimestamp"] = self.maybe(5, || "2026-01-02T00:00:00Z");
        pod["status"] = json!({"phase": "Running", "startTime": format!("2026-01-01T00:00:{i:02}Z")});
        // In the middle of a resize.
        if self.chance(12) {
            let amounts = || json!({"cpu": self.pick(&["100m", "1", "3"]), "memory": self.maybe_pick(80, &["1Gi", "3Gi"])});
            let status = &mut pod["status"];
            status["containerStatuses"] = json!([{"name": "c0", "resources": {"requests": amounts()}, "allocatedResources": amounts()}]);
            status["resources"] = self.maybe(70, || json!({"requests": amounts()}));
            status["allocatedResources"] = amounts();
            status["conditions"] = self.maybe(50, || {
                json!([{"type": "PodResizePending", "status": "True", "reason": self.pick(&["Infeasible", "Deferred"])}])
            });
        }
        pod
    }

    fn toleration(&self) -> Value {
        let effect = self.maybe_pick(50, &["NoSchedule", "NoExecute", "PreferNoSchedule"]);
        match self.chance(50) {
            true => json!({"operator": "Exists", "effect": effect,
                "key": self.maybe_pick(75, &["k", "l", "node.kubernetes.io/unschedulable"])}),
            false => {
                json!({"operator": self.maybe(50, || "Equal"), "effect": effect, "key": self.pick(&["k", "l"]),
                "value": self.maybe_pick(70, &["v", "w"])})
            }
        }
    }

    fn node_term(&self) -> Value {
        let expression = |_| match self.below(4) {
            0 => json!({"key": "rack", "operator": self.pick(&["Exists", "Exists", "DoesNotExist"])}),
            1 => {
                json!({"key": "rack", "operator": self.pick(&["Gt", "Lt"]), "values": [self.pick(&["1", "5"])]})
            }
            _ => {
                json!({"key": ZONE, "operator": self.pick(&["In", "NotIn"]), "values": [self.pick(&ZONES), self.pick(&ZONES)]})
            }
        };
        let field = |_| {
            json!({"key": "metadata.name", "operator": self.pick(&["In", "In", "NotIn"]),
            "values": [format!("n{}", self.below(self.nodes + 1))]})
        };
        match self.chance(75) {
            true => json!({"matchExpressions": self.some(97, expression)}),
            false => {
                json!({"matchFields": self.some(100, field), "matchExpressions": self.some(15, expression)})
            }
        }
    }

    fn node_affinity(&self) -> Value {
        json!({
        "requiredDuringSchedulingIgnoredDuringExecution": self.maybe(35, || {
            json!({"nodeSelectorTerms": (0..1 + self.below(3)).map(|_| self.node_term()).collect::<Value>()})
        }),
        "preferredDuringSchedulingIgnoredDuringExecution": self.some(75, |_| {
            json!({"weight": 1 + self.below(100), "preference": self.node_term()})
        })})
    }

    fn selector(&self) -> Value {
        match self.below(12) {
            0 => Value::Null,
            1 => Value::Object(Map::new()),
            2 => {
                json!({"matchExpressions": [{"key": "tier", "operator": self.pick(&["Exists", "DoesNotExist"])}]})
            }
            3..=5 => json!({"matchExpressions": [{"key": "app", "operator": self.pick(&["In", "NotIn"]),
                "values": [self.pick(&APPS), self.pick(&APPS)]}]}),
            _ => json!({"matchLabels": {"app": self.pick(&APPS)}}),
        }
    }

    fn pod_term(&self) -> Value {
        json!({"labelSelector": self.selector(), "topologyKey": self.pick(&[HOST, ZONE, "rack"]),
            "matchLabelKeys": self.maybe(5, || json!(["tier"])),
            "namespaces": self.some(12, |i| ["other", "default"][i].into()),
            "namespaceSelector": self.maybe(15, || json!({"matchLabels": {"team": self.maybe_pick(70, &["red", "blue"])}}))})
    }

    fn spread(&self, i: usize) -> Value {
        let hard = self.chance(45);
        json!({"maxSkew": self.pick(&[1, 1, 2, 3]), "labelSelector": self.selector(),
            "topologyKey": if i == 0 { self.pick(&[HOST, ZONE]) } else { "rack" },
            "whenUnsatisfiable": if hard { "DoNotSchedule" } else { "ScheduleAnyway" },
            "minDomains": self.maybe(if hard { 25 } else { 0 }, || 1 + self.below(5)),
            "matchLabelKeys": self.maybe(20, || json!([self.pick(&["tier", "app"])])),
            "nodeAffinityPolicy": self.maybe_pick(30, &["Honor", "Ignore"]),
            "nodeTaintsPolicy": self.maybe_pick(30, &["Honor", "Ignore"])})
    }

    fn volumes(&self, often: usize) -> Value {
        let claim = |name: &str, percent: usize| {
            self.maybe(if self.has_storage { percent } else { 0 }, || {
                json!({"name": name, "persistentVolumeClaim": {"claimName": format!("claim{}", self.below(4))}})
            })
        };
        json!([
            claim("first", 45 * often),
            claim("second", 12 * often),
            self.maybe(if self.has_storage { 4 * often } else { 0 }, || json!({"name": "scratch", "ephemeral": {}})),
            self.maybe(4, || json!({"name": "image", "image": {"reference": self.pick(&IMAGES).0}})),
            self.maybe(6, || json!({"name": "disk", "iscsi": {"targetPortal": "192.0.2.1", "iqn": "iqn.2026-01.test:disk",
                "lun": 0, "readOnly": self.chance(50)}})),
        ])
    }

    fn storage(&self) -> Vec<Value> {
        let global =
            |kind: &str, name: &str, body: Value| object("storage.k8s.io/v1", kind, None, name, body);
        let topologies = self
            .some(30, |_| json!({"matchLabelExpressions": [{"key": ZONE, "values": [self.pick(&ZONES)]}]}));
        let mut objects = vec![
            global("CSIDriver", DRIVER, json!({"spec": {"storageCapacity": self.chance(35)}})),
            global(
                "StorageClass",
                "static",
                json!({"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}),
            ),
            global(
                "StorageClass",
                "dynamic",
                json!({"provisioner": DRIVER, "allowedTopologies": topologies,
                "volumeBindingMode": if self.chance(93) { "WaitForFirstConsumer" } else { "Immediate" }}),
            ),
        ];
        for zone in ZONES {
            let body = json!({"storageClassName": "dynamic", "nodeTopology": self.maybe(90, || json!({"matchLabels": {ZONE: zone}})),
                "capacity": self.maybe_pick(90, &["2Gi", "100Gi"]), "maximumVolumeSize": self.maybe_pick(25, &["1Gi", "10Gi"])});
            objects.push(object("storage.k8s.io/v1", "CSIStorageCapacity", Some("default"), zone, body));
        }
        for node in (0..self.nodes).map(|i| format!("n{i}")) {
            let limit = self.maybe(70, || json!({"count": 1 + self.below(3)}));
            let drivers =
                json!({"spec": {"drivers": [{"name": DRIVER, "nodeID": node, "allocatable": limit}]}});
            objects.push(self.maybe(80, || global("CSINode", &node, drivers)));
            let spec = json!({"attacher": DRIVER, "nodeName": node, "source": {"persistentVolumeName": format!("bound{}", self.below(4))}});
            objects.push(self.maybe(15, || global("VolumeAttachment", &node, json!({"spec": spec}))));
        }
        // Of different sizes: upstream chooses among equal ones at random.
        objects.extend((0..self.below(7)).map(|i| self.volume(&format!("free{i}"), 2 + i)));
        for i in 0..5 {
            let name = if i < 4 { format!("claim{i}") } else { "new-scratch".into() };
            let mut claim = self.claim(&name);
            if i == 4 {
                claim["metadata"]["ownerReferences"] = self.maybe(90, || owner("v1", "Pod", "new"));
            }
            if self.chance(50) {
                let mut volume = self.volume(&format!("bound{i}"), 10);
                volume["spec"]["claimRef"] = json!({"namespace": "default", "name": name, "uid": name});
                // Otherwise the volume is only reserved.
                if self.chance(85) {
                    volume["status"]["phase"] = "Bound".into();
                    claim["status"]["phase"] = if self.chance(98) { "Bound" } else { "Lost" }.into();
                    claim["spec"]["volumeName"] = volume["metadata"]["name"].clone();
                    claim["metadata"]["annotations"]["pv.kubernetes.io/bind-completed"] = "yes".into();
                }
                objects.push(self.maybe(98, || volume));
            }
            objects.push(self.maybe(98, || claim));
        }
        objects
    }

    fn claim(&self, name: &str) -> Value {
        let body = json!({
            "metadata": {"deletionTimestamp": self.maybe(1, || "2026-01-02T00:00:00Z"),
                "annotations": {"volume.kubernetes.io/selected-node": self.maybe(8, || self.node_name())}},
            "spec": {"storageClassName": self.pick(&["static", "dynamic", "dynamic"]), "volumeMode": self.volume_mode(),
                "accessModes": [if self.chance(88) { "ReadWriteOnce" } else { "ReadWriteOncePod" }],
                "selector": self.maybe(8, || json!({"matchLabels": {ZONE: "x"}})),
                "resources": {"requests": {"storage": self.pick(&["1Gi", "2Gi", "4Gi"])}}},
            "status": {"phase": "Pending"}});
        object("v1", "PersistentVolumeClaim", Some("default"), name, body)
    }

    fn volume_mode(&self) -> &'static str {
        if self.chance(92) { "Filesystem" } else { "Block" }
    }

    fn volume(&self, name: &str, gibibytes: usize) -> Value {
        let label = self.pick(&[ZONE, ZONE, "failure-domain.beta.kubernetes.io/zone"]);
        let body = json!({
            "metadata": {"labels": {label: self.maybe_pick(30, &["x", "x__y", "y__z"])}},
            "spec": {"storageClassName": self.pick(&["static", "static", "dynamic"]), "volumeMode": self.volume_mode(),
                "accessModes": ["ReadWriteOnce"], "capacity": {"storage": format!("{gibibytes}Gi")},
                "csi": {"driver": DRIVER, "volumeHandle": name},
                "nodeAffinity": self.maybe(40, || json!({"required": {"nodeSelectorTerms": self.some(100, |_| json!({
                    "matchExpressions": [{"key": ZONE, "operator": self.pick(&["In", "NotIn"]), "values": [self.pick(&ZONES)]}]}))}}))},
            "status": {"phase": "Available"}});
        object("v1", "PersistentVolume", None, name, body)
    }
}
