//! Has the nodes copy an update's places: most of the files while the pods run, and the rest once they have stopped.

use std::time::Duration;

use anyhow::{Context, Result};
use jiff::Timestamp;
use volume_copy::aside::update_copy::UpdateCopy;
use volume_copy::exclusions::Exclusions;

use super::CopyName;
use crate::connection::Connection;
use crate::mounts::{self, Holder, Mount};
use crate::roots::Root;
use crate::typed::Pod;
use crate::volumes::Volume;
use crate::wait::{Wait, wait_until};
use crate::{restore_from_trash, say};

/// How long a copy waits for its own mount of a CSI or NFS volume, before it begins through an application's mount.
const OWN_MOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// A place to copy.
pub struct Original {
    pub root: Root,
    pub excluded: Exclusions,
}

/// A copy that lacks only the last changes. If it is dropped before [`Copying::complete`] has succeeded, the nodes erase
/// it.
pub struct Copying<'a> {
    api: &'a Connection,
    name: CopyName,
    places: Vec<Original>,
    /// The copy of each of the `places`, until that is complete.
    unfinished: Vec<UpdateCopy>,
    /// They keep the CSI and NFS volumes mounted without their pods.
    holders: Vec<Holder<'a>>,
}

impl<'a> Copying<'a> {
    /// Copies the `places` of the application `owner` while their pods run. Fails if a node lacks the room.
    pub fn begin(api: &'a Connection, owner: &str, places: Vec<Original>) -> Result<Copying<'a>> {
        let name = CopyName::new(Timestamp::now(), owner, places.len());
        let mut copying =
            Copying { api, name, places: Vec::new(), unfinished: Vec::new(), holders: Vec::new() };

        for mut place in places {
            if let Some(volume) = place.root.mounted() {
                let mount = Mount::hold(api, volume, None, &mut copying.holders);
                let volume = mount.with_context(|| format!("cannot keep {volume} mounted"))?.volume;
                await_own_mount(api, &volume);
                place.root = Root::Volume(volume);
            }

            say!("copying {} within node {}", place.root, place.root.node());
            copying.unfinished.push(copying.start(&place)?);
            copying.places.push(place);
        }

        // The first places have gone on changing while the others were copied.
        for (place, copy) in copying.places.iter().zip(&copying.unfinished).rev().skip(1) {
            copy.catch_up().with_context(|| failure(place))?;
        }
        Ok(copying)
    }

    fn start(&self, place: &Original) -> Result<UpdateCopy> {
        let Original { root, excluded } = place;
        let stream = self.api.connect(root.node())?;
        UpdateCopy::begin(stream, root.place(), excluded.clone(), self.name.to_string())
            .with_context(|| failure(place))
    }

    /// The places whose pods must stop before [`Copying::complete`].
    pub fn roots(&self) -> Vec<&Root> {
        self.places.iter().map(|place| &place.root).collect()
    }

    /// Copies the last changes, and puts the copies into their nodes' trash.
    pub fn complete(&mut self) -> Result<CopyName> {
        for (position, place) in self.places.iter().enumerate() {
            let mut finished = self.unfinished[position].finish();
            // A copy through an application's mount has ended with that pod. Only one pod may mount some volumes.
            if finished.is_err() && place.root.mounted().is_some() {
                self.unfinished[position] = self.start(place)?;
                finished = self.unfinished[position].finish();
            }
            finished.with_context(|| failure(place))?;
        }

        for (place, copy) in self.places.iter().zip(&self.unfinished) {
            if let Err(error) = copy.commit() {
                self.erase_committed();
                return Err(error).context(failure(place));
            }
        }
        self.unfinished.clear();

        if !self.places.is_empty() {
            say!("the data is saved as the copy {}, which isopod trash list shows", self.name);
        }
        Ok(self.name.clone())
    }

    /// Erases the parts of a copy that cannot become whole. Any that remain expire.
    fn erase_committed(&self) {
        for item in super::Parts::find(self.api, &self.name).map(|parts| parts.items).unwrap_or_default() {
            let volume = item.directory.persistent_volume.as_deref();
            if let Err(error) = restore_from_trash::erase(self.api, &item.node, &item.directory.name, volume)
            {
                say!("warning: failed to erase {}: {error:#}", item.label());
            }
        }
    }
}

impl Drop for Copying<'_> {
    fn drop(&mut self) {
        // A node also erases a copy whose connection has ended, but the holders must outlast that.
        for copy in &self.unfinished {
            let _ = copy.discard();
        }
    }
}

fn failure(place: &Original) -> String {
    format!("cannot copy {} within node {}", place.root, place.root.node())
}

/// Waits until the command's [`Holder`] has mounted the volume, so that the copy outlasts the application's pods. If
/// that does not happen, the copy is made anew once they have stopped.
fn await_own_mount(api: &Connection, volume: &Volume) {
    if mounts::is_for_one_pod(volume.access_modes()) {
        return;
    }

    let _ = wait_until(&format!("{volume} is mounted"), OWN_MOUNT_TIMEOUT, || {
        let pods = api.list_in::<Pod>(volume.claim().0).wait()?;
        Ok(pods.iter().any(|pod| mounts::is_holder(pod) && volume.is_used_by(pod) && pod.is_running()))
    });
}
