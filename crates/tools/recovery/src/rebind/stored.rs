//! Keeps the JSON of an unfinished rebinding (a replacement of volumes, claims or pods) in the journal, as a step of
//! its command's entry.
//!
//! A rebinding is carried out as an administrator, so the right to write a ConfigMap must not suffice to forge or
//! replay a rebinding. A server therefore signs the text together with the UID of the [`SEAL`], and deletes the seal
//! once the rebinding is complete. Nobody can create an object with that UID again.

use anyhow::{Context, Result, ensure};
use application::jobs::{Job, Signed};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use k8s_openapi::api::core::v1::ConfigMap;
use ring::hmac;
use serde_json::json;

use crate::connection::Connection;
use crate::journal::Journal;
use crate::records::{self, SYSTEM};
use crate::wait::Wait;

/// The name of the ConfigMap in which Isopod 0.6.0 and earlier keep a rebinding, instead of the journal. The signature
/// of such a rebinding covers the UID of this same ConfigMap.
pub const EARLIER_CONFIG_MAP: &str = "isopod-volume-move";
/// The name of the seal: an empty ConfigMap whose UID is signed together with a saved rebinding (a replacement of
/// volumes, claims or pods), so that deleting the seal invalidates the signature. It differs from
/// [`EARLIER_CONFIG_MAP`], because Isopod 0.6.0 would delete an empty ConfigMap of that name as a completed rebinding.
const SEAL: &str = "isopod-journal-seal";
/// The ID of the journal's record of the unfinished rebinding (a replacement of volumes, claims or pods). One ID
/// suffices, because every command that takes the lock first completes its predecessor's rebinding.
const JOB: &str = "rebinding";

/// A rebinding (a replacement of volumes, claims or pods) that has been saved and not removed, with a verified
/// signature.
pub struct StoredRebinding {
    /// The rebinding as JSON. `None` if nothing is left to do but to remove its record.
    pub text: Option<String>,
    /// The name of the ConfigMap whose UID is signed with the text.
    seal: &'static str,
}

/// Whether a rebinding (a replacement of volumes, claims or pods) is saved and not completed. Its command is either
/// still running, or was interrupted.
pub fn is_pending(api: &Connection) -> Result<bool> {
    let is_in_journal = Journal::load(api)?.jobs.iter().any(|job| job.rebinding.is_some());
    Ok(is_in_journal || records::load(api, EARLIER_CONFIG_MAP)?.is_some())
}

/// Signs a rebinding's JSON `text`, and writes it to the journal as a step of the entry `part_of`.
pub fn save(api: &Connection, key: &hmac::Key, text: String, part_of: Option<&str>) -> Result<()> {
    let seal = records::store(api, SEAL, json!({}))?;
    let signature = BASE64_STANDARD.encode(hmac::sign(key, signed_message(&seal, &text).as_bytes()));

    let mut journal = Journal::load(api)?;
    let entry = journal.jobs.iter().find(|job| Some(&*job.id) == part_of);
    let job = Job {
        id: JOB.into(),
        command: entry.map(|entry| entry.command.clone()).unwrap_or_default(),
        part_of: part_of.map(str::to_owned),
        is_open: true,
        has_changed: true,
        rebinding: Some(Signed { text, signature }),
        ..Job::default()
    };
    journal.put(&job);
    journal.save(api)
}

/// Reads the saved rebindings: first the one that Isopod 0.6.0 or earlier has left in its own ConfigMap, then the one
/// in the journal, as far as they exist. Fails unless a server has signed them.
pub fn load(api: &Connection, key: &hmac::Key) -> Result<Vec<StoredRebinding>> {
    let mut found = Vec::new();
    if let Some(earlier) = records::load(api, EARLIER_CONFIG_MAP)? {
        let signature = records::entry(&earlier, "signature").unwrap_or_default().to_owned();
        let signed = records::entry(&earlier, "journal").map(|text| Signed { text: text.into(), signature });
        found.push(StoredRebinding::verified(
            EARLIER_CONFIG_MAP,
            signed.map(|signed| (signed, earlier)),
            key,
        )?);
    }

    let job = Journal::load(api)?.jobs.into_iter().find(|job| job.id == JOB);
    if let Some(job) = job {
        found.push(StoredRebinding::verified(SEAL, job.rebinding.zip(records::load(api, SEAL)?), key)?);
    }
    Ok(found)
}

fn signed_message(seal: &ConfigMap, text: &str) -> String {
    format!("{}\n{text}", seal.metadata.uid.as_deref().unwrap_or_default())
}

impl StoredRebinding {
    fn verified(
        name: &'static str,
        sealed: Option<(Signed, ConfigMap)>,
        key: &hmac::Key,
    ) -> Result<StoredRebinding> {
        let Some((Signed { text, signature }, seal)) = sealed else {
            return Ok(StoredRebinding { text: None, seal: name });
        };

        let signature = BASE64_STANDARD.decode(signature).unwrap_or_default();
        let is_genuine = hmac::verify(key, signed_message(&seal, &text).as_bytes(), &signature).is_ok();
        let stored = StoredRebinding { text: Some(text), seal: name };
        ensure!(
            is_genuine,
            "{}: no server wrote it, or the cluster's CA has changed since. Create those of its volumes that are yours, \
             and delete the ConfigMap kube-system/{name}",
            stored.error_context()
        );
        Ok(stored)
    }

    /// The beginning of the message for an error in completing this rebinding.
    pub fn error_context(&self) -> String {
        let config_map = if self.seal == SEAL { application::jobs::CONFIG_MAP } else { self.seal };
        format!("cannot complete the change of volumes in the ConfigMap kube-system/{config_map}")
    }

    /// Removes the completed rebinding from the cluster. The seal (the ConfigMap whose UID was signed) is deleted
    /// first, so that no interruption leaves a signature valid for a second use.
    pub fn remove(self, api: &Connection) -> Result<()> {
        api.delete_named::<ConfigMap>(SYSTEM, self.seal).wait().with_context(|| self.error_context())?;
        if self.seal != SEAL {
            return Ok(());
        }

        let mut journal = Journal::load(api)?;
        journal.remove(JOB);
        journal.save(api)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use application::jobs::CONFIG_MAP;
    use serde_json::Value;

    use super::*;
    use crate::rebind::Rebinding;
    use crate::testing::with_api;

    fn key(secret: &str) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())
    }

    /// Runs `work` against an API server that has only ConfigMaps. Their UIDs count up from 1.
    fn with_config_maps(work: impl FnOnce(&Connection)) {
        let mut stored: BTreeMap<String, Value> = BTreeMap::new();
        let mut created = 0;
        let answer = move |method: &str, path: &str, mut body: Value| {
            let name = path.split('?').next().unwrap().rsplit('/').next().unwrap();
            match method {
                "GET" => stored.get(name).cloned().ok_or(404),
                "DELETE" => stored.remove(name).ok_or(404),
                "POST" => {
                    created += 1;
                    body["metadata"]["uid"] = created.to_string().into();
                    stored.insert(body["metadata"]["name"].as_str().unwrap().into(), body.clone());
                    Ok(body)
                }
                _ => {
                    let object = stored.get_mut(name).ok_or(404_u16)?;
                    let data = object["data"].as_object_mut().unwrap();
                    data.extend(body["data"].as_object().unwrap().clone());
                    data.retain(|_, value| !value.is_null());
                    Ok(object.clone())
                }
            }
        };
        with_api(answer, work);
    }

    fn texts(api: &Connection, secret: &str) -> Result<Vec<Option<String>>> {
        Ok(load(api, &key(secret))?.into_iter().map(|stored| stored.text).collect())
    }

    #[test]
    fn a_rebinding_is_an_unfinished_step_of_its_entry_until_it_is_removed() {
        with_config_maps(|api| {
            save(api, &key("ca"), "first".into(), Some("change-1")).unwrap();
            save(api, &key("ca"), "second".into(), Some("change-1")).unwrap();

            let [step] = &Journal::load(api).unwrap().jobs[..] else { panic!("not one job") };
            assert!(!step.is_finished() && !step.can_be_cancelled() && is_pending(api).unwrap());
            assert_eq!(step.part_of.as_deref(), Some("change-1"));
            assert_eq!(texts(api, "ca").unwrap(), [Some("second".into())]);

            load(api, &key("ca")).unwrap().remove(0).remove(api).unwrap();
            assert!(!is_pending(api).unwrap() && records::load(api, SEAL).unwrap().is_none());
        });
    }

    #[test]
    fn a_rebinding_that_is_forged_or_used_again_is_not_carried_out() {
        with_config_maps(|api| {
            save(api, &key("ca"), "text".into(), None).unwrap();
            assert!(texts(api, "other").is_err());

            let copy = records::load(api, CONFIG_MAP).unwrap().unwrap().data;
            load(api, &key("ca")).unwrap().remove(0).remove(api).unwrap();
            records::store(api, CONFIG_MAP, json!(copy)).unwrap();
            assert_eq!(texts(api, "ca").unwrap(), [None]);

            records::store(api, SEAL, json!({})).unwrap();
            assert!(texts(api, "ca").is_err());
        });
    }

    /// The HMAC of the text `{}` with the key `ca` and the UID `1`.
    const SIGNATURE: &str = "u/ieyj+uksFUCtui0v6dIVqpTK/hOe/dhPK9RwIP3oo=";

    #[test]
    fn the_rebinding_that_0_6_0_left_is_read_and_removed() {
        with_config_maps(|api| {
            records::store(api, EARLIER_CONFIG_MAP, json!({"journal": "{}", "signature": SIGNATURE}))
                .unwrap();
            assert!(is_pending(api).unwrap() && texts(api, "other").is_err());
            assert_eq!(texts(api, "ca").unwrap(), [Some("{}".into())]);

            load(api, &key("ca")).unwrap().remove(0).remove(api).unwrap();
            assert!(!is_pending(api).unwrap());
        });
    }

    const RELEASED_SEAL: &str = include_str!("../../released/journal-seal.json");
    /// Its text is signed with the key `ca` and the UID of [`RELEASED_SEAL`].
    const RELEASED_JOB: &str = include_str!("../../released/rebinding-job.json");

    #[test]
    fn the_first_format_of_a_rebinding_in_the_journal_is_read() {
        let seal: Value = serde_json::from_str(RELEASED_SEAL).unwrap();
        with_config_maps(|api| {
            records::store(api, seal["metadata"]["name"].as_str().unwrap(), seal["data"].clone()).unwrap();
            records::store(api, CONFIG_MAP, json!({"rebinding": RELEASED_JOB})).unwrap();
            assert!(is_pending(api).unwrap() && texts(api, "other").is_err());

            let stored = load(api, &key("ca")).unwrap().remove(0);
            assert_eq!(Rebinding::parse(&stored).unwrap().projects, ["shop"]);
        });
    }

    #[test]
    fn a_rebinding_is_saved_in_its_first_format() {
        let job: Value = serde_json::from_str(RELEASED_JOB).unwrap();
        let seal: ConfigMap = serde_json::from_str(RELEASED_SEAL).unwrap();
        let rebinding = Rebinding { projects: vec!["shop".into()], ..Rebinding::default() };
        with_config_maps(|api| {
            save(api, &key("ca"), serde_json::to_string(&rebinding).unwrap(), Some("change-1")).unwrap();
            assert_eq!(records::load(api, SEAL).unwrap().as_ref(), Some(&seal));

            let journal = records::load(api, CONFIG_MAP).unwrap().unwrap();
            let mut written: Value = records::entry(&journal, "rebinding").unwrap().parse().unwrap();
            written["time"] = job["time"].clone();
            assert_eq!(written, job);
        });
    }
}
