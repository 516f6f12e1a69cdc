//! Applications from small clusters in every form.

use kube::client::Body;
use serde_json::{Value, json};

use super::*;

/// `id` is `APIVERSION KIND NAMESPACE/NAME`.
pub(crate) fn object(id: &str, mut fields: Value) -> Value {
    let words: Vec<&str> = id.split(' ').collect();
    let (namespace, name) = words[2].split_once('/').unwrap();
    fields["apiVersion"] = words[0].into();
    fields["kind"] = words[1].into();
    fields["metadata"]["namespace"] = namespace.into();
    fields["metadata"]["name"] = name.into();
    fields
}

/// A ready workload whose pods have the label `app=NAME`. `id` is `KIND NAMESPACE/NAME`.
pub(crate) fn workload(id: &str, metadata: Value, pod: Value) -> Value {
    let labels = json!({"app": id.rsplit('/').next()});
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    let status = json!({"replicas": 1, "readyReplicas": 1, "updatedReplicas": 1});
    object(&format!("apps/v1 {id}"), json!({"metadata": metadata, "spec": spec, "status": status}))
}

fn deployment(name: &str, metadata: Value) -> Value {
    workload(&format!("Deployment {name}"), metadata, json!({}))
}

pub(crate) fn pod(name: &str, owner_kind: &str, owner: &str) -> Value {
    let owner =
        json!({"apiVersion": "apps/v1", "kind": owner_kind, "name": owner, "uid": "1", "controller": true});
    let fields = json!({"metadata": {"ownerReferences": [owner]}, "status": {"hostIP": "192.0.2.2"}});
    object(&format!("v1 Pod {name}"), fields)
}

pub(crate) fn helm(release: &str, namespace: &str) -> Value {
    json!({"annotations": {"meta.helm.sh/release-name": release, "meta.helm.sh/release-namespace": namespace}})
}

fn argo(application: &str, name: &str) -> Value {
    json!({"annotations": {"argocd.argoproj.io/tracking-id": format!("{application}:apps/Deployment:a/{name}")}})
}

fn listing(objects: &[Value]) -> Listing {
    let listing = derive(&Objects::from_values(objects));
    assert_eq!(listing.unread, []);
    listing
}

fn names(listing: &Listing) -> Vec<String> {
    listing.applications.iter().map(|found| format!("{}/{}", found.namespace, found.name)).collect()
}

fn texts(items: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

#[test]
fn the_marks_on_an_object_name_its_deployer() {
    let managed_by = |manager: &str| json!([{"manager": manager}]);
    let instance = json!({"app.kubernetes.io/instance": "blog"});
    let owner =
        |api_version: &str| json!([{"apiVersion": api_version, "kind": "Cluster", "name": "db", "uid": "1"}]);
    let mut flux_release = helm("blog", "a");
    flux_release["labels"] =
        json!({"helm.toolkit.fluxcd.io/name": "blog", "helm.toolkit.fluxcd.io/namespace": "flux"});

    for (metadata, want, overwrites) in [
        (json!({}), "", false),
        (json!({"labels": instance}), "", false),
        (json!({"ownerReferences": owner("apps/v1")}), "", false),
        (argo("blog", "original"), "", false),
        (json!({"labels": {"compose.isopod.io/project": "a"}}), "the Compose project a", false),
        (helm("blog", "a"), "the Helm release blog", false),
        (json!({"labels": {"owner": "helm", "name": "blog"}}), "the Helm release blog", false),
        (argo("blog", "web"), "the Argo CD Application blog", true),
        (argo("team_blog", "web"), "the Argo CD Application team/blog", true),
        (
            json!({"labels": instance, "managedFields": managed_by("argocd-controller")}),
            "the Argo CD Application blog",
            true,
        ),
        (json!({"managedFields": managed_by("argocd-controller")}), "Argo CD", true),
        (flux_release, "the Flux HelmRelease flux/blog", true),
        (
            json!({"labels": {"kustomize.toolkit.fluxcd.io/name": "apps"}}),
            "the Flux Kustomization a/apps",
            true,
        ),
        (json!({"managedFields": managed_by("isopod-manifests")}), "the server's manifests directory", true),
        (
            json!({"ownerReferences": owner("db.example.test/v1"), "labels": instance}),
            "the Cluster a/db",
            true,
        ),
    ] {
        let deployer = Deployer::of_object(&deployment("a/web", metadata));
        assert_eq!(texts(&deployer).concat(), want);
        assert_eq!(deployer.is_some_and(|deployer| deployer.overwrites_changes()), overwrites, "{want}");
    }
}

#[test]
fn a_mark_that_is_not_a_valid_name_is_ignored() {
    let owned = |kind: &str, name: &str| {
        let owner = json!({"apiVersion": "db.example.test/v1", "kind": kind, "name": name, "uid": "1"});
        json!({"ownerReferences": [owner]})
    };
    let mut also_compose = helm("blog;id", "a");
    also_compose["labels"] = json!({"compose.isopod.io/project": "a"});
    let mut written_by_argo = argo("blog;id", "web");
    written_by_argo["managedFields"] = json!([{"manager": "argocd-controller"}]);

    for (metadata, want) in [
        (helm("blog", "a$(id)"), ""),
        (helm("--kube-context=x", "a"), ""),
        (helm("", "a"), ""),
        (argo("blog;id", "web"), ""),
        (argo("a b_blog", "web"), ""),
        (json!({"labels": {"kustomize.toolkit.fluxcd.io/name": "My_Apps"}}), ""),
        (owned("Cluster", "db;id"), ""),
        (owned("Cluster;id", "db"), ""),
        (also_compose, "the Compose project a"),
        (written_by_argo, "Argo CD"),
    ] {
        let object = deployment("a/web", metadata);
        assert_eq!(texts(Deployer::of_object(&object)).concat(), want, "{object}");
    }
}

#[test]
fn a_workload_without_a_deployer_has_what_leads_to_it_and_what_it_uses() {
    let container = json!({"name": "web", "image": "web:1", "ports": [{"name": "http", "containerPort": 8080}],
        "envFrom": [{"secretRef": {"name": "login"}}], "env": [{"name": "PASSWORD", "value": "sesame"}]});
    let volumes = json!([{"name": "a", "persistentVolumeClaim": {"claimName": "files"}}, {"name": "b", "configMap": {"name": "site"}}]);
    let path = |path: &str, service: &str| json!({"path": path, "backend": {"service": {"name": service, "port": {"number": 80}}}});
    let service = |name: &str| {
        let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]});
        object(&format!("v1 Service {name}"), json!({"spec": spec}))
    };
    let rule = json!({"host": "shop.test", "http": {"paths": [path("/", "other"), path("/shop/api", "web"), path("/shop", "web")]}});

    let listing = listing(&[
        workload("Deployment a/web", json!({}), json!({"containers": [container], "volumes": volumes})),
        deployment("a/db", json!({})),
        pod("a/web-1-x", "ReplicaSet", "web-1"),
        service("a/web"),
        service("b/web"),
        object("networking.k8s.io/v1 Ingress a/shop", json!({"spec": {"rules": [rule]}})),
    ]);

    assert_eq!(names(&listing), ["a/db", "a/web"]);
    let web = listing.find("application/web").unwrap();
    assert_eq!(
        texts(&web.parts),
        ["configmap/site", "ingress/shop", "persistentvolumeclaim/files", "secret/login", "service/web"]
    );
    assert_eq!((web.urls(), web.addresses[0].target_port), (vec!["http://shop.test/shop"], Some(8080)));
    assert_eq!(web.readiness(), Readiness::Ready);
    assert!(
        web.contains(&ObjectRef::new("Pod", "a", "web-1-x"))
            && !web.contains(&ObjectRef::new("Pod", "b", "web-1-x"))
    );
    assert!(!json!(web).to_string().contains("sesame"));
}

#[test]
fn a_compose_project_has_its_ports_and_the_names_of_its_file() {
    let marks = json!({"labels": {"compose.isopod.io/project": "my-blog"}});
    let settings =
        json!({"project": "my_blog", "directory": "/srv/blog", "mounts": ["/srv/blog/html"]}).to_string();
    let namespace =
        object("v1 Namespace /my-blog", json!({"metadata": {"annotations": {compose::SETTINGS: settings}}}));
    let mut claim = object("v1 PersistentVolumeClaim my-blog/db-data", json!({"metadata": marks}));
    claim["metadata"]["annotations"] = json!({compose::VOLUME_NAME: "my_blog_db_data"});

    let ports = json!([{"containerPort": 80, "hostPort": 8080}, {"containerPort": 3306, "hostPort": 3306, "hostIP": "127.0.0.1"}]);
    let host_path = |name: &str, path: &str| json!({"name": name, "hostPath": {"path": path}});
    let spec = json!({
        "containers": [{"name": "web", "ports": ports, "volumeMounts": [{"name": "a", "mountPath": "/www"}]}],
        "volumes": [host_path("a", "/srv/blog/html"), host_path("b", "/etc/localtime")],
    });
    let mut one_off = deployment("my-blog/web-run", marks.clone());
    one_off["metadata"]["labels"][compose::ONE_OFF] = "web".into();

    let down = [namespace, claim];
    let running = [
        workload("StatefulSet my-blog/web", marks, spec),
        pod("my-blog/web-0", "StatefulSet", "web"),
        one_off,
    ];
    let up = listing(&[&down[..], &running[..]].concat());
    let blog = up.find("my_blog").unwrap();
    assert_eq!(texts(&blog.addresses), ["127.0.0.1:3306", "http://192.0.2.2:8080/"]);
    assert_eq!((blog.workloads.len(), blog.data_named("html/")[0].mounts[0].path.as_str()), (1, "/www"));

    for listing in [&up, &listing(&down)] {
        let blog = listing.find("my-blog").unwrap();
        assert_eq!(texts(blog.data.iter().map(|data| &data.name)), ["db_data", "./html"]);
        for name in ["db_data", "db-data", "my_blog_db_data"] {
            assert_eq!(
                blog.data_named(name)[0].storage,
                Storage::Claim { namespace: "my-blog".into(), name: "db-data".into() }
            );
        }
    }
}

#[test]
fn a_claim_templates_name_stands_for_the_claims_of_all_replicas() {
    let mut set = workload("StatefulSet a/db", json!({}), json!({}));
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}}]);
    let claim = |name: &str| object(&format!("v1 PersistentVolumeClaim a/{name}"), json!({}));

    let listing =
        listing(&[set, pod("a/db-0", "StatefulSet", "db"), claim("data-db-1"), claim("data-db-old-0")]);
    let found = listing.applications[0].data_named("data");
    assert_eq!(texts(found.iter().map(|data| &data.aliases[0])), ["data-db-0", "data-db-1"]);
}

#[test]
fn marks_in_another_namespace_add_nothing_to_an_application() {
    let intruder = deployment("b/intruder", helm("blog", "a"));
    let listing =
        listing(&[deployment("a/web", helm("blog", "a")), deployment("a/db", helm("blog", "a")), intruder]);
    let blog = &listing.applications[0];
    assert_eq!(
        texts(blog.workloads.iter().map(|workload| &workload.object)),
        ["deployment/db", "deployment/web"]
    );

    for (namespace, is_included) in [("a", true), ("b", false)] {
        let deleted =
            object(&format!("v1 ConfigMap {namespace}/gone"), json!({"metadata": helm("blog", "a")}));
        let metadata = serde_json::from_value(deleted["metadata"].clone()).unwrap();
        assert_eq!(blog.includes("ConfigMap", &metadata), is_included);
    }
}

#[test]
fn a_name_that_fits_none_or_several_gets_the_next_step() {
    let listing = listing(&[
        deployment("a/web", helm("blog", "a")),
        deployment("a/blog", json!({})),
        deployment("b/blog", json!({})),
    ]);
    let message = |name: &str| listing.find(name).unwrap_err().to_string();

    assert_eq!(
        message("blog"),
        "3 applications match blog. Choose one:\n  -n a deployment/blog\n  -n a deployment/web\n  -n b blog"
    );
    assert_eq!(message("web"), "found no application web. The workload web is part of the application blog");
    assert_eq!(message("app/shop"), "found no application shop. To list them, run: isopod applications");
    assert_eq!(listing.find("deployment/web").unwrap().name, "blog");
}

#[test]
fn a_controllers_resource_tells_its_error_and_whether_it_is_paused() {
    let application = |name: &str, policy: Value, status: Value| {
        let spec = json!({"destination": {"namespace": "a"}, "syncPolicy": policy});
        object(
            &format!("argoproj.io/v1alpha1 Application argocd/{name}"),
            json!({"spec": spec, "status": status}),
        )
    };
    let failure = json!({"conditions": [{"type": "ComparisonError", "message": "no such path"}]});
    let chart = json!({"spec": {"targetNamespace": "a"},
        "status": {"conditions": [{"type": "Failed", "status": "True", "message": "no such version"}]}});

    let listing = listing(&[
        deployment("a/manual", argo("manual", "manual")),
        application("manual", json!({}), json!({})),
        application("never-synced", json!({"automated": {}}), failure),
        application("parent", json!({"automated": {}}), json!({})),
        deployment("a/unread", argo("unread", "unread")),
        deployment("a/wiki", helm("wiki", "a")),
        object("helm.cattle.io/v1 HelmChart kube-system/wiki", chart),
    ]);

    let deployers = listing.applications.iter().filter_map(|application| application.deployer.as_ref());
    assert_eq!(
        texts(deployers.map(|deployer| format!(
            "{deployer}: {} {:?}",
            deployer.overwrites_changes(),
            deployer.error()
        ))),
        [
            "the Argo CD Application argocd/manual: false None",
            "the Argo CD Application argocd/never-synced: true Some(\"no such path\")",
            "the Argo CD Application unread: true None",
            "the HelmChart kube-system/wiki: true Some(\"no such version\")",
        ]
    );
}

#[test]
fn a_workload_is_not_ready_while_its_old_pods_serve() {
    for (spec_replicas, status, want) in [
        (1, json!({"replicas": 2, "readyReplicas": 1, "updatedReplicas": 1}), Readiness::NotReady),
        (2, json!({"replicas": 2, "readyReplicas": 1, "updatedReplicas": 2}), Readiness::NotReady),
        (0, json!({}), Readiness::Stopped),
    ] {
        let mut web = deployment("a/web", json!({}));
        web["spec"]["replicas"] = spec_replicas.into();
        web["status"] = status;
        assert_eq!(listing(&[web]).applications[0].readiness(), want);
    }
}

#[test]
fn a_node_port_is_an_address_only_until_its_load_balancer_has_one() {
    for (entries, want) in
        [(json!([]), "https://192.0.2.2:30443/"), (json!([{"ip": "2001:db8::1"}]), "https://[2001:db8::1]/")]
    {
        let spec = json!({"type": "LoadBalancer", "selector": {"app": "web"}, "ports": [{"port": 443, "nodePort": 30443}]});
        let service = object(
            "v1 Service a/web",
            json!({"spec": spec, "status": {"loadBalancer": {"ingress": entries}}}),
        );

        let listing =
            listing(&[deployment("a/web", json!({})), pod("a/web-1-x", "ReplicaSet", "web-1"), service]);
        assert_eq!(listing.applications[0].urls(), [want]);
    }
}

#[test]
fn an_ingress_links_to_each_host_that_a_browser_can_open() {
    let ingress = json!({
        "spec": {"tls": [{"hosts": ["*.shop.test"]}], "rules": [
            {"host": "www.shop.test", "http": {"paths": [{"path": "/api"}, {"path": "/"}]}},
            {"host": "wiki.test", "http": {"paths": [{"path": "/w(/|$)(.*)"}]}},
            {"host": "odd.test", "http": {"paths": [{"path": ".other.test"}]}},
            {"host": "*.shop.test"},
            {"host": "a@other.test"},
            {},
        ]},
        "status": {"loadBalancer": {"ingress": [{"ip": "2001:db8::1"}]}},
    });
    let objects = Objects::from_values([&object("networking.k8s.io/v1 Ingress a/shop", ingress)]);
    assert_eq!(
        texts(route_addresses(&objects)),
        ["http://[2001:db8::1]/", "http://odd.test/", "http://wiki.test/w", "https://www.shop.test/"]
    );
}

#[test]
fn a_route_takes_scheme_and_port_from_its_listeners() {
    let listeners = json!([
        {"name": "plain", "protocol": "HTTP", "port": 8080},
        {"name": "secure", "protocol": "HTTPS", "port": 443, "hostname": "*.shop.test"},
        {"name": "other", "protocol": "HTTPS", "port": 443, "hostname": "wiki.test"},
    ]);
    let gateway =
        object("gateway.networking.k8s.io/v1 Gateway a/edge", json!({"spec": {"listeners": listeners}}));
    let urls = |parent: Value| {
        let spec = json!({"hostnames": ["www.shop.test"], "parentRefs": [parent], "rules": [{}]});
        let route = object("gateway.networking.k8s.io/v1 HTTPRoute a/shop", json!({"spec": spec}));
        texts(route_addresses(&Objects::from_values([&gateway, &route])))
    };

    assert_eq!(urls(json!({"name": "edge"})), ["http://www.shop.test:8080/", "https://www.shop.test/"]);
    assert_eq!(urls(json!({"name": "edge", "sectionName": "secure"})), ["https://www.shop.test/"]);
}

#[tokio::test]
async fn what_the_user_of_one_namespace_may_not_read_is_unknown() {
    let answer = |request: http::Request<Body>| async move {
        let path = request.uri().path();
        assert!(!path.contains("secrets") && !path.contains("configmaps"), "{path}");
        let (code, body) = match path {
            "/apis/apps/v1/namespaces/a/deployments" => {
                (200, json!({"items": [deployment("a/web", argo("blog", "web"))]}))
            }
            "/apis/argoproj.io/v1alpha1" => {
                (200, json!({"resources": [{"name": "applications", "kind": "Application"}]}))
            }
            _ if path.contains("/namespaces/a/") && !path.ends_with("statefulsets") => (200, json!({})),
            _ if path.starts_with("/apis/") && path.matches('/').count() == 3 => (404, json!({})),
            _ => (403, json!({"message": "forbidden"})),
        };
        http::Response::builder().status(code).body(Body::from(body.to_string().into_bytes()))
    };
    let api = JsonApi::new(kube::Client::new(tower::service_fn(answer), "a"));

    let deployer = find(&api, Some("a"), "blog").await.unwrap().deployer.unwrap();
    assert!(deployer.status.is_none() && deployer.overwrites_changes());
    assert_eq!(
        find(&api, Some("a"), "db").await.unwrap_err().to_string(),
        "found no application db in the namespace a, but could not read statefulsets, namespaces. To list them, run: \
         isopod applications"
    );
    assert_eq!(list(&api, None).await.unwrap_err().code(), Some(403));
}

#[test]
fn a_project_without_workloads_is_stopped_only_after_down() {
    for (last_command, expected) in [
        (Some("up 2027-01-01T12:00:00Z"), Readiness::NotReady),
        (Some("down 2027-01-01T12:00:00Z"), Readiness::Stopped),
        (None, Readiness::Stopped),
    ] {
        let mut annotations = json!({compose::SETTINGS: r#"{"mounts": ["/srv/html"]}"#});
        if let Some(command) = last_command {
            annotations[compose::LAST_COMMAND] = command.into();
        }

        let namespace = object("v1 Namespace /blog", json!({"metadata": {"annotations": annotations}}));
        assert_eq!(listing(&[namespace]).applications[0].readiness(), expected, "{last_command:?}");
    }
}

#[test]
fn a_published_port_without_a_pod_is_described_by_its_number() {
    let spec = json!({"containers": [{"name": "a", "ports": [{"containerPort": 80, "hostPort": 8006}]}]});
    let objects =
        [workload("StatefulSet blog/web", json!({}), spec), pod("blog/web-0", "StatefulSet", "web")];

    for (objects, expected) in [(&objects[..1], "port 8006"), (&objects[..], "http://192.0.2.2:8006/")] {
        assert_eq!(listing(objects).applications[0].addresses[0].describe(), expected);
    }
}
