//! How commands end, from a site before and after them.

use serde_json::{Value, json};

use super::*;
use crate::verdict::tests::Site;
use crate::verdict::{Reply, WorkingPorts};

fn answering(status: u16) -> Site {
    Site::replying(Reply::Status(status))
}

fn restarted(status: u16) -> Site {
    answering(status).with(|site| site.pod["metadata"]["uid"] = "second".into())
}

fn absent() -> Site {
    answering(200).with(|site| site.deployment = Value::Null)
}

fn baseline(site: &Site) -> Baseline {
    Baseline::new(&site.observe(&WorkingPorts::default()))
}

fn compare(promise: Promise, before: &Baseline, after: &Site, is_named: bool) -> Report {
    let named = is_named.then(|| ObjectRef::new("Application", "home", "blog")).into_iter().collect();
    let mut report = Report::default();
    report.add(promise, before, &after.observe(&before.ports), &Demands { named, ..Demands::default() }, &[]);
    report
}

fn end(promise: Promise, before: &Baseline, after: &Site, is_named: bool) -> Result<bool> {
    compare(promise, before, after, is_named).print(vec!["REMEDY".into()], vec!["WAY BACK".into()])
}

#[test]
fn a_command_fails_for_what_it_has_broken_or_has_promised_to_repair() {
    for (case, before, after, keeps_answers, keeps_no_worse) in [
        ("restarted", answering(200), restarted(200), true, true),
        ("repaired", answering(500), restarted(200), true, true),
        ("broken", answering(200), restarted(500), false, false),
        ("broken through its database", answering(200), answering(500), false, false),
        ("cut off", answering(200), answering(200).with(|site| site.service = Value::Null), false, false),
        ("not repaired", answering(500), restarted(500), false, true),
        ("brought back broken", absent(), answering(500), false, true),
        ("a neighbour that failed before", answering(500), answering(500), true, true),
    ] {
        let outcomes = [Promise::Answers, Promise::NoWorse, Promise::Warns]
            .map(|promise| end(promise, &baseline(&before), &after, false).is_ok());
        assert_eq!(outcomes, [keeps_answers, keeps_no_worse, true], "{case}");
    }
}

#[test]
fn a_new_login_is_a_failure_unless_the_command_has_changed_an_image() {
    let with_image = |site: Site, image: &str| {
        site.with(|site| site.deployment["spec"]["template"]["spec"]["containers"][0]["image"] = image.into())
    };
    let before = baseline(&with_image(answering(200), "app:1"));

    for (status, image, fails) in
        [(401, "app:2", false), (403, "app:2", false), (404, "app:2", true), (401, "app:1", true)]
    {
        let report = compare(Promise::Answers, &before, &with_image(restarted(status), image), true);
        assert_eq!(!report.sample.faults.is_empty(), fails, "{status} {image}");
    }
}

#[test]
fn a_doubt_makes_the_outcome_undecided_and_offers_the_undo() {
    let mut report = compare(Promise::Answers, &baseline(&answering(200)), &restarted(200), true);
    report.doubts.push("DOUBT".into());

    let error = report.print(Vec::new(), vec!["WAY BACK".into()]).unwrap_err();
    assert_eq!(terminal::exit_status(&error), 3);
    assert!(error.to_string().ends_with("\nDOUBT\nWAY BACK"), "{error}");
}

#[test]
fn a_failure_names_the_fault_and_the_next_steps_in_order() {
    let error = end(Promise::Answers, &baseline(&answering(200)), &restarted(500), true).unwrap_err();

    assert_eq!(
        error.to_string(),
        "the command has run, but blog does not answer\n\
         blog: Fails with 500 (http://blog.test/ of deployment/web fails with 500)\n\
         REMEDY\nWAY BACK\nTo find the cause, run: isopod why -n home blog"
    );
}

#[test]
fn a_repeated_command_fails_again_and_offers_no_undo_to_the_same_fault() {
    let error =
        end(Promise::Answers, &baseline(&answering(500)), &answering(500), true).unwrap_err().to_string();

    assert!(error.contains("failed before this command too") && !error.contains("WAY BACK"), "{error}");
}

#[test]
fn a_client_that_still_fails_after_its_restart_fails_no_restore() {
    let only_restarted = [ObjectRef::new("Deployment", "home", "web")].into();
    let demands = Demands { only_restarted, ..Demands::default() };

    for (before, fails) in [(answering(500), false), (answering(200), true)] {
        let before = baseline(&before);
        let mut report = Report::default();
        report.add(Promise::Recovers, &before, &restarted(500).observe(&before.ports), &demands, &[]);
        assert_eq!(!report.sample.faults.is_empty(), fails);
    }
}

#[test]
fn a_failure_in_the_backup_excuses_only_a_workload_that_was_gone() {
    for (before, expected) in [(absent(), Some(false)), (answering(200), None)] {
        let mut before = baseline(&before);
        before.recall_failure(&ObjectRef::new("Deployment", "home", "web"));

        assert_eq!(end(Promise::Answers, &before, &restarted(500), false).ok(), expected);
    }
}

#[test]
fn a_new_published_port_is_awaited_unless_it_was_closed_before() {
    let closed = Site::replying(Reply::Closed).unrouted();
    let replaced = closed.clone().with(|site| site.pod["metadata"]["uid"] = "second".into());

    for (before, is_awaited) in [(absent(), true), (closed, false)] {
        let report = compare(Promise::Answers, &baseline(&before), &replaced, true);
        assert_eq!((report.has_closed_page, report.sample.faults.len()), (is_awaited, 0));
    }
}

#[test]
fn a_refusing_address_is_awaited_only_for_a_new_pod_and_fails_no_command() {
    for (after, is_awaited) in [(restarted(200), true), (answering(200), false)] {
        let after = after.with(|site| site.reply_of_address = Reply::Closed);

        let report = compare(Promise::Answers, &baseline(&answering(200)), &after, true);
        assert_eq!((report.sample.has_refusing_address, report.sample.faults.len()), (is_awaited, 0));
    }
}

#[test]
fn an_application_that_listens_on_none_of_its_ports_does_not_count_as_answering() {
    let closed = Site::replying(Reply::Closed).unrouted();

    assert!(!end(Promise::Answers, &baseline(&absent()), &closed, true).unwrap());
}

#[test]
fn an_undo_or_restore_fails_if_all_published_ports_stay_closed() {
    let closed = Site::replying(Reply::Closed).unrouted();
    let silenced = closed.clone().with(|site| {
        site.deployment["metadata"]["annotations"][crate::verdict::IGNORE] =
            crate::verdict::PAGE_CAUSE.into();
    });
    let with_udp = closed.clone().with(|site| {
        let ports = site.service["spec"]["ports"].as_array_mut().unwrap();
        ports.push(json!({"port": 53, "nodePort": 30053, "protocol": "UDP"}));
    });

    for (case, promise, site, is_named, succeeds) in [
        ("the named application", Promise::Recovers, &closed, true, false),
        ("a neighbour", Promise::Recovers, &closed, false, true),
        ("a deployment", Promise::Answers, &closed, true, true),
        ("the annotation", Promise::Recovers, &silenced, true, true),
        ("a program that may serve only UDP", Promise::Recovers, &with_udp, true, true),
    ] {
        assert_eq!(end(promise, &baseline(site), site, is_named).is_ok(), succeeds, "{case}");
    }
}

#[test]
fn a_pod_that_waited_for_released_storage_must_start_unless_it_lacks_a_claim() {
    let claim = crate::tests::object("v1 PersistentVolumeClaim home/posts", json!({}));
    let waiting = answering(200).with(|site| site.deployment["status"]["readyReplicas"] = 0.into());
    let with_claim = waiting.clone().with(|site| site.ingress = claim);

    for (site, released, is_awaited) in
        [(&with_claim, "posts", true), (&with_claim, "other", false), (&waiting, "posts", false)]
    {
        let released = vec![Storage::Claim { namespace: "home".into(), name: released.into() }];
        let demands = Demands { released, ..Demands::default() };

        let mut report = Report::default();
        report.add(Promise::NoWorse, &baseline(site), &site.observe(&WorkingPorts::default()), &demands, &[]);
        assert_eq!(!report.sample.faults.is_empty(), is_awaited);
    }
}

#[test]
fn a_custom_resource_that_was_ready_must_become_ready_again_with_its_pods() {
    let database = |condition: Value| {
        let fields =
            json!({"metadata": {"uid": "pg", "generation": 1}, "status": {"conditions": [condition]}});
        crate::tests::object("example.org/v1 Database home/pg", fields)
    };
    let pod = |is_ready: &str| {
        let owner = json!({"apiVersion": "example.org/v1", "kind": "Database", "name": "pg", "uid": "pg", "controller": true});
        let status = json!({"conditions": [{"type": "Ready", "status": is_ready}]});
        crate::tests::object(
            "v1 Pod home/pg-1",
            json!({"metadata": {"ownerReferences": [owner]}, "status": status}),
        )
    };
    let ready = database(json!({"type": "Ready", "status": "True"}));
    let unready = database(json!({"type": "Ready", "status": "False"}));
    let unseen = database(json!({"type": "Ready", "status": "True", "observedGeneration": 0}));
    assert_eq!(ReadyResource::among(&[unready.clone(), pod("True")]), []);

    let saved = ReadyResource::among(&[ready.clone(), pod("True")]);
    for (live, pod, failure) in [
        (&ready, pod("True"), None),
        (&ready, Value::Null, Some("database/pg has no pod yet")),
        (&ready, pod("False"), Some("pod/pg-1 has 0 of 1 pods ready")),
        (&unready, pod("True"), Some("database/pg is not ready")),
        (&unseen, pod("True"), Some("database/pg has not been seen by its operator")),
    ] {
        let now = absent().with(|site| site.pod = pod).observe(&WorkingPorts::default());
        let mut report = Report::default();
        report.add(
            Promise::Recovers,
            &Baseline::default(),
            &now,
            &Demands::default(),
            &[(&saved[0], live.clone())],
        );

        assert_eq!(report.sample.faults.first().map(|fault| fault.text.as_str()), failure);
        let error = report.print(Vec::new(), Vec::new()).err().map(|error| error.to_string());
        assert_eq!(error.is_some_and(|error| error.contains("but pg does not answer")), failure.is_some());
    }
}

#[test]
fn a_fault_that_is_not_the_commands_only_warns() {
    let inner =
        |site: Site| site.unrouted().with(|site| site.service["spec"]["ports"] = json!([{"port": 80}]));
    let sealed = restarted(200).with(|site| {
        site.deployment["status"]["readyReplicas"] = 0.into();
        site.deployment["metadata"]["annotations"][crate::verdict::IGNORE] = "readiness-probe".into();
    });
    let foreign_pod = crate::tests::object("v1 Pod home/task", json!({"status": {"phase": "Failed"}}));

    for (case, before, after) in [
        ("an inner port without a page", inner(answering(500)), inner(restarted(500))),
        ("a route that returns broken", absent(), answering(200).with(|site| site.service = Value::Null)),
        ("a pod that is unready on purpose", answering(200), sealed),
        ("another program's pod", answering(200), answering(200).with(|site| site.ingress = foreign_pod)),
    ] {
        assert_eq!(end(Promise::Answers, &baseline(&before), &after, true).ok(), Some(false), "{case}");
    }
}
