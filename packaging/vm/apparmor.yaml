# Hardened pods on both OCI runtimes. They end in time only if SIGTERM reaches them.
apiVersion: v1
kind: Pod
metadata: {name: on-runc}
spec:
  terminationGracePeriodSeconds: 600
  containers:
  - name: c
    image: isopod.local/examples/busybox:1
    command: [sh, -c, "trap 'exit 0' TERM; while :; do sleep 1; done"]
    securityContext: {allowPrivilegeEscalation: false}
---
apiVersion: v1
kind: Pod
metadata: {name: on-crun}
spec:
  runtimeClassName: crun
  terminationGracePeriodSeconds: 600
  containers:
  - name: c
    image: isopod.local/examples/busybox:1
    command: [sh, -c, "trap 'exit 0' TERM; while :; do sleep 1; done"]
    securityContext: {allowPrivilegeEscalation: false}
