//! Compose projects, Helm releases and what controllers deploy.

use super::cluster::{Cluster, ask, overview};
use super::{answer_becomes, is_clean, is_sound, overview_lists};
use crate::{Answer, Error, Verdict};

const HELM: &str = "{metadata: {annotations: {meta.helm.sh/release-name: wiki}}}";
const PROJECT: &str = "{metadata: {labels: {compose.isopod.io/project: NS}}}";

async fn answer_with(client: &kube::Client, namespace: &str, question: &str, words: &str) -> Answer {
    answer_becomes(client, namespace, question, |answer| answer.to_string().contains(words)).await.unwrap()
}

async fn an_application_is_examined_whole(cluster: &Cluster) {
    let admin = &cluster.admin;
    cluster.add_namespace("team").await;
    answer_with(admin, "default", "team", "No application runs in team").await;

    let script = format!("put Deployment/front {HELM}\nput Deployment/back {HELM}");
    cluster.run("team", &format!("{script}\ncontainer Pod/other {{image: 'crash:1'}}")).await;

    let healthy = answer_with(admin, "default", "wiki", "nothing of it is broken").await;
    assert!(
        is_sound(&healthy) && healthy.to_string().contains("deployment/back and deployment/front"),
        "{healthy}"
    );

    cluster.run("team", "container Deployment/back {image: 'registry.test/typo:1'}").await;
    for question in ["wiki", "application/wiki"] {
        let answer =
            answer_with(admin, "default", question, "Image registry.test/typo:1 does not exist").await;
        let text = answer.to_string();
        assert!(
            answer.verdict == Verdict::Broken
                && text.contains("helm upgrade")
                && !text.contains("other")
                && !text.contains("helm rollback -n"),
            "{text}"
        );
    }
    std::assert_matches!(ask(admin, "team", "application/none").await, Err(Error::Question(_)));

    // A workload of the release's name keeps its own answer, and the rest of the release follows.
    cluster.run("team", &format!("put Deployment/wiki {HELM}")).await;
    let answer = answer_with(admin, "team", "wiki", "Deployment team/wiki").await;
    assert_eq!((answer.verdict, answer.steps[0].object.name.as_str()), (Verdict::Broken, "wiki"), "{answer}");
}

async fn a_project_shows_its_hosts_but_no_password(cluster: &Cluster) {
    let admin = &cluster.admin;
    cluster.add_namespace("blog").await;
    let script = format!(
        "put Pod/db {{}}
        put Service/db {{}}
        put Secret/web.environment {PROJECT}
        put Secret/web.environment {{stringData: {{DB_HOST: localhost, DB_PORT: '80', DB_PASSWORD: 'a@hunter2', SALT: hunter3}}}}
        put ConfigMap/logs {{data: {{web: \"using hunter2 and hunter3\\nlocalhost:80: connection refused\"}}}}
        put Deployment/web {PROJECT}
        container Deployment/web {{image: 'crash:1', envFrom: [{{secretRef: {{name: web.environment}}}}], ports: [{{containerPort: 3000, hostPort: 8087}}]}}
        put RoleBinding/alice {{roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}}, subjects: [{{kind: User, name: alice}}]}}"
    );
    cluster.run("blog", &script).await;

    let text = answer_with(admin, "blog", "deployment/web", "Connect to db instead").await.to_string();
    assert!(text.contains("localhost:80: connection refused") && text.contains("the Compose file"), "{text}");
    assert!(!text.contains("hunter") && !text.contains("Secret"), "{text}");

    cluster.run("blog", "delete ConfigMap/logs").await;
    let hers = answer_with(&cluster.alice("blog"), "blog", "application/blog", "FAIL").await;
    assert!(!serde_json::to_string(&hers).unwrap().contains("localhost"), "{hers}");

    let settings = r#"{metadata: {annotations: {compose.isopod.io/settings: '{"project": "blog_"}'}}}"#;
    cluster
        .run("blog", &format!("put Namespace/blog {settings}\nput Deployment/web {{spec: {{replicas: 0}}}}"))
        .await;
    answer_with(admin, "blog", "http://192.0.2.1:8087/", "isopod compose -p blog_ start web").await;
}

async fn the_site_of_a_project_that_is_down_is_no_problem(cluster: &Cluster) {
    let labels = "{metadata: {labels: {compose.isopod.io/project: NS, compose.isopod.io/service: web}}}";
    cluster.add_namespace("diary").await;
    cluster.run("diary", &format!("put Ingress/web {labels}")).await;

    let answer = answer_with(&cluster.admin, "diary", "ingress/web", "which is down").await;
    assert_eq!(answer.verdict, Verdict::Stopped, "{answer}");
    is_clean(cluster, Some("diary")).await.unwrap();

    cluster.run("diary", "put Deployment/web {}").await;
    overview_lists(cluster, "diary", "missing-service").await.unwrap();
}

async fn a_controllers_error_is_shown(cluster: &Cluster) {
    let admin = &cluster.admin;
    cluster.add_namespace("argocd").await;
    cluster.add_namespace("notes").await;
    let failed =
        "{conditions: [{type: ComparisonError, message: no such path}, {type: OddWarning, message: odd}]}";
    cluster
        .run("notes", "put Deployment/ui {metadata: {labels: {argocd.argoproj.io/instance: diary}}}")
        .await;
    let script = format!(
        "put Application/diary {{spec: {{destination: {{namespace: notes}}}}}}\nstatus Application/diary {failed}"
    );
    cluster.run("argocd", &script).await;

    for (namespace, question) in
        [("default", "diary"), ("notes", "deployment/ui"), ("argocd", "application/diary")]
    {
        assert_eq!(answer_with(admin, namespace, question, "no such path").await.verdict, Verdict::Broken);
    }
    let text = answer_with(admin, "argocd", "application/diary", "deployment/ui").await.to_string();
    assert!(text.contains("ComparisonError") && text.contains("OddWarning: odd"), "{text}");
    overview_lists(cluster, "argocd", "condition").await.unwrap();

    cluster.run("argocd", "status Application/diary {conditions: null, health: {status: Healthy}}").await;
    answer_becomes(admin, "argocd", "application/diary", is_sound).await.unwrap();
    is_clean(cluster, Some("argocd")).await.unwrap();

    cluster.run("notes", "put Deployment/ui {spec: {replicas: 0}}").await;
    answer_with(admin, "notes", "diary", "overwritten at its next sync").await;

    // Whoever may not read Applications is told so, but gets a verdict on the rest.
    let hers = overview(&cluster.alice("blog"), Some("blog")).await;
    assert!(hers.unobserved.iter().any(|text| text.contains("applications in blog")), "{hers}");
    assert!(!hers.unread.iter().any(|what| what.contains("applications")), "{hers}");
}

async fn an_unfinished_update_is_shown(cluster: &Cluster) {
    let admin = &cluster.admin;
    cluster.add_namespace("photos").await;
    cluster.run("photos", "put Deployment/album {}\nput Deployment/other {}").await;
    let journal = r#"{data: {change-1: '{"isOpen": true, "command": ["update", "-n", "photos", "album"], "update": {"namespace": "photos", "application": "album"}}'}}"#;
    cluster.run("kube-system", &format!("put ConfigMap/isopod-journal {journal}")).await;

    answer_with(admin, "photos", "album", "isopod update -n photos album").await;
    let all = overview(admin, Some("photos")).await;
    assert!(all.problems.iter().any(|problem| problem.step.cause == Some("unfinished-update")), "{all}");
    answer_becomes(admin, "photos", "other", is_sound).await.unwrap();

    cluster.run("kube-system", "delete ConfigMap/isopod-journal").await;
    answer_becomes(admin, "photos", "album", is_sound).await.unwrap();
}

#[tokio::test]
async fn applications_are_known_by_their_names_and_deployers() {
    let cluster = Cluster::start().await;
    cluster.define_custom_kinds().await;

    an_application_is_examined_whole(&cluster).await;
    a_project_shows_its_hosts_but_no_password(&cluster).await;
    a_controllers_error_is_shown(&cluster).await;
    the_site_of_a_project_that_is_down_is_no_problem(&cluster).await;
    an_unfinished_update_is_shown(&cluster).await;
}
