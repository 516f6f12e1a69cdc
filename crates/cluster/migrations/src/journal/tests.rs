use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use kube::client::Body;

use super::*;

const CREATED: &str = "2027-01-02T10:00:00Z";
/// The signature of the text `{}` with the key `ca` and the UID `1`.
const SIGNATURE: &str = "u/ieyj+uksFUCtui0v6dIVqpTK/hOe/dhPK9RwIP3oo=";

/// An API server that has only ConfigMaps. Their UIDs count up from 1.
#[derive(Clone, Default)]
struct Cluster {
    config_maps: BTreeMap<String, Value>,
    created: usize,
    writes: usize,
    /// All writes after this many fail.
    writes_max: Option<usize>,
}

impl Cluster {
    fn with(mut self, name: &str, data: Value) -> Cluster {
        self.create(config_map(name, data));
        self
    }

    fn with_jobs(self, jobs: &Value) -> Cluster {
        let texts = jobs.as_object().unwrap().iter().map(|(id, job)| (id.clone(), json!(job.to_string())));
        self.with(JOURNAL, texts.collect())
    }

    fn create(&mut self, mut object: Value) -> Value {
        self.created += 1;
        object["metadata"]["uid"] = json!(self.created.to_string());
        object["metadata"]["creationTimestamp"] = json!(CREATED);
        self.config_maps.insert(name_of(&object).into(), object.clone());
        object
    }

    fn answer(&mut self, method: &str, name: &str, body: Value) -> Result<Value, u16> {
        if method != "GET" {
            if self.writes_max == Some(self.writes) {
                return Err(403);
            }
            self.writes += 1;
        }

        match (method, name) {
            ("GET", "configmaps") => Ok(json!({"items": Vec::from_iter(self.config_maps.values())})),
            ("GET", _) => self.config_maps.get(name).cloned().ok_or(404),
            ("DELETE", _) => self.config_maps.remove(name).ok_or(404),
            ("POST", _) => Ok(self.create(body)),
            _ => {
                let stored = self.config_maps.get_mut(name).unwrap();
                stored["data"].as_object_mut().unwrap().extend(body["data"].as_object().unwrap().clone());
                Ok(stored.clone())
            }
        }
    }

    /// Returns the cluster as the migration has left it, also after a failure.
    async fn migrated(self) -> Cluster {
        let writes_max = self.writes_max;
        let shared = Arc::new(Mutex::new(Cluster { writes: 0, ..self }));
        let served = shared.clone();
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let cluster = served.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = serde_json::from_slice(&body.collect_bytes().await.unwrap()).unwrap_or_default();
                let name = head.uri.path().rsplit('/').next().unwrap();

                let (code, answer) = match cluster.lock().unwrap().answer(head.method.as_str(), name, body) {
                    Ok(object) => (200, object),
                    Err(code) => (code, json!({"kind": "Status", "status": "Failure", "code": code})),
                };
                let body = Body::from(answer.to_string().into_bytes());
                Ok::<_, Infallible>(http::Response::builder().status(code).body(body).unwrap())
            }
        });

        let ca_key = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&ca_key, "ca").unwrap();
        let outcome =
            migrate(&JsonApi::new(kube::Client::new(service, "default")), ca_key.path(), false).await;
        assert_eq!(outcome.is_err(), writes_max.is_some(), "{outcome:?}");

        Cluster { writes_max: None, ..shared.lock().unwrap().clone() }
    }

    fn jobs(&self) -> Value {
        self.config_maps.get(JOURNAL).map(jobs_in).unwrap_or_default().into()
    }
}

/// A job as Isopod 0.6.0 wrote it, with one place.
fn job(kind: &str, command: &str, second: u8, place: &str, is_finished: bool) -> Value {
    json!({
        "kind": kind, "command": Vec::from_iter(command.split(' ')), "time": format!("2027-01-02T10:00:{second:02}Z"),
        "hasChanged": true, "source": null, "places": [{"key": place, "isFinished": is_finished}],
    })
}

fn unfinished_restore_of_0_5_0() -> Value {
    let status = json!({"since": CREATED, "rewrites": {"pvc-1": {"label": "shop/db", "held": ["/v/a"]}}});
    json!({"status": status.to_string()})
}

fn unfinished_update_of_0_6_0() -> Value {
    json!({"journal": include_str!("../../released/update-of-0.6.0.json")})
}

#[tokio::test]
async fn an_unfinished_restore_of_0_5_0_becomes_a_job_that_has_changed_its_place() {
    let cluster = Cluster::default().with(BACKUP_STATUS, unfinished_restore_of_0_5_0()).migrated().await;

    let job = &cluster.jobs()["earlier-pvc-1"];
    assert_eq!(job["places"], json!([{"key": "pvc-1", "label": "shop/db", "held": ["/v/a"]}]));
    assert!(job["hasChanged"] == true && job["keepsOnNodes"] == true, "{job}");
    assert_eq!(parse(&cluster.config_maps[BACKUP_STATUS]["data"]["status"]), Some(json!({"since": CREATED})));
}

#[tokio::test]
async fn a_restore_of_0_5_0_that_the_journal_has_finished_stays_finished() {
    let jobs = json!({"earlier-pvc-1": job("step", "", 1, "pvc-1", true)});
    let cluster = Cluster::default().with_jobs(&jobs).with(BACKUP_STATUS, unfinished_restore_of_0_5_0());

    assert_eq!(cluster.migrated().await.jobs()["earlier-pvc-1"]["places"][0]["isFinished"], true);
}

#[tokio::test]
async fn an_unfinished_update_of_0_6_0_becomes_an_open_entry_with_its_restore_as_a_step() {
    let jobs = json!({"replaced-1": job("step", "update -n home blog", 1, "pvc-1", false)});
    let cluster =
        Cluster::default().with_jobs(&jobs).with("isopod-update-d83c", unfinished_update_of_0_6_0());
    let cluster = cluster.with("isopod-update-notes", json!({"text": "of a user"})).migrated().await;

    let entry = &cluster.jobs()["earlier-update-2"];
    assert_eq!(Some(&entry["update"]), parse(&unfinished_update_of_0_6_0()["journal"]).as_ref());
    assert_eq!(entry["scopes"], json!([{"application": {"namespace": "home", "name": "blog"}}]));
    assert!(entry["isOpen"] == true && entry["source"] == "20270101-120000-ab12", "{entry}");
    assert_eq!(cluster.jobs()["replaced-1"]["partOf"], "earlier-update-2");
    assert_eq!(Vec::from_iter(cluster.config_maps.keys()), [JOURNAL, "isopod-update-notes"]);
}

#[tokio::test]
async fn a_rebinding_of_0_6_0_is_signed_anew_only_if_a_server_had_signed_it() {
    // The first is the signature of `{}` with the key `ca` and the seal's UID, which is `2`.
    for (text, expected) in [("{}", "ZgFz/ZtvYad2LNU9mbg25Vymx6ithLcKL/7BjGjvBYo="), (r#"{"forged":1}"#, "")]
    {
        let stored = json!({"journal": text, "signature": SIGNATURE});
        let cluster = Cluster::default().with(REBINDING, stored).migrated().await;

        assert_eq!(cluster.jobs()["rebinding"]["rebinding"], json!({"text": text, "signature": expected}));
        assert_eq!(Vec::from_iter(cluster.config_maps.keys()), [JOURNAL, SEAL]);
    }
}

#[tokio::test]
async fn the_jobs_of_one_command_of_0_6_0_get_one_entry() {
    let restore = "backup restore latest -n home";
    let jobs = json!({
        "replaced-f": job("restore", restore, 1, "a", true),
        "replaced-e": job("restore", restore, 2, "b", true),
        "replaced-d": job("restore", restore, 3, "a", true),
        "replaced-c": job("wayBack", "trash restore replaced-d", 4, "a", true),
        "replaced-b": job("step", "undo -n home blog", 5, "a", true),
        "replaced-a": job("restore", restore, 6, "a", false),
    });
    let jobs = Cluster::default().with_jobs(&jobs).migrated().await.jobs();

    for (id, part_of) in
        [("f", Some("change-f")), ("e", Some("change-f")), ("d", None), ("b", Some("change-b"))]
    {
        assert_eq!(jobs[format!("replaced-{id}")]["partOf"].as_str(), part_of, "{id}");
    }
    assert_eq!([&jobs["change-f"]["kind"], &jobs["change-b"]["kind"]], ["restore", "wayBack"]);
    assert_eq!(jobs["change-f"]["time"], jobs["replaced-e"]["time"]);
    assert_eq!(jobs["replaced-c"]["takesBack"], "replaced-d");
    assert_eq!(jobs["replaced-a"]["began"], jobs["replaced-a"]["time"]);
}

#[tokio::test]
async fn a_current_or_damaged_journal_is_not_written() {
    let mut entry = job("restore", "backup restore latest", 1, "a", true);
    entry["began"] = json!(CREATED);
    let texts = json!({"change-1": entry.to_string(), "change-2": "{", "change-3": "[]"});

    assert_eq!(Cluster::default().migrated().await.writes, 0);
    assert_eq!(Cluster::default().with(JOURNAL, texts).migrated().await.writes, 0);
}

#[tokio::test]
async fn a_migration_that_is_interrupted_at_any_write_ends_with_the_same_records() {
    let old = Cluster::default()
        .with(REBINDING, json!({"journal": "{}", "signature": SIGNATURE}))
        .with(BACKUP_STATUS, unfinished_restore_of_0_5_0())
        .with("isopod-update-d83c", unfinished_update_of_0_6_0())
        .with_jobs(&json!({"replaced-1": job("step", "undo", 1, "a", true)}));
    let whole = old.clone().migrated().await;
    assert_eq!((whole.writes, whole.clone().migrated().await.writes), (5, 0));

    for writes in 0..whole.writes {
        let interrupted = Cluster { writes_max: Some(writes), ..old.clone() }.migrated().await;
        assert_eq!(interrupted.migrated().await.config_maps, whole.config_maps, "after {writes} writes");
    }
}
