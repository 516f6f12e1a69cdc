# The test runs the commands of the static pods itself.
staticPodPath: null
# The sandbox has no systemd, and a control group of its own.
cgroupDriver: cgroupfs
cgroupRoot: $CGROUP_ROOT
# The real machine may have swap, version 1 of control groups, and a nearly full disk.
failSwapOn: false
failCgroupV1: false
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
