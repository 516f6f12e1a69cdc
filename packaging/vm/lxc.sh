#!/usr/bin/env bash
# Runs in the machine: starts a copy of its system as the unprivileged LXC container `node`, with nesting, as Proxmox would.
set -euo pipefail

# The host's preparation, from docs/getting-started/install.md.
printf '%s\n' overlay br_netfilter vxlan nf_tables >/etc/modules-load.d/isopod.conf
printf 'net.core.wmem_%s = 4194304\n' default max >/etc/sysctl.d/isopod.conf
systemctl restart systemd-modules-load systemd-sysctl

root=/var/lib/lxc/node/rootfs
mkdir -p $root/{dev,proc,sys,run,tmp,var/lib,var/log}
cp -al /usr /root $root/
cp -a /bin /sbin /lib /lib64 /etc $root/
ln -s /run $root/var/run
rm -r $root/usr/lib/modules $root/etc/fstab $root/etc/sysctl.d/isopod.conf $root/etc/systemd/system/multi-user.target.wants/*
# LXC configures the network, so systemd would wait for it in vain.
rm -r $root/etc/systemd/system/network-online.target.wants
echo node >$root/etc/hostname

echo root:1000000:65536 | tee -a /etc/subuid >>/etc/subgid
cat >/var/lib/lxc/node/config <<CONFIG
lxc.include = /usr/share/lxc/config/common.conf
lxc.include = /usr/share/lxc/config/userns.conf
lxc.uts.name = node
lxc.idmap = u 0 1000000 65536
lxc.idmap = g 0 1000000 65536
lxc.rootfs.path = dir:$root
lxc.rootfs.options = idmap=container
lxc.apparmor.profile = generated
lxc.apparmor.allow_nesting = 1
lxc.mount.auto = sys:mixed
lxc.net.0.type = veth
lxc.net.0.link = lxcbr0
lxc.net.0.flags = up
lxc.net.0.ipv4.address = 10.0.3.2/24
lxc.net.0.ipv4.gateway = 10.0.3.1
CONFIG

systemctl start lxc-net
lxc-start node
timeout 300 sh -c 'until lxc-attach node -- systemctl is-active -q multi-user.target; do sleep 2; done'
