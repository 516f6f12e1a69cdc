//! Restores saved files into a directory (`--to-dir`).

use std::path::Path;

use anyhow::{Result, bail};

use super::plan::in_place::InPlace;
use super::request::{ChosenFiles, Request};
use super::saved_files::{compare, files_of_claim, files_of_mount};
use super::source::Source;
use super::{in_place, proposal};
use crate::files::{Destination, Selection};

/// Writes the saved files of one claim or bind mount into `directory` on this machine (`--to-dir`). It needs no running
/// cluster.
pub fn run(source: &Source<'_>, directory: &Path, request: &Request, chosen: &ChosenFiles) -> Result<()> {
    let mut path = std::path::absolute(directory)?;
    let (origin, files) = match (&chosen.claims[..], &chosen.bind_mounts[..]) {
        ([claim], []) => (format!("the claim {claim}"), files_of_claim(source, request, claim)?),
        ([], [written]) => {
            let (host, files) = files_of_mount(source, request, chosen, written)?;
            path.extend(Path::new(&host.path).file_name().filter(|_| files.is_single_file()));
            (host.to_string(), files)
        }
        _ => bail!("--to-dir takes the files of one --claim or --bind-mount"),
    };

    let label = path.display().to_string();
    let destination =
        if request.overwrite { Destination::Local(&path) } else { Destination::LocalKeeping(&path) };
    let selection = Selection { paths: chosen.paths.clone(), remove_extra: false };

    let in_place = InPlace {
        places: vec![compare(source, label.clone(), &files, &destination, &selection)?],
        keeps_replaced_files: !request.overwrite,
        is_extraction: true,
        ..InPlace::default()
    };
    let replaces_files = in_place.replaces_or_deletes();
    if !proposal::approve(request, &in_place.into())? {
        return Ok(());
    }

    // Damage must stop the restore before it replaces anything.
    if replaces_files && !request.partial {
        request.tolerate(files.refuse_damage(&files.check_selected(&selection)?))?;
    }
    in_place::report(&origin, &label, &files, &files.restore(&destination, &selection)?, request)
}
