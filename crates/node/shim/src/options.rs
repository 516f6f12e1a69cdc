//! The options of the runtime type `io.containerd.runc.v2`.

use prost::Message;
use serde::{Deserialize, Serialize};

use crate::error::{Code, Result};
use crate::messages::Any;

pub const TYPE: &str = "containerd.runc.v1.Options";

/// As JSON, this is the bundle's `options.json`, which containerd's shim reads and writes too.
#[derive(Clone, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    #[prost(bool)]
    pub no_pivot_root: bool,
    #[prost(bool)]
    pub no_new_keyring: bool,
    #[prost(string)]
    pub shim_cgroup: String,
    #[prost(uint32)]
    pub io_uid: u32,
    #[prost(uint32)]
    pub io_gid: u32,
    #[prost(string)]
    pub binary_name: String,
    #[prost(string)]
    pub root: String,
    #[prost(string)]
    pub criu_path: String,
    #[prost(bool)]
    pub systemd_cgroup: bool,
    /// Applied by containerd, which passes it on as the checkpoint to restore.
    #[prost(string)]
    criu_image_path: String,
    #[prost(string)]
    pub criu_work_path: String,
    /// Applied by containerd, to find a sandbox's shim.
    #[prost(string)]
    task_api_address: String,
    #[prost(uint32)]
    task_api_version: u32,
}

impl Options {
    pub fn binary(&self) -> &str {
        if self.binary_name.is_empty() { "runc" } else { &self.binary_name }
    }
}

/// Decodes options of the named type. Another type or an unknown field is refused, since it would have no effect.
pub fn unpack<T: Message + Default>(packed: Option<&Any>, name: &str) -> Result<T> {
    let Some(packed) = packed.filter(|packed| !packed.value.is_empty()) else {
        return Ok(T::default());
    };
    if !packed.is(name) {
        return Err(Code::InvalidArgument.error(format!(
            "options of the type {} are not supported; use the runtime type io.containerd.runc.v2",
            packed.type_url
        )));
    }

    let options = T::decode(packed.value.as_slice())?;
    if options.encoded_len() != packed.value.len() {
        return Err(Code::InvalidArgument.error(format!("{name} has an option that Isopod's shim lacks")));
    }
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_honoured_or_refused() {
        let cases: [(&str, &[u8], _); 6] = [
            (TYPE, b"\x32\x04crun\x48\x01", Some(("crun", true))),
            ("type.googleapis.com/containerd.runc.v1.Options", b"\x48\x01", Some(("runc", true))),
            ("runtimeoptions.v1.Options", b"", Some(("runc", false))),
            ("runtimeoptions.v1.Options", b"\x12\x02/a", None),
            (TYPE, b"\x78\x01", None),
            (TYPE, b"\x32\x04cr", None),
        ];
        for (type_url, value, expected) in cases {
            let packed = Any { type_url: type_url.into(), value: value.into() };
            let options = unpack::<Options>(Some(&packed), TYPE).ok();
            let found = options.as_ref().map(|options| (options.binary(), options.systemd_cgroup));
            assert_eq!(found, expected, "{packed:?}");
        }
    }

    #[test]
    fn the_options_file_of_containerds_shim_is_read() {
        let options: Options = serde_json::from_str(r#"{"binary_name":"crun","root":"/r"}"#).unwrap();
        assert_eq!((options.binary(), options.root.as_str()), ("crun", "/r"));
    }
}
