//! The journal's steps. Pure.

use anyhow::Result;
use aws_lc_rs::hmac;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::{REBINDING, parse};
use crate::steps::{Outcome, Readers, Step};

pub const STEPS: &[Step<Records>] = &[
    Step { purpose: "move unfinished restores", readers: Readers::AlsoEarlier, convert: move_restores },
    Step { purpose: "move unfinished updates", readers: Readers::AlsoEarlier, convert: move_updates },
    Step { purpose: "move the unfinished rebinding", readers: Readers::AlsoEarlier, convert: move_rebinding },
    Step { purpose: "give each job its entry", readers: Readers::AlsoEarlier, convert: add_entries },
];

/// The journal's key for the one unfinished rebinding.
const REBINDING_JOB: &str = "rebinding";

/// The journal, and the ConfigMaps that earlier releases used in its place.
#[derive(Default)]
pub struct Records {
    /// The journal's jobs, by their IDs.
    pub jobs: Map<String, Value>,
    pub backup_status: Option<Value>,
    pub updates: Vec<Value>,
    pub rebinding: Option<Value>,
    pub seal: Option<Value>,
    pub ca_key: Vec<u8>,
    /// The status of the backups as it must be stored, if a step has changed it.
    pub converted_backup_status: Option<Value>,
    /// The ConfigMaps whose content is now among the `jobs`.
    pub replaced: Vec<Value>,
}

impl Records {
    /// Whether a rebinding waits to be signed, and the seal for that does not exist. Where the journal has a rebinding
    /// without a seal, that one is complete, and a new seal would make it look forged.
    pub fn needs_seal(&self) -> bool {
        let has_text = self.rebinding.as_ref().is_some_and(|stored| stored["data"]["journal"].is_string());
        has_text && self.seal.is_none() && !self.jobs.contains_key(REBINDING_JOB)
    }
}

/// Isopod 0.5.0 and earlier recorded only the places that a restore was rewriting, and not its command. Isopod 0.7.0
/// may have copied such a place into the journal already, and finished it since.
fn move_restores(records: &mut Records) -> Result<Outcome> {
    let Some(mut status) = records.backup_status.clone() else { return Ok(Outcome::Done) };
    let Some(Value::Object(rewrites)) = status.as_object_mut().and_then(|status| status.remove("rewrites"))
    else {
        return Ok(Outcome::Done);
    };

    for (key, place) in rewrites {
        let mut place = place.as_object().cloned().unwrap_or_default();
        place.insert("key".into(), json!(key));

        records.jobs.entry(format!("earlier-{key:.200}")).or_insert(json!({
            "kind": "step", "command": [], "time": Timestamp::UNIX_EPOCH, "hasChanged": true, "keepsOnNodes": true,
            "places": [place],
        }));
    }
    records.converted_backup_status = Some(status);
    Ok(Outcome::Done)
}

/// An update of Isopod 0.5.0 or 0.6.0 becomes an open entry. A ConfigMap that names no application is no update.
fn move_updates(records: &mut Records) -> Result<Outcome> {
    for stored in std::mem::take(&mut records.updates) {
        let Some(record) = parse(&stored["data"]["journal"]) else { continue };
        let (Some(namespace), Some(name)) = (record["namespace"].as_str(), record["application"].as_str())
        else {
            continue;
        };

        // The next update of an application reused the ConfigMap's name, but not its UID.
        let id = format!("earlier-update-{:.8}", stored["metadata"]["uid"].as_str().unwrap_or_default());
        let command = json!(["update", "-n", namespace, name]);
        let began = &stored["metadata"]["creationTimestamp"];

        // The restore after a failed update had only the command in common with it.
        for job in records.jobs.values_mut() {
            if job["command"] == command && job["partOf"].is_null() && has_unfinished_place(job) {
                job["partOf"] = json!(id);
            }
        }
        records.jobs.entry(id).or_insert(json!({
            "kind": "step", "command": command, "time": began, "began": began, "hasChanged": true, "isOpen": true,
            "source": record["backup"], "scopes": [{"application": {"namespace": namespace, "name": name}}],
            "update": record,
        }));
        records.replaced.push(stored);
    }
    Ok(Outcome::Done)
}

/// Isopod 0.6.0 and earlier signed a rebinding together with the UID of its own ConfigMap. A rebinding that no server
/// has signed keeps its false signature, so the journal's reader refuses it.
fn move_rebinding(records: &mut Records) -> Result<Outcome> {
    let Some(stored) = records.rebinding.take() else { return Ok(Outcome::Done) };
    let Some(text) = stored["data"]["journal"].as_str() else {
        records.replaced.push(stored);
        return Ok(Outcome::Done);
    };

    match (records.jobs.get(REBINDING_JOB), &records.seal) {
        (Some(job), _) if job["rebinding"]["text"] == text => {}
        (Some(_), _) | (None, None) => {
            tracing::warn!(
                "the journal has room for one unfinished change of volumes, so the one in the ConfigMap \
                 kube-system/{REBINDING} waits for this server's next start"
            );
            return Ok(Outcome::Unfinished);
        }
        (None, Some(seal)) => {
            let key = hmac::Key::new(hmac::HMAC_SHA256, &records.ca_key);
            let old = stored["data"]["signature"].as_str().unwrap_or_default();
            let old = BASE64_STANDARD.decode(old).unwrap_or_default();

            let signature = match hmac::verify(&key, &signed_message(&stored, text), &old) {
                Ok(()) => BASE64_STANDARD.encode(hmac::sign(&key, &signed_message(seal, text))),
                Err(_) => String::new(),
            };
            let job = json!({
                "kind": "step", "command": [], "time": stored["metadata"]["creationTimestamp"], "hasChanged": true,
                "isOpen": true, "rebinding": {"text": text, "signature": signature},
            });
            records.jobs.insert(REBINDING_JOB.into(), job);
        }
    }
    records.replaced.push(stored);
    Ok(Outcome::Done)
}

fn signed_message(config_map: &Value, text: &str) -> Vec<u8> {
    format!("{}\n{text}", config_map["metadata"]["uid"].as_str().unwrap_or_default()).into_bytes()
}

/// Isopod 0.6.0 recorded no entries: its jobs lack `began`, a restore of a namespace was several jobs, and only an
/// undo's command said what it undid.
fn add_entries(records: &mut Records) -> Result<Outcome> {
    let is_old = |job: &Value| {
        job.is_object() && job["began"].is_null() && job["partOf"].is_null() && job["rebinding"].is_null()
    };
    let mut oldest_first: Vec<(&String, &Value)> = records.jobs.iter().collect();
    oldest_first.sort_by_key(|(_, job)| job["time"].as_str().and_then(|time| time.parse::<Timestamp>().ok()));

    let mut commands: Vec<Vec<String>> = Vec::new();
    let mut follows_old_job = false;
    for (id, job) in oldest_first {
        if is_old(job) {
            match commands.last_mut() {
                Some(ids) if follows_old_job && continues_restore(&records.jobs, ids, job) => {
                    ids.push(id.clone())
                }
                _ => commands.push(vec![id.clone()]),
            }
        }
        follows_old_job = is_old(job);
    }

    for ids in commands {
        add_entry(&mut records.jobs, &ids);
    }
    Ok(Outcome::Done)
}

/// Whether `next` is a further job of the restore that has run the jobs `ids`. An unfinished job stays an entry of its
/// own, which the repeated restore continues.
fn continues_restore(jobs: &Map<String, Value>, ids: &[String], next: &Value) -> bool {
    let is_finished_restore = |job: &Value| job["kind"] == "restore" && !has_unfinished_place(job);
    let is_new_place = |place: &Value| places(next).all(|own| own["key"] != place["key"]);

    is_finished_restore(next)
        && places(next).next().is_some()
        && ids.iter().map(|id| &jobs[id]).all(|job| {
            is_finished_restore(job) && job["command"] == next["command"] && places(job).all(is_new_place)
        })
}

/// Makes one entry of the jobs `ids`, which one command has run.
fn add_entry(jobs: &mut Map<String, Value>, ids: &[String]) {
    let [first_id, ..] = ids else { return };
    let first = jobs[first_id].clone();
    let words = || first["command"].as_array().into_iter().flatten().filter_map(Value::as_str);

    // For the undo of an update, only the job that restored the files was recorded.
    let is_undo_of_update = first["kind"] == "step" && words().next() == Some("undo");
    if ids.len() == 1 && !is_undo_of_update {
        let undone =
            words().next_back().filter(|word| first["kind"] == "wayBack" && word.starts_with("replaced-"));
        if let Some(undone) = undone.filter(|_| first["takesBack"].is_null()) {
            jobs[first_id]["takesBack"] = json!(undone);
        }
        jobs[first_id]["began"] = first["time"].clone();
        return;
    }

    let entry_id = format!("change-{}", first_id.trim_start_matches("replaced-"));
    let mut entry = json!({
        "kind": if is_undo_of_update { "wayBack" } else { "restore" }, "command": first["command"],
        "began": first["time"], "hasChanged": true, "source": first["source"],
    });
    for id in ids {
        jobs[id]["partOf"] = json!(entry_id);
        entry["time"] = jobs[id]["time"].clone();
    }
    jobs.insert(entry_id, entry);
}

fn places(job: &Value) -> impl Iterator<Item = &Value> {
    job["places"].as_array().into_iter().flatten()
}

fn has_unfinished_place(job: &Value) -> bool {
    places(job).any(|place| place["isFinished"] != true)
}
