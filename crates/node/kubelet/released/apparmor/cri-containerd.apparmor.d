abi <abi/3.0>,
@{node_label} = "unconfined"

# The AppArmor profile of containers that ask for none, or for RuntimeDefault. Isopod wrote this file.
# To use your own, put a profile of this name into /etc/apparmor.d, and load it.

include if exists <tunables/global>

profile cri-containerd.apparmor.d flags=(attach_disconnected, mediate_deleted) {
  include if exists <abstractions/base>

  # Namespaces, capabilities and file modes confine these.
  capability,
  file,
  network,

  deny mount,
  umount,

  # Processes in containers may signal and trace each other. The kernel stacks the label of the OCI runtime on some of
  # them, as in NAME//&crun or NAME//&unconfined.
  signal peer=cri-containerd.apparmor.d{,//&**},
  ptrace peer=cri-containerd.apparmor.d{,//&**},

  # The host and the OCI runtimes stop containers.
  signal receive peer={unconfined,runc,crun,@{node_label}},

  # The kernel's memory, the firmware, the security modules and the energy counters cannot even be read.
  deny /proc/{kcore,kmem,mem,sysrq-trigger} rwklx,
  deny /sys/{firmware,kernel/security,devices/virtual/powercap}/** rwklx,

  # In /proc, only the folders of processes can be written.
  deny /proc/{*,[^1-9]*/**} w,

  # In /sys, only fs/cgroup can be written.
  deny /sys/{[^f],f[^s],fs?}*/** wklx,
  deny /sys/fs/{[^c],c[^g],cg[^r]}*/** wklx,
}
