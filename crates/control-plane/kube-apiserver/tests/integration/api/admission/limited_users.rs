//! A user whose certificate was issued for one namespace is held to Pod Security's `baseline`.

use super::*;

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const APPS: &str = "/apis/apps/v1/namespaces/default";
const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const ENFORCE: &str = "pod-security.kubernetes.io/enforce";
/// Each refusal ends with the way to allow more.
const WAY: &str = "namespace default pod-security.kubernetes.io/enforce=privileged";

impl Server {
    /// `ada` has all rights in the namespace `default`, and `eve` in the whole cluster.
    async fn with_colleagues() -> Server {
        let data = tempfile::tempdir().unwrap();
        let cluster = cluster_on(engine(&data), |config| {
            let colleagues = "\nada,ada,1,isopod:credential:a\neve,eve,2,isopod:credential:e\n";
            config.security.tokens.as_mut().unwrap().push_str(colleagues);
        });
        let server = Server { cluster: cluster.await, _data: data };

        let group = |name: &str| json!({"kind": "Group", "name": format!("isopod:credential:{name}")});
        server.admin().bind("ada", "cluster-admin", group("a")).await.accepted();
        let everywhere = binding("eve", "cluster-admin", group("e"));
        server.admin().post(&format!("{RBAC}/clusterrolebindings"), everywhere).await.accepted();
        server
    }

    fn user(&self, token: &str) -> User {
        User(client(&self.cluster.handle, Some(token)))
    }

    fn impersonating(&self, token: &str, account: &str) -> User {
        let mut config =
            kube::Config::new(format!("https://{}", self.cluster.handle.address()).parse().unwrap());
        config.accept_invalid_certs = true;
        config.auth_info.token = Some(token.to_owned().into());
        config.auth_info.impersonate = Some(format!("system:serviceaccount:default:{account}"));
        User(kube::Client::try_from(config).unwrap())
    }

    /// Waits until the server's authorizer and admission see all earlier writes.
    async fn settle(&self) {
        use kube_apiserver::interfaces::Writer as _;
        kube_apiserver::registry::access::Access(self.cluster.handle.registry().clone())
            .catch_up()
            .await
            .unwrap();
    }
}

impl User {
    async fn bind(&self, name: &str, role: &str, subject: Value) -> Response {
        self.post(&format!("{RBAC}/namespaces/default/rolebindings"), binding(name, role, subject)).await
    }

    async fn token(&self, account: &str) -> Response {
        self.post(&format!("{ACCOUNTS}/{account}/token"), json!({"spec": {}})).await
    }
}

fn binding(name: &str, role: &str, subject: Value) -> Value {
    json!({"metadata": {"name": name}, "subjects": [subject], "roleRef": {"kind": "ClusterRole", "name": role}})
}

fn account(name: &str) -> Value {
    json!({"kind": "ServiceAccount", "name": name, "namespace": "default"})
}

fn on_host(name: &str) -> Value {
    pod(name, json!({"hostPID": true}))
}

fn template(spec: Value) -> Value {
    json!({"metadata": {"labels": {"a": "b"}}, "spec": pod("", spec)["spec"]})
}

fn workload(name: &str, replicas: u8, spec: Value) -> Value {
    json!({"metadata": {"name": name},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"a": "b"}}, "template": template(spec)}})
}

#[tokio::test]
async fn only_a_limited_user_is_refused_pods_and_templates_beyond_baseline() {
    let server = Server::with_colleagues().await;
    server.settle().await;

    for is_baseline in [true, false] {
        let spec = json!({"hostPID": !is_baseline});
        let set = workload("w", 1, spec.clone());
        let job = json!({"template": template(json!({"hostPID": !is_baseline, "restartPolicy": "Never"}))});
        let named = |mut object: Value| {
            object["metadata"] = json!({"name": "w"});
            object
        };
        let batch = "/apis/batch/v1/namespaces/default";

        for (path, object) in [
            (PODS.to_owned(), pod("w", spec.clone())),
            (format!("{NAMESPACE}/podtemplates"), named(json!({"template": template(spec.clone())}))),
            (
                format!("{NAMESPACE}/replicationcontrollers"),
                named(json!({"spec": {"template": template(spec)}})),
            ),
            (format!("{APPS}/deployments"), set.clone()),
            (format!("{APPS}/replicasets"), set.clone()),
            (format!("{APPS}/statefulsets"), set.clone()),
            (format!("{APPS}/daemonsets"), set.clone()),
            (format!("{APPS}/controllerrevisions"), named(json!({"revision": 1, "data": set}))),
            (format!("{batch}/jobs"), named(json!({"spec": job}))),
            (
                format!("{batch}/cronjobs"),
                named(json!({"spec": {"schedule": "* * * * *", "jobTemplate": {"spec": job}}})),
            ),
        ] {
            let path = format!("{path}?dryRun=All");
            server.admin().post(&path, object.clone()).await.accepted();
            server.user("eve").post(&path, object.clone()).await.accepted();

            let response = server.user("ada").post(&path, object).await;
            if is_baseline { drop(response.accepted()) } else { response.refused(403, WAY) }
        }
    }
}

#[tokio::test]
async fn a_limited_user_can_scale_and_delete_what_is_privileged_but_not_change_or_enter_it() {
    let server = Server::with_colleagues().await;
    let (admin, ada) = (server.admin(), server.user("ada"));
    admin.post(PODS, on_host("root")).await.accepted();
    admin.post(PODS, pod("plain", json!({}))).await.accepted();
    for (resource, replicas) in [("deployments", 1), ("replicasets", 0)] {
        admin
            .post(&format!("{APPS}/{resource}"), workload("w", replicas, json!({"hostPID": true})))
            .await
            .accepted();
    }
    server.settle().await;

    let (root, deployment) = (format!("{PODS}/root"), format!("{APPS}/deployments/w"));
    let image = json!({"spec": {"containers": [container(json!({"image": "other"}))]}});
    let scale = json!({"spec": {"replicas": 2}});
    let in_template = |patch: Value| json!({"spec": {"template": patch}});

    ada.patch(&deployment, in_template(image.clone())).await.refused(403, WAY);
    ada.patch(&root, annotations(json!({"pre.hook.backup.velero.io/command": "id"}))).await.refused(403, WAY);
    ada.debug("root", container(json!({"name": "debug"}))).await.refused(403, WAY);
    let privileged = container(json!({"name": "debug", "securityContext": {"privileged": true}}));
    ada.debug("plain", privileged).await.refused(403, WAY);
    ada.post(&format!("{root}/exec?command=id&stdout=true"), json!({})).await.refused(403, WAY);
    ada.send("PATCH", &root, "application/strategic-merge-patch+json", image).await.refused(403, WAY);
    for path in ["replicasets/w", "replicasets/w/scale"] {
        ada.patch(&format!("{APPS}/{path}"), scale.clone()).await.refused(403, WAY);
    }

    ada.debug("plain", container(json!({"name": "debug"}))).await.accepted();
    ada.patch(&root, annotations(json!({"note": "a"}))).await.accepted();
    ada.patch(&deployment, scale).await.accepted();
    ada.patch(&format!("{deployment}/scale"), json!({"spec": {"replicas": 3}})).await.accepted();
    let restart = annotations(json!({"kubectl.kubernetes.io/restartedAt": "now"}));
    ada.patch(&deployment, in_template(restart)).await.accepted();
    for path in [root, deployment] {
        ada.send("DELETE", &path, "application/json", json!({})).await.accepted();
    }
}

#[tokio::test]
async fn only_an_administrator_lifts_the_limit_by_the_label_of_the_namespace() {
    let server = Server::with_colleagues().await;
    let (ada, label) = (server.user("ada"), json!({"metadata": {"labels": {ENFORCE: "privileged"}}}));
    server.settle().await;

    ada.patch(NAMESPACE, label.clone()).await.refused(403, WAY);
    ada.patch(NAMESPACE, json!({"metadata": {"labels": {"team": "a"}}})).await.accepted();
    ada.post(DRY_PODS, on_host("p")).await.refused(403, WAY);

    server.admin().patch(NAMESPACE, label).await.accepted();
    server.settle().await;
    ada.post(DRY_PODS, on_host("p")).await.accepted();
}

#[tokio::test]
async fn the_rights_that_a_limited_user_grants_are_limited() {
    let server = Server::with_colleagues().await;
    let ada = server.user("ada");
    server.settle().await;
    ada.bind("robot", "cluster-admin", account("default")).await.accepted();
    ada.bind("friend", "cluster-admin", json!({"kind": "User", "name": "alice"})).await.accepted();
    let path = format!("{RBAC}/namespaces/default/rolebindings/robot");
    ada.patch(&path, json!({"metadata": {"labels": null}})).await.accepted();
    server.settle().await;

    let token = ada.token("default").await.accepted();
    let robot = server.user(token["status"]["token"].as_str().unwrap());
    for user in [robot, server.alice(), server.impersonating("ada", "default")] {
        user.post(DRY_PODS, pod("p", json!({}))).await.accepted();
        user.post(DRY_PODS, on_host("p")).await.refused(403, WAY);
        user.patch(NAMESPACE, json!({"metadata": {"labels": {ENFORCE: "privileged"}}}))
            .await
            .refused(403, WAY);
    }
}

#[tokio::test]
async fn a_limited_user_cannot_borrow_the_rights_of_an_administrators_service_account() {
    let server = Server::with_colleagues().await;
    let (admin, ada) = (server.admin(), server.user("ada"));
    for name in ["local", "global"] {
        admin.post(ACCOUNTS, json!({"metadata": {"name": name}})).await.accepted();
    }
    admin.bind("local", "edit", account("local")).await.accepted();
    let everywhere = binding("global", "cluster-admin", account("global"));
    admin.post(&format!("{RBAC}/clusterrolebindings"), everywhere).await.accepted();
    server.settle().await;

    for name in ["local", "global"] {
        server.impersonating("t", name).post(DRY_PODS, on_host("p")).await.accepted();
        server.impersonating("ada", name).post(DRY_PODS, on_host("p")).await.refused(403, WAY);
        ada.token(name).await.refused(403, WAY);

        let secret = json!({"type": "kubernetes.io/service-account-token",
            "metadata": {"name": "s", "annotations": {"kubernetes.io/service-account.name": name}}});
        ada.post(&format!("{NAMESPACE}/secrets"), secret).await.refused(403, WAY);

        ada.post(DRY_PODS, pod("p", json!({"serviceAccountName": name}))).await.refused(403, WAY);
        let deployment = workload("w", 1, json!({"serviceAccountName": name}));
        ada.post(&format!("{APPS}/deployments"), deployment).await.refused(403, WAY);
        let without_token = json!({"serviceAccountName": name, "automountServiceAccountToken": false});
        ada.post(DRY_PODS, pod("p", without_token)).await.accepted();
    }
    server.impersonating("ada", "local").post(DRY_PODS, pod("p", json!({}))).await.accepted();

    // The namespace's own level holds its accounts, unless one of them leads out of it.
    admin.patch(NAMESPACE, json!({"metadata": {"labels": {ENFORCE: "baseline"}}})).await.accepted();
    server.settle().await;
    ada.token("local").await.refused(403, WAY);
    admin.send("DELETE", &format!("{ACCOUNTS}/global"), "application/json", json!({})).await.accepted();
    server.settle().await;
    ada.token("local").await.accepted();
}
