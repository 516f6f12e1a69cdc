//! What people bring from k3s and kind: flags, images of Docker's, and ports of the host.

use std::os::unix::fs::PermissionsExt;

use crate::cluster::{Cluster, until};
use crate::machine::{output, try_output};
use crate::sandbox::path_with;
use crate::several::{Several, with_nodes};

const WEB: &str = r#"
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: web},
   spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
- {apiVersion: v1, kind: Pod, metadata: {name: web, labels: {app: web}}, spec: {
   nodeSelector: {kubernetes.io/hostname: node-2}, volumes: [{name: data, persistentVolumeClaim: {claimName: web}}],
   containers: [{name: web, image: "isopod.local/examples/nginx:1", volumeMounts: [{name: data, mountPath: /data}]}]}}
- {apiVersion: v1, kind: Service, metadata: {name: web},
   spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 8001}]}}
- {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web},
   spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}}
"#;

pub fn flags_images_and_ports_of_k3s_and_kind_work(cluster: &Cluster) {
    let volumes = cluster.directory.join("other-disk");
    let flags = format!(
        "--publish 8080:80,127.0.0.1:8001 --disable metrics-server --service-node-port-range 8000-8100 \
         --default-local-storage-path {}",
        volumes.display()
    );
    with_nodes(cluster, "moving-in", "2", &flags.split_whitespace().collect::<Vec<_>>(), |several| {
        images_are_removed_and_loaded(cluster, several);
        several.apply(WEB);
        let outside = format!("{}:8080", several.host.address);
        for target in ["127.0.0.1:8080", "127.0.0.1:8001", &outside] {
            until(target, || several.try_curl(target).ok().filter(|page| page.contains("Welcome")));
        }
        let from_outside = |port| {
            let url = format!("http://{}:{port}/", several.host.address);
            try_output(std::process::Command::new("curl").args(["-sS", "-m", "10", &url]))
        };
        assert!(from_outside(8080).expect("a port of all addresses").contains("Welcome"));
        from_outside(8001).expect_err("a port of localhost");
        assert_eq!(std::fs::read_dir(&volumes).expect("the volumes' directory").count(), 1);
        assert!(!several.kubectl("get apiservices").contains("metrics.k8s.io"));

        output(several.isopod("up").args(["--publish", "none"]));
        several.try_curl("127.0.0.1:8080").expect_err("the port is closed again");
    });
}

fn images_are_removed_and_loaded(cluster: &Cluster, several: &Several) {
    const NGINX: &str = "isopod.local/examples/nginx:1";
    let images = |words: &[&str]| try_output(several.isopod("images").args(words));
    for (other, why) in [("no-such", "there is no image"), ("isopod.local/pause:1", "no pod can start")] {
        assert!(images(&["rm", NGINX, other]).unwrap_err().contains(why));
    }
    images(&["rm", NGINX]).expect("a failed command has removed nothing");
    assert!(!images(&["list"]).unwrap().contains(NGINX));

    let docker = cluster.directory.join("builder/docker");
    std::fs::create_dir_all(docker.parent().unwrap()).unwrap();
    let script =
        format!("#!/bin/sh\n[ \"$1\" != save ] || exec cat {}\n", cluster.image("nginx.tar").display());
    std::fs::write(&docker, script).unwrap();
    std::fs::set_permissions(&docker, std::fs::Permissions::from_mode(0o755)).unwrap();
    let path = path_with(&[docker.parent().unwrap()]);
    let printed =
        output(several.isopod("images").args(["load", NGINX]).env("PATH", path).env_remove("SUDO_UID"));
    assert!(printed.contains(NGINX), "{printed}");

    let archive = std::fs::File::open(cluster.image("busybox.tar")).unwrap();
    let printed = output(several.isopod("images").args(["import", "-"]).stdin(archive));
    assert!(printed.contains("busybox"), "{printed}");
}
