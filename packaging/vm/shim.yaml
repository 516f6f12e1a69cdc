# Pods whose end the shim has to report: one fails, and the kernel kills the other.
apiVersion: v1
kind: Pod
metadata: {name: failing}
spec:
  restartPolicy: Never
  containers:
  - name: c
    image: isopod.local/examples/busybox:1
    command: [sh, -c, "echo last words; exit 7"]
---
apiVersion: v1
kind: Pod
metadata: {name: greedy}
spec:
  restartPolicy: Never
  containers:
  - name: c
    image: isopod.local/examples/busybox:1
    command: [dd, if=/dev/zero, of=/dev/null, bs=100M]
    resources: {limits: {memory: 32Mi}}
