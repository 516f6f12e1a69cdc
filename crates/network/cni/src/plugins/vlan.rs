//! The VLAN settings of `bridge`: `vlan`, `vlanTrunk` and `preserveDefaultVlan`.

use std::io;
use std::ops::RangeInclusive;

use netlink::route::{Link, Netlink};
use serde_json::Value;

use crate::types::{Doing, Error};

const IDS: RangeInclusive<u16> = 1..=4094;

#[derive(Debug, PartialEq)]
pub struct Vlans {
    /// The VLAN of the pod's untagged frames.
    pub native: Option<u16>,
    tagged: Vec<RangeInclusive<u16>>,
    keeps_default: bool,
}

impl Vlans {
    /// `None` if the configuration names no VLAN.
    pub fn read(config: &Value) -> Result<Option<Vlans>, Error> {
        let native = if config["vlan"] == 0 { None } else { id(&config["vlan"])? };
        let trunk = match &config["vlanTrunk"] {
            Value::Null => &[],
            Value::Array(entries) => entries.as_slice(),
            _ => return Err(Error::config("vlanTrunk must be a list")),
        };

        let mut tagged = Vec::new();
        for entry in trunk {
            let single = id(&entry["id"])?;
            tagged.extend(single.map(|id| id..=id));
            match (id(&entry["minID"])?, id(&entry["maxID"])?) {
                (Some(first), Some(last)) if first <= last => tagged.push(first..=last),
                (None, None) if single.is_some() => {}
                _ => {
                    return Err(Error::config(format!(
                        "vlanTrunk: {entry} needs an id, or minID up to maxID"
                    )));
                }
            }
        }

        let keeps_default = config["preserveDefaultVlan"] != false;
        Ok((native.is_some() || !tagged.is_empty()).then_some(Vlans { native, tagged, keeps_default }))
    }

    pub fn apply(&self, netlink: &mut Netlink, port: &Link) -> Result<(), Error> {
        let mut configure = || -> io::Result<()> {
            if !self.keeps_default {
                netlink.delete_vlans(port.index, &IDS)?;
            }
            for ids in &self.tagged {
                netlink.add_tagged_vlans(port.index, ids)?;
            }
            self.native.map_or(Ok(()), |id| netlink.set_native_vlan(port.index, id))
        };
        configure().doing(|| format!("failed to set the VLANs of {}", port.name))
    }
}

fn id(value: &Value) -> Result<Option<u16>, Error> {
    if value.is_null() {
        return Ok(None);
    }
    let id = value.as_u64().and_then(|id| u16::try_from(id).ok()).filter(|id| IDS.contains(id));
    id.map(Some).ok_or_else(|| Error::config(format!("the VLAN ID {value} is not a number from 1 to 4094")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn vlans_are_read_and_wrong_ones_refused() {
        assert_eq!(Vlans::read(&json!({"vlan": 0, "vlanTrunk": []})), Ok(None));
        let config = json!({"vlan": 7, "vlanTrunk": [{"id": 9}, {"minID": 20, "maxID": 29}]});
        let wanted = Vlans { native: Some(7), tagged: vec![9..=9, 20..=29], keeps_default: true };
        assert_eq!(Vlans::read(&config), Ok(Some(wanted)));

        for wrong in [
            json!({"vlan": 4095}),
            json!({"vlan": "7"}),
            json!({"vlanTrunk": 7}),
            json!({"vlanTrunk": [7]}),
            json!({"vlanTrunk": [{"minID": 9, "maxID": 8}]}),
        ] {
            assert!(Vlans::read(&wrong).is_err(), "{wrong}");
        }
    }
}
