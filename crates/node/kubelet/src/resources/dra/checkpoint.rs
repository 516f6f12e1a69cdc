//! The checkpoint of prepared claims and their pods, in upstream's format.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

pub(super) const FILE: &str = "dra_manager_state";

/// A claim that drivers have prepared, or were requested to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Claim {
    #[serde(rename = "ClaimUID")]
    pub uid: String,
    #[serde(rename = "ClaimName")]
    pub name: String,
    pub namespace: String,
    /// The pods that use it; the values are empty.
    #[serde(rename = "PodUIDs")]
    pub pods: BTreeMap<String, Nothing>,
    /// By driver.
    #[serde(rename = "DriverState")]
    pub drivers: BTreeMap<String, Driver>,
    /// Reset at every start, since preparing is idempotent.
    #[serde(skip)]
    pub prepared: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Nothing {}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Driver {
    pub devices: Option<Vec<Device>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Device {
    pub pool_name: String,
    pub device_name: String,
    #[serde(rename = "ShareID")]
    pub share_id: Option<String>,
    pub request_names: Option<Vec<String>>,
    #[serde(rename = "CDIDeviceIDs")]
    pub cdi_ids: Option<Vec<String>>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct File {
    /// JSON in a string.
    data: String,
    checksum: u32,
}

#[derive(Serialize, Deserialize)]
struct Data {
    kind: String,
    #[serde(rename = "apiVersion")]
    api_version: String,
    #[serde(rename = "ClaimInfoStateList")]
    claims: Option<Vec<Claim>>,
}

fn checksum(data: &str) -> u32 {
    let mut sum = flate2::Crc::new();
    sum.update(data.as_bytes());
    sum.sum()
}

pub fn write(root: &Path, claims: Vec<Claim>) -> io::Result<()> {
    let data = Data {
        kind: "DRACheckpoint".into(),
        api_version: "checkpoint.dra.kubelet.k8s.io/v1".into(),
        claims: Some(claims),
    };
    let data = serde_json::to_string(&data)?;
    let file = File { checksum: checksum(&data), data };
    atomic_file::replace(&root.join(FILE), &serde_json::to_vec(&file)?)
}

pub fn read(root: &Path) -> io::Result<Vec<Claim>> {
    let bytes = match std::fs::read(root.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        read => read?,
    };
    let file: File = serde_json::from_slice(&bytes)?;
    if file.checksum != checksum(&file.data) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "checkpoint is corrupted"));
    }
    Ok(serde_json::from_str::<Data>(&file.data)?.claims.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_a_power_cut_interrupted_leaves_the_checkpoint_readable() {
        let root = tempfile::tempdir().unwrap();
        let mut claims = Vec::new();
        for uid in ["first", "second"] {
            std::fs::write(root.path().join(format!(".{FILE}.tmp")), "{".repeat(4096)).unwrap();
            assert_eq!(read(root.path()).unwrap(), claims);
            claims.push(Claim { uid: uid.into(), ..Claim::default() });
            write(root.path(), claims.clone()).unwrap();
            assert_eq!(read(root.path()).unwrap(), claims);
        }
    }

    #[test]
    fn claims_are_restored_from_the_checkpoint() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(read(root.path()).unwrap(), []);
        let device = Device { pool_name: "p".into(), device_name: "d".into(), ..Device::default() };
        let claim = Claim {
            uid: "u".into(),
            pods: [("pod".to_owned(), Nothing {})].into(),
            drivers: [("driver".to_owned(), Driver { devices: Some(vec![device]) })].into(),
            ..Claim::default()
        };
        write(root.path(), vec![claim.clone()]).unwrap();
        assert_eq!(read(root.path()).unwrap(), [claim]);
        let text = std::fs::read_to_string(root.path().join(FILE)).unwrap();
        assert!(text.contains(r#"\"PodUIDs\":{\"pod\":{}}"#), "{text}");
        std::fs::write(root.path().join(FILE), text.replace("pod", "pot")).unwrap();
        assert!(read(root.path()).is_err());
    }
}
