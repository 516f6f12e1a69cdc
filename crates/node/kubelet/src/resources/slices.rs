//! Pod slices, managed through systemd: direct writes to their cgroups are lost at its next reload.

use rustbus::signature::{Container, Type};
use rustbus::wire::errors::MarshalError;
use rustbus::wire::marshal::MarshalContext;
use rustbus::wire::marshal::traits::SignatureBuffer;
use rustbus::{Marshal, Signature};

use crate::host::dbus::{self, Error, SYSTEMD, call, request};

/// A number encoded as a D-Bus variant, as properties require.
struct Number(u64);

impl Signature for Number {
    fn signature() -> Type {
        Type::Container(Container::Variant)
    }

    fn alignment() -> usize {
        1
    }

    fn sig_str(signature: &mut SignatureBuffer) {
        signature.push_static("v");
    }

    fn has_sig(signature: &str) -> bool {
        signature.starts_with('v')
    }
}

impl Marshal for Number {
    fn marshal(&self, context: &mut MarshalContext<'_, '_>) -> Result<(), MarshalError> {
        self.0.marshal_as_variant(context)
    }
}

/// Creates a slice with these properties, or updates the existing one.
pub fn make(name: &str, properties: &[(&str, u64)]) -> Result<(), Error> {
    let mut bus = dbus::connect()?;
    let properties: Vec<(&str, Number)> = properties.iter().map(|(n, v)| (*n, Number(*v))).collect();
    let mut start = call(SYSTEMD, "StartTransientUnit");
    start.body.push_param2(name, "replace")?;
    start.body.push_param(properties.as_slice())?;
    // No further units.
    start.body.push_param::<&[(&str, &[(&str, Number)])]>(&[])?;
    match request(&mut bus, start) {
        Err(Error::Refused { name: error, .. }) if error.ends_with(".UnitExists") => {}
        result => return result.map(drop),
    }
    let mut set = call(SYSTEMD, "SetUnitProperties");
    // Until the next boot.
    set.body.push_param3(name, true, properties.as_slice())?;
    request(&mut bus, set).map(drop)
}

pub fn remove(name: &str) -> Result<(), Error> {
    let mut bus = dbus::connect()?;
    let mut stop = call(SYSTEMD, "StopUnit");
    stop.body.push_param2(name, "replace")?;
    match request(&mut bus, stop) {
        Err(Error::Refused { name, .. }) if name.ends_with(".NoSuchUnit") => Ok(()),
        result => result.map(drop),
    }
}
