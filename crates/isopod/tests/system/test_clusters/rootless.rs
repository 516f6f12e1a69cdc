//! An ordinary user has test clusters too.

use super::Host;
use crate::cluster::Cluster;

/// Adds the user to the sandbox's `/etc`, with a home in its `/var/lib`. The build's directory may be closed to others.
const ADD_USER: &str = r#"
useradd --no-log-init --home-dir /var/lib/tester --create-home tester
echo tester:300000:65536 | tee /etc/subuid >/etc/subgid
cp -L bin/isopod site.yaml "$IMAGES/busybox.tar" /var/lib/tester/
chmod -R a+rX /var/lib/tester
mknod -m 666 /run/tun c 10 200 && mount --bind /run/tun /dev/net/tun
"#;

const PREPARE: &str = r#"
isopod up --name dev --nodes 2 --publish 127.0.0.1:8080:80
export KUBECONFIG=~/.config/isopod/dev.yaml
isopod images import busybox.tar
kubectl apply -f site.yaml
kubectl create ingress site --rule "/*=site:80"
kubectl rollout status deployment/site --timeout 2m
kubectl exec deployment/site -- sh -c "echo saved >/claim/index.html; chown 999 /claim/index.html"
"#;

const JOB: &str = r#"
id -un
kubectl exec deployment/site -- sh -c "wget -qO- site; stat -c %u /claim/index.html; rm /claim/index.html"
"#;

pub fn run_and_fork(cluster: &Cluster) {
    if !["slirp4netns", "newuidmap"].into_iter().all(prerequisites::program) {
        return;
    }

    let host = Host::new(cluster);
    std::fs::write(host.directory.join("site.yaml"), include_str!("site.yaml")).unwrap();
    host.run(ADD_USER);

    host.run(&as_user(PREPARE));
    host.awaits("curl -sS -m 5 127.0.0.1:8080", "saved");
    assert_eq!(cluster.machine.interfaces(), host.interfaces);

    host.run(&as_user("isopod template create prepared --name dev --yes"));
    host.run(&format!("cat >/var/lib/tester/job <<'END'{JOB}END"));
    assert_eq!(host.run(&as_user("isopod up --from prepared -- sh -e job")), "tester\nsaved\n999");
    host.awaits("curl -sS -m 5 127.0.0.1:8080", "saved");

    host.run(&as_user("isopod down --name dev --purge --force --yes; isopod template delete prepared --yes"));
    host.awaits("ps -u tester -o stat=,args= | grep -v ^Z || true", "");
    assert_eq!(host.run("find /var/lib/tester/.local -type f -size +0 ! -path '*/session/*'"), "");
}

/// A command that runs `script`, which has no single quote, as the user.
fn as_user(script: &str) -> String {
    let user = "setpriv --reuid tester --regid tester --init-groups";
    format!("cd /var/lib/tester; {user} env -i HOME=$PWD PATH=$PWD:$PATH bash -ec '{script}'")
}
