//! The device manager's checkpoint, in upstream's format, so that either kubelet can take over from the other.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use const_fnv1a_hash::fnv1a_hash_str_32;
use prost::Message as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::api::ContainerAllocateResponse;
use super::state::{Allocation, Allocations};

pub const FILE: &str = "kubelet_internal_checkpoint";

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct File {
    data: Data,
    checksum: u64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Data {
    #[serde(deserialize_with = "or_default")]
    pod_device_entries: Vec<Entry>,
    #[serde(deserialize_with = "or_default")]
    registered_devices: BTreeMap<String, Option<Vec<String>>>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Entry {
    #[serde(rename = "PodUID")]
    pod_uid: String,
    #[serde(rename = "ContainerName")]
    container_name: String,
    #[serde(rename = "ResourceName")]
    resource_name: String,
    /// By NUMA node; -1 for devices without NUMA affinity.
    #[serde(rename = "DeviceIDs", deserialize_with = "or_default")]
    device_ids: BTreeMap<i64, Vec<String>>,
    #[serde(rename = "AllocResp", deserialize_with = "or_default")]
    response: String,
}

fn or_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    Option::<T>::deserialize(from).map(Option::unwrap_or_default)
}

/// Upstream's checksum, computed over the data as Go's spew library prints it.
fn checksum(data: &Data) -> u64 {
    let mut text = "(checkpoint.checkpointData){PodDeviceEntries:([]checkpoint.PodDevicesEntry)[".to_owned();
    for (n, entry) in data.pod_device_entries.iter().enumerate() {
        let numa: Vec<String> =
            entry.device_ids.iter().map(|(node, ids)| format!("{node}:[{}]", ids.join(" "))).collect();
        let bytes = STANDARD.decode(&entry.response).unwrap_or_default();
        let bytes: Vec<String> = bytes.iter().map(u8::to_string).collect();
        let _ = write!(
            text,
            "{}{{PodUID:(string){} ContainerName:(string){} ResourceName:(string){} \
             DeviceIDs:(checkpoint.DevicesPerNUMA)map[{}] AllocResp:([]uint8)[{}]}}",
            if n == 0 { "" } else { " " },
            entry.pod_uid,
            entry.container_name,
            entry.resource_name,
            numa.join(" "),
            bytes.join(" "),
        );
    }
    let registered = data.registered_devices.iter().map(|(name, ids)| match ids {
        Some(ids) => format!("{name}:[{}]", ids.join(" ")),
        None => format!("{name}:<nil>"),
    });
    let registered: Vec<String> = registered.collect();
    let _ = write!(text, "] RegisteredDevices:(map[string][]string)map[{}]}}", registered.join(" "));
    fnv1a_hash_str_32(&text).into()
}

/// Replaces the file atomically.
pub fn write(
    directory: &Path,
    allocations: &Allocations,
    registered: BTreeMap<String, Vec<String>>,
) -> io::Result<()> {
    let mut entries = Vec::new();
    for (uid, containers) in allocations {
        for (container, resources) in containers {
            entries.extend(resources.iter().map(|(resource, allocation)| Entry {
                pod_uid: uid.clone(),
                container_name: container.clone(),
                resource_name: resource.clone(),
                device_ids: allocation.by_numa.clone(),
                response: STANDARD.encode(allocation.response.encode_to_vec()),
            }));
        }
    }
    let registered = registered.into_iter().map(|(name, ids)| (name, Some(ids))).collect();
    let data = Data { pod_device_entries: entries, registered_devices: registered };
    let file = File { checksum: checksum(&data), data };
    atomic_file::replace(&directory.join(FILE), &serde_json::to_vec(&file)?)
}

/// Reads the allocations and the registered resources. Fails if the checkpoint is corrupt.
pub fn read(directory: &Path) -> io::Result<Option<(Allocations, Vec<String>)>> {
    let bytes = match std::fs::read(directory.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    let file: File = serde_json::from_slice(&bytes)?;
    if file.checksum != checksum(&file.data) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "checkpoint is corrupted"));
    }
    let mut allocations = Allocations::new();
    for entry in file.data.pod_device_entries {
        let bytes = STANDARD.decode(&entry.response).map_err(io::Error::other)?;
        let response = ContainerAllocateResponse::decode(bytes.as_slice()).map_err(io::Error::other)?;
        let of_pod = allocations.entry(entry.pod_uid).or_default();
        let of_container = of_pod.entry(entry.container_name).or_default();
        of_container.insert(entry.resource_name, Allocation { by_numa: entry.device_ids, response });
    }
    Ok(Some((allocations, file.data.registered_devices.into_keys().collect())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_upstream_is_read_and_a_damaged_one_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE);
        let text = r#"{"Data":{"PodDeviceEntries":[{"PodUID":"uid","ContainerName":"c","ResourceName":"example.com/x","DeviceIDs":{"-1":["a"],"0":["z"]},"AllocResp":"CgYKAWESAWI="}],"RegisteredDevices":{"b":[],"example.com/x":["a"],"n":null}},"Checksum":SUM}"#;
        std::fs::write(&path, text.replace("SUM", "4078790778")).unwrap();
        let (allocations, registered) = read(directory.path()).unwrap().unwrap();
        let allocation = &allocations["uid"]["c"]["example.com/x"];
        assert_eq!(allocation.response.envs["a"], "b");
        assert_eq!(allocation.ids().into_iter().collect::<Vec<_>>(), ["a", "z"]);
        assert_eq!(registered, ["b", "example.com/x", "n"]);

        write(directory.path(), &allocations, [("r".to_owned(), vec!["1".to_owned()])].into()).unwrap();
        let (again, registered) = read(directory.path()).unwrap().unwrap();
        assert_eq!((again, registered), (allocations, vec!["r".to_owned()]));

        std::fs::write(&path, text.replace("SUM", "1")).unwrap();
        assert!(read(directory.path()).is_err());
    }
}
