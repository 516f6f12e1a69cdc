//! Keeps the JSON of an unfinished rebinding (a replacement of volumes, claims or pods) in the journal, as a step of
//! its command's entry.
//!
//! A rebinding is carried out as an administrator, so the right to write a ConfigMap must not suffice to forge or
//! replay a rebinding. A server therefore signs the text together with the UID of the [`SEAL`], and deletes the seal
//! once the rebinding is complete. Nobody can create an object with that UID again.

use anyhow::{Context, Result, ensure};
use aws_lc_rs::hmac;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use journal::{Journal, Signed};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;

use crate::connection::Connection;
use crate::records::{self, SYSTEM};
use crate::wait::Wait;

/// The name of the seal: an empty ConfigMap whose UID is signed together with a saved rebinding, so that deleting the
/// seal invalidates the signature.
const SEAL: &str = "isopod-journal-seal";

/// The beginning of the message for an error in completing a rebinding.
pub const CANNOT_COMPLETE: &str =
    "cannot complete the change of volumes in the ConfigMap kube-system/isopod-journal";

/// Whether a rebinding is saved and not completed. Its command is either still running, or was interrupted.
pub fn is_pending(api: &Connection) -> Result<bool> {
    Ok(Journal::load(api)?.rebinding().is_some())
}

/// Signs a rebinding's JSON `text`, and writes it to the journal as a step of the entry `part_of`.
pub fn save(api: &Connection, key: &hmac::Key, text: String, part_of: Option<&str>) -> Result<()> {
    let seal = records::store(api, SEAL, json!({}))?;
    let signature = BASE64_STANDARD.encode(hmac::sign(key, signed_message(&seal, &text).as_bytes()));

    let plan = Signed { text, signature };
    Journal::edit(api, |journal| journal.put_rebinding(plan.clone(), part_of)).map(drop)
}

/// Reads the JSON of the saved rebinding. `None` if there is none, or if only its record is left to [`remove`]. Fails
/// unless a server has signed it.
pub fn load(api: &Connection, key: &hmac::Key) -> Result<Option<String>> {
    let Some(Signed { text, signature }) = Journal::load(api)?.rebinding().cloned() else { return Ok(None) };
    let Some(seal) = records::load(api, SEAL)? else { return Ok(None) };

    let signature = BASE64_STANDARD.decode(signature).unwrap_or_default();
    ensure!(
        hmac::verify(key, signed_message(&seal, &text).as_bytes(), &signature).is_ok(),
        "{CANNOT_COMPLETE}: no server wrote it, or the cluster's CA has changed since. Create those of its volumes that \
         are yours, and delete the ConfigMap kube-system/{SEAL}"
    );
    Ok(Some(text))
}

fn signed_message(seal: &ConfigMap, text: &str) -> String {
    format!("{}\n{text}", seal.metadata.uid.as_deref().unwrap_or_default())
}

/// Removes the completed rebinding from the cluster. The seal is deleted first, so that no interruption leaves a
/// signature valid for a second use.
pub fn remove(api: &Connection) -> Result<()> {
    api.delete_named::<ConfigMap>(SYSTEM, SEAL).wait().context(CANNOT_COMPLETE)?;
    Journal::edit(api, Journal::remove_rebinding).map(drop)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use journal::CONFIG_MAP;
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
                    if body["metadata"]["name"] == CONFIG_MAP {
                        body["metadata"]["resourceVersion"] = "1".into();
                    }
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

    fn text(api: &Connection, secret: &str) -> Result<Option<String>> {
        load(api, &key(secret))
    }

    #[test]
    fn a_rebinding_is_an_unfinished_step_of_its_entry_until_it_is_removed() {
        with_config_maps(|api| {
            records::store(api, CONFIG_MAP, json!({"change-1": r#"{"isOpen": true}"#})).unwrap();
            save(api, &key("ca"), "first".into(), Some("change-1")).unwrap();
            save(api, &key("ca"), "second".into(), Some("change-1")).unwrap();

            let journal = Journal::load(api).unwrap();
            let [entry] = journal.entries().collect::<Vec<_>>()[..] else { panic!("{journal:?}") };
            assert!(entry.id == "change-1" && !entry.is_finished() && !entry.can_be_closed());
            assert!(is_pending(api).unwrap());
            assert_eq!(text(api, "ca").unwrap(), Some("second".into()));

            remove(api).unwrap();
            assert!(!is_pending(api).unwrap() && records::load(api, SEAL).unwrap().is_none());
        });
    }

    #[test]
    fn a_rebinding_that_is_forged_or_used_again_is_not_carried_out() {
        with_config_maps(|api| {
            save(api, &key("ca"), "text".into(), None).unwrap();
            assert!(text(api, "other").is_err());

            let copy = records::load(api, CONFIG_MAP).unwrap().unwrap().data;
            remove(api).unwrap();
            records::store(api, CONFIG_MAP, json!(copy)).unwrap();
            assert_eq!(text(api, "ca").unwrap(), None);

            records::store(api, SEAL, json!({})).unwrap();
            assert!(text(api, "ca").is_err());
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
            assert!(is_pending(api).unwrap() && text(api, "other").is_err());

            let rebinding: Rebinding = serde_json::from_str(&text(api, "ca").unwrap().unwrap()).unwrap();
            assert_eq!(rebinding.projects, ["shop"]);
        });
    }

    #[test]
    fn a_rebinding_is_saved_in_its_first_format() {
        let job: Value = serde_json::from_str(RELEASED_JOB).unwrap();
        let seal: ConfigMap = serde_json::from_str(RELEASED_SEAL).unwrap();
        let rebinding = Rebinding { projects: vec!["shop".into()], ..Rebinding::default() };
        with_config_maps(|api| {
            records::store(api, SEAL, json!({})).unwrap();
            records::store(api, CONFIG_MAP, json!({"change-1": r#"{"isOpen": true}"#})).unwrap();
            save(api, &key("ca"), serde_json::to_string(&rebinding).unwrap(), Some("change-1")).unwrap();
            assert_eq!(records::load(api, SEAL).unwrap().as_ref(), Some(&seal));

            let journal = records::load(api, CONFIG_MAP).unwrap().unwrap();
            let mut written: Value = records::entry(&journal, "rebinding").unwrap().parse().unwrap();
            written["time"] = job["time"].clone();
            assert_eq!(written, job);
        });
    }
}
