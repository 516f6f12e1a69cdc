//! `isopod snapshot restore` and `verify`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use changes::downgrade::snapshot::{KeptImages, RESOURCES, keep_newer_images};
use host::run_dir;
use membership::life;
use snapshots::{Bucket, Config, Protections, RestoreOptions, Restored, Scratch};
use terminal::{Consent, Steps, print_line};

use super::{is_in_bucket, is_name};
use crate::cli::installation::Installation;
use crate::cli::rehearsal;

pub async fn verify(config: &Config, file: &Path) -> Result<()> {
    let (path, _scratch) = fetch(config, file).await?;
    let revision = snapshots::verify(&path, config).await?;
    print_line!("{} is intact, at revision {revision}", file.display());
    Ok(())
}

pub async fn run(
    installation: &Installation,
    file: &Path,
    options: RestoreOptions,
    consent: Consent,
) -> Result<()> {
    let server = installation.server()?;
    let config = super::config(&server)?;
    let paths = server.paths();
    let data_dir = &paths.data_dir;
    check_stopped(installation, &paths.run_dir, data_dir, options)?;
    snapshots::check_restorable(&config, options)?;

    let (path, _scratch) = fetch(&config, file).await?;
    if consent.dry_run {
        snapshots::check_unpacks(&path, &config)?;
    }

    let protections = Protections::foresee(&path, &config);
    let is_foreign = !protections.keeps_ca() && snapshots::has_other_authority(&path, data_dir);
    let mut steps = steps(file, data_dir, life::has_cluster(data_dir), is_foreign, options);
    let kept = match is_foreign || options.rehearse {
        true => KeptImages::default(),
        false => kept_images(&path, &config, &mut steps)?,
    };
    steps.extend(
        kept.downgrades.iter().map(|downgrade| {
            format!("Keep a present image in place of the snapshot's, because {downgrade}.")
        }),
    );
    steps.extend(protections.describe_credentials());
    steps.extend(protections.describe_destinations().filter(|_| !options.rehearse));
    // Missing keys do not stop a restore: the rest of a cluster is better than none.
    if let Err(error) = snapshots::verify(&path, &config).await {
        steps.push(format!(
            "WARNING: a trial restore in {} (TMPDIR) failed: {error:#}",
            std::env::temp_dir().display()
        ));
    }

    let plan = Steps::new("Restore the snapshot?", steps);
    let act = || {
        // The user may have taken long to answer.
        check_stopped(installation, &paths.run_dir, data_dir, options)?;
        snapshots::restore_edited(&path, &config, options, &kept.edits)
    };
    let check = |_: &Restored| {
        ensure!(life::has_cluster(data_dir), "{} holds no cluster", data_dir.display());
        Ok(())
    };
    let Some(restored) = consent.carry_out_blocking(&installation.name_for_plan(), &plan, act, check)? else {
        return Ok(());
    };

    if let Some(directory) = restored.previous_state {
        print_line!("moved the previous state to {}", directory.display());
    }
    for note in restored.notes {
        print_line!("{note}");
    }

    let next = if options.rehearse {
        "Start the rehearsal with isopod up and the same directories".to_owned()
    } else {
        format!(
            "Stop the cluster's other servers, if any, and start this one: {}",
            installation.local()?.command("up")
        )
    };
    print_line!("restored {} into {}. {next}", file.display(), data_dir.display());
    Ok(())
}

/// Finds the workloads that keep their present images, because the snapshot's must not start on the present files.
/// A damaged store only adds a warning to `steps`, because a restore must work then most of all.
fn kept_images(snapshot: &Path, config: &Config, steps: &mut Vec<String>) -> Result<KeptImages> {
    let present = snapshots::present_objects(config, &RESOURCES).unwrap_or_else(|error| {
        steps.push(format!(
            "WARNING: an application that was updated after the snapshot starts its older image on the newer data, \
             because the present images cannot be read: {error:#}"
        ));
        Default::default()
    });
    if present.is_empty() {
        return Ok(KeptImages::default());
    }
    Ok(keep_newer_images(&snapshots::saved_objects(snapshot, config, &RESOURCES)?, &present))
}

fn steps(
    file: &Path,
    data_dir: &Path,
    has_cluster: bool,
    is_foreign: bool,
    options: RestoreOptions,
) -> Vec<String> {
    let mut steps = vec![format!("Unpack and check {}.", file.display())];
    if is_foreign {
        steps.push(
            "Replace this cluster with one that has another CA. The snapshot is of ANOTHER CLUSTER, or this machine's \
             keys are damaged. Present kubeconfigs stop working."
                .into(),
        );
    }
    if has_cluster {
        steps.push(
            "Move the present objects and keys aside. All changes to objects since the snapshot are undone, but no \
             revocation of a kubeconfig, token or key."
                .into(),
        );
    }
    steps.push(format!(
        "Put the snapshot's objects and keys into {}. The files of volumes are not restored.",
        data_dir.display()
    ));
    if options.rehearse {
        steps.push(
            "Mark the copy as a rehearsal, which runs no pods and cannot reach the live cluster.".into(),
        );
    }
    steps
}

fn check_stopped(
    installation: &Installation,
    run_dir: &Path,
    data_dir: &Path,
    options: RestoreOptions,
) -> Result<()> {
    const OWN_PATHS: &str = "Give the rehearsal a --run-dir, --data-dir and --write-kubeconfig of its own";

    if options.rehearse {
        if let Some(plan) = &installation.readable_local()?.plan {
            bail!("a cluster uses {}. {OWN_PATHS}", plan.data_dir.display());
        }
        rehearsal::check_run_dir(run_dir, data_dir)?;
    }

    let Some(pid) = run_dir::server(run_dir) else { return Ok(()) };
    ensure!(
        !options.rehearse || rehearsal::is_marked(data_dir),
        "a live server (process {pid}) uses {}. {OWN_PATHS}",
        run_dir.display()
    );
    bail!("the server is running (process {pid}). Stop it first: {}", installation.local()?.command("down"))
}

/// The unsealed file of a snapshot, and the directory that it is in if it had to be copied. A name that is no file here
/// means the bucket's copy, or without a bucket the one in the snapshot directory.
async fn fetch(config: &Config, file: &Path) -> Result<(PathBuf, Option<Scratch>)> {
    let is_path = !is_in_bucket(file) && (file.exists() || !is_name(file));
    let bucket = if is_path { None } else { Bucket::configured(config).await? };
    let name = file.file_name().unwrap_or_default();

    let (path, scratch) = match &bucket {
        Some(bucket) => {
            let scratch = Scratch::create()?;
            let path = scratch.0.join(name);
            download(bucket, file, &path).await?;
            (path, Some(scratch))
        }
        None if is_path && file.exists() && !file.is_file() && !file.is_dir() => {
            // A pipe can be read only once.
            let scratch = Scratch::create()?;
            let path = scratch.0.join(name);
            let copy = || std::io::copy(&mut std::fs::File::open(file)?, &mut std::fs::File::create(&path)?);
            copy().with_context(|| format!("copy {} to {} (TMPDIR)", file.display(), path.display()))?;
            (path, Some(scratch))
        }
        None if is_path => (file.to_owned(), None),
        None => {
            ensure!(is_name(file), "{} needs --etcd-s3 and the bucket's flags", file.display());
            (config.directory().join(file), None)
        }
    };
    if !snapshots::is_sealed(&path) {
        return Ok((path, scratch));
    }

    let scratch = Scratch::create()?;
    let opened = scratch.0.join(name);
    snapshots::unseal(config, bucket.as_ref(), &path, &opened)
        .with_context(|| format!("nothing was changed, because {} cannot be opened", file.display()))?;
    Ok((opened, Some(scratch)))
}

async fn download(bucket: &Bucket, file: &Path, target: &Path) -> Result<()> {
    let copy = bucket.path(&file.file_name().unwrap_or_default().to_string_lossy());
    ensure!(
        is_name(file) || file == copy,
        "{} is not in {}: set --etcd-s3-bucket and --etcd-s3-folder",
        file.display(),
        bucket.path("").display()
    );
    bucket.download(&copy, target).await
}
