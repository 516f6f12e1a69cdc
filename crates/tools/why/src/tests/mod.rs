//! Questions to an in-process control plane. Probes need real containers, and are in the system tests.

mod add_ons;
mod applications;
mod cluster;
mod console;
mod kubelet;
mod work;

use std::collections::BTreeSet;

use cluster::{Cluster, ask, bounded_overview, overview, until};
use serde_json::json;

use crate::checks::compose_advice;
use crate::facts::Bounds;
use crate::{Answer, Error, Turns, Verdict};

const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/cases.txt");

async fn answer_becomes(
    client: &kube::Client,
    namespace: &str,
    question: &str,
    is_wanted: impl Fn(&Answer) -> bool,
) -> Result<Answer, String> {
    until(async || match ask(client, namespace, question).await {
        Ok(answer) if is_wanted(&answer) => Ok(answer),
        Ok(answer) => Err(format!("{question}:\n{answer}")),
        Err(error) => Err(format!("{question}: {error}")),
    })
    .await
}

/// These tests send no request, so a URL is at best unknown.
fn is_sound(answer: &Answer) -> bool {
    answer.steps.iter().all(|step| step.verdict <= Verdict::Skipped || step.text.ends_with("probes are off."))
}

async fn try_case(cluster: &Cluster, namespace: &str, script: &str) -> Result<(), String> {
    let (breaking, rest) = script.split_once("\n?").unwrap();
    let (line, rest) = rest.split_once('\n').unwrap();
    let (question, expected) = line.trim_start_matches('?').trim().split_once(" => ").unwrap();
    let expected = expected.replace("NS", namespace);
    let (cause, words) = expected.split_once(": ").unwrap();
    let (verdict, cause) = match cause.split_once(' ') {
        Some(("doubt", cause)) => (Verdict::Unknown, cause),
        Some(("ok", cause)) => (Verdict::Ok, cause),
        Some(("waiting", cause)) => (Verdict::Waiting, cause),
        Some(("stopped", cause)) => (Verdict::Stopped, cause),
        _ => (Verdict::Broken, cause),
    };
    let (repair, afterwards) = rest.split_once("! ").unwrap_or((rest, question));

    cluster.add_namespace(namespace).await;
    cluster.run(namespace, breaking).await;
    let names_it = |answer: &Answer| {
        let mut causes = answer.steps.iter().filter_map(|step| step.cause);
        answer.verdict == verdict
            && !answer.to_string().contains("hunter2")
            && causes.next().unwrap_or("none") == cause
            && answer.to_string().contains(words)
    };
    let mut outcome = answer_becomes(&cluster.admin, namespace, question, names_it).await;
    if let Ok(answer) = &outcome {
        println!("$ isopod why {question}\n{answer}");
        assert_opens_with_its_finding(answer);
        assert_fixes_suit_compose(answer);
        if !line.starts_with('?') {
            outcome = overview_lists(cluster, namespace, cause).await.and(outcome);
        }
    }
    cluster.run(namespace, repair).await;
    outcome?;
    answer_becomes(&cluster.admin, namespace, afterwards.trim(), is_sound).await?;
    is_clean(cluster, Some(namespace)).await
}

fn assert_opens_with_its_finding(answer: &Answer) {
    let finding = answer.steps.iter().find(|step| step.verdict == answer.verdict).unwrap();
    assert!(answer.to_string().starts_with(&finding.to_string()), "{answer}");
}

/// Had the case come from a Compose file, no fix would name a field of Kubernetes.
fn assert_fixes_suit_compose(answer: &Answer) {
    let fixes = answer.steps.iter().filter_map(|step| compose_advice::translate(step.fix.as_deref()?));
    for fix in fixes.filter(|fix| !fix.starts_with("kubectl ")) {
        println!("For Compose: {fix}");
        for word in fix.split(|c: char| !c.is_alphabetic()) {
            let is_camel_case = word.starts_with(char::is_lowercase) && word.contains(char::is_uppercase);
            assert!(
                !is_camel_case && !["spec", "resources", "selector", "affinity", "env"].contains(&word),
                "{fix}"
            );
        }
    }
}

/// The overview must find the cause, also as in the largest cluster, where no settled object may have its turn.
/// A cause can vanish for a moment: late progress restarts a Deployment's deadline.
async fn overview_lists(cluster: &Cluster, namespace: &str, cause: &str) -> Result<(), String> {
    for bounds in [Bounds::OF_OVERVIEW, Bounds { thinning_start: 0, settled_max: 0, decoded_max: 1 }] {
        until(async || match bounded_overview(&cluster.admin, Some(namespace), bounds).await {
            listed if listed.problems.iter().any(|problem| problem.step.cause == Some(cause)) => Ok(()),
            listed => Err(format!("the overview lacks {cause}:\n{listed}")),
        })
        .await?;
    }
    Ok(())
}

async fn is_clean(cluster: &Cluster, namespace: Option<&str>) -> Result<(), String> {
    until(async || match overview(&cluster.admin, namespace).await {
        overview if overview.verdict == Verdict::Ok => Ok(()),
        overview => Err(format!("after the repair:\n{overview}")),
    })
    .await
}

/// The cases of a group share a cluster, and run one after the other.
async fn try_group(cluster: Cluster, group: &str) {
    let cases = std::fs::read_to_string(CASES).unwrap();
    let cases = cases.split("\n== ").filter_map(|case| case.strip_prefix(group)?.split_once('\n'));
    let (mut tried, mut failures) = (0, vec![]);
    for (title, script) in cases {
        tried += 1;
        if let Err(error) = try_case(&cluster, &format!("shop{tried}"), script).await {
            failures.push(format!("{group}{title}\n{error}"));
        }
    }
    failures.extend(is_clean(&cluster, None).await.err());
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(tried >= 20, "{tried}");
}

#[tokio::test]
async fn broken_workloads_get_their_cause_and_repaired_ones_none() {
    try_group(Cluster::start().await, "pods").await;
}

#[tokio::test]
async fn flaws_in_commands_variables_and_files_are_named_and_their_healthy_twins_raise_no_alarm() {
    try_group(Cluster::start().await, "inputs").await;
}

#[tokio::test]
async fn faults_between_objects_get_their_cause_and_their_healthy_twins_raise_no_alarm() {
    try_group(Cluster::start().await, "running").await;
}

#[tokio::test]
async fn what_the_node_reports_names_or_rules_out_a_cause() {
    try_group(Cluster::start().await, "seen").await;
}

#[tokio::test]
async fn a_namespace_that_does_not_exist_is_not_ok() {
    let cluster = Cluster::start().await;
    let overview =
        crate::broken(&cluster.admin, Some("absent"), crate::Options::default(), &Default::default()).await;
    std::assert_matches!(overview, Err(Error::NotFound(_)));
}

#[tokio::test]
async fn pending_pods_volumes_and_deletions_get_their_cause_and_repaired_ones_none() {
    try_group(Cluster::start().await, "nodes").await;
}

#[tokio::test]
async fn broken_urls_and_connections_get_their_cause_and_repaired_ones_none() {
    let cluster = Cluster::start().await;
    cluster.define_custom_kinds().await;
    try_group(cluster, "network").await;
}

#[tokio::test]
async fn what_refers_to_a_missing_service_may_be_deleted_and_a_deleted_namespace_gets_nothing_new() {
    let cluster = Cluster::start().await;
    cluster.add_namespace("shop").await;
    let script = "put ConfigMap/state {metadata: {finalizers: [example.org/cleanup]}}
        put Ingress/web {}
        put ValidatingWebhookConfiguration/hook {}
        put APIService/v1.example.org {spec: {group: example.org, version: v1, groupPriorityMinimum: 100, versionPriority: 100, insecureSkipTLSVerify: true, service: {namespace: NS, name: adapter, port: 443}}}";
    let fix_becomes = async |question: &str, offer: &str, may_create: bool| {
        let is_wanted = |fix: &str| fix.contains(offer) && fix.contains("Create it") == may_create;
        let has_fix =
            |answer: &Answer| answer.steps.iter().filter_map(|step| step.fix.as_deref()).any(is_wanted);
        answer_becomes(&cluster.admin, "shop", question, has_fix).await.unwrap();
    };
    let delete_api = "kubectl delete apiservice v1.example.org";
    let delete_webhook = "kubectl delete validatingwebhookconfiguration hook";

    cluster.run("shop", script).await;
    fix_becomes("ingress/web", "delete Ingress shop/web", true).await;
    fix_becomes("apiservice/v1.example.org", delete_api, true).await;
    fix_becomes("validatingwebhookconfiguration/hook", delete_webhook, true).await;

    cluster.run("shop", "put Service/hook {}").await;
    fix_becomes("validatingwebhookconfiguration/hook", delete_webhook, false).await;

    cluster.run("shop", "delete Namespace/NS\ngone Service/hook").await;
    fix_becomes("namespace/shop", delete_api, false).await;
    fix_becomes("validatingwebhookconfiguration/hook", delete_webhook, false).await;
}

#[tokio::test]
async fn a_pool_address_that_another_machine_answers_for_is_a_fault_until_it_is_free() {
    let cluster = Cluster::start().await;
    cluster.add_namespace("shop").await;
    let script = "put Pod/web {}
        put Service/web {spec: {type: LoadBalancer}}
        status Service/web {loadBalancer: {ingress: [{ip: 192.0.2.20}]}}";
    cluster.run("shop", script).await;
    let service =
        client::JsonApi::new(cluster.admin.clone()).get("/api/v1/namespaces/shop/services/web").await;
    let about = json!({"kind": "Service", "namespace": "shop", "name": "web", "uid": service.unwrap()["metadata"]["uid"]});

    for (name, reason, address, is_in_use) in [
        ("first", "AddressInUse", "192.0.2.20", true),
        ("second", "AddressFree", "192.0.2.200", true),
        ("third", "AddressFree", "192.0.2.20", false),
    ] {
        let event = json!({"involvedObject": about, "reason": reason, "message": format!("It answers for {address}."),
            "lastTimestamp": format!("{:.0}", jiff::Timestamp::now())});
        cluster.run("shop", &format!("put Event/{name} {event}")).await;

        let is_wanted = |answer: &Answer| match is_in_use {
            true => answer.steps.iter().any(|step| step.cause == Some("address-in-use")),
            false => is_sound(answer),
        };
        answer_becomes(&cluster.admin, "shop", "service/web", is_wanted).await.unwrap();
    }
}

#[tokio::test]
async fn a_policy_that_keeps_visitors_from_a_node_port_is_noted() {
    let cluster = Cluster::start().await;
    cluster.add_namespace("shop").await;
    let script = "put Pod/web {}
        put Service/web {spec: {type: NodePort, ports: [{port: 80, targetPort: 3000, nodePort: 30080}]}}
        put NetworkPolicy/deny {}";
    let url = "http://shop.test:30080/";
    let has_note = |answer: &Answer| answer.to_string().contains("deny keeps out visitors");

    cluster.run("shop", script).await;
    answer_becomes(&cluster.admin, "shop", url, has_note).await.unwrap();

    cluster.run("shop", "delete NetworkPolicy/deny").await;
    answer_becomes(&cluster.admin, "shop", url, |answer| !has_note(answer)).await.unwrap();
}

#[tokio::test]
async fn one_cause_is_one_problem_and_doubts_are_no_findings() {
    let cluster = Cluster::start().await;
    let admin = &cluster.admin;
    cluster.add_namespace("shop").await;
    let script = "container Deployment/web {image: 'registry.test/typo:1'}
        put Deployment/web {spec: {replicas: 3}}
        container StatefulSet/db {image: 'registry.test/typo:1'}
        put Service/web {}
        put Ingress/web {}";
    cluster.run("shop", script).await;
    let affected = "Deployment shop/web, Ingress shop/web, Service shop/web, StatefulSet shop/db and 4 pods";
    until(async || match overview(admin, None).await {
        found if found.problems.len() == 1 && found.problems[0].affected_text() == affected => Ok(()),
        found => Err(found.to_string()),
    })
    .await
    .unwrap();

    cluster.run("shop", "put ConfigMap/unused {}").await;

    // A pod may listen on a port that it does not declare.
    cluster
        .run("shop", "put Pod/api {}\nput Service/api {spec: {ports: [{port: 80, targetPort: 8080}]}}")
        .await;
    let is_doubt =
        |answer: &Answer| answer.verdict == Verdict::Unknown && answer.to_string().contains("declare 3000");
    answer_becomes(admin, "shop", "service/api", is_doubt).await.unwrap();

    assert_eq!(ask(admin, "shop", "configmap/unused").await.unwrap().verdict, Verdict::Unknown);
    for question in ["pod/none", "pod/..", "pod/api?watch=1"] {
        assert!(matches!(ask(admin, "shop", question).await, Err(Error::NotFound(_))), "{question}");
    }
    for question in
        ["nonsense/a", "nothing", "ftp://a.test/", "http://", "pod/api -> -e:80", "node/a -> web:80"]
    {
        assert!(matches!(ask(admin, "shop", question).await, Err(Error::Question(_))), "{question}");
    }
}

#[tokio::test]
async fn a_user_of_one_namespace_learns_nothing_of_another() {
    let cluster = Cluster::start().await;
    cluster.add_namespace("hidden").await;
    let theirs = "container Pod/hidden-pod {ports: [{containerPort: 80, hostPort: 8080}]}
        wait Pod/hidden-pod status.phase=Running
        container Deployment/hidden-app {image: 'crash:1'}
        put Service/db {spec: {selector: {app: hidden-pod}}}
        put NetworkPolicy/hidden-policy {}
        put Ingress/hidden-ingress {spec: {rules: [{host: shared.test}], defaultBackend: {service: {name: db, port: {number: 80}}}}}";
    cluster.run("hidden", theirs).await;
    cluster.add_namespace("shop").await;
    let hers = "put RoleBinding/alice {roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}, subjects: [{kind: User, name: alice}]}
        put Pod/client {}
        container Pod/web {ports: [{containerPort: 80, hostPort: 8080}]}";
    cluster.run("shop", hers).await;
    let (admin, alice) = (&cluster.admin, &cluster.alice("shop"));

    for (question, wanted, words) in [
        ("pod/web", Verdict::Broken, "didn't have free ports"),
        ("pod/client -> db:80", Verdict::Broken, "Service shop/db does not exist"),
        ("http://shared.test/", Verdict::Unknown, "you may not read all"),
        ("namespace/shop", Verdict::Broken, "didn't have free ports"),
    ] {
        answer_becomes(admin, "shop", question, |answer| answer.to_string().contains("hidden"))
            .await
            .unwrap();
        let is_wanted = |answer: &Answer| answer.verdict == wanted && answer.to_string().contains(words);
        let answer = answer_becomes(alice, "shop", question, is_wanted).await.unwrap();
        println!("{answer}");
        assert!(!serde_json::to_string(&answer).unwrap().contains("hidden"), "{answer}");
    }
    let hers = overview(alice, None).await;
    assert!(!hers.problems.is_empty() && !serde_json::to_string(&hers).unwrap().contains("hidden"), "{hers}");

    // What exists there and what does not get the same answer.
    for [there, absent] in [
        ["deployment/hidden-app", "deployment/other"],
        ["namespace/hidden", "namespace/other"],
        ["http://db.hidden.svc/", "http://other.hidden.svc/"],
    ] {
        let (there, absent) =
            (ask(alice, "hidden", there).await.unwrap(), ask(alice, "hidden", absent).await.unwrap());
        assert_eq!((there.verdict, there.to_string()), (Verdict::Unknown, absent.to_string()));
    }
    let theirs = overview(alice, Some("hidden")).await;
    assert_eq!((theirs.verdict, theirs.problems.len()), (Verdict::Unknown, 0), "{theirs}");
}

#[tokio::test]
async fn runs_of_a_cron_job_that_fail_alike_are_one_problem() {
    let cluster = Cluster::start().await;
    cluster.add_namespace("shop").await;
    cluster.run("shop", "put CronJob/dump {}").await;
    let api = client::JsonApi::new(cluster.admin.clone());
    let cron = api.get("/apis/batch/v1/namespaces/shop/cronjobs/dump").await.unwrap();

    let owner =
        json!({"apiVersion": "batch/v1", "kind": "CronJob", "name": "dump", "uid": cron["metadata"]["uid"]});
    let job = json!({"metadata": {"ownerReferences": [owner]},
        "spec": {"template": {"spec": {"containers": [{"image": "crash:1"}]}}}});
    for name in ["first", "second"] {
        cluster.run("shop", &format!("put Job/{name} {job}\nwait Job/{name} status.failed=1")).await;
    }

    let found = overview(&cluster.admin, Some("shop")).await;
    let affected = Vec::from_iter(found.problems.iter().map(crate::Problem::affected_text));
    assert_eq!(affected, ["Job shop/first and Job shop/second"], "{found}");
}

#[tokio::test]
async fn a_dead_machine_that_is_still_ready_accounts_for_its_pods_and_for_replicas_without_a_place() {
    let cluster = Cluster::start().await;
    cluster.add_namespace("shop").await;
    let script = "container Deployment/web {ports: [{containerPort: 3000, hostPort: 8080}]}
        put Deployment/web {spec: {replicas: 2}}
        put Service/web {}
        put Ingress/web {}
        wait Deployment/web status.readyReplicas=1";
    cluster.run("shop", script).await;

    let absent = [("a".to_owned(), crate::Absence::Down)].into();
    let expected = "Deployment shop/web, Ingress shop/web, Node a, Service shop/web and 2 pods";
    until(async || {
        let found = crate::Cluster::new(&absent)
            .overview(&cluster.admin, crate::Depth::Reports, &mut Turns::default())
            .await
            .unwrap();
        match &found.problems[..] {
            [only] if only.step.cause == Some("node-down") && only.affected_text() == expected => Ok(()),
            _ => Err(found.to_string()),
        }
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn a_node_that_renews_its_lease_is_not_taken_for_a_machine_that_is_off() {
    let cluster = Cluster::start().await;
    let silent = "{conditions: [{type: Ready, status: Unknown, lastTransitionTime: '2020-01-01T00:00:00Z'}]}";
    cluster.run("default", &format!("put Node/b {{}}\nstatus Node/b {silent}")).await;

    for (age_seconds, cause) in [(0, "node-not-ready"), (1000, "node-down"), (-1000, "node-down")] {
        let renewed = jiff::Timestamp::now() - jiff::SignedDuration::from_secs(age_seconds);
        let lease = format!("put Lease/b {{spec: {{leaseDurationSeconds: 600, renewTime: '{renewed:.6}'}}}}");
        cluster.run("kube-node-lease", &lease).await;

        let answer = ask(&cluster.admin, "default", "node/b").await.unwrap();
        assert_eq!(answer.steps.last().unwrap().cause, Some(cause), "{age_seconds}: {answer}");
    }
}

#[tokio::test]
async fn a_node_for_which_no_pod_range_is_left_says_so() {
    let cluster = Cluster::start().await;
    cluster
        .run("default", "put Node/b {}\nstatus Node/b {conditions: [{type: Ready, status: 'False'}]}")
        .await;
    let cause = async || ask(&cluster.admin, "default", "node/b").await.unwrap().steps.last().unwrap().cause;
    assert_eq!(cause().await, Some("node-not-ready"));

    let node = client::JsonApi::new(cluster.admin.clone()).get("/api/v1/nodes/b").await.unwrap();
    let about = json!({"kind": "Node", "name": "b", "uid": node["metadata"]["uid"]});
    let event = json!({"reason": "CIDRNotAvailable", "involvedObject": about});
    cluster.run("default", &format!("put Event/b {event}")).await;
    assert_eq!(cause().await, Some(crate::NO_POD_RANGE));

    cluster.run("default", "put Node/b {spec: {podCIDR: 10.244.0.0/24}}").await;
    assert_eq!(cause().await, Some("node-not-ready"));
}

#[tokio::test]
async fn an_ingress_is_broken_when_no_node_runs_the_proxy() {
    let cluster = Cluster::start().await;
    cluster.add_namespace("shop").await;
    cluster.run("shop", "put Pod/web {}\nput Service/web {}\nput Ingress/web {}").await;
    is_clean(&cluster, Some("shop")).await.unwrap();

    cluster.run("kube-system", "delete EndpointSlice/ingress-a").await;
    overview_lists(&cluster, "shop", "no-ingress-controller").await.unwrap();
}

#[tokio::test]
async fn a_stateful_set_needs_no_service_name() {
    let cluster = Cluster::start().await;
    cluster.add_namespace("shop").await;
    cluster.run("shop", "put Service/db {spec: {clusterIP: None}}\nput StatefulSet/db {}").await;

    let answer = answer_becomes(&cluster.admin, "shop", "statefulset/db", is_sound).await.unwrap();
    assert!(!answer.to_string().contains("serviceName"), "{answer}");
}

#[test]
fn a_finding_opens_with_the_cause_the_change_and_the_log() {
    let mut step =
        crate::Step::broken("crash", crate::Object::new("Pod", None, "a"), "cause").with(["detail", "| log"]);
    step.changed = Some("change".into());
    assert_eq!(step.to_string(), "FAIL  cause\n      change\n      | log\n      detail\n");
}

#[test]
fn what_workloads_write_cannot_steer_a_terminal() {
    let object = crate::Object::new("Pod", None, "a");
    let step = crate::chain::broken("crash", object, "a\nok    b").with(["\u{1b}[2Jc\r\u{202e}d"]);
    assert_eq!(step.to_string(), "FAIL  a ok    b\n       [2Jc  d\n");
}

/// Compiles only if callers can spawn the futures.
fn _are_send(client: &kube::Client, question: &crate::Question, down: &BTreeSet<String>) -> impl Send {
    (
        crate::ask(client, question, crate::Options::default()),
        crate::broken(client, None, crate::Options::default(), down),
    )
}
