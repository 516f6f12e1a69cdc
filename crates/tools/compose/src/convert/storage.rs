//! A service's volumes, bind mounts, temporary file systems, devices, secrets and configs.

use std::collections::BTreeMap;

use api::value::{Read, Write};
use apimachinery::quantity::Quantity;
use base64::prelude::*;
use pod_options::TmpfsRoot;
use serde_json::{Value, json};

use super::draft::{Draft, HELPER, REPLICA_VARIABLE, add_step, push};
use super::{devices, engine_socket, volume_sources};
use crate::file::{FileReference, Mount, Scalar, Syntax, TmpfsOptions};
use crate::names::{SOURCE_FILE, digest, file_secret};

/// A node's memory is rounded up to this. It differs a little with each kernel, which must not replace containers.
const MEMORY_STEP: u64 = 256 << 20;

pub fn add(draft: &mut Draft<'_>) {
    let mut seeder = json!({"name": "isopod-seed", "image": draft.container["image"], "command": compose_init::command(HELPER, &[]),
        "imagePullPolicy": draft.container["imagePullPolicy"], "securityContext": {"runAsUser": 0, "runAsGroup": 0},
        // An image's allocator would not fit the helper's C library.
        "env": [{"name": "LD_PRELOAD"}]});

    let mut mounts = mounts_of(draft, draft.name);
    mounts.extend(temporary_mounts(draft).into_iter().map(|(target, mount)| (target, (draft.name, mount))));
    for (target, (owner, mount)) in &mounts {
        draft.writes_data |= mount.kind != "tmpfs" && !mount.read_only;
        match mount.kind.as_str() {
            "volume" => add_volume(draft, target, owner, mount, &mut seeder),
            "bind" => add_bind(draft, target, mount),
            "tmpfs" => add_tmpfs(draft, target, mount),
            other => draft.refuse("volumes", format!("the type {other} is not supported")),
        }
    }
    if seeder.has("args") {
        push(&mut seeder["volumeMounts"], draft.helper_mount());
        push(&mut draft.pod["initContainers"], seeder);
    }

    for device in devices::add(draft) {
        attach(draft, json!({"hostPath": {"path": device.source}}), &device.target, &Mount::default());
    }
    for (section, reference) in draft.service.files() {
        add_file(draft, section, reference);
    }
}

fn clean(path: &str) -> String {
    path.split('/').filter(|part| !matches!(*part, "" | ".")).map(|part| format!("/{part}")).collect()
}

/// A service's mounts by target, with those of its image and of `volumes_from`. Each comes after the service that
/// declares it. Compose has refused cycles.
fn mounts_of<'a>(draft: &mut Draft<'a>, name: &'a str) -> BTreeMap<String, (&'a str, Mount)> {
    let mut mounts = BTreeMap::new();
    let Some(service) = draft.project.services.get(name) else { return mounts };
    if let Some(image) = draft.facts.image(name, &draft.project.image_of(name)) {
        let anonymous = Mount { kind: "volume".into(), ..Mount::default() };
        mounts.extend(image.volumes.iter().map(|target| (clean(target), (name, anonymous.clone()))));
    }

    for from in &service.volumes_from {
        let (other, mode) = from.split_once(':').unwrap_or((from, ""));
        if !draft.project.services.contains_key(other) {
            draft.refuse("volumes_from", format!("{from} is not a service of the project"));
        }
        let mut lent = mounts_of(draft, other);
        lent.retain(|_, (_, mount)| mount.kind != "tmpfs");
        lent.values_mut().for_each(|(_, mount)| mount.read_only |= mode == "ro");
        mounts.extend(lent);
    }

    mounts.extend(service.volumes.iter().map(|mount| (clean(&mount.target), (name, mount.clone()))));
    mounts
}

/// `tmpfs` and `shm_size`, in the long syntax of `volumes`.
fn temporary_mounts(draft: &mut Draft<'_>) -> Vec<(String, Mount)> {
    let tmpfs = |size| Mount {
        kind: "tmpfs".into(),
        tmpfs: TmpfsOptions { size, ..TmpfsOptions::default() },
        ..Mount::default()
    };
    let mut mounts =
        Vec::from_iter(draft.service.shm_size.clone().map(|size| ("/dev/shm".to_owned(), tmpfs(Some(size)))));

    for entry in &draft.service.tmpfs {
        let (target, options) = entry.split_once(':').unwrap_or((entry, ""));
        let mut mount = tmpfs(None);
        for option in options.split_terminator(',') {
            match option.split_once('=').unwrap_or((option, "")) {
                ("rw" | "exec", _) => {}
                ("ro", _) => mount.read_only = true,
                ("size", size) => mount.tmpfs.size = Some(Scalar(size.into())),
                ("mode", mode) => mount.tmpfs.mode = Some(Syntax::Long(mode.into())),
                ("uid", id) if let Ok(id) = id.parse() => mount.tmpfs.uid = Some(id),
                ("gid", id) if let Ok(id) = id.parse() => mount.tmpfs.gid = Some(id),
                _ => draft.note("tmpfs", format!("{target} is mounted without {option}")),
            }
        }
        mounts.push((clean(target), mount));
    }
    mounts
}

/// Mounts a source into the service's container, and returns the name of its volume.
fn attach(draft: &mut Draft<'_>, source: Value, target: &str, mount: &Mount) -> String {
    // A pod may list a claim only once.
    let borrowed = source.at("hostPath.path").as_str().filter(|path| pod_options::claim_at(path).is_some());
    let claim = source.at("persistentVolumeClaim.claimName").as_str().or(borrowed);
    let name = format!(
        "volume-{}",
        digest(claim.or(source.at("flexVolume.secretRef.name").as_str()).unwrap_or(target))
    );
    draft.add_volume(&name, source);

    let mut entry = json!({"name": name, "mountPath": target});
    if mount.read_only {
        entry["readOnly"] = json!(true);
    }
    if let Some(path) = &mount.volume.subpath {
        entry["subPath"] = json!(path);
    }
    let propagation = mount.bind.as_ref().and_then(|bind| bind.propagation.as_deref());
    match propagation.unwrap_or_default().trim_start_matches('r') {
        "" | "private" => {}
        "slave" => entry["mountPropagation"] = json!("HostToContainer"),
        _ if draft.service.privileged => entry["mountPropagation"] = json!("Bidirectional"),
        _ => draft.refuse("volumes.bind.propagation", "shared mounts need privileged: true"),
    }
    push(&mut draft.container["volumeMounts"], entry);
    name
}

fn add_volume(draft: &mut Draft<'_>, target: &str, owner: &str, mount: &Mount, seeder: &mut Value) {
    let definition = draft.project.volumes.get(&mount.source).cloned().unwrap_or_default();
    let source = volume_sources::of(draft, &mount.source, &definition, owner, target);
    // To fill a share that the service only reads, the pod would have to write to it.
    let stays_unwritten =
        volume_sources::has_option(&definition, "ro") || source.has("flexVolume") && mount.read_only;
    let mut mount = Mount { read_only: stays_unwritten || mount.read_only, ..mount.clone() };

    let is_per_replica = mount.source.is_empty() && volume_sources::is_per_replica(draft, owner, target);
    if is_per_replica && mount.volume.subpath.is_some() {
        draft.refuse("volumes", format!("{target} has a subpath, so its volume needs a name"));
    } else if is_per_replica && owner != draft.name {
        // As in Docker, `volumes_from` takes the volumes of the first replica.
        mount.volume.subpath = Some("0".into());
    }

    let name = attach(draft, source, target, &mount);
    let is_seeded = !stays_unwritten && !mount.volume.nocopy && mount.volume.subpath.is_none();
    let path = format!("/.isopod-volumes/{}", digest(target));
    let mut seeded = json!({"name": name, "mountPath": path});

    if is_per_replica && owner == draft.name {
        use_replicas_directory(draft, target, &mut seeded, seeder);
    }
    if is_seeded {
        add_step(seeder, &["seed", target, &path]);
    }
    if is_seeded || seeded.has("subPathExpr") {
        push(&mut seeder["volumeMounts"], seeded);
    }
}

/// Gives each replica its own directory of the volume that was attached last. `seeded` is the `seeder`'s mount of it.
fn use_replicas_directory(draft: &mut Draft<'_>, target: &str, seeded: &mut Value, seeder: &mut Value) {
    let replica = format!("$({REPLICA_VARIABLE})");
    seeded["subPathExpr"] = json!(replica);
    if let Some(mount) = draft.container.list_mut("volumeMounts").last() {
        mount["subPathExpr"] = json!(replica);
    }
    draft.numbers_replicas = true;
    // Only a StatefulSet or a Job numbers its pods.
    draft.writes_data = true;

    // Only the first replica finds the earlier files under its number, and `seed` skips a source that is missing.
    if let Some(source) = volume_sources::before_scaling(draft, target) {
        let name = format!("earlier-{}", digest(target));
        draft.add_volume(&name, source);
        push(
            &mut seeder["volumeMounts"],
            json!({"name": name, "mountPath": format!("/.{name}/0"), "readOnly": true}),
        );
        for word in ["seed", &format!("/.{name}/{replica}"), seeded.text("mountPath")] {
            push(&mut seeder["args"], json!(word));
        }
    }
}

fn add_bind(draft: &mut Draft<'_>, target: &str, mount: &Mount) {
    let path = &mount.source;
    if mount.is_engine_socket() && !engine_socket::check(draft, path) {
        return;
    }

    let mut source = json!({"hostPath": {"path": path}});
    if mount.creates_source() && !draft.facts.bound_files.contains(path) {
        source["hostPath"]["type"] = json!("DirectoryOrCreate");
    }
    attach(draft, source, target, mount);
}

/// Records the mode and owner of a tmpfs only if they matter, because a changed template recreates the service.
fn add_tmpfs_root(draft: &mut Draft<'_>, target: &str, options: &TmpfsOptions) {
    const DEFAULT_MODE: u32 = 0o1777;
    let mode = match &options.mode {
        // In the long syntax, Docker takes 0 for no mode.
        None | Some(Syntax::Short(0)) => Ok(DEFAULT_MODE),
        Some(Syntax::Short(number)) => Ok(*number),
        Some(Syntax::Long(octal)) => u32::from_str_radix(octal, 8),
    };
    let Ok(mode) = mode.map(|mode| mode & 0o7777) else {
        return draft.refuse("tmpfs", format!("the mode of {target} must be an octal number"));
    };

    let TmpfsOptions { uid, gid, .. } = *options;
    let root = TmpfsRoot { mode: (mode != DEFAULT_MODE).then_some(mode), uid, gid };
    if root != TmpfsRoot::default() {
        draft.tmpfs_roots.insert(target.to_owned(), root);
    }
}

fn add_tmpfs(draft: &mut Draft<'_>, target: &str, mount: &Mount) {
    add_tmpfs_root(draft, target, &mount.tmpfs);

    let mut source = json!({"emptyDir": {"medium": "Memory"}});
    let size = mount.tmpfs.size.as_ref().map_or("", |size| &size.0);
    if size.ends_with('%') && draft.facts.node_memory.is_none() {
        draft.note("tmpfs", format!("{target} has no size, because the node's memory is unknown"));
    } else if let Some(limit) = size_limit(size, draft.facts.node_memory.unwrap_or_default()) {
        source["emptyDir"]["sizeLimit"] = json!(limit);
    } else if !size.is_empty() {
        draft.refuse("tmpfs", format!("the size of {target} must be like 64m or 10%, and not {size}"));
    }
    attach(draft, source, target, mount);
}

/// Converts the size of a tmpfs, such as `64m` or `10%` of the node's `memory`, to a quantity of Kubernetes'.
fn size_limit(size: &str, memory: u64) -> Option<String> {
    if let Some(percent) = size.strip_suffix('%') {
        let bytes = memory.next_multiple_of(MEMORY_STEP).checked_mul(percent.parse().ok()?)? / 100;
        return Some(bytes.to_string());
    }

    let size = size.to_uppercase();
    let limit = if size.ends_with(['K', 'M', 'G', 'T', 'P', 'E']) { format!("{size}i") } else { size };
    Quantity::parse(&limit).is_ok().then_some(limit)
}

fn add_file(draft: &mut Draft<'_>, section: &str, reference: &FileReference) {
    let FileReference { source: key, uid, gid, mode, .. } = reference;
    let path = draft.project.file(section, key).file;
    let target = match reference.target.as_ref().unwrap_or(key) {
        absolute if absolute.starts_with('/') => absolute.clone(),
        relative if section == "secrets" => format!("/run/secrets/{relative}"),
        relative => format!("/{relative}"),
    };
    let mut mount = Mount { read_only: true, ..Mount::default() };
    let Some(file) = draft.facts.files.get(&format!("{section}.{key}")) else {
        if uid.is_some() || gid.is_some() || mode.is_some() {
            let text =
                format!("{key} is mounted from the machine, with the owner and mode that it has there");
            draft.note(section, text);
        }
        attach(draft, json!({"hostPath": {"path": path}}), &target, &mount);
        return;
    };

    let number = |given: &Option<Scalar>, default: u32| given.as_ref().map_or(Ok(default), |id| id.0.parse());
    let mode = match mode {
        Some(Syntax::Short(number)) => Ok(*number),
        Some(Syntax::Long(octal)) => u32::from_str_radix(octal, 8),
        None => Ok(file.mode),
    };
    let (Ok(mode), Ok(uid), Ok(gid)) = (mode, number(uid, file.uid), number(gid, file.gid)) else {
        return draft.refuse(section, format!("the uid, gid and mode of {key} must be numbers"));
    };

    let name = file_secret(draft.name, section, key);
    let data = json!({"content": BASE64_STANDARD.encode(&file.bytes)});
    let mut secret = draft.object("v1", "Secret", &name, json!({"data": data}));
    if let Some(path) = path {
        secret.set_annotation(SOURCE_FILE, path);
    }
    draft.add_secret(secret);

    let source = json!({"secret": {"secretName": name, "defaultMode": mode}});
    mount.volume.subpath = Some("content".into());
    if (uid, gid) == (0, 0) {
        attach(draft, source, &target, &mount);
        return;
    }

    // The files of a Secret always belong to root, so the container gets a copy.
    let copy = attach(draft, json!({"emptyDir": {"medium": "Memory"}}), &target, &mount);
    let original = format!("{copy}-original");
    draft.add_volume(&original, source);
    for name in [&original, &copy] {
        push(&mut draft.setup["volumeMounts"], json!({"name": name, "mountPath": format!("/{name}")}));
    }
    let [from, to] = [original, copy].map(|name| format!("/{name}/content"));
    add_step(&mut draft.setup, &["place", &from, &to, &uid.to_string(), &gid.to_string()]);
}
